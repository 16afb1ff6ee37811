"""`wait_ms` delays the response to a create or a change until every broker serves the stream or cache that way."""


import felix
import pytest
from confluent_kafka.admin import AdminClient, ConfigResource

from support.cluster import Cluster
from support.kafka_clients import result
from support.processes import stream_definition
from support.waiting import paused

PATH = "/v1/tenants/main/namespaces/default"


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with Cluster(tmp_path_factory.mktemp("served"), brokers=3, cores="0,1", kafka=True) as cluster:
        yield cluster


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
    with paused(*(node.process.pid for node in cluster.brokers)):
        status, stream = cluster.http("POST", f"{PATH}/streams?wait_ms=100", body, admin)
    assert (status, stream["served"]) == (201, False)
    assert cluster.http("GET", f"{PATH}/streams/late?wait_ms=15000", token=admin)[1]["served"]
    assert "served" not in cluster.http("GET", f"{PATH}/streams/late", token=admin)[1]


def test_every_broker_applies_a_streams_settings_once_the_command_returns(cluster):
    cluster.run("stream", "create", "changed", "--durable", "--shards=3")
    admin = AdminClient(cluster.config())
    for hours in (1, 2, 3):
        cluster.run("stream", "set", "changed", f"--retention-age={hours}h", "--yes")
        configs = result(admin.describe_configs([ConfigResource("topic", "changed")]))
        assert configs["retention.ms"].value == str(hours * 3_600_000)


@pytest.mark.parametrize("kind", ["stream", "cache"])
def test_a_change_is_not_reported_as_served_while_one_broker_lacks_it(cluster, kind):
    cluster.run(kind, "create", f"paused-{kind}")
    admin, path, change = cluster.admin_token(), f"{PATH}/{kind}s/paused-{kind}", {"dedup_window_seconds": 60}
    assert cluster.http("PATCH", f"{path}?wait_ms=5s", change, admin)[0] == 400
    assert cluster.http("GET", path, token=admin)[1].get("dedup_window_seconds") != 60
    with paused(cluster.brokers[0].process.pid):
        status, changed = cluster.http("PATCH", f"{path}?wait_ms=100", change, admin)
    assert (status, changed["served"], changed["dedup_window_seconds"]) == (200, False, 60)
    assert cluster.http("PATCH", f"{path}?wait_ms=15000", change, admin)[1]["served"]
