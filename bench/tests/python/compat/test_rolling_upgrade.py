"""A cluster under load is upgraded from a release, one process at a time, following docs/operate/upgrading.md.

It needs that release's binaries in FELIX_RELEASED_BIN_DIR; `make test-upgrade` builds them.
"""

import collections
import functools
import itertools
import json
import pathlib
import subprocess
import threading

import pytest

from compat.releases import RELEASED, by_key
from support.cluster import WAIT_S, Cluster
from support.instances import STREAMS
from support.processes import ROOT, end, program, start
from support.waiting import Job, until

pytestmark = [pytest.mark.long, pytest.mark.upgrade]


class Load:
    """Released clients that publish, count and consume until they are stopped. Any failure of theirs fails the test."""

    def __init__(self, cluster):
        self.cluster, self.stopping, self.sent, self.added, self.consumed = cluster, threading.Event(), [], 0, []
        self.jobs = [Job(work) for work in [self.publish, self.count, self.consume]]

    def publish(self):
        with self.cluster.spawn("pub", "orders", "--key-column=1", "--retry-for=60s") as publisher:
            for number in itertools.takewhile(lambda _: not self.stopping.wait(0.01), itertools.count()):
                self.sent.append(f"key-{number % 7}\t{number} {'x' * 2_000}")
                print(self.sent[-1], file=publisher.stdin, flush=True)
            errors = publisher.communicate(timeout=WAIT_S)[1]
            assert publisher.returncode == 0, errors

    def count(self):
        while not self.stopping.wait(0.2):
            self.cluster.run("counter", "add", "totals", "orders", "1")
            self.added += 1

    def consume(self):
        with self.cluster.consumer("readers") as consumer:
            consumer.subscribe(["orders"])
            while not self.stopping.is_set() or len(set(self.consumed)) < len(self.sent):
                self.consumed += [each.value().decode() for each in consumer.consume(500, 0.1) if not each.error()]

    def until_progress(self):
        def progress():
            assert not any(job.done and job.result() is None for job in self.jobs)
            return [len(self.sent), self.added, len(self.consumed)]

        before = progress()
        until("every client makes progress", lambda: all(map(int.__gt__, progress(), before)), WAIT_S)

    def stop(self):
        self.stopping.set()
        for job in self.jobs:
            job.result(2 * WAIT_S)


class Crowd:
    """SDK clients of both builds, each in its own process. Every subscriber checks every publisher's records."""

    PUBLISHERS, SUBSCRIBERS, KEYS = 24, 6, 256

    def __init__(self, cluster, stream):
        self.cluster, self.stopping = cluster, threading.Event()
        publish = ["pub", stream, "--key-column=1", "--retry-for=60s", "--output=json"]
        self.publishers = [self.spawn(number, *publish) for number in range(self.PUBLISHERS)]
        self.subscribers = [self.spawn(number, "sub", stream, "--from=earliest") for number in range(self.SUBSCRIBERS)]
        # Records by publisher, and by key.
        self.sent, self.received = [0] * self.PUBLISHERS, [collections.Counter() for _ in self.subscribers]
        self.feeder = Job(self.feed)
        self.readers = [Job(functools.partial(self.read, number)) for number in range(self.SUBSCRIBERS)]

    def spawn(self, number, command, *arguments):
        felix = pathlib.Path(RELEASED) / "felix" if number % 2 else program("felix")
        log = self.cluster.directory / f"{command}-{number}.log"
        pipes = dict.fromkeys(["stdin", "stdout"], subprocess.PIPE)
        return start([felix, command, *arguments], log, env=self.cluster.client_env(), text=True, **pipes)

    def logs(self):
        return {log.name: log.read_text()[-500:] for log in self.cluster.directory.glob("[ps]ub-*.log")}

    def feed(self):
        """One publisher of each build sends bursts, and the others send single records."""
        while not self.stopping.wait(0.05):
            for number, publisher in enumerate(self.publishers):
                first, count = self.sent[number], 32 if number < 2 else 1
                records = (divmod(record, self.KEYS) for record in range(first, first + count))
                publisher.stdin.write("".join(f"{number}/{key}\t{turn}\t{'x' * 200}\n" for turn, key in records))
                publisher.stdin.flush()
                self.sent[number] += count

    def read(self, number):
        for line in self.subscribers[number].stdout:
            self.check(line, self.received[number])

    @staticmethod
    def check(line, received):
        key, turn, _ = line.split("\t")
        assert int(turn) == received[key], f"record {turn} of key {key} came after {received[key]} of its records"
        received[key] += 1

    def expected(self):
        return collections.Counter(
            f"{number}/{record % self.KEYS}" for number, count in enumerate(self.sent) for record in range(count)
        )

    def until_delivered(self):
        """Waits until every subscriber has all that has been sent so far."""
        expected = self.expected()

        def has_arrived():
            assert not any(job.done and job.result() is None for job in self.readers), self.logs()
            return all(own[key] >= count for own in self.received for key, count in expected.items())

        until("every subscriber has every record", has_arrived, WAIT_S)

    def until_progress(self):
        def has_sent():
            assert all(own.poll() is None for own in self.publishers), self.logs()
            return all(map(int.__gt__, self.sent, before))

        before = list(self.sent)
        until("every publisher has a new record", has_sent, WAIT_S)
        self.until_delivered()

    def finish(self):
        """Checks that every record was acknowledged, and delivered exactly once."""
        self.stopping.set()
        self.feeder.result(WAIT_S)
        for publisher, sent in zip(self.publishers, self.sent, strict=True):
            printed = publisher.communicate(timeout=WAIT_S)[0]
            assert publisher.returncode == 0, self.logs()
            assert json.loads(printed).items() >= {"acknowledged": sent, "idempotent": True}.items()
        self.until_delivered()
        for subscriber, reader in zip(self.subscribers, self.readers, strict=True):
            end(subscriber)
            reader.result(WAIT_S)
        assert self.received == [self.expected()] * self.SUBSCRIBERS

    def kill(self):
        self.stopping.set()
        for process in self.publishers + self.subscribers:
            process.kill()
            process.wait()


def upgrade_each(cluster, first):
    """Restarts each server with the current build, and yields after each."""
    groups = [cluster.instances, list(cluster.nodes.values())]
    for number, server in enumerate(itertools.chain(*(groups if first == "control plane" else groups[::-1]))):
        until("it is healthy", lambda: cluster.get("/v1/cluster/health")["healthy"], WAIT_S)
        # A broker under load may take up to 48 s to drain, which is longer than `stop` waits.
        assert end(server.process, WAIT_S) == 0
        server.arguments[0] = program(pathlib.Path(server.arguments[0]).name)
        server.start()
        cluster.settle()
        yield number


def features(cluster, *states):
    """The fleet features that the control plane knows, or those in one of these states."""
    rows = cluster.get("/v1/fleet/features")["features"]
    return {row["feature"] for row in rows if not states or row["state"] in states}


def use_queue(cluster, number):
    """Repeats the earlier jobs and adds one. Only that job is stored and delivered."""
    jobs = [f'{{"job": {job}}}\n' for job in range(number + 1)]
    assert cluster.json("pub", "jobs", "--id-field=job", stdin="".join(jobs))["duplicates"] == number
    assert cluster.run("group", "poll", "jobs", "workers", "--ack", "--count=1").stdout == jobs[-1]


def use_packed_stream(cluster, number):
    """Adds a compressed batch and a dead letter with a reason, changes a cluster-wide setting, and reads all back."""
    clicks = [f"click {step} {'x' * 2_000}\n" for step in range(number + 1)]
    cluster.run("pub", "clicks", stdin=clicks[-1])
    assert cluster.replay("clicks") == "".join(clicks)
    (job,) = cluster.run("group", "poll", "clicks", "counters", "--max=1", "--output=json").stdout.splitlines()
    cluster.run("group", "dead", "add", "clicks", "counters", f"0/{json.loads(job)['offset']}", f"--reason={number}")
    dead = cluster.json("group", "dead", "ls", "clicks", "counters")
    assert [row["reason"] for row in dead] == [str(step) for step in range(number + 1)]
    assert number == 0 or f"eu>r{number - 1}" in cluster.run("cluster", "settings").stdout
    cluster.run("cluster", "set", f"region_bridges=eu>r{number}")


@pytest.mark.parametrize("first", ["control plane", "brokers"])
def test_a_cluster_under_load_is_upgraded_one_process_at_a_time(first, tmp_path, monkeypatch):
    monkeypatch.setattr(Cluster, "program", lambda _, name: str(pathlib.Path(RELEASED) / name))
    # Health compares the instances, and the others have this default.
    flags = ["--token-requests-per-second=20"]
    with Cluster(tmp_path, catalog="raft", instances=3, brokers=3, kafka=True, store=True, ctrl_flags=flags) as cluster:
        cluster.run("stream", "create", "orders", "--durable", "--shards=3", "--tier=default", "--retention-bytes=1MiB")
        cluster.run("cache", "create", "totals")
        released_features = features(cluster)
        cluster.run("stream", "create", "jobs", "--durable", "--dedup-window=1h")
        cluster.run("stream", "set", "jobs", "--shards=2")
        cluster.run("group", "create", "jobs", "workers", "--ordered")
        cluster.run("pub", "jobs", "--key=tomorrow", "--delay=24h", stdin="too early\n")
        use_queue(cluster, 0)
        cluster.run("stream", "create", "prices", "--compact", "--compact-max-lag=200ms")
        cluster.run("stream", "create", "clicks", "--durable", "--compression=zstd")
        use_packed_stream(cluster, 0)
        load = Load(cluster)
        try:
            load.until_progress()
            cluster.run("stream", "backup", "orders")
            for number in upgrade_each(cluster, first):
                # Old and new instances take turns at changing settings that old and new brokers have stored.
                cluster.retry("PATCH", f"{STREAMS}/orders", {"retention": {"max_size_bytes": (1 << 20) + number}})
                load.until_progress()
                use_queue(cluster, number + 1)
                cluster.run("pub", "prices", "--key=tea", stdin=f"superseded\n{number}\n")
                use_packed_stream(cluster, number + 1)
            added = features(cluster) - released_features
            assert not added & features(cluster, "enabled", "automatic"), "the release can still come back"
            cluster.run("cluster", "upgrade", "finish")
            assert added <= features(cluster, "enabled", "optional")
            load.until_progress()
        finally:
            load.stop()

        monkeypatch.undo()
        cluster.until_findings()
        use_packed_stream(cluster, number + 2)
        assert by_key(cluster.replay("orders").splitlines()) == by_key(load.sent)
        until("only the last price remains", lambda: cluster.replay("prices") == f"{number}\n", WAIT_S)
        assert set(load.consumed) == set(load.sent)
        assert int(cluster.run("counter", "get", "totals", "orders").stdout) == load.added
        cluster.run("stream", "backup", "orders")
        cluster.run("stream", "restore", "orders", "--name=latest", "--as=copy")
        assert by_key(cluster.replay("copy").splitlines()) == by_key(load.sent)


@pytest.mark.parametrize("first", ["control plane", "brokers"])
def test_many_clients_of_both_builds_keep_every_key_in_order_through_an_upgrade(first, tmp_path, monkeypatch):
    monkeypatch.setattr(Cluster, "program", lambda _, name: str(pathlib.Path(RELEASED) / name))
    with Cluster(tmp_path, brokers=3, cores="0-1", kafka=True, store=True) as cluster:
        replicated = ["--durable", "--replication-factor=3", "--consistency=quorum"]
        cluster.run("stream", "create", "orders", "--shards=48", *replicated)
        cluster.healthy(48)
        crowd = Crowd(cluster, "orders")
        try:
            crowd.until_progress()
            for _ in upgrade_each(cluster, first):
                crowd.until_progress()
            cluster.run("cluster", "upgrade", "finish")
            until("every new feature is on", lambda: features(cluster) == features(cluster, "enabled", "optional"))
            crowd.until_progress()
            # This failover uses whatever those features allow.
            cluster.healthy(48)
            cluster.nodes["broker-1"].kill()
            crowd.until_progress()
            cluster.nodes["broker-1"].start()
            crowd.until_progress()
            crowd.finish()
        finally:
            crowd.kill()

        monkeypatch.undo()
        cluster.until_findings()
        stored = collections.Counter()
        for line in cluster.replay("orders").splitlines():
            Crowd.check(line, stored)
        assert stored == crowd.expected()
        assert all(shard["records"] for shard in cluster.json("stream", "stats", "orders")["shards"])


def test_the_current_clients_work_with_the_release(tmp_path, monkeypatch):
    monkeypatch.setattr(Cluster, "program", lambda _, name: str(pathlib.Path(RELEASED) / name))
    with Cluster(tmp_path) as cluster:
        cluster.run("stream", "create", "orders", "--durable", "--shards=3")
        cluster.run("stream", "create", "payments", "--durable")
        cluster.run("cache", "create", "values")
        monkeypatch.undo()
        # The release would choose unsafe defaults.
        for kind in ["stream", "cache"]:
            assert cluster.run(kind, "create", "unnamed", check=False).returncode != 0
        cluster.run("pub", "orders", "--key-column=1", stdin="".join(f"{number}\n" for number in range(30)))
        assert [cluster.json("pub", "payments", "--id=1", stdin="x\n")["duplicates"] for _ in range(2)] == [0, 1]
        cluster.run("cache", "put", "values", "key", "value")
        assert cluster.run("cache", "get", "values", "key").stdout.strip() == "value"
        log, pipes = tmp_path / "worker.log", {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
        with start([ROOT / "target/ci/examples/worker"], log, env=cluster.env, **pipes) as worker:
            until("every job is done", lambda: [own["lag"] for own in cluster.json("group", "ls", "orders")] == [0])
            assert worker.communicate(timeout=WAIT_S)[0].count(b"attempts: 1") == 30
        assert worker.returncode == 0, log.read_text()
