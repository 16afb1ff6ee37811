"""Measures offloading to a slow store, moves, handovers and tenant isolation: `measure_disks.py [PART...]`.

FELIX_BIN_DIR names the binaries, as for the tests.
"""

import contextlib
import json
import pathlib
import socket
import statistics
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable

from clouds import MockS3
from drives import Drives
from measure_tiering import load, p99_us, plain_gets, started, timed
from object_stores import Bucket, Directory, SeaweedFS
from processes import ControlPlane
from tenants import POOLS, Shared
from tiered import MIB, Stream
from waiting import until

ROUNDS = 3
DELAY_S, REQUEST_BYTES_PER_S = 0.03, 10e6
BACKLOG_MIB, SHARD_MIB = 4_000, 1_536
POOL_RUN_S = 5


def report(label: str, pairs: list[tuple[float, float]]) -> None:
    """Prints the medians of a baseline and a figure that were measured in turn, and their ratios."""
    ratios = sorted(figure / baseline for baseline, figure in pairs)
    baseline, figure = (statistics.median(column) for column in zip(*pairs, strict=True))
    spread = f"{ratios[0]:.2f} to {ratios[-1]:.2f}"
    print(f"{label}: {baseline:.1f} and {figure:.1f}, ratio {statistics.median(ratios):.2f} ({spread})", flush=True)


def throttled(endpoint: str) -> str:
    """Starts a relay that delays each request to `endpoint` and limits its rate, and returns its URL."""
    listener = socket.create_server(("127.0.0.1", 0), backlog=256)

    def forward(source: socket.socket, target: socket.socket, is_request: bool) -> None:
        buffer, due = memoryview(bytearray(256 << 10)), 0.0
        target.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        with contextlib.suppress(OSError):
            while size := source.recv_into(buffer):
                begins = is_request and bytes(buffer[:5]) in (b"PUT /", b"GET /", b"POST ")
                # A late wake-up is made up for, but idle time is not.
                due = max(due, time.monotonic() - 0.005) + size / REQUEST_BYTES_PER_S + DELAY_S * begins
                time.sleep(max(0, due - time.monotonic()))
                target.sendall(buffer[:size])
            target.shutdown(socket.SHUT_WR)

    def accept() -> None:
        while True:
            client, server = listener.accept()[0], socket.create_connection(("127.0.0.1", int(endpoint.split(":")[2])))
            for direction in [(client, server, True), (server, client, False)]:
                threading.Thread(target=forward, args=direction, daemon=True).start()

    threading.Thread(target=accept, daemon=True).start()
    return f"http://127.0.0.1:{listener.getsockname()[1]}"


def upload(folder: pathlib.Path, label: str, store: Bucket | MockS3) -> None:
    """The rate of one request after the other, and that of a shard's backlog after its first quarter."""
    store.definition["endpoint"] = throttled(store.definition["endpoint"])
    with started(folder, store) as broker:
        proc, pairs = pathlib.Path(f"/proc/{broker.process.pid}"), []

        def uploaded(stream: Stream, part: float) -> tuple[float, float]:
            """The time and the bytes of the first commit at which the store has this part."""
            while True:
                (shard,) = stream.stats()
                remote, lag = shard.get("remote_bytes", 0), shard.get("upload_lag_bytes", 1)
                if remote >= part * (remote + lag):
                    return time.monotonic(), remote
                time.sleep(0.2)

        for name in ["a", "b", "c"]:
            stream = Stream.create(broker, name, "")
            assert load(broker, name, 32, 64_000, BACKLOG_MIB / 250).wait() == 0
            (proc / "clear_refs").write_text("5")
            broker.run(f"stream set {name} --tier archive")
            (began, first), (ended, last) = uploaded(stream, 0.25), uploaded(stream, 1)
            peak = int((proc / "status").read_text().split("VmHWM:")[1].split()[0]) * 1024
            objects = dict(list(stream.objects().items())[:4])
            single = sum(objects.values()) / 1e6 / timed(lambda o=objects: plain_gets(store, o))
            pairs.append((single, (last - first) / 1e6 / (ended - began)))
            print(f"the broker's memory peaks at {peak // MIB} MiB", flush=True)
            broker.run(f"stream rm {name} --yes")
        report(f"MB/s of one request and of offloading to {label}", pairs)


def seaweedfs(root: pathlib.Path) -> None:
    server = SeaweedFS(root)
    upload(root / "broker", "SeaweedFS", Bucket(server, "slow"))
    server.kill()


def memory(root: pathlib.Path) -> None:
    """A server that hashes and stores nothing on disk, and so leaves the CPUs to the broker."""
    upload(root / "broker", "a server in memory", MockS3())


def moves(root: pathlib.Path) -> None:
    """The publish p99 of a shard, in runs that cover a whole move and in runs without one."""
    volumes, seconds = [root / "a", root / "b"], SHARD_MIB // 64 + 2
    with started(root / "broker", Directory(root / "store"), storage_dir=",".join(map(str, volumes))) as broker:
        Stream.create(broker, "probe", f"--retention-bytes {SHARD_MIB}MiB")
        assert load(broker, "probe", 32, 64_000, SHARD_MIB / 250).wait() == 0

        def p99(move: bool) -> float:
            publisher = load(broker, "probe", 1, 1_000, seconds)
            if move:
                empty = min(broker.json("volume ls"), key=lambda volume: volume["replicas"])
                broker.run(f"volume move probe 0 --node node-1 --to {empty['path']} --wait")
            latency = json.loads(publisher.communicate()[0])["ack_latency"]
            print(f"{'with' if move else 'without'} a move, the longest wait is {latency['max_us'] / 1e3:.0f} ms")
            return latency["p99_us"]

        report("p99 in us without and with a move", [(p99(False), p99(True)) for _ in range(ROUNDS)])


def handovers(root: pathlib.Path) -> None:
    """The longest wait for a publish to 12 shards, after a fault of a volume that leads some. Needs root."""
    for fault in ["full", "stalled", "failed"]:
        pauses = []
        for number in range(ROUNDS):
            (folder := root / f"{fault}{number}").mkdir()
            with Drives(folder) as cluster:
                cluster.start_on("ext4").run("stream", "create", "orders", "--durable", "--shards=12")
                cluster.publish("orders")
                with getattr(cluster, fault)("broker-1", cluster.busiest("broker-1")):
                    end, waits = time.monotonic() + 7, []
                    while time.monotonic() < end:
                        waits.append(timed(lambda c=cluster: c.publish("orders")))
                pauses.append(max(waits))
        print(f"the longest wait with a {fault} volume: {', '.join(f'{pause:.1f} s' for pause in pauses)}", flush=True)


def pools(root: pathlib.Path) -> None:
    """A small tenant's publish p99 while another fills a pool and keeps trying. Each round has a new broker."""

    def measure(folder: pathlib.Path, pool: str) -> tuple[float, float]:
        folder.mkdir()
        plane = ControlPlane(folder)
        broker, stop = Shared(plane, folder, fsync="periodic"), threading.Event()
        (folder / "load.token").write_text(broker.token)
        Stream.create(broker, "probe", "--retention-bytes 2MiB")

        def greed() -> None:
            while not stop.wait(0.25 if pool == "connections" else 0.001):
                broker.greedy.fill(pool)

        thread = threading.Thread(target=greed)
        try:
            # Each side is the worse of two runs. With the other tenant, the pool fills in one and is full in the other.
            alone = max(p99_us(broker, POOL_RUN_S) for _ in range(2))
            thread.start()
            crowded = p99_us(broker, POOL_RUN_S)
            until("the pool is full", broker.full_pools, 120)
            broker.small.take(pool)
            crowded = max(crowded, p99_us(broker, POOL_RUN_S))
            return alone, crowded
        finally:
            stop.set()
            thread.join()
            broker.greedy.held.clear()
            broker.discard()
            plane.discard()
            subprocess.run(["rm", "-rf", folder], check=True)

    for pool in POOLS:
        report(f"p99 in us alone and with full {pool}", [measure(root / "broker", pool) for _ in range(ROUNDS)])


PARTS: dict[str, Callable[[pathlib.Path], None]] = {
    part.__name__: part for part in [seaweedfs, memory, moves, handovers, pools]
}

if __name__ == "__main__":
    for part in sys.argv[1:] or PARTS:
        with tempfile.TemporaryDirectory() as directory:
            PARTS[part](pathlib.Path(directory))
