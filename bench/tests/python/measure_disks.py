"""Measures offloading to a slow store, moves between volumes and tenant isolation: `measure_disks.py [PART...]`.

It prints the figures in docs/reference/performance.md. FELIX_BIN_DIR names the binaries, as for the tests.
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

from measure_tiering import fill, load, p99_us, plain_gets, started, timed
from object_stores import Bucket, Directory, SeaweedFS
from processes import ControlPlane
from tenants import POOLS, Shared
from tiered import MIB, Stream
from waiting import until

ROUNDS = 5
DELAY_S, REQUEST_BYTES_PER_S = 0.03, 10e6
HISTORY_MIB = 4_000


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


def offload(root: pathlib.Path) -> None:
    """The rate at which one shard's backlog is uploaded, and that of one request after the other."""
    server = SeaweedFS(root)
    store = Bucket(server, "slow")
    store.definition["endpoint"] = throttled(store.definition["endpoint"])
    with started(root / "broker", store) as broker:
        proc, pairs = pathlib.Path(f"/proc/{broker.process.pid}"), []
        for name in ["a", "b", "c"]:
            stream = fill(broker, name, "", HISTORY_MIB)
            (proc / "clear_refs").write_text("5")
            before, began = broker.resident_bytes(), time.monotonic()
            broker.run(f"stream set {name} --tier archive")
            until("the upload has begun", lambda s=stream: s.stats()[0].get("remote_bytes"), 600)
            until("the backlog is uploaded", lambda: time.sleep(0.2) or broker.metric("tier_lag_bytes") == 0, 600)
            rate = stream.stats()[0]["remote_bytes"] / 1e6 / (time.monotonic() - began)
            peak = int((proc / "status").read_text().split("VmHWM:")[1].split()[0]) * 1024
            objects = dict(list(stream.objects().items())[:10])
            pairs.append((sum(objects.values()) / 1e6 / timed(lambda o=objects: plain_gets(store, o)), rate))
            print(f"peak memory grows by {(peak - before) // MIB} MiB, to {peak // MIB}", flush=True)
            broker.run(f"stream rm {name} --yes")
            until("the history is deleted", lambda s=stream: not s.objects(), 600)
        report("MB/s of one request and of offloading", pairs)
    server.kill()


def moves(root: pathlib.Path) -> None:
    """The publish p99 of a shard of 256 MiB, in runs that cover a whole move and runs without one."""
    volumes = [root / "a", root / "b"]
    with started(root / "broker", Directory(root / "store"), storage_dir=",".join(map(str, volumes))) as broker:
        fill(broker, "probe", "--retention-bytes 256MiB", 256)

        def p99(move: bool) -> float:
            publisher = load(broker, "probe", 1, 1_000, 6)
            if move:
                empty = min(broker.json("volume ls"), key=lambda volume: volume["replicas"])
                broker.run(f"volume move probe 0 --node node-1 --to {empty['path']} --wait")
            return json.loads(publisher.communicate()[0])["ack_latency"]["p99_us"]

        report("p99 in us without and with a move", [(p99(False), p99(True)) for _ in range(ROUNDS)])


def pools(root: pathlib.Path) -> None:
    """A small tenant's publish p99 while another fills a pool and keeps trying. Each round has a new broker."""

    def measure(folder: pathlib.Path, pool: str) -> tuple[float, float]:
        folder.mkdir()
        plane = ControlPlane(folder)
        broker, stop = Shared(plane, folder, fsync="periodic"), threading.Event()
        (folder / "load.token").write_text(broker.token)
        Stream.create(broker, "probe", "--retention-bytes 2MiB")

        def greed() -> None:
            while not stop.wait(0.001):
                broker.greedy.fill(pool)

        try:
            alone, thread = p99_us(broker), threading.Thread(target=greed)
            thread.start()
            crowded = p99_us(broker)
            until("the pool is full", broker.full_pools, 120)
            broker.small.take(pool)
            crowded = max(crowded, p99_us(broker))
            stop.set()
            thread.join()
            return alone, crowded
        finally:
            broker.discard()
            plane.discard()
            subprocess.run(["rm", "-rf", folder], check=True)

    for pool in POOLS:
        report(f"p99 in us alone and with full {pool}", [measure(root / "broker", pool) for _ in range(ROUNDS)])


PARTS: dict[str, Callable[[pathlib.Path], None]] = {"offload": offload, "moves": moves, "pools": pools}

if __name__ == "__main__":
    for part in sys.argv[1:] or PARTS:
        with tempfile.TemporaryDirectory() as directory:
            PARTS[part](pathlib.Path(directory))
