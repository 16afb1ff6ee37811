"""Several control-plane instances over Raft or PostgreSQL, and a PostgreSQL server for them."""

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
from support.deployment import Deployment
from support.needs import find_tool
from support.ports import free_block
from support.processes import program, start, stream_definition
from support.waiting import Job, until

NAMESPACES = "/v1/tenants/main/namespaces"
STREAMS = f"{NAMESPACES}/default/streams"
WAIT_S = 60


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


class Instances(Deployment):
    """A deployment whose store is "sled", "raft" or the URL of an empty database."""

    def __init__(self, directory, store):
        self.store, self.instances, self.broker_addresses = store, [], []
        super().__init__(directory, *{"sled": [], "raft": ["--raft"]}.get(store, [f"--postgres-url={store}"]))

    def start(self, count=3):
        self.instances.append(self.ctrl())
        self.renew_token()
        return self.grow(count)

    def renew_token(self):
        body = {"refresh_token": (self.files / "admin.key").read_text().strip(), "audience": "felix-controlplane"}
        self.token = None
        self.token = self.retry("POST", "/v1/tenants/main/token/refresh", body)["felix_token"]

    def grow(self, count):
        while len(self.instances) < count:
            self.add(*(self.invite() if self.store == "raft" else [f"--postgres-url={self.store}"]))
        self.settle()
        return self

    def invite(self):
        """The flags of a new Raft member."""
        path = self.files / f"ctrl-{len(self.servers)}"
        path.with_suffix(".token").write_text(self.run("cluster", "invite").stdout)
        return [f"--join-token-file={path}.token", f"--data-dir={path}"]

    def instance(self, *flags, port=None, key=None):
        """An instance that has not started yet."""
        port = port or free_block()
        binds = [f"--{name}=127.0.0.1:{port + at}" for at, name in enumerate(["bind", "peer-bind", "metrics-bind"])]
        key = f"--store-key-file={key or self.files / 'store.key'}"
        return self.server("felix-ctrl", f"ctrl-{len(self.servers)}", *binds, "--tls-auto", key, *flags)

    def add(self, *flags, port=None):
        self.instances.append(self.instance(*flags, port=port).start())
        self.run("context", "add", "main", f"--controlplane-url={','.join(map(url_of, self.instances))}")
        return self.instances[-1]

    def urls(self):
        return [url_of(instance) for instance in self.instances if instance.process.poll() is None]

    def client_env(self):
        """The environment of a `felix` command that the administrator runs."""
        return self.env | ({"FELIX_BROKERS": ",".join(self.broker_addresses)} if self.broker_addresses else {})

    def spawn(self, *arguments, env=()):
        return super().spawn(*arguments, env=self.client_env() | dict(env))

    def offline(self, *arguments):
        """Runs a felix-ctrl command to its end."""
        pipes = dict.fromkeys(["stdout", "stderr"], subprocess.PIPE)
        process = start([program("felix-ctrl"), *arguments], os.devnull, text=True, **pipes)
        output = process.communicate(timeout=WAIT_S)
        return subprocess.CompletedProcess(arguments, process.returncode, *output)

    def data_dir(self, instance):
        flags = [flag.removeprefix("--data-dir=") for flag in instance.arguments if flag.startswith("--data-dir=")]
        return pathlib.Path(flags[0]) if flags else self.files / "ctrl"

    def call(self, method, path, body=None, url=None):
        """Like `http` as the administrator, with status 0 for a lost connection."""
        try:
            return self.http(method, path, body, self.token, url or self.urls()[0])
        except (OSError, http.client.HTTPException):
            return 0, None

    def connect(self, url):
        """Returns a function like `call` that keeps its connection. With `wait=False` it returns a function too."""
        connection = http.client.HTTPSConnection(url.removeprefix("https://"), timeout=WAIT_S, context=self._tls)
        headers = {"content-type": "application/json", "authorization": f"Bearer {self.token}"}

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

    def retry(self, method, path, body=None, url=None, accept=(200,)):
        """Repeats a request until an instance is active, and returns the response's body."""

        def attempt():
            status, response = self.call(method, path, body, url)
            assert status in (0, 503, *accept), (path, status, response)
            return status in accept and [response]

        return until(f"{method} {path} succeeds", attempt, WAIT_S)[0]

    def get(self, path, url=None):
        return self.retry("GET", path, url=url)

    def names(self, url=None):
        return {item["namespace"] for item in self.get(f"{NAMESPACES}?limit=10000", url)["items"]}

    def create(self, name, url=None):
        self.retry("POST", NAMESPACES, {"namespace": name, "display_name": name}, url, accept=(201, 409))

    def members(self):
        return self.get("/v1/cluster/members")["items"]

    def settle(self):
        """Waits until exactly the known instances are members, and all are reachable, caught up and voting."""

        def settled():
            members = self.members()
            well = all(own["reachable"] and own["role"] != "learner" and not own.get("lag") for own in members)
            return well and sorted(own["url"] for own in members) == sorted(map(url_of, self.instances))

        until("every instance is a healthy member", settled, WAIT_S)

    def active(self):
        url = until("an instance is active", lambda: [m["url"] for m in self.members() if m["role"] == "active"])[0]
        return next(instance for instance in self.instances if url_of(instance) == url)

    def healthy(self, shards):
        def look():
            health = self.get("/v1/cluster/health")
            return health["healthy"] and health["shards"] == shards

        until(f"{shards} shards are healthy", look, WAIT_S)

    def brokers(self, count):
        """Starts brokers that know every instance. A running broker learns of a new one only after a second or two."""
        announced = "every instance is announced"
        until(announced, lambda: len(self.get("/v1/auth/snapshot")["instances"]) == len(self.instances), WAIT_S)
        return [self.broker("--commit-slot-bytes=1MiB", name=f"broker-{n + 1}") for n in range(count)]


def url_of(instance):
    return instance.ready["controlplane_url"]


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
