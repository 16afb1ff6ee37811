"""Measures the size of a compacted stream and what compaction adds to publish latency: `python -m measure.compaction`.

It prints the figures in docs/reference/performance.md. FELIX_BIN_DIR names the binaries, as for the tests.
"""

import pathlib
import random
import statistics
import tempfile
import time

from confluent_kafka import Producer

from support.bridged import in_region
from support.cluster import DEFAULT_SLOTS, Cluster
from support.processes import end
from support.waiting import until

KEYS = 100_000
VALUE = "x" * 100
ROUNDS = 10
UPDATES_PER_ROUND = 1_000_000
WINDOW_S = 3


def size(region: Cluster) -> int:
    return int(region.json("stream", "stats", "table")["total"]["bytes"])


def waits_ms(producer: Producer) -> list[float]:
    """The ack latencies of single records to the table, for one window."""
    waits, until_s = [], time.monotonic() + WINDOW_S
    while (began := time.monotonic()) < until_s:
        producer.produce("table", VALUE, "000000")
        while len(producer):
            producer.poll(1)
        waits.append((time.monotonic() - began) * 1e3)
    return waits


def measure(region: Cluster, updates: pathlib.Path) -> None:
    def publish() -> None:
        process = region.spawn("pub", "table", str(updates), "--key-column=1")
        assert process.wait() == 0
        end(process)

    region.run("stream", "create", "table", "--compact")
    producer, ratios = Producer(region.config({"linger.ms": 0})), []
    for _ in range(ROUNDS):
        # The backlog of one round keeps compaction busy for a whole window.
        region.run("stream", "set", "table", "--no-compact")
        publish()
        time.sleep(1)
        normal = statistics.quantiles(waits_ms(producer), n=100)[-1]
        before = size(region)
        region.run("stream", "set", "table", "--compact", "--yes")
        busy = statistics.quantiles(waits_ms(producer), n=100)[-1]
        until("the pass has ended", lambda before=before: size(region) < before / 2, 120)
        ratios.append(busy / normal)
        print(f"p99 {normal:.2f} ms, and {busy:.2f} ms during compaction")
    time.sleep(2 * WINDOW_S)
    live = KEYS * (2 * len("000000") + 1 + len(VALUE))
    print(f"p99 ratio {statistics.median(ratios):.2f} ({min(ratios):.2f} to {max(ratios):.2f})")
    print(f"{size(region):,} bytes for {live:,} bytes of live keys and values")


def main() -> None:
    flags = [DEFAULT_SLOTS, "--segment-bytes=16MiB"]
    with tempfile.TemporaryDirectory() as name, in_region(pathlib.Path(name), "eu", *flags) as region:
        updates, rng = pathlib.Path(name) / "updates", random.Random(1)
        updates.write_text("".join(f"{rng.randrange(KEYS):06}\t{VALUE}\n" for _ in range(UPDATES_PER_ROUND)))
        measure(region, updates)


if __name__ == "__main__":
    main()
