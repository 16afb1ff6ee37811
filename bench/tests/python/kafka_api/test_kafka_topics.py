"""Topic definitions from production, and the topics that the broker creates or refuses by itself."""

import time

import pytest
from confluent_kafka import (
    TIMESTAMP_LOG_APPEND_TIME,
    ConsumerGroupTopicPartitions,
    KafkaError,
    Producer,
    TopicPartition,
)
from confluent_kafka.admin import AdminClient, ConfigResource, NewTopic

from support.dev import QUICK_KAFKA, Dev
from support.kafka_clients import fails_with, result
from support.waiting import DEADLINE_S, until


@pytest.fixture(scope="module")
def dev(tmp_path_factory):
    with Dev(tmp_path_factory.mktemp("kafka"), *QUICK_KAFKA, "--set=kafka_default_partitions=3") as dev:
        yield dev


def reports(dev, topic, records, settings=None):
    """Sends the records in one batch, and returns each one's error and message."""
    producer, found = Producer(dev.config({"linger.ms": 10_000} | (settings or {}))), []
    producer.list_topics(topic, DEADLINE_S)
    for record in records:
        producer.produce(topic, partition=0, **record, on_delivery=lambda *report: found.append(report))
    assert producer.flush(DEADLINE_S) == 0
    return found


def test_a_topic_without_a_partition_count_gets_the_default(dev):
    admin = AdminClient(dev.config())
    result(admin.create_topics([NewTopic("created")]))
    dev.produce("used", [b"v"])
    found = admin.list_topics(timeout=DEADLINE_S)
    assert [len(found.topics[name].partitions) for name in ["created", "used"]] == [3, 3]
    (broker,) = found.brokers
    assert result(admin.describe_configs([ConfigResource("broker", str(broker))]))["num.partitions"].value == "3"


@pytest.mark.parametrize("name", ["__consumer_offsets", "__transaction_state"])
def test_the_names_of_internal_topics_are_reserved(dev, name):
    with fails_with(KafkaError.TOPIC_EXCEPTION) as raised:
        dev.create_topic(name, {})
    assert "reserved" in str(raised.value)
    assert Producer(dev.config()).list_topics(name, DEADLINE_S).topics[name].error.code() == KafkaError.TOPIC_EXCEPTION


def test_a_production_topic_has_append_times_and_refuses_only_what_does_not_fit(dev):
    config = {"message.timestamp.type": "LogAppendTime", "max.message.bytes": 50_000_000, "compression.type": "lz4"}
    config |= {"message.timestamp.after.max.ms": 3_600_000, "remote.log.copy.disable": "false"}
    dev.create_topic("ingest", config)
    acks = reports(dev, "ingest", [{"value": b"v" * 100, "timestamp": 1}] * 20, {"compression.type": "lz4"})
    ((kind, appended_ms),) = {message.timestamp() for _, message in acks}
    assert kind == TIMESTAMP_LOG_APPEND_TIME and abs(appended_ms / 1000 - time.time()) < 60
    assert {message.timestamp() for message in dev.read("ingest", 20, {"check.crcs": True})} == {(kind, appended_ms)}
    with fails_with(KafkaError.MSG_SIZE_TOO_LARGE):
        dev.produce("ingest", [b"x" * (17 << 20)], {"message.max.bytes": 50_000_000})


def test_a_topic_enforces_its_limits_and_names_the_records_that_break_them(dev):
    dev.create_topic("strict", {"cleanup.policy": "compact", "max.message.bytes": 1000})
    with fails_with(KafkaError.MSG_SIZE_TOO_LARGE):
        dev.produce("strict", [{"key": b"k", "value": b"x" * 1000}])
    # librdkafka tells the records apart only if more than one is invalid.
    found = reports(dev, "strict", [{"key": key} for key in [b"a", None, None, b"b"]])
    assert [error.code() == KafkaError.INVALID_RECORD for error, _ in found] == [False, True, True, False]


def test_a_group_forgets_the_offsets_of_a_deleted_topic(dev):
    admin, kept, deleted = AdminClient(dev.config()), dev.topic(), dev.topic()

    def offsets():
        wanted = ConsumerGroupTopicPartitions("g", [TopicPartition(topic, 0) for topic in [kept, deleted]])
        found = result(admin.list_consumer_group_offsets([wanted])).topic_partitions
        return {partition.topic for partition in found if partition.offset >= 0}

    with dev.consumer("g") as consumer:
        consumer.commit(offsets=[TopicPartition(topic, 0, 1) for topic in [kept, deleted]], asynchronous=False)
    assert offsets() == {kept, deleted}
    result(admin.delete_topics([deleted]))
    until("only the other topic has offsets", lambda: offsets() == {kept})
