"""Every command family of the published `felixctl` 0.6.2, whose path `make test-long` puts in FELIXCTL."""

import json
import os
import shlex
import subprocess

import pytest

from deployment import Deployment
from waiting import until

pytestmark = [pytest.mark.long, pytest.mark.install]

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
inspect shard orders | orders
inspect subs |
bench latency orders --total 50 --warmup 5 | P50
bench cache sessions --total 50 --warmup 5 | P50
completions bash | felixctl
"""


def test_every_felixctl_command_family_works(tmp_path):
    def felixctl(line, check=True):
        command = [os.environ["FELIXCTL"], *shlex.split(line)]
        result = subprocess.run(command, env=cluster.env, cwd=tmp_path, capture_output=True, text=True, timeout=60)
        assert not check or result.returncode == 0, (line, result.stderr)
        return result

    def leader():
        return cluster.http("GET", "/v1/shard-assignments", token=token)[1]["items"][-1]["leader"]

    with Deployment(tmp_path) as cluster:
        cluster.ctrl()
        address = cluster.broker().ready["broker_addr"]
        cluster.broker(name="broker-2")
        token = cluster.admin_token()
        felixctl(
            f"context add local --brokers {address} --tenant main --token {cluster.admin_token('felix-broker')} "
            f"--controlplane-url {cluster.url} --controlplane-token {token} --ca-file cluster/ca.pem "
            "--controlplane-ca-file cluster/controlplane-ca.pem"
        )
        felixctl("context use local")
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
