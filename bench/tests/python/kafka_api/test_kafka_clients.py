"""Kafka clients that do not use librdkafka. Each produces, then consumes in a group and commits."""

import asyncio
import itertools
import json
import os
import pathlib
import ssl
import subprocess
import sys

import pytest
from confluent_kafka import TopicPartition

from support.dev import kafka_dev  # noqa: F401
from support.processes import ROOT
from support.waiting import DEADLINE_S

pytestmark = [pytest.mark.long, pytest.mark.install]

VALUES = [f"value-{number}" for number in range(100)]


def login(dev):
    return {
        "bootstrap_servers": dev.ready["kafka_addr"],
        "security_protocol": "SASL_SSL",
        "ssl_context": ssl.create_default_context(cafile=dev.ready["ca_file"]),
        "sasl_mechanism": "PLAIN",
        "sasl_plain_username": "demo/default",
        "sasl_plain_password": dev.token,
    }


def kafka_python(dev, topic):
    from kafka import KafkaConsumer, KafkaProducer

    producer = KafkaProducer(**login(dev))
    for sent in [producer.send(topic, value.encode(), value.encode()) for value in VALUES]:
        sent.get(DEADLINE_S)
    producer.close()
    consumer = KafkaConsumer(topic, group_id=topic, auto_offset_reset="earliest", **login(dev))
    received = [record.value.decode() for record in itertools.islice(consumer, len(VALUES))]
    consumer.close()
    return received


def aiokafka(dev, topic):
    from aiokafka import AIOKafkaConsumer, AIOKafkaProducer

    async def run():
        async with AIOKafkaProducer(**login(dev)) as producer:
            for value in VALUES:
                await producer.send_and_wait(topic, value.encode(), value.encode())
        async with AIOKafkaConsumer(topic, group_id=topic, auto_offset_reset="earliest", **login(dev)) as consumer:
            return [(await consumer.getone()).value.decode() for _ in VALUES]

    return asyncio.run(asyncio.wait_for(run(), 60))


def kafkajs(dev, topic):
    command = ["node", pathlib.Path(__file__).parents[1] / "kafkajs/client.mjs", dev.ready_file, topic, *VALUES]
    done = subprocess.run(command, capture_output=True, text=True, timeout=60)
    assert done.returncode == 0, done.stdout + done.stderr
    assert len(dev.read(f"{topic}-bulk", 1000)) == 1000
    return json.loads(done.stdout.splitlines()[-1])


@pytest.mark.parametrize("client", [kafka_python, aiokafka, kafkajs])
def test_a_client_needs_only_the_address_and_credentials(dev, client):
    topic = dev.topic(3)
    assert sorted(client(dev, topic)) == sorted(VALUES)
    with dev.consumer(topic) as consumer:
        for committed in consumer.committed([TopicPartition(topic, index) for index in range(3)], DEADLINE_S):
            assert committed.offset == consumer.get_watermark_offsets(committed, DEADLINE_S)[1]


def test_older_versions_work_too():
    old = ROOT / "target/old-kafka"
    assert (old / "kafka_python-2.0.2.dist-info").exists(), "run .ci/tools --long"
    command = [sys.executable, "-m", "pytest", "-p", "no:cacheprovider", __file__, "-k", "kafka_python or aiokafka"]
    done = subprocess.run(command, env=os.environ | {"PYTHONPATH": str(old)}, capture_output=True, text=True)
    assert "2 passed" in done.stdout, done.stdout
