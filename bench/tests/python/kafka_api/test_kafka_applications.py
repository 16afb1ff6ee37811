"""What Kafka applications rely on by default: admin calls, topics on first use, and passwords that do not expire."""

import struct
import time

import pytest
from confluent_kafka import KafkaError, Producer, TopicCollection, TopicPartition
from confluent_kafka.admin import AdminClient, ConfigResource, NewPartitions, NewTopic

from support.bridged import in_region
from support.cluster import granting
from support.dev import kafka_dev  # noqa: F401
from support.kafka_clients import fails_with, result, values
from support.kafka_frames import call, connect, frame, log_in
from support.secured import PUBLISH
from support.waiting import DEADLINE_S, until


def test_a_topic_is_created_on_first_use_only_by_those_who_may_and_want_to(dev):
    token = dev.out("token create --permission stream.publish:stream:demo/default/*")
    for settings in [{"sasl.password": token}, {"allow.auto.create.topics": False}]:
        topic = Producer(dev.config(settings)).list_topics("fresh", DEADLINE_S).topics["fresh"]
        assert topic.error.code() == KafkaError.UNKNOWN_TOPIC_OR_PART
    dev.produce("fresh", [b"v"])
    assert values(dev.read("fresh", 1)) == [b"v"]
    with fails_with(KafkaError.TOPIC_EXCEPTION):
        dev.produce("not a name", [b"v"])


def test_harmless_configs_are_accepted_and_promises_that_would_be_broken_are_not(dev):
    admin = AdminClient(dev.config())
    harmless = {"message.timestamp.type": "CreateTime", "segment.bytes": 1 << 30, "min.insync.replicas": 1}
    harmless |= {"max.message.bytes": 1048588, "compression.type": "producer", "retention.ms": 0}
    result(admin.create_topics([NewTopic("tuned", 1, config=harmless)]))
    configs = result(admin.describe_configs([ConfigResource("topic", "tuned")]))
    assert (configs["message.timestamp.type"].value, configs["retention.ms"].value) == ("CreateTime", "0")
    assert (configs["segment.bytes"].value, configs["segment.bytes"].is_default) == (str(1 << 30), False)
    (broker,) = admin.list_topics(timeout=DEADLINE_S).brokers
    assert result(admin.describe_configs([ConfigResource("broker", str(broker))]))["num.partitions"].value == "1"
    refused = {"min.insync.replicas": 2, "remote.storage.enable": "true", "segment.bytes": "1GB", "typo": 1}
    refused |= {"message.timestamp.type": "Now", "message.timestamp.after.max.ms": -1, "max.message.bytes": "1e6"}
    for name, value in refused.items():
        with fails_with(KafkaError.INVALID_CONFIG) as raised:
            result(admin.create_topics([NewTopic("refused", 1, config={name: value})]))
        assert name in str(raised.value)


@pytest.mark.parametrize("name", ["_schemas", "-x", ".a", "n" * 249], ids=lambda name: name[:8])
def test_every_legal_topic_name_works(dev, name):
    dev.produce(name, [b"v"])
    assert values(dev.read(name, 1)) == [b"v"]
    assert dev.run("sub --from earliest --until-end --", name).stdout == "v\n"


def test_topics_have_ids_gain_partitions_and_lose_records(dev):
    topic, other, admin = dev.topic(), dev.topic(), AdminClient(dev.config())
    assert len({str(result(admin.describe_topics(TopicCollection([own]))).topic_id) for own in [topic, other]}) == 2
    result(admin.create_partitions([NewPartitions(topic, 9)], validate_only=True))
    result(admin.create_partitions([NewPartitions(topic, 3)]))
    with fails_with(KafkaError.INVALID_PARTITIONS):
        result(admin.create_partitions([NewPartitions(topic, 3)]))
    until("it has grown", lambda: len(admin.list_topics(topic, DEADLINE_S).topics[topic].partitions) == 3)
    offsets = dev.produce(topic, [{"value": b"%d" % number, "partition": 2} for number in range(3)])
    with fails_with(KafkaError.OFFSET_OUT_OF_RANGE):
        result(admin.delete_records([TopicPartition(topic, 2, offsets[2] + 2)]))
    assert result(admin.delete_records([TopicPartition(topic, 2, offsets[2])])).low_watermark == offsets[2]
    assert dev.replay(topic) == "2\n"
    assert result(admin.delete_records([TopicPartition(topic, 2, -1)])).low_watermark == offsets[2] + 1


def test_a_large_record_is_stored_and_a_larger_one_is_refused(dev):
    topic, settings = dev.topic(), {"message.max.bytes": 50 << 20}
    dev.produce(topic, [b"x" * (9 << 20)], settings)
    assert values(dev.read(topic, 1)) == [b"x" * (9 << 20)]
    with fails_with(KafkaError.MSG_SIZE_TOO_LARGE):
        dev.produce(topic, [b"x" * (17 << 20)], settings)


def test_the_oldest_login_and_topic_requests_work(dev):
    for password, reply in [("wrong", None), (dev.token, b"")]:
        connection, plain = connect(dev), f"\0demo/default\0{password}".encode()
        assert call(connection, frame(17, 0, b"\0\5PLAIN"))[:2] == b"\0\0"
        assert call(connection, struct.pack(">i", len(plain)) + plain) == reply
    one = b"\0\0\0\1\0\3old"
    create = one + struct.pack(">ihiii", 1, 1, 0, 0, 5000)
    assert call(connection, frame(19, 1, create + b"\1")) == one + b"\0\0\xff\xff"
    assert call(connection, frame(19, 0, create)) == one + b"\0\0"
    described = call(connection, frame(32, 0, b"\0\0\0\1\2\0\3old\0\0\0\1\0\14retention.ms"))
    assert described.endswith(b"\2\0\3old\0\0\0\1\0\14retention.ms\0\2-1\0\1\0")
    assert call(connection, frame(20, 0, one + struct.pack(">i", 5000))) == one + b"\0\0"


@pytest.fixture
def region(tmp_path):
    with in_region(tmp_path, "eu") as region:
        yield region


def producer_with(region, password):
    errors = []
    settings = {"sasl.password": password, "error_cb": lambda error: errors.append(error.code())}
    return Producer(region.config(settings)), errors


def deliver(producer, topic):
    reports = []
    producer.produce(topic, b"v", on_delivery=lambda error, _: reports.append(error))
    assert (producer.flush(DEADLINE_S), reports) == (0, [None])


def test_a_service_key_is_a_password_from_its_tenants_first_login_until_it_is_deleted(region):
    key = region.out("key", "create", "shipper", *granting(PUBLISH))
    config = region.config({"sasl.password": key})
    assert AdminClient(config).list_topics(timeout=DEADLINE_S).topics == {}
    topic = region.stream()
    deliver(Producer(config), topic)
    region.plane.stop()
    deliver(Producer(config), topic)
    region.ctrl("--token-ttl-seconds=3")
    producer, errors = producer_with(region, key)
    deliver(producer, topic)
    # Longer than a token and its leeway.
    time.sleep(9)
    deliver(producer, topic)
    assert errors == [] and "token expired" not in region.brokers[0].log.read_text()
    forger, refusals = producer_with(region, key + "0")
    until("a wrong key is refused", lambda: forger.poll(0.05) and KafkaError._AUTHENTICATION in refusals)
    region.run("key", "rm", key.partition(".")[0], "--yes")

    def is_refused():
        producer.produce(topic, b"v")
        return producer.poll(0.1) and KafkaError._AUTHENTICATION in errors

    until("the deleted key is refused", is_refused)


def test_a_full_connection_quota_closes_the_connection_without_blaming_the_password(dev):
    dev.out("tenant quota --connections 1")
    held = []

    def is_closed():
        held.append(connect(dev))
        reply = log_in(held[-1], dev.user, dev.token)
        assert reply is None or reply[:2] == b"\0\0"
        del held[:-20]
        return reply is None

    try:
        until("the quota is full", is_closed)
    finally:
        dev.out("tenant quota --connections unlimited")
