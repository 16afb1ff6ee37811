"""A catalog that is restored, rolled back or copied for a drill destroys nothing, and neither does a mistyped limit."""

import json
import os
import pty
import re
import shutil
import subprocess
import threading

import pytest

from support import health_watch
from support.catalogs import NUMBERS, beside, replace_catalog, restore
from support.cluster import NAMES, WAIT_S, Cluster
from support.kafka_clients import take, values
from support.processes import program, start
from support.waiting import in_time, until


@pytest.fixture
def cluster(tmp_path):
    with Cluster(tmp_path, brokers=0, kafka=True, store=True) as made:
        yield made


def start_of(cluster, stream):
    stats = cluster.stats_if_served(stream)
    return stats and stats["shards"][0]["start"]


def wait_for_retention(cluster, name):
    """Returns once a new stream's record has expired, so retention has visited any older record too."""
    cluster.run("stream", "create", name, "--durable", "--retention-age=2s")
    cluster.run("pub", name, stdin="expires\n")
    until("retention has run", lambda: start_of(cluster, name), WAIT_S)


def copies(cluster, stream):
    return cluster.json("stream", "info", stream).get("copies", 1)


@pytest.mark.parametrize("how", ["restore", "old copy", "old copy and restarted brokers"])
def test_an_outdated_catalog_keeps_records_and_replicas_until_it_is_confirmed(cluster, watch_health, how, tmp_path):
    cluster.offloads = how == "restore"
    cluster.start_brokers(3)
    limits = ["--retention-age=1s", *["--tier=default"] * cluster.offloads]
    cluster.run("stream", "create", "keep", "--durable", "--replication-factor=1", *limits)
    cluster.run("stream", "create", "expiring", "--durable", *limits)
    if how == "restore":
        cluster.run("cluster", "backup", tmp_path / "old")
    else:
        cluster.instances[0].stop()
        shutil.copytree(cluster.files / "ctrl", tmp_path / "old")
        cluster.instances[0].start()
    cluster.run("stream", "set", "keep", "--retention-age=none", "--replication-factor=3", "--consistency=quorum")
    cluster.run("stream", "create", "later", "--durable")
    until("it has three replicas", lambda: copies(cluster, "keep") == 3, WAIT_S)
    cluster.until_findings()
    cluster.run("pub", "keep", stdin=NUMBERS)
    watch_health(cluster, "keep")

    if how == "restore":
        restore(cluster, tmp_path / "old")
    else:
        restarted = list(cluster.nodes.values()) if "restarted" in how else []
        for node in restarted:
            node.kill()
        replace_catalog(cluster, lambda directory: shutil.copytree(tmp_path / "old", directory))
        for node in [node.spawn() for node in restarted]:
            node.wait()
    # Retention applies only to streams that are created after this.
    until("the catalog is known to be outdated", lambda: "catalog_unconfirmed" in cluster.findings(), WAIT_S)
    wait_for_retention(cluster, "witness")
    assert cluster.replay("keep") == NUMBERS
    found = cluster.until_findings("catalog_unconfirmed", "newer_settings", "orphaned_logs")
    assert "retention-age is 1s in the catalog and none on the brokers" in found["newer_settings"]["problem"]
    assert len(cluster.json("shard", "info", "keep", "0")["quorum"]["voters"]) == 3

    # The hold outlasts restarts, and a change of one setting does not hide the others.
    cluster.instances[0].stop()
    cluster.instances[0].start()
    cluster.run("stream", "set", "keep", "--consistency=quorum")
    cluster.run("pub", "expiring", stdin="old\n")
    refused = cluster.run("cluster", "recovery", "confirm", "--yes", check=False)
    assert refused.returncode == 2 and "replication-factor" in refused.stdout
    assert cluster.run("cluster", "recovery", "confirm", "--settings=brokers", check=False).returncode == 2
    cluster.run("cluster", "adopt")
    cluster.run("cluster", "recovery", "confirm", "--settings=brokers", "--yes")
    cluster.until_findings()
    until("retention has resumed", lambda: start_of(cluster, "expiring"), WAIT_S)
    assert (cluster.replay("keep"), copies(cluster, "keep")) == (NUMBERS, 3)


def test_a_broker_that_missed_the_confirmation_still_keeps_its_records(cluster, tmp_path):
    cluster.offloads = False
    node = cluster.node(NAMES[0]).start()
    cluster.run("stream", "create", "keep", "--durable", "--retention-age=1s")
    cluster.run("cluster", "backup", tmp_path / "old")
    cluster.run("stream", "set", "keep", "--retention-age=none")
    cluster.run("stream", "create", "marker", "--durable")
    cluster.run("pub", "keep", stdin=NUMBERS)
    cluster.run("stream", "rm", "marker", "--yes")
    node.stop()
    restore(cluster, tmp_path / "old")
    cluster.retry("POST", "/v1/cluster/recovery/confirm", {})
    node.start()
    wait_for_retention(cluster, "witness")
    assert cluster.replay("keep") == NUMBERS

    assert "newer_settings" in cluster.findings()
    cluster.run("cluster", "recovery", "confirm", "--settings=catalog", "--yes")
    until("the catalog's limit applies", lambda: start_of(cluster, "keep"), WAIT_S)
    assert "catalog_unconfirmed" not in cluster.findings()


def test_a_restored_catalog_changes_nothing_in_the_store_of_a_live_cluster(cluster, tmp_path):
    node = cluster.node(NAMES[0]).start()
    for stream in ["written", "removed"]:
        cluster.run("stream", "create", stream, "--durable", "--tier=default")
        cluster.run("pub", stream, stdin=NUMBERS)
        cluster.until_uploaded(stream)
    cluster.run("stream", "backup", "written")
    cluster.run("cluster", "backup", tmp_path / "catalog")
    before = cluster.objects()
    [volume] = [json.loads(path.read_text())["id"] for path in (cluster.files / "broker").rglob("volume.json")]

    with beside(cluster, tmp_path / "copy", tmp_path / "catalog") as copy:
        # The catalog has the live broker's address, but must not send clients there.
        copy.start(1).node("extra").start()
        trim = copy.spawn("stream", "purge", "written", "--yes")
        assert not copy.works("pub", "written", "--retry-for=2s", stdin="drill\n")
        trim.kill()
        copy.run("node", "deregister", NAMES[0], "--yes")
        copy.node(NAMES[0], f"--accept-lost-volume={volume}").start()
        until("the history is served", lambda: copy.works("stream", "stats", "written"))
        copy.run("pub", "written", stdin="drill\n")
        copy.run("stream", "rm", "removed", "--yes")
        for flags in [[], ["--delete", "--yes"]]:
            assert not copy.works("stream", "backup", "written", *flags)
        key = copy.run("key", "create", "tenant-admin", "--permission=tenant.manage:tenant:main").stdout
        (tmp_path / "tenant.key").write_text(key)
        as_tenant = copy.run("stream", "backups", "written", f"--credential-file={tmp_path}/tenant.key", check=False)
        assert "only operators" in as_tenant.stderr
        # Its own streams come and go meanwhile.
        copy.run("stream", "create", "own", "--durable", "--tier=default")
        copy.run("pub", "own", stdin="own\n")
        copy.until_uploaded("own")
        copy.run("stream", "rm", "own", "--yes")
        until("its own history is deleted", lambda: not any("/own/" in path for path in cluster.paths()), WAIT_S)
        assert cluster.objects() == before
        assert copy.json("cluster", "recovery")["pending_deletions"] == ["main/default/removed in default"]

    cluster.run("pub", "written", stdin="live\n")
    cluster.until_uploaded("written")
    assert (cluster.replay("written"), node.process.poll()) == (NUMBERS + "live\n", None)
    cluster.until_findings()


def test_a_file_survives_a_restore_a_drill_and_a_power_cut_with_a_lost_machine(cluster, watch_health, tmp_path):
    with open(program("felix"), "rb") as binary:
        content = binary.read(6 << 20)
    size, half = 50_000, 3_000_000

    def framed(part):
        chunks = [part[at : at + size] for at in range(0, len(part), size)]
        return b"".join(len(chunk).to_bytes(4, "big") + chunk for chunk in chunks)

    def publish(part):
        (tmp_path / "part").write_bytes(framed(part))
        cluster.run("pub", "file", tmp_path / "part", "--framing=length")

    def read(through):
        command = [program("felix"), "sub", "file", "--from=earliest", "--until-end", "--output=raw"]
        return subprocess.run(command, env=through.client_env(), capture_output=True, timeout=120).stdout

    cluster.start_brokers(3)
    cluster.run("stream", "create", "file", "--durable", "--tier=default", "--local-retention-bytes=1MiB")
    assert copies(cluster, "file") == 3
    watch_health(cluster, "file")
    publish(content[:half])
    cluster.until_uploaded("file")
    first = cluster.consume("readers", "file", 10)
    cluster.until_findings()
    (tmp_path / "notes").write_text("precious")
    assert [cluster.run("cluster", "backup", name, check=False).returncode for name in ["notes", "verify"]] == [2, 2]
    assert (tmp_path / "notes").read_text() == "precious"
    for _ in range(2):
        cluster.run("cluster", "backup", tmp_path / "catalog")

    restore(cluster, tmp_path / "catalog")
    cluster.until_findings("catalog_unconfirmed")
    cluster.run("cluster", "recovery", "confirm", "--yes")

    with beside(cluster, tmp_path / "drill", tmp_path / "catalog", "--drill") as drill:
        drill.start(1).node("drill").start()
        until("the drill serves the history", lambda: read(drill) == framed(content[:half]), WAIT_S)
        drill.run("pub", "file", stdin="drill\n")
        assert "recovery_drill" in drill.findings()
        token = drill.admin_token("felix-broker")
        assert not cluster.works("stream", "purge", "file", "--yes", f"--token={token}")
        assert "cannot be confirmed" in drill.run("cluster", "recovery", "confirm", "--yes", check=False).stderr
        publish(content[half : half + 40 * size])
        cluster.until_uploaded("file")
        drill.run("stream", "rm", "file", "--yes")
        publish(content[half + 40 * size :])

    leader = cluster.json("shard", "info", "file", "0")["leader"]
    for server in [*cluster.nodes.values(), *cluster.instances]:
        server.kill()
    cluster.instances[0].start()
    for node in [cluster.reboot(node) for name, node in cluster.nodes.items() if name != leader]:
        node.wait()
    until("the file is served", lambda: read(cluster) == framed(content), WAIT_S)
    with cluster.consumer("readers") as consumer:
        consumer.subscribe(["file"])
        rest = take(consumer, -(-len(content) // size) - len(first))
    assert b"".join(values(first + rest)) == content
    assert leader in cluster.findings()["under_replicated"]["problem"]
    cluster.reboot(cluster.nodes[leader]).wait()


def test_a_kafka_group_that_was_just_in_use_starts_from_its_restored_offsets(cluster):
    cluster.node(NAMES[0]).start()
    cluster.run("stream", "create", "orders", "--durable")
    cluster.run("pub", "orders", stdin=NUMBERS)
    assert values(cluster.consume("readers", "orders", 1)) == [b"0"]
    cluster.run("stream", "backup", "orders")
    cluster.run("stream", "restore", "orders", "--as=copy")
    assert values(cluster.consume("readers", "copy", 1)) == [b"1"]


def test_an_in_memory_shard_is_emptied_only_by_a_confirmed_move(cluster):
    cluster.offloads = False
    cluster.node(NAMES[0]).start()
    cluster.run("stream", "create", "ticks", "--shards=4", "--memory")
    cluster.run("pub", "ticks", stdin="tick\n")
    cluster.node(NAMES[1]).start()
    cluster.until_findings()
    assert cluster.json("placement", "plan")["items"] == []
    assert cluster.run("shard", "move", "ticks", "0", f"--to={NAMES[1]}", check=False).returncode == 2
    assert cluster.replay("ticks") == "tick\n"
    cluster.run("shard", "move", "ticks", "0", f"--to={NAMES[1]}", "--yes")
    until("the shard has restarted empty", lambda: cluster.replay("ticks") == "", WAIT_S)


def test_a_worker_whose_key_is_deleted_reports_the_cause(cluster, tmp_path):
    cluster.offloads = False
    cluster.start_brokers(3)
    cluster.run("stream", "create", "jobs", "--durable", "--shards=3")
    cluster.run("pub", "jobs", stdin="first\n")
    key = cluster.json("key", "create", "worker", "--permission=stream.subscribe:stream:main/default/*")
    (tmp_path / "worker.key").write_text(key["key"])
    poll = ["group", "poll", "jobs", "workers", "--ack", "--count=2", f"--credential-file={tmp_path}/worker.key"]
    with cluster.spawn(*poll) as worker:
        try:
            assert in_time(worker.stdout.readline) == "first\n"
            cluster.run("key", "rm", key["id"], "--yes")
            assert in_time(lambda: any("authentication" in line or "key" in line for line in worker.stderr), WAIT_S)
        finally:
            worker.kill()


def test_the_last_replica_of_a_shard_is_repaired_as_health_advises_and_can_be_copied_again(cluster, watch_health):
    # A store would still serve the damaged records that it received before the stop.
    cluster.offloads = False
    cluster.start_brokers(3)
    cluster.run("stream", "create", "last", "--durable")
    cluster.run("stream", "set", "last", "--replication-factor=1")
    until("one replica is left", lambda: not cluster.json("shard", "info", "last", "0")["replicas"], WAIT_S)
    watch_health(cluster, "last")
    lines = [f"record {n} {'x' * 2_000}\n" for n in range(1_000)]
    cluster.run("pub", "last", "--batch=10", stdin="".join(lines))
    name = cluster.json("shard", "info", "last", "0")["leader"]
    cluster.nodes[name].stop()
    data = cluster.files / ("broker" if name == NAMES[0] else name)
    for text in [b"record 100 ", b"record 999 "]:
        [segment] = [path for path in data.rglob("shards/*/*") if text in path.read_bytes()]
        segment.write_bytes(segment.read_bytes().replace(text, text.upper()))
    cluster.nodes[name].start()
    action = cluster.until_findings("no_sound_replica")["no_sound_replica"]["action"]
    cluster.nodes[name].stop()
    repair = [program("felix-broker"), *action.split("`")[1].split()[1:], "--json"]
    [log] = json.loads(subprocess.run(repair, check=True, capture_output=True).stdout)["logs"]
    lost = sum(gap["end"] - gap["start"] for gap in log["lost"])
    cluster.nodes[name].start()
    cluster.until_findings()

    cluster.run("pub", "last", stdin="new\n")
    *kept, new = cluster.replay("last").splitlines(keepends=True)
    assert new == "new\n" and len(kept) == len(lines) - lost >= 980 and set(kept) < set(lines)
    cluster.run("stream", "set", "last", "--replication-factor=3")
    until("two more replicas", lambda: len(cluster.json("shard", "info", "last", "0")["replicas"]) == 2, WAIT_S)
    cluster.until_findings()
    cluster.nodes[name].kill()
    assert cluster.replay("last") == "".join([*kept, new])
    cluster.nodes[name].start()
    cluster.until_findings()
    assert "rebuild_started" not in cluster.run("cluster", "events").stdout


def test_the_health_check_notices_a_missing_finding(cluster, monkeypatch):
    node = cluster.node(NAMES[0]).start()
    cluster.run("stream", "create", "orders", "--durable")
    node.kill()
    monkeypatch.setattr(health_watch, "GRACE_S", 0)
    monkeypatch.setattr(health_watch, "names", lambda *_: False)
    with pytest.raises(AssertionError, match="in trouble"):
        in_time(lambda: health_watch.watch(cluster.client_env(), "orders", threading.Event()), WAIT_S)


def answer(cluster, reply, *arguments):
    """Runs a command on a terminal and answers its question. Returns the status and the question."""
    ours, theirs = pty.openpty()
    process = start([program("felix"), *arguments], os.devnull, env=cluster.client_env(), stdin=theirs, stderr=theirs)
    os.close(theirs)
    shown = b""
    while b"[y/N]" not in shown:
        shown += in_time(lambda: os.read(ours, 4096))
    os.write(ours, f"{reply}\n".encode())
    status = process.wait(WAIT_S)
    os.close(ours)
    return status, shown.decode()


def test_a_lower_retention_limit_says_what_it_removes(cluster):
    cluster.offloads = False
    cluster.node(NAMES[0]).start()
    cluster.run("stream", "create", "audit", "--durable")
    cluster.run("pub", "audit", stdin=NUMBERS)
    wait_for_retention(cluster, "witness")
    status, shown = answer(cluster, "n", "stream", "set", "audit", "--retention-age", "1s")
    assert status == 1 and "older than 1s (up to 1000 record(s) now)" in shown
    status, shown = answer(cluster, "n", "stream", "set", "audit", "--retention-bytes", "100B")
    assert status == 1 and "beyond a shard size of 100B" in shown
    assert cluster.json("stream", "info", "audit")["retention"] == {"max_age_seconds": None, "max_size_bytes": None}
    assert answer(cluster, "y", "stream", "set", "audit", "--retention-age", "7d")[0] == 0
    assert cluster.run("stream", "set", "audit", "--retention-age", "8d").stderr == ""

    for flags, cause in [(["7", "--yes"], "add a unit"), (["1s"], "pass --yes")]:
        cluster.refused(cause, "stream", "set", "audit", "--retention-age", *flags, status=2)
    assert "permanently remove" in cluster.run("stream", "set", "audit", "--retention-age=1s", "--yes").stderr
    until("a script's limit applies", lambda: start_of(cluster, "audit"), WAIT_S)


@pytest.mark.parametrize(("flags", "mode"), [([], "on_commit"), (["--fsync=none"], "none")])
def test_every_broker_of_a_new_cluster_gets_its_fsync_mode(flags, mode, tmp_path):
    def mode_of(*flags):
        command = [program("felix-broker"), "config", "print", *flags]
        printed = subprocess.run(command, env={}, capture_output=True, text=True).stdout
        return re.search(r'^fsync = "(.*)"', printed, re.M)[1]

    with Cluster(tmp_path, instances=0, init=[*flags]) as cluster:
        assert f'fsync = "{mode}"' in (cluster.files / "broker.toml").read_text()
        cluster.ctrl()
        invited = cluster.broker(name="broker-2")
        assert f"fsync={mode.replace('_', '')}" in invited.log.read_text().lower()
        own = f"--data-dir={cluster.files / 'broker-2'}"
        assert [mode_of(own), mode_of(own, "--fsync=periodic"), mode_of()] == [mode, "periodic", "on_commit"]
