"""Gateways in front of a cluster, and an HTTP client for them."""

import contextlib
import dataclasses
import http.client
import json
import ssl
from collections.abc import Iterator
from typing import Any

from support.certificates import write_authority_and_leaf
from support.cluster import Cluster
from support.ports import free_block
from support.processes import Server, program, series

WAIT_S = 60
ROOT = "/v1/namespaces/default/"


@dataclasses.dataclass
class Reply:
    status: int
    headers: http.client.HTTPMessage
    body: bytes

    @property
    def json(self) -> Any:
        return json.loads(self.body)

    @property
    def problem(self) -> tuple[int, str, str]:
        return self.status, self.json["code"], self.json["outcome"]


class Gateway(Server):
    """Serves HTTPS for the cluster's context, and ends with the cluster."""

    def __init__(self, cluster: Cluster, *flags: str) -> None:
        self.port = free_block(2)
        self.files = cluster.directory / f"gateway-{self.port}"
        self.files.mkdir()
        write_authority_and_leaf(self.files)
        self.ca_file = self.files / "ca.pem"
        files = [f"--tls-cert={self.files / 'leaf.pem'}", f"--tls-key={self.files / 'leaf.key'}"]
        ports = [f"--listen=127.0.0.1:{self.port}", f"--metrics-listen=127.0.0.1:{self.port + 1}"]
        arguments = [program("felix"), "gateway", *files, *ports, *flags]
        super().__init__(cluster.directory, f"gateway-{self.port}", arguments, cluster.env)
        self.url, self.secret = f"https://127.0.0.1:{self.port}", (cluster.files / "admin.key").read_text().strip()
        self.tls = ssl.create_default_context(cafile=self.ca_file)
        cluster.servers.append(self.start())

    def connect(self) -> http.client.HTTPSConnection:
        return http.client.HTTPSConnection("127.0.0.1", self.port, timeout=WAIT_S, context=self.tls)

    def begin(
        self, route: str, body: Any = None, secret: str | None = None, **headers: str
    ) -> http.client.HTTPSConnection:
        """Sends a request such as `GET streams/orders/records`. A dict is sent as JSON. An empty secret is omitted."""
        method, path = route.split(" ")
        headers = {name.replace("_", "-"): value for name, value in headers.items()}
        if secret != "":
            headers["authorization"] = f"Bearer {secret or self.secret}"
        if isinstance(body, dict):
            body, headers["content-type"] = json.dumps(body), "application/json"
        connection = self.connect()
        connection.request(method, path if path.startswith("/") else ROOT + path, body, headers)
        return connection

    def call(self, route: str, body: Any = None, secret: str | None = None, **headers: str) -> Reply:
        return finish(self.begin(route, body, secret, **headers))

    def ok(self, route: str, body: Any = None, secret: str | None = None, **headers: str) -> Any:
        reply = self.call(route, body, secret, **headers)
        assert reply.status in (200, 204), (route, reply)
        return reply.body and reply.json

    @contextlib.contextmanager
    def events(self, path: str, secret: str | None = None, **headers: str) -> Iterator[Iterator[dict[str, Any]]]:
        """The events of a response, each with its `event`, `id` and parsed `data`."""
        headers.setdefault("accept", "text/event-stream")
        with contextlib.closing(self.begin(f"GET {path}", None, secret, **headers)) as connection:
            response = connection.getresponse()
            assert response.status == 200, response.read()
            yield parse_events(response)

    def metric(self, prefix: str) -> float:
        return sum(series(f"http://127.0.0.1:{self.port + 1}", f"felix_gateway_{prefix}"))

    def used(self, pool: str) -> float:
        return self.metric(f'pool_used{{pool="{pool}"')


def broker_connections(broker: Server) -> float:
    return sum(series(broker.ready["metrics_url"], "felix_connections{"))


def finish(connection: http.client.HTTPSConnection) -> Reply:
    with contextlib.closing(connection):
        response = connection.getresponse()
        return Reply(response.status, response.headers, response.read())


def parse_events(response: http.client.HTTPResponse) -> Iterator[dict[str, Any]]:
    fields: dict[str, Any] = {}
    for line in response:
        name, _, value = line.decode().removesuffix("\n").partition(": ")
        if value:
            fields[name] = json.loads(value) if name == "data" else value
        elif fields:
            yield fields
            fields = {}
