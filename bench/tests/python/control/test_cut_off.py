"""An in-memory shard has one leader, whichever brokers lose the control plane."""

import contextlib
import itertools
import socket
import threading
import time

import felix

from support.bare import NODES, BareCluster
from support.processes import ALL_RIGHTS, NAMESPACE, TENANT
from support.waiting import paused, until

LEASE_S = 3
STREAM = (TENANT, NAMESPACE, "s")
_NUMBERS = itertools.count()


class Relay:
    """One broker's TCP path to the control plane."""

    def __init__(self, plane):
        self._target, self._open, self.is_cut = ("127.0.0.1", int(plane.url.rpartition(":")[2])), [], False
        self._listener = socket.create_server(("127.0.0.1", 0))
        self.url = f"http://127.0.0.1:{self._listener.getsockname()[1]}"
        threading.Thread(target=self._accept, daemon=True).start()

    def cut(self):
        self.is_cut = True
        while self._open:
            with contextlib.suppress(OSError):
                self._open.pop().shutdown(socket.SHUT_RDWR)

    def close(self):
        self._listener.shutdown(socket.SHUT_RDWR)
        self._listener.close()
        self.cut()

    def _accept(self):
        with contextlib.suppress(OSError):
            while True:
                ends = [self._listener.accept()[0], socket.create_connection(self._target)]
                self._open += ends
                for pair in (ends, ends[::-1]):
                    threading.Thread(target=self._copy, args=pair, daemon=True).start()

    def _copy(self, source, sink):
        with source, contextlib.suppress(OSError):
            while (data := source.recv(1 << 16)) and not self.is_cut:
                sink.sendall(data)
        with contextlib.suppress(OSError):
            sink.shutdown(socket.SHUT_RDWR)


def publish(client):
    """The record, if it was acknowledged."""
    record = b"%d" % next(_NUMBERS)
    with contextlib.suppress(felix.FelixError):
        client.publish(*STREAM, record)
        return record
    return None


def publish_for(seconds, clients):
    """Publishes through each client in turn, and returns the outcomes."""
    end, outcomes = time.monotonic() + seconds, []
    while time.monotonic() < end:
        outcomes += map(publish, clients)
        time.sleep(0.1)
    return outcomes


def test_a_broker_that_is_cut_off_never_acknowledges_beside_a_new_leader(tmp_path):
    relays = []

    def relay(plane):
        relays.append(Relay(plane))
        return relays[-1].url

    def leader():
        return NODES.index(cluster.leader("s"))

    def lifecycle(index):
        return cluster.plane.node(NODES[index])["status"]["lifecycle"]

    def delivers(outcomes, index):
        stored = cluster.replay("s", f"--brokers={cluster.brokers[index].addr}")
        return set(outcomes) <= set(stored.encode().split())

    timers = {"HEARTBEAT_INTERVAL_MS": 300, "EXPIRY_TIMEOUT_MS": LEASE_S * 1_000, "EXPIRY_SWEEP_INTERVAL_MS": 100}
    with contextlib.ExitStack() as stack:
        stack.callback(lambda: [own.close() for own in relays])
        env = {f"FELIX_NODE_{name}": str(value) for name, value in timers.items()}
        cluster = stack.enter_context(BareCluster(tmp_path, brokers=3, stored=False, plane_env=env, relay=relay))
        cluster.create_stream("s")
        options = {"tenant_id": TENANT, "token": cluster.plane.mint(ALL_RIGHTS), "ca_file": cluster.ca_file}
        clients = [felix.Client(member.addr, **options) for member in cluster.brokers]
        until("every broker takes publishes", lambda: all(map(publish, clients)))
        old = leader()
        others = [index for index in range(3) if index != old]

        # Nobody reaches the control plane.
        for own in relays:
            own.cut()
        outcomes = publish_for(1.5 * LEASE_S, clients)
        assert all(outcomes) and delivers(outcomes, others[0])

        # Only the leader does not.
        for index in others:
            relays[index].is_cut = False
        until("the others are back", lambda: [*map(lifecycle, [old, *others])] == ["down", "live", "live"])
        outcomes = publish_for(2 * LEASE_S, clients)
        assert all(outcomes) and delivers(outcomes, others[0])

        # It loses the other brokers too, and they come back without it.
        with paused(*(cluster.brokers[index].process.pid for index in others)):
            until("the old leader stops", lambda: not publish(clients[old]))
        until("the shard fails over", lambda: leader() != old)
        until("the new leader serves", lambda: publish(clients[leader()]))
        relays[old].is_cut = False
        record = until("the old leader forwards", lambda: publish(clients[old]))
        assert delivers([record], leader())
