"""A distributed Kafka Connect worker copies a PostgreSQL table to a topic with Debezium, and the topic to a file.

The source is exactly-once and sends heartbeats. A broker and then the worker are killed while rows are inserted.
"""

import collections
import contextlib
import http.client
import json
import os
import threading
import urllib.error
import urllib.request

from confluent_kafka import OFFSET_BEGINNING, Consumer, TopicPartition
from harness import Brokers, Process, addresses, java, run_tests, serve
from servers import Postgres, until

SNAPSHOT_ROWS = 500
CHANGES, HEARTBEATS = "shop.public.orders", "__debezium-heartbeat.shop"
WITHOUT_PROXY = urllib.request.build_opener(urllib.request.ProxyHandler({}))


class Worker(Process):
    """A Kafka Connect worker and its REST API."""

    def __init__(self, stack, root, brokers):
        self.url = f"http://{addresses(1)[0]}"
        settings = {
            "bootstrap.servers": brokers.bootstrap,
            "group.id": "connect",
            "listeners": self.url,
            "plugin.path": f"{os.environ['JARS']}/plugins",
            "plugin.discovery": "service_load",
            "exactly.once.source.support": "enabled",
            "consumer.isolation.level": "read_committed",
            "offset.flush.interval.ms": 1000,
            # A restarted worker waits for its predecessor's sessions to expire, and then for this delay.
            "scheduled.rebalance.max.delay.ms": 0,
            "consumer.session.timeout.ms": 10000,
        }
        for part in ("key", "value"):
            settings[f"{part}.converter"] = "org.apache.kafka.connect.json.JsonConverter"
            settings[f"{part}.converter.schemas.enable"] = "false"
        for store in ("config", "offset", "status"):
            settings[f"{store}.storage.topic"] = f"connect-{store}"
            settings[f"{store}.storage.replication.factor"] = len(brokers.nodes)
        (root / "worker.properties").write_text("".join(f"{key}={value}\n" for key, value in settings.items()))
        main = "org.apache.kafka.connect.cli.ConnectDistributed"
        super().__init__(stack, root, "worker", java(main, "worker.properties", jars=("client", "connect")))

    def request(self, method, path, body=None):
        """Returns the JSON response, and retries while the worker is starting or rebalancing."""
        data = body and json.dumps(body).encode()
        request = urllib.request.Request(self.url + path, data, {"Content-Type": "application/json"}, method=method)

        def send():
            self.check()
            try:
                with WITHOUT_PROXY.open(request, timeout=100) as response:
                    return [json.loads(response.read() or "null")]
            except urllib.error.HTTPError as error:
                assert error.code in (404, 409, 500, 503), f"{method} {path}: {error.code} {error.read()}"
            except (OSError, http.client.HTTPException):
                pass
            return None

        return until(f"{method} {path}", send, 0.5)[0]

    def states(self, connector):
        """Returns the states of a connector and its tasks, none of which may have failed."""
        status = self.request("GET", f"/connectors/{connector}/status")
        parts = [status["connector"], *status["tasks"]]
        for part in parts:
            assert part["state"] != "FAILED", f"{connector} has failed: {part['trace']}"
        return [part["state"] for part in parts]

    def offsets(self, connector):
        return self.request("GET", f"/connectors/{connector}/offsets")["offsets"]

    def until(self, what, probe):
        """Waits for `probe`, and fails early if a connector fails."""

        def check_and_probe():
            self.states("source")
            self.states("sink")
            return probe()

        return until(what, check_and_probe, 0.5)


class Reader:
    """Collects the committed records of a topic with one partition."""

    def __init__(self, stack, brokers, topic):
        until(f"the topic {topic}", lambda: topic in brokers.metadata().topics, 0.5)
        settings = {"group.id": "reader", "enable.auto.commit": False, "isolation.level": "read_committed"}
        self.consumer = stack.enter_context(contextlib.closing(Consumer(brokers.client_settings() | settings)))
        self.consumer.assign([TopicPartition(topic, 0, OFFSET_BEGINNING)])
        self.records, self.end = [], 0

    def read(self):
        """Returns the values of all records so far. That of a tombstone is None."""
        for record in self.consumer.consume(100_000, 0.1):
            if not record.error():
                self.records.append(record.value() and json.loads(record.value()))
                self.end = record.offset() + 1
        return self.records


@contextlib.contextmanager
def inserting(postgres):
    """Inserts ten rows every 50 ms."""
    stop = threading.Event()

    def insert():
        with postgres.connect() as connection:
            while not stop.wait(0.05):
                connection.execute("INSERT INTO orders (note) SELECT 'new' FROM generate_series(1, 10)")

    thread = threading.Thread(target=insert)
    thread.start()
    try:
        yield
    finally:
        stop.set()
        thread.join()


def summary(event):
    return event["op"], (event["after"] or event["before"])["id"]


def start_connectors(worker, postgres, root):
    source = {
        "connector.class": "io.debezium.connector.postgresql.PostgresConnector",
        "database.hostname": "127.0.0.1",
        "database.port": postgres.port,
        "database.user": "postgres",
        "database.password": postgres.password,
        "database.dbname": "postgres",
        "plugin.name": "pgoutput",
        "topic.prefix": "shop",
        "heartbeat.interval.ms": 500,
        "exactly.once.support": "required",
        "topic.creation.default.partitions": 1,
        "topic.creation.default.replication.factor": -1,
    }
    sink = {"connector.class": "FileStreamSink", "topics": CHANGES, "file": str(root / "orders.txt")}
    sink["value.converter"] = "org.apache.kafka.connect.storage.StringConverter"
    worker.request("PUT", "/connectors/source/config", source)
    worker.request("PUT", "/connectors/sink/config", sink)
    for name in ("source", "sink"):
        until(f"the {name} to run", lambda name=name: worker.states(name) == ["RUNNING", "RUNNING"], 0.5)


def copy_table(stack, root, nodes):
    postgres = Postgres(stack, root, "postgres")
    postgres.sql("CREATE TABLE orders (id serial PRIMARY KEY, note text)")
    postgres.sql(f"INSERT INTO orders (note) SELECT 'old' FROM generate_series(1, {SNAPSHOT_ROWS})")
    brokers = Brokers(stack, root, [serve()] * nodes)
    worker = Worker(stack, root, brokers)
    start_connectors(worker, postgres, root)

    worker.until("the heartbeat topic", lambda: HEARTBEATS in brokers.metadata().topics)
    changes, heartbeats = Reader(stack, brokers, CHANGES), Reader(stack, brokers, HEARTBEATS)
    worker.until("the snapshot", lambda: len(changes.read()) >= SNAPSHOT_ROWS)
    expected = [("r", row) for row in range(1, SNAPSHOT_ROWS + 1)]
    assert [summary(event) for event in changes.records] == expected, "the snapshot differs from the table"

    postgres.sql("UPDATE orders SET note = 'paid' WHERE id = 1; DELETE FROM orders WHERE id = 2")
    worker.until("an update, a delete and a tombstone", lambda: len(changes.read()) >= SNAPSHOT_ROWS + 3)
    update, delete, tombstone = changes.records[SNAPSHOT_ROWS:]
    expected += [("u", 1), ("d", 2)]
    assert [summary(update), summary(delete)] == expected[-2:] and tombstone is None, (update, delete, tombstone)
    assert update["after"] == {"id": 1, "note": "paid"}, update

    def progress(when):
        count = len(changes.read())
        worker.until(f"changes {when}", lambda: len(changes.read()) >= count + 200)

    with inserting(postgres):
        progress("before the kills")
        broker = brokers.controller()
        broker.kill()
        if nodes > 1:
            progress("while a node is down")
        broker.start()
        progress("after the broker's restart")
        worker.kill()
        worker.start()
        worker.request("GET", "/health")
        progress("after the worker's restart")

    [[last]] = postgres.sql("INSERT INTO orders (note) VALUES ('last') RETURNING id")
    worker.until("the last row", lambda: any(event and summary(event) == ("c", last) for event in changes.read()))
    expected += [("c", row) for row in range(SNAPSHOT_ROWS + 1, last + 1)]
    found = [summary(event) for event in changes.records if event]
    lost, repeated = set(expected) - set(found), collections.Counter(found) - collections.Counter(expected)
    assert found == expected, f"lost {sorted(lost)[:20]}, repeated {sorted(repeated)[:20]}, or out of order"

    count = len(heartbeats.read())
    worker.until("heartbeats while the table is idle", lambda: len(heartbeats.read()) >= count + 2)
    assert all(heartbeat["ts_ms"] > 0 for heartbeat in heartbeats.records), heartbeats.records

    [source] = worker.offsets("source")
    assert source["partition"] == {"server": "shop"}, source
    last_lsn = changes.records[-1]["source"]["lsn"]
    worker.until("the source's offset", lambda: worker.offsets("source")[0]["offset"]["lsn"] >= last_lsn)
    worker.until(
        "the sink's offset",
        lambda: any(sink["offset"]["kafka_offset"] >= changes.end for sink in worker.offsets("sink")),
    )
    # The file sink is at-least-once, and a kill can cut a line short.
    written = set()
    for line in (root / "orders.txt").read_text().splitlines():
        with contextlib.suppress(ValueError):
            if event := json.loads(line[max(line.rfind('{"before"'), 0) :]):
                written.add(summary(event))
    assert written == set(expected), f"the file lacks {sorted(set(expected) - written)[:20]}"

    # Resetting a sink deletes its consumer group. Resetting a source fences its producers and writes a transaction.
    for name in ("source", "sink"):
        worker.request("PUT", f"/connectors/{name}/stop")
        until(f"the {name} to stop", lambda name=name: worker.states(name) == ["STOPPED"], 0.5)
        worker.request("DELETE", f"/connectors/{name}/offsets")
        until(f"the {name}'s offsets to be reset", lambda name=name: worker.offsets(name) == [], 0.5)
    brokers.check()
    print(f"{len(found)} change events, each once and in order; {len(heartbeats.records)} heartbeats")


def connect_standalone(stack, root):
    copy_table(stack, root, 1)


def connect_cluster(stack, root):
    copy_table(stack, root, 3)


run_tests(connect_standalone, connect_cluster)
