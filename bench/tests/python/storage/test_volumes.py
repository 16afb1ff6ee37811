"""Brokers with several volumes, each on a file system of its own, of which one fills or freezes."""

import itertools
import os
import re
import subprocess

import pytest

from support.cluster import WAIT_S, Cluster
from support.drives import KEYED, VOLUMES, Drives
from support.processes import scrape
from support.waiting import until


def add_tenant(cluster, *flags):
    """Creates a tenant with the stream `other`, and returns the flags that log in to it."""
    cluster.run("tenant", "create", "small")
    key = cluster.run("key", "create", "boss", "--tenant=small", "--permission=tenant.manage:tenant:small").stdout
    (cluster.directory / "boss.key").write_text(key)
    login = ["--tenant=small", "--credential-file=boss.key"]
    cluster.run("namespace", "create", "default", *login)
    cluster.run("stream", "create", "other", *flags, *login)
    return login


def test_moves_and_drains_do_not_wait_for_a_brokers_next_report(tmp_path):
    def move(stream, volume, *flags):
        cluster.run("volume", "move", stream, "0", "--node=broker-2", f"--to=broker-2-{volume}", *flags)

    with Drives(tmp_path) as cluster:
        for stream in ["one", "two", "three"]:
            cluster.run("stream", "create", stream, "--durable")
            move(stream, "a")
        until("the moves have ended", lambda: not cluster.json("volume", "moves"), WAIT_S)

        cluster.run("volume", "drain", "broker-2", "broker-2-a", "--wait")
        cluster.run("volume", "undrain", "broker-2", "broker-2-a")
        move("one", "a", "--wait")

        cluster.publish("one")
        move("one", "b", "--wait")
        cluster.run("volume", "drain", "broker-2", "broker-2-a", "--wait")
        cluster.nodes["broker-2"].kill()
        cluster.run("volume", "undrain", "broker-2", "broker-2-a")
        move("one", "a")
        assert [os.path.basename(own["to"]) for own in cluster.json("volume", "moves")] == ["broker-2-a"]


def test_a_restarted_control_plane_ends_a_drain_while_its_broker_is_down(tmp_path):
    with Cluster(tmp_path, brokers=0) as cluster:
        node = cluster.node("broker-1", f"--storage-dir={cluster.files}/a,{cluster.files}/b").start()

        def states():
            return [own["state"] for own in cluster.json("volume", "ls")]

        until("both volumes are listed", states, WAIT_S)
        cluster.run("volume", "drain", "broker-1", "a", "--wait")
        node.kill()
        cluster.instances[0].kill()
        cluster.instances[0].start()
        cluster.run("volume", "undrain", "broker-1", "a")
        assert "give one of these paths" in cluster.run("volume", "undrain", "broker-1", "c", check=False).stderr
        node.start()
        until("the volumes are in use", lambda: states() in (["ok", "ok"], ["low", "low"]), WAIT_S)


def test_new_shards_spread_over_the_volumes_and_avoid_a_full_one(tmp_path):
    with Drives(tmp_path) as cluster:
        cluster.run("stream", "create", "even", "--durable", "--shards=4")
        for name in cluster.volumes():
            cluster.until_volume(name, state="ok", replicas=2)

        with cluster.full("broker-2", "a"):
            cluster.until_volume("broker-2-a", state="full")
            cluster.run("stream", "create", "single", "--durable", "--shards=9", "--replication-factor=1")
            cluster.publish("single")
            # It gets the broker's three new shards, and the two that leave the full volume.
            cluster.until_volume("broker-2-b", replicas=2 + 3 + 2)
            cluster.until_volume("broker-2-a", replicas=0)

            assert [volume["state"] for volume in cluster.json("node", "info", "broker-2")["volumes"]] == ["full", "ok"]
            assert "broker-2-a  full" in cluster.run("node", "info", "broker-2").stdout
            assert re.search(r"broker-2:\S+-a +full", cluster.run("top", "--once").stdout)
            metrics = scrape(cluster.nodes["broker-2"].ready["metrics_url"])
            assert f'felix_volume_writable{{volume="{cluster.files}/broker-2-a"}} 0\n' in metrics
        assert "no node `broker-9`" in cluster.run("volume", "ls", "--node=broker-9", check=False).stderr


@pytest.mark.slow
@pytest.mark.parametrize(("fault", "file_system"), [("full", "tmpfs"), ("stalled", "ext4")])
def test_a_volume_that_cannot_be_written_gives_up_its_leaderships(tmp_path, fault, file_system):
    with Drives(tmp_path, file_system) as cluster:
        cluster.run("stream", "create", "orders", "--durable", "--shards=12")
        cluster.publish("orders")
        volume = cluster.busiest("broker-1")

        with getattr(cluster, fault)("broker-1", volume):
            cluster.publish("orders")
            cluster.until_volume(f"broker-1-{volume}", state=fault, leaders=0)
            cluster.publish("orders")
            assert f"disk_{fault}" in cluster.findings()
        cluster.until_findings()
        assert sorted(cluster.replay("orders").split()) == sorted(KEYED.split() * 3)


@pytest.mark.long
@pytest.mark.root
def test_the_replicas_of_a_volume_that_stays_stalled_are_rebuilt_on_another(tmp_path):
    with Drives(tmp_path, "ext4") as cluster:
        cluster.run("stream", "create", "orders", "--durable", "--shards=12")
        cluster.publish("orders")
        volume = cluster.busiest("broker-1")
        (other,) = set(VOLUMES) - {volume}
        with cluster.stalled("broker-1", volume):
            cluster.publish("orders")
            until("the rebuild", lambda: cluster.volumes()[f"broker-1-{other}"]["replicas"] == 12, 3 * WAIT_S)
            cluster.until_findings("disk_stalled")
            cluster.nodes["broker-2"].kill()
            cluster.publish("orders")
        assert sorted(cluster.replay("orders").split()) == sorted(KEYED.split() * 3)


@pytest.mark.slow
@pytest.mark.parametrize("crowded", [2, 1])
def test_a_replicated_stream_at_its_share_of_the_followers_stays_readable_and_can_be_trimmed(tmp_path, crowded):
    with Drives(tmp_path) as cluster:
        cluster.run("stream", "create", "greedy", "--durable", "--shards=1")
        add_tenant(cluster, "--memory", "--shards=1")
        cluster.publish("greedy")
        followers = cluster.json("shard", "ls", "--name=greedy")[0]["replicas"]
        for node, volume in itertools.product(followers[:crowded], VOLUMES):
            subprocess.run(["fallocate", "--length=120M", f"{cluster.mounted(node, volume)}/filler"], check=True)
        records = ("x" * 99_999 + "\n") * 20

        def publish():
            # Writes that are in flight when the followers reach half of their margin wait for 3 s.
            return cluster.run("pub", "greedy", "--rate=50", "--retry-for=8s", stdin=records, check=False)

        refusal = next((done for done in (publish() for _ in range(65)) if done.returncode), None)
        if crowded == 2:
            assert "other replicas are nearly full" in refusal.stderr and "unknown" not in refusal.stderr
        else:
            assert refusal is None
        assert "pool_full" in cluster.findings()
        assert all(volume["state"] != "full" for volume in cluster.volumes().values())
        assert len(cluster.run("sub", "greedy", "--from=earliest", "--count=5").stdout.splitlines()) == 5
        cluster.run("stream", "trim", "greedy", "--keep=1", "--yes")
        cluster.until_findings()
        cluster.publish("greedy")


@pytest.mark.slow
@pytest.mark.parametrize("tenants", [1, 2])
def test_followers_that_fill_at_full_speed_leave_their_shard_readable_and_room_for_another_tenant(tmp_path, tenants):
    with Drives(tmp_path) as cluster:
        cluster.run("stream", "create", "greedy", "--durable", "--shards=1")
        small = add_tenant(cluster, "--durable", "--shards=6") if tenants == 2 else None
        cluster.publish("greedy")
        before = cluster.json("shard", "ls", "--name=greedy")[0]
        for node, volume in itertools.product(before["replicas"], VOLUMES):
            subprocess.run(["fallocate", "--length=100M", f"{cluster.mounted(node, volume)}/filler"], check=True)
        refusal = cluster.run("pub", "greedy", "--retry-for=8s", stdin=("x" * 9_999 + "\n") * 16_000, check=False)
        assert refusal.returncode
        assert len(cluster.run("sub", "greedy", "--from=earliest", "--count=5").stdout.splitlines()) == 5
        if small:
            cluster.run("pub", "other", "--key-column=1", *small, stdin=KEYED)
        cluster.run("stream", "trim", "greedy", "--keep=1", "--yes")
        cluster.until_findings()
        cluster.publish("greedy")
