"""Scenarios for kafka-python, a client without librdkafka behind it."""

import functools
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import kafka
from kafka import KafkaAdminClient, KafkaConsumer, KafkaProducer, TopicPartition
from kafka.admin import ConfigResource, ConfigResourceType, NewPartitions, NewTopic
from kafka.structs import OffsetAndMetadata

from scenarios import (
    ADD_PARTITIONS_TO_TXN,
    BROKER,
    COMPRESSIONS,
    DELETE_RECORDS,
    client,
    expect,
    refusal,
    scenario,
    unique,
    until,
)


@functools.cache
def admin():
    return KafkaAdminClient(bootstrap_servers=BROKER)


def create(what, partitions=1, **config):
    topic = unique(f"kafka-python-{what}")
    config = {name.replace("_", "."): value for name, value in config.items()}
    admin().create_topics([NewTopic(topic, partitions, 1, topic_configs=config)])
    return topic


def produce(topic, records, **config):
    """Sends (key, value, headers, timestamp), and gives back where each came to lie."""
    sender = KafkaProducer(bootstrap_servers=BROKER, linger_ms=5, **config)
    try:
        sent = [
            sender.send(topic, value, key, headers=headers, timestamp_ms=timestamp)
            for key, value, headers, timestamp in records
        ]
        return [future.get(15).offset for future in sent]
    finally:
        sender.close(5)


def plain(count):
    return [(b"k%d" % n, b"v%d" % n, [], None) for n in range(count)]


def consumer(group=None, **config):
    defaults = {"auto_offset_reset": "earliest", "enable_auto_commit": False, "fetch_max_wait_ms": 100}
    return KafkaConsumer(bootstrap_servers=BROKER, group_id=group, **{**defaults, **config})


def poll(reader, timeout_ms=200):
    return [record for records in reader.poll(timeout_ms).values() for record in records]


def read(topic, count, offset=0, **config):
    reader, records, place = consumer(**config), [], TopicPartition(topic, 0)
    try:
        reader.assign([place])
        reader.seek(place, offset)
        until(lambda: records.extend(poll(reader)) or len(records) >= count, f"{count} records")
        return records
    finally:
        reader.close()


def compression(codec):
    topic = create(codec)
    records = [(b"%d" % n, b"%d " % n * 200, [("n", b"%d" % n)], None) for n in range(300)]
    expect(produce(topic, records, compression_type=None if codec == "none" else codec), list(range(300)), "offsets")
    got = [(record.key, record.value, list(record.headers), None) for record in read(topic, 300)]
    expect(got, records, "records")


def headers():
    topic = create("headers")
    sent = [("a", b"1"), ("b", b""), ("a", b"2"), ("", b""), ("a", b"1")]
    produce(topic, [(b"k", b"v", sent, None)])
    expect(list(read(topic, 1)[0].headers), sent, "headers")


def nulls():
    topic = create("nulls")
    sent = [(None, b""), (b"", None), (b"", b""), (b"k", None), (None, b"v")]
    produce(topic, [(key, value, [], None) for key, value in sent])
    expect([(record.key, record.value) for record in read(topic, 5)], sent, "keys and values")


def large_record():
    topic = create("large", max_message_bytes="2000000")
    value = bytes(range(256)) * 4096
    produce(topic, [(b"k", value, [], None)] * 2, max_request_size=1900000)
    for record in read(topic, 2):
        assert record.value == value, "the bytes are others"


def too_large_record():
    topic = create("small", max_message_bytes="2000")
    refusal(lambda: produce(topic, [(b"k", b"v" * 5000, [], None)]), "MessageSizeTooLargeError")


def timestamps():
    topic = create("time")
    produce(topic, [(None, b"%d" % n, [], 1_700_000_000_000 + n * 1000) for n in range(100)])
    reader, place = consumer(), TopicPartition(topic, 0)
    for ms, offset in [(0, 0), (1_700_000_049_001, 50), (1_700_000_050_000, 50)]:
        expect(reader.offsets_for_times({place: ms})[place].offset, offset, f"offset for time {ms}")
    expect(reader.offsets_for_times({place: 1_800_000_000_000})[place], None, "offset for a time to come")
    expect((reader.beginning_offsets([place]), reader.end_offsets([place])), ({place: 0}, {place: 100}), "ends")
    reader.close()


def acks():
    for wanted in [0, 1, "all"]:
        topic = create("acks")
        produce(topic, plain(50), acks=wanted, enable_idempotence=False)
        expect([record.value for record in read(topic, 50)], [value for _, value, _, _ in plain(50)], "values")


def idempotence():
    topic = create("idempotent")
    expect(produce(topic, plain(500), enable_idempotence=True, acks="all"), list(range(500)), "offsets")


def group():
    """Members come and go, and every record is read."""
    topic, name, counts, seen = create("group", 4), unique("kafka-python-group"), {}, set()
    produce(topic, plain(200))

    # Each member needs a thread: the client discards a join that completes while the member is not in `poll`.
    def member(stop):
        reader = consumer(name, session_timeout_ms=6000, heartbeat_interval_ms=500, max_poll_records=5)
        reader.subscribe([topic])
        while not stop.is_set():
            seen.update(record.value for records in reader.poll(1000).values() for record in records)
            counts[stop] = len(reader.assignment())
        reader.close()
        counts.pop(stop, None)

    def shares():
        time.sleep(0.02)
        return sorted(counts.copy().values())

    stops = [threading.Event(), threading.Event()]
    with ThreadPoolExecutor(2) as threads:
        try:
            first = threads.submit(member, stops[0])
            until(lambda: shares() == [4], "one member has all")
            second = threads.submit(member, stops[1])
            until(lambda: shares() == [2, 2], "two members share")
            stops[0].set()
            first.result()
            until(lambda: shares() == [4], "the other has all")
            until(lambda: shares() and len(seen) == 200, "all 200 records")
        finally:
            for stop in stops:
                stop.set()
    second.result()


def commits():
    topic, name = create("commits"), unique("kafka-python-commits")
    produce(topic, plain(10))
    reader, place = consumer(name), TopicPartition(topic, 0)
    reader.assign([place])
    expect(reader.committed(place), None, "offset before a commit")
    reader.commit({place: OffsetAndMetadata(4, "so far", -1)})
    found = reader.committed(place, metadata=True)
    expect((found.offset, found.metadata), (4, "so far"), "commit")
    reader.close()
    reader = consumer(name)
    reader.subscribe([topic])
    first = []
    # This client drops an assignment that arrives as its poll times out.
    until(lambda: first.extend(poll(reader, 10_000)) or first, "a record")
    expect(first[0].offset, 4, "first offset")
    reader.close()


def transactions():
    topic = create("transactions")
    sender = KafkaProducer(bootstrap_servers=BROKER, transactional_id=unique("kafka-python"), acks="all")
    sender.init_transactions()
    for tag, end in [
        (b"a", sender.commit_transaction),
        (b"b", sender.abort_transaction),
        (b"c", sender.commit_transaction),
    ]:
        sender.begin_transaction()
        for _ in range(5):
            sender.send(topic, tag)
        sender.flush(10)
        end()
    sender.close(5)
    got = [record.value for record in read(topic, 10, isolation_level="read_committed")]
    expect(got, [b"a"] * 5 + [b"c"] * 5, "committed records")


def administration():
    topic, name = create("admin", 2), unique("kafka-python-admin")
    expect(len(admin().describe_topics([topic])[0]["partitions"]), 2, "partitions")
    admin().create_partitions({topic: NewPartitions(5)})
    expect(len(admin().describe_topics([topic])[0]["partitions"]), 5, "partitions")
    refusal(lambda: admin().create_topics([NewTopic(topic, 1, 1)]), "TopicAlreadyExistsError")
    refusal(lambda: admin().create_topics([NewTopic("no/name", 1, 1)]), "InvalidTopicError")
    admin().describe_configs([ConfigResource(ConfigResourceType.TOPIC, topic)])
    admin().alter_configs([ConfigResource(ConfigResourceType.TOPIC, topic, {"retention.ms": "1000"})])
    reader = consumer(name)
    reader.assign([TopicPartition(topic, 0)])
    reader.commit({TopicPartition(topic, 0): OffsetAndMetadata(3, "", -1)})
    reader.close()
    admin().delete_topics([topic])
    refusal(lambda: admin().delete_topics([topic]), "UnknownTopicOrPartitionError")


def delete_records():
    topic = create("delete")
    produce(topic, plain(10))
    admin().delete_records({TopicPartition(topic, 0): 6})
    expect(read(topic, 4, offset=6)[0].offset, 6, "first offset")


client("kafka-python", kafka.__version__)
for codec in COMPRESSIONS:
    scenario(f"compression_{codec}", lambda: compression(codec))
scenario("headers", headers)
scenario("null_keys_and_values", nulls)
scenario("large_record", large_record)
scenario("too_large_record", too_large_record)
scenario("seek_by_time", timestamps)
scenario("acks", acks)
scenario("idempotent_producer", idempotence)
scenario("group_rebalance", group)
scenario("commits", commits)
scenario("transactions", transactions, needs=[ADD_PARTITIONS_TO_TXN])
scenario("admin", administration)
scenario("delete_records", delete_records, needs=[DELETE_RECORDS])
