"""Writes with the first release and reads with this tree, alone and in a rolling upgrade: upgrade.py RELEASED CURRENT"""

import contextlib
import json
import socket
import subprocess
import sys
import tempfile
import time

from confluent_kafka import OFFSET_BEGINNING, Consumer, KafkaError, Producer, TopicPartition
from confluent_kafka.admin import AdminClient, NewTopic

RELEASED, CURRENT = sys.argv[1:]
TOPICS = {
    "plain": {"segment.bytes": "65536"},
    "compacted": {"cleanup.policy": "compact", "segment.bytes": "65536"},
    "transactional": {},
}
PATIENCE = 60


def free_addresses(count):
    with contextlib.ExitStack() as stack:
        sockets = [stack.enter_context(socket.create_server(("127.0.0.1", 0))) for _ in range(count)]
        return [f"127.0.0.1:{one.getsockname()[1]}" for one in sockets]


def until(what, is_so):
    deadline = time.monotonic() + PATIENCE
    while not is_so():
        assert time.monotonic() < deadline, f"timed out waiting for {what}"
        time.sleep(0.1)


def serve(stack, program, directory, address, *options):
    command = [program, "serve", "--dir", directory, "--listen", address, *options]
    process = stack.enter_context(subprocess.Popen(command, stdout=subprocess.PIPE, text=True))
    stack.callback(process.kill)
    assert any(line.startswith("listening") for line in process.stdout), f"{command} did not start"
    return process


def stop(process):
    process.terminate()
    assert process.wait(PATIENCE) == 0, "the broker did not stop cleanly"


def verify(directory):
    subprocess.run([CURRENT, "verify", directory], check=True, stdout=subprocess.DEVNULL)


class Workload:
    """Clients that write and remember what was acked."""

    def __init__(self, addresses):
        self.settings = {"bootstrap.servers": ",".join(addresses), "log_level": 0}
        self.expected = {topic: [] for topic in TOPICS}
        self.committed = 0
        admin = AdminClient(self.settings)
        for created in admin.create_topics([NewTopic(name, 1, config=TOPICS[name]) for name in TOPICS]).values():
            created.result(PATIENCE)

    def send(self, producer, topic, counts=True):
        errors = []
        for _ in range(100):
            key = str(len(self.expected[topic]) if counts else "aborted").encode()
            producer.produce(topic, key * 100, key, headers={"trace": key}, on_delivery=lambda e, _: errors.append(e))
            if counts:
                self.expected[topic].append((key, key * 100, [("trace", key)]))
        assert producer.flush(PATIENCE) == 0 and not any(errors), errors

    def write(self):
        producer = Producer({**self.settings, "enable.idempotence": True, "batch.size": 8000})
        self.send(producer, "plain")
        self.send(producer, "compacted")
        producer = Producer({**self.settings, "transactional.id": "loader", "compression.type": "lz4"})
        producer.init_transactions(PATIENCE)
        for commits in (True, False, True):
            producer.begin_transaction()
            self.send(producer, "transactional", commits)
            (producer.commit_transaction if commits else producer.abort_transaction)(PATIENCE)
        member = Consumer(
            {**self.settings, "group.id": "billing", "auto.offset.reset": "earliest", "enable.auto.commit": False}
        )
        member.subscribe(["plain"])
        record = member.poll(PATIENCE)
        assert record.offset() == self.committed, f"the group resumed at {record.offset()}, not {self.committed}"
        member.commit(record, asynchronous=False)
        self.committed += 1
        member.close()

    def check(self):
        for topic, expected in self.expected.items():
            reader = Consumer({**self.settings, "group.id": "-", "enable.auto.commit": False, "enable.partition.eof": True})
            reader.assign([TopicPartition(topic, 0, OFFSET_BEGINNING)])
            records = []
            while not (record := reader.poll(PATIENCE)).error():
                records.append((record.key(), record.value(), record.headers()))
            assert record.error().code() == KafkaError._PARTITION_EOF, record.error()
            reader.close()
            assert records == expected, f"{topic} has {len(records)} records, and {len(expected)} were acked"


def upgrade_directory(kills):
    with contextlib.ExitStack() as stack:
        directory, [address] = stack.enter_context(tempfile.TemporaryDirectory()), free_addresses(1)
        broker = serve(stack, RELEASED, directory, address)
        workload = Workload([address])
        for _ in range(4):
            workload.write()
        if kills:
            broker.kill()
            broker.wait()
        else:
            stop(broker)
        verify(directory)
        broker = serve(stack, CURRENT, directory, address)
        workload.check()
        workload.write()
        workload.check()
        stop(broker)
        verify(directory)


def is_in_sync(address):
    command = [CURRENT, "cluster", "status", "--broker", address, "--json"]
    rows = map(json.loads, subprocess.run(command, capture_output=True, text=True, check=False).stdout.splitlines())
    nodes = [row for row in rows if "state" in row]
    return len(nodes) == 3 and all(node["state"] == "up" and node["in_sync"] == node["replicas"] for node in nodes)


def upgrade_cluster():
    with contextlib.ExitStack() as stack:
        root, addresses = stack.enter_context(tempfile.TemporaryDirectory()), free_addresses(6)
        clients, peers = addresses[:3], addresses[3:]

        def start(program, at):
            options = ["--node", f"n{at}", "--cluster", peers[at], "--seeds", ",".join(peers), "--cluster-insecure"]
            return serve(stack, program, f"{root}/{at}", clients[at], *options)

        def settle():
            until("all nodes to be in sync", lambda: all(map(is_in_sync, clients)))

        nodes = [start(RELEASED, at) for at in range(3)]
        settle()
        workload = Workload(clients)
        workload.write()
        for at in range(3):
            stop(nodes[at])
            nodes[at] = start(CURRENT, at)
            settle()
            workload.write()
            workload.check()
            settle()
            # An old node would reject this setting while the new ones apply it.
            command = ["topics", "create", "limited", "--set", "max.compaction.lag.ms=60000", "--broker", clients[at]]
            created = subprocess.run([CURRENT, *command], capture_output=True, text=True, check=False)
            assert created.returncode == 0 if at == 2 else "upgrade all nodes" in created.stderr, created
        for at, node in enumerate(nodes):
            stop(node)
            verify(f"{root}/{at}")


upgrade_directory(kills=False)
print("a directory that was closed opens whole")
upgrade_directory(kills=True)
print("a directory whose broker was killed opens whole")
upgrade_cluster()
print("a cluster is upgraded node by node")
print("3 passed, 0 failed")
