"""`wait_ms` delays the response to a create until every broker serves the new stream or cache."""

import signal

import felix
import pytest

from processes import stream_definition
from production import NAMES, Production
from waiting import suspend

PATH = "/v1/tenants/main/namespaces/default"


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with Production(tmp_path_factory.mktemp("served"), cores="0,1") as cluster:
        cluster.offloads = False
        yield cluster.start(1).start_nodes()


def test_a_client_that_never_retries_can_use_every_broker_at_once(cluster):
    admin, token = cluster.admin_token(), cluster.admin_token("felix-broker")
    addresses = [node.ready["broker_addr"] for node in cluster.nodes.values()]
    clients = [felix.Client(address, tenant_id="main", token=token, ca_file=cluster.ca_file) for address in addresses]
    for number in range(6):
        name, replicas = f"new-{number}", {"replication_factor": 3 if number % 2 else 1}
        body = stream_definition(name, shards=3, durable=True) | replicas
        status, stream = cluster.http("POST", f"{PATH}/streams?wait_ms=15000", body, admin)
        assert (status, stream["served"]) == (201, True)
        assert [client.stream_shards("main", "default", name) for client in clients] == [3, 3, 3]
        assert cluster.http("POST", f"{PATH}/caches?wait_ms=15000", {"cache": name} | replicas, admin)[1]["served"]
        assert [client.counter_add("main", "default", name, "visits", 1) for client in clients] == [1, 2, 3]


def test_a_wait_that_runs_out_still_creates_the_stream_and_a_mistyped_one_does_not(cluster):
    admin, body = cluster.admin_token(), stream_definition("late", shards=3)
    assert cluster.http("POST", f"{PATH}/streams?wait_ms=5s", body, admin)[0] == 400
    paused = [cluster.nodes[name].process for name in NAMES]
    for process in paused:
        suspend(process.pid)
    status, stream = cluster.http("POST", f"{PATH}/streams?wait_ms=100", body, admin)
    for process in paused:
        process.send_signal(signal.SIGCONT)
    assert (status, stream["served"]) == (201, False)
    assert cluster.http("GET", f"{PATH}/streams/late?wait_ms=15000", token=admin)[1]["served"]
    assert "served" not in cluster.http("GET", f"{PATH}/streams/late", token=admin)[1]
