"""Three brokers lose partition leaders and group coordinators while Kafka clients produce, consume and commit."""

import contextlib
import faulthandler
import socket
import ssl
import struct
import threading
import time

import pytest
from confluent_kafka import KafkaException, Producer, TopicPartition
from confluent_kafka.admin import AdminClient

from support.health_watch import health_agrees
from support.kafka_clients import Clients, result, take
from support.kafka_frames import call, frame
from support.processes import ALL_RIGHTS, LONG, NAMESPACE, TENANT, Broker, Brokers
from support.trio import Trio
from support.waiting import DEADLINE_S, Job, until

KILLS = 50 if LONG else 3
PARTITIONS = 3
RECOVERY_S = 60


class KafkaCluster(Trio, Clients):
    user = f"{TENANT}/{NAMESPACE}"

    def __init__(self, plane, folder):
        super().__init__(plane, folder, {"kafka_listen": "127.0.0.1:0", "fsync": "on_commit"}, cores=2)
        self.brokers = {broker.kafka_addr: broker for broker in self.members}
        self.servers, self.token = ",".join(self.brokers), plane.mint(ALL_RIGHTS, ttl=3600)

    def start(self):
        """Starts only the first broker."""
        Broker.start(self)

    def victim(self, topic, kill):
        """The group's coordinator for odd kills, and a partition's leader for even ones."""
        admin = AdminClient(self.config())
        if kill % 2:
            found = result(admin.describe_consumer_groups([topic])).coordinator
        else:
            metadata = admin.list_topics(topic, DEADLINE_S)
            found = metadata.brokers[metadata.topics[topic].partitions[kill % PARTITIONS].leader]
        return self.brokers[f"{found.host}:{found.port}"]


class Load:
    """An idempotent producer and a committing consumer. Each partition gets the values 0, 1, 2 and so on."""

    def __init__(self, cluster, topic):
        self.cluster, self.topic = cluster, topic
        self.sent = 0
        # The offset of each value, by partition.
        self.acked = [[] for _ in range(PARTITIONS)]
        self.read = [[] for _ in range(PARTITIONS)]
        self.committed = [0] * PARTITIONS
        self.stop_producing, self.stop_consuming = threading.Event(), threading.Event()
        self.producer, self.consumer = Job(self._produce), Job(self._consume)

    def until_committed(self, counts):
        """Waits until this many records of each partition are acknowledged, read and committed."""

        def has_passed():
            for job in [self.producer, self.consumer]:
                if job.done:
                    job.result()
            partitions = zip(self.acked, counts, self.committed, strict=True)
            return all(len(acked) >= count and acked[count - 1] < end for acked, count, end in partitions)

        until("commits resume", has_passed, RECOVERY_S)

    def until_progress(self):
        """Waits until a record that is not yet produced has been committed on every partition."""
        self.until_committed([self.sent + 2] * PARTITIONS)

    def _produce(self):
        producer = Producer(self.cluster.config({"enable.idempotence": True}))
        while not self.stop_producing.wait(0.005):
            for partition in range(PARTITIONS):
                producer.produce(self.topic, b"%d" % self.sent, partition=partition, on_delivery=self._delivered)
            self.sent += 1
            producer.poll(0)
        assert producer.flush(RECOVERY_S) == 0
        assert [len(offsets) for offsets in self.acked] == [self.sent] * PARTITIONS

    def _delivered(self, error, message):
        assert error is None
        offsets = self.acked[message.partition()]
        assert int(message.value()) == len(offsets)
        offsets.append(message.offset())

    def _consume(self):
        settings = {"enable.auto.commit": False, "auto.offset.reset": "error"}
        with self.cluster.consumer(self.topic, settings) as consumer:
            # From this first commit on, a lost or invalid offset is an error.
            consumer.commit(offsets=[TopicPartition(self.topic, p, 0) for p in range(PARTITIONS)], asynchronous=False)
            consumer.subscribe([self.topic])
            while not self.stop_consuming.is_set():
                for message in consumer.consume(1000, 0.05):
                    self._received(message)
                self._commit(consumer)

    def _received(self, message):
        assert message.error() is None
        partition, number = message.partition(), int(message.value())
        offsets = self.read[partition]
        if number == len(offsets):
            offsets.append(message.offset())
        else:
            # A rebalance may repeat records, but not committed ones.
            assert offsets[number : number + 1] == [message.offset()], "a record was lost or duplicated"
            assert message.offset() >= self.committed[partition], "a committed offset was lost"

    def _commit(self, consumer):
        try:
            for each in consumer.commit(asynchronous=False):
                if each.error is None and each.offset >= 0:
                    self.committed[each.partition] = each.offset
        except KafkaException:
            # There is nothing new, or the coordinator is down. The test waits for a later commit.
            pass


@pytest.fixture
def load(make_folder):
    brokers = Brokers(make_folder, KafkaCluster)
    cluster = brokers()
    load = Load(cluster, cluster.create_stream("topic", PARTITIONS, durable=True))
    try:
        with health_agrees(cluster.client_env(), load.topic):
            yield load
    finally:
        load.stop_producing.set()
        load.stop_consuming.set()
        brokers.end()


@pytest.mark.slow
def test_failover_loses_no_write_and_no_committed_offset(load):
    cluster, pauses = load.cluster, []
    load.until_progress()
    for kill in range(KILLS):
        # Renews the deadline for hung tests, which 50 rounds would exceed.
        faulthandler.dump_traceback_later(4 * RECOVERY_S, exit=True)
        until("every replica is in sync", cluster.is_replicated, RECOVERY_S)
        broker, began = cluster.victim(load.topic, kill), time.monotonic()
        Broker.kill(broker)
        load.until_progress()
        pauses.append(time.monotonic() - began)
        broker.start()
    load.stop_producing.set()
    load.producer.result(RECOVERY_S)
    load.until_committed([load.sent] * PARTITIONS)
    load.stop_consuming.set()
    load.consumer.result(RECOVERY_S)
    assert load.read == load.acked

    stored = [[] for _ in range(PARTITIONS)]
    with cluster.consumer("unused", {"enable.auto.commit": False}) as consumer:
        consumer.assign([TopicPartition(load.topic, partition, 0) for partition in range(PARTITIONS)])
        for message in take(consumer, load.sent * PARTITIONS):
            stored[message.partition()].append((int(message.value()), message.offset()))
    assert stored == [list(enumerate(offsets)) for offsets in load.acked]
    print(f"{load.sent * PARTITIONS} records; seconds until commits resumed:", *(f"{s:.1f}" for s in sorted(pauses)))


def crc32c(data):
    crc = 0xFFFFFFFF
    for byte in data:
        crc ^= byte
        for _ in range(8):
            crc = crc >> 1 ^ 0x82F63B78 * (crc & 1)
    return crc ^ 0xFFFFFFFF


def send_numbered(cluster, broker, topic, sequence):
    """Sends one record of a fixed idempotent producer. Returns its offset, or `None` if the broker refuses it."""
    covered = struct.pack(">hiqqqhii", 0, 0, 1, 1, 7, 0, sequence, 1) + b"\x0e\0\0\0\1\2v\0"
    batch = struct.pack(">qiibI", 0, len(covered) + 9, -1, 2, crc32c(covered)) + covered
    name = struct.pack(">h", len(topic)) + topic.encode()
    request = struct.pack(">hhii", -1, -1, 5000, 1) + name + struct.pack(">iii", 1, 0, len(batch)) + batch
    host, port = broker.kafka_addr.split(":")
    context, plain = ssl.create_default_context(cafile=cluster.ca_file), f"\0{cluster.user}\0{cluster.token}".encode()
    with context.wrap_socket(socket.create_connection((host, int(port)), DEADLINE_S), server_hostname=host) as tls:
        call(tls, frame(17, 1, b"\0\5PLAIN"))
        call(tls, frame(36, 0, struct.pack(">i", len(plain)) + plain))
        error, offset = struct.unpack_from(">hq", call(tls, frame(0, 3, request)), 12 + len(name))
    return None if error else offset


@pytest.mark.slow
def test_a_new_leader_recognizes_the_retry_of_a_deleted_batch(make_folder):
    def offset_of(sequence, brokers):
        def acks():
            offsets = [send_numbered(cluster, broker, topic, sequence) for broker in brokers]
            return [offset for offset in offsets if offset is not None]

        return until("a leader acknowledges the batch", acks, RECOVERY_S)[0]

    with contextlib.ExitStack() as stack:
        brokers = Brokers(make_folder, KafkaCluster)
        stack.callback(brokers.end)
        cluster = brokers()
        topic = cluster.create_stream("topic", durable=True)
        offsets = [offset_of(sequence, cluster.members) for sequence in range(2)]
        manager = cluster.plane.mint([f"stream.manage:stream:{TENANT}/{NAMESPACE}/{topic}"])
        admin = AdminClient(cluster.config({"sasl.password": manager}))
        result(admin.delete_records([TopicPartition(topic, 0, -1)]))
        leader = cluster.victim(topic, 0)
        Broker.kill(leader)
        survivors = [broker for broker in cluster.members if broker is not leader]
        assert [offset_of(sequence, survivors) for sequence in range(2)] == offsets
