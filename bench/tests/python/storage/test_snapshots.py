"""Leaders and followers load a cache from a snapshot of its keys."""

import contextlib

import pytest

from support.client_forms import SyncFace, connect
from support.processes import NAMESPACE, TENANT, Broker, Brokers
from support.trio import Trio
from support.waiting import until

KEYS = 400
VALUE_BYTES = 16 << 10


@pytest.fixture
def cluster(make_folder):
    brokers = Brokers(make_folder, Trio)
    yield brokers(cores=1, settings={"scrub_bytes_per_sec": 0})
    brokers.end()


def snapshot_end(broker):
    """The offset from which the broker would replay, as the header of its newest snapshot has it."""
    ends = [0]
    for path in broker.folder.glob("data/**/*.state"):
        with contextlib.suppress(FileNotFoundError):
            ends.append(int.from_bytes(path.read_bytes()[64:72], "little") if int(path.stem, 16) else 0)
    return max(ends)


def test_every_replica_of_a_cache_restarts_from_its_snapshot(cluster):
    def value(key):
        return key.to_bytes(2, "big") * (VALUE_BYTES // 2)

    cache, token = (
        cluster.create_cache("values"),
        cluster.plane.mint([f"cache.{verb}:cache:{TENANT}/*/*" for verb in ["read", "write"]]),
    )
    client = connect(SyncFace, cluster, token)
    for key in range(KEYS):
        client.cache_put(TENANT, NAMESPACE, cache, str(key), value(key))
    # A short end of the log is not worth another snapshot.
    until("all replicas have snapshots", lambda: min(map(snapshot_end, cluster.members)) >= KEYS - 16)
    cluster.stop()
    cluster.start()
    cluster.serves_caches()
    client = connect(SyncFace, cluster, token)
    for key in [0, KEYS // 2, KEYS - 1]:
        assert client.cache_get(TENANT, NAMESPACE, cache, str(key)) == value(key)
    for member in cluster.members:
        assert Broker.metric(member, "log_read_bytes_total") < KEYS * VALUE_BYTES / 2
