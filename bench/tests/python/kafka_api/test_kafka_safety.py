"""Felix keeps, and keeps in order, the records that Kafka would."""

import contextlib
import itertools
import time

import pytest
from confluent_kafka import KafkaError, KafkaException, Producer, TopicPartition
from confluent_kafka.admin import AdminClient, AlterConfigOpType, ConfigResource, NewTopic

from support.cluster import WAIT_S, Cluster
from support.dev import QUICK_KAFKA, Dev, kafka_dev  # noqa: F401
from support.drives import VOLUMES, Drives
from support.kafka_clients import fails_with, result, values
from support.processes import end
from support.waiting import DEADLINE_S, until


def explicit_configs(dev, topic):
    return {name: entry.value for name, entry in dev.topic_configs(topic).items() if not entry.is_default}


def min_insync(admin, topic):
    """`None` while the broker that responds does not know the topic."""
    with contextlib.suppress(KafkaException):
        return result(admin.describe_configs([ConfigResource("topic", topic)]))["min.insync.replicas"].value
    return None


def test_unlimited_retention_overrides_a_default_that_is_added_later(tmp_path):
    dev, kept = Dev(tmp_path, *QUICK_KAFKA), ["native", "created", "altered"]
    try:
        dev.run("stream create native --durable --retention-age unlimited")
        dev.create_topic("created", {"retention.ms": -1})
        dev.alter_topic(dev.topic(name="altered"), {"retention.ms": "-1"})
        for topic in [*kept, dev.topic(name="plain")]:
            dev.produce(topic, [b"v"])
    finally:
        assert end(dev.process, within=30) == 0
    with Dev(tmp_path, *QUICK_KAFKA, "--set=retention_seconds=1", "--set=retention_check_ms=300") as dev:
        # A read would fail if the record expired while it ran.
        until("the default applies", lambda: not dev.json("stream stats plain")["total"]["records"])
        assert dev.replay("plain") == ""
        assert [dev.replay(topic) for topic in kept] == ["v\n"] * 3


def test_configs_are_described_as_they_were_set_until_they_change(dev):
    for topic, config in {
        "defaults": {"cleanup.policy": "delete", "retention.ms": "-1", "retention.bytes": "-1"},
        "largest": {"retention.ms": str(2**63 - 1), "delete.retention.ms": str(2**62)},
        "rounded": {"cleanup.policy": "delete,compact", "retention.ms": "1500", "retention.bytes": "0"},
    }.items():
        dev.create_topic(topic, config)
        assert explicit_configs(dev, topic) == config
    dev.alter_topic("rounded", {"cleanup.policy": "delete"}, AlterConfigOpType.APPEND)
    dev.alter_topic("rounded", {"retention.bytes": None}, AlterConfigOpType.DELETE)
    stream = dev.json("stream set rounded --retention-age 1h --yes")
    assert stream["kafka_configs"] == {"cleanup.policy": "delete,compact"}
    changed = {"cleanup.policy": "delete,compact", "retention.ms": "3600000"}
    until("the changes show", lambda: explicit_configs(dev, "rounded") == changed)


def test_records_are_deleted_only_if_the_cleanup_policy_includes_delete(dev):
    admin = AdminClient(dev.config())
    dev.create_topic("changelog", {"cleanup.policy": "compact"})
    (offset,) = dev.produce("changelog", [{"key": b"k", "value": b"v"}])
    with fails_with(KafkaError.POLICY_VIOLATION):
        result(admin.delete_records([TopicPartition("changelog", 0, -1)]))
    assert values(dev.read("changelog", 1)) == [b"v"]
    dev.alter_topic("changelog", {"cleanup.policy": "delete"}, AlterConfigOpType.APPEND)
    assert result(admin.delete_records([TopicPartition("changelog", 0, -1)])).low_watermark == offset + 1


def test_felix_dev_serves_a_topic_that_requests_three_replicas(dev):
    admin = AdminClient(dev.config())
    result(admin.create_topics([NewTopic("production", 1, 3, config={"min.insync.replicas": 2})]))
    dev.produce("production", [b"v"])
    assert values(dev.read("production", 1)) == [b"v"]
    assert min_insync(admin, "production") == "1"


@pytest.mark.slow
def test_a_cluster_promises_no_more_replicas_than_it_has(tmp_path):
    def error_of(acks):
        try:
            cluster.produce("safe", [b"v"], {"acks": acks, "retries": 0})
        except KafkaException as error:
            return error.args[0].code()
        return None

    with Cluster(tmp_path, brokers=3, kafka=True, ctrl_flags=["--kafka-admin"]) as cluster:
        admin = AdminClient(cluster.config())
        until("all brokers are known", lambda: len(admin.list_topics(timeout=DEADLINE_S).brokers) == 3)
        result(admin.create_topics([NewTopic("safe", 1, 3, config={"min.insync.replicas": 2})]))
        with fails_with(KafkaError.INVALID_REPLICATION_FACTOR) as raised:
            result(admin.create_topics([NewTopic("pair", 1, 2, config={"min.insync.replicas": 1})]))
        assert "use 3 replicas" in str(raised.value)
        result(admin.create_topics([NewTopic("lax", 1, 3, config={"min.insync.replicas": 1})]))
        until("the majority is described", lambda: min_insync(admin, "lax") == "2")
        cluster.run("stream", "set", "lax", "--consistency=leader")
        cluster.alter_topic("lax", {"min.insync.replicas": None}, AlterConfigOpType.DELETE)
        until("the leader alone is described", lambda: min_insync(admin, "lax") == "1")
        for change, error in [
            ("--consistency=leader", KafkaError.NOT_ENOUGH_REPLICAS),
            ("--consistency=quorum", None),
            ("--replication-factor=1", KafkaError.NOT_ENOUGH_REPLICAS),
        ]:
            cluster.run("stream", "set", "safe", change)
            until(f"{change} takes effect", lambda error=error: error_of("all") == error)
            codes = [finding["code"] for finding in cluster.health()["findings"]]
            assert ("min_insync_unmet" in codes) == (error is not None)
        until("acks=1 still works", lambda: error_of(1) is None)
        for topic, error in [("new", KafkaError.INVALID_REPLICATION_FACTOR), ("safe", KafkaError.TOPIC_ALREADY_EXISTS)]:
            with fails_with(error):
                result(admin.create_topics([NewTopic(topic, 1, 4)]))


@pytest.mark.slow
@pytest.mark.root
def test_a_stalled_disk_does_not_reorder_a_producer(tmp_path):
    with Drives(tmp_path, "ext4", kafka=True) as cluster:
        # One producer outlasts the stall, and the requests of the other time out.
        timeouts, reports = {"patient": 30_000, "hasty": 5_000}, []
        producers = {topic: Producer(cluster.config({"request.timeout.ms": ms})) for topic, ms in timeouts.items()}
        for topic, producer in producers.items():
            cluster.run("stream", "create", topic, "--durable", "--replication-factor=1")
            producer.produce(topic, b"0")
            assert producer.flush(DEADLINE_S) == 0
        with contextlib.ExitStack() as stalls:
            for node, volume in itertools.product(cluster.nodes, VOLUMES):
                stalls.enter_context(cluster.stalled(node, volume))
            for number, (topic, producer) in itertools.product(range(1, 40_000), producers.items()):
                producer.produce(topic, b"%-1000d" % number, on_delivery=lambda error, _: reports.append(error))
            time.sleep(7)
        assert [producer.flush(WAIT_S) for producer in producers.values()] == [0, 0] and not any(reports)
        patient, hasty = (list(map(int, cluster.replay(topic).split())) for topic in producers)
        assert (patient[0], jumps(patient), patient[-1]) == (0, [], 39_999)
        # A retry repeats records, but never skips ahead.
        assert (hasty[0], [jump for jump in jumps(hasty) if jump > 0], hasty[-1]) == (0, [], 39_999)


def jumps(numbers):
    return [after - before for before, after in itertools.pairwise(numbers) if after != before + 1]
