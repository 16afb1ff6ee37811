"""Compatibility with the release at commit cb1a8af: a cluster's stored data, commands, REST API, settings and metrics.

`compat/cb1a8af/` holds the scripts and what that release did with them. Results may only gain fields.
To record again, run this file with FELIX_BIN_DIR pointing at the release's binaries.
"""

import hashlib
import json
import lzma
import pathlib
import re
import shutil
import ssl
import subprocess
import tarfile
import tempfile

import pytest

from instances import WAIT_S
from kafka_dev import take
from processes import ROOT, program
from production import Production
from test_compat import LINES, differences, kind, metrics, observe, stable
from waiting import until

COMPAT = pathlib.Path(__file__).parent / "compat/cb1a8af"
# A Raft member keeps its address, so the stored cluster has one that no other test uses.
HOST, PORT = "127.0.18.1", 9443
# These depend on elections, timing or the directory, even where several runs happen to agree.
OPAQUE = re.compile(
    r"leader|replicas|node_id|owner|term|tail|end|offset|version|lag|(?!max_).*bytes|commit|rows|location|start"
    r"|previous_start|leaders|.*_addr|replica|leader_process|previous_leader|connections"
)


class Stored(Production):
    def run(self, *arguments, **more):
        if arguments[0] == "init":
            arguments = [each for each in arguments if not str(each).startswith("--port")]
            arguments += [f"--host={HOST}", f"--port={PORT}"]
            self.url = f"https://{HOST}:{PORT}"
        return super().run(*arguments, **more)

    def pack(self):
        with tarfile.open(COMPAT / "cluster.tar.xz", "w:xz", preset=6) as archive:
            for path in sorted(self.files.iterdir()):
                if path.suffix != ".toml" and not path.name.startswith("admin.key."):
                    archive.add(path, path.name)
            archive.add(self.directory / "catalog.json", "catalog.json")


def unpack(cluster, *parts):
    """Replaces a new cluster's files with the stored ones. Its configuration has the right paths already."""
    shutil.rmtree(cluster.files / "ctrl")
    archive = COMPAT / "cluster.tar.xz"
    subprocess.run(["tar", "-xf", archive, "--no-same-owner", "-C", cluster.files, *parts], check=True)
    cluster._tls = ssl.create_default_context(cafile=cluster.files / "controlplane-ca.pem")


def start(cluster):
    return cluster.start(1).start_nodes("--fsync=on_commit")


def step(cluster, line):
    words = line.split()
    if line == "HEALTHY":
        return bool(until("it is healthy", lambda: cluster.get("/v1/cluster/health")["healthy"], WAIT_S))
    if words[0] == "KAFKA":
        with cluster.consumer(words[1], {"enable.auto.commit": False}) as consumer:
            consumer.subscribe([words[2]])
            found = take(consumer, int(words[3]))
            consumer.commit(found[-1], asynchronous=False)
        return [repr([each.key(), each.value(), each.headers()]) for each in found]
    done = cluster.run(*words, stdin=LINES)
    if not line.endswith("-o json"):
        return hashlib.sha256(done.stdout.encode()).hexdigest()
    try:
        return json.loads(done.stdout)
    except json.JSONDecodeError:
        return [json.loads(each) for each in done.stdout.splitlines()]


def play(cluster, script):
    lines = [line for line in (COMPAT / f"{script}.txt").read_text().splitlines() if not line.startswith("#")]
    return {f"{n}: {line}": step(cluster, line) for n, line in enumerate(lines)}


def promises(value, path=""):
    """Every route, parameter, field, type and choice of an OpenAPI document, in any order and without the prose."""
    if isinstance(value, dict):
        prose = () if path.endswith("/properties") else ("description", "summary")
        kept = {key: item for key, item in value.items() if key not in prose}
        name = f"[{value['name']}]" if isinstance(value.get("name"), str) else ""
        return {line for key, item in kept.items() for line in promises(item, f"{path}{name}/{key}")}
    if isinstance(value, list):
        return {line for item in value for line in promises(item, path)}
    return set() if path.startswith("/info") else {f"{path}={value}"}


def observe_cluster(case, directory):
    if case == "flags":
        return observe(case, directory)
    with (Stored if case == "read" else Production)(directory, "raft") as cluster:
        if case == "read":
            unpack(cluster)
        found = play(start(cluster), case)
        if case == "write":
            for server in [*cluster.instances, *cluster.nodes.values()]:
                found |= metrics(server.ready["metrics_url"])
        return found


@pytest.mark.parametrize("case", ["read", "write", "flags"])
def test_a_released_cluster_and_its_interfaces_still_work(case, tmp_path):
    released = json.loads((COMPAT / f"{case}.json").read_text())
    broken = list(differences(released, observe_cluster(case, tmp_path)))
    assert not broken, "\n".join(broken)


def test_the_released_rest_api_is_still_described():
    released = lzma.decompress((COMPAT / "openapi.txt.xz").read_bytes()).decode().splitlines()
    assert sorted(set(released) - promises(json.loads((ROOT / "docs/openapi.json").read_text()))) == []


def test_a_released_catalog_backup_serves_the_released_history_in_a_drill(tmp_path):
    with Production(tmp_path) as cluster:
        (cluster.files / "broker.toml").unlink()
        unpack(cluster, "catalog.json", "history", "store.key", "admin.key", "ca.pem", "controlplane-ca.pem")
        config = f"--config={cluster.files / 'ctrl.toml'}"
        assert cluster.offline(config, "restore", "--drill", cluster.files / "catalog.json").returncode == 0
        cluster.start(1).node("drill").start()
        until("the history is served", lambda: cluster.run("stream", "stats", "solo", check=False).returncode == 0)
        assert cluster.replay("solo") == LINES


@pytest.mark.parametrize("binary", ["felix", "felix-broker", "felix-ctrl", "felix-bench"])
def test_the_version_is_compatible_with_the_released_one_and_names_its_commit(binary):
    printed = subprocess.run([program(binary), "--version"], capture_output=True, text=True, check=True).stdout
    found = re.fullmatch(rf"{binary} 0\.1\.[1-9]\d*(?: \(commit (\w+)\))?\n", printed)
    assert found, printed
    if (ROOT / ".git").exists():
        subprocess.run(["git", "-C", ROOT, "cat-file", "-e", f"{found[1]}^{{commit}}"], check=True)


def opaque(value, name=""):
    if OPAQUE.fullmatch(name) and not isinstance(value, dict):
        return value if str(value).startswith("<") else kind(value)
    if isinstance(value, dict):
        return {key: opaque(item, key) for key, item in value.items()}
    return [opaque(item) for item in value] if isinstance(value, list) else value


def record(scratch):
    def directory():
        return pathlib.Path(tempfile.mkdtemp(dir=scratch))

    with Stored(directory(), "raft") as cluster:
        play(start(cluster), "write")
        for stream in ["events", "ledger", "solo"]:
            cluster.until_uploaded(stream)
        cluster.run("cluster", "backup", "catalog.json")
        # The control plane first, so that no shard moves. One broker is killed.
        cluster.instances[0].stop()
        cluster.nodes["broker-3"].kill()
        for node in cluster.nodes.values():
            node.stop()
        cluster.pack()
    for case in ["read", "write", "flags"]:
        runs = [observe_cluster(case, directory()) for _ in range(3)]
        results = {key: opaque(value) if key[0].isdigit() else value for key, value in stable(runs).items()}
        lines = [f"{json.dumps(key)}: {json.dumps(value)}" for key, value in results.items()]
        (COMPAT / f"{case}.json").write_text("{\n" + ",\n".join(lines) + "\n}\n")
    with Production(directory()) as cluster:
        text = "\n".join(sorted(promises(cluster.start(1).get("/v1/openapi.json")))) + "\n"
    (COMPAT / "openapi.txt.xz").write_bytes(lzma.compress(text.encode()))


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as temporary:
        record(temporary)
