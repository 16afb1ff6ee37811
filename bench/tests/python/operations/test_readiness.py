"""Health and the probes pass only while a broker may stop."""

import shutil
import urllib.error
import urllib.request

import pytest

from support.bare import BareCluster
from support.client_forms import SyncFace, connect
from support.cluster import NAMES, WAIT_S, Cluster
from support.processes import NAMESPACE, TENANT
from support.waiting import until


@pytest.fixture
def cluster(tmp_path):
    """Broker 3 has 655 KiB of key memory. The others have enough."""
    with BareCluster(tmp_path, brokers=3, memory="64MiB", key_memory_percent=[20, 20, 1]) as started:
        yield started


def test_health_fails_while_a_follower_lacks_key_memory_and_passes_once_it_has_loaded_again(cluster):
    def fill(cache, keys):
        for key in keys:
            client.cache_put(TENANT, NAMESPACE, cache, f"{key:01000}", b"value")

    caches = [cluster.create_cache(name) for name in "abc"]
    small, large = [cache for cache in caches if cluster.leader(cache) != "node-3"][:2]
    client = connect(SyncFace, cluster, cluster.plane.mint([f"cache.write:cache:{TENANT}/*/*"]))
    fill(small, range(300))
    fill(large, range(400))
    until("the follower has dropped the larger cache", lambda: "replica_unloaded" in cluster.findings())
    assert not cluster.health()["healthy"]
    cluster.delete_cache(small)
    until("it has loaded the larger cache again", lambda: cluster.health()["healthy"])
    fill(large, range(400, 700))
    until("it could not lead that cache", lambda: "no_room_to_lead" in cluster.findings())


def probe(server, path):
    try:
        return urllib.request.urlopen(server.ready["metrics_url"] + path, timeout=WAIT_S).status
    except urllib.error.HTTPError as error:
        return error.code


def test_the_probes_hold_up_restarts_while_a_broker_rebuilds_or_the_control_plane_is_down(tmp_path):
    def failing(path):
        return {name for name, node in site.nodes.items() if probe(node, path) != 200}

    def until_all_pass():
        until("every probe passes", lambda: not failing("/ready?in_sync") and not failing("/can-stop"), WAIT_S)

    with Cluster(tmp_path, brokers=3, small=True) as site:
        until_all_pass()
        site.run("placement", "limits", "--bytes-per-sec=1MiB")
        site.run("stream", "create", "big", "--durable", "--replication-factor=3")
        site.run("pub", "big", stdin=("x" * 500_000 + "\n") * 60)
        until_all_pass()

        leader = site.leader("big")
        wiped = next(name for name in NAMES[1:] if name != leader)
        site.nodes[wiped].stop()
        shutil.rmtree(site.files / wiped / "log")
        site.nodes[wiped].start()
        assert wiped in failing("/ready?in_sync")
        # Another broker fails briefly while it loads the shard, as it does when the leader moves.
        until("the others are in sync", lambda: failing("/ready?in_sync") == {wiped}, WAIT_S)
        assert failing("/can-stop") == set(NAMES) - {wiped}
        assert not failing("/ready")
        site.run("placement", "limits", "--bytes-per-sec=auto")
        until_all_pass()
        assert site.health()["under_replicated_shards"] == 0

        site.active().kill()
        until("no broker may be evicted", lambda: failing("/ready?in_sync") == set(NAMES), WAIT_S)
        assert not failing("/ready") and failing("/can-stop") == set(NAMES)


def test_an_instance_is_in_sync_only_once_it_votes(tmp_path):
    with Cluster(tmp_path, catalog="raft", brokers=0) as site:
        # A group keeps an odd number of voters.
        second = site.add(*site.invite())
        until("the learner is ready", lambda: probe(second, "/ready") == 200, WAIT_S)
        assert [probe(instance, "/ready?in_sync") for instance in site.instances] == [200, 503]
        site.add(*site.invite())
        until("all vote", lambda: {probe(instance, "/ready?in_sync") for instance in site.instances} == {200}, WAIT_S)
