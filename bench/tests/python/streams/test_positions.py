"""Offsets without records neither invalidate a reader's position nor count as lag."""

import os

import pytest
from confluent_kafka import TopicPartition

from support.bare import NODES, BareCluster
from support.kafka_clients import take, values
from support.object_stores import Directory
from support.tiered import MIB, RECOVERY_S, Stream
from support.waiting import DEADLINE_S, until


@pytest.fixture(scope="module")
def cluster(make_folder):
    with BareCluster(make_folder("cluster"), brokers=3, store=Directory(make_folder("store"))) as started:
        started.run("placement pause")
        yield started


def publish(cluster, stream, count):
    cluster.run(f"pub {stream}", stdin="".join(f"{number}\n" for number in range(count)))


def change_leader(cluster, stream):
    """The new leader takes one offset."""
    cluster.until_replicated()
    target = NODES[NODES.index(cluster.leader(stream)) - 1]
    cluster.move_leader(stream, target)
    cluster.until_replicated()


def restart(cluster):
    assert cluster.stop() == 0
    cluster.start()
    cluster.until_replicated()


def consumed(cluster, stream, flags=""):
    """Creates a stream with ten records, which the Kafka group `k` and the native group `n` have read."""
    cluster.run(f"stream create {stream} --durable --replication-factor 3 {flags}")
    publish(cluster, stream, 10)
    cluster.run(f"group poll {stream} n --ack --count 10")
    cluster.commit_offset("k", stream, 10)
    return stream


def check_resumes(cluster, stream):
    """Every kind of reader gets the five records after position 10."""
    five = [str(number) for number in range(5)]
    with cluster.consumer("k", {"auto.offset.reset": "error", "enable.auto.commit": False}) as consumer:
        consumer.assign([TopicPartition(stream, 0)])
        assert [value.decode() for value in values(take(consumer, 5))] == five
        assert consumer.get_watermark_offsets(TopicPartition(stream, 0), DEADLINE_S)[0] == 10
    assert cluster.run(f"sub {stream} --from 10 --until-end").stdout.split() == five
    [group] = cluster.json(f"group describe {stream} n")
    assert (group["lag"], group.get("lost_records", 0)) == (5, 0)
    assert cluster.run(f"group poll {stream} n --ack --count 5").stdout.split() == five


def test_positions_survive_retention_and_trims_across_leader_changes(cluster):
    """One test, so that the streams share the waits and the restart."""
    limits = {"aged": "--retention-age", "aged-tier": "--tier-retention-age"}
    streams = [consumed(cluster, name, "--tier archive" * ("tier" in name)) for name in [*limits, "cut", "cut-tier"]]
    for stream in streams:
        change_leader(cluster, stream)
    for stream, flag in limits.items():
        cluster.run(f"stream set {stream} {flag} 1s --yes")
    # The leaders forget everything but what is on disk.
    restart(cluster)
    for stream, flag in limits.items():
        until(f"{stream} expires", lambda stream=stream: cluster.shard_stats(stream)["start"] >= 10, RECOVERY_S)
        cluster.run(f"stream set {stream} {flag} none")
        change_leader(cluster, stream)
    # Brokers apply the old limits until they next read the catalog, which they must do to hold a newer stream.
    cluster.run("stream create newer --durable --replication-factor 3")
    publish(cluster, "newer", 1)
    cluster.until_replicated()
    for stream in streams:
        publish(cluster, stream, 5)
    for stream in ["cut", "cut-tier"]:
        cluster.run(f"stream trim {stream} --before {cluster.shard_stats(stream)['tail'] - 5} --yes")
        change_leader(cluster, stream)
    for stream in streams:
        check_resumes(cluster, stream)


def test_earliest_does_not_pass_a_valid_position(cluster):
    stream = consumed(cluster, "earliest")
    change_leader(cluster, stream)
    publish(cluster, stream, 5)
    cluster.run(f"stream trim {stream} --before 10 --yes")
    check_resumes(cluster, stream)


def test_lag_and_losses_count_records(cluster):
    # With this consistency, a leader that replaces a dead one skips about a million offsets.
    stream = consumed(cluster, "lagging", "--consistency leader")
    publish(cluster, stream, 3)
    cluster.until_replicated()
    old = cluster.nodes[cluster.leader(stream)]
    old.kill()
    publish(cluster, stream, 4)
    old.start()
    assert cluster.shard_stats(stream)["tail"] > 100_000

    def top():
        load = cluster.plane.operate("GET", "cluster/load")
        return [group["lag"] for group in load["groups"] if group["stream"] == stream]

    for _ in range(2):
        assert {group["group"]: group["lag"] for group in cluster.json(f"group ls {stream}")} == {"k": 7, "n": 7}
        assert cluster.json(f"group describe {stream} n")[0]["lag"] == 7
        until("the control plane reports the lag", lambda: top() == [7])
        restart(cluster)
    cluster.run(f"stream trim {stream} --keep 1 --yes")
    [group] = cluster.json(f"group describe {stream} n")
    assert (group["lag"], group["lost_records"]) == (1, 6)


def test_a_hanging_store_does_not_delay_other_partitions(cluster):
    cold = Stream.create(cluster, "cold", "--tier archive --local-retention-bytes 1MiB --replication-factor 1")
    cold.offload(4 * MIB)
    cold.until_evicted()
    # Opening a FIFO blocks until somebody writes to it.
    first = cluster.store.root / next(iter(cold.objects()))
    saved = first.rename(first.with_suffix(".saved"))
    os.mkfifo(first)
    # One broker leads both, so that they share a fetch.
    cluster.run("stream create hot --durable --replication-factor 3")
    while cluster.leader("hot") != cluster.leader("cold"):
        change_leader(cluster, "hot")
    # A client that gives up on a request sooner than the broker gives up on the store.
    settings = {"enable.auto.commit": False, "socket.timeout.ms": 4_000, "error_cb": (errors := []).append}
    with cluster.consumer("unused", settings) as consumer:
        consumer.assign([TopicPartition("cold", 0, 0), TopicPartition("hot", 0, 0)])
        for _ in range(5):
            publish(cluster, "hot", 1)
            assert take(consumer, 1)[0].topic() == "hot"
        assert errors == []
        writer = os.open(first, os.O_RDWR)
        saved.rename(first)
        os.close(writer)
        assert values(take(consumer, 3)) == [payload.encode() for payload in cold.sent[0][:3]]
