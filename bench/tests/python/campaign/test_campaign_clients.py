"""Loads whose publishers rotate their keys, and brokers with more cores than CPUs. Speeds are not checked."""

import json
import subprocess

import pytest

from support.cluster import Cluster
from support.processes import program

CAMPAIGN = """
name = "clients"
trials = 1
warmup_s = 0.2
duration_s = 1
client_cpu = 0
client = "sdk"
broker = { commit_slot_bytes = "1MiB" }
"""
CELLS = {
    "read": {"storage": "fsync_on_commit", "subscribers": 2},
    "unacked": {"acks": "none"},
}
SHARED = {"shards": 6, "record_bytes": 64, "batch_records": 2, "rate": 200}


def toml(keys):
    return "".join(f"{key} = {json.dumps(value)}\n" for key, value in keys.items())


def test_a_publisher_with_rotating_keys_fills_every_shard_evenly(tmp_path):
    shape = SHARED | {"name": "x", "keys": "rotate", "acks": "batch", "subscribers": 1, "mtu": 1452}
    shape |= {"inflight": 8, "connections": 1, "streams": 1, "warmup_s": 0.0, "duration_s": 0.3}
    (tmp_path / "shape.toml").write_text(toml(shape))
    with Cluster(tmp_path) as cluster:
        (broker,) = cluster.brokers
        (tmp_path / "token").write_text(cluster.admin_token("felix-broker"))
        load = [program("felix-bench"), "load", "--shape=shape.toml", "--json", "--tenant=main", "--token-file=token"]
        load += [f"--addr={broker.ready['broker_addr']}", f"--ca={cluster.files / 'ca.pem'}"]
        for client in ["sdk", "generator"]:
            cluster.run("stream", "create", client, "--durable", "--shards=6")
            printed = subprocess.check_output([*load, f"--client={client}", f"--stream={client}"], cwd=tmp_path)
            sent = json.loads(printed)["sent_batches"]
            stored = [shard["records"] for shard in cluster.json("stream", "stats", client)["shards"]]
            assert sent > 1 and stored == [2 * len(range(shard, sent, 6)) for shard in range(6)], client


@pytest.mark.slow
@pytest.mark.exclusive
def test_sdk_cells_run_on_more_cores_than_cpus_and_count_their_deliveries(tmp_path):
    cells = "".join("[[cells]]\n" + toml({"name": name} | SHARED | keys) for name, keys in CELLS.items())
    (tmp_path / "x.toml").write_text(CAMPAIGN + cells)
    subprocess.run([program("felix-bench"), "campaign", "x.toml", "--broker-cores=3"], cwd=tmp_path, check=True)
    (run,) = (tmp_path / "felix-bench-runs").iterdir()
    found = {cell["cell"]["name"]: cell["trials"][0] for cell in json.loads((run / "result.json").read_text())["cells"]}
    assert list(found) == list(CELLS)
    for name, trial in found.items():
        ledger, counts, subscribers = trial["ledger"], trial["counts"], CELLS[name].get("subscribers", 0)
        assert (ledger["accepted"], ledger["delivered"]) == (ledger["sent"], subscribers * ledger["sent"]), name
        assert trial["usage"]["shared_cpus"] == {"cores": 3, "cpus": 1}
        assert len(trial["appended_by_core"]) == 3
        assert trial["counted_at"] == ("broker" if name == "unacked" else "generator")
        assert counts["client_connections"] > subscribers and counts["frames_per_record"] > 0, name
        assert bool(trial["deliveries_per_s"]) == bool(trial["server_us_per_delivery"]) == bool(subscribers), name
    counts = found["read"]["counts"]
    assert counts["syncs_per_1000_records"] > 0 and counts["datagrams_in_per_delivery"] > 0
    assert 1 <= round(counts["delivery_skew"], 6) <= 3
    report = (run / "report.html").read_text()
    for part in ["1 SDK client", "keys over all shards", "3 cores on 1 CPU", "CPU us per delivery"]:
        assert part in report
