"""Three brokers behind the interface of one, so that `pytest --cluster` can run the same tests against them."""

import shutil

from support.certificates import write_peer_certificates
from support.processes import Broker
from support.waiting import until

NODES = ["node-1", "node-2", "node-3"]


class Trio(Broker):
    """Clients connect to the first broker. Metrics are sums, and a kill, stop or start applies to all three.

    A setting that is a list has one value for each broker.
    """

    def __init__(self, plane, folder, settings=(), **options):
        def settings_of(node):
            files = {"peer_cert": f"{node}.pem", "peer_key": f"{node}.key", "peer_ca": "peer-ca.pem"}
            peer = {"peer_bind": "127.0.0.1:0", **{key: folder / name for key, name in files.items()}}
            own = {key: value[NODES.index(node)] for key, value in dict(settings).items() if isinstance(value, list)}
            return {"commit_slot_bytes": "4MiB", **dict(settings), **own, "node_id": node, **peer}

        write_peer_certificates(folder, NODES)
        self._others = []
        if options.get("stored", True):
            self.replication = {"replication_factor": len(NODES), "consistency": "Quorum"}
        super().__init__(plane, folder, settings=settings_of(NODES[0]), **options)
        for node in NODES[1:]:
            (folder / node).mkdir()
            for name in ["ca.pem", "leaf.pem", "leaf.key"]:
                shutil.copy(folder / name, folder / node)
            self._others.append(Broker(plane, folder / node, settings=settings_of(node), **options))

    @property
    def members(self):
        """To address only one of them, call the method of `Broker`."""
        return [self, *self._others]

    def start(self):
        super().start()
        for other in self._others:
            other.start()

    def serves_all(self):
        self._until_healthy()
        super().serves_all()

    def serves_caches(self):
        self._until_healthy()
        super().serves_caches()

    def is_replicated(self):
        health = self.plane.operate("GET", "cluster/health")
        return health["under_replicated_shards"] == health["unavailable_shards"] == 0

    def _until_healthy(self):
        def healthy():
            health = self.plane.operate("GET", "cluster/health")
            return health["healthy"] and health["shards"] == self._shards + self._cache_shards

        until("every replica is in sync", healthy)

    def metric(self, name):
        return super().metric(name) + sum(other.metric(name) for other in self._others)

    def kill(self):
        super().kill()
        for other in self._others:
            other.kill()

    def stop(self):
        for other in self._others:
            other.process.terminate()
        statuses = [super().stop(), *(other.process.wait(30) for other in self._others)]
        return max(statuses, key=abs)

    def discard(self):
        super().discard()
        for other in self._others:
            other.discard()
