"""What an operator sees and does on a cluster of three brokers."""

import json
import os
import signal
import subprocess

import pytest

from support.dev import Dev
from support.processes import end, program, start
from support.waiting import paused, suspend, until

QUORUM = "--replication-factor 3 --consistency quorum"


@pytest.fixture
def cluster(tmp_path):
    cluster = Dev(tmp_path, "--nodes=3", cores="0")
    yield cluster
    cluster.stop()


def test_a_cache_created_during_an_outage_gets_all_its_replicas(cluster, watch_health):
    watch_health(cluster, "orders")
    cluster.wait_for("")
    shard = cluster.table("shard ls --name orders")[0]
    leader, (drained, follower) = shard["LEADER"], shard["REPLICAS"].split(",")
    with paused(cluster.pid_of(leader)):
        cluster.wait_for("/orders", "under_replicated")
        assert cluster.run("cluster health", check=False).returncode == 1
        until("an event names the leader", lambda: leader in cluster.run("cluster events").stdout)
        cluster.wait_for(leader, "node_down")
        assert [node["NODE"] for node in cluster.table("node ls") if node["REACHABLE"] == "false"] == [leader]
        assert "warning" not in cluster.run(f"cache create c --shards 3 {QUORUM}").stderr
        cluster.wait_for("/c", "under_replicated")
        cluster.run("cache put c key value")
    cluster.wait_for("")
    for shard in cluster.table("shard ls --name c"):
        assert sorted(shard["IN_SYNC"].split(",")) == ["dev-0", "dev-1", "dev-2"]
    assert "add a broker" in cluster.run(f"node drain {drained} --yes", check=False).stderr
    assert "--yes" in cluster.run(f"node drain {drained} --force", check=False).stderr
    cluster.run(f"node drain {drained} --force --yes")
    cluster.wait_for(drained, "drain_stalled")
    with paused(cluster.pid_of(follower)):
        cluster.wait_for("/c", "under_replicated")
        assert cluster.run("cache get c key").stdout == "value"
    cluster.run(f"node undrain {drained}")
    assert "3 of 5 replicas" in cluster.run("cache create wide --replication-factor 5").stderr
    assert "can lose" in cluster.run("cache create leased --consistency leader").stderr
    assert "needs 3" in cluster.run("cache create pair --replication-factor 2 --consistency quorum").stderr
    copies = {cache["CACHE"]: cache["COPIES"] for cache in cluster.table("cache ls")}
    assert (copies["c"], copies["wide"], copies["leased"]) == ("3", "3/5", "3")
    cluster.run("cache rm wide --yes")


def test_replicas_survive_a_restart_of_everything(cluster):
    cluster.run(f"cache create c {QUORUM}")
    cluster.run("cache put c key value")
    assert end(cluster.process, within=60) == 0
    with Dev(cluster.directory, "--nodes=3", cores="0") as again:
        again.wait_for("")
        assert again.out("cache get c key") == "value"
        assert {row["STATE"] for row in again.table("cluster upgrade finish")} == {"enabled", "optional"}


def test_a_restored_catalog_recovers_the_voters_from_the_brokers(cluster):
    cluster.run(f"cache create c {QUORUM}")
    cluster.run("cache put c key value")
    backup, restored, log = (cluster.directory / name for name in ["backup.json", "restored", "restored.log"])
    cluster.run(f"cluster backup {backup}")
    # The voters change after the backup.
    cluster.run("cache set c --replication-factor 1")
    until("one replica is left", lambda: cluster.table("shard ls --name c")[0]["REPLICAS"] == "-", within=60)
    cluster.run("cache put c key newer")
    assert start([program("felix-ctrl"), "restore", backup, f"--data-dir={restored}"], log).wait(60) == 0
    address = cluster.ready["controlplane_url"].removeprefix("http://").rstrip("/")
    # While `felix dev` is paused, it cannot restart the original.
    suspend(cluster.process.pid)
    os.kill(cluster.ready["pids"]["ctrl"], signal.SIGKILL)
    until("the port is free", lambda: cluster.run("node ls", check=False).returncode == 3)
    arguments = [f"--data-dir={restored}", f"--bind={address}", "--metrics-bind=127.0.0.1:0"]
    replacement = start([program("felix-ctrl"), *arguments], log)
    try:
        until("the voters are recovered", lambda: "voters_recovered" in cluster.out("cluster events", check=False))
        cluster.run(confirm := "cluster recovery confirm --settings catalog --yes")
        until("there are three again", lambda: cluster.table("shard ls --name c")[0]["IN_SYNC"].count(",") == 2)
        # A broker that reports its newer setting only after the confirmation opens another recovery.
        until("the cluster is healthy", lambda: cluster.run(confirm) and cluster.codes("") == (), within=60)
        assert cluster.run("cache get c key").stdout == "newer"
    finally:
        replacement.kill()
        replacement.wait()
        cluster.process.send_signal(signal.SIGCONT)


def test_an_unreplicated_shard_waits_for_a_volume_that_was_only_unmounted(cluster, watch_health):
    cluster.run("cache create solo --replication-factor 1")
    cluster.run("cache put solo key value")
    until("the key is reported", lambda: "(1 key" in cluster.run("cache rm solo", check=False).stderr)
    watch_health(cluster, "solo")
    node_id = cluster.table("shard ls --name solo")[0]["LEADER"]
    data = next(node["data_dir"] for node in cluster.ready["nodes"] if node["node_id"] == node_id)

    def restart(*renames):
        suspend(cluster.process.pid)
        os.kill(cluster.pid_of(node_id), signal.SIGKILL)
        for old, new in renames:
            os.rename(data + old, data + new)
        cluster.process.send_signal(signal.SIGCONT)

    restart(("", ".unmounted"))
    cluster.wait_for("/solo", "log_lost")
    cluster.wait_for("/orders")
    until("it asks first", lambda: "lose every" in cluster.run("placement abandon solo 0 --cache", check=False).stderr)
    restart(("", ".empty"), (".unmounted", ""))
    cluster.wait_for("")
    assert cluster.run("placement abandon solo 0 --cache --yes", check=False).returncode == 4
    assert cluster.run("cache get solo key").stdout == "value"
    restart(("", ".lost"))
    cluster.wait_for("/solo", "log_lost")
    assert "lose every record (1 key" in cluster.run("placement abandon solo 0 --cache --yes").stderr
    cluster.wait_for("")
    until("the shard is served, empty", lambda: cluster.run("cache get solo key", check=False).returncode == 5)


def test_an_interrupted_pub_reports_the_records_in_doubt(cluster, watch_health):
    watch_health(cluster, "orders")
    cluster.run(f"stream create s --durable {QUORUM}")
    publisher, _ = cluster.command("pub", "s", "-o", "json", stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
    print("stored", file=publisher.stdin, flush=True)
    until("it is stored", lambda: cluster.run("sub s --from earliest --until-end").stdout == "stored\n")
    with paused(*(node["pid"] for node in cluster.ready["nodes"])):
        # More than the pipe and the reader's buffers hold, so some of it has been sent when this returns.
        publisher.stdin.write(("x" * 99_999 + "\n") * 20)
        publisher.stdin.flush()
        publisher.send_signal(signal.SIGINT)
        publisher.send_signal(signal.SIGTERM)
        assert publisher.wait(60) == 6
    summary = json.load(publisher.stdout)
    assert summary["unknown"] > 0 and summary["sent"] == summary["acknowledged"] + summary["unknown"]
    assert 1 <= summary["first_unacknowledged"] <= summary["acknowledged"] + 1
