"""Compares a bridge with publishing directly: `python -m measure.bridge [--rtt MS] [--loss PERCENT] [--shards N] ...`.

It prints the figures in docs/reference/performance.md. FELIX_BIN_DIR names the binaries, as for the tests.
"""

import argparse
import contextlib
import pathlib
import re
import statistics
import subprocess
import tempfile
import time

from support.bridged import Bridge, copied, in_region
from support.cluster import DEFAULT_SLOTS, Cluster
from support.ports import free_block
from support.processes import end, program, start

ROUNDS, LONE_RECORDS, TIMEOUT_S = 3, 300, 600


def peak_mib(agent: "subprocess.Popen[bytes]") -> float:
    return int(re.findall(r"VmHWM:\s+(\d+)", pathlib.Path(f"/proc/{agent.pid}/status").read_text())[0]) / 1024


def rates(eu: Cluster, us: Cluster, options: argparse.Namespace) -> None:
    """Both times run from the start of the process until its last ack."""
    count, file, ratios = options.mb * 10**6 // options.size, eu.directory / "records", []
    file.write_bytes((b"x" * options.size + b"\n") * count)
    shape = ["--durable", f"--shards={options.shards}"]
    eu.run("stream", "create", "bulk", *shape)
    eu.run("pub", "bulk", "--spread", file)
    for number in range(ROUNDS):
        direct, copy, address = f"direct-{number}", f"copy-{number}", f"127.0.0.1:{free_block(1)}"
        for stream in direct, copy:
            us.run("stream", "create", stream, *shape)
        began = time.monotonic()
        us.run("pub", direct, "--spread", f"--congestion-control={options.control}", file)
        direct_s, began = time.monotonic() - began, time.monotonic()
        settings = {"listen": address, "audit_stream": "audit", "congestion_control": options.control}
        with Bridge(eu, us, [["bulk", copy]], **settings).agent() as agent:
            while copied(address) < count:
                assert time.monotonic() - began < TIMEOUT_S
                time.sleep(0.05)
            bridge_s, memory = time.monotonic() - began, peak_mib(agent)
        ratios.append(direct_s / bridge_s)
        print(f"direct {options.mb / direct_s:.1f} MB/s, bridge {options.mb / bridge_s:.1f} MB/s in {memory:.0f} MiB")
        for stream in direct, copy:
            us.run("stream", "rm", stream, "--yes")
    print(f"ratio {statistics.median(ratios):.2f} ({min(ratios):.2f} to {max(ratios):.2f})")


def lag(eu: Cluster, us: Cluster) -> None:
    """The time between a record's two appends, at 100 records a second."""
    stream = eu.stream()
    bridge = Bridge(eu, us, [stream], audit_stream="audit")
    with bridge.agent():
        bridge.until_copied()
        eu.run("pub", stream, "--rate=100", stdin="x\n" * LONE_RECORDS)
        sent, arrived = (region.read(stream, 1 + LONE_RECORDS)[1:] for region in (eu, us))
    lags = sorted(copy.timestamp()[1] - own.timestamp()[1] for own, copy in zip(sent, arrived, strict=True))
    print(f"lag p50 {lags[len(lags) // 2]} ms, p99 {lags[len(lags) * 99 // 100]} ms")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    for flag, default in {"rtt": 0, "loss": 0.0, "shards": 1, "size": 1024, "mb": 1000, "control": "cubic"}.items():
        parser.add_argument(f"--{flag}", type=type(default), default=default)
    options, port = parser.parse_args(), free_block(2)
    with contextlib.ExitStack() as stack:
        directory, flags = pathlib.Path(stack.enter_context(tempfile.TemporaryDirectory())), []
        if options.rtt:
            relay, broker = f"127.0.0.1:{port}", f"127.0.0.1:{port + 1}"
            link = [f"--listen={relay}", f"--to={broker}", f"--rtt={options.rtt}ms", f"--loss={options.loss}"]
            stack.callback(end, start([program("felix-bench"), "link", *link], directory / "link.log"))
            flags = [f"--quic-bind={broker}", f"--client-advertise-addr={relay}"]
        eu = stack.enter_context(in_region(directory, "eu", DEFAULT_SLOTS))
        us = stack.enter_context(in_region(directory, "us", DEFAULT_SLOTS, *flags))
        if options.rtt:
            us.env["FELIX_BROKERS"] = relay
        lag(eu, us)
        rates(eu, us, options)


if __name__ == "__main__":
    main()
