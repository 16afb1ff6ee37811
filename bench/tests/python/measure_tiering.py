"""Measures tiered storage against a directory and SeaweedFS: `measure_tiering.py [MiB of history]`.

It prints the figures in docs/performance.md. FELIX_BIN_DIR names the binaries, as for the tests.
"""

import contextlib
import fcntl
import json
import os
import pathlib
import statistics
import subprocess
import sys
import tempfile
import threading
import time

from object_stores import KEY, SECRET, Bucket, Directory, SeaweedFS
from processes import NAMESPACE, TENANT, ControlPlane, program
from tiered import MIB, Stream, TieredBroker
from waiting import until

ROUNDS = 7
NULL = os.open(os.devnull, os.O_WRONLY)
CACHE_MIB = 64
# The publishes that cause uploads, or the reader, run at this many 4 KiB records per second.
BACKGROUND_RATE = 12_500
SETTINGS = {
    "commit_slot_bytes": "64MiB",
    "segment_bytes": "64MiB",
    "fsync": "periodic",
    "offload_cache": f"{CACHE_MIB}MiB",
}


def load(broker, stream, batch, rate, seconds):
    """Starts an open-loop publisher of 4 KiB records."""
    (broker.folder / "load.token").write_text(broker.token)
    command = f"load --addr {broker.addr} --ca {broker.ca_file} --token-file {broker.folder / 'load.token'}"
    command += f" --tenant {TENANT} --namespace {NAMESPACE} --stream {stream} --size 4096 --batch {batch}"
    command += f" --rate {rate // batch} --warmup 0s --duration {seconds}s --json"
    return subprocess.Popen([program("felix-bench"), *command.split()], stdout=subprocess.PIPE)


def p99_us(broker):
    return json.loads(load(broker, "probe", 1, 1_000, 3).communicate()[0])["ack_latency"]["p99_us"]


def fill(broker, name, flags, mib):
    stream = Stream.create(broker, name, flags)
    load(broker, name, 32, 25_600, mib / 100).communicate()
    if "--tier" in flags:
        until("the history is uploaded", lambda: stream.stats()[0]["upload_lag_bytes"] == 0, 600)
    return stream


def replay(broker, name, bytes_per_s=None):
    """Reads and discards a stream, at most at the given rate."""
    process, read, began = broker.spawn(f"sub {name} --from earliest --until-end"), 0, time.monotonic()
    fcntl.fcntl(process.stdout, fcntl.F_SETPIPE_SZ, MIB)
    while count := os.splice(process.stdout.fileno(), NULL, MIB):
        read += count
        if bytes_per_s:
            time.sleep(max(0, began + read / bytes_per_s - time.monotonic()))
            if time.monotonic() > began + 3.5:
                return process.kill()
    assert process.wait() == 0, process.stderr.read()


def plain_gets(store, paths):
    """Reads the objects one after the other, over one connection."""
    if isinstance(store, Directory):
        return subprocess.run(["cat", *paths], cwd=store.root, stdout=subprocess.DEVNULL, check=True)
    base = store.definition["url"].replace("s3:/", store.definition["endpoint"])
    signed = ["--aws-sigv4", "aws:amz:us-east-1:s3", f"-u{KEY}:{SECRET}", "-Hx-amz-content-sha256: UNSIGNED-PAYLOAD"]
    urls = [f"{base}/{path}" for path in paths]
    return subprocess.run(["curl", "-sf", "--noproxy", "*", *signed, *urls], stdout=subprocess.DEVNULL, check=True)


def timed(action):
    began = time.monotonic()
    action()
    return time.monotonic() - began


def compare(label, arms):
    """Runs the arms in turn, and prints each one's median and its median ratio to the first."""
    rounds = [[measure() for measure in arms.values()] for _ in range(ROUNDS)]
    for at, name in enumerate(arms):
        ratios = sorted(figures[at] / figures[0] for figures in rounds)
        median, spread = statistics.median(figures[at] for figures in rounds), f"{ratios[0]:.2f} to {ratios[-1]:.2f}"
        print(f"{label}, {name}: {median:.0f}, ratio {statistics.median(ratios):.2f} ({spread})", flush=True)


@contextlib.contextmanager
def started(folder, store):
    folder.mkdir()
    plane = ControlPlane(folder)
    broker = TieredBroker(plane, folder, store, **SETTINGS)
    try:
        yield broker
    finally:
        broker.discard()
        plane.discard()


def measure_traffic(broker, mib):
    history = fill(broker, "remote", "--tier archive --retention-bytes 16MiB", mib)
    fill(broker, "local", "", mib)
    Stream.create(broker, "probe", "--retention-bytes 64MiB")
    Stream.create(broker, "plain", "--retention-bytes 64MiB")
    Stream.create(broker, "offloaded", "--retention-bytes 64MiB --tier archive --tier-retention-bytes 256MiB")
    objects = history.objects()
    megabytes = sum(objects.values()) / 1e6

    def while_writing(stream):
        writer = load(broker, stream, 16, BACKGROUND_RATE, 3.5)
        figure = p99_us(broker)
        writer.communicate()
        until("uploads have ended", lambda: broker.metric("tier_lag_bytes") == 0, 60)
        return figure

    def while_reading(stream):
        reader = threading.Thread(target=replay, args=(broker, stream, BACKGROUND_RATE * 4096))
        reader.start()
        figure = p99_us(broker)
        reader.join()
        return figure

    compare("p99 in us", {f"writing {name}": lambda n=name: while_writing(n) for name in ["plain", "offloaded"]})
    compare("p99 in us", {f"reading {name}": lambda n=name: while_reading(n) for name in ["local", "remote"]})
    broker.restart()
    before = broker.resident_bytes()
    replay(broker, "remote")
    grown, cache = broker.resident_bytes() - before, broker.metric("tier_cache_bytes")
    print(f"a replay adds {grown // MIB} MiB of memory; the cache holds {cache // MIB:.0f} of {CACHE_MIB} MiB")
    arms = {"plain GETs": lambda: plain_gets(broker.store, list(objects))}
    arms |= {f"{name} replay": lambda n=name: replay(broker, n) for name in ["remote", "local"]}
    compare("MB/s", {name: lambda a=action: megabytes / timed(a) for name, action in arms.items()})


def measure_restarts(small, large, mib):
    def restart(broker):
        broker.restart()
        broker.run("sub history --from earliest --count 1 -o json")

    for broker, size in [(small, mib / 100), (large, mib)]:
        fill(broker, "history", "--tier archive --retention-bytes 2MiB", size)
    arms = {"1x history": small, "100x history": large}
    compare("ms to the oldest record", {name: lambda b=b: 1e3 * timed(lambda: restart(b)) for name, b in arms.items()})


def main(mib):
    with tempfile.TemporaryDirectory() as directory:
        root = pathlib.Path(directory)
        for kind in ["directory", "s3"]:
            print(kind)
            (root / kind).mkdir()
            server = SeaweedFS(root / kind) if kind == "s3" else None
            stores = [Bucket(server, name) if server else Directory(root / kind / name) for name in "abc"]
            with started(root / f"{kind}-a", stores[0]) as broker:
                measure_traffic(broker, mib)
            with started(root / f"{kind}-b", stores[1]) as small, started(root / f"{kind}-c", stores[2]) as large:
                measure_restarts(small, large, mib)
            if server:
                server.kill()


if __name__ == "__main__":
    main(int(sys.argv[1]) if len(sys.argv) > 1 else 1_000)
