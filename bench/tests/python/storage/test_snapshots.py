"""Leaders and followers load a cache from a snapshot of its keys."""

import contextlib

import pytest

from support.bare import BareCluster
from support.client_forms import SyncFace, connect
from support.processes import NAMESPACE, TENANT
from support.waiting import until

KEYS = 400
VALUE_BYTES = 16 << 10


@pytest.fixture
def cluster(tmp_path):
    with BareCluster(tmp_path, brokers=3, scrub_bytes_per_sec=0) as started:
        yield started


def snapshot_end(broker):
    """The offset from which the broker would replay, as the header of its newest snapshot has it."""
    ends = [0]
    for path in broker.directory.glob("data/**/*.state"):
        with contextlib.suppress(FileNotFoundError):
            ends.append(int.from_bytes(path.read_bytes()[64:72], "little") if int(path.stem, 16) else 0)
    return max(ends)


def test_every_replica_of_a_cache_restarts_from_its_snapshot(cluster):
    def value(key):
        return key.to_bytes(2, "big") * (VALUE_BYTES // 2)

    cache, token = cluster.create_cache("values"), cluster.token
    client = connect(SyncFace, cluster, token)
    for key in range(KEYS):
        client.cache_put(TENANT, NAMESPACE, cache, str(key), value(key))
    # A short end of the log is not worth another snapshot.
    until("all replicas have snapshots", lambda: min(map(snapshot_end, cluster.brokers)) >= KEYS - 16)
    cluster.stop()
    cluster.start()
    cluster.until_served("cache_shards")
    client = connect(SyncFace, cluster, token)
    for key in [0, KEYS // 2, KEYS - 1]:
        assert client.cache_get(TENANT, NAMESPACE, cache, str(key)) == value(key)
    for member in cluster.brokers:
        assert member.metric("log_read_bytes_total") < KEYS * VALUE_BYTES / 2
