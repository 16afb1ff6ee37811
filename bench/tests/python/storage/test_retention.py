"""What retention deletes and what it keeps, on three brokers."""

import pytest

from support.cluster import WAIT_S, Cluster
from support.waiting import until


def until_expired(cluster, stream):
    def is_empty():
        stats = cluster.stats_if_served(stream)
        return stats and stats["shards"][0]["records"] == 0

    until(f"the records of {stream} have expired", is_empty, WAIT_S)


def balance(cluster, stream):
    found = cluster.json("state", "get", stream, "acct", "acct/balance")
    return found["value"], found["version"]


@pytest.mark.slow
@pytest.mark.parametrize("offloads", [False, True], ids=["local", "default store"])
def test_records_expire_but_commit_state_stays_until_a_purge(tmp_path, offloads):
    with Cluster(tmp_path, brokers=3, small=True, store=offloads) as cluster:
        (tmp_path / "backups").mkdir()
        cluster.run("cluster", "set", f"backup_dir={tmp_path / 'backups'}")
        cluster.run("stream", "create", "cm", "--durable", "--replication-factor=1", "--retention-age=2s")
        cluster.run("commit", "cm", "acct", "opened", "--put=acct/balance=100")
        expected = balance(cluster, "cm")
        cluster.run("stream", "backup", "cm", "--name=early")
        until_expired(cluster, "cm")
        assert balance(cluster, "cm") == expected

        # A replica that never had the commit leads after the old leader's crash.
        cluster.run("stream", "set", "cm", "--replication-factor=3", "--consistency=quorum")
        until("it has three replicas", lambda: cluster.json("stream", "info", "cm").get("copies") == 3, WAIT_S)
        cluster.until_findings()
        first = cluster.leader("cm")
        cluster.nodes[first].kill()
        until("another broker leads", lambda: cluster.leader("cm") != first, WAIT_S)
        assert (balance(cluster, "cm"), cluster.replay("cm")) == (expected, "")
        cluster.nodes[first].start()
        cluster.run("pub", "cm", stdin="later\n")
        until_expired(cluster, "cm")
        for node in cluster.nodes.values():
            node.stop()
        for node in [node.spawn() for node in cluster.nodes.values()]:
            node.wait()
        cluster.until_findings()
        cluster.move_leader("cm", cluster.followers("cm")[0])
        assert (balance(cluster, "cm"), cluster.replay("cm")) == (expected, "")

        # The old limit deletes nothing of this backup, so it applies again.
        cluster.run("stream", "backup", "cm")
        cluster.run("stream", "restore", "cm", "--as=copy")
        assert (balance(cluster, "copy"), cluster.replay("copy")) == (expected, "")
        assert cluster.json("stream", "show", "copy")["tier"]["retention"]["max_age_seconds"] == 2

        restore = ["stream", "restore", "cm", "--name=early", "--as=early"]
        cluster.refused("--keep-retention or --lift-retention", *restore, status=2)
        cluster.until_findings()
        assert cluster.replay("early") == "opened\n"
        cluster.run(*restore, "--keep-retention")
        until_expired(cluster, "early")
        assert balance(cluster, "early") == expected

        cluster.run("stream", "purge", "cm", "--yes")
        cluster.move_leader("cm", cluster.followers("cm")[0])
        assert cluster.run("state", "get", "cm", "acct", "acct/balance", check=False).returncode == 5
