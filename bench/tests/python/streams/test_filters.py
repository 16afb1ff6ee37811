"""Filtered Rust and JavaScript readers, compared with a filter that is applied to the whole stream."""

import contextlib
import json
import random

import pytest

from support.cluster import Cluster
from support.gateways import WAIT_S, Gateway
from support.javascript import node_env
from support.needs import find_tool
from support.processes import end, program, start
from support.waiting import until

# Each filter's flags, its form in JavaScript, and what it means.
FILTERS = [
    (["--key=k3", "--key=k17"], {"key": ["k3", "k17"]}, lambda key, _: key in ("k3", "k17")),
    (
        ["--key-prefix=k1", "--header=region=eu"],
        {"keyPrefix": "k1", "headers": {"region": "eu"}},
        lambda key, region: key.startswith("k1") and region == "eu",
    ),
]
FIELDS = "key", "shard", "offset", "payload", "appended_at_ms"


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with Cluster(tmp_path_factory.mktemp("filters"), brokers=3, store=True) as cluster:
        cluster.gateway = Gateway(cluster)
        yield cluster


def rows(records):
    return [tuple(record[field] for field in FIELDS) for record in records]


def by_key(found):
    """Keeps the order within each key."""
    return sorted(found, key=lambda row: row[0])


class Readers(contextlib.ExitStack):
    """A Rust and a JavaScript reader for each filter, from the start of the stream."""

    def __init__(self, cluster, directory, stream):
        super().__init__()
        self.cluster, self.stream, self.outputs = cluster, stream, []
        for number, (flags, conditions, matches) in enumerate(FILTERS):
            rust = [program("felix"), "sub", stream, "--from=earliest", "--output=json", *flags]
            node = [find_tool("node"), directory / "filtered.mjs", stream, json.dumps(conditions)]
            for name, command in {"rust": rust, "node": node}.items():
                path = cluster.directory / f"{stream}-{name}-{number}.out"
                options = {"env": node_env(cluster, cluster.gateway), "stdout": self.enter_context(path.open("w"))}
                self.callback(end, start(command, path.with_suffix(".log"), **options))
                self.outputs.append((path, matches))

    def check(self):
        records = replay(self.cluster, self.stream)
        for path, matches in self.outputs:
            wanted = rows(record for record in records if matches(record["key"], record["headers"][0]["value"]))
            assert 0 < len(wanted) < len(records) / 4
            assert by_key(printed(path, len(wanted))) == by_key(wanted)


def printed(path, count):
    until(f"{path.name} has {count} records", lambda: path.read_text().count("\n") >= count, WAIT_S)
    return rows(map(json.loads, path.read_text().splitlines()))


def replay(cluster, stream, *flags):
    def attempt():
        done = cluster.run("sub", stream, "--from=earliest", "--until-end", "--output=json", *flags, check=False)
        return done.returncode == 0 and done

    return [json.loads(line) for line in until(f"{stream} is read", attempt, WAIT_S).stdout.splitlines()]


def publish(cluster, stream, seed, size):
    """Compression halves these records."""
    seeded = random.Random(seed)
    for region in "eu", "us":
        lines = [json.dumps({"key": f"k{n % 40}", "data": seeded.randbytes(size).hex()}) for n in range(400)]
        cluster.run("pub", stream, "--key-field=key", f"--header=region={region}", stdin="\n".join(lines))


@contextlib.contextmanager
def without_leader(cluster, stream):
    leader = cluster.nodes[cluster.leader(stream)]
    leader.kill()
    yield
    leader.start()
    cluster.healthy(len(cluster.json("shard", "ls")))


@pytest.mark.slow
def test_filters_are_exact_through_a_failover_added_shards_compression_and_a_tier(cluster, application):
    flags = ["--durable", "--shards=2", "--compression=zstd", "--tier=default", "--local-retention-bytes=1MiB"]
    cluster.run("stream", "create", "history", *flags)
    with Readers(cluster, application, "history") as live:
        for seed in range(3):
            publish(cluster, "history", seed, 4_000)
        cluster.until_uploaded("history")
        cluster.run("stream", "set", "history", "--shards=5", "--compression=lz4")
        publish(cluster, "history", 3, 100)
        with without_leader(cluster, "history"):
            publish(cluster, "history", 4, 100)
        live.check()

    def is_evicted():
        first = cluster.shard_stats("history")
        return first["bytes"] < first.get("remote_bytes", 0) - (1 << 20)

    until("the oldest records are only in the store", is_evicted, WAIT_S)
    with Readers(cluster, application, "history") as late:
        late.check()
    assert replay(cluster, "history", "--key-prefix=absent") == []


@pytest.mark.slow
def test_filters_are_exact_after_compaction_and_a_failover(cluster, application):
    cluster.run("stream", "create", "table", "--compact", "--compact-max-lag=200ms", "--shards=2", "--compression=lz4")
    publish(cluster, "table", 0, 100)
    lines = [json.dumps({"key": f"k{number}"}) for number in range(0, 40, 2)]
    cluster.run("pub", "table", "--key-field=key", "--header=region=eu", stdin="\n".join(lines))
    until("each key has one record", lambda: len(replay(cluster, "table")) == 40, WAIT_S)
    with Readers(cluster, application, "table") as readers:
        readers.check()
        cluster.run("stream", "set", "table", "--no-compact")
        with without_leader(cluster, "table"):
            publish(cluster, "table", 1, 100)
        readers.check()
