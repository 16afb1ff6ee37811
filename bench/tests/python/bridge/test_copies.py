"""A bridged or restored stream keeps its source's records, settings and unfinished jobs."""

import contextlib
import json
import random
import time

import pytest
from confluent_kafka import TopicPartition

from support import jobs
from support.bridged import SMALL, WAIT_S, Bridge, in_region, lines, side
from support.kafka_clients import take
from support.object_stores import Directory
from support.waiting import Job, until

FLAGS, DAY_S = [*SMALL, "--retention-check-ms=100"], 86_400


@pytest.fixture(scope="module")
def plain(tmp_path_factory):
    with in_region(tmp_path_factory.mktemp("plain"), "eu", *FLAGS, f"--retention-seconds={7 * DAY_S}") as region:
        yield region


@pytest.fixture(scope="module")
def tiered(tmp_path_factory):
    directory = tmp_path_factory.mktemp("tiered")
    with in_region(directory, "eu", *FLAGS, f"--offload-dir={directory / 'store'}") as region:
        until("the store is known", lambda: region.json("store", "ls"))
        region.store = directory / "store"
        yield region


def fill(region, stream, count):
    """Publishes small records, whose origin headers double their size."""
    for first in range(0, count, 5_000):
        region.run("pub", stream, stdin=lines(f"{number:040}" for number in range(first, first + 5_000)))


def retention(region, stream):
    shown = region.json("stream", "show", stream)
    return shown["tier"]["retention"] if "tier" in shown else shown["effective_retention"]


def test_a_size_limit_removes_from_the_copy_only_what_the_source_has_removed(plain):
    plain.run("stream", "create", "sized", "--durable", "--retention-bytes=2MB")
    bridge = Bridge(plain, plain, [["sized", "sized-copy"]])
    with bridge.agent():
        for _ in range(3):
            fill(plain, "sized", 25_000)
            bridge.until_copied()
        until("both hold the same", lambda: len(plain.records("sized-copy")) == len(plain.records("sized")) < 75_000)
    (promoted,) = bridge.migrate()
    assert "--retention-bytes 2MB" in promoted["warnings"][0] and "origin headers" in promoted["warnings"][0]
    held = plain.json("stream", "stats", "sized-copy")["total"]["bytes"]
    assert held <= retention(plain, "sized-copy")["max_size_bytes"] < 2 * held
    plain.run("stream", "purge", "sized-copy", "--yes")
    assert bridge("verify")[0]["passed"], "what is removed after the promotion is no loss"


def test_a_copy_is_compressed_like_its_source_and_so_is_a_restored_stream(tiered):
    tiered.run("stream", "create", "packed", "--durable", "--compression=zstd")
    fill(tiered, "packed", 5_000)
    bridge = Bridge(tiered, tiered, [["packed", "packed-copy"]])
    with bridge.agent():
        bridge.until_copied()
        for stream in "packed", "packed-copy":
            total = tiered.json("stream", "stats", stream)["total"]
            assert total["bytes"] < total["uncompressed_bytes"] / 3, stream
        tiered.run("stream", "set", "packed", "--compression=lz4")
        until("the codec follows", lambda: tiered.json("stream", "show", "packed-copy")["compression"] == "lz4")
    assert bridge("verify")[0]["passed"]
    tiered.run("stream", "backup", "packed")
    tiered.run("stream", "restore", "packed", "--as=packed-again")
    assert tiered.json("stream", "show", "packed-again")["compression"] == "lz4"


def test_a_copy_is_compressed_if_the_producers_of_its_source_compress(plain):
    stream, event = "gzipped", b"an event that is much like the others " * 10
    plain.run("stream", "create", stream, "--durable")
    bridge = Bridge(plain, plain, [[stream, "shrunk"]])
    with bridge.agent():
        bridge.until_copied()
        plain.produce(stream, [b"%d" % number + event for number in range(5_000)], {"compression.type": "gzip"})
        bridge.until_copied()
    source, copied = (plain.json("stream", "stats", own)["total"] for own in [stream, "shrunk"])
    assert copied["records"] == 5_000 and copied["bytes"] < 2 * source["bytes"]
    assert bridge("verify")[0]["passed"]


def test_a_promotion_blames_origin_headers_only_for_what_they_add(plain):
    plain.run("stream", "create", "wide", "--durable", "--retention-bytes=1GB")
    plain.run("pub", "wide", stdin=lines(["x" * 10_000] * 150))
    bridge = Bridge(plain, plain, [["wide", "wide-copy"]]).copy()
    plain.run("stream", "set", "wide", "--retention-bytes=1400kB", "--yes")
    (warning,) = bridge("promote")[0]["warnings"]
    assert "a shard of the copy holds 1" in warning and "origin headers" not in warning


@pytest.fixture
def offloaded(tmp_path):
    """A region whose stream `copy` has the 100,000 records of `source`, most of them only in the store."""

    def is_offloaded():
        total = region.json("stream", "stats", "copy")["total"]
        return total.get("upload_lag_bytes") == 0 and total["bytes"] < 3_000_000

    with in_region(tmp_path, "eu", *FLAGS, f"--offload-dir={tmp_path / 'store'}", "--offload-after-ms=100") as region:
        until("the store is known", lambda: region.json("store", "ls"))
        limits = ["--retention-bytes=1MiB", "--tier-retention-bytes=6MB"]
        region.run("stream", "create", "source", "--durable", "--tier=default", *limits)
        fill(region, "source", 100_000)
        Bridge(region, region, [["source", "copy"]]).copy()
        until("most of the copy is only in the store", is_offloaded, WAIT_S)
        region.store = tmp_path / "store"
        yield region


@contextlib.contextmanager
def restarted_without_its_store(region):
    def have(field):
        return all(stats and field in stats["total"] for stats in map(region.stats_if_served, ["source", "copy"]))

    region.brokers[0].stop()
    with Directory(region.store).outage():
        region.brokers[0].start()
        until("the streams are served", lambda: have("bytes"), WAIT_S)
        yield
    until("the leaders have read the store", lambda: have("remote_bytes"), WAIT_S)


@pytest.mark.slow
def test_a_history_of_unknown_size_is_not_taken_for_an_empty_one(offloaded):
    failover = Bridge(offloaded, offloaded, [["source", "copy"]], source={"context": "gone"})
    with restarted_without_its_store(offloaded):
        (promoted,) = failover("promote")
        assert retention(offloaded, "copy")["max_size_bytes"] != 6_000_000, "that would delete copied records"
        assert "run the command again" in promoted["warnings"][0] and "its store" in promoted["warnings"][0]
        warning = offloaded.run("stream", "set", "source", "--retention-bytes=3MB", "--yes").stderr
        assert "no broker reported how much that is" in warning
        assert "not been able to read the store" in offloaded.run("stream", "stats", "copy", "-ojson").stderr
    assert "the size limit is raised" in failover("promote")[0]["warnings"][0]
    assert len(offloaded.records("copy")) == 100_000
    offloaded.refused("the streams are not compared", "bridge", "promote", failover.file, "--wait=0s")


@pytest.mark.slow
def test_a_promotion_without_the_store_hides_no_earlier_loss(offloaded):
    bridge = Bridge(offloaded, offloaded, [["source", "copy"]])
    offloaded.run("stream", "trim", "copy", "--before=5000", "--yes")
    with restarted_without_its_store(offloaded):
        Bridge(offloaded, offloaded, [["source", "copy"]], source={"context": "gone"})("promote")
        offloaded.refused("the streams are not compared", "bridge", "promote", bridge.file, "--wait=0s")
    offloaded.refused("5000 records of the source are missing", "bridge", "promote", bridge.file, "--wait=0s")


def test_a_delayed_job_keeps_its_due_time_when_it_is_copied_or_recovered(plain):
    def headers(stream):
        records = map(json.loads, plain.records(stream, "-o", "json"))
        return [{header["name"]: header["value"] for header in record["headers"]} for record in records]

    stream, published = "delayed", []
    plain.run("stream", "create", stream, "--durable")
    bridge = Bridge(plain, plain, [[stream, "due"]])
    for delay_s, cross in (1, Bridge.copy), (3_600, Bridge.migrate), (2, lambda bridge: bridge("recover")):
        began = time.time()
        plain.run("pub", stream, f"--delay={delay_s}s", stdin=f"{delay_s}\n")
        published.append((began + delay_s - 0.001, time.time() + delay_s + 0.001))
        cross(bridge)
    for (earliest, latest), own in zip(published, headers("due"), strict=True):
        assert "felix-delay" not in own and earliest <= int(own["felix-deliver-at"]) / 1000 <= latest
    assert plain.out("group", "poll", "due", "workers", "--ack", "--count=2", "--wait=60s").split()[0] == "1"


def test_later_changes_follow_and_a_promotion_needs_no_source_to_apply_them(plain, tiered):
    stream = plain.stream()
    bridge = Bridge(plain, tiered, [stream])
    with bridge.agent():
        bridge.until_copied()
        assert retention(tiered, stream)["max_age_seconds"] == 7 * DAY_S
        for age in 30 * DAY_S, DAY_S:
            limits = [f"--retention-age={age}s", "--retention-bytes=1GB", "--yes"]
            plain.run("stream", "set", stream, *limits, "--dedup-window=1h")
            until("the age follows", lambda age=age: retention(tiered, stream)["max_age_seconds"] == age)
    plain.run("stream", "set", stream, "--retention-age=2d")
    assert "current settings" in bridge("status")[0]["warnings"][0]
    assert Bridge(plain, tiered, [stream], source={"context": "gone"})("promote")[0]["warnings"] == []
    assert retention(tiered, stream) == {"max_age_seconds": DAY_S, "max_size_bytes": 10**9}
    assert tiered.json("stream", "show", stream)["dedup_window_seconds"] == 3_600
    tiered.run("stream", "set", stream, "--retention-age=1h", "--yes")
    bridge("promote")
    assert retention(tiered, stream)["max_age_seconds"] == 3_600


@pytest.mark.slow
def test_a_copy_without_saved_settings_is_raised_with_permission_and_never_lowered(plain):
    pairs = [["raised", "raised-copy"], ["archived", "archive"]]
    for stream, _ in pairs:
        plain.run("stream", "create", stream, "--durable", "--retention-age=1h", "--retention-bytes=1GB")
    audit = Bridge(plain, plain, pairs, settings=False).copy().audit
    for stream in "raised", "archive":
        plain.run("stream", "set", stream, "--retention-age=30d")
    actions = ["stream.publish:stream", "stream.subscribe:stream", "cache.read:cache", "cache.write:cache"]
    key = side(plain, *[f"{action}:main/default/*" for action in actions])
    limited = Bridge(plain, plain, pairs, audit_stream=audit, destination=key)
    with limited.agent():
        until("it warns", lambda: "settings are not copied" in str(limited("status")[0]["warnings"]), WAIT_S)
        plain.refused("cannot change `raised-copy`", "bridge", "promote", limited.file, "--wait=0s")
    raised, archived = Bridge(plain, plain, pairs, audit_stream=audit).migrate()
    assert raised["warnings"] == [] and "its own retention" in archived["warnings"][0]
    for _, stream in pairs:
        assert retention(plain, stream) == {"max_age_seconds": 30 * DAY_S, "max_size_bytes": 10**9}


def check_loss_is_reported(bridge, records):
    for command in ["status"], ["verify"], ["promote", "--wait=0s"]:
        bridge.home.refused(f"has lost {records} records", "bridge", *command, bridge.file)


def test_every_check_fails_while_only_the_source_holds_a_copied_record(plain):
    stream = plain.stream()
    plain.run("pub", stream, stdin=lines(range(9)))
    bridge = Bridge(plain, plain, [[stream, "trimmed"]])
    with bridge.agent():
        bridge.until_copied()
        plain.run("stream", "trim", "trimmed", "--before=4", "--yes")
        check_loss_is_reported(bridge, 4)
        assert bridge("status", check=False)[0]["state"] == "incomplete"
        plain.run("stream", "trim", stream, "--before=4", "--yes")
        assert bridge("verify")[0]["passed"]
        plain.run("stream", "purge", "trimmed", "--yes")
        until("it is saved", lambda: '"lost_records":6' in plain.out("cache", "get", "felix-bridge", "trimmed/state"))
    (promoted,) = Bridge(plain, plain, [[stream, "trimmed"]], source={"context": "gone"})("promote")
    assert (promoted["missing_records"], bridge("verify", check=False)[0]["lost_records"]) == (6, 6)
    plain.refused("has lost 6 records", "bridge", "recover", bridge.file)


@pytest.mark.slow
def test_a_gap_in_the_middle_of_a_copy_is_a_loss(plain, tiered):
    stream = plain.stream()
    bridge = Bridge(plain, tiered, [stream])
    with bridge.agent():
        for record in "before", "damaged", "after":
            plain.run("pub", stream, stdin=f"{record}\n")
            bridge.until_copied()
            tiered.run("stream", "backup", stream)
    for path in tiered.store.glob(f"backups/main/default/{stream}/**/*"):
        if path.is_file():
            path.write_bytes(path.read_bytes().replace(b"damaged", b"DAMAGED"))
    tiered.run("stream", "rm", stream, "--yes")
    tiered.run("stream", "restore", stream, "--name=latest", "--accept-gaps")
    bridge("resume", "--yes")
    check_loss_is_reported(bridge, 1)


def test_every_unfinished_job_survives_a_migration_a_failover_and_a_restore(plain, tiered):
    jobs.leave_unfinished(tiered, "jobs")
    Bridge(tiered, plain, ["jobs"]).migrate()
    jobs.check_unfinished(plain, "jobs")
    with Bridge(tiered, plain, [["jobs", "standby"]]).agent():
        until("the job arrives", lambda: "new" in plain.out("sub", "standby", "--last=1", "--until-end", check=False))
        until("the group follows", lambda: "workers" in plain.out("group", "ls", "standby"), WAIT_S)
    Bridge(tiered, plain, [["jobs", "standby"]], source={"context": "gone"})("promote")
    jobs.check_unfinished(plain, "standby")
    tiered.run("stream", "backup", "jobs")
    tiered.run("stream", "restore", "jobs", "--as=restored")
    jobs.check_unfinished(tiered, "restored")


@pytest.mark.slow
def test_failing_back_restores_the_tier_and_compaction(plain, tiered):
    def settings(stream):
        shown = tiered.json("stream", "show", stream)
        tier = shown.get("tier", {"stopped": True})
        return shown["retention"], shown.get("cleanup"), tier.get("stopped") or (tier["store"], tier["retention"])

    streams = ["history", "table"]
    tiered.run("stream", "create", "history", "--durable", "--retention-bytes=1MB", "--tier-retention-age=365d")
    tiered.run("stream", "create", "table", "--compact")
    tiered.run("pub", "table", "--key=k", stdin="old\nnew\n")
    away = Bridge(tiered, plain, streams).copy()
    tiered.run("stream", "set", "table", "--compact-max-lag=200ms")
    before = list(map(settings, streams))
    assert "whole history on disk" in away.migrate()[0]["warnings"][0]
    until("the copy is compacted", lambda: plain.records("table") == ["new"], WAIT_S)
    away("verify")
    for stream in streams:
        tiered.run("stream", "rm", stream, "--yes")
    assert [report["warnings"] for report in Bridge(plain, tiered, streams).migrate()] == [[], []]
    assert list(map(settings, streams)) == before and tiered.records("table") == ["new"]


@pytest.mark.slow
@pytest.mark.parametrize("removal", ["set copy --compact-min-lag=0s --compact-max-lag=200ms --yes", "purge copy --yes"])
def test_verify_passes_while_a_promoted_copy_removes_records(tmp_path, removal):
    expired, choose = [], random.Random(1)

    def is_removed():
        # The commands must not run in step, so that some are between two reads when the records disappear.
        time.sleep(choose.uniform(0, 0.5))
        (report,) = bridge("verify")
        assert report["abandoned_transfers"] <= abandoned, report
        expired.append(report["expired_transfers"])
        return report["records"] <= 1

    # With segments of the default size, compaction removes many transfers at once.
    with in_region(tmp_path, "eu", "--retention-check-ms=100") as region:
        region.run("stream", "create", "table", "--compact", "--compact-min-lag=1h")
        region.run("pub", "table", "--key=k", stdin=lines(["x" * 100] * 60_000))
        bridge = Bridge(region, region, [["table", "copy"]])
        bridge.migrate()
        abandoned = bridge("verify")[0]["abandoned_transfers"]
        loops = [Job(lambda: until("the records are removed", is_removed, WAIT_S)) for _ in range(6)]
        until("the commands are running", lambda: len(expired) >= len(loops), WAIT_S)
        region.run("stream", *removal.split())
        for loop in loops:
            loop.result(WAIT_S)
    assert expired[0] == 0 < expired[-1]


def test_recover_publishes_each_missing_record_once_with_its_metadata(plain, tiered):
    def recover():
        counts = ["recovered_records", "duplicate_records", "superseded_records"]
        return [[report[count] for count in counts] for report in bridge("recover")]

    plain.run("stream", "create", "late", "--durable", "--shards=2")
    plain.run("stream", "create", "prices", "--compact")
    bridge = Bridge(plain, tiered, ["late", "prices"]).copy()
    sent = {"key": b"k", "value": b"\xff\n", "headers": [("h", b"1")], "timestamp": 1_000}
    plain.produce("late", [sent | {"partition": shard} for shard in (0, 1)])
    plain.run("pub", "prices", "--key-column=1", stdin="tea\t1\ncoffee\t1\n")
    plain.refused("not promoted", "bridge", "recover", bridge.file)
    bridge("promote")
    for region in plain, tiered:
        region.run("pub", "late", "--id=7", stdin="resent\n")
    tiered.run("pub", "prices", "--key-column=1", stdin="tea\t2\n")
    # The state of a command that was killed after it had sent its records.
    interrupted = json.loads(tiered.out("cache", "get", "felix-bridge", "late/state")) | {"recovering_from": [0, 0]}
    assert recover() == [[2, 1, 0], [1, 0, 1]]
    tiered.run("cache", "put", "felix-bridge", "late/state", json.dumps(interrupted))
    assert recover() == [[0, 3, 0], [0, 0, 0]]
    assert tiered.records("prices") == ["tea\t2", "coffee\t1"]
    with tiered.consumer("readers") as consumer:
        consumer.assign([TopicPartition("late", shard, 0) for shard in (0, 1)])
        records = [record for record in take(consumer, 3) if record.key() == b"k"]
    found = [(record.partition(), record.value(), record.headers()[0], record.timestamp()[1]) for record in records]
    assert sorted(found) == [(shard, b"\xff\n", ("h", b"1"), 1_000) for shard in (0, 1)]
    assert [report["missing_records"] for report in bridge("promote", "--wait=0s")] == [0, 0]
    assert bridge.trail("recovery") and bridge("verify")[0]["passed"]
