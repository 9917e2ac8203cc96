"""Writes with a release and reads with this tree, alone and in a cluster.

A cluster of the previous release is upgraded node by node, and an older one with a full stop.

upgrade.py VERSION DIRECTORY_OF_ITS_PROGRAMS CURRENT_PROGRAM
"""

import contextlib
import json
import socket
import subprocess
import sys
import tempfile
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from confluent_kafka import (
    OFFSET_BEGINNING,
    AcknowledgeType,
    Consumer,
    KafkaError,
    Producer,
    ShareConsumer,
    TopicPartition,
)
from confluent_kafka.admin import AdminClient, AlterConfigOpType, ConfigEntry, ConfigResource, NewTopic, ResourceType

VERSION, PROGRAMS, CURRENT = sys.argv[1:]
RELEASED = f"{PROGRAMS}/headwater"
NUMBER = tuple(map(int, VERSION.split(".")))
# The replication factor that the release's clusters have by default.
DEFAULT_REPLICAS = 3 if NUMBER >= (0, 1, 2) else 5
# The first release has no share groups, and lacks some topic settings.
IS_FIRST = VERSION == "0.1.0"
IS_PREVIOUS = VERSION == (Path(__file__).parent / "releases").read_text().split()[-2]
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
        # Up to 0.1.4, a node that has just started can name no controller, and librdkafka then does not ask again.
        until("a controller", lambda: admin.list_topics(timeout=PATIENCE).controller_id >= 0)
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


def queues(address, *command):
    command = [CURRENT, "queues", *command, "--broker", address, "--json"]
    return list(map(json.loads, subprocess.run(command, stdout=subprocess.PIPE, check=True).stdout.splitlines()))


def figures(address, queue):
    [row] = [row for row in queues(address, "list") if row["queue"] == queue]
    return row["ready"], row["running"], row["waiting"]


def share_consumer(settings, group, topic):
    consumer = ShareConsumer({**settings, "group.id": group, "share.acknowledgement.mode": "explicit"})
    consumer.subscribe([topic])
    return consumer


def finish_jobs(settings, group, topic, count):
    """Accepts at least `count` jobs, and returns the offset and the delivery count of each."""
    found = []
    with share_consumer(settings, group, topic) as consumer:

        def has_all():
            for job in consumer.poll(0.5):
                found.append((job.offset(), job.delivery_count()))
                consumer.acknowledge(job)
            assert not any(consumer.commit_sync(PATIENCE).values())
            return len(found) >= count

        until(f"{count} jobs of {group}", has_all)
    return sorted(found)


def check_half_worked_queue(settings, address):
    """Checks and finishes what half_worked.rs has left, except for the jobs that wait."""
    assert figures(address, "mailers") == (11, 0, 3), figures(address, "mailers")
    assert [job["offset"] for job in queues(address, "peek", "mailers", "--state", "waiting")] == [2, 6, 10]
    dead = queues(address, "peek", "mailers", "--state", "dead")
    assert [job["value"] for job in dead] == ["3", "7", "11"], dead
    queues(address, "redrive", "mailers")
    found = finish_jobs(settings, "mailers", "mails", 14)
    assert found == sorted([(1, 2), (5, 2), (9, 2)] + [(offset, 1) for offset in (3, 7, 11, *range(12, 20))]), found


class ShareGroup:
    """A share group with its own topic, whose clients remember what was acked."""

    def __init__(self, settings):
        self.settings, self.producer = settings, Producer({**settings, "enable.idempotence": True})
        # Whether an accept has taken effect is unknown unless it is confirmed.
        self.sent, self.accepted, self.confirmed = 0, set(), set()
        admin = AdminClient(settings)
        admin.create_topics([NewTopic("shared", 1)])["shared"].result(PATIENCE)
        start = ConfigEntry("share.auto.offset.reset", "earliest", incremental_operation=AlterConfigOpType.SET)
        group = ConfigResource(ResourceType.GROUP, "sharers", incremental_configs=[start])
        admin.incremental_alter_configs([group])[group].result(PATIENCE)

    def send(self, count, headers=None):
        errors = []
        for _ in range(count):
            self.producer.produce("shared", b"job", headers=headers, on_delivery=lambda error, _: errors.append(error))
        assert self.producer.flush(PATIENCE) == 0 and not any(errors), errors
        self.sent += count

    def work(self, consumer):
        """Polls once. Releases each third job at its first delivery, and accepts the others."""
        accepted = set()
        for job in consumer.poll(0.2):
            assert not job.error(), job.error()
            assert job.offset() not in self.confirmed, f"job {job.offset()} was delivered after its accept"
            releases = job.offset() % 3 == 0 and job.delivery_count() == 1
            consumer.acknowledge(job, AcknowledgeType.RELEASE if releases else AcknowledgeType.ACCEPT)
            accepted |= set() if releases else {job.offset()}
        if not any(consumer.commit_sync(PATIENCE).values()):
            self.confirmed |= accepted
        self.accepted |= accepted

    def leave_half_worked(self):
        self.send(9)
        with share_consumer(self.settings, "sharers", "shared") as consumer:
            until("the first jobs", lambda: self.work(consumer) or self.confirmed)
        self.send(3)

    def check_half_worked(self):
        left = sorted(set(range(self.sent)) - self.confirmed)
        found = finish_jobs(self.settings, "sharers", "shared", len(left))
        assert [offset for offset, _ in found] == left, (found, left)
        assert found[0][1] > 1, "the released job has lost its delivery count"

    @contextlib.contextmanager
    def in_use(self):
        """Sends and works on another thread. Yields a function that waits until one more job, and all before, are done."""
        ends = threading.Event()

        def run():
            with share_consumer(self.settings, "sharers", "shared") as consumer:
                while not ends.is_set():
                    self.send(3)
                    self.work(consumer)

        def has_done(count):
            return running.result() if running.done() else self.accepted >= set(range(count))

        def catch_up():
            count = self.sent + 1
            until("the share consumer", lambda: has_done(count))

        with ThreadPoolExecutor() as pool:
            running = pool.submit(run)
            try:
                yield catch_up
            finally:
                ends.set()
            running.result()

    def check_job_options(self, address):
        """Checks that the upgraded cluster finishes the remaining jobs, and parks a delayed one."""
        self.send(1, {"headwater.job.delay": "3600000"})
        self.send(1, {"headwater.job.priority": "1"})
        with share_consumer(self.settings, "sharers", "shared") as consumer:
            until("the last jobs", lambda: self.work(consumer) or figures(address, "sharers") == (0, 0, 1))
        assert set(range(self.sent)) - self.accepted == {self.sent - 2}


def upgrade_directory(kills):
    with contextlib.ExitStack() as stack:
        directory, [address] = stack.enter_context(tempfile.TemporaryDirectory()), free_addresses(1)
        subprocess.run([f"{PROGRAMS}/half_worked", directory, "exit" if kills else "close"], check=True)
        broker = serve(stack, RELEASED, directory, address)
        workload = Workload([address])
        for _ in range(4):
            workload.write()
        if not IS_FIRST:
            sharers = ShareGroup(workload.settings)
            sharers.leave_half_worked()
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
        if not IS_FIRST:
            sharers.check_half_worked()
            check_half_worked_queue(workload.settings, address)
            stop(broker)
            broker = serve(stack, CURRENT, directory, address)
            assert (figures(address, "mailers"), figures(address, "sharers")) == ((0, 0, 3), (0, 0, 0))
        stop(broker)
        verify(directory)


def nodes_of(address):
    command = [CURRENT, "cluster", "status", "--broker", address, "--json"]
    rows = map(json.loads, subprocess.run(command, capture_output=True, text=True, check=False).stdout.splitlines())
    return [row for row in rows if "state" in row]


def check_versions(address, upgraded):
    current = subprocess.run([CURRENT, "--version"], capture_output=True, text=True, check=True).stdout.split()[1]
    expected = {f"n{at}": current if at in upgraded else VERSION for at in range(3)}
    until(f"the versions {expected}", lambda: {it["name"]: it["version"] for it in nodes_of(address)} == expected)


def is_in_sync(address, count=3):
    nodes = nodes_of(address)
    return len(nodes) == count and all(node["state"] == "up" and node["in_sync"] == node["replicas"] for node in nodes)


def run(*command):
    return subprocess.run(command, capture_output=True, text=True, check=False, timeout=2 * PATIENCE)


def check_steering(program, address):
    # Unlike a pause, this disturbs no consumer.
    until("steering", lambda: run(program, "queues", "resume", "sharers", "--broker", address).returncode == 0)


def check_refused_node(address):
    """Checks that an upgraded node names the release of the node n2, and says what to do."""

    def is_named():
        health = run(CURRENT, "cluster", "health", "--broker", address)
        said = health.stdout + health.stderr
        return f"node n2 runs Headwater {'0.1.1' if IS_FIRST else VERSION}" in said and "upgrade that node" in said

    until("the refusal of the old node", is_named)


def check_late_joiner(seed, root):
    """Checks that a node of the previous release cannot join any more. It would lack the topics that it cannot read."""
    listener, peer = free_addresses(2)
    options = ["--node", "late", "--cluster", peer, "--seeds", seed, "--cluster-insecure"]
    command = ["timeout", str(PATIENCE), RELEASED, "serve", "--dir", f"{root}/late", "--listen", listener, *options]
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True) as process:
        is_refused = any("node late runs Headwater" in line and "cannot join" in line for line in process.stdout)
        process.terminate()
    assert is_refused, "the node was not refused"


def check_released_backup(seed, root):
    """Checks that only the tool of the previous release can still copy the upgraded cluster."""
    for program, name in ((CURRENT, "by-current"), (RELEASED, "by-release")):
        done = run(program, "backup", "--cluster", seed, "--cluster-insecure", f"{root}/{name}")
        if program == CURRENT or IS_PREVIOUS:
            assert done.returncode == 0, done
            verify(f"{root}/{name}")
        else:
            assert done.returncode != 0 and "upgrade the tool" in done.stderr, done


def is_placed(address, replicas):
    command = [CURRENT, "cluster", "shards", "--broker", address, "--json"]
    shards = list(map(json.loads, subprocess.run(command, capture_output=True, check=False).stdout.splitlines()))
    are_still = all(len(it["in_sync"]) == len(it["voters"]) == replicas and not it["adding"] for it in shards)
    # Each node has a shard to lead, besides the metadata shard.
    return len(shards) > 5 and are_still and is_in_sync(address, 5)


def upgrade_cluster():
    with contextlib.ExitStack() as stack:
        root, addresses = stack.enter_context(tempfile.TemporaryDirectory()), free_addresses(10)
        listeners, peers = addresses[:5], addresses[5:]
        clients = listeners[:3]

        def options_of(at):
            return ["--node", f"n{at}", "--cluster", peers[at], "--seeds", ",".join(peers[:3]), "--cluster-insecure"]

        def start(program, at):
            return serve(stack, program, f"{root}/{at}", listeners[at], *options_of(at))

        def settle():
            until("all nodes to be in sync", lambda: all(map(is_in_sync, clients)))

        nodes = [start(RELEASED, at) for at in range(3)]
        settle()
        workload = Workload(clients)
        workload.write()
        sharers = None if IS_FIRST else ShareGroup(workload.settings)
        if IS_PREVIOUS:
            with sharers.in_use() as catch_up:
                catch_up()
                for at in range(3):
                    stop(nodes[at])
                    stop(start(CURRENT, at))
                    # The others may already count on the new release.
                    went_back = run(RELEASED, "serve", "--dir", f"{root}/{at}", "--listen", listeners[at], *options_of(at))
                    assert went_back.returncode != 0 and "version 5" in went_back.stderr, went_back
                    nodes[at] = start(CURRENT, at)
                    settle()
                    workload.write()
                    workload.check()
                    catch_up()
                    settle()
                    check_versions(clients[at], upgraded=range(at + 1))
                    for program in (CURRENT, RELEASED):
                        for address in clients:
                            check_steering(program, address)
            check_late_joiner(peers[0], root)
        else:
            if sharers:
                sharers.leave_half_worked()
            for node in nodes:
                stop(node)
            # One node is left on the release at first.
            nodes = [start(CURRENT, 0), start(CURRENT, 1), start(RELEASED, 2)]
            check_refused_node(clients[0])
            # The node asks whether it was removed once it has been without a quorum for a few seconds.
            time.sleep(15)
            nodes[2].kill()
            assert "remove its data directory" not in nodes[2].stdout.read(), "the old node believes that it was removed"
            nodes[2] = start(CURRENT, 2)
            settle()
            check_versions(clients[0], upgraded=range(3))
            workload.check()
            workload.write()
        if NUMBER >= (0, 1, 2):
            check_released_backup(peers[0], root)
        if sharers:
            sharers.check_job_options(clients[0])
        # The upgraded cluster splits its shards for new nodes, and keeps its release's replication factor.
        nodes += [start(CURRENT, at) for at in (3, 4)]
        for replicas in (5, 3) if DEFAULT_REPLICAS == 5 else (3, 5):
            if replicas != DEFAULT_REPLICAS:
                subprocess.run([CURRENT, "cluster", "replicas", str(replicas), "--broker", clients[0]], check=True)
            workload.write()
            until(f"{replicas} replicas", lambda count=replicas: all(is_placed(it, count) for it in listeners))
            workload.check()
        for at, node in enumerate(nodes):
            stop(node)
            verify(f"{root}/{at}")


upgrade_directory(kills=False)
print(f"{VERSION}: a directory that was closed opens whole")
upgrade_directory(kills=True)
print(f"{VERSION}: a directory whose broker was killed opens whole")
upgrade_cluster()
print(f"{VERSION}: a cluster is upgraded {'node by node' if IS_PREVIOUS else 'with a full stop'}, and grows")
print("3 passed, 0 failed")
