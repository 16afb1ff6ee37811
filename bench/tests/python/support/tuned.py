"""Brokers with two cores each, for the tests and the benchmark of moves between cores."""

import contextlib
import threading
import urllib.request

import felix

from support.secured import Secured
from support.waiting import Job, until

KINDS = {"memory": ["--memory"], "durable": ["--durable", "--replication-factor=1"], "replicated": ["--durable"]}
S = ("main", "default")


class Tuned(Secured):
    def start(self, brokers, *flags, slot_bytes="4MiB"):
        self.plane = self.ctrl()
        names = [f"broker-{number + 1}" for number in range(brokers)]
        flags = [f"--commit-slot-bytes={slot_bytes}", *flags]
        self.brokers = [self.broker(*flags, name=name, cores="0,1") for name in names]
        self.admin = self.admin_token()
        return self

    def connect(self):
        address, token = self.brokers[0].ready["broker_addr"], self.admin_token("felix-broker")
        ca_file = str(self.files / "ca.pem")
        return felix.Client([address], tenant_id="main", token=token, server_name="127.0.0.1", ca_file=ca_file)

    def load(self):
        status, load = self.http("GET", "/v1/cluster/load?top=10000", token=self.admin)
        assert status == 200, load
        return load

    def shard(self, name, index=0):
        """The load of a shard, once its leader reports it."""

        def reported():
            shards = [own for own in self.load()["shards"] if (own["stream"], own["shard"]) == (name, index)]
            return next((own for own in shards if own["core"] is not None), None)

        return until(f"{name} is reported", reported)

    def metric(self, prefix, servers=None):
        """The sum of the series that start with `prefix`, over all brokers."""
        total = 0
        for server in servers or self.brokers:
            with urllib.request.urlopen(server.ready["metrics_url"] + "/metrics", timeout=20) as response:
                lines = response.read().decode().splitlines()
            total += sum(float(line.rpartition(" ")[2]) for line in lines if line.startswith(prefix))
        return total

    def move(self, name, core, kind="stream", replicas=1):
        """Pins shard 0 to a core that it is not on, and waits until every replica has arrived."""
        before = self.metric("felix_broker_core_moves_total")
        body = {"tenant_id": S[0], "namespace": S[1], "kind": kind, "stream": name, "shard": 0, "core": core}
        until("the pin is accepted", lambda: self.http("POST", "/v1/shard-pins", body, self.admin)[0] == 200)
        until("the shard has moved", lambda: self.metric("felix_broker_core_moves_total") == before + replicas)


@contextlib.contextmanager
def repeating(step):
    """Calls `step` with 0, 1, ... on another thread. Yields the list of its results."""
    stop, results = threading.Event(), []

    def run():
        while not stop.is_set():
            results.append(step(len(results)))

    job = Job(run)
    try:
        yield results
    finally:
        stop.set()
        job.result(60)
