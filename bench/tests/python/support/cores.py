"""The load of cores, and moves of shards between them."""

import contextlib
import threading

from support.waiting import Job, until

KINDS = {"memory": ["--memory"], "durable": ["--durable", "--replication-factor=1"], "replicated": ["--durable"]}
S = ("main", "default")


def load_of(cluster):
    return cluster.get("/v1/cluster/load?top=10000")


def shard_load(cluster, name, index=0):
    """The load of a shard, once its leader reports it."""

    def reported():
        shards = [own for own in load_of(cluster)["shards"] if (own["stream"], own["shard"]) == (name, index)]
        return next((own for own in shards if own["core"] is not None), None)

    return until(f"{name} is reported", reported)


def move_to_core(cluster, name, core, kind="stream", replicas=1):
    """Pins shard 0 to a core that it is not on, and waits until every replica has arrived."""
    before = cluster.metric("felix_broker_core_moves_total")
    body = {"tenant_id": S[0], "namespace": S[1], "kind": kind, "stream": name, "shard": 0, "core": core}
    until("the pin is accepted", lambda: cluster.call("POST", "/v1/shard-pins", body)[0] == 200)
    until("the shard has moved", lambda: cluster.metric("felix_broker_core_moves_total") == before + replicas)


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
