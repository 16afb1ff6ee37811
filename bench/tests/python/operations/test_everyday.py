"""Stream statistics, trims, relative starts and live inspection, through the CLI."""

import datetime

import pytest

from support.everyday import deployed
from support.processes import Broker
from support.trio import NODES
from support.waiting import Job, until


@pytest.fixture(scope="module")
def single(tmp_path_factory):
    yield from deployed(Broker, tmp_path_factory.mktemp("single"))


def now():
    return datetime.datetime.now(datetime.UTC).isoformat()


@pytest.mark.parametrize("durable", [False, True])
def test_a_trim_is_exact_and_offsets_continue(single, durable):
    stream = single.broker.create_stream(f"exact-{durable}".lower(), durable=durable)
    single.publish(stream, range(100))
    assert single.read(stream, "--last 3") == [97, 98, 99]
    assert single.json(f"stream trim {stream} --keep 10 --dry-run")[0]["start"] == 90
    assert "--yes" in single.run(f"stream purge {stream}", status=2).stderr
    assert "past the end" in single.run(f"stream trim {stream} --before 101 --yes", status=2).stderr
    single.run(f"stream purge {stream} --yes", status=4, env=single.allowed("publish", "subscribe"))
    assert single.shard(stream)["records"] == 100

    single.run(f"stream trim {stream} --before 37 --yes")
    assert single.read(stream) == single.read(stream, "--last 500") == list(range(37, 100))
    single.run(f"stream trim {stream} --keep 10 --yes", env=single.allowed("manage"))
    assert single.json(f"stream trim {stream} --before 5 --yes")[0]["start"] == 90
    single.run(f"sub {stream} --from 89", status=4)
    single.run(f"stream purge {stream} --yes")
    assert single.read(stream) == []
    single.publish(stream, [100])
    assert single.shard(stream).items() >= {"start": 100, "tail": 101, "records": 1}.items()


def test_a_purge_frees_the_disk_spares_the_producer_and_survives_a_kill(single):
    broker = single.broker
    stream = broker.create_stream("purged", durable=True)
    single.run("group create purged behind")
    single.run("commit purged entity event --put key=value")
    publisher = broker.spawn("pub purged", single.env)
    publisher.stdin.write(("x" * 999 + "\n") * 8000)
    publisher.stdin.flush()
    until("the records are stored", lambda: single.shard(stream)["records"] == 8001)
    assert single.shard(stream)["bytes"] > 8_000_000

    single.run("stream purge purged --yes")
    until("the segments are gone", lambda: single.shard(stream)["disk_bytes"] < 1 << 20)
    until("the group's loss is logged", lambda: "a trim removed records" in broker.log.read_text())
    assert "retention removed" not in broker.log.read_text()
    single.run("state get purged entity key", status=5)
    publisher.communicate("1\n2\n3\n", 60)
    assert publisher.returncode == 0

    single.run("stream trim purged --keep 2 --yes")
    broker.kill()
    broker.start()
    assert single.read(stream) == [2, 3]
    assert single.run("group poll purged behind --ack --count 2").stdout.split() == ["2", "3"]


def test_a_time_selects_where_to_read_seek_and_trim(single):
    stream = single.broker.create_stream("timed", shards=2, durable=True)
    single.publish(stream, range(5))
    middle = now()
    single.publish(stream, range(5, 8))
    assert single.read(stream, f"--since {middle}") == [5, 6, 7]
    assert single.read(stream, "--since 1h") == single.read(stream, "--since 2020-01-01") == list(range(8))
    assert single.read(stream, "--since now") == []
    assert "future" in single.run("sub timed --since 2999-01-01", status=2).stderr
    assert [row["offset"] for row in single.json(f"group create timed g --at {middle}")] == [5, 0]
    assert [row["offset"] for row in single.json("group seek timed g --to now --yes")] == [8, 0]
    assert "--shard" in single.run("stream trim timed --before 1 --yes", status=2).stderr
    assert [row["start"] for row in single.json(f"stream trim timed --before {middle} --yes")] == [5, 0]
    assert single.json("stream stats timed")["total"]["records"] == 3
    single.broker.create_stream("untimed")
    assert "no timestamps" in single.run("sub untimed --since 1h", status=2).stderr


def test_subscriptions_are_listed_across_pages(single):
    single.broker.create_stream("watched", shards=501)
    readers = [single.broker.spawn("sub watched", single.env) for _ in range(2)]
    assert all("reading" in reader.stderr.readline() for reader in readers)
    rows = single.json("subscription ls watched")["subscriptions"]
    assert [row["shard"] for row in rows] == sorted([*range(501)] * 2)
    assert single.json("subscription ls", env=single.allowed("subscribe"))["subscriptions"] == []
    assert len(single.run("subscription ls watched --shard 7").stdout.splitlines()) == 3


def test_a_trim_outlives_its_leader_on_a_replica_that_missed_it(three):
    cluster = three.broker
    brokers = dict(zip(NODES, [cluster, *cluster._others], strict=True))
    three.env["FELIX_BROKERS"] = ",".join(broker.addr for broker in brokers.values())

    def leader(stream):
        return three.json(f"shard info {stream} 0")["leader"]

    def leads_missed():
        cluster.run(f"shard move missed 0 --to {late}", env=three.env, check=False)
        return leader("missed") == late

    streams = [cluster.create_stream(name, durable=True) for name in ["held", "missed"]]
    three.publish("held", range(100))
    roles = sorted(row["role"] for row in three.json("shard inspect held")["shards"])
    assert roles == ["follower", "follower", "leader"]
    first = leader("held")
    followers = sorted(set(NODES) - {first})

    def progress():
        rows = three.json("shard inspect held")["shards"]
        assert {(row["assignment"]["leader"], *sorted(row["assignment"]["replicas"])) for row in rows} == {
            (first, *followers)
        }
        (view,) = (row for row in rows if row["serving"])
        return sorted((own["node_id"], own["next_offset"], own["lag"], own["state"]) for own in view["replicas"])

    until("both followers have caught up", lambda: progress() == [(node, 100, 0, "in_sync") for node in followers])
    late = min(set(NODES) - {first, leader("missed")})
    (witness,) = set(NODES) - {first, late}

    Broker.kill(brokers[late])
    three.publish("missed", range(100))
    for stream in streams:
        three.run(f"stream trim {stream} --before 37 --yes")

    # The control plane prefers a follower that was in sync, so neither may be.
    Broker.kill(brokers[witness])
    until("no follower is in sync", lambda: three.run("shard ls --name held -o json").stdout.count('"in_sync"') <= 1)
    Broker.kill(brokers[first])
    Broker.start(brokers[late])
    three.env["FELIX_BROKERS"] = brokers[late].addr
    listing = Job(lambda: three.json("subscription ls", status=3))
    purge = Job(lambda: three.run("stream purge held --yes", status=3))
    stats = three.json("stream stats held", status=3)
    assert stats["total"] is None and list(stats["shards"][0]) == ["shard", "unreachable"]
    assert {entry["node_id"] for entry in listing.result()["unreachable"]} == {first, witness}
    assert "nothing was removed" in purge.result(60).stderr

    # It has all of `held` and leads nothing, so it takes over, and must learn of the trim from the other voter.
    Broker.start(brokers[witness])
    assert three.read("held") == list(range(37, 100))
    # Its copy of `missed` starts inside a batch.
    until("it leads `missed`", leads_missed)
    for stream in streams:
        three.publish(stream, [100, 101])
        assert three.read(stream) == list(range(37, 102))
        # The new leader's start record has left a gap in the offsets.
        assert three.read(stream, "--last 5") == list(range(97, 102))
        shard = three.shard(stream)
        assert shard["records"] == 65 < shard["tail"] - shard["start"]
