"""A commit whose response is lost while its stream gains shards."""

import contextlib
import json
import select
import socket
import time

from support.dev import Dev
from support.processes import end


def relay(front, broker, is_done):
    """Forwards datagrams between clients and the broker. It forwards none once `is_done` returns true."""
    deadline, upstream, clients = time.monotonic() + 60, {}, {}
    with contextlib.ExitStack() as sockets:
        while True:
            readable, _, _ = select.select([front, *clients], [], [], 0.1)
            received = []
            for source in readable:
                with contextlib.suppress(BlockingIOError):
                    while True:
                        received.append((source, *source.recvfrom(65_535, socket.MSG_DONTWAIT)))
            if is_done():
                return
            assert time.monotonic() < deadline
            for source, datagram, sender in received:
                if source is not front:
                    front.sendto(datagram, clients[source])
                    continue
                if sender not in upstream:
                    upstream[sender] = sockets.enter_context(socket.socket(type=socket.SOCK_DGRAM))
                    clients[upstream[sender]] = sender
                upstream[sender].sendto(datagram, broker)


def test_a_commit_that_is_retried_after_its_entity_has_moved_is_stored_once(tmp_path):
    def stored():
        return [json.loads(line)["shard"] for line in dev.records("s", "-ojson")]

    dev = Dev(tmp_path)
    with contextlib.ExitStack() as cleanup:
        cleanup.callback(dev.stop)
        front = cleanup.enter_context(socket.socket(type=socket.SOCK_DGRAM))
        front.bind(("127.0.0.1", 0))
        broker = ("127.0.0.1", int(dev.ready["broker_addr"].rpartition(":")[2]))
        dev.run("stream", "create", "s", "--durable")
        commit, log = dev.command("commit", "s", "p1", "paid", f"--brokers=127.0.0.1:{front.getsockname()[1]}")
        cleanup.callback(end, commit)
        # The response follows the write, so it is not forwarded.
        relay(front, broker, stored)
        dev.run("stream", "set", "s", "--shards=8", "--accept-state-loss")
        assert commit.poll() is None, log.read_text()
        # A live broker would send the response again.
        dev.restart()
        relay(front, broker, lambda: commit.poll() is not None)
        assert commit.returncode == 0, log.read_text()
        assert stored() == [0]
        dev.run("commit", "s", "p1", "shipped")
        assert stored() != [0, 0], "the entity has not moved"
