"""librdkafka clients that are configured with only an address, a CA and credentials."""

import contextlib
import itertools
import subprocess

import pytest
from confluent_kafka import Consumer, KafkaException, Producer, TopicPartition
from confluent_kafka.admin import AdminClient, AlterConfigOpType, ConfigEntry, ConfigResource, NewTopic

from support.needs import find_tool
from support.waiting import DEADLINE_S, until

_NUMBERS = itertools.count()
# These only shorten the tests: librdkafka waits seconds before it notices a rebalance or an empty fetch returns.
QUICK = {"heartbeat.interval.ms": 100, "fetch.wait.max.ms": 50}


class Clients:
    """Makes clients for a subclass's `ca_file`, `user` and `kafka_login`."""

    def kafka_login(self):
        """The brokers' addresses and the password."""
        raise NotImplementedError

    def config(self, settings=None):
        """A setting with the value `None` is left out."""
        servers, password = self.kafka_login()
        config = {
            "bootstrap.servers": servers,
            "security.protocol": "SASL_SSL",
            "ssl.ca.location": self.ca_file,
            "sasl.mechanism": "PLAIN",
            "sasl.username": self.user,
            "sasl.password": password,
        }
        return {key: value for key, value in (config | (settings or {})).items() if value is not None}

    def kcat(self, *arguments, stdin="", settings=None, fails=False):
        """Returns its output, or its errors if it `fails` as expected."""
        options = [f"-X{key}={value}" for key, value in self.config(settings).items()]
        command = [find_tool("kcat"), *options, *arguments]
        done = subprocess.run(command, input=stdin, capture_output=True, text=True, timeout=DEADLINE_S)
        assert (done.returncode != 0) == fails, done.stderr
        return done.stderr if fails else done.stdout

    def topic(self, partitions=1, name=None):
        """Creates a topic and waits until every partition has a leader."""
        name = name or f"topic-{next(_NUMBERS)}"
        admin = AdminClient(self.config())
        result(admin.create_topics([NewTopic(name, partitions)]))

        def is_led():
            found = admin.list_topics(name, DEADLINE_S).topics[name].partitions.values()
            return sum(partition.leader >= 0 for partition in found) == partitions

        until(f"{name} has leaders", is_led)
        return name

    def create_topic(self, name, config):
        """Creates a topic of one partition."""
        admin = AdminClient(self.config())
        result(admin.create_topics([NewTopic(name, 1, config=config)]))

    def alter_topic(self, name, config, operation=AlterConfigOpType.SET):
        admin = AdminClient(self.config())
        entries = [ConfigEntry(*own, incremental_operation=operation) for own in config.items()]
        result(admin.incremental_alter_configs([ConfigResource("topic", name, incremental_configs=entries)]))

    def topic_configs(self, name):
        admin = AdminClient(self.config())
        return result(admin.describe_configs([ConfigResource("topic", name)]))

    def produce(self, topic, records, settings=None):
        """Sends values, or dictionaries of arguments for `produce`. Returns their offsets."""
        producer, reports = Producer(self.config(settings)), []
        for record in records:
            arguments = record if isinstance(record, dict) else {"value": record}
            producer.produce(topic, **arguments, on_delivery=lambda *report: reports.append(report))
        assert producer.flush(DEADLINE_S) == 0
        for error, _ in reports:
            if error:
                raise KafkaException(error)
        return [message.offset() for _, message in reports]

    def consumer(self, group, settings=None):
        defaults = {"group.id": group, "auto.offset.reset": "earliest", **QUICK}
        return contextlib.closing(Consumer(self.config(defaults | (settings or {}))))

    def commit_offset(self, group, topic, offset):
        """Sets the group's position in partition 0."""
        with self.consumer(group, {"enable.auto.commit": False}) as consumer:
            consumer.commit(offsets=[TopicPartition(topic, 0, offset)], asynchronous=False)

    def consume(self, group, topic, count):
        """The group's next `count` records. It commits the last one."""
        with self.consumer(group, {"enable.auto.commit": False}) as consumer:
            consumer.subscribe([topic])
            messages = take(consumer, count)
            consumer.commit(messages[-1], asynchronous=False)
        return messages

    def read(self, topic, count, settings=None):
        """The first `count` records of partition 0, read without joining a group."""
        with self.consumer("unused", {"enable.auto.commit": False} | (settings or {})) as consumer:
            consumer.assign([TopicPartition(topic, 0, 0)])
            return take(consumer, count)


def take(consumer, count):
    """Polls until `count` records have arrived, and raises the first error."""
    messages = []

    def is_complete():
        for message in consumer.consume(count - len(messages), 0.05):
            if message.error():
                raise KafkaException(message.error())
            messages.append(message)
        return len(messages) == count

    until(f"{count} records arrive", is_complete)
    return messages


def values(messages):
    return [message.value() for message in messages]


def result(futures):
    """The result of an admin call with one item."""
    (future,) = futures.values()
    return future.result(DEADLINE_S)


@contextlib.contextmanager
def fails_with(code):
    """Expects a `KafkaException` with this code, and yields pytest's description of it."""
    with pytest.raises(KafkaException) as raised:
        yield raised
    assert raised.value.args[0].code() == code, raised.value
