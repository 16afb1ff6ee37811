"""Compares broker CPU with tracing off and with 1% of the records sampled: `measure_traces.py RECORDS [BASELINE]`.

RECORDS is a file with a record on each line. FELIX_BIN_DIR names the binaries, and BASELINE those of a build without
spans. Every record has a `traceparent`. It goes through a gateway, in a batch of 100, to a durable stream with one live
subscriber.
"""

import contextlib
import itertools
import json
import os
import pathlib
import statistics
import subprocess
import sys
import tempfile
import time
from unittest import mock

from collector import Collector, traceparent
from gateways import ROOT, Gateway
from processes import program, start
from secured import Secured

ROUNDS, BATCHES, BATCH_RECORDS, SAMPLE_EVERY = 15, 500, 100, 100
# The broker has subscribed or exported by then.
SETTLE_S = 0.5


class Arm:
    """One cluster."""

    def __init__(self, stack: contextlib.ExitStack, *flags: str) -> None:
        self.cluster = stack.enter_context(Secured(pathlib.Path(stack.enter_context(tempfile.TemporaryDirectory()))))
        self.cluster.ctrl()
        self.broker, self.gateway = self.cluster.broker(*flags), Gateway(self.cluster)
        self.cluster.run("stream", "create", "events", "--durable")

    def cpu_ns(self) -> int:
        threads = pathlib.Path(f"/proc/{self.broker.process.pid}").glob("task/*/schedstat")
        return sum(int(thread.read_text().split()[0]) for thread in threads)

    def measure(self, bodies: list[bytes]) -> float:
        """Broker CPU for each record, in nanoseconds."""
        count = len(bodies) * BATCH_RECORDS
        command = [program("felix"), "sub", "events", f"--count={count}"]
        subscriber = start(command, os.devnull, env=self.cluster.env, stdout=subprocess.DEVNULL)
        time.sleep(SETTLE_S)
        headers = {"authorization": f"Bearer {self.gateway.secret}", "content-type": "application/json"}
        before = self.cpu_ns()
        with contextlib.closing(self.gateway.connect()) as connection:
            for body in bodies:
                connection.request("POST", f"{ROOT}streams/events/records", body, headers)
                assert json.load(connection.getresponse())["results"]
        assert subscriber.wait(60) == 0
        time.sleep(SETTLE_S)
        return (self.cpu_ns() - before) / count


def main() -> None:
    lines = zip(itertools.count(1), itertools.cycle(pathlib.Path(sys.argv[1]).read_text().splitlines()))
    records = (
        {"payload": line, "headers": {"traceparent": traceparent(number, number % SAMPLE_EVERY == 0)}}
        for number, line in lines
    )
    bodies = [json.dumps({"records": list(itertools.islice(records, BATCH_RECORDS))}).encode() for _ in range(BATCHES)]
    with contextlib.ExitStack() as stack:
        collector, arms = stack.enter_context(Collector()), {}
        for baseline in sys.argv[2:3]:
            with mock.patch("processes.BIN_DIR", pathlib.Path(baseline)):
                arms["baseline"] = Arm(stack)
        arms["off"] = Arm(stack)
        arms["1% sampled"] = Arm(stack, f"--trace-endpoint={collector.url}", "--trace-client-spans-per-sec=1000000")
        costs: dict[str, list[float]] = {name: [] for name in arms}
        for number in range(ROUNDS):
            for name in reversed(arms) if number % 2 else arms:
                costs[name].append(arms[name].measure(bodies))
        expected = 2 * ROUNDS * BATCHES * BATCH_RECORDS // SAMPLE_EVERY
        print(f"spans: {len(collector.spans)} of {expected}")
    first = next(iter(costs))
    for name, own in costs.items():
        ratios = sorted(cost / base for cost, base in zip(own, costs[first], strict=True))
        ratio = f"{statistics.median(ratios):.3f} of {first} ({ratios[0]:.3f} to {ratios[-1]:.3f})"
        print(f"{name}: {statistics.median(own):.0f} ns per record, {ratio}")


if __name__ == "__main__":
    main()
