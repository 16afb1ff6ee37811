"""A command that discards records first says how many."""

import json
import re

import pytest

from support.bare import NODES
from support.dev import Dev
from support.processes import TENANT
from support.waiting import paused, until


@pytest.fixture
def cluster(tmp_path):
    with Dev(tmp_path, "--nodes=3", cores="0") as started:
        yield started


def until_says(cluster, command, pattern):
    """Repeats a command that lacks `--yes`, because brokers report only every second."""
    return until(f"`{command}` says {pattern}", lambda: re.search(pattern, cluster.run(command, check=False).stderr))


def test_deletions_and_moves_count_their_records(cluster):
    cluster.run("namespace create shop")
    for create in ["stream create memory --memory", "stream create same --durable --shards 2", "cache create same"]:
        cluster.run(f"{create} -n shop")
    cluster.run("pub memory -n shop", stdin="record\n" * 3)
    cluster.run("pub same -n shop", stdin="record\n" * 5)
    cluster.run("cache put same key value -n shop")
    until_says(cluster, "stream rm same -n shop", "up to 5 record")
    until_says(cluster, "cache rm same -n shop", r"\(1 key")
    for command in ["namespace rm shop", "tenant rm demo"]:
        until_says(cluster, command, r"\(8 record\(s\) and 1 key")

    leader = cluster.table("shard ls --name memory -n shop")[0]["LEADER"]
    other = next(node["node_id"] for node in cluster.ready["nodes"] if node["node_id"] != leader)
    until_says(cluster, f"node deregister {leader}", r"memory.*\(3 record")
    moved = cluster.run(f"shard move memory 0 --to {other} -n shop --yes -o json")
    assert "(3 record" in moved.stderr and json.loads(moved.stdout)["from"] == leader
    assert "up to 5 record" in cluster.run("stream purge same -n shop --yes").stderr


def test_a_promotion_counts_what_the_survivor_missed(small_broker):
    def until_promotable(node):
        def chosen():
            preview = cluster.out("shard promote s 0 --dry-run -o json", check=False)
            return preview and json.loads(preview)["assignment"]["leader"] == node

        until(f"{node} would be promoted", chosen)

    cluster = small_broker(brokers=3)
    leader = cluster.leader(cluster.create_stream("s", durable=True))
    follower, survivor = (node for node in NODES if node != leader)
    env = {"FELIX_BROKERS": cluster.nodes[leader].addr}
    # While one follower is paused, an ack proves that the other has the records.
    with paused(cluster.nodes[follower].process.pid):
        cluster.run("pub s", stdin="kept\n" * 150, env=env)
    cluster.nodes[survivor].kill()
    cluster.run("pub s", stdin="lost\n" * 50, env=env)
    cluster.nodes[follower].kill()
    until_promotable(leader)
    cluster.nodes[leader].kill()
    cluster.nodes[survivor].start()
    until_promotable(survivor)
    assert "up to 50 record" in cluster.run("shard promote --all --dry-run").stderr
    assert "up to 50 record" in cluster.run("shard promote s 0 --accept-loss --yes -o json").stderr


def test_a_deletion_does_not_depend_on_its_count(small_broker):
    broker = small_broker()
    for stream in ["s", "piped"]:
        broker.create_stream(stream, durable=True)
    broker.run("pub s", stdin="a\nb\n")
    token = broker.plane.mint([f"stream.manage:stream:{TENANT}/*/*"], audience="felix-controlplane")
    env = {"FELIX_CONTROLPLANE_TOKEN": token}
    env["FELIX_AUTH_TOKEN"] = broker.plane.mint([f"stream.publish:stream:{TENANT}/*/*"])

    def prompt():
        return broker.run("stream rm s", env=env, check=False).stderr

    until("the control plane's figure is used", lambda: "2 record(s) at the last report" in prompt())
    broker.kill()
    until("the figure has lapsed", lambda: "number unknown: no broker reports" in prompt())
    assert "number unknown" in broker.run("stream rm s --yes", env=env).stderr
    broker.run("stream rm piped --yes --controlplane-token-file /dev/stdin", stdin=token, env=env)
