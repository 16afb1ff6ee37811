"""Kafka's retention configs on topics that have a tier, or get one later."""

import re

import pytest
from confluent_kafka import KafkaError

from support.cluster import WAIT_S, Cluster
from support.kafka_clients import fails_with
from support.waiting import until

DAY_S = 86_400
DAY, OFF = {"retention.ms": f"{DAY_S}000"}, {"remote.storage.enable": "false"}


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    """One broker, which had the topics `earlier` and `earlier-local` before it got a default store."""
    directory = tmp_path_factory.mktemp("kafka-tiers")
    with Cluster(directory, kafka=True, small=True, ctrl_flags=["--kafka-admin"]) as cluster:
        (node,) = cluster.brokers
        create(cluster, "earlier", DAY | {"local.retention.ms": "5000"})
        create(cluster, "earlier-local", DAY | OFF)
        node.kill()
        node.arguments.append(f"--offload-dir={cluster.history}")
        node.start()
        yield cluster


def create(cluster, topic, config):
    cluster.create_topic(topic, config)
    cluster.produce(topic, [{"value": "record"}] * 100, {})


def describe(cluster, topic):
    configs = cluster.topic_configs(topic)
    return [configs[name].value for name in ["retention.ms", "local.retention.ms", "remote.storage.enable"]]


def limits(cluster, topic, limit="max_age_seconds"):
    """The stream's own limit, and its tier's or "stopped"."""
    stream = cluster.json("stream", "show", topic)
    tier = stream["tier"]
    return stream["retention"][limit], "stopped" if tier.get("stopped") else tier["retention"][limit]


def stored(cluster, topic):
    return [path for path in cluster.paths() if f"/{topic}/" in path]


def until_empty(cluster, topic):
    def is_empty():
        done = cluster.run("sub", topic, "--from=earliest", "--until-end", check=False)
        return (done.returncode, done.stdout) == (0, "")

    until(f"the records of {topic} expire", is_empty, WAIT_S)
    until("its objects are deleted", lambda: not any(".batches" in own for own in stored(cluster, topic)), WAIT_S)


@pytest.mark.parametrize("topic, config", [("expiring", {}), ("expiring-local", OFF)])
def test_retention_limits_the_whole_log_of_a_new_topic(cluster, topic, config):
    create(cluster, topic, {"retention.ms": "1000"} | config)
    until_empty(cluster, topic)
    assert describe(cluster, topic) == ["1000", "-2", "false" if config else "true"]
    assert limits(cluster, topic) == (1, "stopped" if config else 1)


def test_topics_keep_their_limits_when_they_get_a_tier(cluster):
    cluster.until_uploaded("earlier")
    assert limits(cluster, "earlier") == (5, DAY_S)
    assert describe(cluster, "earlier") == [DAY["retention.ms"], "5000", "true"]
    until("a tier is declined", lambda: "next_id" in cluster.run("stream", "show", "earlier-local").stdout)
    until("it leaves nothing in the store", lambda: not stored(cluster, "earlier-local"), WAIT_S)
    assert limits(cluster, "earlier-local") == (DAY_S, "stopped")

    cluster.run("stream", "set", "earlier-local", "--tier=default")
    assert limits(cluster, "earlier-local") == (DAY_S, DAY_S)
    # The local limit must not start to delete records.
    cluster.run("stream", "abandon-history", "earlier", "--stop", "--yes")
    assert limits(cluster, "earlier") == (DAY_S, "stopped")


def test_each_config_changes_its_own_limit(cluster):
    create(cluster, "altered", {})
    cluster.until_uploaded("altered")
    assert describe(cluster, "altered") == ["-1", "-2", "true"]
    cluster.alter_topic("altered", DAY | {"retention.bytes": "9000000", "local.retention.bytes": "2000000"})
    assert limits(cluster, "altered") == (DAY_S, DAY_S)
    assert limits(cluster, "altered", "max_size_bytes") == (2_000_000, 9_000_000)
    cluster.run("stream", "set", "altered", "--local-retention-age=1h")
    cluster.alter_topic("altered", {"retention.ms": "7200000"})
    assert describe(cluster, "altered") == ["7200000", "3600000", "true"]

    for refused in [OFF, {"remote.log.copy.disable": "true"}, {"local.retention.ms": "-3"}]:
        with fails_with(KafkaError.INVALID_CONFIG):
            cluster.alter_topic("altered", refused)
    cluster.alter_topic("altered", OFF | {"remote.log.delete.on.disable": "true"})
    assert limits(cluster, "altered") == (7_200, "stopped")
    assert limits(cluster, "altered", "max_size_bytes") == (9_000_000, "stopped")
    until("the history is deleted", lambda: not stored(cluster, "altered"), WAIT_S)
    cluster.alter_topic("altered", {"remote.storage.enable": "true"})
    assert limits(cluster, "altered", "max_size_bytes") == (2_000_000, 9_000_000)
    cluster.until_uploaded("altered")
    assert len(cluster.records("altered")) == 100


def test_a_limit_from_before_the_upgrade_deletes_nothing_until_the_command_from_health_applies_it(cluster):
    create(cluster, "old", {})
    cluster.until_uploaded("old")
    # This is how 0.1.2 stored the configs of a tiered topic.
    old = {"retention": {"max_age_seconds": 1, "max_size_bytes": 5_000_000}}
    old["kafka_configs"] = {"retention.ms": "1000", "retention.bytes": "5000000"} | OFF
    cluster.call("PATCH", "/v1/tenants/main/namespaces/default/streams/old", old)
    cluster.alter_topic("old", {"segment.ms": "1000"} | OFF)
    cluster.run("stream", "set", "old", "--dedup-window=1m")
    assert describe(cluster, "old") == ["-1", "1000", "true"]
    findings = cluster.until_findings("retention_not_applied", "uploads_not_stopped")
    assert len(cluster.records("old")) == 100

    for code in ["retention_not_applied", "uploads_not_stopped"]:
        assert findings[code]["subject"] == "stream:main/default/old"
        cluster.run(*re.search("`felix ([^`]+)`", findings[code]["action"])[1].split(), "--yes")
        until_empty(cluster, "old")
    cluster.until_findings()
    assert limits(cluster, "old", "max_size_bytes") == (5_000_000, "stopped")
