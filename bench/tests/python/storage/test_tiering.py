"""Tiered streams and backups on real brokers, against a directory and, in `make test-long`, an S3 server."""

import contextlib
import datetime
import os
import re
import shutil
import signal
import time

import pytest
from confluent_kafka import TopicPartition

from support.bare import BareCluster
from support.health_watch import health_agrees
from support.kafka_clients import take
from support.object_stores import Bucket, Directory, SeaweedFS, define
from support.processes import LONG, NAMESPACE, OTHER_TENANT, stream_definition
from support.tiered import CONFLICT, KEYS, MIB, NOT_FOUND, RECOVERY_S, UNREACHABLE, Stream, first_warning
from support.waiting import DEADLINE_S, Job, until

pytestmark = pytest.mark.stores
# The position of a native and a Kafka group in each shard of `history`.
POSITIONS = [7, 11]


@pytest.fixture(scope="module", params=["directory", pytest.param("s3", marks=pytest.mark.long)])
def new_store(request, make_folder):
    folder = make_folder(request.param)
    server = SeaweedFS(folder) if request.param == "s3" else None
    names = (f"store-{number}" for number in range(1000))
    yield lambda: Bucket(server, next(names)) if server else Directory(folder / next(names))
    if server:
        server.kill()
    shutil.rmtree(folder)


@pytest.fixture(scope="module")
def broker(make_folder, new_store):
    """Tests that share it leave it running, with its store defined and reachable."""
    with BareCluster(make_folder("broker"), store=new_store(), cores="0,1") as started:
        yield started


@pytest.fixture
def spare(make_folder, broker):
    """An empty cluster with the same store."""
    with BareCluster(make_folder("broker"), store=broker.store) as started:
        yield started


@pytest.fixture
def cluster(make_folder, new_store):
    sizes = ["1MiB", "1536KiB", "2MiB"]
    with BareCluster(make_folder("cluster"), brokers=3, store=new_store(), segment_bytes=sizes) as started:
        yield started


@pytest.fixture(scope="module")
def history(broker):
    """Two shards of ten times their local retention. The records from `middle` on are newer than `middle_ms`."""
    stream = Stream.create(broker, "history", shards=2)
    for key, sent in zip(KEYS, stream.sent, strict=True):
        broker.run(f"commit history {key} opened --put owner={key}")
        sent.append("opened")
    stream.publish(2 * MIB)
    stream.middle, stream.middle_ms = [len(sent) for sent in stream.sent], int(time.time() + 1) * 1000
    until("the next second", lambda: time.time() * 1000 > stream.middle_ms + 100)
    # The long run also exceeds the cache.
    stream.offload((24 if LONG else 8) * MIB)
    stream.until_evicted()
    return stream


def segment_bytes(broker):
    while True:
        with contextlib.suppress(FileNotFoundError):
            return sum(path.stat().st_size for path in broker.directory.glob("data/log/shards/*/*.seg"))


def follow(stream):
    """Starts a subscriber that ends after the records that were sent so far."""
    return stream.broker.spawn(f"sub {stream.name} --from earliest --count {sum(map(len, stream.sent))} --show-offsets")


def test_ten_times_the_local_retention_replays_byte_for_byte(broker, history):
    """It runs first, because the broker's totals must include no other stream."""
    history.check()
    # Each shard keeps its limit, the segment that crosses it, and the active segment.
    until("the segments are deleted", lambda: segment_bytes(broker) < 2 * 4 * MIB)
    stats, remote = history.stats(), sum(history.objects().values())
    assert [(shard["start"], shard["records"]) for shard in stats] == [(0, len(sent)) for sent in history.sent]
    assert sum(shard["remote_bytes"] for shard in stats) == remote > 2 * 10 * MIB

    def totals_agree():
        local = sum(shard["disk_bytes"] for shard in history.stats())
        wanted = {"local_bytes": local, "remote_bytes": remote, "lag_bytes": 0, "lag_seconds": 0}
        metrics = {name: broker.metric(f"tier_{name}") for name in wanted}
        return metrics == broker.json("cluster health")["tier"] == wanted

    until("stats, metrics and health agree", totals_agree)
    assert 0 < broker.metric("tier_cache_bytes") <= 32 * MIB
    assert [store["name"] for store in broker.json("store ls")] == ["archive"]


@pytest.mark.parametrize("restart", [pytest.param(False, marks=pytest.mark.long), True], ids=["running", "restarted"])
def test_groups_times_kafka_and_state_reach_offloaded_offsets(broker, history, restart):
    if restart:
        broker.restart()
    records = [list(enumerate(sent)) for sent in history.sent]
    for key in KEYS:
        assert broker.json(f"state get history {key} owner")["value"] == key

    since = datetime.datetime.fromtimestamp(history.middle_ms / 1000, datetime.timezone.utc).isoformat()
    found = history.read(f"--since {since}")
    assert [shard[0] for shard in found] == [records[shard][at] for shard, at in enumerate(history.middle)]

    assert history.consume(f"after-{restart}", len(records[1]), shard=1) == history.sent[1]

    with broker.consumer("unused", {"enable.auto.commit": False}) as consumer:
        times = consumer.offsets_for_times([TopicPartition("history", p, history.middle_ms) for p in (0, 1)], 60)
        assert [partition.offset for partition in times] == history.middle
        assert consumer.get_watermark_offsets(TopicPartition("history", 0), DEADLINE_S) == (0, len(records[0]))
        consumer.assign([TopicPartition("history", 0, 0)])
        fetched = [(message.offset(), message.value().decode()) for message in take(consumer, len(records[0]))]
        history.check([fetched, records[1]])


def test_a_backup_restores_into_an_empty_cluster_with_its_groups(broker, history, spare):
    for shard, position in enumerate(POSITIONS):
        history.consume("workers", position, shard)
    with broker.consumer("readers") as consumer:
        consumer.commit(offsets=[TopicPartition("history", *at) for at in enumerate(POSITIONS)], asynchronous=False)
    broker.run("group create history ordered --ordered --max-attempts 7")
    broker.run("stream backup history")
    first = history.objects("backups")
    history.offload(MIB // 4)
    assert broker.json("stream backup history")["warnings"] == []
    second = history.objects("backups")
    assert first.items() < second.items() and sum(second.values()) == sum(history.objects().values())

    spare.run("stream restore history --store archive")
    restored = Stream(spare, "history", history.sent)
    assert spare.json(f"state get history {KEYS[0]} owner")["value"] == KEYS[0]
    settings = [shard["settings"] for shard in spare.json("group describe history ordered")]
    assert [(own["ordered"], own["max_attempts"]) for own in settings] == [(True, 7)] * 2
    for shard, position in enumerate(POSITIONS):
        assert restored.consume("workers", 3, shard) == history.sent[shard][position : position + 3]
    with spare.consumer("readers") as consumer:
        committed = consumer.committed([TopicPartition("history", p) for p in (0, 1)], RECOVERY_S)
        assert [partition.offset for partition in committed] == POSITIONS
        found = consumer.offsets_for_times([TopicPartition("history", 0, history.middle_ms)], RECOVERY_S)
        assert found[0].offset == history.middle[0]
    restored.publish(MIB // 4)
    for records, sent in zip(restored.check(), history.sent, strict=True):
        assert records[len(sent) - 1][0] == len(sent) - 1


@pytest.mark.long
def test_a_deleted_stream_leaves_only_its_backups_and_only_to_its_tenant(broker):
    stream = Stream.create(broker, "deleted")
    stream.offload(MIB // 4)
    broker.run("stream backup deleted")
    stream.publish(MIB // 4)
    broker.refused("already exists", "stream restore deleted", status=CONFLICT)
    records = stream.check()

    other = broker.login(OTHER_TENANT)
    assert broker.json("stream backups deleted --store archive", env=other) == []
    assert broker.run("stream restore deleted --store archive", env=other, check=False).returncode == NOT_FOUND
    intruder = {"FELIX_CONTROLPLANE_TOKEN": other["FELIX_CONTROLPLANE_TOKEN"]}
    assert broker.run("stream backups deleted --store archive", env=intruder, check=False).returncode == CONFLICT

    broker.run("stream rm deleted --yes")
    until("the history is deleted", lambda: not stream.objects(suffix=""), RECOVERY_S)
    (backup,) = broker.json("stream backups deleted --store archive")
    broker.run("stream restore deleted --store archive")
    assert stream.read() == [records[0][: backup["shards"][0]["end"]]]
    broker.run("stream backup deleted --delete --yes")
    assert not stream.objects("backups", "")


@pytest.mark.long
def test_an_offloaded_history_restores_without_a_backup(broker, spare):
    stream = Stream.create(broker, "offloaded", shards=2)
    stream.offload(MIB // 4)
    (listed,) = spare.json("stream backups offloaded --store archive")
    assert listed["name"].startswith("offload-")
    spare.run(f"stream restore offloaded --store archive --name {listed['name']} --as copy")
    assert Stream(spare, "copy", stream.sent).read() == stream.check()


def test_an_outage_deletes_nothing_and_readers_resume(broker):
    stream, witness = Stream.create(broker, "outage"), Stream.create(broker, "witness", "--retention-bytes 1MiB")
    stream.offload(4 * MIB)
    stream.until_evicted()
    uploaded = len(stream.sent[0])
    # Empties the cache, which `stream stats` has filled.
    broker.restart()
    until("the manifest is loaded", lambda: broker.metric("tier_remote_bytes"))
    with broker.store.outage():
        stream.publish(4 * MIB)
        assert "store `archive`" in stream.until_problem("store_unavailable")
        until("the lag is reported", lambda: broker.metric("tier_lag_bytes") > 4 * MIB)
        follower = follow(stream)
        assert "(store_unavailable)" in first_warning(follower)
        broker.refused("store `archive`", "stream backup outage --retry-for 1s", status=UNREACHABLE)

        broker.restart()
        witness.publish(4 * MIB)
        until("retention has run", lambda: (witness.stats() or [{}])[0].get("start"), RECOVERY_S)
        assert [payload for _, payload in stream.read(f"--from {uploaded}")[0]] == stream.sent[0][uploaded:]
        stream.until_problem("store_unavailable")
    stream.check_follower(follower)
    stream.until_uploaded()
    until("local retention resumes", lambda: stream.stats()[0]["bytes"] < 3 * MIB)
    stream.until_no_problem()


@pytest.mark.long
@pytest.mark.parametrize(
    "mistake, hint",
    [("empty", "manifest is missing"), ("denied", "check the credentials"), ("untrusted", "certificate")],
)
def test_a_misconfigured_store_is_not_an_empty_history(broker, mistake, hint):
    if not hasattr(broker.store, mistake):
        pytest.skip("needs an S3 server")
    stream = Stream.create(broker, mistake)
    stream.offload(4 * MIB)
    stream.until_evicted()
    try:
        broker.restart(getattr(broker.store, mistake))
        stream.publish(MIB)
        assert hint in stream.until_problem("store_unavailable")
        follower = follow(stream)
        assert "(store_unavailable)" in first_warning(follower)
    finally:
        broker.restart()
    stream.check_follower(follower)
    stream.until_uploaded()
    stream.until_no_problem()


@pytest.mark.long
def test_a_bucket_works_over_tls_and_with_credentials_from_the_environment(make_folder, new_store):
    store = new_store()
    if isinstance(store, Directory):
        pytest.skip("needs an S3 server")
    with BareCluster(make_folder("broker"), store=store, env=store.environment) as broker:
        stream = Stream.create(broker, "reached")
        for definition in [store.encrypted, {"url": store.definition["url"], "credentials": "environment"}]:
            broker.restart(definition)
            stream.offload(4 * MIB)
            stream.until_evicted()
            stream.check()


@pytest.mark.long
def test_requests_that_wait_for_the_store_name_it(spare):
    stream = Stream.create(spare, "waiting")
    stream.offload(MIB)
    with spare.store.outage():
        spare.refused("object store has not recorded the trim", "stream trim waiting --before 3 --yes")
        source = {"store": "archive", "namespace": NAMESPACE, "stream": "waiting", "backup": "latest", "ends": [1]}
        body = stream_definition("copy", 1, True, None) | {"tier": {"store": "archive", "restore": source}}
        spare.plane.call("POST", f"namespaces/{NAMESPACE}/streams", body)
        (spare.directory / "record").write_text("record")
        for command in [f"pub copy {spare.directory / 'record'}", "sub copy"]:
            waiting = spare.spawn(command)
            assert "still being restored" in first_warning(waiting)
            waiting.kill()
    until("the trim takes effect", lambda: (stream.stats() or [{}])[0].get("start") == 3, RECOVERY_S)


@pytest.mark.long
def test_a_store_that_hangs_is_reported(spare):
    if not isinstance(spare.store, Directory):
        pytest.skip("needs a directory")
    stream = Stream.create(spare, "hanging")
    stream.offload(MIB // 8)
    marker = spare.store.root / "felix-store-id"
    kept = marker.rename(f"{marker}.kept")
    # Opening it blocks until it has a writer.
    os.mkfifo(marker)
    listing = spare.spawn("stream backups hanging")
    try:
        assert "not responding" in stream.until_problem("store_unavailable")
    finally:
        listing.kill()
        os.close(os.open(marker, os.O_RDWR))
        kept.rename(marker)
    stream.until_no_problem()


@pytest.mark.long
def test_uploads_stop_when_the_store_leaves_the_region_of_the_stream(spare):
    region = spare.plane.operate("GET", "stores")["items"][0]["region"]
    stream = Stream.create(spare, "resident", f"--tier archive --region {region}")
    stream.offload(MIB // 8)
    uploaded = stream.objects()
    spare.restart(spare.store.definition | {"region": "elsewhere"})
    stream.publish(2 * MIB)
    until("an upload is overdue", lambda: spare.metric("tier_lag_seconds") or stream.objects() != uploaded)
    assert stream.objects() == uploaded
    assert "is in region `elsewhere`" in stream.until_problem("store_unavailable")
    spare.restart()
    stream.until_uploaded()
    stream.check()


@pytest.mark.long
def test_a_store_with_another_id_gets_no_history_backup_or_deletion(make_folder, new_store):
    with BareCluster(make_folder("broker"), store=new_store()) as broker:
        deleted = Stream.create(broker, "deleted")
        deleted.offload(MIB // 8)
        broker.restart(broker.store.empty)
        broker.run("stream rm deleted --yes")
        stream = Stream.create(broker, "fresh")
        stream.publish(4 * MIB)
        for affected in [stream, deleted]:
            assert "not the store that the cluster uses" in affected.until_problem("store_unavailable")
        broker.refused("felix-store-id", "stream backup fresh --retry-for 1s", status=UNREACHABLE)
        broker.restart()
        stream.until_uploaded()
        stream.check()
        until("the history is deleted", lambda: not deleted.objects(suffix=""), RECOVERY_S)


@pytest.mark.long
def test_tier_retention_by_age_removes_local_and_remote_records(broker):
    stream = Stream.create(broker, "aged")
    stream.offload(MIB // 4)
    broker.run("stream set aged --retention-age 1s --yes")
    until("the records have expired", lambda: stream.stats()[0]["start"] == len(stream.sent[0]), RECOVERY_S)
    until("the objects are deleted", lambda: not stream.objects(), RECOVERY_S)
    until("the segments are deleted", lambda: stream.stats()[0]["disk_bytes"] < MIB // 4, RECOVERY_S)


@pytest.mark.long
def test_a_disk_that_was_rolled_back_does_not_extend_the_history(spare):
    stream = Stream.create(spare, "rewound")
    stream.offload(MIB // 8)
    spare.stop()
    shutil.copytree(spare.directory / "data", spare.directory / "copy")
    spare.start()
    stream.offload(MIB // 8)
    spare.stop()
    manifests = stream.manifests()
    shutil.rmtree(spare.directory / "data")
    (spare.directory / "copy").rename(spare.directory / "data")
    spare.start()
    stream.until_problem("tier_conflict")
    # Reusing the offsets must not hide the conflict.
    spare.run("pub rewound", stdin="other\n" * 1_000)
    spare.restart()
    stream.until_problem("tier_conflict")
    assert stream.manifests() == manifests


@pytest.mark.parametrize("damage", ["corrupt", pytest.param("missing", marks=pytest.mark.long)])
def test_a_damaged_object_is_reported_and_can_be_put_back(broker, damage):
    stream = Stream.create(broker, damage)
    stream.offload(MIB // 8, steps=2)
    path = list(stream.objects())[-1]
    extent = stream.manifests()[0]["extents"][-1]
    stream.offload(4 * MIB)
    (sent,) = stream.sent
    before, lost, after = sent[: extent["base"]], sent[extent["base"] : extent["end"]], sent[extent["end"] :]
    stream.until_evicted()
    body = broker.store.get(path)
    if damage == "missing":
        broker.store.delete(path)
    else:
        broker.store.put(path, body[:999] + bytes([body[999] ^ 1]) + body[1000:])
    # Empties the cache, which `stream stats` has filled.
    broker.restart()

    done = broker.run(f"sub {damage} --from earliest --until-end --show-offsets", check=False)
    assert done.returncode != 0 and "damaged" in done.stderr
    assert stream.parse(done.stdout)[0] == list(enumerate(before))
    assert path in stream.until_problem("tier_damaged")
    broker.refused("cannot be read", f"stream backup {damage}", status=CONFLICT)
    assert stream.consume("workers", len(before + after)) == before + after
    assert broker.json(f"group describe {damage} workers")[0]["dead_letters"] == len(lost)

    broker.store.put(path, body)
    stream.until_no_problem()
    broker.run(f"group dead redrive {damage} workers --all")
    assert sorted(stream.consume("workers", len(lost))) == sorted(lost)
    stream.check()


@pytest.mark.long
def test_a_shard_that_lost_its_volume_continues_after_its_history(spare):
    stream = Stream.create(spare, "lost")
    stream.offload(MIB // 4)
    spare.kill()
    shutil.rmtree(spare.directory / "data/log")
    with pytest.raises(AssertionError, match="--accept-lost-volume") as refusal:
        spare.start()
    spare.env["FELIX_ACCEPT_LOST_VOLUME"] = re.search(r"--accept-lost-volume ([\w-]+)", str(refusal.value))[1]
    spare.start()
    stream.offload(MIB // 4)
    stream.check()


@pytest.mark.long
def test_a_new_replica_copies_only_the_local_range(cluster):
    stream = Stream.create(cluster, "grown", "--tier archive --local-retention-bytes 1MiB --replication-factor 1")
    stream.offload(10 * MIB)
    stream.until_evicted()

    def shard():
        return cluster.json("shard ls --name grown")[0]

    def is_copied():
        return [replica["state"] for replica in shard()["status"]["replicas"]] == ["in_sync"] * 3

    # Without a limit, the replicas keep whatever they copy.
    cluster.run("stream set grown --local-retention-bytes none --replication-factor 3 --consistency quorum")
    until("three replicas are in sync", is_copied, RECOVERY_S)
    assert all(0 < segment_bytes(member) < 6 * MIB for member in cluster.brokers)
    cluster.nodes[shard()["leader"]].kill()
    stream.publish(MIB)
    stream.check()


@pytest.mark.long
def test_a_broker_that_does_not_share_the_store_serves_no_empty_history(cluster):
    stream = Stream.create(cluster, "unshared")
    stream.offload(8 * MIB)
    until("every replica has applied retention", lambda: max(map(segment_bytes, cluster.brokers)) < 7 * MIB)
    node = cluster.json("shard ls --name unshared")[0]["replicas"][0]
    stray = cluster.nodes[node]
    stray.kill()
    define(cluster.directory, cluster.store.empty)
    stray.start()
    assert node in stream.until_problem("store_unavailable")

    def move():
        return cluster.run(f"shard move unshared 0 --to {node}", check=False).stderr

    def restart_the_others():
        for member in [member for member in cluster.brokers if member is not stray]:
            member.kill()
            member.start()

    until(f"{node} may not lead", lambda: "cannot use the store" in move(), RECOVERY_S)
    # It leads only once no other broker has the store either.
    restart_the_others()
    until(f"{node} leads", lambda: "already leads" in move(), RECOVERY_S)
    follower = follow(stream)
    assert "(store_unavailable)" in first_warning(follower)
    define(cluster.directory, cluster.store.definition)
    restart_the_others()
    stream.check_follower(follower)


@pytest.mark.slow
@pytest.mark.parametrize("new_store", ["directory"], indirect=True)
def test_a_leader_that_loses_the_store_hands_over_or_health_names_the_move(cluster):
    stream = Stream.create(cluster, "cut")
    single = Stream.create(cluster, "single", "--tier archive --replication-factor 1")
    stream.offload(4 * MIB)
    single.offload(100)
    cluster.run("placement pause")
    # This broker sees the store through links, which stand for its mount.
    node, mount = cluster.leader("single"), cluster.directory / "mount"
    mount.mkdir()
    for entry in ["felix-store-id", "streams"]:
        (mount / entry).symlink_to(cluster.store.root / entry)
    member = cluster.nodes[node]
    member.kill()
    define(cluster.directory, {"directory": str(mount)})
    member.start()
    move = f"shard move cut 0 --to {node}"
    until(f"{node} leads", lambda: "already leads" in cluster.run(move, check=False).stderr)
    for own in [stream, single]:
        own.offload(100)

    for link in list(mount.iterdir()):
        link.unlink()
    until(f"{node} hands over", lambda: cluster.leader("cut") != node, RECOVERY_S)
    stream.check()
    move = until("health names a move", lambda: re.search("`felix (shard move [^`]+)`", str(single.problem())))
    assert "store_unusable" in cluster.run("cluster health", check=False).stdout
    cluster.run(move[1])
    single.until_no_problem()
    single.check()


def survive(cluster, failpoint, action, stream):
    """Runs `action` on brokers that each die at `failpoint`.

    A dead broker stays down until the next one dies, so the action can only finish after a failover.
    """
    cluster.kill()
    for member in cluster.brokers:
        member.env["FELIX_FAILPOINT"] = f"run.tier.{failpoint}"
    cluster.start()
    job, dead = Job(action), []

    def is_done():
        for member in cluster.brokers:
            if "FELIX_FAILPOINT" in member.env and member.process.poll() is not None:
                assert member.process.returncode == -signal.SIGKILL, member.log.read_text()
                del member.env["FELIX_FAILPOINT"]
                if dead:
                    dead[-1].start()
                dead.append(member)
        if job.done:
            job.result()
            return dead

    with health_agrees(cluster.client_env(), stream.name):
        until(f"the action ends, and a broker has died at {failpoint}", is_done, 3 * RECOVERY_S)
        for member in cluster.brokers:
            # One that has not reached the failpoint still could.
            if member.env.pop("FELIX_FAILPOINT", None) or member is dead[-1]:
                member.kill()
                member.start()


def kills(quick, *others):
    """`NAME:N` is the Nth hit. The first commit of a backup or restore sets its start, and the second adds records."""
    long = [pytest.param(other, marks=pytest.mark.long) for other in others]
    return pytest.mark.parametrize("failpoint", [quick, *long])


@kills("verified:2", "written:2", "committed:2", "deleted:2")
def test_kills_during_uploads_lose_and_repeat_nothing(cluster, failpoint):
    stream = Stream.create(cluster, "uploads")
    stream.offload(MIB // 4)

    def upload():
        # It blocks on its output, so it falls behind the local records.
        follower = cluster.spawn("sub uploads --from earliest --show-offsets")
        assert follower.stderr.readline().startswith("reading")
        stream.offload(5 * MIB, steps=3)
        stream.until_evicted()
        followed = "".join(follower.stdout.readline() for _ in stream.sent[0])
        assert stream.parse(followed) == stream.check()
        stream.until_tidy()

    survive(cluster, failpoint, upload, stream)


@kills("sealed", "copied")
def test_a_history_moves_to_another_store_under_load_and_despite_kills(make_folder, new_store, failpoint):
    annex = new_store()
    with BareCluster(make_folder("cluster"), brokers=3, store=new_store(), annex=annex) as cluster:
        stream = Stream.create(cluster, "moved", shards=2)
        stream.offload(3 * MIB, steps=3)
        stream.until_evicted()

        def move():
            publishing = Job(lambda: stream.offload(3 * MIB, steps=6))
            assert cluster.json("stream move-history moved --tier annex")["done"]
            publishing.result(3 * RECOVERY_S)

        survive(cluster, failpoint, move, stream)
        left = stream.objects()
        assert left, "the old copy is not deleted"
        for path in left:
            cluster.store.delete(path)
        cluster.store = annex
        cluster.kill()
        cluster.start()
        stream.offload(2 * MIB)
        stream.until_evicted()
        stream.check()
        stream.until_tidy()


def test_a_stream_cancels_a_move_stops_tiering_and_starts_again(make_folder, new_store):
    annex = Directory(make_folder("annex") / "store")
    with BareCluster(make_folder("broker"), store=new_store(), annex=annex) as broker:
        stream = Stream.create(broker, "undecided")
        stream.offload(4 * MIB)
        stream.until_evicted()
        until("the annex has its id", lambda: annex.get("felix-store-id"))
        with annex.outage():
            stuck = broker.run("stream move-history undecided --tier annex --retry-for 2s", check=False)
            assert stuck.returncode == UNREACHABLE and "moving to annex" in broker.run("stream ls").stdout
            until("health reports the move", lambda: stream.problem())
            stuck = broker.run("stream move-history undecided --tier annex --retry-for 2s", check=False)
            assert stuck.stderr.startswith("the move is waiting: ")
            stream.offload(MIB)
            broker.run("stream move-history undecided --tier archive")
        (records,) = stream.check()

        broker.run("stream abandon-history undecided --stop --yes")
        until("the history is gone", lambda: stream.read_shrinking()[0][0] != records[0])
        kept, objects = stream.read_shrinking()[0], stream.objects()
        assert kept == records[-len(kept) :]
        # Without a tier, the local limit would delete records, so it has ended.
        broker.run("stream set undecided --retention-bytes 1MiB --yes")
        stream.publish(4 * MIB)
        until("retention applies without uploads", lambda: stream.stats()[0]["start"] > records[-1][0])
        until("health forgets the move", lambda: stream.problem() is None)
        assert stream.objects() == objects

        broker.run("stream set undecided --tier annex")
        until("the annex gets records", lambda: any(path.endswith(".batches") for path in annex.objects("streams")))


@pytest.mark.long
@pytest.mark.parametrize("failpoint", ["prepared", "written"])
def test_kills_while_a_stream_gets_its_tier(cluster, failpoint):
    stream = Stream.create(cluster, "late", "")
    stream.publish(4 * MIB)

    def add_tier():
        cluster.run("stream set late --tier archive --local-retention-bytes 1MiB")
        stream.until_evicted()
        stream.check()

    survive(cluster, failpoint, add_tier, stream)


@pytest.mark.long
@pytest.mark.parametrize("failpoint", ["committed", "dropped", "deleted:4"])
@pytest.mark.parametrize("cause", ["retention", "trim"])
def test_kills_during_deletions_keep_the_rest(cluster, cause, failpoint):
    stream = Stream.create(cluster, "expiring")
    stream.offload(MIB // 2, steps=5)
    stream.offload(4 * MIB)
    (records,) = stream.check()
    old = stream.manifests()[0]["extents"][4]["end"]

    def delete():
        if cause == "retention":
            cluster.run("stream set expiring --retention-bytes 4MiB --yes")
        else:
            # A trim whose broker dies has an unknown outcome.
            trim = f"stream trim expiring --before {old + 1} --yes"
            until("the trim succeeds", lambda: cluster.works(trim), RECOVERY_S)
        until("the start moves", lambda: stream.manifests()[0]["start"] >= old, RECOVERY_S)
        stream.until_tidy()
        start = stream.manifests()[0]["start"]
        until("readers see it", lambda: (stream.stats() or [{}])[0].get("start") == start, RECOVERY_S)
        assert start == old + 1 if cause == "trim" else start < len(records)
        assert stream.read() == [records[start:]]

    survive(cluster, failpoint, delete, stream)


@pytest.mark.long
def test_kills_while_a_stream_is_deleted_leave_no_object(cluster):
    stream = Stream.create(cluster, "doomed")
    stream.offload(MIB // 2, steps=5)

    def delete():
        cluster.run("stream rm doomed --yes")
        logs = [member.log for member in cluster.brokers]
        until("a broker finishes", lambda: any("deleted the history" in log.read_text() for log in logs), RECOVERY_S)
        assert not stream.objects(suffix="")

    survive(cluster, "deleted:4", delete, stream)


@pytest.mark.long
@pytest.mark.parametrize("failpoint", ["written", "verified", "committed:2", "copied"])
def test_kills_during_a_backup_lose_and_repeat_nothing(cluster, failpoint):
    # Without a tier, only the backup reaches the failpoint.
    stream = Stream.create(cluster, "saved", "")
    stream.publish(5 * MIB)

    def back_up():
        cluster.run("stream backup saved --store archive")
        stream.until_tidy("backups")

    survive(cluster, failpoint, back_up, stream)
    for member in cluster.brokers:
        member.env.clear()
    cluster.restart()
    cluster.run("stream restore saved --store archive --as copy")
    assert Stream(cluster, "copy", stream.sent).read() == stream.check()


@kills("verified", "committed", "written", "committed:2", "prepared")
def test_kills_during_a_restore_lose_and_repeat_nothing(cluster, failpoint):
    stream = Stream.create(cluster, "saved", "")
    stream.publish(5 * MIB)
    stream.consume("workers", 5)
    cluster.run("stream backup saved --store archive")
    records, copy = stream.check(), Stream(cluster, "copy", stream.sent)

    def restore():
        cluster.run("stream restore saved --store archive --as copy")
        assert copy.read() == records
        assert copy.consume("workers", 3) == stream.sent[0][5:8]
        copy.offload(MIB // 4)
        copy.check()
        copy.until_tidy()

    survive(cluster, failpoint, restore, stream)


def test_delays_are_limited_by_the_age_of_the_tier_and_not_by_the_local_age(broker):
    for name, flag, is_kept in [("lasting", "--local-retention-age", True), ("expiring", "--retention-age", False)]:
        Stream.create(broker, name, f"--tier archive {flag} 1h")
        broker.run(f"pub {name}", stdin="job\n")
        broker.run(f"group poll {name} workers --wait 20s --visibility 5m")
        for command in [f"pub {name}", f"group nack {name} workers 0/0"]:
            done = broker.run(f"{command} --delay 2h", stdin="later\n", check=False)
            assert done.returncode == 0 if is_kept else "retention age of 3600 s" in done.stderr, done
