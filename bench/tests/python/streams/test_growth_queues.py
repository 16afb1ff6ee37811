"""What adding shards does to queues and to deduplication ids, on three brokers with two cores each."""

import json

import pytest

from support.cluster import WAIT_S, Cluster
from support.gateways import Gateway
from support.instances import STREAMS
from support.waiting import Job, until

KEYS = [f"key-{number}" for number in range(100)]
HELD = KEYS[:12]


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with Cluster(tmp_path_factory.mktemp("growth-queues"), brokers=3, cores="0,1", store=True) as made:
        yield made


@pytest.fixture(scope="module")
def gateway(cluster):
    return Gateway(cluster)


def publish(cluster, name, keys, step, *flags):
    lines = "".join(json.dumps({"key": key, "id": f"{key}:{step}"}) + "\n" for key in keys)
    return cluster.json("pub", name, "--key-field=key", "--id-field=id", *flags, stdin=lines)


def grow(cluster, name, shards):
    """Unlike a command that waits, this leaves the groups' settings to the brokers."""
    cluster.run("stream", "set", name, f"--shards={shards}", "--no-wait", "--accept-state-loss")
    until("the growth", lambda: cluster.get(f"{STREAMS}/{name}")["growth"][-1]["state"] == "done", WAIT_S)


def drain(cluster, name):
    done = cluster.run("group", "poll", name, "g", "--ack", "--until-empty", "--wait=100ms")
    return [json.loads(line)["id"] for line in done.stdout.splitlines()], done.stderr


def by_key(job_id):
    return job_id.split(":")[0]


def ids(keys, step):
    return [f"{key}:{step}" for key in keys]


def test_an_unordered_group_is_held_back_by_nothing(cluster):
    cluster.run("stream", "create", "plain", "--durable", "--shards=2")
    cluster.run("pub", "plain", stdin="claimed\n")
    cluster.run("group", "poll", "plain", "g", "--visibility=1h")
    publish(cluster, "plain", HELD, "delayed", "--delay=24h")
    publish(cluster, "plain", KEYS, 0)
    grow(cluster, "plain", 4)
    publish(cluster, "plain", KEYS, 1)
    handled, warnings = drain(cluster, "plain")
    assert sorted(handled, key=by_key) == sorted(ids(KEYS, 0) + ids(KEYS, 1), key=by_key)
    assert "were not read" not in warnings


@pytest.mark.slow
def test_an_unsettled_record_holds_back_only_its_own_key_for_every_consumer(cluster, gateway):
    def poll():
        jobs = gateway.ok("POST streams/jobs/groups/g/poll?max=100")["records"]
        return {json.loads(job["payload"])["id"]: job["claim"] for job in jobs}

    def work(count):
        """Acks that many jobs over HTTP."""
        handled = []

        def is_done():
            if jobs := poll():
                gateway.ok("POST streams/jobs/groups/g/ack", {"claims": list(jobs.values())})
            handled.extend(jobs)
            return len(handled) >= count

        until("the jobs", is_done, WAIT_S)
        return sorted(handled, key=by_key)

    cluster.run("stream", "create", "jobs", "--durable", "--shards=1")
    cluster.run("group", "create", "jobs", "g", "--ordered", "--block-on-dead-letter", "--visibility=1h")
    publish(cluster, "jobs", HELD[:8], 0)
    cluster.run("group", "poll", "jobs", "g")
    cluster.run("group", "dead", "add", "jobs", "g", *(f"0/{offset}" for offset in range(4)))
    publish(cluster, "jobs", HELD[8:], 0, "--delay=24h")
    cluster.run("pub", "jobs", "--delay=24h", stdin="no key\n")
    free = KEYS[len(HELD) :]
    for step, shards in enumerate([3, 6], start=1):
        grow(cluster, "jobs", shards)
        publish(cluster, "jobs", KEYS, step)
    assert sorted(drain(cluster, "jobs")[0], key=by_key) == sorted(ids(free, 1) + ids(free, 2), key=by_key)
    assert "which has the same key" in cluster.run("group", "describe", "jobs", "g").stderr

    publish(cluster, "jobs", KEYS, 3)
    assert work(len(free)) == sorted(ids(free, 3), key=by_key)
    assert cluster.run("group", "poll", "jobs", "g", "--wait=1ms").stdout == ""

    # New leaders find the same keys held. The claims on shard 0 end with its leader.
    leader = cluster.nodes[cluster.leader("jobs")]
    leader.kill()
    publish(cluster, "jobs", KEYS, 4)
    released = [job_id for step in range(5) for job_id in ids(HELD[4:8], step)]
    assert work(len(free) + len(released)) == sorted(ids(free, 4) + released, key=by_key)
    leader.start()
    cluster.run("group", "dead", "redrive", "jobs", "g", "--all")
    redriven = [job_id for step in range(5) for job_id in ids(HELD[:4], step)]
    assert sorted(drain(cluster, "jobs")[0], key=by_key) == sorted(redriven, key=by_key)
    cluster.until_findings()


@pytest.mark.slow
def test_ids_hold_across_added_shards(cluster, gateway):
    def write():
        """The same writes each time: records with and without keys, and commits."""
        records = [{"payload": f"http {key}", "id": f"http {key}"} for key in KEYS]
        results = gateway.ok("POST streams/once/records", {"records": records})["results"]
        commits = [cluster.json("commit", "once", key, f"commit {key}", f"--id=commit {key}") for key in KEYS[:4]]
        places = [(result["shard"], result["offset"]) for result in results + commits]
        duplicates = sum(result["duplicate"] for result in results + commits)
        return places, duplicates + publish(cluster, "once", KEYS, "cli").get("duplicates", 0)

    def race():
        return [publish(cluster, "once", KEYS, step) for step in range(3)]

    cluster.run("stream", "create", "once", "--durable", "--shards=2")
    places, duplicates = write()
    assert duplicates == 0
    racers = [Job(race), Job(race)]
    grow(cluster, "once", 4)
    assert write() == (places, 204)
    for racer in racers:
        racer.result(WAIT_S)
    grow(cluster, "once", 7)
    leader = cluster.nodes[cluster.leader("once")]
    leader.kill()
    assert [result["duplicates"] for result in race()] == [100] * 3
    leader.start()
    assert write() == (places, 204)
    assert publish(cluster, "once", KEYS + KEYS, "new")["duplicates"] == 100
    stored = cluster.records("once")
    assert len(stored) == len(set(stored)) == 604
    cluster.until_findings()
