"""A command that discards records first says how many."""

import json
import re
import signal

import pytest

from support.dev import Dev
from support.processes import TENANT, Broker
from support.trio import NODES
from support.waiting import suspend, until


@pytest.fixture
def cluster(tmp_path):
    cluster = Dev(tmp_path, "--nodes=3")
    yield cluster
    cluster.stop()


def until_says(cluster, command, pattern):
    """Repeats a command that lacks `--yes`, because brokers report only every second."""
    return until(f"`{command}` says {pattern}", lambda: re.search(pattern, cluster.felix(command, False).stderr))


def publish(cluster, stream, records):
    path = cluster.folder / "records"
    path.write_text("record\n" * records)
    cluster.felix(f"pub {stream} {path}")


def test_deletions_and_moves_count_their_records(cluster):
    cluster.felix("namespace create shop")
    for create in ["stream create memory --memory", "stream create same --durable --shards 2", "cache create same"]:
        cluster.felix(f"{create} -n shop")
    publish(cluster, "memory -n shop", 3)
    publish(cluster, "same -n shop", 5)
    cluster.felix("cache put same key value -n shop")
    until_says(cluster, "stream rm same -n shop", "up to 5 record")
    until_says(cluster, "cache rm same -n shop", r"\(1 key")
    for command in ["namespace rm shop", "tenant rm demo"]:
        until_says(cluster, command, r"\(8 record\(s\) and 1 key")

    leader = cluster.table("shard ls --name memory -n shop")[0]["LEADER"]
    other = next(node["node_id"] for node in cluster.ready["nodes"] if node["node_id"] != leader)
    until_says(cluster, f"node deregister {leader}", r"memory.*\(3 record")
    moved = cluster.felix(f"shard move memory 0 --to {other} -n shop --yes -o json")
    assert "(3 record" in moved.stderr and json.loads(moved.stdout)["from"] == leader
    assert "up to 5 record" in cluster.felix("stream purge same -n shop --yes").stderr


def test_a_promotion_counts_what_the_survivor_missed(three):
    brokers = three.broker
    brokers.create_stream("s", durable=True)
    env = {"FELIX_CONTROLPLANE_URL": brokers.plane.url}

    def until_promotable(node):
        def chosen():
            preview = brokers.run("shard promote s 0 --dry-run -o json", env=env, check=False).stdout
            return preview and json.loads(preview)["assignment"]["leader"] == node

        until(f"{node} would be promoted", chosen)

    members = dict(zip(NODES, brokers.members, strict=True))
    leader = brokers.plane.operate("GET", "shard-assignments")["items"][0]["leader"]
    follower, survivor = (node for node in NODES if node != leader)
    # While one follower is paused, an ack proves that the other has the records.
    env["FELIX_BROKERS"] = members[leader].addr
    suspend(members[follower].process.pid)
    brokers.run("pub s", "kept\n" * 150, env)
    members[follower].process.send_signal(signal.SIGCONT)
    Broker.kill(members[survivor])
    brokers.run("pub s", "lost\n" * 50, env)
    Broker.kill(members[follower])
    until_promotable(leader)
    Broker.kill(members[leader])
    Broker.start(members[survivor])
    until_promotable(survivor)
    assert "up to 50 record" in brokers.run("shard promote --all --dry-run", env=env).stderr
    assert "up to 50 record" in brokers.run("shard promote s 0 --accept-loss --yes -o json", env=env).stderr


def test_a_deletion_does_not_depend_on_its_count(small_broker):
    broker = small_broker()
    for stream in ["s", "piped"]:
        broker.create_stream(stream, durable=True)
    broker.run("pub s", "a\nb\n")
    token = broker.plane.mint([f"stream.manage:stream:{TENANT}/*/*"], audience="felix-controlplane")
    env = {"FELIX_CONTROLPLANE_URL": broker.plane.url, "FELIX_CONTROLPLANE_TOKEN": token}
    env["FELIX_AUTH_TOKEN"] = broker.plane.mint([f"stream.publish:stream:{TENANT}/*/*"])

    def prompt():
        return broker.run("stream rm s", env=env, check=False).stderr

    until("the control plane's figure is used", lambda: "2 record(s) at the last report" in prompt())
    broker.kill()
    until("the figure has lapsed", lambda: "number unknown: no broker reports" in prompt())
    assert "number unknown" in broker.run("stream rm s --yes", env=env).stderr
    broker.run("stream rm piped --yes --controlplane-token-file /dev/stdin", token, env)
