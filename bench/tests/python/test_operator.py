"""What an operator sees and does on a cluster of three brokers."""

import json
import os
import signal
import subprocess

import pytest

from processes import end
from test_dev import Dev
from waiting import until

QUORUM = "--replication-factor 3 --consistency quorum"


class Operator(Dev):
    def __init__(self, folder):
        super().__init__(folder, "--nodes=3", "--set=commit_slot_bytes=1MiB")

    def felix(self, command, check=True):
        process, log = self.command(*command.split(), stdout=subprocess.PIPE, text=True)
        stdout, _ = process.communicate(timeout=60)
        assert not check or process.returncode == 0, log.read_text()
        return subprocess.CompletedProcess(command, process.returncode, stdout, log.read_text())

    def table(self, command):
        header, *rows = (line.split() for line in self.felix(command).stdout.splitlines())
        return [dict(zip(header, row, strict=True)) for row in rows]

    def wait_for(self, subject, *codes):
        """Waits until health has exactly these findings about the subject."""

        def look():
            findings = json.loads(self.felix("cluster health -o json", check=False).stdout)["findings"]
            return tuple(finding["code"] for finding in findings if finding["subject"].endswith(subject)) == codes

        until(f"health shows {codes}", look, within=60)

    def signal(self, node_id, number):
        os.kill(next(node["pid"] for node in self.ready["nodes"] if node["node_id"] == node_id), number)


@pytest.fixture
def cluster(tmp_path):
    cluster = Operator(tmp_path)
    yield cluster
    cluster.stop()


def test_a_cache_created_during_an_outage_gets_all_its_replicas(cluster):
    cluster.wait_for("")
    shard = cluster.table("shard ls --name orders")[0]
    leader, (drained, follower) = shard["LEADER"], shard["REPLICAS"].split(",")
    cluster.signal(leader, signal.SIGSTOP)
    try:
        cluster.wait_for("/orders", "under_replicated")
        assert cluster.felix("cluster health", check=False).returncode == 1
        assert leader in cluster.felix("cluster events").stdout
        assert "warning" not in cluster.felix(f"cache create c --shards 3 {QUORUM}").stderr
        cluster.wait_for("/c", "under_replicated")
        cluster.felix("cache put c key value")
    finally:
        cluster.signal(leader, signal.SIGCONT)
    cluster.wait_for("")
    for shard in cluster.table("shard ls --name c"):
        assert sorted(shard["IN_SYNC"].split(",")) == ["dev-0", "dev-1", "dev-2"]
    cluster.felix(f"node drain {drained}")
    cluster.signal(follower, signal.SIGSTOP)
    try:
        cluster.wait_for("/c", "under_replicated")
        assert cluster.felix("cache get c key").stdout == "value"
    finally:
        cluster.signal(follower, signal.SIGCONT)
    assert "1 of 3 replicas" in cluster.felix("cache create weak --replication-factor 3").stderr
    copies = {cache["CACHE"]: cache["COPIES"] for cache in cluster.table("cache ls")}
    assert (copies["c"], copies["weak"]) == ("3", "1/3")


def test_replicas_survive_a_restart_of_everything(cluster):
    cluster.felix(f"cache create c {QUORUM}")
    cluster.felix("cache put c key value")
    assert end(cluster.process, within=60) == 0
    again = Operator(cluster.folder)
    try:
        again.wait_for("")
        assert again.felix("cache get c key").stdout == "value"
        assert {row["STATE"] for row in again.table("cluster upgrade finish")} == {"enabled"}
    finally:
        again.stop()
