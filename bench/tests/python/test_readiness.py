"""Health passes only while any one broker may stop."""

import pytest

from cluster import Cluster
from conftest import Brokers, connect
from faces import SyncFace
from processes import NAMESPACE, TENANT
from waiting import until


@pytest.fixture
def cluster(make_folder):
    """Broker 3 has 655 KiB of key memory. The others have enough."""
    brokers = Brokers(make_folder, Cluster)
    yield brokers(cores=1, settings={"memory": "64MiB", "key_memory_percent": [20, 20, 1]})
    brokers.end()


def test_health_fails_while_a_follower_lacks_key_memory_and_passes_once_it_has_loaded_again(cluster):
    def codes():
        return {finding["code"] for finding in cluster.plane.operate("GET", "cluster/health")["findings"]}

    def leader(cache):
        shards = cluster.plane.operate("GET", "shard-assignments/snapshot")["items"]
        return next(shard["leader"] for shard in shards if shard["stream"] == cache)

    def fill(cache, keys):
        for key in keys:
            client.cache_put(TENANT, NAMESPACE, cache, f"{key:01000}", b"value")

    caches = [cluster.create_cache(name) for name in "abc"]
    small, large = [cache for cache in caches if leader(cache) != "node-3"][:2]
    client = connect(SyncFace, cluster, cluster.plane.mint([f"cache.write:cache:{TENANT}/*/*"]))
    fill(small, range(300))
    fill(large, range(400))
    until("the follower has dropped the larger cache", lambda: "replica_unloaded" in codes())
    assert not cluster.plane.operate("GET", "cluster/health")["healthy"]
    cluster.delete_cache(small)
    until("it has loaded the larger cache again", lambda: cluster.plane.operate("GET", "cluster/health")["healthy"])
    fill(large, range(400, 700))
    until("it could not lead that cache", lambda: "no_room_to_lead" in codes())
