"""Brokers with the store `archive`, and streams that remember what was published to them."""

import contextlib
import json
import random

from support.kafka_clients import Clients
from support.processes import NAMESPACE, TENANT, Broker
from support.trio import Trio
from support.waiting import until

MIB = 1 << 20
RECOVERY_S = 90
# The key that routes to each shard of a stream with two.
KEYS = ["b", "a"]
SETTINGS = {
    "commit_slot_bytes": "4MiB",
    "segment_bytes": "1MiB",
    "fsync": "on_commit",
    "retention_check_ms": 100,
    "offload_after_ms": 100,
    "offload_cache": "32MiB",
    "kafka_listen": "127.0.0.1:0",
}


def define(folder, definition, annex=None):
    """Writes the file for `offload_stores`."""
    lines = []
    for name, own in [("archive", definition), *([("annex", annex.definition)] if annex else [])]:
        lines += [f"[{name}]", *(f"{key} = {json.dumps(value)}" for key, value in own.items())]
    (folder / "stores.toml").touch(0o600)
    (folder / "stores.toml").write_text("\n".join(lines))
    return folder / "stores.toml"


class TieredBroker(Broker, Clients):
    user = f"{TENANT}/{NAMESPACE}"

    def __init__(self, plane, folder, store, cores=1, env=(), annex=None, **settings):
        self.store = store
        settings = SETTINGS | settings | {"offload_stores": define(folder, store.definition, annex)}
        super().__init__(plane, folder, settings=settings, cores=cores, env=env)
        self._admin = self.login(TENANT)
        self.servers, self.token = self.kafka_addr, self._admin["FELIX_AUTH_TOKEN"]
        until("the store is known", lambda: self.plane.operate("GET", "stores")["items"])

    def login(self, tenant):
        """The environment of the tenant's administrator, who may also operate the cluster."""
        rights = [f"tenant.manage:tenant:{tenant}", "node.manage:cluster:*", "node.view:cluster:*"]
        return {
            "FELIX_BROKERS": ",".join(member.addr for member in getattr(self, "members", [self])),
            "FELIX_CONTROLPLANE_URL": self.plane.url,
            "FELIX_AUTH_TENANT": tenant,
            "FELIX_AUTH_TOKEN": self.plane.mint(rights[:1], tenant, ttl=3600),
            "FELIX_CONTROLPLANE_TOKEN": self.plane.mint(rights, tenant, audience="felix-controlplane", ttl=3600),
        }

    def spawn(self, command, env=(), **options):
        return super().spawn(command, self._admin | dict(env), **options)

    def json(self, command, **options):
        return json.loads(self.run(f"{command} -o json", **options).stdout)

    def restart(self, definition=None):
        self.kill()
        define(self.folder, definition or self.store.definition)
        self.start()

    def problem(self, stream, code=None):
        """The first finding of `felix cluster health` about the stream, or the one with `code`, if there is one."""
        findings = self.plane.operate("GET", "cluster/health")["findings"]
        own = (found for found in findings if found["subject"] == f"stream:{self.user}/{stream.name}")
        return next((found for found in own if code in (None, found["code"])), None)


class TieredCluster(TieredBroker, Trio):
    pass


class Stream:
    """`sent` has the acknowledged payloads of each shard."""

    def __init__(self, broker, name, sent):
        self.broker, self.name, self.sent = broker, name, [list(payloads) for payloads in sent]

    @classmethod
    def create(cls, broker, name, flags="--tier archive --local-retention-bytes 1MiB", shards=1):
        broker.run(f"stream create {name} --durable --shards {shards} {flags}")
        return cls(broker, name, [[]] * shards)

    def publish(self, size):
        """Adds at least `size` bytes to each shard, in records that range from empty to 100 kB."""
        for key, sent in zip(KEYS, self.sent, strict=False):
            seeded, payloads, left = random.Random(f"{self.name} {key} {len(sent)}"), [], size
            while left > 0:
                payloads.append(seeded.randbytes(seeded.randrange(seeded.choice([2, 50, 2_500, 50_000]))).hex())
                left -= len(payloads[-1])
            file = self.broker.folder / f"{self.name}.records"
            file.write_text("\n".join(payloads) + "\n")
            self.broker.run(f"pub {self.name} {file} --key {key} --batch 16")
            sent += payloads

    def offload(self, size, steps=1):
        """Publishes and waits for the upload. Each step makes at least one object."""
        for _ in range(steps):
            self.publish(size // steps)
            self.until_uploaded()

    def until_uploaded(self):
        def is_uploaded():
            stats = self.stats()
            return stats and [shard.get("upload_lag_bytes") for shard in stats] == [0] * len(self.sent)

        until(f"{self.name} is uploaded", is_uploaded, RECOVERY_S)

    def until_evicted(self):
        """Waits until the first record of each shard is only in the store."""

        def is_evicted():
            stats = self.stats()
            return stats and all(shard["bytes"] < shard.get("remote_bytes", 0) - MIB // 2 for shard in stats)

        until(f"local retention applies to {self.name}", is_evicted, RECOVERY_S)

    def stats(self):
        """`None` while a shard has no leader."""
        done = self.broker.run(f"stream stats {self.name} -o json", check=False)
        return json.loads(done.stdout)["shards"] if done.returncode == 0 else None

    def read(self, flags="--from earliest"):
        """The offsets and payloads of each shard."""
        return self.parse(self.broker.run(f"sub {self.name} {flags} --until-end --show-offsets").stdout)

    def read_shrinking(self):
        """Like `read`, but starts again if the broker removes records before the reader gets to them."""

        def attempt():
            done = self.broker.run(f"sub {self.name} --from earliest --until-end --show-offsets", check=False)
            assert done.returncode == 0 or "is no longer available" in done.stderr, done.stderr
            return done.returncode == 0 and self.parse(done.stdout)

        return until(f"a replay of {self.name} finishes", attempt, RECOVERY_S)

    def parse(self, output):
        shards = [[] for _ in self.sent]
        for line in output.splitlines():
            place, payload = line.split("\t")
            shard, offset = map(int, place.split("/"))
            shards[shard].append((offset, payload))
        return shards

    def consume(self, group, count, shard=0):
        """Acknowledges the group's next records, and returns their payloads."""
        poll = f"group poll {self.name} {group} --shard {shard} --ack --max 256 --count {count}"
        return self.broker.run(poll).stdout.splitlines()

    def check(self, shards=None):
        """Asserts that a replay, or `shards`, has every record once and in order, and returns it."""
        shards = shards or self.read()
        for records, sent in zip(shards, self.sent, strict=True):
            offsets = [offset for offset, _ in records]
            assert offsets == sorted(set(offsets))
            assert len(records) == len(sent)
            assert [offset for (offset, got), own in zip(records, sent, strict=True) if got != own] == []
        return shards

    def objects(self, kind="streams", suffix=".batches"):
        """The sizes of the objects of its history, or of its `backups`."""
        found = self.broker.store.objects(f"{kind}/{self.broker.user}/{self.name}")
        return {path: size for path, size in sorted(found.items()) if path.endswith(suffix)}

    def manifests(self, kind="streams"):
        """The newest manifest of each shard."""
        while True:
            paths = {path.split("/")[-3]: path for path in self.objects(kind, ".json") if "/manifest/" in path}
            # A commit may delete a manifest after the listing.
            with contextlib.suppress(AttributeError):
                return [json.loads(self.broker.store.get(path).splitlines()[0]) for path in paths.values()]

    def until_tidy(self, kind="streams"):
        """Waits until the store has exactly the objects that the manifests list."""

        def is_tidy():
            listed = {extent["name"] for manifest in self.manifests(kind) for extent in manifest["extents"]}
            return listed == {path.rpartition("/")[2] for path in self.objects(kind)}

        until(f"{self.name} has no stray object", is_tidy, RECOVERY_S)
