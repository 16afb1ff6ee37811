"""Compacted streams on three brokers, for Kafka clients and the CLI."""

import contextlib
import json
import pathlib
import random

import pytest
from confluent_kafka import KafkaError, KafkaException, TopicPartition
from confluent_kafka.admin import AdminClient, ConfigResource, NewPartitions, NewTopic

from support.cluster import WAIT_S, Cluster
from support.kafka_clients import fails_with, result, take
from support.waiting import DEADLINE_S, until

SOON = ["--compact", "--compact-max-lag=200ms", "--tombstone-retention=200ms"]


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    directory = tmp_path_factory.mktemp("compaction")
    with Cluster(directory, brokers=3, kafka=True, store=True, ctrl_flags=["--kafka-admin"]) as cluster:
        yield cluster


def records(cluster, stream):
    """The offset, key and value of each record, or `None` while the stream cannot be read."""
    done = cluster.run("sub", stream, "--from=earliest", "--until-end", "--output=json", check=False)
    lines = map(json.loads, done.stdout.splitlines())
    found = [(own["offset"], own.get("key"), None if own.get("null") else own["payload"]) for own in lines]
    return None if done.returncode else found


def write(cluster, stream, updates):
    """Produces pairs of a key and a value, and returns them as `records` does."""
    sent = [{"key": key, "value": value} for key, value in updates]
    offsets = cluster.produce(stream, sent, {"enable.idempotence": True})
    return [(offset, *update) for offset, update in zip(offsets, updates, strict=True)]


def latest(written):
    return sorted({record[1]: record for record in written}.values())


def until_compacted(cluster, stream, written):
    live = [record for record in latest(written) if record[2] is not None]
    until(f"{stream} holds only its live keys", lambda: records(cluster, stream) == live, WAIT_S)
    return live


def manifests(cluster, stream):
    for path in cluster.paths():
        if f"/{stream}/" in path and path.endswith(".json"):
            # A newer version may have replaced it.
            with contextlib.suppress(FileNotFoundError):
                yield pathlib.Path(path).read_bytes()


def test_a_topic_keeps_the_latest_record_of_each_key_and_then_drops_its_tombstones(cluster):
    admin, rng = AdminClient(cluster.config()), random.Random(1)
    config = {"cleanup.policy": "compact", "max.compaction.lag.ms": 200, "retention.ms": 1}
    result(admin.create_topics([NewTopic("prices", 1, config=config)]))
    updates = [(f"k{rng.randrange(300)}", None if rng.random() < 0.2 else f"{n:0500}") for n in range(8_000)]
    written = write(cluster, "prices", [*updates, ("last", "v")])
    until("only the latest records remain", lambda: records(cluster, "prices") == latest(written), WAIT_S)

    cluster.alter_topic("prices", {"delete.retention.ms": "1"})
    live = until_compacted(cluster, "prices", written)
    configs = result(admin.describe_configs([ConfigResource("topic", "prices")]))
    assert (configs["cleanup.policy"].value, configs["delete.retention.ms"].value) == ("compact", "1")
    with cluster.consumer("readers") as consumer:
        consumer.subscribe(["prices"])
        assert [(own.offset(), own.key().decode(), own.value().decode()) for own in take(consumer, len(live))] == live
        assert consumer.get_watermark_offsets(TopicPartition("prices", 0), DEADLINE_S)[1] == live[-1][0] + 1
    assert cluster.json("stream", "stats", "prices")["total"]["records"] == len(live)
    with fails_with(KafkaError.INVALID_RECORD):
        cluster.produce("prices", [b"no key"])


def test_the_first_producer_decides_the_shard_of_every_key(cluster):
    keys = [f"{'k' * (number % 5)}{number}" for number in range(40)]

    def kafka(partitioner, **arguments):
        def produce(stream):
            sent = [{"key": key, "value": "v", **arguments} for key in keys]
            with contextlib.suppress(KafkaException):
                return cluster.produce(stream, sent, {"partitioner": partitioner})
            return None

        return produce

    def native(stream):
        lines = "".join(f"{key}\tignored\n" for key in keys)
        done = cluster.run("pub", stream, "--key-column=1", "--null", stdin=lines, check=False)
        assert done.returncode == 0 or "--partitioner" in done.stderr, done.stderr
        return done.returncode == 0

    def places(stream):
        lines = cluster.records(stream, "--output=json")
        return {(own["key"], own["shard"]) for own in map(json.loads, lines)}

    hashed = {"murmur2": "murmur2_random", "crc32": "consistent_random", "fnv1a": "fnv1a_random"}
    producers = {"felix": native} | {name: kafka(partitioner) for name, partitioner in hashed.items()}
    explicit = kafka("consistent_random", partition=1)
    for name, first in producers.items():
        cluster.run("stream", "create", name, "--compact", "--shards=4")
        assert first(name)
        # A change of other settings keeps the decision.
        cluster.run("stream", "set", name, "--compact-min-lag=1h")
        assert cluster.json("stream", "show", name)["cleanup"]["partitioners"] == [name]
        assert [other for other, produce in producers.items() if produce(name)] == [name]
        assert not explicit(name)
        assert len(places(name)) == len(keys)

    admin = AdminClient(cluster.config())
    with fails_with(KafkaError.INVALID_PARTITIONS):
        result(admin.create_partitions([NewPartitions("crc32", 5)]))
    cluster.run("stream", "set", "felix", "--partitioner=any")
    cluster.run("stream", "create", "counts-changelog", "--compact", "--shards=4")
    assert explicit("felix") and explicit("counts-changelog")


def test_a_group_finishes_a_stream_whose_claimed_records_are_compacted_away(cluster):
    cluster.run("stream", "create", "jobs", "--compact")
    written = write(cluster, "jobs", [(f"k{number % 5}", str(number)) for number in range(3_000)])
    cluster.run("group", "create", "jobs", "workers")
    cluster.run("group", "poll", "jobs", "workers", "--max=3", "--visibility=1s")
    assert "even if it is delayed" not in cluster.run("stream", "set", "jobs", *SOON, "--yes").stderr
    # Repeating a setting is not an error.
    cluster.run("stream", "set", "jobs", SOON[1])
    live = until_compacted(cluster, "jobs", written)
    polled = cluster.run("group", "poll", "jobs", "workers", "--ack", "--count=5").stdout
    assert [line.split()[-1] for line in polled.splitlines()] == [value for _, _, value in live]

    def is_finished():
        cluster.run("group", "poll", "jobs", "workers", "--ack", "--until-empty")
        return [own["lag"] for own in cluster.json("group", "ls", "jobs")] == [0]

    until("the group has no lag", is_finished)


def test_what_compaction_cannot_honor_is_refused(cluster):
    cluster.run("stream", "create", "table", "--compact")
    cluster.run("stream", "create", "tiered", "--durable", "--tier=default")
    cluster.run("stream", "create", "memory", "--memory")
    for command, reason in [
        ("stream create both --compact --tier=default", "tier"),
        ("stream set table --tier=default", "tier"),
        ("stream set tiered --compact --yes", "tier"),
        ("stream set memory --compact --yes", "durable"),
        ("stream set table --shards=2", "--accept-state-loss"),
        ("stream create lagging --durable --compact-min-lag=1h", "--compact"),
        ("stream set table --tombstone-retention=5", "unit"),
    ]:
        cluster.refused(reason, command)
    assert "key" in cluster.run("pub", "table", stdin="value\n", check=False).stderr
    assert "compacted" in cluster.run("pub", "table", "--key=k", "--delay=1h", stdin="value\n", check=False).stderr
    assert records(cluster, "table") == []


def test_turning_compaction_on_warns_and_keeps_the_retention_limit(cluster):
    cluster.run("stream", "create", "events", "--durable", "--retention-age=7d")
    # The brokers give every durable stream the default tier, which must end first.
    until("the stream has a history", lambda: (cluster.json("stream", "info", "events").get("tier") or {}).get("id"))
    compact = ["stream", "set", "events", "--compact"]
    assert "abandon-history --stop" in cluster.run(*compact, "--yes", check=False).stderr
    cluster.run("stream", "abandon-history", "events", "--stop", "--yes")
    assert cluster.run(*compact, check=False).returncode == 2
    assert "permanently remove" in cluster.run(*compact, "--yes").stderr
    assert "compact,7d" in cluster.run("stream", "ls").stdout


def test_turning_compaction_off_sets_no_retention_limit(cluster):
    cluster.run("stream", "create", "former", "--compact")
    cluster.run("stream", "set", "former", "--no-compact")
    found = cluster.topic_configs("former")
    configs = [found[name].value for name in ("cleanup.policy", "retention.bytes", "retention.ms")]
    assert configs == ["delete", "-1", "-1"]


@pytest.mark.slow
def test_a_replica_that_was_down_brings_no_deleted_key_back(cluster):
    cluster.run("stream", "create", "users", *SOON)
    written = write(cluster, "users", [(f"k{number}", "old") for number in range(100)])
    until_compacted(cluster, "users", written)
    name = cluster.followers("users")[0]
    cluster.nodes[name].kill()
    deletes = [(f"k{number}", None) for number in range(50)]
    written += write(cluster, "users", deletes + [(f"k{50 + n % 50}", f"{n:01000}") for n in range(5_000)])
    until("the tombstones wait for the replica", lambda: records(cluster, "users") == latest(written), WAIT_S)
    cluster.nodes[name].spawn().wait()
    live = until_compacted(cluster, "users", written)
    until("every replica is in sync", lambda: cluster.health()["healthy"], WAIT_S)
    cluster.move_leader("users", name)
    assert until_compacted(cluster, "users", written) == live


@pytest.mark.slow
def test_health_reports_a_compaction_that_keeps_failing(cluster):
    cluster.run("stream", "create", "stuck", "--compact")
    written = write(cluster, "stuck", [(f"k{number % 5}", str(number)) for number in range(100)])
    obstacles = [log / "compacting.tmp" for log in cluster.files.glob("*/log/shards/*")]
    for path in obstacles:
        until("no pass is writing", lambda path=path: not path.exists())
        path.mkdir()
    cluster.run("stream", "set", "stuck", *SOON, "--yes")
    until("health reports it", lambda: "compaction_failing" in cluster.findings(), WAIT_S)
    assert "failed" not in cluster.run("shard", "ls", "--name=stuck").stdout
    written += write(cluster, "stuck", [("k0", "still writable")])
    for path in obstacles:
        path.rmdir()
    until_compacted(cluster, "stuck", written)
    until("the finding ends", lambda: "compaction_failing" not in cluster.findings(), WAIT_S)


def test_a_backup_of_a_compacted_stream_restores_its_table(cluster):
    cluster.run("stream", "create", "saved", *SOON)
    written = []
    for round_number in range(2):
        written += write(cluster, "saved", [(f"k{n % (40 - round_number)}", f"{n:0100}") for n in range(2_000)])
        until_compacted(cluster, "saved", written)
        cluster.run("stream", "backup", "saved")
    cluster.run("stream", "restore", "saved", "--as=copy")
    assert latest(until("the copy is served", lambda: records(cluster, "copy"))) == latest(written)


def test_a_restored_stream_is_compacted_and_its_deleted_keys_stay_deleted(cluster):
    cluster.run("stream", "create", "original", *SOON)
    written = write(cluster, "original", [("kept", "old"), ("deleted", "secret"), ("changed", "old")])
    cluster.run("stream", "backup", "original")
    backup = {path: pathlib.Path(path).read_bytes() for path in cluster.paths() if "/original/" in path}
    assert "warning" not in cluster.run("stream", "restore", "original", "--as=restored").stderr
    original, copy = (cluster.json("stream", "show", name) for name in ["original", "restored"])
    assert (copy["cleanup"], copy["retention"]) == (original["cleanup"], original["retention"])

    for updates in [[("deleted", None)], []]:
        updates += [("changed", str(number)) for number in range(500)]
        written += write(cluster, "restored", updates)
        expected = until_compacted(cluster, "restored", written)
    stats = cluster.json("stream", "stats", "restored")["total"]
    assert (stats["records"], stats["upload_lag_bytes"]) == (2, 0)
    objects = [path for path in cluster.paths() if "/restored/" in path and path.endswith(".batches")]
    assert objects and not any(b"secret" in pathlib.Path(path).read_bytes() for path in objects)
    assert {path: pathlib.Path(path).read_bytes() for path in backup} == backup
    assert any(b"secret" in body for body in backup.values())
    node = cluster.nodes[cluster.leader("restored")]
    node.kill()
    assert until("a failover", lambda: records(cluster, "restored"), WAIT_S) == expected
    node.start()
    cluster.until_findings()

    cluster.run("stream", "backup", "restored")
    cluster.run("stream", "restore", "restored", "--as=restored-twice")
    assert latest(until("it is served", lambda: records(cluster, "restored-twice"))) == latest(expected)
    cluster.run("stream", "set", "restored", "--retention-age=1s", "--yes")
    until("restored and new records expire", lambda: records(cluster, "restored") == [], WAIT_S)


def test_tombstones_stay_on_every_replica_while_the_store_has_the_deleted_values(cluster):
    cluster.run("stream", "create", "guarded", *SOON)
    written = write(cluster, "guarded", [("deleted", "old"), ("kept", "old")])
    cluster.run("stream", "backup", "guarded")
    cluster.run("stream", "restore", "guarded", "--as=guarded-copy")
    # After the first pass, the next one fails only in its last step.
    until("the first pass", lambda: any(b'"cleaned"' in body for body in manifests(cluster, "guarded-copy")), WAIT_S)
    (stored,) = (pathlib.Path(own) for own in cluster.paths() if "/guarded-copy/" in own and own.endswith(".batches"))
    hidden = stored.rename(cluster.files / "hidden")
    # The next leader has not cached the object.
    node = cluster.nodes[cluster.leader("guarded-copy")]
    node.kill()
    node.start()
    updates = [("deleted", None), ("last", "old"), ("last", "new")]
    written += write(cluster, "guarded-copy", updates)
    until("the pass fails", lambda: "tier_damaged" in cluster.findings(), WAIT_S)
    # The same tombstone expires in the original meanwhile.
    write(cluster, "guarded", updates)
    until("a tombstone expires", lambda: len(records(cluster, "guarded") or []) == 2, WAIT_S)
    hidden.rename(stored)
    until_compacted(cluster, "guarded-copy", written)
    cluster.until_findings()


def test_superseded_records_in_a_backup_do_not_count_towards_the_size_limit(cluster):
    cluster.run("stream", "create", "limited", *SOON, "--retention-bytes=3MiB")
    written = write(cluster, "limited", [("cold", "kept")])
    # Retention removes whole objects, so the backup must exceed the limit by more than 4 MiB.
    for _ in range(9):
        written += write(cluster, "limited", [("hot", "v" * 900_000)])
        until_compacted(cluster, "limited", written)
        cluster.run("stream", "backup", "limited")
    cluster.run("stream", "restore", "limited", "--as=limited-copy", "--keep-retention")
    # This gives retention the time of a compaction pass.
    newest = write(cluster, "limited-copy", [("new", "superseded"), ("new", "kept")])
    until("a pass", lambda: newest[0] not in (records(cluster, "limited-copy") or newest), WAIT_S)
    assert latest(records(cluster, "limited-copy")) == latest(written + newest)
