"""Deduplication ids on replicas that never had their records, and groups that cannot advance, on three brokers."""

import json

import pytest

from support.cluster import NAMES, WAIT_S, Cluster
from support.instances import STREAMS
from support.waiting import until

RECORDS = 4_000
LINES = "".join(json.dumps({"id": number, "text": "x" * 1_000}) + "\n" for number in range(RECORDS))


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with Cluster(tmp_path_factory.mktemp("saved-ids"), brokers=3, store=True) as made:
        yield made


def publish(cluster, name):
    """Returns how many of the records were duplicates."""
    return cluster.json("pub", name, "--id-field=id", stdin=LINES).get("duplicates", 0)


def move(cluster, name, node, shard=0):
    cluster.move_leader(name, node, shard)
    cluster.until_findings()


def until_removed(cluster, name):
    until("local retention has removed records", lambda: cluster.shard_stats(name)["bytes"] < 3 << 20, WAIT_S)


def create(cluster, name, replicas, *flags):
    limits = [f"--replication-factor={replicas}", "--local-retention-bytes=1MB", "--dedup-window=1h"]
    cluster.run("stream", "create", name, "--durable", "--shards=1", *limits, *flags)
    cluster.until_findings()


@pytest.mark.slow
def test_a_follower_that_missed_the_records_has_their_ids(cluster):
    create(cluster, "tiered", 3, "--tier=default")
    follower = cluster.followers("tiered")[0]
    cluster.nodes[follower].stop()
    assert publish(cluster, "tiered") == 0
    until_removed(cluster, "tiered")
    cluster.nodes[follower].start()
    cluster.until_findings()
    move(cluster, "tiered", follower)
    assert publish(cluster, "tiered") == RECORDS

    cluster.run("stream", "purge", "tiered", "--yes")
    cluster.nodes[follower].kill()
    assert publish(cluster, "tiered") == RECORDS
    cluster.nodes[follower].start()
    cluster.until_findings()


@pytest.mark.slow
def test_an_unreplicated_shard_moves_with_the_ids_of_removed_records(cluster):
    create(cluster, "single", 1)
    assert publish(cluster, "single") == 0
    until_removed(cluster, "single")
    move(cluster, "single", cluster.followers("single")[0])
    assert publish(cluster, "single") == RECORDS
    cluster.until_findings()


@pytest.mark.slow
def test_health_reports_the_ids_that_a_restored_stream_lacks(cluster):
    create(cluster, "original", 3, "--tier=default")
    cluster.run("pub", "original", "--id=first", stdin="x\n")
    cluster.run("stream", "backup", "original")
    cluster.run("stream", "restore", "original", "--as=restored")
    cluster.until_findings()
    cluster.run("pub", "restored", "--id=second", stdin="x\n")
    finding = cluster.until_findings("dedup_window_shortened")["dedup_window_shortened"]
    assert finding["subject"] == "stream:main/default/restored"
    cluster.run("stream", "set", "restored", "--dedup-window=1s")
    cluster.until_findings()


def publish_keys(cluster, name, keys):
    cluster.run("pub", name, "--key-field=key", stdin="".join(f'{{"key": "{key}"}}\n' for key in keys))


def grow_backlogged(cluster, name, records, shards):
    """Adds shards to an ordered queue whose records all have one key."""
    cluster.run("stream", "create", name, "--durable", "--shards=1", "--replication-factor=1")
    cluster.run("group", "create", name, "g", "--ordered")
    cluster.run("pub", name, "--key=backlog", stdin="x\n" * records)
    cluster.run("stream", "set", name, f"--shards={shards}", "--accept-state-loss")
    until("the growth", lambda: cluster.get(f"{STREAMS}/{name}")["growth"][-1]["state"] == "done", WAIT_S)


@pytest.mark.long
def test_added_shards_run_other_keys_whatever_the_backlog(cluster):
    def has_drained(shard):
        cluster.run("group", "poll", "backlogged", "g", f"--shard={shard}", "--ack", "--until-empty", "--wait=1s")
        return describe()[shard]["lag"] <= 1

    def describe():
        return cluster.json("group", "describe", "backlogged", "g")

    grow_backlogged(cluster, "backlogged", 1_060_000, 4)
    publish_keys(cluster, "backlogged", ["backlog", *range(200)])
    for shard in [1, 2, 3]:
        until(f"shard {shard} has run its jobs", lambda shard=shard: has_drained(shard), WAIT_S)
    assert [(own["lag"], own["ready"]) for own in describe()[1:] if own["lag"]] == [(1, 0)], "one job waits for its key"
    cluster.until_findings()


@pytest.mark.slow
def test_health_names_a_group_that_waits_for_an_older_shard(cluster):
    def poll():
        return cluster.run("group", "poll", "jobs", "g", "--shard=1", "--wait=1s", check=False).stdout

    grow_backlogged(cluster, "jobs", 1, 2)
    older = cluster.leader("jobs")
    move(cluster, "jobs", next(name for name in NAMES if name != older), shard=1)
    publish_keys(cluster, "jobs", range(20))
    cluster.nodes[older].kill()
    assert poll() == ""

    def names_the_cause():
        # The scan of the older shard began before the kill, so health may first blame that shard's backlog.
        problem = cluster.findings().get("group_stalled", {}).get("problem", "")
        return problem.startswith("group `g` on shard 1 (waiting for shard 0): an older shard does not respond")

    until("health names the group and the cause", names_the_cause, WAIT_S)
    cluster.nodes[older].start()
    cluster.until_findings()
    until("the jobs are delivered", poll, WAIT_S)
