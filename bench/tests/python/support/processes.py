"""A control plane and a broker as real processes on loopback.

Owns: starting, finding, signalling and ending them, and asking them over HTTP.
A process is always ended by its own id, and by the system when the test run dies first.
Not here: tokens (`tokens`), the client under test (`client_forms`).
"""

import json
import os
import pathlib
import shutil
import subprocess
import urllib.error
import urllib.request

from support.certificates import write_authority_and_leaf
from support.ports import fixed
from support.waiting import until

ROOT = pathlib.Path(__file__).resolve().parents[4]
BIN_DIR = pathlib.Path(os.environ.get("FELIX_BIN_DIR") or ROOT / "target/ci")

# `make test-long` sets it, to raise the numbers of records, kills and restarts.
LONG = "FELIX_TEST_LONG" in os.environ

BOOTSTRAP_TOKEN = "bootstrap-of-a-test-run"
TENANT = "t1"
OTHER_TENANT = "t2"
NAMESPACE = "default"
ALL_RIGHTS = [f"stream.publish:stream:{TENANT}/*/*", f"stream.subscribe:stream:{TENANT}/*/*"]
# Saves 3 s for each Kafka group. It is a variable because released brokers would reject the flag.
QUICK_GROUPS = {"FELIX_KAFKA_INITIAL_REBALANCE_DELAY_MS": "0"}

# A `preexec_fn` would make Python fork instead of vfork, which is slow in a process of this size.
_DIE_WITH_PARENT = [shutil.which("setpriv"), "--pdeathsig=KILL"]


def program(name):
    path = BIN_DIR / name
    assert path.exists(), f"{path} is missing: build the binaries first (FELIX_BIN_DIR says where they are)"
    return str(path)


def start(arguments, log, **more):
    """A child process, its standard error in the file `log`. It lives no longer than the thread that starts it."""
    environment = {k: v for k, v in os.environ.items() if not k.startswith(("FELIX_", "OTEL_"))}
    environment.update(more.pop("env", {}))
    with open(log, "ab") as errors:
        return subprocess.Popen(
            [*_DIE_WITH_PARENT, *arguments],
            env=environment,
            stdin=more.pop("stdin", subprocess.DEVNULL),
            stdout=more.pop("stdout", subprocess.DEVNULL),
            stderr=more.pop("stderr", errors),
            **more,
        )


def end(process, within=15.0):
    """SIGTERM, and SIGKILL when that does not end it in time; the status."""
    if process.poll() is None:
        process.terminate()
        try:
            process.wait(within)
        except subprocess.TimeoutExpired:
            process.kill()
            process.wait(within)
    return process.returncode


def http(method, url, body=None, headers=None, tls=None):
    """(status, document or None)."""
    request = urllib.request.Request(
        url,
        method=method,
        data=None if body is None else json.dumps(body).encode(),
        headers={"content-type": "application/json", **(headers or {})},
    )
    try:
        with urllib.request.urlopen(request, timeout=60, context=tls) as answer:
            status, text = answer.status, answer.read()
    except urllib.error.HTTPError as refusal:
        status, text = refusal.code, refusal.read()
    return status, json.loads(text) if text else None


def series(url, prefix):
    """The values of the metrics at a server's `metrics_url` whose lines start with `prefix`."""
    with urllib.request.urlopen(url.rstrip("/") + "/metrics", timeout=60) as response:
        lines = response.read().decode().splitlines()
    return [float(line.rpartition(" ")[2]) for line in lines if line.startswith(prefix)]


def stream_definition(name, shards=1, durable=False, retention_bytes=None):
    return {
        "stream": name,
        "kind": "Stream",
        "shards": shards,
        "retention": {} if retention_bytes is None else {"max_size_bytes": retention_bytes},
        "replication_factor": 1,
        "consistency": "Leader",
        "delivery": "AtLeastOnce",
        "durable": durable,
    }


class ReadyFile:
    def __init__(self, path):
        self.path = pathlib.Path(path)

    def wait(self, process, log):
        def look():
            status = process.poll()
            assert status is None, f"ended with {status} before it was ready: {pathlib.Path(log).read_text()}"
            return self.path.exists() and json.loads(self.path.read_text())

        return until(f"{self.path} is there", look, within=60)


class Server:
    """One process that writes a ready file. It can be restarted."""

    def __init__(self, directory, name, arguments, env=()):
        self.env, self.process = dict(env), None
        self.arguments, self.log, self.ready_file = arguments, directory / f"{name}.log", directory / f"{name}.json"

    def spawn(self, **options):
        self.ready_file.unlink(missing_ok=True)
        self.process = start([*self.arguments, f"--ready-file={self.ready_file}"], self.log, env=self.env, **options)
        return self

    def wait(self):
        self.ready = ReadyFile(self.ready_file).wait(self.process, self.log)
        return self

    def start(self):
        # `Broker.spawn` starts a command instead.
        return Server.spawn(self).wait()

    def kill(self):
        if self.process:
            self.process.kill()
            self.process.wait()

    def stop(self):
        return end(self.process)


class ControlPlane(Server):
    """felix-ctrl with two tenants and a namespace, able to mint development tokens."""

    def __init__(self, folder, env=()):
        self.folder = pathlib.Path(folder)
        arguments = [program("felix-ctrl"), "--dev", f"--data-dir={self.folder / 'ctrl'}"]
        arguments += [f"--{listener}=127.0.0.1:0" for listener in ["bind", "metrics-bind", "bootstrap-bind"]]
        arguments += ["--bootstrap-enabled", "--bootstrap-dev-tokens"]
        super().__init__(self.folder, "ctrl", arguments, {"FELIX_BOOTSTRAP_TOKEN": BOOTSTRAP_TOKEN, **dict(env)})
        self.start()
        self.initialize()

    def start(self):
        addresses = super().start().ready
        self.url = addresses["controlplane_url"].rstrip("/")
        self.bootstrap_url = addresses["bootstrap_url"].rstrip("/")

    def initialize(self):
        self._admin = {}
        for tenant in (TENANT, OTHER_TENANT):
            self._make_tenant(tenant)

    def _make_tenant(self, tenant):
        self.bootstrap(tenant, "initialize", {"display_name": tenant})
        token = self.mint([f"tenant.manage:tenant:{tenant}"], tenant=tenant, audience="felix-controlplane", ttl=3600)
        self._admin[tenant] = {"authorization": f"Bearer {token}"}
        self.call("POST", "namespaces", {"namespace": NAMESPACE, "display_name": NAMESPACE}, tenant=tenant)

    def bootstrap(self, tenant, what, body):
        headers = {"x-felix-bootstrap-token": BOOTSTRAP_TOKEN}
        status, answer = http("POST", f"{self.bootstrap_url}/internal/bootstrap/tenants/{tenant}/{what}", body, headers)
        assert status == 200, (status, answer)
        return answer

    def mint(self, permissions, tenant=TENANT, principal="someone", audience="felix-broker", ttl=900):
        """A token signed with the tenant's key, good for `ttl` seconds."""
        body = {"principal": principal, "permissions": permissions, "ttl_seconds": ttl, "audience": audience}
        return self.bootstrap(tenant, "dev-token", body)["felix_token"]

    def call(self, method, path, body=None, tenant=TENANT):
        """A management call of the tenant's administrator; the answer must be a success."""
        status, answer = http(method, f"{self.url}/v1/tenants/{tenant}/{path}", body, self._admin[tenant])
        assert status < 300, (method, path, status, answer)
        return answer

    def create(self, kind, body, tenant=TENANT):
        """Creates a stream or cache, and returns once every core of every live broker routes it."""
        created = self.call("POST", f"namespaces/{NAMESPACE}/{kind}?wait_ms=25000", body, tenant)
        assert created["served"], created

    def operate(self, method, path, body=None):
        """A cluster operator's call, which must succeed."""
        headers = {"authorization": f"Bearer {self.node_credential()}"}
        status, response = http(method, f"{self.url}/v1/{path}", body, headers)
        assert status < 300, (method, path, status, response)
        return response

    def node(self, name):
        return self.operate("GET", f"nodes/{name}")["node"]

    def node_credential(self):
        rights = ["node.manage:cluster:*", "node.view:cluster:*"]
        return self.mint(rights, audience="felix-controlplane", ttl=3600)

    def discard(self):
        """Ends it and removes what it kept on the disk, but for its log."""
        self.stop()
        shutil.rmtree(self.folder / "ctrl", ignore_errors=True)


class Broker(Server):
    """felix-broker on four cores, whatever the number of processors, following one control plane."""

    # Extra fields for new durable streams and caches.
    replication = ()
    # A command that the broker is started through.
    launcher = ()

    def __init__(self, plane, folder, cores=4, settings=(), relay=None, stored=True, env=()):
        self.plane = plane
        self.folder = pathlib.Path(folder)
        level = {"FELIX_LOG_LEVEL": os.environ.get("BROKER_LOG_LEVEL", "info")}
        level |= QUICK_GROUPS if "kafka_listen" in dict(settings) else {}
        # Variables, because a test's own flags override them, and released brokers reject unknown flags.
        storage = {"FELIX_DURABLE_FSYNC_MODE": "periodic"} if stored else {"FELIX_MEMORY_ONLY": "true"}
        super().__init__(self.folder, "broker", [], level | storage | dict(env))
        self.ca_file = str(self.folder / "ca.pem")
        self._plane_url = relay(plane) if relay else plane.url
        self._commands = []
        settings = {"cores": ",".join(map(str, range(cores))), "pin": "false", "node_id": "node-1", **dict(settings)}
        self._bind = fixed(settings.pop("quic_bind", "127.0.0.1:0"))
        self.kafka_addr = fixed(settings.pop("kafka_listen", ""))
        self._settings = [f"--{key.replace('_', '-')}={value}" for key, value in settings.items()]
        self._data = [f"--data-dir={self.folder / 'data'}"] if stored else []
        self._shards = self._cache_shards = 0
        if not os.path.exists(self.ca_file):
            write_authority_and_leaf(self.folder)
        (self.folder / "node.token").write_text(plane.node_credential())
        self.start()

    def start(self):
        """Starts it, after an end on the same address."""
        self.arguments = [
            *self.launcher,
            program("felix-broker"),
            "--spin-us=0",
            f"--quic-bind={self._bind}",
            "--metrics-bind=127.0.0.1:0",
            f"--controlplane-url={self._plane_url}",
            f"--node-token-file={self.folder / 'node.token'}",
            *self._data,
            f"--tls-cert={self.folder / 'leaf.pem'}",
            f"--tls-key={self.folder / 'leaf.key'}",
            "--shutdown-predrain-ms=0",
            *([f"--kafka-listen={self.kafka_addr}"] if self.kafka_addr else []),
            *self._settings,
        ]
        addresses = super().start().ready
        self.addr = self._bind = addresses["broker_addr"]
        self.kafka_addr = addresses.get("kafka_addr")
        self.metrics_url = addresses["metrics_url"].rstrip("/")

    @property
    def port(self):
        return int(self.addr.rsplit(":", 1)[1])

    def spawn(self, command, env=(), stdout=subprocess.PIPE):
        """Starts a `felix` command against this broker, with text pipes. It ends with the broker at the latest."""
        env = {
            "FELIX_BROKERS": self.addr,
            "FELIX_CA_FILE": self.ca_file,
            "FELIX_AUTH_TENANT": TENANT,
            "FELIX_NAMESPACE": NAMESPACE,
            "FELIX_AUTH_TOKEN": self.plane.mint([f"stream.{verb}:stream:{TENANT}/*/*" for verb in ["publish", "subscribe"]]),
            "FELIX_CONTROLPLANE_TOKEN": self.plane.node_credential(),
            "FELIX_CONTEXT_DIR": str(self.folder),
            **dict(env),
        }
        pipes = {"stdin": subprocess.PIPE, "stdout": stdout, "stderr": subprocess.PIPE}
        self._commands.append(start([program("felix"), *command.split()], os.devnull, env=env, text=True, **pipes))
        return self._commands[-1]

    def run(self, command, stdin="", env=(), check=True):
        process = self.spawn(command, env)
        stdout, stderr = process.communicate(stdin, 120)
        assert not check or process.returncode == 0, stderr
        return subprocess.CompletedProcess(command, process.returncode, stdout, stderr)

    @property
    def members(self):
        return [self]

    def client_env(self):
        """The environment of a `felix` command that reads records and views the cluster."""
        reads = [f"stream.subscribe:stream:{TENANT}/*/*", f"cache.read:cache:{TENANT}/*/*"]
        view = ["node.view:cluster:*"]
        return {
            "FELIX_BROKERS": ",".join(member.addr for member in self.members),
            "FELIX_CA_FILE": self.ca_file,
            "FELIX_AUTH_TENANT": TENANT,
            "FELIX_NAMESPACE": NAMESPACE,
            "FELIX_AUTH_TOKEN": self.plane.mint(reads, ttl=3600),
            "FELIX_CONTROLPLANE_URL": self.plane.url,
            "FELIX_CONTROLPLANE_TOKEN": self.plane.mint(view, audience="felix-controlplane", ttl=3600),
        }

    def create_stream(self, name, shards=1, routing=None, tenant=TENANT, durable=False, retention_bytes=None):
        """Creates the stream and waits until this broker serves every shard of it."""
        body = stream_definition(name, shards, durable, retention_bytes)
        if durable:
            body.update(self.replication)
        if routing:
            body["routing"] = routing
        self.plane.create("streams", body, tenant)
        self._shards += shards
        self.serves_all()
        return name

    def create_cache(self, name, shards=1):
        """Creates the cache and waits until this broker serves every shard of it."""
        body = dict(self.replication, cache=name, shards=shards)
        self.plane.create("caches", body)
        self._cache_shards += shards
        self.serves_caches()
        return name

    def delete_cache(self, name, shards=1):
        self.plane.call("DELETE", f"namespaces/{NAMESPACE}/caches/{name}")
        self._cache_shards -= shards
        self.serves_caches()

    def serves_caches(self):
        wanted = self._cache_shards
        until(f"{wanted} shards of caches are served", lambda: self.metric("cache_shards") == wanted)

    def delete_stream(self, name, shards=1):
        self.plane.call("DELETE", f"namespaces/{NAMESPACE}/streams/{name}")
        self._shards -= shards
        self.serves_all()

    def serves_all(self):
        until(f"{self._shards} shards are served", lambda: self.metric("shards") == self._shards)

    def metric(self, name):
        """Sum of one metric over all cores, by its name without `felix_`."""
        values = series(self.metrics_url, (f"felix_{name}{{", f"felix_{name} "))
        assert values, f"no metric felix_{name}"
        return sum(values)

    def resident_bytes(self):
        with open(f"/proc/{self.process.pid}/status", encoding="ascii") as status:
            return next(int(line.split()[1]) << 10 for line in status if line.startswith("VmRSS"))

    def discard(self):
        """Ends it and removes what it kept on the disk, but for its log."""
        for command in self._commands:
            command.kill()
            command.wait()
        self.stop()
        shutil.rmtree(self.folder / "data", ignore_errors=True)


class Brokers:
    """Starts brokers, each with a control plane of its own, and ends them together. What one of them kept on the disk is
    removed then: logs are made ahead, and the brokers of a whole run need more than a small machine has."""

    def __init__(self, make_folder, kind=Broker):
        self._kind = kind
        self._make_folder = make_folder
        self._started = []

    def __call__(self, plane_env=(), **options):
        folder = self._make_folder("broker")
        plane = ControlPlane(folder, plane_env)
        self._started.append(plane)
        broker = self._kind(plane, folder, **options)
        self._started.append(broker)
        return broker

    def end(self):
        for process in reversed(self._started):
            process.discard()
        self._started.clear()
