"""Measures takeover pauses and the cost of a large catalog: `python -m measure.stores [takeover] [scale]`.

It prints the figures in docs/reference/performance.md. FELIX_BIN_DIR names the binaries, as for the tests.
"""

import contextlib
import itertools
import pathlib
import statistics
import sys
import tempfile
import threading
import time

from support.cluster import WAIT_S, Cluster, url_of
from support.instances import STREAMS, Postgres, StandIns, keep_connected
from support.processes import stream_definition
from support.waiting import Job, until

ROUNDS = 3
NAMES = (f"s{number}" for number in itertools.count())


@contextlib.contextmanager
def three_instances(store, postgres):
    with tempfile.TemporaryDirectory() as directory:
        catalog = store if store == "raft" else postgres.new_database()
        with Cluster(pathlib.Path(directory), catalog=catalog, instances=3, brokers=0) as cluster:
            yield cluster


def longest_pauses(attempts, victims):
    """Repeats each attempt on its own thread, kills the victims, and returns each longest gap between successes."""
    stop, successes = threading.Event(), [[] for _ in attempts]

    def repeat(attempt, times):
        while not stop.wait(0.01):
            if attempt():
                times.append(time.monotonic())

    jobs = [Job(lambda pair=pair: repeat(*pair)) for pair in zip(attempts, successes, strict=True)]
    until("everything works", lambda: all(len(times) > 10 for times in successes), WAIT_S)
    for victim in victims:
        victim.kill()
    end = time.monotonic() + 6  # Longer than a takeover, so that a late pause is seen too.
    until("everything works again", lambda: all(times[-1] > end for times in successes), WAIT_S)
    stop.set()
    for job in jobs:
        job.result(WAIT_S)
    return [max(after - before for before, after in itertools.pairwise(times[5:])) for times in successes]


def takeover_round(cluster, brokers, with_broker):
    """Kills the active instance, and the leader of the published shard if asked to."""
    cluster.healthy(1)
    active, leader = cluster.active(), brokers[int(cluster.get("/v1/shard-assignments")["items"][0]["leader"][-1]) - 1]
    call = keep_connected(cluster, next(url for url in cluster.urls() if url != url_of(active)))
    cluster.broker_addresses = [broker.ready["broker_addr"] for broker in brokers if broker is not leader]
    token = {"FELIX_AUTH_TOKEN": cluster.admin_token("felix-broker")}

    def publish():
        return cluster.run("pub", "orders", stdin="x\n", env=token, check=False).returncode == 0

    def write():
        return call("POST", "/v1/tenants/main/namespaces", {"namespace": next(NAMES), "display_name": "n"})[0] == 201

    victims = [active, leader] if with_broker else [active]
    pauses = longest_pauses([write, publish], victims)
    for victim in victims:
        victim.start()
    cluster.settle()
    return pauses


def takeover(store, postgres):
    with three_instances(store, postgres) as cluster:
        brokers = cluster.start_brokers(3).brokers
        cluster.run("stream", "create", "orders", "--durable", "--replication-factor=3")
        for lost, with_broker in [("the active instance", False), ("it and the shard's leader", True)]:
            rounds = [takeover_round(cluster, brokers, with_broker) for _ in range(ROUNDS)]
            writes, publishes = (", ".join(f"{pause:.2f}" for pause in own) for own in zip(*rounds, strict=True))
            print(f"{store}, losing {lost}: writes pause {writes} s; publishes pause {publishes} s")


def status_mib(instance, field):
    lines = pathlib.Path(f"/proc/{instance.process.pid}/status").read_text().splitlines()
    return next(int(line.split()[1]) >> 10 for line in lines if line.startswith(field))


def scale(store, postgres):
    """Alternates between catalogs of 10,000 and 100,000 shards, creating and deleting a stream of one shard."""
    with contextlib.ExitStack() as stack:
        clusters = {streams: stack.enter_context(three_instances(store, postgres)) for streams in (10, 100)}
        for streams, cluster in clusters.items():
            stack.enter_context(StandIns(cluster, 3)).fill(streams, 1_000)
        latencies = {streams: [] for streams in clusters}
        for _, (streams, cluster) in itertools.product(range(5), clusters.items()):
            call = keep_connected(cluster, url_of(cluster.active()))
            for name in itertools.islice(NAMES, 20):
                for request in [("POST", STREAMS, stream_definition(name)), ("DELETE", f"{STREAMS}/{name}")]:
                    began = time.monotonic()
                    assert call(*request)[0] in (201, 204)
                    latencies[streams].append((time.monotonic() - began) * 1e3)
                    time.sleep(0.01)
        for streams, cluster in clusters.items():
            cuts = statistics.quantiles(latencies[streams], n=100)
            now, peak = (max(status_mib(own, field) for own in cluster.instances) for field in ("VmRSS", "VmHWM"))
            print(
                f"{store}, {streams * 1_000} shards: a write takes {cuts[49]:.1f} ms (mean "
                f"{statistics.mean(latencies[streams]):.1f}, p99 {cuts[98]:.1f}); {now} MiB resident, peak {peak}"
            )
        clusters[100].active().kill()
        began = time.monotonic()
        clusters[100].create("afterwards")
        print(f"{store}, 100000 shards: a takeover pauses writes for {time.monotonic() - began:.2f} s")


if __name__ == "__main__":
    with Postgres() as server:
        for case, kind in itertools.product(sys.argv[1:] or ["takeover", "scale"], ["raft", "postgres"]):
            {"takeover": takeover, "scale": scale}[case](kind, server)
