"""Clients keep working when only some of the servers are out of their reach."""

import fcntl
import socket
import subprocess

from support.cluster import Cluster, url_of
from support.instances import namespaces
from support.ports import free_block
from support.processes import program
from support.tiered import UNREACHABLE
from support.waiting import suspend, until


def test_requests_are_forwarded_when_only_the_path_to_a_leader_is_cut(small_broker):
    with socket.socket(type=socket.SOCK_DGRAM) as silent:
        silent.bind(("127.0.0.1", 0))
        cut, binds = f"127.0.0.1:{silent.getsockname()[1]}", [f"127.0.0.1:{free_block(1)}" for _ in range(3)]
        cluster = small_broker(brokers=3, quic_bind=binds, client_advertise_addr=[*binds[:2], cut])
        cluster.client_env()["FELIX_BROKERS"] = cluster.addr
        cluster.create_stream("s", 3, durable=True)
        cluster.create_cache("c", 3)
        assert {own["stream"] for own in cluster.assignments() if own["leader"] == "node-3"} == {"s", "c"}
        keys = "".join(f"{number}\n" for number in range(30))

        cluster.run("pub s --key-column 1 --no-idempotent --retry-for 4s", stdin=keys)
        for key in "abcdef":
            cluster.run(f"cache put c {key} value")
        failed = cluster.run("pub s --key-column 1 --retry-for 2s", stdin=keys, check=False)
        assert failed.returncode != 0
        assert f"{cut} from this client" in failed.stderr and "network path" in failed.stderr, failed.stderr


def test_clients_pass_over_an_instance_without_a_majority(tmp_path):
    with Cluster(tmp_path, catalog="raft", instances=3, brokers=0) as cluster:
        first, *others = cluster.instances
        old = next(member["id"] for member in cluster.members() if member["url"] == url_of(first))
        first.kill()
        cluster.add(*cluster.invite())
        [new] = until("it is up", lambda: [m for m in cluster.members() if m["role"] == "learner" and m["reachable"]])
        cluster.run("cluster", "member", "replace", old, new["id"])
        # It is still first in the context, accepts connections, and never finds a majority.
        logged = len(first.log.read_text())
        first.start()
        until("it has no leader", lambda: "role=Unknown" in first.log.read_text()[logged:])

        def forget_tokens():
            for cache in cluster.files.glob("admin.key.felix-*"):
                cache.unlink()

        forget_tokens()
        cluster.run("node", "ls")
        cluster.run("namespace", "create", "written")
        assert "written" in namespaces(cluster, url_of(others[0]))

        # A command that knows only that instance fails, without the key's lock while it waits.
        forget_tokens()
        waiting = cluster.spawn("node", "ls", env={"FELIX_CONTROLPLANE_URL": url_of(first)} | own(cluster))
        with open(cluster.files / "admin.key.lock") as lock:
            fcntl.flock(lock, fcntl.LOCK_EX)
            _, errors = waiting.communicate(timeout=60)
        assert (waiting.returncode, "no instance is active" in errors) == (UNREACHABLE, True), errors

        # A frozen instance takes a write and never responds.
        suspend(first.process.pid)
        cluster.run("namespace", "create", "later")
        until("the write is visible", lambda: "later" in namespaces(cluster, url_of(others[0])))


def test_the_sdk_learns_the_brokers_although_its_token_is_cached(tmp_path):
    with Cluster(tmp_path) as cluster:
        stream = cluster.stream()
        assert list(cluster.files.glob("admin.key.felix-broker")) and not list(cluster.files.glob("*.addresses"))
        env = {"FELIX_CONTROLPLANE_URL": url_of(cluster.plane), "FELIX_CA_FILE": str(cluster.files / "ca.pem")}
        subprocess.run([program("examples/publish"), stream], env=env | own(cluster), check=True, timeout=60)


def own(cluster):
    """A context sends its credentials only to its own URL."""
    return {
        "FELIX_CREDENTIAL_FILE": str(cluster.files / "admin.key"),
        "FELIX_CONTROLPLANE_CA": str(cluster.files / "controlplane-ca.pem"),
        "FELIX_AUTH_TENANT": "main",
    }
