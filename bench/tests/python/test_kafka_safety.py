"""Felix keeps, and keeps in order, the records that Kafka would."""

import json

from confluent_kafka.admin import AdminClient, AlterConfigOpType, ConfigEntry, ConfigResource, NewTopic

from kafka_dev import KafkaDev, kafka_dev, result, values  # noqa: F401
from waiting import until


def explicit_configs(admin, topic):
    configs = result(admin.describe_configs([ConfigResource("topic", topic)]))
    return {name: entry.value for name, entry in configs.items() if not entry.is_default}


def alter(admin, topic, name, value, operation=AlterConfigOpType.SET):
    entry = ConfigEntry(name, value, incremental_operation=operation)
    result(admin.incremental_alter_configs([ConfigResource("topic", topic, incremental_configs=[entry])]))


def test_unlimited_retention_overrides_a_default_that_is_added_later(tmp_path):
    dev, kept = KafkaDev(tmp_path), ["native", "created", "altered"]
    try:
        admin = AdminClient(dev.config())
        dev.felix("stream create native --durable --retention-age unlimited")
        result(admin.create_topics([NewTopic("created", 1, config={"retention.ms": -1})]))
        alter(admin, dev.topic(name="altered"), "retention.ms", "-1")
        for topic in [*kept, dev.topic(name="plain")]:
            dev.produce(topic, [b"v"])
    finally:
        assert dev.stop() == 0
    dev = KafkaDev(tmp_path, "--set=retention_seconds=1", "--set=retention_check_ms=300")
    try:
        until("the default applies", lambda: dev.felix("sub plain --from earliest --until-end") == "")
        assert [dev.felix(f"sub {topic} --from earliest --until-end") for topic in kept] == ["v\n"] * 3
    finally:
        assert dev.stop() == 0


def test_configs_are_described_as_they_were_set_until_they_change(dev):
    admin = AdminClient(dev.config())
    for topic, config in {
        "defaults": {"cleanup.policy": "delete", "retention.ms": "-1", "retention.bytes": "-1"},
        "largest": {"retention.ms": str(2**63 - 1), "delete.retention.ms": str(2**62)},
        "rounded": {"cleanup.policy": "delete,compact", "retention.ms": "1500", "retention.bytes": "0"},
    }.items():
        result(admin.create_topics([NewTopic(topic, 1, config=config)]))
        assert explicit_configs(admin, topic) == config
    alter(admin, "rounded", "cleanup.policy", "delete", AlterConfigOpType.APPEND)
    alter(admin, "rounded", "retention.bytes", None, AlterConfigOpType.DELETE)
    stream = json.loads(dev.felix("stream set rounded --retention-age 1h -o json"))
    assert stream["kafka_configs"] == {"cleanup.policy": "delete,compact"}
    changed = {"cleanup.policy": "delete,compact", "retention.ms": "3600000"}
    until("the changes show", lambda: explicit_configs(admin, "rounded") == changed)
