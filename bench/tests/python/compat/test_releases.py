"""The stored clusters of the releases from cb1a8af on, and the last release's commands, APIs, settings and metrics.

`compat/COMMIT/` holds the scripts and what that release did with them. Results may only gain fields.
To record a release, run `python -m compat.test_releases COMMIT` with FELIX_BIN_DIR at its binaries. The data
has the host's name and boot id, so do that under `unshare -rum`, after `hostname felix` and after mounting a file with
another id over /proc/sys/kernel/random/boot_id.
"""

import contextlib
import functools
import hashlib
import itertools
import json
import lzma
import pathlib
import re
import shutil
import ssl
import string
import subprocess
import sys
import tarfile
import tempfile

import pytest

from compat.recordings import (
    COMPAT,
    LINES,
    clock_of,
    differences,
    kind,
    metrics,
    observe_admin,
    observe_flags,
    save_recording,
    stable,
    unexpected,
)
from compat.releases import RELEASED
from support.cluster import WAIT_S, Cluster
from support.gateways import Gateway
from support.ports import free_block
from support.processes import ROOT, end, program
from support.waiting import in_time, until

# A Raft member keeps its address, so each stored cluster has one that no other test uses.
HOSTS = {"cb1a8af": "127.0.18.1", "304fdf1e": "127.0.18.2", "2d0b7c67": "127.0.18.3", "e888d5c4": "127.0.18.4"}
LAST = list(HOSTS)[-1]
PORT = 9443
UNSTARTED = {"instances": 0, "kafka": True, "store": True}
# OpenSSL's X509_V_FLAG_NO_CHECK_TIME, which the ssl module does not export.
IGNORE_DATES = 0x200000
# These are prose, or depend on elections, timing or the directory, even where several runs happen to agree.
OPAQUE = re.compile(
    r"leader|replicas|node_id|owner|term|tail|end|offset|version|lag|(?!max_).*bytes|commit|rows|location|start"
    r"|previous_start|leaders|.*_addr|replica|leader_process|previous_leader|connections"
    r"|max_lag|lag_seconds|missing_from|abandoned_transfers|warnings|problem"
)


class Backdated(Cluster):
    """A cluster that runs under `clock_of`. This process keeps today's date, so its clients ignore expiry."""

    def __init__(self, directory, catalog="raft"):
        super().__init__(directory, catalog=catalog, **UNSTARTED)
        self.trust_ca()

    def trust_ca(self):
        self._tls = ssl.create_default_context(cafile=self.files / "controlplane-ca.pem")
        self._tls.verify_flags |= IGNORE_DATES

    def config(self, settings=None):
        # librdkafka cannot ignore only the dates. The `felix` commands verify the same certificates.
        return super().config({"enable.ssl.certificate.verification": False} | (settings or {}))


class Stored(Backdated):
    def __init__(self, directory, release):
        self.release = release
        super().__init__(directory)

    def run(self, *arguments, **more):
        if arguments[0] == "init":
            arguments = [each for each in arguments if not str(each).startswith("--port")]
            arguments += [f"--host={HOSTS[self.release]}", f"--port={PORT}"]
            self.url = f"https://{HOSTS[self.release]}:{PORT}"
        return super().run(*arguments, **more)

    def ctrl(self, *flags):
        # Metrics listen on 127.0.0.1 whatever the host, and these clusters have the same port.
        return super().ctrl(f"--metrics-bind=127.0.0.1:{free_block(1)}", *flags)

    def pack(self):
        with tarfile.open(archive_of(self.release), "w:xz", preset=6) as archive:
            for path in sorted(self.files.iterdir()):
                if path.suffix != ".toml" and not path.name.startswith("admin.key."):
                    archive.add(path, path.name)
            archive.add(self.directory / "catalog.json", "catalog.json")


def archive_of(release):
    return COMPAT / release / "cluster.tar.xz"


def extract(cluster, release, *parts):
    subprocess.run(["tar", "-xf", archive_of(release), "--no-same-owner", "-C", cluster.files, *parts], check=True)


def unpack(cluster, release, *parts):
    """Replaces a new cluster's files with the stored ones. Its configuration has the right paths already."""
    shutil.rmtree(cluster.files / "ctrl")
    extract(cluster, release, *parts)
    cluster.trust_ca()


def start(cluster):
    # The scripts count claims many commands after their poll, which takes over 30 s on a busy machine.
    cluster.start(1).start_brokers(3, "--fsync=on_commit", "--group-visibility-timeout-ms=3600000")
    until("the store is known", lambda: cluster.get("/v1/stores")["items"], WAIT_S)
    return cluster


def is_settled(cluster):
    health = cluster.health()
    return health["healthy"] and health["max_lag"] == 0


def change_leader(cluster, stream):
    leader = cluster.json("shard", "ls", "--name", stream)[0]["leader"]
    cluster.move_leader(stream, min(set(cluster.nodes) - {leader}))
    return True


def run_bridge(cluster, source, destination, group):
    """Runs an agent until it has copied the records and the group's position, and returns its metrics."""

    def is_copied():
        (status,) = cluster.json("bridge", "status", file)
        return (status["state"], status["lag_records"]) == ("copying", 0) and lag(source) == lag(destination)

    def lag(stream):
        return [row["lag"] for row in cluster.json("group", "ls", stream) if row["group"] == group]

    file, address = cluster.directory / "bridge.toml", f"127.0.0.1:{free_block(1)}"
    settings = {"streams": [[source, destination]], "listen": address}
    for side in ["source", "destination"]:
        settings |= {f"{side}.context": "main", f"{side}.brokers": cluster.broker_addresses}
    file.write_text("".join(f"{key} = {json.dumps(value)}\n" for key, value in settings.items()))
    with cluster.spawn("bridge", "run", file) as agent:
        try:
            assert in_time(lambda: any(": copying" in line for line in agent.stderr), WAIT_S)
            until("everything is copied", is_copied, WAIT_S)
            return metrics(f"http://{address}")
        finally:
            end(agent)


class Script:
    """Runs the lines of a script. Each release's `write.txt` describes those that it added."""

    def __init__(self, cluster):
        self.cluster, self.variables = cluster, {"long": "k" * 1_000, "large": "v" * 50_000}

    @functools.cached_property
    def gateway(self):
        self.cluster.env = self.cluster.client_env()
        return Gateway(self.cluster)

    def step(self, line):
        line, _, data = string.Template(line).substitute(self.variables).partition(" <<< ")
        cluster = self.cluster
        match line.split():
            case ["HEALTHY"]:
                return until("it is healthy and no replica lags", lambda: is_settled(cluster), WAIT_S)
            case ["COMPACTED", stream, count]:
                return until(line, lambda: len(cluster.replay(stream).splitlines()) == int(count), WAIT_S)
            case ["KAFKA", group, topic, count]:
                found = cluster.consume(group, topic, int(count))
                return [repr([each.key(), each.value(), each.headers()]) for each in found]
            case ["PRODUCE", topic, codec]:
                records = [{"key": codec, "value": f"{codec} {number} " * 20} for number in range(3)]
                return cluster.produce(topic, records, {"compression.type": codec, "linger.ms": 10_000})
            case ["MOVE", stream]:
                return change_leader(cluster, stream)
            case ["REPEAT", count, *words]:
                return [self.step(f"{' '.join(words)} <<< {data}") for _ in range(int(count))][-1]
            case ["BRIDGE", *arguments]:
                return run_bridge(cluster, *arguments)
            case ["GATEWAY-METRICS"]:
                return metrics(f"http://127.0.0.1:{self.gateway.port + 1}")
            case ["EVENTS", path, count]:
                with self.gateway.events(path) as events:
                    return list(itertools.islice(events, int(count)))
            case ["GET" | "PUT" | "POST" | "DELETE" as method, path, *headers]:
                return self.request(f"{method} {path}", data, dict(header.split("=") for header in headers))
        printed = cluster.run(*line.split(), stdin=data.replace(" ", "\n") or LINES).stdout
        if not line.endswith("-o json"):
            return hashlib.sha256(printed.encode()).hexdigest()
        try:
            return json.loads(printed)
        except json.JSONDecodeError:
            return [json.loads(each) for each in printed.splitlines()]

    def request(self, route, body, headers):
        reply = self.gateway.call(route, json.loads(body) if body.startswith("{") else body or None, **headers)
        self.variables |= re.findall(r'"(claim|cursor)":"(.*?)"', reply.body.decode())
        self.variables |= [("etag", etag) for etag in reply.headers.get_all("etag", [])]
        is_json = reply.headers["content-type"] == "application/json"
        return [reply.status, reply.headers["etag"], reply.json if is_json else reply.body.decode()]


def lines_of(release, name):
    for line in (COMPAT / release / f"{name}.txt").read_text().splitlines():
        if line.startswith("INCLUDE "):
            yield from lines_of(line.split()[1], name)
        elif not line.startswith("#"):
            yield line


def if_complete(stats):
    """Returns the result of `stream stats`, unless it lacks the size of a tiered shard's history."""
    return all("remote_bytes" in shard for shard in stats["shards"] if "upload_lag_bytes" in shard) and stats


def play(cluster, release, name):
    script = Script(cluster)

    def step(line):
        if line.startswith("stream set events --shards"):
            # Its result includes the default tier, which a broker adds to the catalog in the background.
            until("the stream is tiered", lambda: cluster.json("stream", "info", "events").get("tier", {}).get("id"))
        if line.startswith("stream stats"):
            # The restarted cluster rebalances its leaders meanwhile, and a new leader must read the store first.
            return until("the leaders have read the store", lambda: if_complete(script.step(line)), WAIT_S)
        return script.step(line)

    return {f"{n}: {line}": step(line) for n, line in enumerate(lines_of(release, name))}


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


def observe_cluster(release, case, directory, expected=()):
    if case == "flags":
        return observe_flags()
    if case == "admin":
        return observe_admin(COMPAT / release / "admin.txt", directory)
    with (
        clock_of(archive_of(release)),
        Stored(directory, release) if case == "read" else Backdated(directory) as cluster,
    ):
        if case == "read":
            unpack(cluster, release)
        if case == "restore":
            extract(cluster, release, "history")
        found = play(start(cluster), release, case)

        def has_every_metric():
            for server in [*cluster.instances, *cluster.nodes.values()]:
                found.update(metrics(server.ready["metrics_url"]))
            return set(expected) <= set(found)

        if case == "write":
            # Some metrics wait for a heartbeat. The comparison names those that never appear.
            with contextlib.suppress(AssertionError):
                until("every metric is exported", has_every_metric, WAIT_S)
        return found


# The tests that start one stored cluster need the same address, so they run one after another.
RECORDINGS = [
    pytest.param(release, path.stem, marks=[pytest.mark.xdist_group(release)] if path.stem == "read" else [])
    for release in HOSTS
    for path in sorted((COMPAT / release).glob("*.json"))
]


@pytest.mark.parametrize(("release", "case"), RECORDINGS)
def test_a_released_cluster_and_its_interfaces_still_work(release, case, tmp_path):
    released = json.loads((COMPAT / release / f"{case}.json").read_text())
    broken = unexpected(case, differences(released, observe_cluster(release, case, tmp_path, released)))
    assert not broken, "\n".join(broken)


@pytest.mark.slow
@pytest.mark.xdist_group("cb1a8af")
def test_a_stopped_cluster_opens_although_an_old_broker_never_returns(tmp_path):
    release = "cb1a8af"
    released = json.loads((COMPAT / release / "read.json").read_text())
    line, digest = next((line.partition(": ")[2], digest) for line, digest in released.items() if "sub events" in line)
    with clock_of(archive_of(release)), Stored(tmp_path, release) as cluster:
        unpack(cluster, release)
        cluster.start(1).start_brokers(2, "--fsync=on_commit")
        until("the stream is served", lambda: cluster.works("stream", "stats", "events"), WAIT_S)
        assert Script(cluster).step(line) == digest


@pytest.mark.long
@pytest.mark.upgrade
def test_the_released_cli_works_with_the_current_servers(tmp_path, monkeypatch):
    released = json.loads((COMPAT / LAST / "write.json").read_text())
    with Cluster(tmp_path, catalog="raft", **UNSTARTED) as cluster:
        start(cluster)
        monkeypatch.setattr(Cluster, "program", lambda _, name: f"{RELEASED}/{name}")
        found = play(cluster, LAST, "write")
    broken = unexpected("write", differences({line: released[line] for line in found}, found))
    assert not broken, "\n".join(broken)


@pytest.mark.parametrize("api", ["openapi", "gateway-openapi"])
def test_the_released_rest_api_is_still_described(api):
    released = lzma.decompress((COMPAT / LAST / f"{api}.txt.xz").read_bytes()).decode().splitlines()
    current = promises(json.loads((ROOT / f"docs/{api}.json").read_text()))
    assert unexpected(api, sorted(set(released) - current)) == []


@pytest.mark.parametrize("release", HOSTS)
def test_a_released_catalog_backup_serves_the_released_history_in_a_drill(release, tmp_path):
    with clock_of(archive_of(release)), Backdated(tmp_path, "sled") as cluster:
        (cluster.files / "broker.toml").unlink()
        unpack(cluster, release, "catalog.json", "history", "store.key", "admin.key", "ca.pem", "controlplane-ca.pem")
        config = f"--config={cluster.files / 'ctrl.toml'}"
        assert cluster.offline(config, "restore", "--drill", cluster.files / "catalog.json").returncode == 0
        cluster.start(1).node("drill").start()
        until("the history is served", lambda: cluster.works("stream", "stats", "solo"))
        assert cluster.replay("solo") == LINES


@pytest.mark.parametrize("binary", ["felix", "felix-broker", "felix-ctrl", "felix-bench"])
def test_the_version_names_its_commit(binary):
    printed = subprocess.run([program(binary), "--version"], capture_output=True, text=True, check=True).stdout
    found = re.fullmatch(rf"{binary} 0\.2\.\d+(?: \(commit (\w+)\))?\n", printed)
    assert found, printed
    if (ROOT / ".git").exists():
        subprocess.run(["git", "-C", ROOT, "cat-file", "-e", f"{found[1]}^{{commit}}"], check=True)


def opaque(value, name=""):
    if OPAQUE.fullmatch(name) and not isinstance(value, dict):
        return value if str(value).startswith("<") else kind(value)
    if isinstance(value, dict):
        # A finding's action is prose, but a policy's is not.
        value = value | {"action": "<str>"} if "problem" in value else value
        return {key: opaque(item, key) for key, item in value.items()}
    return [opaque(item) for item in value] if isinstance(value, list) else value


def record(release, scratch):
    def is_result(key):
        """Whether it is a line of a script that returns something other than metrics."""
        return re.match(r"\d+: (?!BRIDGE|GATEWAY-METRICS)", key)

    def directory():
        return pathlib.Path(tempfile.mkdtemp(dir=scratch))

    with Stored(directory(), release) as cluster:
        play(start(cluster), release, "write")
        for stream in ["events", "ledger", "solo"]:
            cluster.until_uploaded(stream)
        cluster.run("cluster", "backup", "catalog.json")
        # The control plane first, so that no shard moves. One broker is killed.
        cluster.instances[0].stop()
        cluster.nodes["broker-3"].kill()
        for node in cluster.nodes.values():
            node.stop()
        cluster.pack()
    for case in ["flags", *(script.stem for script in (COMPAT / release).glob("*.txt"))]:
        runs = [observe_cluster(release, case, directory()) for _ in range(3)]
        results = {key: opaque(value) if is_result(key) else value for key, value in stable(runs).items()}
        save_recording(COMPAT / release / f"{case}.json", results)
    with Cluster(directory(), **UNSTARTED) as cluster:
        documents = {"openapi": start(cluster).get("/v1/openapi.json")}
        documents["gateway-openapi"] = Script(cluster).gateway.ok("GET /v1/openapi.json")
    for api, document in documents.items():
        text = "\n".join(sorted(promises(document))) + "\n"
        (COMPAT / release / f"{api}.txt.xz").write_bytes(lzma.compress(text.encode()))


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as temporary:
        record(sys.argv[1], temporary)
