"""What a leader passes to its successor in a planned move."""

import pytest

from support.cluster import Cluster


@pytest.mark.slow
def test_a_handover_waits_for_a_slow_disk_to_store_the_claims(shim, tmp_path):
    env = {"LD_PRELOAD": str(shim), "FAKE_HOST": str(tmp_path)}
    with Cluster(tmp_path, "--group-visibility-timeout-ms=600000", brokers=3, env=env) as site:
        site.run("stream", "create", "jobs", "--durable", "--replication-factor=3")
        site.run("pub", "jobs", stdin="claimed\n")
        # Nothing has been written to the group log, so the claims need its first segment.
        assert "claimed" in site.run("group", "poll", "jobs", "workers", "--max=1", "--wait=60s").stdout
        (tmp_path / "slow-fallocate").touch()
        site.move_leader("jobs", site.followers("jobs")[0])
        site.run("pub", "jobs", stdin="next\n")
        polled = site.run("group", "poll", "jobs", "workers", "--max=1", "--wait=60s").stdout
        assert "next" in polled, "the claimed job was delivered again"
