"""The gateway's memory for event streams and pages."""

import concurrent.futures
import contextlib
import itertools
import os
import signal
import threading

import pytest

from measure.gateway import peak_mib
from support.cluster import Cluster
from support.gateways import WAIT_S, Gateway
from support.waiting import Job, until

RECORD = "x" * 100_000


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with Cluster(tmp_path_factory.mktemp("gateway-reads")) as cluster:
        yield cluster


def fill(cluster, gateway, shards, batches, records):
    """Creates a stream with a frame of large records for each batch. Returns its path and each shard's offsets."""
    name = f"s{shards}"
    cluster.run("stream", "create", name, "--durable", f"--shards={shards}")
    path, stored = f"streams/{name}/records", []
    for key in range(batches):
        stored += gateway.ok(f"POST {path}", {"records": [{"payload": RECORD, "key": str(key)}] * records})["results"]
    return path, offsets(stored)


def offsets(records):
    found = {}
    for record in records:
        assert record.get("payload", RECORD) == RECORD
        found.setdefault(record["shard"], []).append(record["offset"])
    return found


def take(events, expected):
    records = (event["data"] for event in events if event.get("event") != "start")
    return offsets(itertools.islice(records, sum(map(len, expected.values()))))


def pages(gateway, path):
    page = {"more": True}
    while page["more"]:
        reply = gateway.call(f"GET {path}" + (f"?cursor={page['cursor']}" if "cursor" in page else ""))
        # On a slow machine, a page's turn may not come within its deadline.
        if reply.status == 429:
            continue
        assert reply.status == 200, reply
        page = reply.json
        yield from page["records"]


def test_clients_that_do_not_read_give_way_and_miss_nothing(cluster):
    gateway = Gateway(cluster, "--read-memory=16MiB")
    path, expected = fill(cluster, gateway, shards=2, batches=12, records=10)
    with contextlib.ExitStack() as stack, concurrent.futures.ThreadPoolExecutor(6) as pool:
        stalled = [stack.enter_context(gateway.events(f"{path}?from=earliest")) for _ in range(6)]
        until("they hold memory", lambda: gateway.used("queued_bytes") > 1 << 20)
        with gateway.events(f"{path}?from=earliest") as events:
            assert take(events, expected) == expected
        assert list(pool.map(lambda events: take(events, expected), stalled)) == [expected] * 6
    pools = "window_bytes", "arriving_bytes", "queued_bytes"
    until("all memory is free", lambda: not any(map(gateway.used, pools)))


@contextlib.contextmanager
def crawling(pid):
    """Lets a process run for only a moment, five times a second."""
    done = threading.Event()

    def throttle():
        while not done.wait(0.002):
            os.kill(pid, signal.SIGSTOP)
            done.wait(0.2)
            os.kill(pid, signal.SIGCONT)

    job = Job(throttle)
    try:
        yield
    finally:
        done.set()
        job.result()


def test_a_page_from_a_slow_broker_ends_early_while_others_wait(cluster):
    gateway, path, readers = Gateway(cluster, "--read-memory=16MiB"), "streams/wide/records", 5
    cluster.run("stream", "create", "wide", "--durable", "--shards=32")
    records = [{"payload": "x", "key": str(key)} for key in range(90)]
    stored = gateway.ok(f"POST {path}", {"records": records})["results"]
    assert len(gateway.ok(f"GET {path}")["records"]) == len(stored)

    def short_page():
        replies = pool.map(gateway.call, [f"GET {path}"] * readers)
        return next((reply.json for reply in replies if reply.status == 200 and reply.json["more"]), None)

    with concurrent.futures.ThreadPoolExecutor(readers) as pool, crawling(cluster.brokers[0].process.pid):
        first = until("a page ends early", short_page, within=WAIT_S)
    rest = gateway.ok(f"GET {path}?cursor={first['cursor']}")
    assert first["records"] and not rest["more"]
    read = [(record["shard"], record["offset"]) for record in first["records"] + rest["records"]]
    assert read == sorted((record["shard"], record["offset"]) for record in stored)


@pytest.mark.slow
@pytest.mark.exclusive
def test_300_replays_stay_within_the_bound(cluster):
    gateway, shards, readers = Gateway(cluster, "--read-memory=64MiB"), 8, 300
    path, expected = fill(cluster, gateway, shards, batches=12, records=4)
    idle_mib, started = peak_mib(gateway.process.pid), threading.Barrier(readers)

    def replay(number):
        started.wait(WAIT_S)
        if number % 3 == 0:
            return offsets(pages(gateway, path))
        with gateway.events(f"{path}?from=earliest") as events:
            return take(events, expected)

    with concurrent.futures.ThreadPoolExecutor(readers) as pool:
        assert all(found == expected for found in pool.map(replay, range(readers)))
    # The formula of the gateway reference.
    assert peak_mib(gateway.process.pid) - idle_mib < 64 + readers * (256 + shards * 128) / 1024
