"""For the tests of the catalog's stores: a PostgreSQL server, writes to the catalog, and stand-ins for brokers."""

import contextlib
import glob
import http.client
import json
import os
import pathlib
import pwd
import shutil
import signal
import subprocess
import tempfile
import threading

from support.certificates import write_authority_and_leaf
from support.cluster import WAIT_S
from support.needs import find_tool
from support.ports import free_block
from support.processes import start, stream_definition
from support.waiting import Job, until

NAMESPACES = "/v1/tenants/main/namespaces"
STREAMS = f"{NAMESPACES}/default/streams"


class Postgres(contextlib.AbstractContextManager):
    """A server on loopback with its own temporary directory. It refuses to run as root, so root uses `nobody`."""

    def __init__(self):
        found = find_tool("initdb", *sorted(glob.glob("/usr/lib/postgresql/*/bin"), reverse=True))
        self._bin, self.port, self._databases = pathlib.Path(found).resolve().parent, free_block(1), 0
        self._home = pathlib.Path(tempfile.mkdtemp(prefix="felix-postgres-"))
        self._options = {"cwd": self._home}
        if os.getuid() == 0:
            user = pwd.getpwnam("nobody")
            os.chown(self._home, user.pw_uid, user.pw_gid)
            self._options |= {"user": user.pw_uid, "group": user.pw_gid}
        self._run("initdb", "--no-sync", "--auth=trust", "--username=felix", "data")
        self.start()

    def __exit__(self, *_):
        self.crash()
        shutil.rmtree(self._home)

    def _run(self, name, *arguments, check=True):
        done = subprocess.run([self._bin / name, *arguments], capture_output=True, text=True, **self._options)
        assert not check or done.returncode == 0, done.stderr
        return done

    def start(self):
        command = [self._bin / "postgres", "-D", "data", "-h", "127.0.0.1", "-p", str(self.port), "-k", ""]
        self._process = start([*command, "-c", "shared_buffers=16MB"], self._home / "log", **self._options)
        probe = ["pg_isready", "-h", "127.0.0.1", "-p", str(self.port), "-U", "felix"]
        until("PostgreSQL accepts connections", lambda: self._run(*probe, check=False).returncode == 0, WAIT_S)

    def crash(self):
        """Ends every server process without a checkpoint, so the next start replays the write-ahead log."""
        self._process.send_signal(signal.SIGQUIT)
        self._process.wait()

    def enable_tls(self):
        """Returns the file of the CA that signed the server's certificate, which names 127.0.0.1 but not localhost."""
        write_authority_and_leaf(self._home, hosts=())
        for source, name in [("leaf.pem", "server.crt"), ("leaf.key", "server.key")]:
            path = (self._home / source).rename(self._home / "data" / name)
            path.chmod(0o600)
            os.chown(path, self._options.get("user", -1), -1)
        self.sql(self.url("postgres"), "ALTER SYSTEM SET ssl = on")
        self.crash()
        self.start()
        return self._home / "ca.pem"

    def url(self, database):
        return f"postgres://felix@127.0.0.1:{self.port}/{database}?sslmode=disable"

    def sql(self, url, statement):
        return self._run("psql", "-XAtc", statement, url).stdout.strip()

    def new_database(self):
        self._databases += 1
        self.sql(self.url("postgres"), f"CREATE DATABASE felix{self._databases}")
        return self.url(f"felix{self._databases}")


def keep_connected(cluster, url):
    """Returns a function like `Cluster.call` with one connection. With `wait=False`, that returns a function too."""
    connection = http.client.HTTPSConnection(url.removeprefix("https://"), timeout=WAIT_S, context=cluster._tls)
    headers = {"content-type": "application/json", "authorization": f"Bearer {cluster.admin}"}

    def receive():
        response = connection.getresponse()
        return response.status, json.loads(response.read() or "null")

    def call(method, path, body=None, wait=True):
        try:
            connection.request(method, path, body and json.dumps(body).encode(), headers)
            return receive() if wait else receive
        except (OSError, http.client.HTTPException):
            connection.close()
            return 0, None

    return call


def namespaces(cluster, url=None):
    return {item["namespace"] for item in cluster.get(f"{NAMESPACES}?limit=10000", url)["items"]}


def create_namespace(cluster, name, url=None):
    cluster.retry("POST", NAMESPACES, {"namespace": name, "display_name": name}, url, accept=(201, 409))


class StandIns(contextlib.AbstractContextManager):
    """Registered nodes that only send heartbeats, so that shards are assigned without brokers."""

    def __init__(self, cluster, count):
        self._cluster, self._incarnations, self._stop = cluster, {}, threading.Event()
        features = cluster.get("/v1/fleet/features")["supported"]
        for number in range(count):
            node = {"node_id": f"stand-in-{number}", "advertise_addr": f"127.0.0.1:{number + 1}", "features": features}
            status, body = cluster.call("POST", "/v1/nodes", node)
            assert status < 300, body
            self._incarnations[node["node_id"]] = body["node"]["status"]["incarnation"]
        self._job = Job(self._beat)

    def __exit__(self, *_):
        self._stop.set()
        self._job.result(WAIT_S)

    def _beat(self):
        while not self._stop.wait(2):
            for name, incarnation in self._incarnations.items():
                self._cluster.call("POST", f"/v1/nodes/{name}/heartbeat", {"incarnation": incarnation})

    def fill(self, streams, shards):
        """Creates streams in an empty catalog and waits until all their shards are assigned."""
        seq = self._cluster.get("/v1/shard-assignments/snapshot")["next_seq"]
        for number in range(streams):
            body = stream_definition(f"wide-{number}", shards, durable=True)
            self._cluster.retry("POST", STREAMS, body, accept=(200, 201))
        wanted = seq + streams * shards

        def assigned():
            nonlocal seq
            seq = self._cluster.get(f"/v1/shard-assignments/changes?since={seq}&wait_ms=1000")["next_seq"]
            return seq >= wanted

        until("every shard is assigned", assigned, 5 * WAIT_S)
