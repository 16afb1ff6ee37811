"""Kafka consumer groups, with kcat and confluent-kafka."""


import pytest
from confluent_kafka import ConsumerGroupState, ConsumerGroupTopicPartitions, KafkaError, TopicPartition
from confluent_kafka.admin import AdminClient

from support.dev import kafka_dev  # noqa: F401
from support.kafka_clients import fails_with, result, take, values
from support.waiting import DEADLINE_S, until


def partitions(consumer):
    return {assigned.partition for assigned in consumer.assignment()}


def settle(consumers, sizes):
    """Polls until the consumers have this many partitions each."""

    def has_settled():
        for consumer in consumers:
            assert consumer.poll(0.01) is None
        return [len(partitions(consumer)) for consumer in consumers] == sizes

    until(f"the assignments have the sizes {sizes}", has_settled)


def consume(dev, topic, count):
    """Reads and commits `count` values in the group that is named after the topic."""
    with dev.consumer(topic) as consumer:
        consumer.subscribe([topic])
        return values(take(consumer, count))


def test_kcat_resumes_where_its_group_stopped(dev):
    topic = dev.topic(3)
    for lines in ["a\nb\nc\n", "d\n"]:
        dev.kcat("-P", "-t", topic, stdin=lines)
        read = dev.kcat("-G", topic, "-e", "-Xauto.offset.reset=earliest", topic)
        assert sorted(read.split()) == lines.split()


@pytest.mark.parametrize(("strategy", "revoked_count"), [("range", 4), ("cooperative-sticky", 2)])
def test_members_share_the_partitions_and_take_over_from_one_that_leaves(dev, strategy, revoked_count):
    topic, revoked = dev.topic(4), []
    settings = {"partition.assignment.strategy": strategy}
    with dev.consumer(topic, settings) as first:
        # Avoids an offset lookup: if a rebalance interrupts one, librdkafka keeps fetching the revoked partition.
        first.commit(offsets=[TopicPartition(topic, partition, 0) for partition in range(4)], asynchronous=False)
        first.subscribe([topic], on_revoke=lambda _, lost: revoked.extend(lost))
        settle([first], [4])
        with dev.consumer(topic, settings) as second:
            second.subscribe([topic])
            settle([first, second], [2, 2])
            assert len(revoked) == revoked_count
            dev.produce(topic, [{"value": b"old", "partition": partition} for partition in range(4)])
            for member in [first, second]:
                assert {message.partition() for message in take(member, 2)} == partitions(member)
                member.commit(asynchronous=False)
        settle([first], [4])
        dev.produce(topic, [{"value": b"new", "partition": partition} for partition in range(4)])
        assert values(take(first, 4)) == [b"new"] * 4


def test_a_static_member_returns_without_a_rebalance(dev):
    topic, revoked = dev.topic(2), []
    with dev.consumer(topic, {"group.instance.id": "stays"}) as stays:
        stays.subscribe([topic], on_revoke=lambda _, lost: revoked.extend(lost))
        settle([stays], [2])
        held = []
        for _ in range(2):
            with dev.consumer(topic, {"group.instance.id": "returns"}) as returns:
                returns.subscribe([topic])
                settle([stays, returns], [1, 1])
                held.append(partitions(returns))
        assert held[0] == held[1]
        assert len(revoked) == 2, "only the first join rebalances"


def test_committed_offsets_survive_a_restart_but_not_their_topic(dev):
    topic = dev.topic()
    dev.produce(topic, [b"a", b"b", b"c"])
    assert consume(dev, topic, 2) == [b"a", b"b"]
    dev.restart()
    assert consume(dev, topic, 1) == [b"c"]
    admin = AdminClient(dev.config())
    result(admin.delete_topics([topic]))
    until("the topic is gone", lambda: topic not in admin.list_topics(timeout=DEADLINE_S).topics)
    dev.topic(name=topic)
    dev.produce(topic, [b"%d" % number for number in range(9)])
    assert consume(dev, topic, 1) == [b"0"]


def test_groups_are_listed_described_and_deleted(dev):
    topic = dev.topic()
    admin = AdminClient(dev.config())

    def listed():
        return {group.group_id for group in admin.list_consumer_groups().result(DEADLINE_S).valid}

    def committed():
        offsets = result(admin.list_consumer_group_offsets([ConsumerGroupTopicPartitions(topic)]))
        return [partition.offset for partition in offsets.topic_partitions]

    (offset,) = dev.produce(topic, [b"v"])
    with dev.consumer(topic, {"client.id": "reader"}) as consumer:
        consumer.subscribe([topic])
        take(consumer, 1)
        group = result(admin.describe_consumer_groups([topic]))
        (member,) = group.members
        assert (group.state, member.client_id) == (ConsumerGroupState.STABLE, "reader")
        assert member.assignment.topic_partitions == [TopicPartition(topic, 0)]
        with fails_with(KafkaError.NON_EMPTY_GROUP):
            result(admin.delete_consumer_groups([topic]))
    assert topic in listed() and committed() == [offset + 1]
    result(admin.delete_consumer_groups([topic]))
    assert topic not in listed() and committed() == []


def test_a_token_for_one_group_cannot_join_another(dev):
    topic = dev.topic()
    dev.produce(topic, [b"v"])
    grants = [f"stream.subscribe:stream:demo/default/{topic}", f"group.consume:group:demo/default/{topic}/mine"]
    login = {"sasl.password": dev.out("token create --permission " + " --permission ".join(grants))}
    with dev.consumer("mine", login) as consumer:
        consumer.subscribe([topic])
        assert values(take(consumer, 1)) == [b"v"]
    with dev.consumer("theirs", login) as consumer, fails_with(KafkaError.GROUP_AUTHORIZATION_FAILED):
        consumer.subscribe([topic])
        take(consumer, 1)


def test_stream_read_fetches_only_a_whole_topic_and_joins_no_group(dev):
    topic = dev.topic()
    dev.produce(topic, [b"v"])
    whole, limited = (
        {"sasl.password": dev.out(f"token create --permission stream.read:stream:demo/default/{own}")}
        for own in (topic, f"{topic}/k")
    )
    fetch = ["-C", "-t", topic, "-o", "beginning", "-e", "-q"]
    assert dev.kcat(*fetch, settings=whole) == "v\n"
    assert "Topic authorization failed" in dev.kcat(*fetch, settings=limited, fails=True)
    with dev.consumer("readers", whole) as consumer, fails_with(KafkaError.GROUP_AUTHORIZATION_FAILED):
        consumer.subscribe([topic])
        take(consumer, 1)


def test_felix_group_list_shows_both_kinds_with_their_lag(dev):
    topic = dev.topic()

    def listed():
        rows = dev.json(f"group list {topic}")
        return [(row["kind"], row["group"], row["shards"], row["lag"]) for row in rows]

    dev.produce(topic, [b"v"] * 5)
    dev.out(f"group poll {topic} workers --max 1 --count 1 --ack")
    consume(dev, topic, 2)
    assert listed() == [("native", "workers", [0], 4), ("kafka", topic, [0], 3)]
    token = dev.out("token create --permission stream.manage:stream:demo/*/*")
    assert len(dev.json(f"group list {topic} --token {token}")) == 1
