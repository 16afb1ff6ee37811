"""The published client against `felix dev --nodes 3`, while the only broker that it was given is dead."""

import os
import signal
from functools import partial

import pytest

from support.client_forms import eventually
from support.dev import Dev
from support.health_watch import health_agrees
from support.waiting import suspend, until

S = ("demo", "default")
KEYS = [f"key-{n}" for n in range(12)]


@pytest.fixture
def dev(tmp_path):
    with Dev(tmp_path, "--nodes=3") as made, health_agrees(made.client_env(), "orders"):
        yield made
        made.process.send_signal(signal.SIGCONT)


@pytest.mark.slow
def test_the_python_client_follows_the_death_of_its_seed(dev):
    dev.run("cache", "create", "kept", "--shards=3", "--replication-factor=3", "--consistency=quorum")
    client = dev.connect()
    records = client.subscribe_sharded("orders", start="earliest")
    acked = {}

    def write(phase):
        for key in KEYS:
            value = f"{key} {phase}".encode()
            acked[value] = eventually("a publish", partial(client.publish, "orders", value, key=key.encode()), 120)
            eventually("a put", partial(client.cache_put, *S, "kept", value.decode(), value), 120)

    write("before")
    # While `felix dev` is paused, it cannot restart the broker.
    suspend(dev.process.pid)
    seed = dev.ready["nodes"][0]["pid"]
    os.kill(seed, signal.SIGKILL)
    write("after")

    for value in acked:
        assert client.cache_get(*S, "kept", value.decode()) == value
    delivered = []
    while not set(acked.items()) <= set(delivered):
        item = records.next_event(60)
        assert item is not None, f"{len(delivered)} of {len(acked)} records arrived"
        if hasattr(item, "event"):
            delivered.append((item.event.payload, item.event.offset))
    assert len(delivered) == len(set(delivered))
    polled = [record for shard in range(4) for record in client.group_poll(*S, "orders", shard, "workers", wait=1)]
    assert {record.payload for record in polled} == set(acked)
    dev.process.send_signal(signal.SIGCONT)
    until("the broker has restarted", lambda: dev.ready["nodes"][0]["pid"] != seed, within=60)
