"""Copies PostgreSQL to SQLite and to PostgreSQL under load, and kills the processes at random: kills.py [N [SEED]]

The test checks that:

- the three databases have equal tables in the end;
- the log has each change once and in commit order, as PostgreSQL's own `test_decoding` reports it from another slot;
- each sink applies a change once, which a trigger counts because an upsert would hide it;
- a reader of a copy never sees a part of a transaction, or an older state than before, once the snapshot has arrived;
- no pipeline fails, and no password is in the broker's output.

The seed fixes the kills and the statements, but not their timing. A killed process keeps what it wrote to the page
cache, so this is no test of power loss.
"""

import bisect
import collections
import contextlib
import datetime
import decimal
import hashlib
import itertools
import json
import random
import sqlite3
import subprocess
import sys
import time
import uuid

import psycopg
from confluent_kafka import TopicPartition
from servers import PATIENCE, Broker, Postgres, until, workspace
from workload import INVARIANT, LEDGER, SCHEMA, TABLES, Client, background, load

ATTEMPTS = 6
APPLIED = "CREATE TABLE applied (client integer, number bigint)"
COUNT = "INSERT INTO applied VALUES (NEW.client, NEW.number)"
# How the values of these PostgreSQL types are read from SQLite. The others are equal without a conversion.
FROM_SQLITE = {
    "boolean": bool,
    "numeric": decimal.Decimal,
    "timestamp with time zone": datetime.datetime.fromisoformat,
    "uuid": uuid.UUID,
    "jsonb": json.loads,
    "ARRAY": json.loads,
}


class Copy:
    """A reader of a sink's target."""

    def __init__(self, name, connect):
        self.name, self.connect, self.connection = name, connect, None
        # Each client's latest transaction that has arrived, and the same when the snapshot was known to be complete.
        self.numbers, self.first_numbers = [0], None
        self.states = 0

    def sql(self, statement):
        with contextlib.closing(self.connect()) as connection:
            return connection.execute(statement).fetchall()

    def observe(self):
        try:
            self.connection = self.connection or self.connect()
            rows = self.connection.execute(INVARIANT).fetchall()
        except (psycopg.OperationalError, psycopg.errors.UndefinedTable, sqlite3.OperationalError):
            self.connection = None
            return
        numbers = [number for _, number, _ in rows]
        # A snapshot is not one transaction. The first client writes only after it.
        if self.first_numbers is None and not (numbers and numbers[0]):
            return
        is_whole = rows and all(total == 0 and number == in_ledger for total, number, in_ledger in rows)
        assert is_whole, f"{self.name} shows a part of a transaction: {rows}"
        is_newer = all(new >= old for new, old in zip(numbers, self.numbers))
        assert is_newer, f"{self.name} went back from the transactions {self.numbers} to {numbers}"
        self.states += numbers != self.numbers
        self.numbers, self.first_numbers = numbers, self.first_numbers or numbers

    def check_applied_once(self):
        applied = collections.Counter(self.sql("SELECT client, number FROM applied"))
        ranges = [range(first + 1, last + 1) for first, last in zip(self.first_numbers, self.numbers)]
        expected = [(client, number) for client, numbers in enumerate(ranges) for number in numbers]
        wrong = {row: applied[row] for row in expected if applied[row] != 1}
        assert not wrong, f"{self.name} did not apply {len(wrong)} transactions once: {list(wrong.items())[:10]}"
        print(f"{self.name}: {len(expected)} transactions applied once; a reader saw {self.states} states, all whole")


class KillTest:
    def __init__(self, stack, root, seed):
        self.chance = random.Random(seed)
        self.source, self.target = Postgres(stack, root, "source"), Postgres(stack, root, "target")
        self.source.sql(SCHEMA)
        self.source.sql("SELECT pg_create_logical_replication_slot('oracle', 'test_decoding')")
        self.target.sql(f"""
            {LEDGER}; {APPLIED};
            CREATE FUNCTION note() RETURNS trigger LANGUAGE plpgsql SET search_path = public
                AS 'BEGIN {COUNT}; RETURN NULL; END';
            CREATE TRIGGER note AFTER INSERT OR UPDATE ON ledger FOR EACH ROW EXECUTE FUNCTION note();
            -- The sink writes as a replica, for which an ordinary trigger does not fire.
            ALTER TABLE ledger ENABLE ALWAYS TRIGGER note""")
        self.sqlite = Copy("SQLite", lambda: sqlite3.connect(root / "copy.sqlite"))
        with contextlib.closing(self.sqlite.connect()) as connection:
            connection.executescript(f"""
                PRAGMA journal_mode = WAL; {LEDGER}; {APPLIED};
                CREATE TRIGGER note_insert AFTER INSERT ON ledger BEGIN {COUNT}; END;
                CREATE TRIGGER note_update AFTER UPDATE ON ledger BEGIN {COUNT}; END""")
        self.copies = [self.sqlite, Copy("PostgreSQL", self.target.connect)]
        sink = 'topics = ["shop"]\nstart = "earliest"'
        pipelines = f"""
            [source.shop]\n{self.source.settings()}\ntables = {json.dumps(TABLES)}
            [sink.lite]\ntype = "sqlite"\npath = "copy.sqlite"\n{sink}
            [sink.replica]\n{self.target.settings()}\n{sink}"""
        self.broker = Broker(stack, root, pipelines)
        self.client = Client(self.source, 0, seed)
        self.victims = collections.Counter()
        # When the source pipeline was interrupted, in milliseconds since the epoch.
        self.interruptions = []
        self.catch_up_times = []
        # An offset after the first snapshot. Before it, a resumed snapshot repeats rows, and changes come before their rows.
        self.snapshot_end = 0
        self.checks = [self.broker.check]

    def wait(self, what, probe, interval=0.01):
        def checked():
            for check in self.checks:
                check()
            return probe()

        return until(what, checked, interval)

    def commit(self, body):
        return self.wait(f"a commit of {body.__name__}", lambda: self.client.run(body))

    def catch_up(self):
        """Commits a transaction, and waits until it is in both copies."""
        start, number = time.monotonic(), self.commit(Client.beacon)
        for copy in self.copies:
            self.wait(f"transaction {number} in {copy.name}", lambda copy=copy: copy.numbers[0] >= number)
        self.catch_up_times.append(time.monotonic() - start)

    def kill(self, victims):
        victim, pause = self.chance.choice(victims), self.chance.random() ** 3 * 0.5
        self.broker.check()
        if victim is self.broker:
            victim.kill()
            how = "broker, SIGKILL"
        elif self.chance.random() < 0.5:
            victim.crash()
            how = f"{victim.name} database, immediate stop"
        else:
            victim.kill_backend(random)
            how = f"{victim.name} database, SIGKILL of a backend"
        self.victims[how] += 1
        if victim is not self.target:
            self.interruptions.append(time.time() * 1000)
        if victim.process.returncode is not None:
            time.sleep(pause)
            victim.start()

    def interrupt_snapshots(self, count):
        """Kills up to `count` times while the largest table is being copied, and then waits for the snapshot's end."""
        copies_seen = set()

        def wait_for_part(is_wanted):
            """Returns whether a new session has got to a part of 1,000 rows or more. Otherwise the snapshot has ended."""
            query = """
                SELECT (SELECT max(pid) FROM pg_stat_activity
                        WHERE query ~ '^COPY .*customers.*LIMIT [0-9]{4}' AND pid <> ALL (%s) AND %s),
                       EXISTS (SELECT FROM pg_stat_replication WHERE state = 'streaming')"""
            with self.source.connect() as connection:

                def probe():
                    process, is_streaming = connection.execute(query, [list(copies_seen), is_wanted]).fetchone()
                    return process or is_streaming and self.has_snapshot_ended()

                found = self.wait("the snapshot", probe, 0.005)
            copies_seen.add(int(found))
            return found is not True

        for index in range(count):
            if not wait_for_part(True):
                break
            self.kill([self.broker, self.source] + [self.target] * (index == count - 1))
        wait_for_part(False)
        with self.broker.consumer() as consumer:
            self.snapshot_end = consumer.get_watermark_offsets(TopicPartition("shop", 0), PATIENCE)[1]

    def has_snapshot_ended(self):
        if not self.sqlite.sql("SELECT 1 FROM sqlite_schema WHERE name = 'customers'"):
            return False
        command = [self.broker.program, "pipelines", "status", "shop", "--dir", "data", "--json"]
        status = subprocess.run(command, cwd=self.broker.root, capture_output=True, check=False).stdout
        return bool(status) and json.loads(status)["snapshot"] is None

    @contextlib.contextmanager
    def large_transaction(self):
        """Commits a large transaction, and yields as soon as its first events are in the log."""
        with self.broker.consumer() as consumer:

            def end():
                return consumer.get_watermark_offsets(TopicPartition("shop", 0), PATIENCE)[1]

            # This connects.
            end()
            self.commit(Client.bulk_load)
            before = end()
            self.wait("the large transaction", lambda: end() > before + 100, 0.002)
            yield

    def interrupt_stream(self, kills):
        start, first = time.monotonic(), self.victims.total()
        victims = [self.broker, self.broker, self.source, self.target]
        for index in range(first, kills):
            moment = self.chance.choices(["recovery", "stream", "large transaction"], [3, 5, 2])[0]
            if moment != "recovery":
                self.catch_up()
            if (index - first) % max(kills // 5, 8) == 4:
                self.commit(Client.add_column)
            if moment == "large transaction":
                with self.large_transaction():
                    self.kill(victims)
            else:
                time.sleep(self.chance.random() ** 2 * 0.5)
                self.kill(victims)
            if (index + 1) % 10 == 0:
                arrived = ", ".join(f"{sum(copy.numbers)} in {copy.name}" for copy in self.copies)
                print(f"{index + 1} kills after {time.monotonic() - start:.0f} s; transactions: {arrived}")

    def run(self, kills, seed):
        """Runs all checks. Returns whether a kill has left a part of a snapshot in the log."""
        with background([copy.observe for copy in self.copies], 0.02) as check_readers:
            with load(self.source, seed) as check_clients:
                self.checks += [check_readers, check_clients]
                self.interrupt_snapshots(min(kills, max(3, kills // 25)))
                self.interrupt_stream(kills)
            self.catch_up()
        for how, count in sorted(self.victims.items()):
            print(f"{count:4} kills: {how}")
        times = sorted(self.catch_up_times)
        print(f"a new commit reached both copies after {len(times)} of the kills, ", end="")
        print(f"in {times[len(times) // 2]:.2f} s (median) and at most {times[-1]:.2f} s")
        self.compare_tables()
        for copy in self.copies:
            copy.check_applied_once()
        is_interrupted = self.check_log()
        self.broker.stop()
        self.broker.verify()
        output = self.broker.log.read_text()
        assert self.source.password not in output and self.target.password not in output, "a password is in the output"
        return is_interrupted

    def compare_tables(self):
        print(f"{'table':10} {'rows':>7}  {'source':16}  {'SQLite':16}  PostgreSQL")
        for table in TABLES:
            columns = dict(
                self.source.sql(f"""SELECT column_name, data_type FROM information_schema.columns
                                    WHERE table_name = '{table}' ORDER BY ordinal_position""")
            )
            query = f"SELECT {', '.join(columns)} FROM {table}"
            conversions = [FROM_SQLITE.get(kind, lambda value: value) for kind in columns.values()]
            converted = [
                [None if value is None else convert(value) for convert, value in zip(conversions, row)]
                for row in self.sqlite.sql(query)
            ]
            results = [self.source.sql(query), converted, self.target.sql(query)]
            results = [sorted(json.dumps(row, default=str) for row in rows) for rows in results]
            checksums = [hashlib.sha256("\n".join(rows).encode()).hexdigest()[:16] for rows in results]
            print(f"{table:10} {len(results[0]):7}  {'  '.join(checksums)}")
            for copy, rows in zip(self.copies, results[1:]):
                missing, extra = sorted(set(results[0]) - set(rows)), sorted(set(rows) - set(results[0]))
                assert rows == results[0], f"{table} in {copy.name} lacks {missing!s:.1000} and has {extra!s:.1000}"

    def check_log(self):
        """Replays the topic strictly, and compares its changes with those of the `oracle` slot.

        Returns whether the first snapshot was resumed.
        """
        keys, changes, times, snapshots = collections.defaultdict(set), [], {}, 0
        copied_later, late_rows = set(), 0
        for offset, (key, value) in enumerate(self.broker.read("shop")):
            key, event = json.loads(key), json.loads(value)
            origin, operation = event["source"], event["op"]
            rows = keys[origin["table"]]
            if origin["snapshot"] == "true":
                # After an added column, the source repeats a row, or copies the table again if it was killed first.
                # A table that is truncated before the first snapshot reads it gets a later one, and no changes before.
                table = origin["table"]
                is_expected = offset < self.snapshot_end or table == "documents" or table in copied_later
                is_expected = is_expected or table == "scratch" and all(change[2] != table for change in changes)
                assert is_expected, f"offset {offset} is part of a snapshot of {table}, after the first change"
                if changes and operation == "t":
                    copied_later.add(table)
                if operation == "r" and (changes or offset < self.snapshot_end):
                    rows.discard(tuple(key.values()))
                    late_rows += bool(changes) and table == "customers"
                snapshots += operation == "t" and origin["table"] == "ledger"
            else:
                changes.append((origin["txId"], origin["lsn"], origin["table"], operation))
                times.setdefault(origin["txId"], [event["ts_ms"], None])[1] = event["ts_ms"]
            if operation == "t":
                rows.clear()
            if operation in "ud":
                old = tuple((event["before"] or key)[column] for column in key)
                may_lack_row = offset < self.snapshot_end or origin["table"] in copied_later
                assert old in rows or may_lack_row, f"offset {offset} changes a row that does not exist: {value[:300]}"
                rows.discard(old)
            if operation in "rcu":
                assert tuple(key.values()) not in rows, f"offset {offset} repeats a row: {value[:300]}"
                rows.add(tuple(key.values()))
        for table in TABLES:
            assert [(len(keys[table]),)] == self.source.sql(f"SELECT count(*) FROM {table}"), f"the log lacks {table}"

        operations = {"INSERT": "c", "UPDATE": "u", "DELETE": "d", "TRUNCATE": "t"}
        decoded = self.source.sql("""
            SELECT xid::text::bigint, (lsn - '0/0')::bigint, split_part(data, ': ', 1), split_part(data, ': ', 2)
            FROM pg_logical_slot_peek_changes('oracle', NULL, NULL) WHERE data LIKE 'table %'""")
        expected = [(xid, lsn, table.removeprefix("table public."), operations[op]) for xid, lsn, table, op in decoded]
        # The earlier transactions are in the snapshot. The replay has shown that each row of `ledger` is there once.
        expected = list(itertools.dropwhile(lambda change: change[0] != changes[0][0], expected))
        if "scratch" in copied_later:
            first = next((change for change in changes if change[2] == "scratch"), None)
            start = expected.index(first) if first else len(expected)
            expected = [change for change in expected[:start] if change[2] != "scratch"] + expected[start:]
        for index, (ours, theirs) in enumerate(itertools.zip_longest(changes, expected)):
            assert ours == theirs, f"change {index} (transaction, LSN, table, operation) is {ours}, not {theirs}"

        kills_before = [[bisect.bisect(self.interruptions, at) for at in span] for span in times.values()]
        resumed = sum(first != last for first, last in kills_before)
        counts = collections.Counter(operation for *_, operation in changes)
        print(f"log: {len(changes)} changes in {len(times)} transactions, as in test_decoding: {dict(counts)}")
        print(f"log: tables with a later snapshot: {sorted(copied_later)}")
        print(f"log: {snapshots - 1} snapshots were started again, and {resumed} transactions resumed in the middle")
        print(f"log: the first snapshot has copied {late_rows} rows of customers after it was resumed")
        return late_rows > 0


def main():
    kills = int(sys.argv[1]) if len(sys.argv) > 1 else 200
    seed = int(sys.argv[2]) if len(sys.argv) > 2 else random.getrandbits(32)
    print(f"{kills} kills, seed {seed}")
    # Timing decides whether a kill comes after the snapshot's first flush and before its last. A run in which none does
    # is correct, but has not tested that case.
    for attempt in range(seed, seed + ATTEMPTS):
        with workspace() as (stack, root):
            if KillTest(stack, root, attempt).run(kills, attempt):
                print(f"ok: {kills} kills, seed {attempt}")
                return
        print(f"no kill has interrupted the snapshot with seed {attempt}")
    sys.exit(f"no kill has interrupted the snapshot in {ATTEMPTS} runs")


if __name__ == "__main__":
    main()
