"""The Node examples, while their gateway and the shards' leaders are killed."""

import contextlib
import http.client
import os
import socket

import pytest

from gateways import ROOT, WAIT_S, Gateway
from needs import find_tool
from processes import ROOT as REPOSITORY
from processes import end, start
from production import Production
from waiting import until

BATCH = 20


@pytest.mark.slow
def test_a_node_worker_and_a_reader_lose_nothing_across_kills(tmp_path):
    with Production(tmp_path) as cluster, contextlib.ExitStack() as stack:
        cluster.offloads = False
        cluster.start(1).start_nodes()
        cluster.run("stream", "create", "jobs", "--durable", "--shards=3")
        cluster.run("stream", "create", "done", "--durable")
        cluster.run("cache", "create", "totals")
        cluster.run("group", "create", "jobs", "workers", "--visibility=2s", "--max-attempts=100")
        gateway, sent = Gateway(cluster), []

        def node(script, *arguments):
            """Returns a function that reads what the example has printed."""
            env = {"FELIX_URL": gateway.url + ROOT.rstrip("/"), "FELIX_KEY": gateway.secret}
            output = tmp_path / f"{script}.out"
            command = [find_tool("node"), REPOSITORY / f"docs/examples/{script}.mjs", *arguments]
            env |= {"NODE_EXTRA_CA_CERTS": str(gateway.ca_file)}
            stack.callback(
                end, start(command, tmp_path / "node.log", env=env, stdout=stack.enter_context(output.open("w")))
            )
            return lambda: output.read_text().split()

        def publish():
            records = [{"key": f"k{n % 7}", "payload": str(n)} for n in range(len(sent), len(sent) + BATCH)]

            def is_stored():
                with contextlib.suppress(OSError, http.client.HTTPException):
                    reply = gateway.call(
                        "POST streams/jobs/records", {"records": records}, idempotency_key=str(len(sent))
                    )
                    assert reply.status in (200, 503, 504), reply
                    return reply.status == 200

            until("the batch is stored", is_stored, 2 * WAIT_S)
            sent.extend(own["payload"] for own in records)

        worked, read = node("worker", "jobs", "workers", "totals", "done"), node("follow", "jobs")
        for turn in range(30 if "FELIX_TEST_LONG" in os.environ else 3):
            done = len(worked())
            publish()
            until("the worker is busy", lambda done=done: len(worked()) > done, WAIT_S)
            leader = cluster.nodes[cluster.json("shard", "ls", "--name=jobs")[turn % 3]["leader"]]
            victims = [[gateway], [leader], [gateway, leader]][turn % 3]
            for victim in victims:
                victim.kill()
            if gateway in victims:
                gateway.start()
            publish()
            if leader in victims:
                leader.start()
                cluster.healthy(5)

        def lag():
            return sum(own["lag"] for own in gateway.ok("GET streams/jobs/groups/workers")["shards"])

        # The backlog grows with the number of turns, so each batch gets its own deadline.
        for count in range(BATCH, len(sent), BATCH):
            until(f"{count} jobs have run", lambda count=count: len(set(worked())) >= count, 2 * WAIT_S)
        until("every job is done", lambda: lag() == 0 and len(read()) >= len(sent), 2 * WAIT_S, lambda: len(read()))
        assert sorted(cluster.replay("done").split()) == sorted(sent)
        assert set(worked()) == set(sent)
        assert gateway.ok("GET caches/totals/counters/jobs")["value"] == str(len(sent))
        assert sorted(read(), key=lambda own: int(own) % 7) == sorted(sent, key=lambda own: int(own) % 7)


@pytest.mark.slow
def test_a_node_example_retries_when_its_first_connection_closes_or_stays_silent(tmp_path):
    with contextlib.ExitStack() as stack:
        closing, silent = (stack.enter_context(socket.create_server(("127.0.0.1", 0))) for _ in range(2))
        for server in (closing, silent):
            server.settimeout(WAIT_S)
            env = {"FELIX_URL": f"http://127.0.0.1:{server.getsockname()[1]}", "FELIX_KEY": "key"}
            command = [find_tool("node"), REPOSITORY / "docs/examples/follow.mjs", "jobs"]
            stack.callback(end, start(command, tmp_path / "node.log", env=env))
        closing.accept()[0].close()
        stack.enter_context(silent.accept()[0])
        for server in (closing, silent):
            retry = stack.enter_context(server.accept()[0])
            retry.settimeout(WAIT_S)
            assert retry.recv(1024).startswith(b"GET /streams/jobs/records")
