"""Three or five nodes, some of which are killed in turn while clients are at work: nothing is lost, doubled or out of order, and
no transaction is read in part.

It starts its own brokers: HEADWATER names the program. What it prints is described in scenarios.py.
"""

import os
import random
import socket
import subprocess
import tempfile
import threading
import time

import confluent_kafka
from confluent_kafka import Consumer, Producer, TopicPartition
from confluent_kafka.admin import AdminClient, NewTopic

from scenarios import client, expect, scenario, until

PARTITIONS, RECORDS, TRANSACTIONS = 3, 6000, 80


class Node:
    """A broker in a process of its own."""

    def __init__(self, name, place, listen, peer, seeds):
        self.listen = listen
        self.command = [os.environ["HEADWATER"], "serve", "--dir", os.path.join(place, name), "--listen", listen]
        self.command += ["--node", name, "--cluster", peer, "--seeds", seeds, "--cluster-insecure"]
        self.command += ["--replication-factor", "3"]
        self.start()

    def start(self):
        self.process = subprocess.Popen(self.command, stdout=subprocess.DEVNULL)

    def kill(self):
        self.process.kill()
        self.process.wait()


def addresses(count):
    """Addresses that nobody listens on: below those that the system gives away, also while a node is down."""
    free = (port for port in random.sample(range(10000, 32000), 1000) if is_free(port))
    return [f"127.0.0.1:{next(free)}" for _ in range(count)]


def is_free(port):
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) != 0


def brokers(admin):
    """How many the cluster has; none while it is being founded."""
    try:
        return len(admin.list_topics(timeout=5).brokers)
    except confluent_kafka.KafkaException:
        return 0


def leader(admin, nodes, in_sync=3):
    """The node that leads partition 0, once so many of its replicas are in sync."""
    found = []

    def ask():
        try:
            metadata = admin.list_topics("orders", 5)
            partition = metadata.topics["orders"].partitions[0]
            broker = metadata.brokers[partition.leader]
        except (confluent_kafka.KafkaException, KeyError):
            return False  # nobody leads, or who was asked has just gone or come
        if len(partition.isrs) == in_sync:
            found.extend(node for node in nodes if node.listen == f"{broker.host}:{broker.port}")
        return found or time.sleep(0.05)

    until(ask, f"somebody leads, and {in_sync} are in sync")
    return found[0]


def consume(servers, seen, stop):
    """Reads all partitions as they grow."""
    consumer = Consumer({"bootstrap.servers": servers, "group.id": "x", "enable.auto.commit": False})
    consumer.assign([TopicPartition("orders", partition, 0) for partition in range(PARTITIONS)])
    while not stop.is_set():
        for message in consumer.consume(1000, 0.2):
            if not message.error():
                seen[message.partition()].append((message.offset(), int(message.value())))
    consumer.close()


def cluster(work, count=3):
    """Has so many nodes while something is done with them."""
    with tempfile.TemporaryDirectory() as place:
        free = addresses(2 * count)
        peers, ports = free[:count], free[count:]
        nodes = [Node(name, place, *at, ",".join(peers)) for name, *at in zip("abcde", ports, peers)]
        try:
            work(nodes, ",".join(ports))
        finally:
            for node in nodes:
                node.kill()


def make_orders(servers):
    admin = AdminClient({"bootstrap.servers": servers})
    until(lambda: brokers(admin) == len(servers.split(",")), "all nodes are there")
    admin.create_topics([NewTopic("orders", PARTITIONS, 3)])["orders"].result(10)
    return admin


def killed_leaders(nodes, servers):
    admin = make_orders(servers)
    seen, stop = [[] for _ in range(PARTITIONS)], threading.Event()
    reader = threading.Thread(target=consume, args=(servers, seen, stop))
    reader.start()
    sent, failed = [[] for _ in range(PARTITIONS)], []
    producer = Producer({"bootstrap.servers": servers, "enable.idempotence": True, "linger.ms": 1})

    def delivered(error, message):
        if error:
            failed.append(error)
        else:
            sent[message.partition()].append((message.offset(), int(message.value())))

    dead = None
    for number in range(RECORDS):
        if number % (RECORDS // 3) == 0 and number:
            # The one that was dead before has to be well by now: otherwise only one of three would be left.
            if dead:
                expect(producer.flush(20), 0, "records without an answer")
                dead.start()
            dead = leader(admin, nodes)
        # A little later, when records are on their way again.
        if dead and number % (RECORDS // 3) == 100:
            dead.kill()
        producer.produce("orders", str(number), partition=number % PARTITIONS, on_delivery=delivered)
        producer.poll(0)
        time.sleep(0.0005)
    expect(producer.flush(20), 0, "records without an answer")
    expect(failed, [], "records that were refused")
    until(lambda: sum(map(len, seen)) >= RECORDS, "all is read")
    stop.set()
    reader.join()
    for partition in range(PARTITIONS):
        wanted = list(enumerate(range(partition, RECORDS, PARTITIONS)))
        expect(seen[partition], wanted, f"what is in partition {partition}")
        expect(sent[partition], wanted, f"what the producer was told of partition {partition}")


def killed_under_kcat(nodes, servers):
    admin = make_orders(servers)
    leader(admin, nodes)
    # -E: a broker that goes down is no reason to give up.
    kcat = ["kcat", "-b", servers, "-t", "orders", "-p", "0", "-E"]
    reader = subprocess.Popen(kcat + ["-C", "-o", "beginning", "-c", str(RECORDS)], stdout=subprocess.PIPE, text=True)
    writer = subprocess.Popen(kcat + ["-P", "-X", "enable.idempotence=true"], stdin=subprocess.PIPE, text=True)
    for number in range(RECORDS):
        if number == RECORDS // 2:
            leader(admin, nodes).kill()
        print(number, file=writer.stdin, flush=True)
        time.sleep(0.0005)
    writer.stdin.close()
    expect(writer.wait(), 0, "how the producer ended")
    expect([int(line) for line in reader.stdout], list(range(RECORDS)), "what was read")
    leader(admin, nodes, in_sync=2)  # the dead one is missed


def transactional(servers):
    """A producer that has begun; it asks again while the coordinator is gone."""
    producer = Producer({"bootstrap.servers": servers, "transactional.id": "orders", "transaction.timeout.ms": 10000})
    until(lambda: done(lambda: producer.init_transactions(5)), "the producer has begun")
    return producer


def done(step):
    """Whether a step is done; one that may be tried again is not."""
    try:
        step()
        return True
    except confluent_kafka.KafkaException as error:
        if not error.args[0].retriable():
            raise
        return False


def killed_under_transactions(nodes, servers):
    make_orders(servers)
    producer, fates, dead = transactional(servers), {}, None
    for number in range(TRANSACTIONS):
        if number % (TRANSACTIONS // 4) == 5:
            if dead:
                dead.start()
            dead = nodes[number // (TRANSACTIONS // 4) % 3]
            dead.kill()
        try:
            producer.begin_transaction()
            for partition in range(PARTITIONS):
                producer.produce("orders", str(number), partition=partition)
            if number % 3 == 2:
                producer.flush(20)
                until(lambda: done(lambda: producer.abort_transaction(5)), "it is aborted")
                fates[number] = False
            else:
                until(lambda: done(lambda: producer.commit_transaction(5)), "it is committed")
                fates[number] = True
        except confluent_kafka.KafkaException as error:
            if error.args[0].txn_requires_abort():
                until(lambda: done(lambda: producer.abort_transaction(5)), "it is aborted")
                fates[number] = False
            else:
                # Whether it counts is not known; that it does in all partitions or in none is.
                producer = transactional(servers)
    reader = Consumer({"bootstrap.servers": servers, "group.id": "x", "isolation.level": "read_committed"})
    reader.assign([TopicPartition("orders", partition, 0) for partition in range(PARTITIONS)])
    seen = [[] for _ in range(PARTITIONS)]

    def read_all():
        for message in reader.consume(1000, 0.5):
            if not message.error():
                seen[message.partition()].append(int(message.value()))
        try:
            ends = [reader.get_watermark_offsets(TopicPartition("orders", n), 5)[1] for n in range(PARTITIONS)]
        except confluent_kafka.KafkaException:
            return False  # the client asks whoever led, and does not ask again by itself
        return [at.offset for at in reader.position([TopicPartition("orders", n) for n in range(PARTITIONS)])] == ends

    until(read_all, "all is read")
    reader.close()
    expect(seen, [sorted(set(seen[0]))] * PARTITIONS, "what is in each partition")
    expect([number in seen[0] for number in fates], list(fates.values()), "what was committed")
    assert sum(fates.values()) > TRANSACTIONS / 3, f"only {sum(fates.values())} were committed"


client("failover", f"{confluent_kafka.__version__}/librdkafka-{confluent_kafka.libversion()[0]}")
scenario("killed_leaders", lambda: cluster(killed_leaders), seconds=60)
scenario("killed_leaders_of_five", lambda: cluster(killed_leaders, 5), seconds=60)
scenario("killed_under_kcat", lambda: cluster(killed_under_kcat), seconds=60)
scenario("killed_under_transactions", lambda: cluster(killed_under_transactions), seconds=90)
