"""Brokers that flags configure, and a control plane that mints any token. `felix init` is not involved."""

import contextlib
import os
import shutil

from support.certificates import write_authority_and_leaf, write_peer_certificates
from support.deployment import Deployment
from support.object_stores import define
from support.ports import free_block
from support.processes import (
    NAMESPACE,
    OTHER_TENANT,
    QUICK_GROUPS,
    TENANT,
    Server,
    http,
    program,
    series,
    stream_definition,
)
from support.waiting import until

NODES = ["node-1", "node-2", "node-3"]
BOOTSTRAP_TOKEN = "bootstrap-of-a-test-run"
OPERATOR_RIGHTS = ["node.manage:cluster:*", "node.view:cluster:*"]
# Small files and short timers, so that a few megabytes are offloaded and evicted within seconds.
TIERED = {
    "segment_bytes": "1MiB",
    "fsync": "on_commit",
    "retention_check_ms": 100,
    "offload_after_ms": 100,
    "offload_cache": "32MiB",
}


class ControlPlane(Server):
    """felix-ctrl with two tenants and a namespace, able to mint development tokens."""

    def __init__(self, directory, env=()):
        arguments = [program("felix-ctrl"), "--dev", f"--data-dir={directory / 'ctrl'}"]
        arguments += [f"--{listener}=127.0.0.1:0" for listener in ["bind", "metrics-bind", "bootstrap-bind"]]
        arguments += ["--bootstrap-enabled", "--bootstrap-dev-tokens"]
        super().__init__(directory, "ctrl", arguments, {"FELIX_BOOTSTRAP_TOKEN": BOOTSTRAP_TOKEN, **dict(env)})
        self.start().initialize()

    @property
    def url(self):
        return self.ready["controlplane_url"].rstrip("/")

    def initialize(self):
        self.admins = {}
        for tenant in (TENANT, OTHER_TENANT):
            self.bootstrap(tenant, "initialize", {"display_name": tenant})
            self.admins[tenant] = self.api_token([f"tenant.manage:tenant:{tenant}", *OPERATOR_RIGHTS], tenant)
            self.call("POST", "namespaces", {"namespace": NAMESPACE, "display_name": NAMESPACE}, tenant)

    def bootstrap(self, tenant, what, body):
        url = f"{self.ready['bootstrap_url'].rstrip('/')}/internal/bootstrap/tenants/{tenant}/{what}"
        status, response = http("POST", url, body, {"x-felix-bootstrap-token": BOOTSTRAP_TOKEN})
        assert status == 200, (status, response)
        return response

    def mint(self, permissions, tenant=TENANT, principal="someone", audience="felix-broker", ttl=3600):
        """A token signed with the tenant's key, good for `ttl` seconds."""
        body = {"principal": principal, "permissions": permissions, "ttl_seconds": ttl, "audience": audience}
        return self.bootstrap(tenant, "dev-token", body)["felix_token"]

    def api_token(self, permissions, tenant=TENANT):
        return self.mint(permissions, tenant, audience="felix-controlplane")

    def operate(self, method, path, body=None, tenant=TENANT):
        """A request below /v1 of the tenant's administrator, who is also an operator. It must succeed."""
        headers = {"authorization": f"Bearer {self.admins[tenant]}"}
        status, response = http(method, f"{self.url}/v1/{path}", body, headers)
        assert status < 300, (method, path, status, response)
        return response

    def call(self, method, path, body=None, tenant=TENANT):
        """Like `operate`, below the tenant's own path."""
        return self.operate(method, f"tenants/{tenant}/{path}", body, tenant)

    def create(self, kind, body, tenant=TENANT):
        """Creates a stream or cache, and returns once every core of every live broker routes it."""
        created = self.call("POST", f"namespaces/{NAMESPACE}/{kind}?wait_ms=25000", body, tenant)
        assert created["served"], created

    def node(self, name):
        return self.operate("GET", f"nodes/{name}")["node"]

    def discard(self):
        """Ends it and removes its catalog."""
        self.kill()
        shutil.rmtree(self.directory / "ctrl", ignore_errors=True)


class Broker(Server):
    @property
    def addr(self):
        return self.ready["broker_addr"]

    @property
    def port(self):
        return int(self.addr.rpartition(":")[2])

    @property
    def kafka_addr(self):
        return self.ready["kafka_addr"]

    def metric(self, name):
        """The sum of one metric over all cores, by its name without `felix_`."""
        values = series(self.ready["metrics_url"], (f"felix_{name}{{", f"felix_{name} "))
        assert values, f"no metric felix_{name}"
        return sum(values)


class BareCluster(Deployment):
    """The tenants `t1` and `t2` on one or three brokers.

    - With three brokers, `create_stream` and `create_cache` replicate whatever has a log.
    - `stored=False` gives the brokers no disk, and `kafka` gives each a Kafka listener.
    - `store` becomes the store `archive`, and `annex` a second one. They imply `kafka` and the `TIERED` settings.
    - `env` is added to the environment of the brokers, and `plane_env` to that of the control plane.
    - `relay` gets the control plane, and returns the URL at which one broker reaches it.
    - `launcher` is a command that the brokers are started through.
    - Other keywords are the brokers' settings. A list has one value for each broker.

    It also has the attributes of its first broker, such as `addr`, `log` and `process`.
    """

    user = f"{TENANT}/{NAMESPACE}"

    def __init__(
        self,
        directory,
        brokers=1,
        stored=True,
        kafka=False,
        store=None,
        annex=None,
        env=(),
        plane_env=(),
        relay=lambda plane: plane.url,
        launcher=(),
        **settings,
    ):
        super().__init__(directory)
        self.brokers, self.store, self.ca_file = [], store, str(directory / "ca.pem")
        self.replication = {"replication_factor": brokers, "consistency": "Quorum"} if stored and brokers > 1 else {}
        self._shards = {"shards": 0, "cache_shards": 0}
        if store:
            settings = TIERED | settings | {"offload_stores": define(directory, store.definition, annex)}
        # These are variables, so that a test's own settings override them.
        storage = {"FELIX_DURABLE_FSYNC_MODE": "periodic"} if stored else {"FELIX_MEMORY_ONLY": "true"}
        env = {"FELIX_LOG_LEVEL": os.environ.get("BROKER_LOG_LEVEL", "info")} | QUICK_GROUPS | storage | dict(env)
        write_authority_and_leaf(directory)
        if brokers > 1:
            write_peer_certificates(directory, NODES)
        self.plane = ControlPlane(directory, plane_env)
        with contextlib.ExitStack() as on_failure:
            on_failure.push(self)
            (directory / "node.token").write_text(self.plane.api_token(OPERATOR_RIGHTS))
            for at, name in enumerate(NODES[:brokers]):
                home = directory / name if at else directory
                home.mkdir(exist_ok=True)
                own = self._default_settings(name, has_peers=brokers > 1) | {"controlplane_url": relay(self.plane)}
                own |= {"data_dir": home / "data"} if stored else {}
                own |= {"kafka_listen": f"127.0.0.1:{free_block(1)}"} if kafka or store else {}
                own |= {key: value[at] if isinstance(value, list) else value for key, value in settings.items()}
                flags = [f"--{key.replace('_', '-')}={value}" for key, value in own.items()]
                self.brokers.append(Broker(home, "broker", [*launcher, program("felix-broker"), *flags], env))
            self.nodes = dict(zip(NODES, self.brokers, strict=False))
            self.start()
            self._admin = self.login(TENANT)
            self.token = self._admin["FELIX_AUTH_TOKEN"]
            if store:
                until("the store is known", lambda: self.get("/v1/stores")["items"])
            on_failure.pop_all()

    def _default_settings(self, name, has_peers):
        settings = {"node_id": name, "cores": "0", "pin": "false", "spin_us": 0, "commit_slot_bytes": "4MiB"}
        settings |= {"quic_bind": f"127.0.0.1:{free_block(1)}", "metrics_bind": "127.0.0.1:0"}
        files = {"node_token_file": "node.token", "tls_cert": "leaf.pem", "tls_key": "leaf.key"}
        if has_peers:
            settings["peer_bind"] = "127.0.0.1:0"
            files |= {"peer_cert": f"{name}.pem", "peer_key": f"{name}.key", "peer_ca": "peer-ca.pem"}
        return settings | {key: self.directory / file for key, file in files.items()}

    def __getattr__(self, name):
        return getattr(self.brokers[0], name)

    def __exit__(self, *error):
        """Keeps the servers' logs, but not their data."""
        super().__exit__(*error)
        self.kill()
        self.plane.discard()
        for broker in self.brokers:
            shutil.rmtree(broker.directory / "data", ignore_errors=True)

    # All brokers at once

    def start(self):
        for broker in [broker.spawn() for broker in self.brokers]:
            broker.wait()

    def kill(self):
        for broker in self.brokers:
            broker.kill()

    def stop(self):
        """Returns 0 only if every broker exits with 0."""
        for broker in self.brokers:
            broker.process.terminate()
        return max((broker.process.wait(30) for broker in self.brokers), key=abs)

    def restart(self, definition=None):
        """Kills the brokers, and starts them with their own store or with that definition of it."""
        self.kill()
        if self.store:
            define(self.directory, definition or self.store.definition)
        self.start()

    def metric(self, name):
        return sum(broker.metric(name) for broker in self.brokers)

    # Credentials

    def login(self, tenant):
        """The environment of the tenant's administrator, who may also operate the cluster."""
        return {
            "FELIX_BROKERS": ",".join(broker.addr for broker in self.brokers),
            "FELIX_CA_FILE": self.ca_file,
            "FELIX_CONTEXT_DIR": str(self.directory),
            "FELIX_AUTH_TENANT": tenant,
            "FELIX_NAMESPACE": NAMESPACE,
            "FELIX_AUTH_TOKEN": self.plane.mint([f"tenant.manage:tenant:{tenant}"], tenant),
            "FELIX_CONTROLPLANE_URL": self.plane.url,
            "FELIX_CONTROLPLANE_TOKEN": self.plane.admins[tenant],
        }

    def client_env(self):
        return self._admin

    def kafka_login(self):
        return ",".join(broker.kafka_addr for broker in self.brokers if broker.process.poll() is None), self.token

    def get(self, path):
        return self.plane.operate("GET", path.removeprefix("/v1/"))

    # Streams and caches. Each call waits until the brokers serve exactly the shards that exist.

    def create_stream(self, name, shards=1, routing=None, tenant=TENANT, durable=False, retention_bytes=None):
        body = stream_definition(name, shards, durable, retention_bytes) | (self.replication if durable else {})
        self.plane.create("streams", body | ({"routing": routing} if routing else {}), tenant)
        self.until_served("shards", shards)
        return name

    def create_cache(self, name, shards=1):
        self.plane.create("caches", {"cache": name, "shards": shards} | self.replication)
        self.until_served("cache_shards", shards)
        return name

    def delete_stream(self, name):
        self.plane.call("DELETE", f"namespaces/{NAMESPACE}/streams/{name}")
        self.until_served("shards", -1)

    def delete_cache(self, name):
        self.plane.call("DELETE", f"namespaces/{NAMESPACE}/caches/{name}")
        self.until_served("cache_shards", -1)

    def until_served(self, gauge, added=0):
        """`gauge` is `shards` or `cache_shards`."""
        self._shards[gauge] += added
        if len(self.brokers) > 1:
            self.healthy(sum(self._shards.values()))
        until(f"{gauge} is {self._shards[gauge]}", lambda: self.metric(gauge) == self._shards[gauge])
