"""Compares an HTTP poll on 32 shards with one on a single shard: `python -m measure.polls`.

FELIX_BIN_DIR names the binaries. All jobs are on shard 0.
"""

import dataclasses
import json
import pathlib
import statistics
import tempfile
import time
import urllib.request
from collections.abc import Callable
from http.client import HTTPSConnection

from support.cluster import DEFAULT_SLOTS, Cluster
from support.gateways import ROOT, Gateway
from support.processes import Server

ROUNDS, POLLS, SHARDS = 5, 200, 32
POLL = "groups/g/poll?visibility_ms=3600000"
# Between the jobs of a trickle.
PAUSE_S = 0.02


@dataclasses.dataclass
class Cost:
    """The CPU time of the gateway and the broker, and the group requests that the broker received."""

    cpu_ms: float
    requests: float


class Poller:
    """Polls a new stream. Each load is a method that makes one poll."""

    def __init__(self, cluster: Cluster, broker: Server, gateway: Gateway, shards: int) -> None:
        self.broker, self.gateway, self.stream = broker, gateway, f"polled-{shards}"
        cluster.run("stream", "create", self.stream, "--durable", f"--shards={shards}")
        self.polls, self.publishes = gateway.connect(), gateway.connect()

    def close(self) -> None:
        self.polls.close()
        self.publishes.close()

    def send(self, connection: HTTPSConnection, path: str, body: bytes = b"") -> None:
        headers = {"authorization": f"Bearer {self.gateway.secret}"}
        connection.request("POST", f"{ROOT}streams/{self.stream}/{path}", body, headers)

    def empty(self) -> None:
        """Finds no job, and does not wait."""
        self.send(self.polls, POLL)
        assert not json.load(self.polls.getresponse())["records"]

    def backlog(self) -> None:
        """Takes one of the jobs that `measure` has queued."""
        self.send(self.polls, POLL)
        assert json.load(self.polls.getresponse())["records"]

    def trickle(self) -> None:
        """Waits for a job that is published meanwhile. The cost includes the publish."""
        self.send(self.polls, f"{POLL}&wait_ms=20000")
        time.sleep(PAUSE_S)
        self.send(self.publishes, "records", b"job")
        assert json.load(self.publishes.getresponse())["results"]
        assert json.load(self.polls.getresponse())["records"]

    def spent(self) -> Cost:
        with urllib.request.urlopen(self.broker.ready["metrics_url"].rstrip("/") + "/metrics") as response:
            lines = response.read().decode().splitlines()
        requests = sum(float(line.split()[-1]) for line in lines if line.startswith("felix_requests_total"))
        processes = [pathlib.Path(f"/proc/{server.process.pid}") for server in (self.gateway, self.broker)]
        threads = [thread for process in processes for thread in process.glob("task/*/schedstat")]
        return Cost(sum(int(thread.read_text().split()[0]) for thread in threads) / 1e6, requests)

    def measure(self, load: Callable[["Poller"], None], polls: int) -> Cost:
        """The cost of one poll."""
        if load is Poller.backlog:
            self.gateway.ok(f"POST streams/{self.stream}/records", {"records": [{"payload": "job"}] * (polls + 1)})
        load(self)
        before = self.spent()
        for _ in range(polls):
            load(self)
        after = self.spent()
        return Cost((after.cpu_ms - before.cpu_ms) / polls, (after.requests - before.requests) / polls)


def main() -> None:
    with tempfile.TemporaryDirectory() as directory, Cluster(pathlib.Path(directory), DEFAULT_SLOTS) as cluster:
        broker, gateway = cluster.brokers[0], Gateway(cluster)
        pollers = [Poller(cluster, broker, gateway, shards) for shards in (1, SHARDS)]
        for load, polls in (Poller.empty, POLLS // 10), (Poller.backlog, POLLS), (Poller.trickle, POLLS // 2):
            pairs = [[poller.measure(load, polls) for poller in pollers] for _ in range(ROUNDS)]
            for figure in "cpu_ms", "requests":
                values = [[getattr(cost, figure) for cost in pair] for pair in pairs]
                one, many = (statistics.median(side) for side in zip(*values, strict=True))
                ratios = sorted(many / one for one, many in values)
                ratio = f"ratio {statistics.median(ratios):.2f} ({ratios[0]:.2f} to {ratios[-1]:.2f})"
                print(f"{load.__name__}, {figure}: 1 shard {one:.2f}, {SHARDS} shards {many:.2f}, {ratio}", flush=True)


if __name__ == "__main__":
    main()
