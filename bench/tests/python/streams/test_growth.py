"""Adding shards to a live stream, and spreading unkeyed records over them."""

import contextlib
import itertools
import pathlib
import random
import re
import subprocess
import threading

import felix
import pytest

from compat.releases import RELEASED, by_key
from support.catalogs import restore
from support.cluster import WAIT_S, Cluster
from support.instances import STREAMS
from support.processes import program, start
from support.waiting import Job, until

S = ("main", "default")
KEYS = 40


@pytest.fixture
def cluster(tmp_path):
    with Cluster(tmp_path, brokers=3, cores="0,1", store=True) as made:
        yield made


@pytest.fixture(scope="module")
def shared(tmp_path_factory):
    with Cluster(tmp_path_factory.mktemp("growth"), brokers=3, cores="0,1", store=True) as made:
        yield made


def records(first, last, writer="key"):
    return [f"{writer}-{number % KEYS}\t{number}" for number in range(first, last)]


def publish(cluster, name, lines):
    cluster.run("pub", name, "--key-column=1", stdin="".join(f"{line}\n" for line in lines))


def per_shard(cluster, name):
    lines = cluster.records(name, "--show-offsets")
    shards = [line.split("/")[0] for line in lines]
    return {int(shard): shards.count(shard) for shard in set(shards)}


def until_grown(cluster, name):
    def is_grown():
        return all(step["state"] == "done" for step in cluster.get(f"{STREAMS}/{name}")["growth"])

    until(f"{name} has its shards", is_grown, WAIT_S)


class Load(contextlib.ExitStack):
    """Publishers with keys of their own, a subscriber, and two workers that append to one file."""

    def __init__(self, cluster, programs):
        super().__init__()
        self.cluster, self.stopping = cluster, threading.Event()
        self.sent, self.unknown = {name: [] for name in [*programs, "python"]}, set()
        # `acked` has the count that each failed publisher reported, by the prefix of its keys.
        self.leader_kills, self.acked = 0, {}
        self.follow("received", "sub", "orders", "--from=earliest")
        for member in ["a", "b"]:
            self.follow("handled", "group", "poll", "orders", "workers", "--ack", f"--member={member}")
        self.jobs = [Job(lambda own=own: self.publish(*own)) for own in programs.items()]
        self.jobs.append(Job(self.publish_in_python))
        self.callback(self.stopping.set)

    def command(self, binary, *arguments, **options):
        log, env = self.cluster.directory / "clients.log", self.cluster.client_env()
        process = start([binary, *arguments], log, env=env, text=True, **options)
        self.callback(process.wait)
        self.callback(process.kill)
        return process

    def follow(self, name, *arguments):
        with open(self.cluster.directory / name, "a") as output:
            self.command(program("felix"), *arguments, stdout=output)

    def read(self, name):
        return (self.cluster.directory / name).read_text().split("\n")[:-1]

    def numbers(self):
        return itertools.takewhile(lambda _: not self.stopping.wait(0.003), itertools.count())

    def publish(self, name, binary):
        """The released SDK gives up its frames in doubt when it sees the new count. That publisher starts again."""
        pipes = {"stdin": subprocess.PIPE, "stderr": subprocess.PIPE}
        for run in itertools.takewhile(lambda _: not self.stopping.is_set(), itertools.count()):
            publisher = self.command(binary, "pub", "orders", "--key-column=1", "--retry-for=60s", **pipes)
            first = len(self.sent[name])
            with contextlib.suppress(BrokenPipeError):
                for number in self.numbers():
                    self.sent[name] += records(number, number + 1, f"{name}{run}")
                    print(self.sent[name][-1], file=publisher.stdin, flush=True)
            errors = publisher.communicate(timeout=WAIT_S)[1]
            if publisher.returncode != 0:
                assert name == "released" and self.leader_kills > run, f"{name}: {errors}"
                assert "outcome unknown: the stream's shard count changed" in errors
                self.acked[f"{name}{run}-"] = int(re.search(r"(\d+) of \d+ records", errors)[1])
                unacked = first + int(re.search(r"record (\d+) is the first without", errors)[1]) - 1
                self.unknown.update(self.sent[name][unacked:])

    def publish_in_python(self):
        """This client is not idempotent. A record in doubt may still be stored, so later ones get other keys."""
        client = self.cluster.connect()
        for number in self.numbers():
            (line,) = records(number, number + 1, f"python{len(self.unknown)}")
            self.sent["python"].append(line)
            try:
                client.publish(*S, "orders", line.encode(), key=line.split("\t")[0].encode())
            except felix.FelixError as error:
                print(repr(error))
                self.unknown.add(line)
                self.stopping.wait(0.1)

    def until_progress(self):
        """Waits until every consumer has a record that each publisher has yet to send."""
        before = {name: len(lines) + 2 * KEYS for name, lines in self.sent.items()}

        def has_progressed():
            assert not any(job.done and job.result() is None for job in self.jobs)
            seen = set(self.read("received")) & set(self.read("handled"))
            return all(seen.intersection(self.sent[name][count:]) for name, count in before.items())

        # The Python publisher waits for each ack, which can take a second on a busy machine.
        slowest = self.sent["python"]
        until("every client makes progress", has_progressed, WAIT_S, lambda: min(len(slowest), before["python"]))

    def check(self):
        self.stopping.set()
        for job in self.jobs:
            job.result(2 * WAIT_S)
        stored = self.cluster.records("orders")
        sent = list(itertools.chain(*self.sent.values()))
        assert set(sent) - self.unknown <= set(stored)
        assert by_key(stored) == by_key(filter(set(stored).__contains__, sent))
        assert all(sum(line.startswith(prefix) for line in stored) >= count for prefix, count in self.acked.items())
        for name in ["received", "handled"]:
            until(f"everything is {name}", lambda name=name: set(self.read(name)) == set(stored), WAIT_S)
        assert by_key(self.read("received")) == by_key(stored)
        # A failover redelivers the records whose acks it has lost.
        assert by_key(dict.fromkeys(self.read("handled"))) == by_key(stored)


def grow_with_kills(cluster, programs, victims, pause):
    cluster.run("stream", "create", "orders", "--durable", "--shards=2")
    with Load(cluster, programs) as load:
        load.until_progress()
        for shards, victim in zip([5, 16], victims, strict=True):
            leader = cluster.leader("orders")
            server = cluster.nodes[leader] if victim == "leader" else cluster.instances[0]
            cluster.run("stream", "set", "orders", f"--shards={shards}", "--no-wait")
            pause()
            load.leader_kills += victim == "leader"
            server.kill()
            if victim == "leader":
                until_grown(cluster, "orders")
                load.until_progress()
            server.start()
            until_grown(cluster, "orders")
            load.until_progress()
            cluster.until_findings()
        load.check()
    assert sorted(per_shard(cluster, "orders")) == list(range(16))


@pytest.mark.slow
def test_a_stream_grows_under_load_while_servers_are_killed(cluster):
    grow_with_kills(cluster, {"new": program("felix")}, ["leader", "control plane"], lambda: None)


@pytest.mark.long
@pytest.mark.upgrade
@pytest.mark.parametrize("seed", range(2))
@pytest.mark.parametrize("victims", itertools.product(["leader", "control plane"], repeat=2), ids=", ".join)
def test_released_publishers_keep_their_order_whenever_a_server_is_killed(cluster, victims, seed):
    programs = {"new": program("felix"), "released": str(pathlib.Path(RELEASED) / "felix")}
    rng = random.Random(f"{victims} {seed}")

    def pause():
        """Lets the kill fall into any step. With the first seed, it waits until publishers are switching."""
        if seed == 0:
            until("the switch", lambda: cluster.get(f"{STREAMS}/orders")["growth"][-1]["state"] != "placing", WAIT_S)
        else:
            threading.Event().wait(rng.uniform(0, 1.5))

    grow_with_kills(cluster, programs, victims, pause)


@pytest.mark.parametrize("kind", [["--memory"], ["--replication-factor=1"]], ids=["memory", "unreplicated"])
def test_every_kind_of_stream_grows_and_replays_each_key_in_order(shared, kind):
    name = f"kind-{len(kind[0])}"
    shared.run("stream", "create", name, "--shards=1", *kind)
    for step, shards in enumerate([2, 7, None]):
        publish(shared, name, records(200 * step, 200 * step + 200))
        if shards:
            shared.run("stream", "set", name, f"--shards={shards}")
    assert by_key(shared.replay(name).splitlines()) == by_key(records(0, 600))
    assert len(per_shard(shared, name)) == 7


def test_a_client_that_would_miss_the_new_shards_gets_an_error(shared):
    shared.run("stream", "create", "old", "--durable", "--shards=1")
    client = shared.connect()
    subscription = client.subscribe(*S, "old")
    shared.run("stream", "set", "old", "--shards=2")
    with pytest.raises(felix.FelixError, match="shards"):
        subscription.next_event(WAIT_S)


def test_a_group_counts_its_losses_in_new_shards(shared):
    shared.run("stream", "create", "jobs", "--durable")
    shared.run("pub", "jobs", stdin="claimed\n")
    shared.run("group", "poll", "jobs", "workers", "--visibility=1h")
    shared.run("stream", "set", "jobs", "--shards=2")
    shared.run("pub", "jobs", "--shard=1", stdin="a\nb\n")
    shared.run("stream", "purge", "jobs", "--yes")
    assert shared.json("group", "ls", "jobs")[0]["lost_records"] == 3


def test_growth_that_would_lose_or_reorder_something_is_refused(shared):
    def refusal(name, *flags):
        done = shared.run("stream", "set", name, *flags, check=False)
        assert done.returncode != 0
        return done.stderr

    shared.run("stream", "create", "modulo", "--shards=2", "--routing=modulo", "--memory")
    assert "modulo" in refusal("modulo", "--shards=4")
    shared.run("stream", "create", "entities", "--durable", "--shards=2")
    assert "2" in refusal("entities", "--shards=1") and refusal("entities", "--shards=4000000000")
    operations = [felix.CommitOp.publish("entities", b"e"), felix.CommitOp.put("entities", "k", b"v")]
    shared.connect().commit(*S, b"cart", operations)
    assert "--accept-state-loss" in refusal("entities", "--shards=3")
    shared.run("stream", "set", "entities", "--shards=3", "--accept-state-loss")


@pytest.mark.slow
def test_a_grown_stream_keeps_its_order_in_the_store_and_in_a_backup(shared):
    shared.run("stream", "create", "tiered", "--durable", "--shards=2", "--tier=default")
    publish(shared, "tiered", records(0, 300))
    # A stream cannot grow until its history has been created.
    shared.until_uploaded("tiered")
    shared.run("stream", "backup", "tiered", "--name=before")
    shared.run("stream", "set", "tiered", "--shards=5")
    publish(shared, "tiered", records(300, 600))
    shared.until_uploaded("tiered")
    shared.run("stream", "backup", "tiered", "--name=after")
    for backup, count, shards in [("before", 300, 2), ("after", 600, 5)]:
        shared.run("stream", "restore", "tiered", f"--name={backup}", f"--as={backup}")
        assert by_key(shared.replay(backup).splitlines()) == by_key(records(0, count))
        assert len(per_shard(shared, backup)) == shards


@pytest.mark.slow
def test_a_catalog_from_before_the_growth_takes_the_new_shards_from_the_brokers(cluster, tmp_path):
    cluster.run("stream", "create", "orders", "--durable", "--shards=2")
    publish(cluster, "orders", records(0, 300))
    cluster.run("cluster", "backup", tmp_path / "old")
    cluster.run("stream", "set", "orders", "--shards=5")
    publish(cluster, "orders", records(300, 600))
    restore(cluster, tmp_path / "old")
    until("the difference is known", lambda: "newer_settings" in cluster.findings(), WAIT_S)
    confirm = ["cluster", "recovery", "confirm", "--settings=brokers", "--yes"]
    until("it is confirmed", lambda: cluster.works(*confirm), WAIT_S)
    cluster.until_findings()
    publish(cluster, "orders", records(600, 900))
    assert by_key(cluster.records("orders")) == by_key(records(0, 900))


def test_unkeyed_records_go_to_shard_0_unless_they_are_spread_or_given_a_shard(shared):
    shared.run("stream", "create", "unkeyed", "--durable", "--shards=4")
    lines = "".join(f"{number} {'x' * 500}\n" for number in range(4_000))
    assert "--spread" in shared.run("pub", "unkeyed", stdin=lines).stderr
    assert "--spread" not in shared.run("pub", "unkeyed", "--shard=3", stdin=lines).stderr
    assert per_shard(shared, "unkeyed") == {0: 4_000, 3: 4_000}
    assert "no shard 4" in shared.run("pub", "unkeyed", "--shard=4", stdin="x\n", check=False).stderr
    shared.run("pub", "unkeyed", "--spread", stdin=lines)
    counts = per_shard(shared, "unkeyed")
    assert sum(counts.values()) == 12_000 and min(counts[1], counts[2], counts[0] - 4_000, counts[3] - 4_000) > 400
    last = shared.json("sub", "unkeyed", "--shard=1", "--last=1", "--until-end")
    assert last.get("key") is None
