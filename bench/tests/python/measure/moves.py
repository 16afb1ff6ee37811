"""Measures how long a move between cores pauses a shard: `python -m measure.moves [MB/s of other traffic to it]`.

`python -m measure.moves growth` measures the pause while a stream doubles its shards instead.

It prints the figures in docs/reference/performance.md. FELIX_BIN_DIR names the binaries, as for the tests.
"""

import contextlib
import pathlib
import statistics
import sys
import tempfile
import time

import felix

from support.cluster import DEFAULT_SLOTS, Cluster
from support.cores import KINDS, move_to_core, repeating, shard_load
from support.processes import end

ROUNDS = 20
WINDOW_S = 0.5


def longest_waits(cluster, name, replicas):
    """The longest wait for an ack, in ms, in windows with a move and in the windows between them."""
    client, core = cluster.connect(), shard_load(cluster, name)["core"]

    def publish(_):
        began = time.monotonic()
        client.publish("main", "default", name, b"x" * 256, ack="per_message")
        return (time.monotonic() - began) * 1e3

    windows = {"with a move": [], "without": []}
    with repeating(publish) as waits:
        time.sleep(WINDOW_S)
        for _ in range(ROUNDS):
            for label, longest in windows.items():
                first = len(waits)
                if label == "with a move":
                    core = 1 - core
                    move_to_core(cluster, name, core, replicas=replicas)
                time.sleep(WINDOW_S)
                longest.append(max(waits[first:]))
    return windows


def growth_waits(cluster, name, flags):
    """The longest wait for an ack, in ms, while a stream goes from four shards to eight, and for as long after."""
    cluster.run("stream", "create", name, "--shards=4", *flags)
    client = cluster.connect()

    def publish(number):
        began = time.monotonic()
        while True:
            try:
                client.publish("main", "default", name, b"x" * 256, key=b"%d" % number)
                return (time.monotonic() - began) * 1e3
            except felix.FelixError as error:
                # This client leaves the retry to the application.
                if "shard count is out of date" not in str(error):
                    raise

    with repeating(publish) as waits:
        time.sleep(WINDOW_S)
        first, began = len(waits), time.monotonic()
        cluster.run("stream", "set", name, "--shards=8")
        time.sleep(WINDOW_S)
        second = len(waits)
        time.sleep(time.monotonic() - began)
    return max(waits[first:second]), max(waits[second:])


@contextlib.contextmanager
def started(brokers):
    with tempfile.TemporaryDirectory() as directory:
        with Cluster(pathlib.Path(directory), DEFAULT_SLOTS, brokers=brokers, cores="0,1") as cluster:
            yield cluster


def growth():
    for kind, flags in KINDS.items():
        with started(3 if kind == "replicated" else 1) as cluster:
            rounds = [growth_waits(cluster, f"s{number}", flags) for number in range(ROUNDS // 4)]
            for label, longest in zip(["while it grows", "afterwards"], zip(*rounds, strict=True), strict=True):
                print(f"{kind}, {label}: median {statistics.median(longest):.1f} ms, worst {max(longest):.1f} ms")


def main(rate):
    for kind, flags in KINDS.items():
        replicas = 3 if kind == "replicated" else 1
        with started(replicas) as cluster:
            cluster.run("stream", "create", kind, "--shards=1", *flags)
            records = cluster.directory / "records"
            records.write_bytes((b"x" * 9_999 + b"\n") * 1_000)
            load = cluster.spawn("pub", kind, f"--rate={rate * 100}", *[records] * 500) if rate else None
            for label, longest in longest_waits(cluster, kind, replicas).items():
                print(f"{kind}, {label}: median {statistics.median(longest):.1f} ms, worst {max(longest):.1f} ms")
            if load:
                end(load)


if __name__ == "__main__":
    argument = sys.argv[1] if len(sys.argv) > 1 else "0"
    growth() if argument == "growth" else main(int(argument))
