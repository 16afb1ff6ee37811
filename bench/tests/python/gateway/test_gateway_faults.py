"""The Node and Rust examples, while their stream grows and moves, and their gateways and leaders are killed."""

import contextlib
import json
import socket
import subprocess
import threading

import pytest

from support.cluster import Cluster
from support.gateways import ROOT, WAIT_S, Gateway
from support.needs import find_tool
from support.processes import LONG, end, program, start
from support.processes import ROOT as REPOSITORY
from support.waiting import Job, until

KEYS, DAY_MS, DELAY_MS = 12, 24 * 3_600_000, 700
# These keys wait for a day. There are several, so that some move to an added shard.
HELD_KEYS = [f"held{number}" for number in range(6)]


def key_of(payload):
    return payload.partition(":")[0]


def by_key(payloads):
    """Keeps the order within each key."""
    return sorted(payloads, key=key_of)


class Workload(contextlib.ExitStack):
    """A Node publisher and reader at one gateway, a Node worker at another, and a Rust worker."""

    def __init__(self, cluster):
        super().__init__()
        self.cluster, self.gateways = cluster, [Gateway(cluster), Gateway(cluster)]
        self.sent, self.held, self.delayed, self.stop = [], [], set(), threading.Event()
        pipes = {"stdin": subprocess.PIPE, "text": True}
        self.publisher = self.node(0, "publish", "jobs", stdout=subprocess.PIPE, **pipes)
        self.processes = [
            self.publisher,
            self.node(0, "follow", "jobs"),
            self.node(1, "worker", "jobs", "workers", "totals", "done"),
            self.start("relay", [program("examples/relay"), "jobs", "workers", "done"], cluster.env, **pipes),
        ]
        self.callback(self.stop.set)

    def start(self, name, command, env, **options):
        path = self.cluster.directory / name
        options.setdefault("stdout", self.enter_context(path.with_suffix(".out").open("w")))
        process = start(command, path.with_suffix(".log"), env=env, **options)
        self.callback(end, process)
        return process

    def node(self, index, script, *arguments, **options):
        gateway = self.gateways[index]
        env = {"FELIX_URL": gateway.url + ROOT.rstrip("/"), "FELIX_KEY": gateway.secret}
        env["NODE_EXTRA_CA_CERTS"] = str(gateway.ca_file)
        command = [find_tool("node"), REPOSITORY / f"docs/examples/{script}.mjs", *arguments]
        return self.start(script, command, env, **options)

    def printed(self, name):
        assert [process.poll() for process in self.processes] == [None] * 4
        return (self.cluster.directory / f"{name}.out").read_text().split()

    def publish(self, records):
        print(json.dumps(records), file=self.publisher.stdin, flush=True)
        return json.loads(self.publisher.stdout.readline())

    def feed(self):
        """Alternates between the application's ids and the client's own, and keeps repeating older batches."""
        self.held += ["unkeyed:tomorrow", *(f"{key}:tomorrow" for key in HELD_KEYS)]
        keys = [{}, *({"key": key} for key in HELD_KEYS)]
        self.publish([key | {"payload": text, "delayMs": DAY_MS} for key, text in zip(keys, self.held, strict=True)])
        with_ids = []
        while not self.stop.wait(0.4):
            turn = len(self.sent) // KEYS
            batch = [{"key": f"k{key}", "payload": f"k{key}:{turn}"} for key in range(KEYS)]
            batch[turn % KEYS]["delayMs"] = DELAY_MS
            self.delayed.add(batch[turn % KEYS]["payload"])
            if turn % 2 == 0:
                with_ids.append(batch := [record | {"id": record["payload"]} for record in batch])
            behind = {"key": (key := HELD_KEYS[turn % len(HELD_KEYS)]), "payload": f"{key}:{turn}"}
            self.publish([*batch, behind])
            self.held.append(behind["payload"])
            self.sent += [record["payload"] for record in batch]
            assert all(result["duplicate"] for result in self.publish(with_ids[len(with_ids) // 2]))

    def catch_up(self, feeder):
        """Waits for a new batch, unless the feeder has ended, and until every job so far has run."""
        count = len(self.sent) + 2 * KEYS
        until("more is published", lambda: feeder.done or len(self.sent) >= count, 2 * WAIT_S)
        if feeder.done:
            feeder.result()
        wanted = set(self.sent)

        def worked():
            return {*self.printed("worker"), *self.printed("relay")}

        until("the jobs have run", lambda: wanted <= worked(), WAIT_S, lambda: len(wanted & worked()))

    def stored(self, stream):
        page = self.gateways[0].ok(f"GET streams/{stream}/records?limit=10000")
        records = page["records"]
        while page["more"]:
            page = self.gateways[0].ok(f"GET streams/{stream}/records?limit=10000&cursor={page['cursor']}")
            records += page["records"]
        return records


def faults(cluster, gateways):
    """Causes the next fault at each step."""

    def kill(*victims):
        for victim in victims:
            victim.kill()
        for gateway in set(victims) & set(gateways):
            gateway.start()
        yield
        for broker in set(victims) - set(gateways):
            broker.start()
            cluster.healthy(2 + len(cluster.json("shard", "ls", "--name=jobs")))

    yield cluster.run("stream", "set", "jobs", "--shards=3")
    yield from kill(*gateways)
    yield cluster.move_leader("jobs", cluster.followers("jobs")[0])
    yield from kill(cluster.nodes[cluster.leader("jobs", 0)])
    yield cluster.run("stream", "set", "jobs", "--shards=6")
    for turn in range(12 if LONG else 1):
        yield from kill(cluster.nodes[cluster.leader("jobs", (turn + 4) % 6)], *gateways)


@pytest.mark.slow
def test_rust_and_node_workers_share_an_ordered_group_through_growth_moves_and_kills(tmp_path):
    with Cluster(tmp_path, brokers=3, small=True) as cluster:
        cluster.run("stream", "create", "jobs", "--durable", "--shards=2", "--dedup-window=1h")
        cluster.run("stream", "create", "done", "--durable")
        cluster.run("cache", "create", "totals")
        cluster.run("group", "create", "jobs", "workers", "--ordered", "--visibility=5s", "--max-attempts=100")
        with Workload(cluster) as load:
            feeder = Job(load.feed)
            load.catch_up(feeder)
            for _ in faults(cluster, load.gateways):
                load.catch_up(feeder)
            load.stop.set()
            feeder.result(2 * WAIT_S)
            load.catch_up(feeder)
            check(load)


def check(load):
    everything, gateway = load.sent + load.held, load.gateways[0]
    until("every job is forwarded", lambda: len(load.stored("done")) >= len(load.sent), WAIT_S)
    until("every record is read", lambda: len(load.printed("follow")) >= len(everything), WAIT_S)
    jobs, done = load.stored("jobs"), load.stored("done")
    assert by_key(record["payload"] for record in jobs) == by_key(load.printed("follow")) == by_key(everything)
    assert by_key(record["payload"] for record in done) == by_key(load.sent)
    appended = {record["payload"]: record["appended_at_ms"] for record in jobs}
    forwarded = {record["payload"]: record["appended_at_ms"] for record in done}
    assert min(forwarded[job] - appended[job] for job in load.delayed) >= DELAY_MS

    by_node, by_rust = set(load.printed("worker")), set(load.printed("relay"))
    assert by_node and by_rust and by_node | by_rust == set(load.sent)
    counter = "GET caches/totals/counters/jobs"
    until("each job is counted once", lambda: gateway.ok(counter)["value"] == str(len(by_node)), WAIT_S)
    shards = gateway.ok("GET streams/jobs/groups/workers")["shards"]
    assert [(shard["dead_letters"], shard["lost_records"]) for shard in shards] == [(0, 0)] * 6


@pytest.mark.slow
def test_a_node_example_retries_when_its_first_connection_closes_or_stays_silent(tmp_path):
    with contextlib.ExitStack() as stack:
        closing, silent = (stack.enter_context(socket.create_server(("127.0.0.1", 0))) for _ in range(2))
        for server in (closing, silent):
            server.settimeout(WAIT_S)
            env = {"FELIX_URL": f"http://127.0.0.1:{server.getsockname()[1]}", "FELIX_KEY": "key"}
            command = [find_tool("node"), REPOSITORY / "docs/examples/follow.mjs", "jobs"]
            stack.callback(end, start(command, tmp_path / "node.log", env=env))
        closing.accept()[0].close()
        stack.enter_context(silent.accept()[0])
        for server in (closing, silent):
            retry = stack.enter_context(server.accept()[0])
            retry.settimeout(WAIT_S)
            assert retry.recv(1024).startswith(b"GET /v1/namespaces/default/streams/jobs/records")
