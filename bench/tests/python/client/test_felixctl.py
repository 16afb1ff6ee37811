"""Every command family of the published `felixctl` 0.6.2, whose path `make test-long` puts in FELIXCTL."""

import json
import os
import pathlib
import shlex
import subprocess

import pytest

from support.cluster import Cluster
from support.dev import kafka_dev  # noqa: F401
from support.waiting import until

pytestmark = [pytest.mark.long, pytest.mark.install]

# `felixctl bench` runs `felix-loadgen`, which publishes this many unreported records before each stream scenario.
READINESS_RECORDS = 50
# Each command, and what its output must contain.
STEPS = """
context ls | local
tenant create acme --display-name Acme | acme
tenant ls | acme
tenant info acme | Acme
tenant rm acme --yes |
namespace create payments | payments
namespace ls | payments
namespace info payments | payments
namespace rm payments --yes |
stream ls | orders
stream set orders --retention-secs 86400 | 86400
stream info orders | 86400
topology orders | broker-
pub orders hello --key k --idempotent |
sub orders --from earliest --count 1 | hello
group create orders billing --from earliest |
group poll orders billing --max 1 | hello
group extend orders billing 0:0:1 --for-ms 60000 |
group nack orders billing 0:0:1 |
group poll orders billing --max 1 | hello
group ack orders billing 0:0:2 |
group describe orders billing | COMMITTED
group dead-letters ls orders billing |
group seek orders billing earliest --yes |
group rm orders billing --yes |
cache ls | sessions
cache info sessions | sessions
cache put sessions alice here --ttl-ms 60000 |
cache get sessions alice | here
cache watch sessions --key alice --retained --count 1 | here
cache del sessions alice |
counter add sessions visits 3 | 3
counter get sessions visits | 3
node ls | broker-2
node info broker-1 | broker-1
shard ls | orders
placement pause |
placement resume |
rbac policy add role:reader stream:main/default/orders stream.subscribe |
rbac grouping add p:alice role:reader |
rbac policy ls | role:reader
rbac grouping ls | p:alice
rbac grouping rm p:alice role:reader --yes |
rbac policy rm role:reader stream:main/default/orders stream.subscribe --yes |
inspect shard orders | broker-
inspect subs |
bench latency orders --total 50 --warmup 5 | P50
bench cache sessions --total 50 --warmup 5 | P50
completions bash | felixctl
"""


def connect(cluster):
    """Returns a function that runs a `felixctl` command line as the cluster's administrator."""

    def felixctl(line, check=True):
        command = [os.environ["FELIXCTL"], *shlex.split(line)]
        result = subprocess.run(
            command, env=cluster.env, cwd=cluster.directory, capture_output=True, text=True, timeout=60
        )
        assert not check or result.returncode == 0, (line, result.stderr)
        return result

    felixctl(
        f"context add local --brokers {cluster.brokers[0].ready['broker_addr']} --tenant main "
        f"--token {cluster.admin_token('felix-broker')} --ca-file cluster/ca.pem --controlplane-url {cluster.url} "
        f"--controlplane-token {cluster.admin} --controlplane-ca-file cluster/controlplane-ca.pem"
    )
    felixctl("context use local")
    return felixctl


def test_every_felixctl_command_family_works(tmp_path):
    def leader():
        return cluster.http("GET", "/v1/shard-assignments", token=cluster.admin)[1]["items"][-1]["leader"]

    with Cluster(tmp_path, brokers=2, cores="0,1") as cluster:
        felixctl = connect(cluster)
        felixctl("cache create sessions")
        felixctl("stream create orders --shards 1 --durable true")
        until("the stream is served", lambda: felixctl("inspect shard orders", check=False).returncode == 0)
        for line, _, expected in (step.partition(" |") for step in STEPS.strip().splitlines()):
            assert expected.strip() in felixctl(line).stdout, line
        other = ({"broker-1", "broker-2"} - {leader()}).pop()
        felixctl(f"shard move orders 0 --to {other}")
        until("the shard has moved", lambda: leader() == other, within=60)
        felixctl("stream rm orders --yes")
        felixctl("cache rm sessions --yes")
        felixctl("node drain broker-2 --yes")
        felixctl("node deregister broker-2 --yes")
        assert json.loads(felixctl("node info broker-2 --json").stdout)["node"]["status"]["lifecycle"] == "left"


def test_felixctl_shows_the_broker_and_the_policies_of_felix_dev(dev):
    def felixctl(line):
        flags = f"--brokers {dev.ready['broker_addr']} --tenant demo --token {dev.token} --ca-file {dev.ca_file} "
        flags += f"--controlplane-url {dev.ready['controlplane_url']} --controlplane-token {token} --json"
        return json.loads(subprocess.check_output([os.environ["FELIXCTL"], *line.split(), *flags.split()], timeout=60))

    token = pathlib.Path(dev.ready["controlplane_token_file"]).read_text().strip()
    topology = felixctl("topology orders")
    (broker,) = topology["brokers"]
    assert {(own["leader"], own["leader_addr"]) for own in topology["shard_owners"]} == {
        (broker["node_id"], dev.ready["broker_addr"])
    }
    felixctl("rbac policy add role:reader stream:demo/default/orders stream.subscribe")
    assert "role:reader" in json.dumps(felixctl("rbac policy ls"))


def test_the_counts_of_each_loadgen_scenario_match_the_brokers(tmp_path):
    def bench(line):
        return json.loads(felixctl(f"bench {line} --json").stdout)["result"]

    def stored(stream):
        records = cluster.out("sub", stream, "--from=earliest", "--until-end", "--output=json")
        return len(records.splitlines()) - READINESS_RECORDS

    def until_metric(name, count):
        until(f"{name} is {count}", lambda: cluster.metric(name) == count)

    with Cluster(tmp_path, cores="0,1") as cluster:
        felixctl = connect(cluster)
        cluster.run("cache", "create", "keys")
        result = bench("cache keys --total 400 --warmup 0")
        assert result["put"]["n"] == result["get"]["n"] == 400
        until_metric("felix_cache_keys", 400)
        until_metric("felix_stream_requests_total", 800)

        delivered = 0
        for scenario, flags, subscribers in ("latency", "", 1), ("fanout", "--fanout 5", 5):
            cluster.run("stream", "create", scenario, "--durable")
            result = bench(f"{scenario} {scenario} --total 450 --warmup 50 {flags}")
            assert (result["received"], result["unaccounted"], result["publish_retries"]) == (500 * subscribers, 0, 0)
            delivered += result["received"]
            until_metric("felix_tenant_delivered_messages_total", delivered)
        # Reading a stream back adds to the deliveries, so it comes after their check.
        assert stored("latency") == stored("fanout") == 500

        cluster.run("stream", "create", "ingest", "--durable", "--shards=4")
        result = bench("ingest ingest --total 20000 --keys 16")
        assert result["published"] == result["acked_records"] == stored("ingest") == 20000
