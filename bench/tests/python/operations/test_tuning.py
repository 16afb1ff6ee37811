"""Load figures, and moving live shards between cores."""

import contextlib
import itertools
import shlex
import threading

import pytest

from support.cluster import Cluster
from support.cores import KINDS, S, load_of, move_to_core, repeating, shard_load
from support.processes import end
from support.secured import subscribed
from support.waiting import Job, until

MOVES = 8


@pytest.fixture(scope="module")
def three(tmp_path_factory):
    with Cluster(tmp_path_factory.mktemp("three"), "--sub-queue-policy=block", brokers=3, cores="0,1") as cluster:
        yield cluster


@pytest.fixture
def one(tmp_path):
    with Cluster(tmp_path, brokers=0, cores="0,1") as cluster:
        yield cluster


def move_back_and_forth(cluster, name, progress, **how):
    first = 1 - shard_load(cluster, name)["core"]
    for core in itertools.islice(itertools.cycle([first, 1 - first]), MOVES):
        move_to_core(cluster, name, core, **how)
        wanted = len(progress) + 5
        until("the clients continue", lambda wanted=wanted: len(progress) > wanted)


@pytest.mark.parametrize("kind", KINDS)
def test_a_moving_stream_loses_and_reorders_nothing(three, kind):
    three.run("stream", "create", kind, "--shards=1", *KINDS[kind])
    three.run("pub", kind, stdin="first\n")
    with subscribed(three, kind) as subscriber, three.spawn("pub", kind, "--no-idempotent", "--linger=0") as publisher:
        received = Job(lambda: list(itertools.takewhile(lambda line: line != "last\n", subscriber.stdout)))

        def publish(round_):
            publisher.stdin.write("".join(f"{round_} {n}\n" for n in range(20)))
            publisher.stdin.flush()
            threading.Event().wait(0.002)

        with repeating(publish) as rounds:
            move_back_and_forth(three, kind, rounds, replicas=3 if kind == "replicated" else 1)
        _, errors = publisher.communicate("last\n", 60)
        assert publisher.returncode == 0, errors
        assert received.result(60) == [f"{round_} {n}\n" for round_ in range(len(rounds)) for n in range(20)]
    assert until("health", lambda: three.works("cluster", "health"))


def test_a_bulk_publisher_follows_a_move_when_its_first_broker_has_no_replica(three):
    three.run("stream", "create", "followed", "--shards=1", "--memory")
    three.run("pub", "followed", stdin="first\n")
    shard = shard_load(three, "followed")
    at = int(shard["node_id"].removeprefix("broker-")) - 1
    leader, entry = three.brokers[at], f"--brokers={three.brokers[at - 1].ready['broker_addr']}"
    old_core = f'felix_udp_datagrams_total{{core="{shard["core"]}"'
    publisher = three.spawn("pub", "followed", "--linger=0", entry)

    def datagrams_per_record():
        before = three.metric(old_core, [leader])
        for _ in range(500):
            print("record" * 4000, file=publisher.stdin, flush=True)
        return (three.metric(old_core, [leader]) - before) / 500

    try:
        until("the publisher uses the shard's core", lambda: datagrams_per_record() > 0.5)
        move_to_core(three, "followed", 1 - shard["core"])
        until("it has left that core", lambda: datagrams_per_record() < 0.15, 60)
    finally:
        end(publisher)


@pytest.mark.parametrize("replicas", [1, 3])
def test_a_moving_cache_answers_every_request(three, replicas):
    name = f"cache-{replicas}"
    three.run("cache", "create", name, "--shards=1", f"--replication-factor={replicas}")
    three.run("cache", "put", name, "kept", "value")
    client = three.connect()

    def step(n):
        client.cache_put(*S, name, "key", str(n).encode())
        assert client.cache_get(*S, name, "key") == str(n).encode()
        assert client.counter_add(*S, name, "count", 1) == n + 1

    with repeating(step) as steps:
        move_back_and_forth(three, name, steps, kind="cache", replicas=replicas)
    assert client.cache_get(*S, name, "kept") == b"value"

    def listed():
        (row,) = three.json("shard", "ls", f"--name={name}", "--cores")
        return row.get("core") == row["pinned_core"]

    until("the shard is listed on its pinned core", listed)


def test_claims_and_pins_outlive_a_move_and_a_restart(one):
    one.start_brokers(1)
    name = one.stream()
    core = 1 - shard_load(one, name)["core"]
    assert one.out("group", "poll", name, "workers").endswith("first")
    one.refused("has no core 2", "shard", "pin", name, 0, "--core=2")
    one.refused("does not exist", "shard", "pin", name, 0, "--core=0", "--cache")
    assert one.json("shard", "pin", name, 0, f"--core={core}", "--dry-run")["to"] == core
    assert shard_load(one, name)["pinned_core"] is None
    one.run("shard", "pin", name, 0, f"--core={core}")
    assert shard_load(one, name)["core"] == core
    assert load_of(one)["groups"][0]["in_flight"] == 1, "the claim has moved with the shard"

    one.brokers[0].kill()
    until("the broker is unreachable", lambda: not load_of(one)["brokers"][0]["reachable"])
    load = load_of(one)
    assert load["brokers"][0]["cores"] == [] and load["groups"][0]["lag"] is None
    assert (load["streams"][0]["size_bytes"], load["streams"][0]["unreachable_shards"]) == (None, 1)
    one.refused("retry", "shard", "pin", name, 0, "--core=0")
    one.brokers[0].start()
    assert shard_load(one, name)["core"] == core
    assert one.out("sub", name, "--from=earliest", "--until-end") == "first"
    assert one.json("shard", "unpin", name, 0)["to"] is None


def test_figures_follow_permissions_and_the_label_limit(one):
    one.start_brokers(1, "--stream-metrics-max=1", "--shards-per-core=1")
    names = [one.stream() for _ in range(3)]
    one.run("pub", names[0], stdin="ab\n" * 9)
    group = 'a"b\\'
    one.run("group", "create", names[0], group, "--at=earliest")
    until("the lag is reported", lambda: [own["lag"] for own in load_of(one)["groups"]] == [10])
    assert one.metric('felix_group_lag{tenant="main"', [one.plane]) == 10
    until("every record is counted", lambda: one.metric("felix_stream_records_total") == 12)
    # Any one of the streams, with 10 records or 1, may have taken the label.
    assert one.metric('felix_stream_records_total{tenant="_overflow"') in (2, 11)
    assert one.metric('felix_publish_stage_seconds_count{stage="total"}') > 0
    assert one.metric("felix_log_sync_seconds_count") > 0

    codes = [finding["code"] for finding in one.json("cluster", "health")["findings"]]
    assert codes == ["core_over_limit"]
    key = one.out("key", "create", "owner", f"--permission=stream.manage:stream:main/default/{names[1]}")
    token = one.refresh(key, audience="felix-controlplane")[1]["felix_token"]
    seen = one.http("GET", "/v1/cluster/load", token=token)[1]
    assert (seen["brokers"], seen["groups"]) == (None, [])
    assert [own["stream"] for own in seen["streams"] + seen["shards"]] == [names[1]] * 2


def start_hot_publishers(cluster, stack, keys):
    """Saturates the shards of these keys in the stream `hot`."""
    records = cluster.directory / "records"
    records.write_bytes((b"x" * 3_999 + b"\n") * 5_000)
    for key in keys:
        stack.callback(end, cluster.spawn("pub", "hot", f"--key={key}", *[records] * 20_000))


@pytest.mark.long
@pytest.mark.exclusive
def test_the_advice_for_a_saturated_shard_works_as_printed(one):
    one.start_brokers(1).run("stream", "create", "hot", "--shards=1", "--memory")
    with contextlib.ExitStack() as stack:
        start_hot_publishers(one, stack, ["a", "b"])
        # A shard's figure is an average, which takes a few seconds longer than its core's to show a new load.
        until("the shard's load is known", lambda: shard_load(one, "hot")["busy_percent"] > 70, 120)
        command = one.json("shard", "advise", "hot")[0]["command"]
        assert command.startswith("felix stream set hot --shards ")
        one.run(*shlex.split(command)[1:])
    assert one.json("stream", "info", "hot")["shards"] > 1


@pytest.mark.long
@pytest.mark.exclusive
def test_a_lasting_imbalance_is_evened_out_without_an_operator(one):
    one.start_brokers(1).run("stream", "create", "hot", "--shards=8", "--memory")
    by_core = {0: {}, 1: {}}
    for key in map(str, range(40)):
        shard = shard_of(one, key)
        by_core[shard_load(one, "hot", shard)["core"]][shard] = key
    with contextlib.ExitStack() as stack:
        start_hot_publishers(one, stack, list(by_core[0].values())[:2])
        until("a move", lambda: "shard_balanced" in one.out("cluster", "events"), 120)
        until("both work", lambda: min(own["busy_percent"] for own in load_of(one)["brokers"][0]["cores"]) > 20, 60)
    assert not any(shard["pinned_core"] is not None for shard in load_of(one)["shards"])


def shard_of(cluster, key):
    cluster.run("pub", "hot", f"--key={key}", stdin=f"{key}\n")
    lines = cluster.out("sub", "hot", "--last=1", "--until-end", "--show-offsets").splitlines()
    return next(int(line.split("/")[0]) for line in lines if line.endswith(f"\t{key}"))
