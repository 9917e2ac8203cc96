"""Compares our change events with those of Debezium's engine, which captures the same tables at the same time.

The test rewrites our events by the deliberate differences that are listed here. The result must equal Debezium's events,
and each listed difference must occur. `debezium/Capture.java` has Debezium's settings.
"""

import json
import os
import pathlib
import subprocess

from servers import Broker, Postgres, until, workspace

FILES = pathlib.Path(__file__).parent / "debezium"
TABLES = ["typed", "keyed", "whole"]
SNAPSHOT_ROWS = 8
TRANSACTIONS = [
    "CREATE TEMP TABLE copy AS TABLE typed; UPDATE copy SET id = id + 10; INSERT INTO typed TABLE copy",
    "UPDATE typed SET c_integer = c_integer / 2",
    "DELETE FROM typed WHERE id < 10",
    "BEGIN; DELETE FROM typed; ROLLBACK",
    "UPDATE keyed SET note = 'TOAST is unchanged'; UPDATE whole SET note = 'TOAST is unchanged'",
    "UPDATE keyed SET id = 2; UPDATE whole SET id = 2",
    "UPDATE keyed SET body = repeat('y', 3000); UPDATE whole SET body = repeat('y', 3000)",
    "ALTER TABLE keyed ADD added integer; INSERT INTO keyed VALUES ('us', 1, NULL, NULL, 5)",
    "DELETE FROM keyed; DELETE FROM whole",
    "TRUNCATE typed, keyed",
    "TRUNCATE whole",
]

EVENT_DIFFERENCES = {
    "reset": "A table's snapshot starts with a truncate event, so that a repeated snapshot leaves an exact copy.",
    "fields": "We omit Debezium's version, finer timestamps, bookkeeping and the fields that are null by default.",
    "clock": "`ts_ms` is the time of reading. Each connector also takes its own snapshot, at its own time and LSN.",
    "marker": "`snapshot` is `true` for all rows. Debezium also marks the first and the last ones.",
    "key change": "A key change is one update, not a delete and an insert, so that a sink keeps unchanged TOAST values.",
    "toast": "An unchanged TOAST value is named in `unchanged`. Debezium's placeholder looks like a value.",
    "before": "`before` has only the columns that the server sent. Debezium adds nulls for values that were not null.",
    "truncate key": "A truncate event has the key `{}`, because a compacted topic refuses a record without a key.",
}
OMITTED = ["transaction", "ts_us", "ts_ns"]
OMITTED_FROM_SOURCE = ["version", "sequence", "ts_us", "ts_ns", "xmin", "origin", "origin_lsn"]

# For each reason: the column, our value, and Debezium's.
VALUE_DIFFERENCES = {
    "Debezium appends Z to a date or time that has no time zone.": [
        ("c_date", "2024-02-29", "2024-02-29Z"),
        ("c_date", "0001-01-01", "0001-01-01Z"),
        ("c_date", "9999-12-31", "9999-12-31Z"),
        ("c_dates", ["2024-02-29"], ["2024-02-29Z"]),
        ("c_time", "12:34:56.789", "12:34:56.789Z"),
        ("c_time", "00:00:00", "00:00:00Z"),
        ("c_time", "23:59:59.999999", "23:59:59.999999Z"),
        ("c_timestamp", "2024-02-29T12:34:56.789012", "2024-02-29T12:34:56.789012Z"),
        ("c_timestamp", "1969-12-31T23:59:59.999999", "1969-12-31T23:59:59.999999Z"),
        ("c_timestamp", "9999-12-31T23:59:59.999999", "9999-12-31T23:59:59.999999Z"),
    ],
    "Both are ISO 8601 for the same value. Debezium also writes the parts that are zero.": [
        ("c_timestamptz", "1970-01-01T00:00:00Z", "1970-01-01T00:00:00.000000Z"),
        ("c_timestamps", ["2024-02-29T12:34:56.5Z"], ["2024-02-29T12:34:56.500000Z"]),
        ("c_interval", "PT0S", "P0Y0M0DT0H0M0S"),
        ("c_interval", "P-1M2DT-0.5S", "P0Y-1M2DT0H0M-0.5S"),
    ],
    "Both are the same `real`. PostgreSQL prints fewer digits than Java.": [
        ("c_real", 1e-45, 1.4e-45),
    ],
    "We use the form that PostgreSQL reads back.": [
        ("c_numeric", "NaN", "NAN"),
        ("c_numeric", "Infinity", "POSITIVE_INFINITY"),
        ("c_date", "0044-03-15 BC", "-0043-03-15Z"),
        ("c_timestamptz", "0044-03-15T12:00:00Z BC", "-0043-03-15T12:00:00.000000Z"),
        ("c_bit", "1", True),
        ("c_point", "(1.5,2)", {"x": 1.5, "y": 2.0, "wkb": "AQEAAAAAAAAAAAD4PwAAAAAAAABA", "srid": None}),
    ],
    "Debezium changes the value, or loses a part of it.": [
        ("c_date", "0044-03-15 BC", "0044-03-15Z"),
        ("c_date", "infinity", "+292278994-08-16Z"),
        ("c_date", "infinity", "-5877611-06-21Z"),
        ("c_timestamp", "infinity", "+294247-01-10T04:00:25.2Z"),
        ("c_timestamp", "-infinity", "-290308-12-21T19:59:27.6Z"),
        ("c_time", "24:00:00", "00:00:00Z"),
        ("c_timetz", "12:34:56+02", "10:34:56Z"),
        ("c_varbit", "101", "BQ=="),
        ("c_integers", [[1, 2], [3, 4]], [None, None]),
        ("c_integers", "[0:1]={7,8}", [7, 8]),
    ],
}


def capture(stack, root):
    """Returns our events and Debezium's, as pairs of key and value."""
    server = Postgres(stack, root, "source")
    server.sql((FILES / "schema.sql").read_text())
    broker = Broker(stack, root, f"[source.peer]\n{server.settings()}\ntables = {json.dumps(TABLES)}")
    output = root / "debezium.jsonl"
    output.touch()
    database = {"hostname": "127.0.0.1", "port": server.port, "user": "postgres", "dbname": "postgres"}
    settings = [f"database.{name}={value}" for name, value in {**database, "password": server.password}.items()]
    java = ["java", "-XX:TieredStopAtLevel=1", "-Duser.timezone=UTC", "-cp", os.environ["DEBEZIUM_CLASSPATH"]]
    log = stack.enter_context((root / "debezium.log").open("w"))
    command = [*java, FILES / "Capture.java", output, *settings]
    engine = stack.enter_context(subprocess.Popen(command, stdin=subprocess.PIPE, stderr=log, text=True))
    stack.callback(engine.kill)
    print(1_000_000, file=engine.stdin, flush=True)

    def wait_for_both(what, has_arrived):
        def probe():
            broker.check()
            assert engine.poll() is None, "Debezium has exited"
            theirs = [json.loads(line) for line in output.read_bytes().split(b"\n")[:-1]]
            ours = has_arrived(theirs) and [[json.loads(part) for part in record] for record in broker.read("peer")]
            return ours and has_arrived(ours) and (ours, theirs)

        return until(what, probe, 0.2)

    wait_for_both("the snapshots", lambda events: sum(event["op"] == "r" for _, event in events) >= SNAPSHOT_ROWS)
    for statements in TRANSACTIONS:
        server.sql(statements)
    last = ("t", "whole", "false")
    return wait_for_both(
        "the last change",
        lambda events: any((e["op"], e["source"]["table"], e["source"]["snapshot"]) == last for _, e in events),
    )


def is_same(one, other):
    """Compares JSON values. Python's `==` alone takes `true` for 1."""
    if isinstance(one, list) and isinstance(other, list):
        return len(one) == len(other) and all(map(is_same, one, other))
    return one == other and isinstance(one, bool) == isinstance(other, bool)


class Comparison:
    def __init__(self):
        self.seen, self.faults, self.equal_values = set(), [], 0

    def rewrite(self, key, event):
        """Yields the events that Debezium has for one of ours."""
        if event["op"] == "t" and event["source"]["snapshot"] == "true":
            self.seen.add("reset")
            return
        if event["op"] == "t" and key == {}:
            self.seen.add("truncate key")
            key = None
        for column in event.pop("unchanged", []):
            self.seen.add("toast")
            assert column not in event["after"], event
            event["after"][column] = "__debezium_unavailable_value"
        old_key = event["before"] and {column: event["before"][column] for column in key}
        if event["op"] == "u" and old_key and old_key != key:
            self.seen.add("key change")
            yield old_key, {**event, "op": "d", "after": None}
            yield key, {**event, "op": "c", "before": None}
        else:
            yield key, event

    def strip(self, ours, theirs):
        """Removes the fields that differ on purpose. The events must have them."""
        ours["source"] = dict(ours["source"])
        self.seen |= {"fields", "clock"}
        for name in OMITTED:
            del theirs[name]
        for name in OMITTED_FROM_SOURCE:
            del theirs["source"][name]
        for event in ours, theirs:
            del event["ts_ms"]
            for name in ["ts_ms", "txId", "lsn"] if event["op"] == "r" else []:
                del event["source"][name]
        if theirs["source"]["snapshot"].startswith(("first", "last")):
            self.seen.add("marker")
            theirs["source"]["snapshot"] = "true"
        if ours["op"] == "d" and theirs["op"] == "d" and len(ours["before"]) < len(theirs["before"]):
            self.seen.add("before")
            theirs["before"] = {name: value for name, value in theirs["before"].items() if value is not None}

    def compare(self, path, ours, theirs):
        if isinstance(ours, dict) and isinstance(theirs, dict) and list(ours) == list(theirs):
            for name in ours:
                self.compare([*path, name], ours[name], theirs[name])
        elif is_same(ours, theirs):
            self.equal_values += 1
        elif any((path[-1], ours, theirs) in cases for cases in VALUE_DIFFERENCES.values()):
            self.seen.add(repr((path[-1], ours, theirs)))
        else:
            self.faults.append(f"{'.'.join(path)}: we have {ours!r:.300}, and Debezium has {theirs!r:.300}")

    def run(self, ours, theirs):
        ours = [rewritten for key, event in ours for rewritten in self.rewrite(key, event)]
        assert len(ours) == len(theirs), f"we have {len(ours)} events, and Debezium has {len(theirs)}"
        for events in ours, theirs:
            # The tables of a snapshot have no order.
            events[:SNAPSHOT_ROWS] = sorted(events[:SNAPSHOT_ROWS], key=lambda pair: pair[1]["source"]["table"])
        for index, ((our_key, our_event), (their_key, their_event)) in enumerate(zip(ours, theirs)):
            self.strip(our_event, their_event)
            self.compare([f"event {index}", "key"], our_key, their_key)
            self.compare([f"event {index}"], our_event, their_event)
        listed = [*EVENT_DIFFERENCES, *(repr(case) for cases in VALUE_DIFFERENCES.values() for case in cases)]
        self.faults += [f"a listed difference does not occur: {name}" for name in listed if name not in self.seen]
        assert not self.faults, "\n".join(["the events differ:", *self.faults])


def main():
    comparison = Comparison()
    with workspace() as (stack, root):
        ours, theirs = capture(stack, root)
        comparison.run(ours, theirs)
    print(*EVENT_DIFFERENCES.values(), sep="\n")
    for reason, cases in VALUE_DIFFERENCES.items():
        print(reason, *(f"    {column}: {json.dumps(a)}, Debezium {json.dumps(b)}" for column, a, b in cases), sep="\n")
    print(f"ok: {len(theirs)} events with {comparison.equal_values} equal values, and only the differences above")


if __name__ == "__main__":
    main()
