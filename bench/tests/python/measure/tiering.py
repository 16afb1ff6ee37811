"""Measures tiered storage against a directory and SeaweedFS: `python -m measure.tiering [MiB of history]`.

It prints the figures in docs/reference/performance.md. FELIX_BIN_DIR names the binaries, as for the tests.
"""

import contextlib
import fcntl
import json
import os
import pathlib
import shutil
import socket
import statistics
import subprocess
import sys
import tempfile
import threading
import time

from support.bare import BareCluster
from support.object_stores import KEY, SECRET, Bucket, Directory, SeaweedFS
from support.processes import NAMESPACE, TENANT, program
from support.tiered import MIB, Stream
from support.waiting import until

ROUNDS = 21
# With 21 rounds, the ratios of these ranks enclose the true median with 97% confidence.
LOW, HIGH = 5, 15
# The usual time to the first byte of a GET from S3 in the same region.
FIRST_BYTE_S = 0.02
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
    command = f"load --addr {broker.addr} --ca {broker.ca_file} --token-file {broker.directory / 'load.token'}"
    command += f" --tenant {TENANT} --namespace {NAMESPACE} --stream {stream} --size 4096 --batch {batch}"
    command += f" --rate {rate // batch} --warmup 0s --duration {seconds}s --json"
    return subprocess.Popen([program("felix-bench"), *command.split()], stdout=subprocess.PIPE)


def p99_us(broker, seconds=2):
    return json.loads(load(broker, "probe", 1, 1_000, seconds).communicate()[0])["ack_latency"]["p99_us"]


def fill(broker, name, flags, mib):
    stream = Stream.create(broker, name, flags)
    assert load(broker, name, 32, 25_600, mib / 100).wait() == 0
    if "--tier" in flags:
        until("the history is uploaded", lambda: stream.stats()[0]["upload_lag_bytes"] == 0, 600)
    return stream


def replay(broker, name):
    """Reads a stream and discards it, as `plain_gets` does with the objects."""
    process = broker.spawn(f"sub {name} --from earliest --until-end", stdout=subprocess.DEVNULL)
    assert process.wait() == 0, process.stderr.read()


def read_slowly(broker, name, seconds):
    """Reads a stream at the background rate."""
    process, read, began = broker.spawn(f"sub {name} --from earliest"), 0, time.monotonic()
    fcntl.fcntl(process.stdout, fcntl.F_SETPIPE_SZ, MIB)
    while time.monotonic() < began + seconds:
        read += os.splice(process.stdout.fileno(), NULL, MIB)
        time.sleep(max(0, began + read / (BACKGROUND_RATE * 4096) - time.monotonic()))
    process.kill()


def plain_gets(store, paths):
    """Reads the objects one after the other, over one connection."""
    if isinstance(store, Directory):
        return subprocess.run(["cat", *paths], cwd=store.root, stdout=subprocess.DEVNULL, check=True)
    base = store.definition["url"].replace("s3:/", store.definition["endpoint"])
    signed = ["--aws-sigv4", "aws:amz:us-east-1:s3", f"-u{KEY}:{SECRET}", "-Hx-amz-content-sha256: UNSIGNED-PAYLOAD"]
    urls = [f"{base}/{path}" for path in paths]
    return subprocess.run(["curl", "-sf", "--noproxy", "*", *signed, *urls], stdout=subprocess.DEVNULL, check=True)


def uncache(store, paths):
    """Removes a directory's objects from the page cache, where old history would not be."""
    for path in paths if isinstance(store, Directory) else []:
        with open(store.root / path) as file:
            os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)


def distant(endpoint):
    """Starts a relay that delays each request to `endpoint`, and returns its URL."""
    listener = socket.create_server(("127.0.0.1", 0))

    def forward(source, target, delay_s):
        out, into = os.pipe()
        fcntl.fcntl(into, fcntl.F_SETPIPE_SZ, MIB)
        target.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        with contextlib.suppress(OSError):
            while left := os.splice(source.fileno(), into, MIB):
                if delay_s:
                    time.sleep(delay_s)
                while left:
                    left -= os.splice(out, target.fileno(), left)
            target.shutdown(socket.SHUT_WR)
        os.close(out)
        os.close(into)

    def accept():
        while True:
            client, server = listener.accept()[0], socket.create_connection(("127.0.0.1", endpoint.split(":")[2]))
            for direction in [(client, server, FIRST_BYTE_S), (server, client, 0)]:
                threading.Thread(target=forward, args=direction, daemon=True).start()

    threading.Thread(target=accept, daemon=True).start()
    return f"http://127.0.0.1:{listener.getsockname()[1]}"


def timed(action):
    began = time.monotonic()
    action()
    return time.monotonic() - began


def compare(label, arms):
    """Runs the arms in turn, and prints each one's median and its median ratio to the first."""
    rounds = [[measure() for measure in arms.values()] for _ in range(ROUNDS)]
    for at, name in enumerate(arms):
        ratios = sorted(figures[at] / figures[0] for figures in rounds)
        median = statistics.median(figures[at] for figures in rounds)
        spread = f"{ratios[LOW]:.2f} to {ratios[HIGH]:.2f}"
        print(f"{label}, {name}: {median:.0f}, ratio {statistics.median(ratios):.2f} ({spread})", flush=True)


@contextlib.contextmanager
def started(folder, store, **settings):
    folder.mkdir()
    with BareCluster(folder, store=store, **SETTINGS | settings) as broker:
        (folder / "load.token").write_text(broker.token)
        yield broker
    shutil.rmtree(folder)


def measure_traffic(broker, mib):
    history = fill(broker, "remote", "--tier archive --local-retention-bytes 16MiB", mib)
    fill(broker, "local", "", mib)
    Stream.create(broker, "probe", "--retention-bytes 64MiB")
    Stream.create(broker, "plain", "--retention-bytes 64MiB")
    Stream.create(broker, "offloaded", "--local-retention-bytes 64MiB --tier archive --retention-bytes 256MiB")
    objects = history.objects()

    def while_writing(stream):
        writer = load(broker, stream, 16, BACKGROUND_RATE, 2.5)
        figure = p99_us(broker)
        assert writer.wait() == 0
        until("uploads have ended", lambda: broker.metric("tier_lag_bytes") == 0, 60)
        return figure

    def while_reading(stream):
        reader = threading.Thread(target=read_slowly, args=(broker, stream, 2.5))
        reader.start()
        figure = p99_us(broker)
        reader.join()
        return figure

    compare("p99 in us", {f"writing {name}": lambda n=name: while_writing(n) for name in ["plain", "offloaded"]})
    compare("p99 in us", {f"reading {name}": lambda n=name: while_reading(n) for name in ["local", "remote"]})

    def speed(action):
        uncache(broker.store, objects)
        return sum(objects.values()) / 1e6 / timed(action)

    arms = {"plain GETs": lambda: speed(lambda: plain_gets(broker.store, objects))}
    arms["remote replay"] = lambda: speed(lambda: replay(broker, "remote"))
    compare("MB/s", arms | {"local replay": lambda: speed(lambda: replay(broker, "local"))})
    if isinstance(broker.store, Bucket):
        broker.store.definition["endpoint"] = distant(broker.store.definition["endpoint"])
        broker.restart()
        compare("MB/s from a distant store", arms)


def measure_memory(broker, mib):
    """Prints how much the peak memory grows with four readers, which start a quarter of the history apart."""
    (shard,) = fill(broker, "history", "--tier archive --local-retention-bytes 1MiB", mib).stats()
    broker.restart()
    broker.run("sub history --last 1 --count 1 -o json")
    proc = pathlib.Path(f"/proc/{broker.process.pid}")
    (proc / "clear_refs").write_text("5")
    before = int((proc / "status").read_text().split("VmRSS:")[1].split()[0]) * 1024
    commands = [f"sub history --from {shard['tail'] // 4 * part} --until-end" for part in range(4)]
    readers = [broker.spawn(command, stdout=subprocess.DEVNULL) for command in commands]
    assert [reader.wait() for reader in readers] == [0] * 4
    peak = int((proc / "status").read_text().split("VmHWM:")[1].split()[0]) * 1024
    cache = broker.metric("tier_cache_bytes")
    print(f"peak memory grows by {(peak - before) // MIB} MiB; the cache holds {cache // MIB:.0f} of {CACHE_MIB} MiB")


def measure_restarts(small, large, mib):
    def restart(broker):
        broker.restart()
        broker.run("sub history --from earliest --count 1 -o json")

    for broker, size in [(small, mib / 100), (large, mib)]:
        fill(broker, "history", "--tier archive --local-retention-bytes 2MiB", size)
    arms = {"1x history": small, "100x history": large}
    compare("ms to the oldest record", {name: lambda b=b: 1e3 * timed(lambda: restart(b)) for name, b in arms.items()})


def main(mib):
    with tempfile.TemporaryDirectory() as directory:
        root = pathlib.Path(directory)
        for kind in ["directory", "s3"]:
            print(kind)
            (root / kind).mkdir()
            server = SeaweedFS(root / kind) if kind == "s3" else None
            stores = [Bucket(server, name) if server else Directory(root / kind / name) for name in "abcde"]
            with started(root / f"{kind}-a", stores[0]) as broker:
                measure_traffic(broker, mib)
            with started(root / f"{kind}-b", stores[1]) as small, started(root / f"{kind}-c", stores[2]) as large:
                measure_restarts(small, large, mib)
            for size, store in [("1MiB", stores[3]), ("256MiB", stores[4])]:
                with started(root / f"{kind}-{size}", store, segment_bytes=size) as broker:
                    print(f"segments of {size}", end=": ")
                    measure_memory(broker, mib)
            if server:
                server.kill()


if __name__ == "__main__":
    main(int(sys.argv[1]) if len(sys.argv) > 1 else 1_000)
