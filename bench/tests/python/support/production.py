"""A cluster from `felix init` with three brokers, a Kafka listener and a shared directory as the default store."""

import json
import os
import pathlib
import uuid
from typing import Any

from support.health_watch import RISKS
from support.instances import WAIT_S, Instances
from support.kafka_dev import Clients
from support.needs import need_namespaces
from support.ports import free_block
from support.processes import Server
from support.waiting import until

NAMES = ["broker-1", "broker-2", "broker-3"]
# Small files and short timers, so that a few megabytes are offloaded and evicted within seconds.
SETTINGS = {
    "segment-bytes": "1MiB",
    "commit-slot-bytes": "4MiB",
    "retention-check-ms": "100",
    "offload-after-ms": "100",
    "offload-cache": "32MiB",
    "pin": "false",
    "spin-us": "0",
}


class Production(Instances, Clients):
    user = "main/default"

    def __init__(self, directory: pathlib.Path, store: str = "sled", cores: str = "0") -> None:
        super().__init__(directory, store)
        self.history, self.nodes = self.files / "history", {}
        # Whether the brokers that are started from now on have the store.
        self.offloads = True
        self.has_kafka = True
        self.cores, self.settings = cores, SETTINGS

    @property
    def ca_file(self) -> str:
        return str(self.files / "ca.pem")

    def config(self, settings: dict[str, Any] | None = None) -> dict[str, Any]:
        """A Kafka client's settings for the running brokers."""
        addresses = [node.ready["kafka_addr"] for node in self.nodes.values() if node.process.poll() is None]
        login = {"bootstrap.servers": ",".join(addresses), "sasl.password": self.admin_token("felix-broker")}
        return super().config(login | (settings or {}))

    def node(self, name: str, *flags: str) -> Server:
        """A broker that has not started yet. It is invited unless it has been before."""
        token, port = self.files / f"{name}.token", free_block(4)
        own = [f"--join-token-file={token}", f"--data-dir={self.files / name}"]
        if name == NAMES[0] and (self.files / "broker.toml").exists():
            own = [f"--config={self.files / 'broker.toml'}", f"--client-advertise-addr=127.0.0.1:{port}"]
        elif not token.exists():
            token.write_text(self.run("node", "invite", name).stdout)
        listeners = ["quic-bind", "peer-bind", "metrics-bind", *(["kafka-listen"] if self.has_kafka else [])]
        own += [f"--{listener}=127.0.0.1:{port + at}" for at, listener in enumerate(listeners)]
        own += [f"--{key}={value}" for key, value in (self.settings | {"cores": self.cores}).items()]
        own += [f"--offload-dir={self.history}"] if self.offloads else []
        self.nodes[name] = self.server("felix-broker", name, *own, *flags)
        self.broker_addresses.append(f"127.0.0.1:{port}")
        return self.nodes[name]

    def start_nodes(self, *flags: str) -> "Production":
        for node in [self.node(name, *flags).spawn() for name in NAMES]:
            node.wait()
        until("three brokers are live", lambda: self.run("node", "ls").stdout.count(" live ") == 3, WAIT_S)
        return self

    def reboot(self, node: Server) -> Server:
        """Starts a broker that was killed under a new boot id, as after a power cut."""
        need_namespaces()
        boot_id = self.directory / f"boot-{uuid.uuid4()}"
        boot_id.write_text(f"{uuid.uuid4()}\n")
        mount = f'mount --bind {boot_id} /proc/sys/kernel/random/boot_id && exec "$@"'
        node.arguments = ["unshare", "-rm", "sh", "-c", mount, "sh", *node.arguments]
        return node.spawn()

    def findings(self) -> dict[str, dict[str, str]]:
        """One finding of each code, apart from the risks that these clusters are set up with."""
        findings = self.get("/v1/cluster/health")["findings"]
        return {own["code"]: own for own in findings if own["code"] not in RISKS}

    def until_findings(self, *codes: str) -> dict[str, dict[str, str]]:
        """Waits until health has exactly these codes."""
        found = {}

        def match() -> bool:
            found.clear()
            found.update(self.findings())
            return set(found) == set(codes)

        try:
            until(f"health reports {codes}", match, WAIT_S)
        except AssertionError as error:
            raise AssertionError(found) from error
        return found

    def replay(self, stream: str) -> str:
        return self.run("sub", stream, "--from=earliest", "--until-end").stdout

    def until_uploaded(self, stream: str) -> None:
        def is_uploaded() -> bool:
            done = self.run("stream", "stats", stream, "--output=json", check=False)
            total = done.returncode == 0 and json.loads(done.stdout)["total"]
            return total and total.get("remote_bytes") and total.get("upload_lag_bytes") == 0

        until(f"{stream} is uploaded", is_uploaded, WAIT_S)

    def paths(self) -> list[str]:
        """The files in the store. Unlike `rglob`, this tolerates a directory that is being deleted."""
        return [f"{directory}/{name}" for directory, _, names in os.walk(self.history) for name in names]

    def objects(self) -> dict[str, bytes]:
        return {path: pathlib.Path(path).read_bytes() for path in self.paths()}
