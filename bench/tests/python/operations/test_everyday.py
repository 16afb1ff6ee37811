"""Stream statistics, trims, relative starts and live inspection, through the CLI."""

import datetime
import json

import pytest

from support.bare import NODES, BareCluster
from support.processes import TENANT
from support.tiered import UNREACHABLE
from support.waiting import Job, until


@pytest.fixture(scope="module")
def single(make_folder):
    with BareCluster(make_folder("single"), cores="0,1") as started:
        yield started


def allowed(cluster, *verbs):
    return {"FELIX_AUTH_TOKEN": cluster.plane.mint([f"stream.{verb}:stream:{TENANT}/*/*" for verb in verbs])}


def publish(cluster, stream, numbers):
    cluster.run("pub", stream, stdin="".join(f"{number}\n" for number in numbers))


def read(cluster, stream, start="--from earliest"):
    return [int(line) for line in cluster.out(f"sub {stream} {start} --until-end").split()]


def partial_report(cluster, command):
    """The output of a command that reaches only some of the brokers."""
    done = cluster.run(command, "--output=json", check=False)
    assert done.returncode == UNREACHABLE, done
    return json.loads(done.stdout)


@pytest.fixture
def cluster(tmp_path):
    with BareCluster(tmp_path, brokers=3, cores="0,1") as started:
        yield started


def now():
    return datetime.datetime.now(datetime.UTC).isoformat()


@pytest.mark.parametrize("durable", [False, True])
def test_a_trim_is_exact_and_offsets_continue(single, durable):
    stream = single.create_stream(f"exact-{durable}".lower(), durable=durable)
    publish(single, stream, range(100))
    assert read(single, stream, "--last 3") == [97, 98, 99]
    assert single.json(f"stream trim {stream} --keep 10 --dry-run")[0]["start"] == 90
    single.refused("--yes", f"stream purge {stream}", status=2)
    single.refused("past the end", f"stream trim {stream} --before 101 --yes", status=2)
    single.refused("", f"stream purge {stream} --yes", status=4, env=allowed(single, "publish", "subscribe"))
    assert single.shard_stats(stream)["records"] == 100

    single.run(f"stream trim {stream} --before 37 --yes")
    assert read(single, stream) == read(single, stream, "--last 500") == list(range(37, 100))
    single.run(f"stream trim {stream} --keep 10 --yes", env=allowed(single, "manage"))
    assert single.json(f"stream trim {stream} --before 5 --yes")[0]["start"] == 90
    single.refused("", f"sub {stream} --from 89", status=4)
    single.run(f"stream purge {stream} --yes")
    assert read(single, stream) == []
    publish(single, stream, [100])
    assert single.shard_stats(stream).items() >= {"start": 100, "tail": 101, "records": 1}.items()


def test_a_purge_frees_the_disk_spares_the_producer_and_survives_a_kill(single):
    stream = single.create_stream("purged", durable=True)
    single.run("group create purged behind")
    single.run("commit purged entity event --put key=value")
    publisher = single.spawn("pub purged")
    publisher.stdin.write(("x" * 999 + "\n") * 8000)
    publisher.stdin.flush()
    until("the records are stored", lambda: single.shard_stats(stream)["records"] == 8001)
    assert single.shard_stats(stream)["bytes"] > 8_000_000

    single.run("stream purge purged --yes")
    until("the segments are gone", lambda: single.shard_stats(stream)["disk_bytes"] < 1 << 20)
    until("the group's loss is logged", lambda: "a trim removed records" in single.log.read_text())
    assert "retention removed" not in single.log.read_text()
    single.refused("", "state get purged entity key", status=5)
    publisher.communicate("1\n2\n3\n", 60)
    assert publisher.returncode == 0

    single.run("stream trim purged --keep 2 --yes")
    single.kill()
    single.start()
    assert read(single, stream) == [2, 3]
    assert single.run("group poll purged behind --ack --count 2").stdout.split() == ["2", "3"]


def test_a_time_selects_where_to_read_seek_and_trim(single):
    stream = single.create_stream("timed", shards=2, durable=True)
    publish(single, stream, range(5))
    middle = now()
    publish(single, stream, range(5, 8))
    assert read(single, stream, f"--since {middle}") == [5, 6, 7]
    assert read(single, stream, "--since 1h") == read(single, stream, "--since 2020-01-01") == list(range(8))
    assert read(single, stream, "--since now") == []
    single.refused("future", "sub timed --since 2999-01-01", status=2)
    assert [row["offset"] for row in single.json(f"group create timed g --at {middle}")] == [5, 0]
    assert [row["offset"] for row in single.json("group seek timed g --to now --yes")] == [8, 0]
    single.refused("--shard", "stream trim timed --before 1 --yes", status=2)
    assert [row["start"] for row in single.json(f"stream trim timed --before {middle} --yes")] == [5, 0]
    assert single.json("stream stats timed")["total"]["records"] == 3
    single.create_stream("untimed")
    single.refused("no timestamps", "sub untimed --since 1h", status=2)


def test_subscriptions_are_listed_across_pages(single):
    single.create_stream("watched", shards=501)
    readers = [single.spawn("sub watched") for _ in range(2)]
    assert all("reading" in reader.stderr.readline() for reader in readers)
    rows = single.json("subscription ls watched")["subscriptions"]
    assert [row["shard"] for row in rows] == sorted([*range(501)] * 2)
    assert single.json("subscription ls", env=allowed(single, "subscribe"))["subscriptions"] == []
    assert len(single.run("subscription ls watched --shard 7").stdout.splitlines()) == 3


def test_a_trim_outlives_its_leader_on_a_replica_that_missed_it(cluster):
    brokers, leader = cluster.nodes, cluster.leader

    def leads_missed():
        cluster.run(f"shard move missed 0 --to {late}", check=False)
        return leader("missed") == late

    streams = [cluster.create_stream(name, durable=True) for name in ["held", "missed"]]
    publish(cluster, "held", range(100))
    roles = sorted(row["role"] for row in cluster.json("shard inspect held")["shards"])
    assert roles == ["follower", "follower", "leader"]
    first = leader("held")
    followers = sorted(set(NODES) - {first})

    def progress():
        rows = cluster.json("shard inspect held")["shards"]
        assert {(row["assignment"]["leader"], *sorted(row["assignment"]["replicas"])) for row in rows} == {
            (first, *followers)
        }
        (view,) = (row for row in rows if row["serving"])
        return sorted((own["node_id"], own["next_offset"], own["lag"], own["state"]) for own in view["replicas"])

    until("both followers have caught up", lambda: progress() == [(node, 100, 0, "in_sync") for node in followers])
    late = min(set(NODES) - {first, leader("missed")})
    (witness,) = set(NODES) - {first, late}

    brokers[late].kill()
    publish(cluster, "missed", range(100))
    for stream in streams:
        cluster.run(f"stream trim {stream} --before 37 --yes")

    # The control plane prefers a follower that was in sync, so neither may be.
    brokers[witness].kill()
    until("no follower is in sync", lambda: cluster.run("shard ls --name held -o json").stdout.count('"in_sync"') <= 1)
    brokers[first].kill()
    brokers[late].start()
    cluster.client_env()["FELIX_BROKERS"] = brokers[late].addr
    listing = Job(lambda: partial_report(cluster, "subscription ls"))
    purge = Job(lambda: cluster.refused("nothing was removed", "stream purge held --yes", status=UNREACHABLE))
    report = partial_report(cluster, "stream stats held")
    assert report["total"] is None and list(report["shards"][0]) == ["shard", "unreachable"]
    assert {entry["node_id"] for entry in listing.result()["unreachable"]} == {first, witness}
    purge.result(60)

    # It has all of `held` and leads nothing, so it takes over, and must learn of the trim from the other voter.
    brokers[witness].start()
    assert read(cluster, "held") == list(range(37, 100))
    # Its copy of `missed` starts inside a batch.
    until("it leads `missed`", leads_missed)
    for stream in streams:
        publish(cluster, stream, [100, 101])
        assert read(cluster, stream) == list(range(37, 102))
        # The new leader's start record has left a gap in the offsets.
        assert read(cluster, stream, "--last 5") == list(range(97, 102))
        shard = cluster.shard_stats(stream)
        assert shard["records"] == 65 < shard["tail"] - shard["start"]
