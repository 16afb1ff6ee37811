"""Records, logins and topics over the Kafka listener, with kcat and confluent-kafka."""

import re
import struct
import subprocess
import time

import pytest
from confluent_kafka import TIMESTAMP_CREATE_TIME, KafkaError, KafkaException, Producer, TopicPartition
from confluent_kafka.admin import AdminClient, NewTopic

from support.dev import kafka_dev  # noqa: F401
from support.kafka_clients import fails_with, result, values
from support.kafka_frames import call, connect, frame
from support.needs import find_tool, need
from support.processes import NAMESPACE, TENANT
from support.waiting import DEADLINE_S, until

VALUES = [b"%d %s" % (number, b"x" * number) for number in range(300)]


def test_the_printed_kcat_command_produces_and_consumes(dev):
    need("kcat")
    printed = until("the command is printed", lambda: re.search(r"  (kcat .*?)\n\n", dev.output.read_text(), re.S))[1]

    def shell(command, stdin=""):
        return subprocess.run(["sh", "-c", command], input=stdin, capture_output=True, text=True, timeout=DEADLINE_S)

    assert shell(printed.replace("-C -e", "-P"), "hello\n").returncode == 0
    read = shell(printed)
    assert (read.returncode, read.stdout) == (0, "hello\n"), read.stderr


@pytest.mark.parametrize(
    "settings",
    [{"acks": acks} for acks in ["0", "1", "all"]]
    + [{"enable.idempotence": True, "batch.num.messages": 7}]
    + [{"compression.type": codec} for codec in ["gzip", "snappy", "lz4", "zstd"]],
    ids=lambda settings: "{}={}".format(*next(iter(settings.items()))),
)
def test_records_arrive_in_order_at_the_acknowledged_offsets(dev, settings):
    topic = dev.topic()
    offsets = dev.produce(topic, VALUES, settings)
    messages = dev.read(topic, len(VALUES), {"check.crcs": True})
    assert values(messages) == VALUES
    if settings.get("acks") != "0":
        assert [message.offset() for message in messages] == offsets


def test_ids_are_remembered_but_never_drop_a_kafka_record_and_bad_directives_are_refused(dev):
    topic = dev.topic()
    record = {"value": b"v", "headers": [("felix-id", b"a"), ("felix-delay", b"5")]}
    assert dev.produce(topic, [record, record], {"enable.idempotence": True}) == [0, 1]
    assert dev.json(f"pub {topic} --id a", stdin="v")["duplicates"] == 1
    for header in [("felix-id", b"a" * 129), ("felix-delay", b"soon")]:
        with fails_with(KafkaError.INVALID_RECORD):
            dev.produce(topic, [{"value": b"v", "headers": [header]}])


def test_keys_headers_timestamps_and_nulls_survive_a_restart_after_which_kcat_still_finds_the_end(dev):
    topic = dev.topic()
    headers = [("b", b"1"), ("a", None), ("b", b"")]
    records = [
        {"key": b"k", "value": b"v", "headers": headers, "timestamp": 1_700_000_000_123},
        {"key": b"", "value": None, "headers": [], "timestamp": 1},
        {"key": None, "value": b"", "headers": [], "timestamp": 4_000_000_000_000},
    ]

    def stored():
        messages = dev.read(topic, len(records))
        assert {message.timestamp()[0] for message in messages} == {TIMESTAMP_CREATE_TIME}
        return [
            {"key": m.key(), "value": m.value(), "headers": m.headers() or [], "timestamp": m.timestamp()[1]}
            for m in messages
        ]

    dev.produce(topic, records)
    assert stored() == records
    dev.restart()
    assert stored() == records
    assert dev.kcat("-C", "-e", "-t", topic, "-f", "%K %S\n") == "1 1\n0 -1\n-1 0\n"


def test_native_and_kafka_clients_read_each_others_records(dev):
    topic = dev.topic()
    dev.out(f"pub {topic}", stdin="native\n")
    dev.kcat("-P", "-t", topic, "-K:", "-H", "h=1", stdin="key:kafka\n")
    assert dev.replay(topic) == "native\nkafka\n"
    native, _ = messages = dev.read(topic, 2)
    assert values(messages) == [b"native", b"kafka"]
    assert abs(native.timestamp()[1] / 1000 - time.time()) < 60


def test_offsets_are_found_by_time(dev):
    topic = dev.topic()
    offsets = dev.produce(topic, [{"value": b"v", "timestamp": at} for at in [1000, 2000, 3000]])
    with dev.consumer("unused") as consumer:
        times = [1, 2000, 2001, 3001]
        found = [consumer.offsets_for_times([TopicPartition(topic, 0, at)], DEADLINE_S)[0].offset for at in times]
        assert found == [*offsets, -1]
        assert consumer.get_watermark_offsets(TopicPartition(topic, 0), DEADLINE_S) == (offsets[0], offsets[2] + 1)


def test_oauthbearer_and_a_bare_tenant_reach_the_same_topic(dev):
    topic = dev.topic()
    oauth = {"sasl.mechanism": "OAUTHBEARER", "sasl.username": None, "sasl.password": None}
    oauth["oauth_cb"] = lambda _: (dev.token, time.time() + 600, "", {"namespace": "default"})
    dev.produce(topic, [b"v"], oauth)
    assert values(dev.read(f"default.{topic}", 1, {"sasl.username": "demo"})) == [b"v"]


@pytest.mark.parametrize("wrong", [{"sasl.password": "wrong"}, {"sasl.username": "other/default"}], ids=str)
def test_a_wrong_login_is_reported_as_an_authentication_failure(dev, wrong):
    codes = []
    producer = Producer(dev.config(wrong | {"error_cb": lambda error: codes.append(error.code())}))
    until("the login fails", lambda: producer.poll(0.05) and KafkaError._AUTHENTICATION in codes)


def test_a_token_allows_only_what_it_grants(dev):
    mine, other = dev.topic(), dev.topic()
    token = dev.out(f"token create --permission stream.publish:stream:demo/default/{mine}")
    login = {"sasl.password": token}
    admin = AdminClient(dev.config(login))
    dev.produce(mine, [b"v"], login)
    assert list(admin.list_topics(timeout=DEADLINE_S).topics) == [mine]
    for attempt in [
        lambda: dev.produce(other, [b"v"], login),
        lambda: dev.produce("missing", [b"v"], login),
        lambda: result(admin.delete_topics([mine])),
    ]:
        with fails_with(KafkaError.TOPIC_AUTHORIZATION_FAILED):
            attempt()
    assert "Topic authorization failed" in dev.kcat("-C", "-e", "-t", mine, settings=login, fails=True)


def test_an_anonymous_plaintext_listener_needs_only_its_address_and_changes_no_topics(small_broker):
    settings = {"kafka_tls": "false", "kafka_anonymous_tenant": TENANT, "kafka_default_namespace": NAMESPACE}
    broker = small_broker(kafka=True, **settings)
    topic = broker.create_stream("shop.orders", durable=True)
    kcat = [find_tool("kcat"), "-b", broker.kafka_addr]
    subprocess.run([*kcat, "-P", "-t", topic], input=b"v\n", check=True, timeout=DEADLINE_S)
    read = subprocess.check_output([*kcat, "-G", "g", "-c1", "-Xauto.offset.reset=earliest", topic], timeout=DEADLINE_S)
    assert read == b"v\n"
    admin = AdminClient({"bootstrap.servers": broker.kafka_addr})
    with pytest.raises(KafkaException, match="AUTHORIZATION_FAILED|POLICY_VIOLATION"):
        result(admin.delete_topics([topic]))


def test_quotas_refuse_topics_and_throttle_producers(dev):
    topic, throttles = dev.topic(), []
    admin = AdminClient(dev.config())
    dev.out("tenant quota --streams 1 --publish-rate 400KB")
    try:
        with fails_with(KafkaError.POLICY_VIOLATION) as raised:
            result(admin.create_topics([NewTopic("too-many", 1)]))
        assert "quota" in str(raised.value)
        settings = {"throttle_cb": throttles.append, "batch.num.messages": 1}
        until("a producer is throttled", lambda: dev.produce(topic, [b"x" * 50_000] * 4, settings) and throttles)
    finally:
        dev.out("tenant quota --streams unlimited --publish-rate unlimited")


def test_topics_are_created_described_altered_and_deleted(dev):
    admin = AdminClient(dev.config())

    def topics():
        return admin.list_topics(timeout=DEADLINE_S).topics

    def retention():
        configs = dev.topic_configs("managed")
        return configs["retention.ms"].value, configs["retention.bytes"].value

    new = NewTopic("managed", 3, config={"retention.ms": "60000", "cleanup.policy": "delete"})
    result(admin.create_topics([new], validate_only=True))
    result(admin.create_topics([new]))
    assert len(topics()["managed"].partitions) == 3
    assert retention() == ("60000", "-1")
    dev.alter_topic("managed", {"retention.bytes": "5000000"})
    until("the change shows", lambda: retention() == ("60000", "5000000"))
    stream = dev.json("stream info managed")
    assert stream["retention"] == {"max_age_seconds": 60, "max_size_bytes": 5_000_000}

    for refused, code in [
        (new, KafkaError.TOPIC_ALREADY_EXISTS),
        (NewTopic("mistyped", 1, config={"cleanup.policy": "compcat"}), KafkaError.INVALID_CONFIG),
    ]:
        with fails_with(code):
            result(admin.create_topics([refused]))
    result(admin.delete_topics(["managed"]))
    until("the topic is gone", lambda: "managed" not in topics())
    for name in ["managed", dev.ready["stream"]]:
        with fails_with(KafkaError.UNKNOWN_TOPIC_OR_PART):
            result(admin.delete_topics([name]))


def test_transactions_fail_with_an_error_instead_of_a_timeout(dev):
    producer = Producer(dev.config({"transactional.id": "t"}))
    with fails_with(KafkaError.TRANSACTIONAL_ID_AUTHORIZATION_FAILED):
        producer.init_transactions(DEADLINE_S)


def test_the_new_consumer_protocol_fails_with_an_error_instead_of_waiting(dev):
    settings = {"group.protocol": "consumer", "heartbeat.interval.ms": None}
    with dev.consumer("new", settings) as consumer:
        consumer.subscribe([dev.topic()])
        assert "ConsumerGroupHeartbeat" in consumer.poll(DEADLINE_S).error().str()


def test_an_idempotent_producer_continues_after_its_topic_is_recreated(dev):
    topic, producer = dev.topic(), Producer(dev.config({"enable.idempotence": True, "allow.auto.create.topics": False}))
    producer.produce(topic, b"old")
    assert producer.flush(DEADLINE_S) == 0
    admin = AdminClient(dev.config())
    result(admin.delete_topics([topic]))
    dev.topic(name=topic)
    producer.produce(topic, b"new")
    assert producer.flush(DEADLINE_S) == 0
    assert [message.value() for message in dev.read(topic, 1)] == [b"new"]


def test_bad_input_closes_only_its_own_connection(dev):
    all_topics = frame(3, 1, struct.pack(">i", -1))
    with connect(dev, login=True) as bystander:
        for name, options, request in [
            ("a request before the login", {}, all_topics),
            ("a large frame before the login", {}, struct.pack(">i", 1 << 20)),
            ("an oversized frame", {"login": True}, struct.pack(">i", 2**31 - 1)),
            ("a negative size", {"login": True}, struct.pack(">i", -1)),
            ("an impossible count", {"login": True}, frame(3, 1, struct.pack(">i", 2**31 - 1))),
            ("an unknown API", {"login": True}, frame(999, 0)),
            ("a garbled Produce", {"login": True}, frame(0, 9, b"\xff" * 64)),
        ]:
            with connect(dev, **options) as connection:
                assert call(connection, request) is None, name
            assert b"orders" in call(bystander, all_topics), name
        with connect(dev, tls=False) as connection:
            connection.sendall(frame(18, 0))
            assert len(connection.makefile("rb").read()) <= 7, "at most a TLS alert"
        assert b"orders" in call(bystander, all_topics)
