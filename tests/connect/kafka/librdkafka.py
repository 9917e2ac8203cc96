"""librdkafka's mock cluster and its real client, for the tests of the Kafka connectors.

Each line of the input is a function below with its arguments. Its output ends with the line `done`.
"""

import ctypes
import sys
from pathlib import Path

import confluent_kafka as kafka

TIMEOUT = 60
# The highest version of each API key in Kafka 2.1.
KAFKA_2_1 = {0: 7, 1: 10, 2: 4, 3: 7, 8: 6, 9: 5, 10: 2, 18: 2, 22: 1, 24: 1, 25: 1, 26: 1, 28: 2}

LIBRARIES = Path(kafka.__file__).parent.parent / "confluent_kafka.libs"
rd = ctypes.CDLL(str(next(LIBRARIES.glob("librdkafka*"))))
for name in ("conf_new", "new", "mock_cluster_new"):
    getattr(rd, f"rd_kafka_{name}").restype = ctypes.c_void_p
rd.rd_kafka_mock_cluster_bootstraps.restype = ctypes.c_char_p
state = {}


def mock(function, *arguments):
    encoded = [it.encode() if isinstance(it, str) else it for it in arguments]
    code = getattr(rd, f"rd_kafka_mock_{function}")(state["cluster"], *encoded)
    assert code == 0, f"{function} returned {code}"


def cluster(brokers):
    conf = ctypes.c_void_p(rd.rd_kafka_conf_new())
    rd.rd_kafka_conf_set(conf, b"log_level", b"3", None, 0)
    handle = ctypes.c_void_p(rd.rd_kafka_new(0, conf, None, 0))
    state["cluster"] = ctypes.c_void_p(rd.rd_kafka_mock_cluster_new(handle, brokers))
    print(rd.rd_kafka_mock_cluster_bootstraps(state["cluster"]).decode())


def kafka_2_1():
    for key, highest in KAFKA_2_1.items():
        mock("set_apiversion", key, 0, highest)


def errors(key, *codes):
    """Makes the next requests of an API fail."""
    array = (ctypes.c_int * len(codes))(*codes)
    rd.rd_kafka_mock_push_request_errors_array(state["cluster"], key, ctypes.c_size_t(len(codes)), array)


def track():
    rd.rd_kafka_mock_start_request_tracking(state["cluster"])


def count(key):
    """Prints how many requests of an API have arrived since `track`."""
    length = ctypes.c_size_t()
    rd.rd_kafka_mock_get_requests.restype = ctypes.POINTER(ctypes.c_void_p)
    rd.rd_kafka_mock_request_api_key.restype = ctypes.c_int16
    requests = rd.rd_kafka_mock_get_requests(state["cluster"], ctypes.byref(length))[: length.value]
    print(sum(rd.rd_kafka_mock_request_api_key(ctypes.c_void_p(it)) == key for it in requests))


def produce(address, topic, partition, codec, first, end, outcome=None):
    """Sends numbered records. With an outcome, they are a transaction that is committed, aborted or left open."""
    settings = {"bootstrap.servers": address, "compression.type": codec, "linger.ms": 50}
    if outcome:
        settings["transactional.id"] = f"test-{first}"
    producer = state["producer"] = kafka.Producer(settings)
    if outcome:
        producer.init_transactions(TIMEOUT)
        producer.begin_transaction()
    for number in range(first, end):
        value = None if number % 10 == 9 else f"value-{number}"
        headers = [("n", str(number)), ("null", None)]
        producer.produce(topic, value, f"key-{number}", partition, timestamp=1000 + number, headers=headers)
    assert producer.flush(TIMEOUT) == 0
    if outcome == "open":
        state["open"] = producer
    elif outcome:
        getattr(producer, f"{outcome}_transaction")(TIMEOUT)


def produce_binary_header(address, topic):
    """Sends a record with a header name that is not UTF-8. Only the C API allows that."""
    conf = ctypes.c_void_p(rd.rd_kafka_conf_new())
    rd.rd_kafka_conf_set(conf, b"bootstrap.servers", address.encode(), None, 0)
    handle = ctypes.c_void_p(rd.rd_kafka_new(0, conf, None, 0))
    # The values of rd_kafka_vtype_t: 1 is the topic, 3 the partition, 9 a header, and 0 the end.
    assert rd.rd_kafka_producev(handle, 1, topic.encode(), 3, 0, 9, b"\xff", b"value", ctypes.c_ssize_t(5), 0) == 0
    assert rd.rd_kafka_flush(handle, TIMEOUT * 1000) == 0


def commit_open():
    state["open"].commit_transaction(TIMEOUT)


def java_partitions(address, topic, end):
    """Sends numbered records to the partitions that Java's partitioner chooses."""
    producer = kafka.Producer({"bootstrap.servers": address, "partitioner": "murmur2"})
    for number in range(end):
        producer.produce(topic, key=f"key-{number}")
    assert producer.flush(TIMEOUT) == 0


def text(data):
    return "null" if data is None else data.decode()


def read(address, topic, partition, check_crcs="true"):
    """Prints the committed records of a partition."""
    settings = {"group.id": "test", "enable.partition.eof": True, "enable.auto.commit": False}
    settings["check.crcs"] = check_crcs
    consumer = kafka.Consumer({"bootstrap.servers": address, "fetch.wait.max.ms": 10, **settings})
    consumer.assign([kafka.TopicPartition(topic, partition, kafka.OFFSET_BEGINNING)])
    while not (record := consumer.poll(TIMEOUT)).error():
        headers = "".join(f" {name}={text(value)}" for name, value in record.headers() or [] if name != "hw-via")
        print(f"{record.timestamp()[1]} {text(record.key())} {text(record.value())}{headers}")
    assert record.error().code() == kafka.KafkaError._PARTITION_EOF, record.error()
    consumer.close()


for line in sys.stdin:
    command, *words = line.split()
    globals()[command](*(int(word) if word.lstrip("-").isdigit() else word for word in words))
    print("done", flush=True)
