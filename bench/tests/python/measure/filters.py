"""Measures what subscription filters save a broker: `python -m measure.filters FILE`, where FILE has JSON lines.

Each record gets one of 100 key prefixes, and `felix sub` reads them. FELIX_BIN_DIR names the binaries.
"""

import json
import pathlib
import statistics
import subprocess
import sys
import tempfile
import time
import zlib
from collections.abc import Callable

from support.dev import Dev
from support.processes import end
from support.waiting import until

PREFIXES = 100
ROUNDS = 3
REPLAY_COPIES = 8
# Records per second, and how many of them are published together.
LIVE_LOADS = [(10_000, 100), (2_000, 10)]
LIVE_S = 3


def cpu_s(dev: Dev) -> float:
    threads = pathlib.Path(f"/proc/{dev.ready['pids']['broker']}/task").glob("*/schedstat")
    return sum(int(thread.read_text().split()[0]) for thread in threads) / 1e9


def spent(dev: Dev, work: Callable[[], object]) -> tuple[float, float]:
    """The broker's CPU seconds and event bytes."""
    before = cpu_s(dev), dev.metric("delivered_bytes_total")
    work()
    return cpu_s(dev) - before[0], dev.metric("delivered_bytes_total") - before[1]


def keyed(line: str) -> tuple[int, str]:
    number = zlib.crc32(line.encode())
    return number % PREFIXES, json.dumps({"key": f"{number % PREFIXES:02}/{number}"} | json.loads(line)) + "\n"


def replay(dev: Dev, records: list[tuple[int, str]]) -> None:
    file = dev.directory / "records"
    file.write_text("".join(line for _, line in records))
    dev.run("stream", "create", "replay", "--durable", "--shards=4")
    dev.run("pub", "replay", *[str(file)] * REPLAY_COPIES, "--key-field=key")
    count = len(records) * REPLAY_COPIES
    matching = REPLAY_COPIES * sum(len(line) - 1 for prefix, line in records if prefix == 7)

    def read(*flags: str) -> tuple[float, float]:
        command = ["sub", "replay", "--from=earliest", "--until-end", *flags]

        def run() -> None:
            assert dev.spawn(*command, stdout=subprocess.DEVNULL).wait() == 0

        return spent(dev, run)

    rounds = [(read(), read("--key-prefix=07/")) for _ in range(ROUNDS)]
    plain, filtered = (statistics.median(pair[side][0] for pair in rounds) / count * 1e6 for side in (0, 1))
    print(f"replay: {plain:.2f} µs a record, and {filtered:.2f} µs filtered: {filtered / plain:.2f}")
    print(f"bytes sent, to those of the matching values: {rounds[-1][1][1] / matching:.2f}")


def live(dev: Dev, records: list[tuple[int, str]], filters: bool, rate: int, burst: int) -> float:
    """The broker's CPU µs for each record, including its publish."""

    def subscriber(prefix: int) -> "subprocess.Popen[bytes]":
        count = sum(not filters or own == prefix for own, _ in records)
        flags = [f"--count={count}", *([f"--key-prefix={prefix:02}/"] if filters else [])]
        process, log = dev.command("sub", "live", *flags, stdout=subprocess.DEVNULL)
        until("it has subscribed", lambda: "reading" in log.read_text())
        return process

    def publish() -> None:
        publisher, _ = dev.command("pub", "live", "--key-field=key", stdin=subprocess.PIPE)
        began = time.monotonic()
        for at in range(0, len(records), burst):
            time.sleep(max(0, began + at / rate - time.monotonic()))
            publisher.stdin.write("".join(line for _, line in records[at : at + burst]).encode())
            publisher.stdin.flush()
        publisher.stdin.close()
        assert all(process.wait(120) == 0 for process in [publisher, *subscribers])

    subscribers = [subscriber(prefix) for prefix in range(PREFIXES)]
    try:
        return spent(dev, publish)[0] / len(records) * 1e6
    finally:
        for process in subscribers:
            end(process)


def main(path: str) -> None:
    records = [keyed(line) for line in pathlib.Path(path).read_text().splitlines()]
    with tempfile.TemporaryDirectory() as name:
        dev = Dev(name, cores="0")
        try:
            replay(dev, records)
            dev.run("stream", "create", "live", "--durable")
            for rate, burst in LIVE_LOADS:
                some = records[: rate * LIVE_S]
                rounds = [[live(dev, some, filters, rate, burst) for filters in (False, True)] for _ in range(ROUNDS)]
                plain, filtered = (statistics.median(side) for side in zip(*rounds, strict=True))
                print(f"live at {rate}/s: {plain:.1f} µs a record, {filtered:.1f} filtered: {filtered / plain:.2f}")
        finally:
            dev.stop()


if __name__ == "__main__":
    main(*sys.argv[1:])
