"""Compares the broker's CPU time for similar Kafka batches: `measure_batches.py FILE`.

FILE has a record on each line, and FELIX_BIN_DIR names the binaries. One comparison polls single jobs from compressed
batches above and below 512 KiB. The other produces and replays small lz4 batches that declare blocks of 4 MiB and of
64 KiB. It needs the `lz4` command.
"""

import functools
import gzip
import itertools
import pathlib
import statistics
import struct
import subprocess
import sys
import tempfile
from collections.abc import Callable
from typing import Any

from kafka_dev import KafkaDev
from kafka_frames import call, connect, frame
from measure_filters import cpu_s
from test_tier_recovery import crc32c

ROUNDS, POLLS, LZ4_BATCHES = 5, 200, 5_000
GZIP, LZ4 = 1, 3
# The start of an lz4 frame with independent blocks of at most this size.
LZ4_HEADERS = {"64 KiB": bytes.fromhex("04224d18604082"), "4 MiB": bytes.fromhex("04224d18607073")}


def varint(number: int) -> bytes:
    """In Kafka's zigzag form."""
    rest, out = (number << 1) ^ (number >> 63), b""
    while rest > 0x7F:
        rest, out = rest >> 7, out + bytes([rest & 0x7F | 0x80])
    return out + bytes([rest])


def produce_request(topic: str, values: list[bytes], codec: int, compress: Callable[[bytes], bytes]) -> bytes:
    fields = [b"\0\0" + varint(at) + varint(-1) + varint(len(value)) + value + b"\0" for at, value in enumerate(values)]
    body = compress(b"".join(varint(len(record)) + record for record in fields))
    checked = struct.pack(">hiqqqhii", codec, len(values) - 1, 1, 1, -1, -1, -1, len(values)) + body
    batch = struct.pack(">qiibI", 0, len(checked) + 9, -1, 2, crc32c(checked)) + checked
    topics = struct.pack(">ih", 1, len(topic)) + topic.encode() + struct.pack(">iii", 1, 0, len(batch)) + batch
    return frame(0, 3, struct.pack(">hhi", -1, -1, 30_000) + topics)


def produce(dev: KafkaDev, request: bytes, count: int) -> None:
    with connect(dev, login=True) as connection:
        for _ in range(count):
            assert call(connection, request)[-22:-20] == b"\0\0"


def lz4_frame(header: bytes, plain: bytes) -> bytes:
    """Takes the blocks from the `lz4` command."""
    done = subprocess.run(["lz4", "-B4", "--no-frame-crc"], input=plain, capture_output=True, check=True)
    return header + done.stdout[len(header) :]


def compare(dev: KafkaDev, title: str, loads: dict[str, Callable[[], Any]], count: int) -> None:
    costs: dict[str, list[float]] = {name: [] for name in loads}
    for _, (name, load) in itertools.product(range(ROUNDS), loads.items()):
        before = cpu_s(dev)
        load()
        costs[name].append((cpu_s(dev) - before) / count * 1e6)
    (cheap, low), (costly, high) = ((name, statistics.median(own)) for name, own in costs.items())
    print(f"{title}: {low:.1f} µs with {cheap}, and {high:.1f} µs with {costly}: {high / low:.2f}", flush=True)


def compare_polls(dev: KafkaDev, lines: list[bytes]) -> None:
    loads = {}
    for kilobytes in 420, 630:
        # The size that matters is that of the stored batch.
        sample = lines[:2_000]
        count = len(sample) * kilobytes * 1_000 // len(gzip.compress(b"".join(sample)))
        topic = dev.topic()
        produce(dev, produce_request(topic, lines[:count], GZIP, gzip.compress), 3)
        command = f"group poll {topic} workers --ack --max=1 --count={POLLS}"
        loads[f"batches of {kilobytes} kB"] = functools.partial(dev.felix, command)
    compare(dev, "a poll of one job", loads, POLLS)


def compare_lz4(dev: KafkaDev, lines: list[bytes]) -> None:
    produces, replays = {}, {}
    for name, header in LZ4_HEADERS.items():
        request = functools.partial(produce_request, values=lines[:3], codec=LZ4)
        compress, stored = functools.partial(lz4_frame, header), dev.topic()
        produce(dev, request(stored, compress=compress), LZ4_BATCHES)
        produces[name] = functools.partial(produce, dev, request(dev.topic(), compress=compress), LZ4_BATCHES)
        replays[name] = functools.partial(dev.felix, f"sub {stored} --from=earliest --until-end")
    compare(dev, "producing an lz4 batch", produces, LZ4_BATCHES)
    compare(dev, "replaying an lz4 batch", replays, LZ4_BATCHES)


def main(path: str) -> None:
    lines = pathlib.Path(path).read_bytes().splitlines()
    with tempfile.TemporaryDirectory() as folder:
        dev = KafkaDev(folder, "--set=fsync=none", cores="0")
        try:
            compare_polls(dev, lines)
            compare_lz4(dev, lines)
        finally:
            dev.stop()


if __name__ == "__main__":
    main(*sys.argv[1:])
