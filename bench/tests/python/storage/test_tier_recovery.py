"""What brokers do when a history, a backup or a log is changed from outside, and the commands that recover from it."""

import json
import re
import shutil
import subprocess

import pytest

from support.bare import BareCluster
from support.catalogs import NUMBERS, beside
from support.clouds import MockS3
from support.cluster import NAMES, Cluster
from support.kafka_frames import crc32c
from support.object_stores import Directory
from support.processes import program
from support.tiered import CONFLICT, MIB, RECOVERY_S, Stream, first_warning
from support.waiting import until

USAGE = 2


def with_store(make_folder, **options):
    return BareCluster(make_folder("broker"), store=Directory(make_folder("store") / "store"), **options)


@pytest.fixture(scope="module")
def broker(make_folder):
    with with_store(make_folder) as started:
        yield started


def flip(store, path):
    body = bytearray(store.get(path))
    body[len(body) // 2] ^= 1
    store.put(path, body)


def commit_as_another_cluster(stream, manifest):
    """Makes `manifest` the next version of the stream's history."""
    (known,) = stream.manifests()
    line = json.dumps(manifest | {"source": known["source"], "version": known["version"] + 1}).encode()
    path = f"streams/{stream.broker.user}/{stream.name}/{known['source']}/0/manifest/{known['version'] + 1:020}.json"
    stream.broker.store.put(f"{path}#", b"%s\n%08x\n" % (line, crc32c(line)))
    (stream.broker.store.root / f"{path}#").rename(stream.broker.store.root / path)


def abandon_as_advised(stream, code):
    """Runs the command that health names. The stream must keep its local records, and offload again."""
    command = re.search(r"`felix (stream abandon-history [^`]+)`", stream.until_problem(code))[1]
    assert stream.broker.run(command, check=False).returncode == USAGE
    done = stream.broker.run(f"{command} --yes -o json")
    assert re.search(r"about \d+ of \d+ record|number unknown: ", done.stderr)
    abandoned = json.loads(done.stdout)["abandoned"]
    stream.until_no_problem()
    stream.until_uploaded()
    (records,) = stream.read()
    assert records == list(enumerate(stream.sent[0]))[records[0][0] :]
    return records[0][0], abandoned


def test_a_history_that_another_cluster_has_extended_replaces_no_record(broker):
    stream = Stream.create(broker, "forked")
    stream.offload(3 * MIB)
    stream.until_evicted()
    broker.run("stream restore forked --as drill")
    drill = Stream(broker, "drill", stream.sent)
    drill.offload(100)
    directory = (broker.store.root / next(iter(stream.objects()))).parent
    for path in drill.objects():
        shutil.copy(broker.store.root / path, directory)
    commit_as_another_cluster(stream, *drill.manifests())
    shared = len(stream.sent[0])

    stream.publish(3 * MIB)
    assert "other records" in stream.until_problem("tier_conflict")
    stored = stream.objects(suffix="")
    stream.check()
    broker.restart()
    stream.check()

    start, abandoned = abandon_as_advised(stream, "tier_conflict")
    assert 0 < start <= shared and stored.items() < stream.objects(suffix="").items()
    broker.run(f"stream restore forked --name {abandoned} --as old")
    Stream(broker, "old", drill.sent).check()
    broker.run("stream rm forked --yes")
    until("only the new history is deleted", lambda: stream.objects(suffix="") == stored, RECOVERY_S)


def test_a_purge_by_another_cluster_removes_no_local_record(broker):
    stream = Stream.create(broker, "purged")
    stream.offload(MIB // 8)
    (known,) = stream.manifests()
    commit_as_another_cluster(stream, known | {"start": known["end"], "extents": [], "last": None})
    stream.publish(100)
    assert f"--before {known['end']}" in stream.until_problem("tier_conflict")
    stream.check()
    broker.run(f"stream trim purged --before {known['end']} --yes")
    stream.until_no_problem()


def test_a_read_only_history_stays_as_it_was_found_until_the_catalog_is_confirmed(tmp_path):
    with Cluster(tmp_path, store=True) as live:
        (node,) = live.brokers
        for stream in ["moved", "idle"]:
            live.run("stream", "create", stream, "--durable", "--tier=default")
            live.run("pub", stream, stdin=NUMBERS)
            live.until_uploaded(stream)
        live.run("stream", "backup", "idle")
        live.run("cluster", "backup", tmp_path / "catalog")
        [volume] = [json.loads(path.read_text())["id"] for path in (live.files / "broker").rglob("volume.json")]

        with beside(live, tmp_path / "copy", tmp_path / "catalog") as copy:
            copy.start(1).run("node", "deregister", NAMES[0], "--yes")
            own = copy.node(NAMES[0], f"--accept-lost-volume={volume}").start()
            for stream in ["moved", "idle"]:
                copy.run("pub", stream, stdin="copy\n")
            live.run("pub", "moved", stdin="live\n" * 5)
            live.until_uploaded("moved")
            node.stop()
            before, trim = live.objects(), ["stream", "trim", "idle", "--before=5", "--yes"]
            assert "read-only" in copy.run(*trim, check=False).stderr
            assert copy.run("stream", "abandon-history", "idle", "--yes", check=False).returncode == CONFLICT
            copy.run("stream", "backup", "idle", "--verify")
            own.stop()
            own.start()
            assert (copy.replay("moved"), live.objects()) == (NUMBERS + "copy\n", before)

            copy.run("cluster", "recovery", "confirm", "--yes")
            assert copy.until_findings("tier_conflict")["tier_conflict"]["subject"].endswith("/moved")
            copy.until_uploaded("idle")
            assert [copy.replay(stream) for stream in ["moved", "idle"]] == [NUMBERS + "copy\n"] * 2
            copy.run(*trim)


def test_a_stream_that_abandons_a_lost_history_offloads_trims_and_backs_up_again(broker):
    stream = Stream.create(broker, "lost")
    stream.offload(3 * MIB)
    stream.until_evicted()
    uploaded = len(stream.sent[0])
    shutil.rmtree(broker.store.root / f"streams/{broker.user}/lost")
    # The stream is idle, and nobody reads it.
    stream.until_problem("tier_lost")
    assert str(broker.store.root) not in broker.json("stream show lost")["tier_problem"]["message"]
    stream.publish(2 * MIB)

    start, _ = abandon_as_advised(stream, "tier_lost")
    assert 0 < start < uploaded
    stream.until_evicted()
    broker.run(f"stream trim lost --before {uploaded} --yes")
    broker.run("stream backup lost")
    broker.run("stream restore lost --as found")
    assert Stream(broker, "found", [[]]).read() == [list(enumerate(stream.sent[0]))[uploaded:]]


def test_a_damaged_backup_is_verified_restored_around_its_gap_and_repaired(broker):
    stream = Stream.create(broker, "saved", "")
    for _ in range(3):
        stream.publish(MIB // 16)
        broker.run("stream backup saved --store archive")
    backup, restore = "stream backup saved --store archive", "stream restore saved --store archive"
    assert broker.json(f"{backup} --verify")["sound"]
    extent, (records,) = stream.manifests("backups")[0]["extents"][1], stream.check()
    gap = {"shard": 0, "start": extent["base"], "end": extent["end"]}
    flip(broker.store, list(stream.objects("backups"))[1])

    verified = broker.run(f"{backup} --verify -o json", check=False)
    (damage,) = json.loads(verified.stdout)["damage"]
    assert verified.returncode == CONFLICT and gap.items() < damage.items() and extent["name"] in damage["problem"]
    broker.refused("--accept-gaps", f"{restore} --as part", status=CONFLICT)
    assert broker.json(f"{restore} --as part --accept-gaps")["gaps"] == [gap]
    sound = records[: gap["start"]] + records[gap["end"] :]
    part = Stream(broker, "part", [[]])
    assert part.read() == [sound]
    assert part.consume("workers", len(sound)) == [payload for _, payload in sound]

    flip(broker.store, [path for path in stream.objects("backups", ".json") if "/manifest/" in path][-1])
    assert [damage["repaired"] for damage in broker.json(f"{backup} --repair")["damage"]] == [True, True]
    assert broker.json(f"{backup} --verify")["damage"] == []
    until("it counts", lambda: f"up to {len(records)} record" in broker.run(f"{backup} --delete", check=False).stderr)
    partial = next(iter(stream.objects("backups"))) + "#1"
    broker.store.put(partial, b"left by a killed writer")
    broker.run(backup)
    stream.until_tidy("backups")
    assert broker.store.get(partial) is None
    broker.run(f"{restore} --as whole")
    Stream(broker, "whole", stream.sent).check()


def test_a_corrupt_descriptor_blocks_no_other_backup(broker):
    stream = Stream.create(broker, "daily", "")
    stream.publish(100)
    for name in ["mon", "tue"]:
        broker.run(f"stream backup daily --store archive --name {name}")
    flip(broker.store, f"backups/{broker.user}/daily/mon/backup.json")
    listed = broker.json("stream backups daily --store archive")
    assert {backup["name"]: bool(backup["problem"]) for backup in listed} == {"mon": True, "tue": False}
    broker.run("stream restore daily --store archive --name tue --as tue")
    failed = broker.run("stream restore daily --store archive --name mon --as mon", check=False)
    assert failed.returncode == CONFLICT
    broker.run(re.search(r"`felix (stream backup [^`]+)`", failed.stderr)[1] + " --store archive")
    broker.run("stream backup daily --store archive --name mon --verify")


@pytest.mark.parametrize("flags", ["--retention-age 30d", "--tier archive --retention-age 30d"])
def test_a_restore_keeps_the_retention_unless_it_is_told_to_lift_it(broker, flags):
    name = f"limited{len(flags)}"
    Stream.create(broker, name, flags).publish(100)
    broker.run(f"stream backup {name} --store archive")
    restore = f"stream restore {name} --store archive --as {name}"
    lifted = broker.run(f"{restore}-set --lift-retention").stderr
    broker.run(re.search(r"run `felix (stream set [^`]+)`", lifted)[1] + " --yes")
    assert "lifted" not in broker.run(f"{restore}-kept").stderr
    for copy in ["set", "kept"]:
        assert broker.json(f"stream show {name}-{copy}")["tier"]["retention"]["max_age_seconds"] == 30 * 86_400


def test_a_cluster_does_not_silently_restore_extend_or_delete_the_backup_of_another(make_folder, broker):
    first = Stream.create(broker, "shared", "")
    first.publish(100)
    maker = broker.json("stream backup shared --store archive").get("cluster")
    stored = first.objects("backups", "")
    with BareCluster(make_folder("broker"), store=broker.store) as second:
        backup = "stream backup shared --store archive"
        second.refused(f"--made-by {maker}", f"{backup} --delete --yes", status=CONFLICT)
        assert f"{maker}(other)" in second.run("stream backups shared --store archive").stdout
        assert f"another cluster, {maker}" in second.run("stream restore shared --store archive --as copy").stderr

        Stream.create(second, "shared", "", shards=2).publish(100)
        second.refused(maker, backup, status=CONFLICT)
        assert first.objects("backups", "") == stored
        second.run(f"{backup} --name own")
        assert second.run("stream restore shared --store archive --as other", check=False).returncode == USAGE
        second.run(f"{backup} --delete --made-by {maker} --yes")
    assert [backup["name"] for backup in broker.json("stream backups shared --store archive")] == ["own"]


def test_health_names_the_segment_and_the_repair_that_let_offloading_continue(broker):
    before = set(broker.directory.glob("data/log/shards/*"))
    stream = Stream.create(broker, "rotten", "")
    stream.publish(3 * MIB)
    broker.stop()
    logs = set(broker.directory.glob("data/log/shards/*")) - before
    segment = max((sorted(log.glob("*.seg")) for log in logs), key=len)[0]
    flip(Directory(segment.parent), segment.name)
    broker.start()
    broker.run("stream set rotten --tier archive --local-retention-bytes 1MiB")
    finding = stream.until_problem("offload_blocked")
    assert f"{segment.parent.name}/{segment.name}" in finding and "felix-broker repair log" in finding

    broker.stop()
    repair = [program("felix-broker"), "repair", "log", broker.directory / "data/log", "--json"]
    repaired = subprocess.run(repair, check=True, capture_output=True, text=True)
    (lost,) = json.loads(repaired.stdout)["logs"][0]["lost"]
    assert f"at most {lost['end'] - lost['start']} record(s)" in repaired.stderr
    broker.start()
    stream.until_uploaded()
    stream.until_evicted()
    stream.until_no_problem()
    broker.run("stream backup rotten")
    (records,) = stream.read()
    assert set(records) < set(enumerate(stream.sent[0])) and records[-1][0] == len(stream.sent[0]) - 1


def stop_and_lose_records(broker, name, fault):
    """Returns a new stream whose log lacks some uploaded records."""
    before = set(broker.directory.glob("data/log/shards/*"))
    stream = Stream.create(broker, name, "--tier archive")
    stream.offload(3 * MIB)
    broker.stop()
    logs = set(broker.directory.glob("data/log/shards/*")) - before
    segments = max((sorted(log.glob("*.seg")) for log in logs), key=len)
    flip(Directory(segments[0].parent), segments[0].name)
    if fault == "truncated":
        for segment in segments[len(segments) // 2 :]:
            segment.unlink()
    if fault != "damaged":
        subprocess.run([program("felix-broker"), "repair", "log", broker.directory / "data/log"], check=True)
    return stream


@pytest.mark.parametrize("fault", ["damaged", "repaired", "truncated"])
def test_uploaded_records_that_the_log_has_lost_are_read_from_the_store(broker, fault):
    stream = stop_and_lose_records(broker, fault, fault)
    broker.start()

    (sent,) = stream.sent
    assert stream.read() == [list(enumerate(sent))]
    assert stream.consume("workers", 1) == sent[:1]
    assert broker.json(f"group ls {fault}")[0]["lag"] == len(sent) - 1
    assert stream.consume("workers", len(sent) - 1) == sent[1:]
    broker.run(f"stream backup {fault}")
    broker.run(f"stream restore {fault} --as {fault}-copy")
    Stream(broker, f"{fault}-copy", stream.sent).check()
    stream.offload(100)
    stream.check()
    broker.run(f"stream rm {fault} --yes")


@pytest.mark.slow
@pytest.mark.parametrize("restarts, fsync", [(0, "on_commit"), (1, "periodic"), (0, "periodic")])
def test_no_reader_stops_at_a_lost_tail_while_the_store_is_down(make_folder, restarts, fsync):
    with with_store(make_folder, fsync=fsync) as broker:
        stream = stop_and_lose_records(broker, "tail", "truncated")
        with broker.store.outage():
            broker.start()
            # The first start writes the gap, and later ones find it in the log.
            for _ in range(restarts):
                broker.stop()
                broker.start()
            stream.until_problem("store_unavailable")
            reader = broker.spawn("sub tail --from earliest --until-end --show-offsets")
            first_warning(reader)
        stream.check_follower(reader)
        stream.offload(100)
        stream.check()


@pytest.mark.slow
def test_no_reader_passes_the_gap_of_a_forced_promotion_while_the_store_is_down(make_folder):
    with with_store(make_folder, brokers=3) as cluster:
        stream = Stream.create(cluster, "salvaged", "--tier archive")
        stream.offload(3 * MIB)
        offset, payload = stream.read()[0][-1]
        cluster.stop()
        for log in (member.directory / "data/log" for member in cluster.brokers):
            segments = max((sorted(own.glob("*.seg")) for own in log.glob("shards/*")), key=len)
            for segment in segments[len(segments) // 2 :]:
                segment.unlink()
            subprocess.run([program("felix-broker"), "repair", "log", log], check=True)
        cluster.start()
        promote = "shard promote salvaged 0 --accept-loss"
        until("it is offered", lambda: "repaired log" in cluster.run(f"{promote} --dry-run", check=False).stderr)
        cluster.run(f"{promote} --yes")
        stream.offload(100)
        cluster.until_replicated()
        cluster.stop()
        with cluster.store.outage():
            cluster.start()
            stream.until_problem("store_unavailable")
            reader = cluster.spawn(f"sub salvaged --from {offset} --count 1")
            assert re.search("store_unavailable|not_ready", first_warning(reader))
        assert reader.communicate(timeout=RECOVERY_S)[0] == f"{payload}\n"


@pytest.mark.slow
def test_damaged_records_are_not_given_up_before_the_manifest_is_read(make_folder):
    with with_store(make_folder) as broker:
        stream = stop_and_lose_records(broker, "early", "damaged")
        with broker.store.outage():
            broker.start()
            stream.until_problem("store_unavailable")
            reader = broker.spawn("sub early --from earliest --until-end --show-offsets")
            assert "damaged" not in first_warning(reader)
            assert broker.run("group poll early workers --wait 100ms", check=False).stdout == ""
        stream.check_follower(reader)
        assert stream.consume("workers", len(stream.sent[0])) == stream.sent[0]


@pytest.mark.slow
def test_an_added_shard_starts_no_history_in_an_empty_mount_point(make_folder):
    with with_store(make_folder) as broker:
        stream, root = Stream.create(broker, "growing"), broker.store.root
        stream.offload(100)
        mounted = root.rename(f"{root}-mounted")
        root.mkdir(exist_ok=True)
        broker.run("stream set growing --shards 2 --no-wait")

        def has_stalled():
            assert broker.store.objects("streams") == {}
            return "growth_stalled" in broker.run("cluster health", check=False).stdout

        until("the new shard waits for the store", has_stalled, RECOVERY_S)
        root.rename(f"{root}-empty")
        mounted.rename(root)
        until("the shard is added", lambda: broker.works("cluster health"), RECOVERY_S)
        broker.run("pub growing --shard 1", stdin="new\n")
        stream.sent.append(["new"])
        stream.until_uploaded()
        stream.check()


def test_a_store_is_used_only_once_it_can_fence_and_delete(make_folder):
    with MockS3(fences=False, bulk_deletes=False) as store, BareCluster(make_folder("broker"), store=store) as broker:
        stream = Stream.create(broker, "probed")
        stream.publish(100)
        for fault in ["ignores conditional writes", "bulk_delete = false"]:
            until(f"health reports {fault}", lambda fault=fault: fault in str(stream.problem()))
            assert not stream.objects(suffix="")
            store.fences = True
        broker.restart(store.definition | {"bulk_delete": False})
        stream.until_uploaded()
        broker.run("stream purge probed --yes")
        until("the object is deleted", lambda: not stream.objects(), RECOVERY_S)
