"""Compares a gateway over HTTPS with the SDK, and measures its idle event streams: `measure_gateway.py`.

It prints the figures in docs/reference/performance.md, and needs wrk. FELIX_BIN_DIR names the binaries.
The broker has CPU 0. The gateway and the clients share CPU 1.
"""

import contextlib
import json
import os
import pathlib
import re
import resource
import statistics
import subprocess
import tempfile

from gateways import ROOT, Gateway
from processes import Server, program
from secured import Secured

ROUNDS, SECONDS = 5, 2
BATCH, IN_FLIGHT = 100, 8
REPORT = """
function done(summary, latency)
  local failed = summary.errors.status + summary.errors.timeout + summary.errors.read
  io.write(string.format("%d %f %d\\n", failed, summary.requests * 1e6 / summary.duration, latency:percentile(50)))
end
"""


class Comparison:
    """Each method returns the median latency in microseconds and the records per second."""

    def __init__(self, cluster: Secured, broker: Server, gateway: Gateway) -> None:
        self.cluster, self.broker, self.gateway = cluster, broker, gateway

    def sdk(self, stream: str, size: int, batch: int, in_flight: int) -> tuple[float, float]:
        token = self.cluster.file(self.cluster.admin_token("felix-broker"))
        command = [program("felix-bench"), "load", "--client=sdk", "--json", "--tenant=main", f"--stream={stream}"]
        command += [f"--addr={self.broker.ready['broker_addr']}", f"--ca={self.cluster.files / 'ca.pem'}"]
        command += [f"--token-file={token}", f"--size={size}", f"--batch={batch}", f"--inflight={in_flight}"]
        command += ["--connections=1", "--streams=1", "--cpu=1", "--warmup=0.3s", f"--duration={SECONDS}s"]
        result = json.loads(subprocess.check_output(command))
        return result["ack_latency"]["p50_us"], result["batches_per_s"] * batch

    def http(self, stream: str, size: int, batch: int, in_flight: int) -> tuple[float, float]:
        body = json.dumps({"records": [{"payload": "x" * size}] * batch}) if batch > 1 else "x" * size
        script = self.cluster.file(f'wrk.method = "POST"\nwrk.body = [==[{body}]==]\n{REPORT}')
        command = ["wrk", "-t1", f"-c{in_flight}", f"-d{SECONDS}", f"-s{script}"]
        command += [
            f"-HAuthorization: Bearer {self.gateway.secret}",
            *["-HContent-Type: application/json"] * (batch > 1),
        ]
        output = subprocess.check_output([*command, f"{self.gateway.url}{ROOT}streams/{stream}/records"], text=True)
        failed, requests, median = map(float, output.splitlines()[-1].split())
        assert not failed, output
        return median, requests * batch

    def show(self, title: str, figure: int, stream: str, *shape: int) -> None:
        pairs = [(self.http(stream, *shape)[figure], self.sdk(stream, *shape)[figure]) for _ in range(ROUNDS)]
        ratios = sorted(http / sdk for http, sdk in pairs)
        http, sdk = (statistics.median(side) for side in zip(*pairs, strict=True))
        spread = f"{ratios[0]:.2f} to {ratios[-1]:.2f}"
        print(
            f"{title}: HTTP {http:,.0f}, SDK {sdk:,.0f}, ratio {statistics.median(ratios):.2f} ({spread})", flush=True
        )


def idle_streams(cluster: Secured, count: int, shards: int) -> None:
    cluster.run("stream", "create", name := f"idle-{shards}", "--durable", f"--shards={shards}")
    gateway = Gateway(cluster)
    with contextlib.ExitStack() as stack:
        streams = [stack.enter_context(gateway.events(f"streams/{name}/records")) for _ in range(count)]
        gateway.ok(f"POST streams/{name}/records", b"hello")
        assert all([next(events), next(events)][1]["data"]["payload"] == "hello" for events in streams)
        status = pathlib.Path(f"/proc/{gateway.process.pid}/status").read_text()
    (peak_kib,) = re.findall(r"VmHWM:\s+(\d+)", status)
    print(f"{count} event streams of {shards} shard(s): {int(peak_kib) >> 10} MiB")
    gateway.stop()


def main() -> None:
    resource.setrlimit(resource.RLIMIT_NOFILE, (resource.getrlimit(resource.RLIMIT_NOFILE)[1],) * 2)
    with tempfile.TemporaryDirectory() as directory, Secured(pathlib.Path(directory)) as cluster:
        cluster.ctrl()
        os.sched_setaffinity(0, {0})
        broker = cluster.broker()
        os.sched_setaffinity(0, {1})
        cluster.run("stream", "create", "memory")
        cluster.run("stream", "create", "durable", "--durable", "--retention-bytes=1GB")
        comparison = Comparison(cluster, broker, Gateway(cluster))
        for stream in "durable", "memory":
            comparison.show(f"{stream}, one record of 256 B, p50 in µs", 0, stream, 256, 1, 1)
            for size in 256, 4096:
                comparison.show(f"{stream}, batches of {size} B, records/s", 1, stream, size, BATCH, IN_FLIGHT)
        idle_streams(cluster, 5_000, 1)
        idle_streams(cluster, 2_000, 4)


if __name__ == "__main__":
    main()
