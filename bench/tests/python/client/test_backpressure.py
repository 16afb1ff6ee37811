"""A reader that pauses while records of mixed sizes trickle in keeps its connection and loses nothing."""

import random
import time

import felix
import pytest

from support.processes import ALL_RIGHTS, CACHE_RIGHTS, NAMESPACE, TENANT
from support.text import payloads
from support.waiting import in_time, until

SCOPE = (TENANT, NAMESPACE)


def mixed_records(count):
    sizes = random.Random(1).choices([1000, 20], weights=[4, 6], k=count)
    return [(b"%d" % number).ljust(size) for number, size in enumerate(sizes)]


@pytest.fixture(scope="module")
def broker_options():
    return {"cores": "0", "fsync": "none"}


def new_client(broker):
    token = broker.plane.mint(ALL_RIGHTS + CACHE_RIGHTS)
    return felix.Client(broker.addr, tenant_id=TENANT, token=token, ca_file=broker.ca_file)


def test_a_subscriber_paused_in_the_history_keeps_its_connection(broker):
    # More history than the client's own queues hold.
    stream = broker.create_stream("paused", durable=True)
    writer, reader = new_client(broker), new_client(broker)
    history, live = [b"old"] * 70_000, mixed_records(2500)
    broker.run(f"pub {stream}", stdin=b"\n".join(history).decode())
    ended = broker.metric("subscriber_disconnect_total")
    subscription = reader.subscribe(*SCOPE, stream, start="earliest")
    for record in live:
        writer.publish(*SCOPE, stream, record)
    assert broker.metric("subscriber_disconnect_total") == ended
    expected = history + live
    assert payloads(subscription, len(expected)) == expected


def test_a_paused_watch_gets_every_change(broker):
    cache = broker.create_cache("paused")
    writer, reader = new_client(broker), new_client(broker)
    watch = reader.watch_cache(*SCOPE, cache, felix.CacheWatchFilter.key("k"))
    values = [value[:700] for value in mixed_records(3500)]
    for value in values:
        writer.cache_put(*SCOPE, cache, "k", value)
    assert [watch.recv(20).value for _ in values] == values


def test_unacknowledged_publishes_to_a_stalled_shard_all_arrive(small_broker):
    broker = small_broker(sub_queue_policy="block", replay_ring_max_bytes="1MiB", publish_queue_wait_ms=300_000)
    stream, writer = broker.create_stream("stalled"), new_client(broker)
    # Nothing reads the subscriber's output yet, so it stalls the shard once its buffers are full.
    subscriber = broker.spawn(f"sub {stream}")
    assert "reading" in in_time(subscriber.stderr.readline)
    sent = []

    def publish(record):
        writer.publish(*SCOPE, stream, record, ack="none")
        sent.append(record.decode() + "\n")

    until("the shard stalls", lambda: publish(b"x" * 200_000) or broker.metric("broker_ingress_queue_depth") > 3, 120)
    for record in mixed_records(3500):
        publish(record)
        # Gives each record its own packet.
        time.sleep(0.001)
    assert broker.metric("publish_written_total") < len(sent) - 3500
    assert in_time(lambda: all(subscriber.stdout.readline() == line for line in sent), 60)
