"""Three brokers lose partition leaders and group coordinators while Kafka clients produce, consume and commit."""

import faulthandler
import struct
import threading
import time

import pytest
from confluent_kafka import KafkaException, Producer, TopicPartition
from confluent_kafka.admin import AdminClient

from support.bare import BareCluster
from support.kafka_clients import result, take
from support.kafka_frames import call, crc32c, dial, frame, log_in
from support.processes import LONG
from support.waiting import DEADLINE_S, Job, until

KILLS = 50 if LONG else 3
PARTITIONS = 3
RECOVERY_S = 60


def victim(cluster, topic, kill):
    """The group's coordinator for odd kills, and a partition's leader for even ones."""
    admin = AdminClient(cluster.config())
    if kill % 2:
        found = result(admin.describe_consumer_groups([topic])).coordinator
    else:
        metadata = admin.list_topics(topic, DEADLINE_S)
        found = metadata.brokers[metadata.topics[topic].partitions[kill % PARTITIONS].leader]
    return next(broker for broker in cluster.brokers if broker.kafka_addr == f"{found.host}:{found.port}")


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
def cluster(tmp_path):
    with BareCluster(tmp_path, brokers=3, kafka=True, cores="0,1", fsync="on_commit") as started:
        yield started


@pytest.fixture
def load(cluster, watch_health):
    load = Load(cluster, cluster.create_stream("topic", PARTITIONS, durable=True))
    watch_health(cluster, load.topic)
    yield load
    load.stop_producing.set()
    load.stop_consuming.set()


@pytest.mark.slow
def test_failover_loses_no_write_and_no_committed_offset(load):
    cluster, pauses = load.cluster, []
    load.until_progress()
    for kill in range(KILLS):
        # Renews the deadline for hung tests, which 50 rounds would exceed.
        faulthandler.dump_traceback_later(4 * RECOVERY_S, exit=True)
        cluster.until_replicated(RECOVERY_S)
        broker, began = victim(cluster, load.topic, kill), time.monotonic()
        broker.kill()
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


def send_numbered(cluster, broker, topic, sequence):
    """Sends one record of a fixed idempotent producer. Returns its offset, or `None` if the broker refuses it."""
    covered = struct.pack(">hiqqqhii", 0, 0, 1, 1, 7, 0, sequence, 1) + b"\x0e\0\0\0\1\2v\0"
    batch = struct.pack(">qiibI", 0, len(covered) + 9, -1, 2, crc32c(covered)) + covered
    name = struct.pack(">h", len(topic)) + topic.encode()
    request = struct.pack(">hhii", -1, -1, 5000, 1) + name + struct.pack(">iii", 1, 0, len(batch)) + batch
    with dial(broker.kafka_addr, cluster.ca_file) as tls:
        log_in(tls, cluster.user, cluster.token)
        error, offset = struct.unpack_from(">hq", call(tls, frame(0, 3, request)), 12 + len(name))
    return None if error else offset


@pytest.mark.slow
def test_a_new_leader_recognizes_the_retry_of_a_deleted_batch(cluster):
    def offset_of(sequence, brokers):
        def acks():
            offsets = [send_numbered(cluster, broker, topic, sequence) for broker in brokers]
            return [offset for offset in offsets if offset is not None]

        return until("a leader acknowledges the batch", acks, RECOVERY_S)[0]

    topic = cluster.create_stream("topic", durable=True)
    offsets = [offset_of(sequence, cluster.brokers) for sequence in range(2)]
    admin = AdminClient(cluster.config())
    result(admin.delete_records([TopicPartition(topic, 0, -1)]))
    leader = victim(cluster, topic, 0)
    leader.kill()
    survivors = [broker for broker in cluster.brokers if broker is not leader]
    assert [offset_of(sequence, survivors) for sequence in range(2)] == offsets
