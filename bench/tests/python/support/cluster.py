"""A cluster on loopback, set up with `felix init` as an operator would."""

import contextlib
import http.client
import itertools
import os
import pathlib
import shutil
import ssl
import subprocess
import uuid

import felix

from support import processes
from support.deployment import WAIT_S, Deployment
from support.needs import need_namespaces
from support.ports import free_block
from support.processes import QUICK_GROUPS, Server, start
from support.waiting import until

NAMES = ["broker-1", "broker-2", "broker-3"]
# Small files and short timers, so that a few megabytes are offloaded and evicted within seconds.
SMALL_FILES = ["--segment-bytes=1MiB", "--retention-check-ms=100", "--offload-after-ms=100", "--offload-cache=32MiB"]
# A cluster has small commit slots unless it is given this flag.
DEFAULT_SLOTS = "--commit-slot-bytes=64MiB"
_NUMBERS = itertools.count()


def granting(*permissions):
    return [f"--permission={permission}" for permission in permissions]


def url_of(instance):
    return instance.ready["controlplane_url"]


def overridden(*flags):
    """Keeps the last flag of each name."""
    return list({flag.partition("=")[0]: flag for flag in flags}.values())


class Cluster(Deployment):
    """Tenant `main` with an admin context, and its running servers.

    - `flags` go to every broker, `ctrl_flags` to the first control-plane instance, and `init` to `felix init`.
    - `env` is added to the environment of every server.
    - `instances` and `brokers` are the numbers to start now. With `instances=0`, nothing runs yet.
    - `catalog` is "sled", "raft" or the URL of an empty PostgreSQL database.
    - `kafka` gives each broker a Kafka listener, and `small` gives it `SMALL_FILES`.
    - `store` makes the directory `history` the default store, and implies `small`.
    """

    user = "main/default"

    def __init__(
        self,
        directory,
        *flags,
        instances=1,
        brokers=1,
        cores="0",
        catalog="sled",
        kafka=False,
        small=False,
        store=False,
        init=(),
        ctrl_flags=(),
        env=(),
    ):
        super().__init__(directory)
        self.files = directory / "cluster"
        self.history, self.ca_file = self.files / "history", str(self.files / "ca.pem")
        self.flags = [f"--cores={cores}", *SMALL_FILES * (small or store), *flags]
        self.catalog, self.has_kafka, self.offloads = catalog, kafka, store
        self.env, self.server_env = {"HOME": str(directory), "XDG_CONFIG_HOME": ""}, dict(env)
        self.servers, self.instances, self.nodes, self.broker_addresses = [], [], {}, []
        self._port = free_block(6)
        self.url = f"https://127.0.0.1:{self._port}"
        init = [*init, *{"sled": [], "raft": ["--raft"]}.get(catalog, [f"--postgres-url={catalog}"])]
        self.run("init", self.files, f"--port={self._port}", f"--broker-port={self._port + 3}", *init)
        self._tls = ssl.create_default_context(cafile=self.files / "controlplane-ca.pem")
        with contextlib.ExitStack() as on_failure:
            on_failure.push(self)
            if instances:
                self.start(instances, *ctrl_flags).start_brokers(brokers)
            on_failure.pop_all()

    def __exit__(self, *error):
        super().__exit__(*error)
        for server in reversed(self.servers):
            server.kill()
        shutil.rmtree(self.files)

    def server(self, binary, name, *flags):
        """A server that has not started yet."""
        arguments = [self.program(binary), "--shutdown-predrain-ms=0", *flags]
        self.servers.append(Server(self.directory, name, arguments, QUICK_GROUPS | self.server_env))
        return self.servers[-1]

    # The control plane

    def ctrl(self, *flags):
        """Starts the instance that `felix init` configured."""
        # Tests poll faster than the default limit allows.
        flags = overridden(f"--config={self.files / 'ctrl.toml'}", "--token-requests-per-second=1000", *flags)
        self.instances.append(self.server("felix-ctrl", "ctrl", *flags).start())
        return self.instances[-1]

    @property
    def plane(self):
        return self.instances[0]

    def start(self, count=1, *flags):
        """Starts `count` instances, and signs in as the administrator."""
        self.ctrl(*flags)
        self.renew_token()
        return self.grow(count)

    def grow(self, count):
        while len(self.instances) < count:
            self.add(*(self.invite() if self.catalog == "raft" else [f"--postgres-url={self.catalog}"]))
        self.settle()
        return self

    def invite(self):
        """The flags of a new Raft member."""
        path = self.files / f"ctrl-{len(self.servers)}"
        path.with_suffix(".token").write_text(self.run("cluster", "invite").stdout)
        return [f"--join-token-file={path}.token", f"--data-dir={path}"]

    def instance(self, *flags, port=None, key=None):
        """A further instance that has not started yet."""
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

    def offline(self, *arguments):
        """Runs a felix-ctrl command to its end."""
        pipes = dict.fromkeys(["stdout", "stderr"], subprocess.PIPE)
        process = start([self.program("felix-ctrl"), *arguments], os.devnull, text=True, **pipes)
        output = process.communicate(timeout=WAIT_S)
        return subprocess.CompletedProcess(arguments, process.returncode, *output)

    def data_dir(self, server):
        flags = [flag.removeprefix("--data-dir=") for flag in server.arguments if flag.startswith("--data-dir=")]
        return pathlib.Path(flags[0]) if flags else self.files / ("ctrl" if server.log.stem == "ctrl" else "broker")

    # Brokers

    def node(self, name, *flags):
        """A broker that has not started yet. It is invited unless it has been before."""
        token = self.files / f"{name}.token"
        if name == NAMES[0] and (self.files / "broker.toml").exists():
            port = self._port + 3
            own = [f"--config={self.files / 'broker.toml'}", f"--client-advertise-addr=127.0.0.1:{port}"]
        else:
            if not token.exists():
                token.write_text(self.run("node", "invite", name).stdout)
            port, own = free_block(), [f"--join-token-file={token}", f"--data-dir={self.files / name}"]
        own += [f"--{kind}-bind=127.0.0.1:{port + at}" for at, kind in enumerate(["quic", "peer", "metrics"])]
        own += ["--pin=false", "--spin-us=0", "--commit-slot-bytes=4MiB"]
        own += [f"--kafka-listen=127.0.0.1:{free_block(1)}"] if self.has_kafka else []
        own += [f"--offload-dir={self.history}"] if self.offloads else []
        self.nodes[name] = self.server("felix-broker", name, *overridden(*own, *self.flags, *flags))
        if f"127.0.0.1:{port}" not in self.broker_addresses:
            self.broker_addresses.append(f"127.0.0.1:{port}")
        return self.nodes[name]

    def broker(self, *flags, name=NAMES[0]):
        return self.node(name, *flags).start()

    @property
    def brokers(self):
        return list(self.nodes.values())

    def start_brokers(self, count, *flags):
        # A running broker would learn of a new instance only after a second or two.
        if len(self.instances) > 1:
            announced = "every instance is announced"
            until(announced, lambda: len(self.get("/v1/auth/snapshot")["instances"]) == len(self.instances), WAIT_S)
        for node in [self.node(f"broker-{number + 1}", *flags).spawn() for number in range(count)]:
            node.wait()
        self.until_live(count)
        return self

    def followers(self, name):
        """The names of the brokers that do not lead the first shard."""
        return sorted(set(self.nodes) - {self.leader(name)})

    def until_live(self, count):
        def live():
            return sum(own["node"]["status"]["lifecycle"] == "live" for own in self.get("/v1/nodes")["items"])

        until(f"{count} brokers are live", lambda: live() >= count, WAIT_S)

    def reboot(self, node):
        """Starts a broker that was killed under a new boot id, as after a power cut."""
        need_namespaces()
        boot_id = self.directory / f"boot-{uuid.uuid4()}"
        boot_id.write_text(f"{uuid.uuid4()}\n")
        mount = f'mount --bind {boot_id} /proc/sys/kernel/random/boot_id && exec "$@"'
        node.arguments = ["unshare", "-rm", "sh", "-c", mount, "sh", *node.arguments]
        return node.spawn()

    # `felix` commands

    def client_env(self):
        return ({"FELIX_BROKERS": ",".join(self.broker_addresses)} if self.broker_addresses else {}) | self.env

    def stream(self, *flags):
        """Creates a durable stream whose first record is `first`."""
        name = f"s{next(_NUMBERS)}"
        self.run("stream", "create", name, "--durable", *flags)
        self.run("pub", name, *flags, stdin="first\n")
        return name

    # Credentials and clients

    def file(self, text):
        path = self.directory / f"secret-{next(_NUMBERS)}"
        path.write_text(text)
        return path

    def token(self, principal, *permissions):
        return self.out("token", "create", f"--principal={principal}", *granting(*permissions))

    def key(self, principal, *permissions, flags=()):
        """The flag for acting with a new service key."""
        key = self.out("key", "create", principal, *granting(*permissions), *flags)
        return f"--credential-file={self.file(key)}"

    def refresh(self, secret, **body):
        return self.http("POST", "/v1/tenants/main/token/refresh", {"refresh_token": secret.strip(), **body})

    def admin_token(self, audience="felix-controlplane"):
        status, issued = self.refresh((self.files / "admin.key").read_text(), audience=audience)
        assert status == 200, issued
        return issued["felix_token"]

    def renew_token(self):
        """Gets the token for `call`, once an instance is active."""
        body = {"refresh_token": (self.files / "admin.key").read_text().strip(), "audience": "felix-controlplane"}
        self.admin = None
        self.admin = self.retry("POST", "/v1/tenants/main/token/refresh", body)["felix_token"]

    def connect(self):
        """The published Python client, as the administrator."""
        login = {"tenant_id": "main", "token": self.admin_token("felix-broker")}
        return felix.Client(self.broker_addresses, **login, server_name="127.0.0.1", ca_file=self.ca_file)

    def kafka_login(self):
        addresses = [node.ready["kafka_addr"] for node in self.brokers if node.process.poll() is None]
        return ",".join(addresses), self.admin_token("felix-broker")

    # The REST API and metrics

    def http(self, method, path, body=None, token=None, url=None):
        """Returns the status and the JSON body, if there is one."""
        headers = {"authorization": f"Bearer {token}"} if token else {}
        return processes.http(method, (url or self.url) + path, body, headers, self._tls)

    def call(self, method, path, body=None, url=None):
        """Like `http` as the administrator, with status 0 for a lost connection."""
        try:
            return self.http(method, path, body, self.admin, url or self.urls()[0])
        except (OSError, http.client.HTTPException):
            return 0, None

    def retry(self, method, path, body=None, url=None, accept=(200,)):
        """Repeats a request until an instance is active, and returns the response's body."""

        def attempt():
            status, response = self.call(method, path, body, url)
            assert status in (0, 503, *accept), (path, status, response)
            return status in accept and [response]

        return until(f"{method} {path} succeeds", attempt, WAIT_S)[0]

    def get(self, path, url=None):
        return self.retry("GET", path, url=url)

    def metric(self, prefix, servers=None):
        """The sum of the series that start with `prefix`, over all brokers."""
        return sum(sum(processes.series(own.ready["metrics_url"], prefix)) for own in servers or self.brokers)

    # The store

    def paths(self):
        """The files in the store. Unlike `rglob`, this tolerates a directory that is being deleted."""
        return [f"{directory}/{name}" for directory, _, names in os.walk(self.history) for name in names]

    def objects(self):
        return {path: pathlib.Path(path).read_bytes() for path in self.paths()}
