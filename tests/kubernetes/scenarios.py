"""Takes the manifest's pods through starts, rollouts and scaling: scenarios.py MANIFEST HEADWATER [SCENARIO...]

Each scenario has a new cluster, to which a Kafka client produces throughout. At its end, every acknowledged record must be
at its offset, and the pods must be the only members of the cluster that they first formed.
"""

import json
import shlex
import shutil
import sys
import tempfile
import threading
from collections.abc import Callable
from pathlib import Path

from confluent_kafka import OFFSET_BEGINNING, Consumer, KafkaError, Message, Producer, TopicPartition
from simulator import Failure, Manifest, StatefulSet, create_network, say

TOPIC = "orders"
PARTITIONS = 12


class Workload:
    """An idempotent producer that sends numbered records to all partitions, and notes which are acknowledged."""

    def __init__(self, cluster: StatefulSet) -> None:
        self.cluster = cluster
        self.config = {
            "bootstrap.servers": cluster.manifest.advice(r"Clients connect to ([\w.:]+)"),
            # By default the client waits 30 s for an address that stale DNS gave it.
            "socket.connection.setup.timeout.ms": 2000,
            "reconnect.backoff.max.ms": 1000,
            "log_level": 0,
        }
        self.sent = 0
        # The partition, offset and number of each acknowledged record.
        self.acknowledged: list[tuple[int, int | None, int]] = []
        self.newest = [-1] * PARTITIONS
        self.errors: list[str] = []
        self.is_stopped = threading.Event()
        self.thread = threading.Thread(target=self.produce, daemon=True)
        self.thread.start()

    def produce(self) -> None:
        producer = Producer({**self.config, "enable.idempotence": True})
        while not self.is_stopped.wait(0.1):
            for partition in range(PARTITIONS):
                value = str(self.sent).encode().ljust(500)
                producer.produce(TOPIC, value, partition=partition, on_delivery=self.note_delivery)
                self.sent += 1
            producer.poll(0)
        producer.flush(10)

    def note_delivery(self, error: KafkaError | None, message: Message) -> None:
        if error:
            self.errors.append(str(error))
            return
        partition, number = message.partition() or 0, int(message.value() or b"")
        self.acknowledged.append((partition, message.offset(), number))
        self.newest[partition] = number

    def stop(self) -> None:
        self.is_stopped.set()
        self.thread.join()

    def expect_progress(self) -> None:
        """Waits until each partition has acknowledged a record that was sent after this call, which needs its quorum."""
        first = self.sent
        try:
            self.cluster.wait("every partition acknowledges a new record", lambda: min(self.newest) >= first)
        except Failure as failure:
            stalled = [partition for partition, number in enumerate(self.newest) if number < first]
            raise Failure(f"{failure}; stalled partitions: {stalled}") from None

    def expect_all_records(self) -> None:
        consumer = Consumer(
            {**self.config, "group.id": "check", "enable.auto.commit": False, "enable.partition.eof": True}
        )
        consumer.assign([TopicPartition(TOPIC, partition, OFFSET_BEGINNING) for partition in range(PARTITIONS)])
        offsets: dict[tuple[int | None, int], int | None] = {}
        ended: set[int | None] = set()

        def read() -> bool:
            for message in consumer.consume(10_000, 0.1):
                if error := message.error():
                    if error.code() == KafkaError._PARTITION_EOF:
                        ended.add(message.partition())
                    continue
                record = (message.partition(), int(message.value() or b""))
                if offsets.setdefault(record, message.offset()) != message.offset():
                    raise Failure(f"record {record[1]} is stored twice in partition {record[0]}")
            return len(ended) == PARTITIONS

        try:
            self.cluster.wait("the consumer has read every partition", read)
        finally:
            consumer.close()
        # The client may not learn the offset of a record that it has sent twice.
        lost = [
            (partition, offset, number)
            for partition, offset, number in self.acknowledged
            if (partition, number) not in offsets or offset not in (None, offsets[partition, number])
        ]
        if lost:
            raise Failure(f"{len(lost)} acknowledged records are lost or have moved: {lost[:5]}")
        if self.errors:
            raise Failure(f"{len(self.errors)} sends failed: {set(self.errors)}")
        say(f"all {len(self.acknowledged)} acknowledged records are there")


def only_cluster(cluster: StatefulSet) -> str:
    """Waits until each pod reports a healthy cluster whose members are exactly the pods, and returns that cluster's ID."""
    names = sorted(pod.name for pod in cluster.pods.values())
    ids: set[str] = set()

    def all_agree() -> bool:
        for pod in cluster.pods.values():
            status = pod.execute("headwater", "cluster", "status", "--json")
            members = [json.loads(line) for line in status.stdout.splitlines()] if status.returncode == 0 else []
            ids.update(member["cluster"] for member in members)
            if len(ids) > 1:
                raise Failure(f"there are several clusters: {ids}")
            if sorted(str(member["name"]) for member in members) != names:
                return False
            if pod.execute("headwater", "cluster", "health").returncode != 0:
                return False
        return True

    cluster.wait(f"every pod reports a healthy cluster of {names}", all_agree)
    say(f"{len(names)} pods form one healthy cluster")
    return ids.pop()


def rollout(cluster: StatefulSet, workload: Workload) -> None:
    """Each pod is replaced at once. In a second rollout it stays away until the others have proved their quorum."""
    cluster.roll()
    cluster.roll(while_down=workload.expect_progress)


def empty_volume(cluster: StatefulSet, workload: Workload) -> None:
    """The middle pod loses its volume, and is needed for the quorum as soon as it is ready."""
    cluster.roll(emptied=[1], while_down=workload.expect_progress)


def all_volumes_empty(cluster: StatefulSet, workload: Workload) -> None:
    """Each pod loses its volume in turn, as with local disks on machines that are replaced."""
    cluster.roll(emptied=list(cluster.pods), while_down=workload.expect_progress)


def leave(cluster: StatefulSet, ordinal: int) -> None:
    """Takes the highest pod out of the cluster and scales down, as the manifest says. Its volume stays."""
    command = cluster.manifest.advice(
        r"kubectl exec headwater-0 -- (.*) &&\s+kubectl scale statefulset headwater --replicas 4"
    ).replace("headwater-4", cluster.pods[ordinal].name)
    say(command)
    result = cluster.pods[0].execute(*shlex.split(command))
    if result.returncode != 0:
        raise Failure(f"`{command}` exited with {result.returncode}: {result.stderr}")
    cluster.scale(ordinal)


def scaling(cluster: StatefulSet, workload: Workload) -> None:
    """The cluster grows to five pods, is restarted, shrinks as the manifest says, and then uses a name again."""
    cluster.scale(5)
    cluster.roll(while_down=workload.expect_progress)
    only_cluster(cluster)
    claim = cluster.manifest.spec["volumeClaimTemplates"][0]["metadata"]["name"]
    cluster.manifest.advice(rf"--replicas 4 &&\s+kubectl delete pvc ({claim})-headwater-4")
    for ordinal in (4, 3):
        leave(cluster, ordinal)
        cluster.delete_claims(ordinal)
        workload.expect_progress()
    only_cluster(cluster)
    cluster.scale(4)


def kept_volumes(cluster: StatefulSet, workload: Workload) -> None:
    """One pod is scaled away without leaving, and then all are. They come back with their volumes."""
    replicas = len(cluster.pods)
    cluster.scale(replicas - 1)
    workload.expect_progress()
    cluster.scale(replicas)
    only_cluster(cluster)
    cluster.scale(0)
    cluster.scale(replicas)


def volume_after_leaving(cluster: StatefulSet, workload: Workload) -> None:
    """A pod that has left returns with its volume. It says so, harms nothing, and joins once its claim is deleted."""
    cluster.scale(4)
    only_cluster(cluster)
    log = cluster.directory / f"{cluster.pods[3].name}.log"
    leave(cluster, 3)
    earlier = len(log.read_bytes())
    cluster.create(3)
    cluster.wait("the pod reports that it has left", lambda: b"no longer a member" in log.read_bytes()[earlier:])
    cluster.wait("its readiness probe fails", lambda: cluster.pods[3].last_response.startswith("503"))
    workload.expect_progress()
    cluster.delete(3)
    cluster.delete_claims(3)
    cluster.scale(4)


def swapped_addresses(cluster: StatefulSet, _workload: Workload) -> None:
    """Two pods come back with each other's address, while DNS still has the old ones."""
    addresses = {1: cluster.pods[2].address, 2: cluster.pods[1].address}
    for ordinal in addresses:
        cluster.delete(ordinal)
    for ordinal, address in addresses.items():
        cluster.create(ordinal, address)


def all_killed(cluster: StatefulSet, _workload: Workload) -> None:
    """All pods are lost at once, and come back at new addresses."""
    replicas = len(cluster.pods)
    for ordinal in range(replicas):
        cluster.delete(ordinal, is_graceful=False)
    cluster.scale(replicas)


def five_killed(cluster: StatefulSet, workload: Workload) -> None:
    """Five pods are lost at once. With OrderedReady, the first ones return while some of their shards lack a quorum."""
    cluster.scale(5)
    only_cluster(cluster)
    all_killed(cluster, workload)


Scenario = Callable[[StatefulSet, Workload], None]
# A scenario whose name starts with `ordered_` runs with OrderedReady, and the probe that the manifest recommends for it.
SCENARIOS: dict[str, Scenario] = {
    **{it.__name__: it for it in (rollout, empty_volume, all_volumes_empty, scaling, swapped_addresses, all_killed)},
    **{it.__name__: it for it in (kept_volumes, volume_after_leaving)},
    **{f"ordered_{it.__name__}": it for it in (empty_volume, all_killed, five_killed)},
}


def play(scenario: Scenario, cluster: StatefulSet) -> None:
    cluster.scale(cluster.manifest.spec["replicas"])
    first_id = only_cluster(cluster)
    created = cluster.pods[0].execute(
        "headwater", "topics", "create", TOPIC, "--partitions", str(PARTITIONS), "--broker", "localhost"
    )
    if created.returncode != 0:
        raise Failure(f"cannot create the topic: {created.stderr}")
    workload = Workload(cluster)
    try:
        workload.expect_progress()
        scenario(cluster, workload)
        cluster.wait_until_ready()
        if (last_id := only_cluster(cluster)) != first_id:
            raise Failure(f"the cluster {first_id} was replaced by {last_id}")
        workload.expect_progress()
    finally:
        workload.stop()
    workload.expect_all_records()


def print_state(cluster: StatefulSet) -> None:
    for log in sorted(cluster.directory.glob("*.log")):
        print(f"\n{log.name}:", *log.read_text().splitlines()[-40:], sep="\n")
    for pod in cluster.pods.values():
        for command in ("status", "health") if pod.process.poll() is None else ():
            result = pod.execute("headwater", "cluster", command)
            print(f"\ncluster {command} in {pod.name}:\n{result.stdout}{result.stderr}", flush=True)


def main(manifest_path: str, program: str, *names: str) -> int:
    if unknown := set(names) - set(SCENARIOS):
        sys.exit(f"unknown scenarios {sorted(unknown)}; choose from {list(SCENARIOS)}")
    failures = []
    with tempfile.TemporaryDirectory(prefix="headwater-kubernetes-") as scratch:
        directory = Path(scratch)
        create_network(directory)
        shutil.copy(program, directory / "headwater")
        for name in names or SCENARIOS:
            say(f"scenario {name}")
            manifest = Manifest(Path(manifest_path))
            if name.startswith("ordered_"):
                manifest.spec["podManagementPolicy"] = "OrderedReady"
                manifest.container["readinessProbe"]["httpGet"]["path"] = manifest.advice(
                    r"With OrderedReady, use (\S+)"
                )
            cluster = StatefulSet(manifest, directory / "headwater", directory / name)
            try:
                play(SCENARIOS[name], cluster)
                say(f"passed: {name}")
            except Failure as failure:
                failures.append(f"- {name}: {failure}")
                say(f"FAILED: {name}: {failure}")
                print_state(cluster)
            finally:
                cluster.close()
    print(*failures, f"{len(names or SCENARIOS) - len(failures)} scenarios passed, {len(failures)} failed", sep="\n")
    return 1 if failures else 0


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
