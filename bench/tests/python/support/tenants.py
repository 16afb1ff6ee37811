"""A one-core broker with small pools, and a greedy and a small tenant that use the same names."""

import itertools
import pathlib
from collections.abc import Callable
from typing import Any

import felix

from support.bare import BareCluster
from support.needs import need_namespaces
from support.object_stores import Directory
from support.processes import NAMESPACE
from support.waiting import until

SETTINGS = {
    "memory": "256MiB",
    "key_memory_percent": 2,
    "group_memory_percent": 1,
    "max_subscriptions_total": 180,
    "max_client_connections": 90,
    "auth_timeout_ms": 600_000,
    "disk_low": "8MiB",
    "group_max_attempts": 1_000_000,
}
# What `felix cluster health` calls each pool.
POOLS = {
    "keys": "key memory",
    "groups": "group memory",
    "watches": "subscriptions and watches",
    "subscriptions": "subscriptions and watches",
    "connections": "connections",
    "disk": "disk space",
}


class Tenant:
    """A client, with the stream `jobs` and the cache `keys`. It keeps what it opens."""

    def __init__(self, broker: BareCluster, name: str) -> None:
        self.broker, self.name, self.env = broker, name, broker.login(name)
        self.run("stream create jobs --durable")
        self.run("cache create keys")
        self.run("pub jobs", "job\n" * 2_000)
        self.client, self.scope, self.held, self._numbers = self.connect(), (name, NAMESPACE), [], itertools.count()

    def run(self, command: str, stdin: str = "", check: bool = True) -> Any:
        return self.broker.run(command, stdin=stdin, env=self.env, check=check)

    def connect(self) -> felix.Client:
        token = self.env["FELIX_AUTH_TOKEN"]
        return felix.Client(self.broker.addr, tenant_id=self.name, token=token, ca_file=self.broker.ca_file)

    def take(self, pool: str) -> None:
        """Takes a little more of a pool."""
        client, scope, name = self.client, self.scope, f"n{next(self._numbers)}"
        takers: dict[str, Callable[[], object]] = {
            "keys": lambda: client.cache_put(*scope, "keys", name.ljust(4_000, "k"), b"value"),
            "groups": lambda: len(client.group_poll(*scope, "jobs", 0, name, max_records=100, wait=0)),
            "watches": lambda: client.watch_cache(*scope, "keys", felix.CacheWatchFilter.key(name)),
            "subscriptions": lambda: client.subscribe(*scope, "jobs"),
            "connections": self.connect,
            "disk": lambda: client.publish(*scope, "jobs", bytes(100_000), ack="per_message"),
        }
        self.held.append(takers[pool]())

    def fill(self, pool: str) -> str:
        """Takes from a pool until it is refused, and returns the error."""

        def refusal() -> str | None:
            try:
                for _ in range(50):
                    self.take(pool)
            except felix.FelixError as error:
                return str(error)
            return None

        return until(f"{pool} is full", refusal, 120)


def shared_broker(directory: pathlib.Path, **settings: object) -> BareCluster:
    """Its volume is a tmpfs that ends with it."""
    need_namespaces()
    mount = f'mkdir {directory}/data && mount -t tmpfs -o size=256m felix-test {directory}/data && exec "$@"'
    launcher = ["unshare", "-rm", "sh", "-c", mount, "sh"]
    return BareCluster(directory, store=Directory(directory / "store"), launcher=launcher, **SETTINGS | settings)
