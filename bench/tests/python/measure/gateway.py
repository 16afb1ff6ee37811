"""Compares a gateway over HTTPS with the SDK, and measures their memory.

    python -m measure.gateway                        speed, and one caller's idle event streams; needs wrk
    python -m measure.gateway users [N [BROKERS]]    N users (5,000), each with a token and an idle event stream
    python -m measure.gateway connections            the SDK's memory for each further connection

It prints the figures in docs/reference/performance.md. FELIX_BIN_DIR names the binaries.
For speed, the broker has CPU 0, and the gateway and the clients share CPU 1.
"""

import contextlib
import itertools
import json
import os
import pathlib
import re
import resource
import ssl
import statistics
import subprocess
import sys
import tempfile
from concurrent.futures import ThreadPoolExecutor
from http.client import HTTPSConnection

from support.cluster import DEFAULT_SLOTS, Cluster
from support.gateways import ROOT, WAIT_S, Gateway, broker_connections
from support.processes import Server, program
from support.secured import SUBSCRIBE
from support.waiting import until

ROUNDS, SECONDS = 5, 2
BATCH, IN_FLIGHT = 100, 8
REPORT = """
function done(summary, latency)
  local failed = summary.errors.status + summary.errors.timeout + summary.errors.read
  io.write(string.format("%d %f %d\\n", failed, summary.requests * 1e6 / summary.duration, latency:percentile(50)))
end
"""


def sdk_load(cluster: Cluster, broker: Server, stream: str) -> list[str]:
    token = cluster.file(cluster.admin_token("felix-broker"))
    command = [program("felix-bench"), "load", "--client=sdk", "--json", "--tenant=main", f"--stream={stream}"]
    command += [f"--addr={broker.ready['broker_addr']}", f"--ca={cluster.files / 'ca.pem'}"]
    return [*command, f"--token-file={token}", "--streams=1", "--warmup=0.3s", f"--duration={SECONDS}s"]


def peak_mib(pid: int) -> float:
    """0 once the process has ended."""
    found = re.findall(r"VmHWM:\s+(\d+)", pathlib.Path(f"/proc/{pid}/status").read_text())
    return int(found[0]) / 1024 if found else 0


class Comparison:
    """Each method returns the median latency in microseconds and the records per second."""

    def __init__(self, cluster: Cluster, broker: Server, gateway: Gateway) -> None:
        self.cluster, self.broker, self.gateway = cluster, broker, gateway

    def sdk(self, stream: str, size: int, batch: int, in_flight: int) -> tuple[float, float]:
        command = sdk_load(self.cluster, self.broker, stream)
        command += [f"--size={size}", f"--batch={batch}", f"--inflight={in_flight}"]
        command += ["--connections=1", "--cpu=1"]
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


def idle_streams(cluster: Cluster, count: int, shards: int) -> None:
    cluster.run("stream", "create", name := f"idle-{shards}", "--durable", f"--shards={shards}")
    gateway = Gateway(cluster)
    with contextlib.ExitStack() as stack:
        streams = [stack.enter_context(gateway.events(f"streams/{name}/records")) for _ in range(count)]
        gateway.ok(f"POST streams/{name}/records", b"hello")
        assert all([next(events), next(events)][1]["data"]["payload"] == "hello" for events in streams)
        print(f"{count} event streams of {shards} shard(s): {peak_mib(gateway.process.pid):.0f} MiB")
    gateway.stop()


def user_tokens(cluster: Cluster, count: int) -> list[str]:
    headers = {"authorization": f"Bearer {cluster.admin_token()}", "content-type": "application/json"}
    tls = ssl.create_default_context(cafile=cluster.files / "controlplane-ca.pem")
    with contextlib.closing(HTTPSConnection(cluster.url.removeprefix("https://"), context=tls)) as connection:

        def create(number: int) -> str:
            request = {"principal": f"user-{number}", "permissions": [SUBSCRIBE], "ttl_seconds": 3_600}
            connection.request("POST", "/v1/tenants/main/tokens", json.dumps(request), headers)
            return json.load(connection.getresponse())["felix_token"]

        return [create(number) for number in range(count)]


def users(cluster: Cluster, count: int = 5_000, brokers: int = 1) -> None:
    """Prints the gateway's peak memory once every user has received a record, and again after the brokers restart."""
    servers = [cluster.broker(name=f"broker-{number + 1}") for number in range(brokers)]
    cluster.run("stream", "create", "idle", "--durable", f"--replication-factor={brokers}")
    tokens, gateway, path = user_tokens(cluster, count), Gateway(cluster), "streams/idle/records"
    print(f"no users: {peak_mib(gateway.process.pid):.0f} MiB", flush=True)
    with contextlib.ExitStack() as stack:
        with ThreadPoolExecutor(IN_FLIGHT) as threads:
            streams = list(threads.map(lambda token: stack.enter_context(gateway.events(path, token)), tokens))
        assert all(next(events)["event"] == "start" for events in streams)

        def report(stage: str) -> None:
            def publish() -> bool:
                return gateway.call(f"POST {path}", stage.encode(), idempotency_key=stage).status == 200

            until("a publish", publish, WAIT_S)
            assert all(next(events)["data"]["payload"] == stage for events in streams)
            peak, connections = peak_mib(gateway.process.pid), sum(map(broker_connections, servers))
            print(f"{count} users, {stage}: {peak:.0f} MiB, {connections:.0f} connections to brokers", flush=True)

        report("connected")
        for server in servers:
            server.stop()
            server.start()
        report("restarted")


def connections(cluster: Cluster) -> None:
    """Each client has one connection, and publishes and receives batches. The first ones also get a socket each."""
    broker = cluster.broker()
    cluster.run("stream", "create", "memory", "--memory")

    def peak(pairs: int) -> float:
        command = [*sdk_load(cluster, broker, "memory"), f"--connections={pairs}", f"--subscribers={pairs}"]
        command += ["--size=256", "--batch=16", "--inflight=1"]
        with subprocess.Popen(command, stdout=subprocess.DEVNULL) as process:
            seen = [0.0]
            until("the load ends", lambda: seen.append(peak_mib(process.pid)) or process.poll() is not None, WAIT_S)
        assert process.returncode == 0
        return max(seen)

    peaks = {2 * pairs: peak(pairs) for pairs in (1, 2, 32)}
    for (few, low), (many, high) in itertools.pairwise(peaks.items()):
        print(f"{few} to {many} connections: {low:.0f} to {high:.0f} MiB, {(high - low) / (many - few):.2f} MiB each")


def speed(cluster: Cluster) -> None:
    os.sched_setaffinity(0, {0})
    broker = cluster.broker()
    os.sched_setaffinity(0, {1})
    cluster.run("stream", "create", "memory", "--memory")
    cluster.run("stream", "create", "durable", "--durable", "--retention-bytes=1GB")
    comparison = Comparison(cluster, broker, Gateway(cluster))
    for stream in "durable", "memory":
        comparison.show(f"{stream}, one record of 256 B, p50 in µs", 0, stream, 256, 1, 1)
        for size in 256, 4096:
            comparison.show(f"{stream}, batches of {size} B, records/s", 1, stream, size, BATCH, IN_FLIGHT)
    idle_streams(cluster, 5_000, 1)
    idle_streams(cluster, 2_000, 4)


def main(mode: str = "speed", *numbers: str) -> None:
    resource.setrlimit(resource.RLIMIT_NOFILE, (resource.getrlimit(resource.RLIMIT_NOFILE)[1],) * 2)
    measure = {"speed": speed, "users": users, "connections": connections}[mode]
    with tempfile.TemporaryDirectory() as name, Cluster(pathlib.Path(name), DEFAULT_SLOTS, brokers=0) as cluster:
        measure(cluster, *map(int, numbers))


if __name__ == "__main__":
    main(*sys.argv[1:])
