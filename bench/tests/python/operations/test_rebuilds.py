"""Limits on copies between brokers, and their progress, as an operator uses them."""

import re
import shutil

import pytest

from support.cluster import NAMES, WAIT_S, Cluster
from support.waiting import until


@pytest.mark.slow
def test_a_limit_survives_the_control_plane_shows_progress_and_is_lifted_live(tmp_path):
    with Cluster(tmp_path, brokers=0, small=True) as site:
        assert site.run("placement", "limits").stdout.split()[-2:] == ["auto", "auto"]
        for flag, error in [("--bytes-per-sec=5", "at least 1MiB"), ("--copies=0", "use 1 to 64")]:
            assert error in site.run("placement", "limits", flag, check=False).stderr
        site.run("placement", "limits", "--bytes-per-sec=1MiB")
        site.run("placement", "limits", "--copies=3")
        site.active().kill()
        site.instances[0].start()
        assert site.get("/v1/placement/limits") == {"bytes_per_sec": 1 << 20, "copies": 3}

        # At that limit, the copy would take longer than any wait below.
        site.start_brokers(3).run("stream", "create", "big", "--durable", "--replication-factor=3")
        site.run("pub", "big", stdin=("x" * 500_000 + "\n") * 200)
        site.until_findings()
        leader = site.leader("big")
        wiped = next(name for name in NAMES[1:] if name != leader)
        site.nodes[wiped].stop()
        shutil.rmtree(site.files / wiped)
        (site.files / f"{wiped}.token").write_text(site.run("node", "invite", wiped).stdout)
        site.nodes[wiped].start()
        until("the time left is shown", lambda: re.search(r"MB +\d+[sm]", site.run("shard", "ls").stdout), WAIT_S)
        assert "; copies: " in site.run("cluster", "health", check=False).stderr

        limits = site.json("placement", "limits", "--bytes-per-sec=auto")
        assert limits == {"bytes_per_sec": None, "copies": 3}
        site.until_findings()
        assert "TO_COPY" not in site.run("shard", "ls").stdout
