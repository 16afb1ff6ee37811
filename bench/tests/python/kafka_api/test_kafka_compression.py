"""Compressed batches with Kafka clients: their size, the topic config, and a mixed stream that every client reads back.

FELIX_TEST_RECORDS names a JSON Lines file to use instead of the generated events.
"""

import json
import os
import pathlib
import random
import subprocess

import pytest
from confluent_kafka import KafkaError, Producer, TopicPartition
from confluent_kafka.admin import AdminClient, AlterConfigOpType, ConfigResource, NewTopic

from compat.releases import RELEASED
from support.bare import BareCluster
from support.client_forms import Scoped, SyncFace
from support.dev import kafka_dev  # noqa: F401
from support.kafka_clients import fails_with, result, take, values
from support.object_stores import Directory
from support.processes import TENANT, program
from support.text import payloads
from support.tiered import MIB, RECOVERY_S, Stream
from support.waiting import DEADLINE_S, until


def shop_events(count, seed=69):
    rng = random.Random(seed)
    words = ["".join(rng.choices("aeioubcdfglmnprst", k=rng.randint(3, 9))) for _ in range(300)]

    def item():
        name = " ".join(rng.choices(words, k=2))
        return {"sku": f"SKU-{rng.randrange(5000):05}", "name": name, "cents": rng.randrange(99, 20_000)}

    for number in range(count):
        event = {
            "id": f"{rng.getrandbits(128):032x}",
            "type": rng.choice(["cart.updated", "order.placed", "order.paid", "order.shipped"]),
            "time_ms": 1_700_000_000_000 + 37 * number,
            "customer": {"email": f"{rng.choice(words)}@example.com", "city": rng.choice(["Zürich", "Kraków", "東京"])},
            "items": [item() for _ in range(rng.randint(1, 8))],
        }
        yield json.dumps(event, ensure_ascii=False).encode()


@pytest.fixture(scope="module")
def lines():
    file = os.environ.get("FELIX_TEST_RECORDS")
    return pathlib.Path(file).read_bytes().removesuffix(b"\n").split(b"\n") if file else list(shop_events(8_000))


class Traffic:
    """What a librdkafka client reports about its own connections."""

    def __init__(self):
        self.latest = {}
        self.settings = {"statistics.interval.ms": 50, "stats_cb": lambda text: self.latest.update(json.loads(text))}

    def bytes(self, client, direction, records):
        """The bytes in the direction `tx` or `rx`, once they include this many records."""

        def is_counted():
            client.poll(0.02)
            # A producer counts its records before it sends them.
            return self.latest.get(f"{direction}msgs", 0) >= records and self.latest["msg_cnt"] == 0

        until("the statistics include every record", is_counted)
        return self.latest[f"{direction}_bytes"]


def stored_bytes(dev, topic):
    return dev.shard_stats(topic)["bytes"]


@pytest.mark.parametrize(
    ("codec", "batch_bytes"),
    [("zstd", 1_000_000), ("zstd", 16_384), ("lz4", 1_000_000), ("snappy", 1_000_000), ("gzip", 1_000_000)],
)
def test_about_as_many_bytes_are_stored_and_fetched_as_were_produced(dev, lines, codec, batch_bytes):
    topic, sending, receiving = dev.topic(), Traffic(), Traffic()
    settings = {"compression.type": codec, "batch.size": batch_bytes, "linger.ms": 1000, "enable.idempotence": True}
    producer = Producer(dev.config(settings | sending.settings))
    records = [(b"%d" % (n % 97), line, [("source", b"shop")], 5_000 + n % 11) for n, line in enumerate(lines)]
    for key, value, headers, timestamp in records:
        producer.produce(topic, value, key, headers=headers, timestamp=timestamp)
    assert producer.flush(DEADLINE_S) == 0
    produced = sending.bytes(producer, "tx", len(lines))

    with dev.consumer("unused", {"enable.auto.commit": False, "check.crcs": True} | receiving.settings) as consumer:
        consumer.assign([TopicPartition(topic, 0, 0)])
        messages = take(consumer, len(lines))
        fetched = receiving.bytes(consumer, "rx", len(lines))
        assert [(m.key(), m.value(), m.headers(), m.timestamp()[1]) for m in messages] == records
        assert [message.offset() for message in messages] == list(range(len(lines)))
        consumer.seek(TopicPartition(topic, 0, 1_001))
        assert values(take(consumer, 2)) == lines[1_001:1_003]

    plain, stored = sum(map(len, lines)), stored_bytes(dev, topic)
    print(f"{codec}, batches of {batch_bytes} bytes: {plain} bytes of values, {produced} produced;", end=" ")
    print(f"stored / produced {stored / produced:.3f}, fetched / produced {fetched / produced:.3f}")
    assert produced < 0.6 * plain
    assert fetched <= 1.2 * produced
    assert stored <= 1.2 * produced


def test_compression_type_decides_what_is_stored_and_follows_the_streams_setting(dev, lines):
    admin, some = AdminClient(dev.config()), lines[:500]

    def described():
        return result(admin.describe_configs([ConfigResource("topic", "typed")]))["compression.type"].value

    def setting():
        return dev.json("stream info typed").get("compression")

    def is_stored_compressed():
        before = stored_bytes(dev, "typed")
        dev.produce("typed", some, {"compression.type": "gzip", "linger.ms": 1000})
        return stored_bytes(dev, "typed") - before < sum(map(len, some))

    result(admin.create_topics([NewTopic("typed", 1, config={"compression.type": "zstd"})]))
    assert (described(), setting(), is_stored_compressed()) == ("zstd", "zstd", True)
    dev.alter_topic("typed", {"compression.type": "uncompressed"})
    assert (described(), setting(), is_stored_compressed()) == ("uncompressed", None, False)

    traffic = Traffic()
    with dev.consumer("unused", {"enable.auto.commit": False} | traffic.settings) as consumer:
        consumer.assign([TopicPartition("typed", 0, 0)])
        assert values(take(consumer, 1_000)) == some * 2
        assert traffic.bytes(consumer, "rx", 1_000) > 2 * sum(map(len, some)), "earlier batches are served plain too"

    dev.out("stream set typed --compression lz4")
    until("Kafka clients see the setting", lambda: described() == "lz4")
    dev.alter_topic("typed", {"compression.type": None}, AlterConfigOpType.DELETE)
    assert (described(), setting(), is_stored_compressed()) == ("producer", None, True)


@pytest.mark.parametrize("codec", ["gzip", "snappy", "lz4", "zstd"])
def test_a_topic_converts_batches_to_its_codec(dev, lines, codec):
    topic, some, traffic = f"only-{codec}", lines[:500], Traffic()
    dev.create_topic(topic, {"compression.type": codec})
    for sent in "none", "lz4" if codec == "snappy" else "snappy":
        dev.produce(topic, some, {"compression.type": sent, "linger.ms": 1000})
    with dev.consumer("unused", {"enable.auto.commit": False, "check.crcs": True} | traffic.settings) as consumer:
        consumer.assign([TopicPartition(topic, 0, 0)])
        assert values(take(consumer, 1_000)) == some * 2
        assert max(traffic.bytes(consumer, "rx", 1_000), stored_bytes(dev, topic)) < 0.7 * 2 * sum(map(len, some))


@pytest.mark.parametrize(("count", "size"), [(80_000, 1), (20, 1_000_000)])
def test_one_batch_may_exceed_the_limits_of_a_log(dev, count, size):
    topic, sent = dev.topic(), [bytes([number % 256]) * size for number in range(count)]
    settings = {"compression.type": "zstd", "enable.idempotence": True, "linger.ms": 5000}
    settings |= {"batch.num.messages": 100_000, "batch.size": 50_000_000, "message.max.bytes": 50_000_000}
    assert dev.produce(topic, sent, settings) == list(range(count))
    assert values(dev.read(topic, count)) == sent
    assert stored_bytes(dev, topic) < 1_000_000
    with fails_with(KafkaError.MSG_SIZE_TOO_LARGE):
        dev.produce(topic, [bytes(20_000_000)], settings)


def publish_in_every_way(stream, lines):
    """Publishes consecutive parts with the CLI and a Kafka producer, half of them compressed."""
    cluster, file = stream.broker, stream.broker.directory / "part.jsonl"
    ways = [(client, codec) for client in ["felix", "kafka"] for codec in ["zstd", "none", "lz4", "none"]]
    for number, (client, codec) in enumerate(ways):
        part = lines[len(lines) * number // len(ways) : len(lines) * (number + 1) // len(ways)]
        before = until("the shard has a leader", stream.stats)[0]["bytes"]
        if client == "kafka":
            cluster.produce(stream.name, part, {"compression.type": codec, "enable.idempotence": True})
        else:
            file.write_bytes(b"\n".join(part) + b"\n")
            cluster.run(f"pub {stream.name} {file} --compression {codec}")
        ratio = (stream.stats()[0]["bytes"] - before) / sum(map(len, part))
        assert ratio > 1 if codec == "none" else ratio < 0.7, (client, codec, ratio)


def read_back(stream, lines, survivors, programs):
    cluster = stream.broker
    env = cluster.client_env()
    for felix in programs:
        command = [felix, "sub", stream.name, "--from=earliest", f"--count={len(lines)}"]
        printed = subprocess.run(command, env=env, stdout=subprocess.PIPE, timeout=RECOVERY_S, check=True).stdout
        assert printed.split(b"\n") == [*lines, b""], felix
    client = Scoped(SyncFace.connect(survivors[0].addr, tenant_id=TENANT, token=cluster.token, ca_file=cluster.ca_file))
    assert payloads(client.subscribe(stream.name, start="earliest"), len(lines)) == lines
    assert values(cluster.read(stream.name, len(lines), {"check.crcs": True})) == lines


def inspect_log(broker):
    command = [program("felix-broker"), "inspect", "log", broker.directory / "data/log"]
    done = subprocess.run(command, capture_output=True, text=True, timeout=RECOVERY_S)
    assert done.returncode == 0, done.stdout + done.stderr


@pytest.mark.parametrize(
    "with_release",
    [
        pytest.param(False, id="current", marks=pytest.mark.slow),
        pytest.param(True, id="released", marks=[pytest.mark.long, pytest.mark.upgrade]),
    ],
)
def test_a_half_compressed_file_reads_back_after_a_failover_and_from_a_tier(tmp_path, lines, with_release):
    programs = [program("felix"), *([pathlib.Path(RELEASED) / "felix"] if with_release else [])]
    with BareCluster(tmp_path, brokers=3, store=Directory(tmp_path / "archive")) as cluster:
        flags = "--tier archive --replication-factor 3 --consistency quorum --compression zstd"
        stream = Stream.create(cluster, "mixed", flags)
        cluster.until_replicated()
        publish_in_every_way(stream, lines)

        leader = cluster.nodes[cluster.leader("mixed")]
        survivors = [member for member in cluster.brokers if member is not leader]
        leader.kill()
        inspect_log(leader)
        until("another broker leads", stream.stats, RECOVERY_S)
        read_back(stream, lines, survivors, programs)

        # Once fewer bytes are local than were added, the file is only in the store.
        cluster.run("stream set mixed --local-retention-bytes 1MiB")
        stream.offload(4 * MIB)
        until("the file's segments are deleted", lambda: stream.stats()[0]["bytes"] < 4 * MIB, RECOVERY_S)
        read_back(stream, lines, survivors, programs)
        cluster.kill()
        for survivor in survivors:
            inspect_log(survivor)
