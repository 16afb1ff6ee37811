"""The data of the 0.1.0 preview (commit 9739acd) still opens. It had one broker, so `felix dev` stored it.

To record again, run `python -m compat.test_preview` with FELIX_BIN_DIR pointing at that release's binaries.
"""

import json
import os
import re
import signal
import tarfile
import tempfile

import pytest

from compat.recordings import LINES, PREVIEW, cluster, command, differences, play, request, run, save_recording, stable
from support.waiting import suspend, until

STOPS = ["clean", "killed"]


def observe(stop, directory):
    with cluster(directory, stored=stop) as dev:
        return play(dev, PREVIEW / "read.txt")


@pytest.mark.parametrize("stop", STOPS)
def test_the_data_of_the_preview_opens_whole(stop, tmp_path):
    released = json.loads((PREVIEW / f"{stop}.json").read_text())
    assert list(differences(released, observe(stop, tmp_path))) == []


def test_an_operator_enables_only_the_newest_formats_once_no_broker_lacks_them(tmp_path):
    def register(features):
        node = {"node_id": "extra", "advertise_addr": "127.0.0.1:1", "features": features}
        return request(dev, f"POST /v1/nodes {json.dumps(node)}")[0]

    def off():
        rows = request(dev, "GET /v1/fleet/features")[1]["features"]
        return {row["feature"] for row in rows if row["state"] != "enabled"}

    with cluster(tmp_path, stored="clean") as dev:
        assert off() == {"formats_0_2", "publisher_principal"}
        for line in ["counter add sessions k --id a", "commit ledger k e --id a", "pub ledger --delay 1s"]:
            assert command(dev, f"{line} -o json")[0] == 0, line
        released = request(dev, "GET /v1/fleet/features")[1]["enabled"]
        assert [register([]), register(released)] == [409, 200]
        assert command(dev, "cluster upgrade finish")[0] == 4
        assert "formats_0_2" in off()
        assert request(dev, "POST /v1/nodes/extra/deregister")[0] == 200
        assert command(dev, "cluster upgrade finish")[0] == 0
        assert off() == {"publisher_principal"}
        assert register(released) == 409


def test_a_store_that_the_preview_ignored_starts_to_get_its_streams(tmp_path):
    def is_uploaded():
        status, stats = command(dev, "stream stats ledger -o json")
        return status == 0 and stats["total"].get("remote_bytes")

    with cluster(tmp_path, f"--set=offload_dir={tmp_path}/store", "--set=offload_after_ms=100", stored="clean") as dev:
        until("the stream is uploaded", is_uploaded, within=60)


def replicas_of(dev, stream):
    (shard,) = command(dev, f"shard ls --name {stream} -o json")[1]
    return len({shard["leader"], *shard["replicas"]})


@pytest.mark.parametrize("nodes", [1, 3])
def test_a_released_stream_that_asked_for_three_replicas_serves_and_gets_them(nodes, tmp_path):
    with cluster(tmp_path, f"--nodes={nodes}", stored="replicated") as dev:
        assert command(dev, "pub payments")[0] == 0
        read = run("felix", f"--dev={dev.ready_file}", "sub", "payments", "--from=earliest", "--until-end")
        assert read.stdout == LINES * 2, read.stderr
        until("it has its replicas", lambda: replicas_of(dev, "payments") == nodes, within=60)


@pytest.mark.parametrize("stop", [pytest.param("clean", marks=pytest.mark.long), "killed"])
def test_released_data_grows_to_three_brokers_and_outlives_the_first(stop, tmp_path):
    def replicated():
        done = run("felix", f"--dev={dev.ready_file}", "cluster", "health", "-o", "json")
        return done.returncode == 0 and json.loads(done.stdout)["under_replicated_shards"] == 0

    with cluster(tmp_path, "--nodes=3", stored=stop) as dev:
        for name in ["stream set parcels", "stream set ledger", "cache set sessions"]:
            assert command(dev, f"{name} --replication-factor 3 --consistency quorum")[0] == 0
        until("every shard has three replicas", replicated, within=60)
        suspend(dev.process.pid)
        os.kill(dev.ready["nodes"][0]["pid"], signal.SIGKILL)
        try:
            found = play(dev, PREVIEW / "read.txt")
        finally:
            dev.process.send_signal(signal.SIGCONT)
    released = json.loads((PREVIEW / f"{stop}.json").read_text())
    # The settings have changed, and each new leader takes an offset.
    moved = re.compile(r"(stream|cache) ls -o json/1/\d/(replication_factor|consistency)|commit .*/(offset|version)")
    assert [line for line in differences(released, found) if not moved.search(line)] == []


def test_the_comparison_allows_only_additions():
    released = {"a": [1], "b": "<number>"}
    assert not list(differences(released, {"a": [1], "b": 5, "c": 0}))
    for broken in [{"a": [1]}, {"a": [2], "b": 5}, {"a": [], "b": 5}, {"a": [1], "b": "5"}]:
        assert list(differences(released, broken))


def save(dev, name):
    with tarfile.open(PREVIEW / f"{name}.tar.xz", "w:xz", preset=1) as archive:
        for part in ["data/broker", "data/ctrl"]:
            archive.add(dev.directory / part, part)


def record(scratch):
    with cluster(tempfile.mkdtemp(dir=scratch)) as dev:
        command(dev, "stream create payments --durable --replication-factor 3 --consistency quorum")
        command(dev, "pub payments")
    save(dev, "replicated")
    for stop in STOPS:
        with cluster(tempfile.mkdtemp(dir=scratch)) as dev:
            play(dev, PREVIEW / "write.txt")
            if stop == "killed":
                suspend(dev.process.pid)
                for pid in [dev.ready["pids"]["broker"], dev.ready["pids"]["ctrl"], dev.process.pid]:
                    os.kill(pid, signal.SIGKILL)
        save(dev, stop)
        runs = [observe(stop, tempfile.mkdtemp(dir=scratch)) for _ in range(3)]
        save_recording(PREVIEW / f"{stop}.json", stable(runs))


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as temporary:
        record(temporary)
