"""`felix dev --kafka`, and librdkafka clients that are configured with only its address, CA and credentials."""

import contextlib
import itertools
import os
import pathlib
import signal
import subprocess

import pytest
from confluent_kafka import Consumer, KafkaException, Producer, TopicPartition
from confluent_kafka.admin import AdminClient, NewTopic

from support.dev import Dev
from support.needs import find_tool
from support.processes import program
from support.waiting import DEADLINE_S, until

_NUMBERS = itertools.count()
# These only shorten the tests: librdkafka waits seconds before it notices a rebalance or an empty fetch returns.
QUICK = {"heartbeat.interval.ms": 100, "fetch.wait.max.ms": 50}


class Clients:
    """Makes clients for a subclass's `ca_file`, `user` and `kafka_login`."""

    def kafka_login(self):
        """The brokers' addresses and the password."""
        return self.servers, self.token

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

    def read(self, topic, count, settings=None):
        """The first `count` records of partition 0, read without joining a group."""
        with self.consumer("unused", {"enable.auto.commit": False} | (settings or {})) as consumer:
            consumer.assign([TopicPartition(topic, 0, 0)])
            return take(consumer, count)


class KafkaDev(Dev, Clients):
    user = "demo/default"

    def __init__(self, folder, *options, delays_groups=False, **more):
        if not delays_groups:
            options = ("--set=kafka_initial_rebalance_delay_ms=0", *options)
        self.output = pathlib.Path(folder) / "dev.out"
        with open(self.output, "wb") as output:
            super().__init__(folder, "--kafka", "--token-ttl=1h", *options, stdout=output, **more)
        self.servers, self.ca_file = self.ready["kafka_addr"], self.ready["ca_file"]

    @property
    def token(self):
        return pathlib.Path(self.ready["token_file"]).read_text().strip()

    def felix(self, line, stdin=""):
        """Runs a `felix` command, which must succeed, and returns its output."""
        command = [program("felix"), f"--dev={self.ready_file}", *line.split()]
        done = subprocess.run(command, input=stdin, capture_output=True, text=True, timeout=60, env=self.environment)
        assert done.returncode == 0, done.stderr
        return done.stdout

    def restart(self):
        """Kills the broker and waits until `felix dev` has started it again."""
        pid = self.ready["pids"]["broker"]
        os.kill(pid, signal.SIGKILL)
        until("the broker is back", lambda: self.ready["pids"]["broker"] != pid)


@pytest.fixture(scope="module", name="dev")
def kafka_dev(tmp_path_factory):
    dev = KafkaDev(tmp_path_factory.mktemp("kafka"))
    yield dev
    assert dev.stop() == 0


@pytest.fixture(scope="module")
def default_dev(tmp_path_factory):
    """Like `dev`, but an empty group waits for members as it does by default."""
    dev = KafkaDev(tmp_path_factory.mktemp("kafka"), delays_groups=True)
    yield dev
    assert dev.stop() == 0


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
