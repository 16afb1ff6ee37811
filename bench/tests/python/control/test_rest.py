"""The REST API against its OpenAPI document. No broker runs, so nothing dials the addresses that are generated."""

import faulthandler
import pathlib
import re
import subprocess
import sys

import pytest

from support.cluster import Cluster
from support.processes import LONG

pytestmark = pytest.mark.stores
NAMES = {"tenant_id": "main", "namespace": "default", "stream": "s", "cache": "c", "node_id": "b", "shard": "0"}
# These bodies are parsed in parts, and the first part reports its missing fields before any other error.
BODIES = {
    "/v1/nodes": {"node_id": "b", "advertise_addr": "127.0.0.1:1"},
    "/v1/shard-moves": {"tenant_id": "main", "namespace": "default", "stream": "s", "shard": 0},
    "/v1/shard-pins": {"tenant_id": "main", "namespace": "default", "stream": "s", "shard": 0},
}
# One run uses names that exist, to get past the lookups. Long polls return at once.
ANY_NAMES = "[parameters]\nwait_ms = 0\n"
KNOWN_NAMES = ANY_NAMES + "".join(f'"path.{name}" = "{value}"\n' for name, value in NAMES.items() if name != "shard")


@pytest.fixture
def cluster(tmp_path):
    # The fuzzer uses one token, which must outlast the longest deadline.
    flags = ["--token-requests-per-second=100000", "--token-ttl-seconds=3600"]
    with Cluster(tmp_path, brokers=0, ctrl_flags=flags) as cluster:
        stream = {"stream": "s", "kind": "Stream", "shards": 1, "retention": {}, "durable": False}
        stream |= {"consistency": "Leader", "delivery": "AtLeastOnce"}
        features = cluster.get("/v1/fleet/features")["supported"]
        for path, body in [
            ("/v1/tenants/main/namespaces/default/streams", stream),
            ("/v1/tenants/main/namespaces/default/caches", {"cache": "c"}),
            ("/v1/nodes", BODIES["/v1/nodes"] | {"features": features}),
        ]:
            assert cluster.http("POST", path, body, cluster.admin)[0] < 300
        yield cluster


@pytest.mark.parametrize(
    "names", [KNOWN_NAMES, pytest.param(ANY_NAMES, marks=pytest.mark.long)], ids=["known names", "any names"]
)
def test_schemathesis_finds_no_server_error_or_undocumented_response(cluster, names):
    if LONG:
        faulthandler.dump_traceback_later(2000, exit=True)  # Five times the examples, so five times the deadline.
    # Left to itself, schemathesis takes a key's id from the list of keys, and deletes the one behind its own token.
    spare = {"principal": "spare", "permissions": ["stream.publish:stream:main/default/s"]}
    status, key = cluster.http("POST", "/v1/tenants/main/service-keys", spare, cluster.admin)
    assert status == 201, key
    (cluster.directory / "schemathesis.toml").write_text(f'{names}"path.id" = "{key["id"]}"\n')
    command = [pathlib.Path(sys.executable).with_name("schemathesis"), "run", f"{cluster.url}/v1/openapi.json"]
    command += [f"--tls-verify={cluster.files / 'controlplane-ca.pem'}"]
    command += [f"--header=Authorization: Bearer {cluster.admin}"]
    command += ["--checks=not_a_server_error,response_schema_conformance,content_type_conformance", "--seed=1"]
    command += [f"--phases={'coverage,' * LONG}fuzzing", f"--max-examples={20 if LONG else 4}"]
    command += ["--suppress-health-check=all", "--generation-database=none", "--max-redirects=0"]
    # These would void the client's own token, or replace the certificate that it trusts.
    command += ["--exclude-path=/v1/cluster/ca/rotate", "--exclude-name=DELETE /v1/tenants/{tenant_id}"]
    command += ["--exclude-path=/v1/tenants/{tenant_id}/signing-keys/{kid}/activate"]
    if names == KNOWN_NAMES:
        command += [r"--exclude-name-regex=^DELETE .*\{(namespace|stream|cache|node_id)\}$"]
    result = subprocess.run(command, cwd=cluster.directory, env={"no_proxy": "*"}, capture_output=True, text=True)
    assert result.returncode == 0, result.stdout[:8000] + result.stderr
    assert int(re.search(r"Tested: (\d+)", result.stdout)[1]) > 80
    assert cluster.http("GET", "/v1/nodes", token=cluster.admin)[0] == 200, "the run lost its access"


def test_a_field_of_the_wrong_type_is_named_and_changes_nothing(cluster):
    def get(path):
        return cluster.http("GET", path, token=cluster.admin)[1]

    document, before, failures, fields = get("/v1/openapi.json"), get("/v1/audit"), [], 0
    for template, operations in document["paths"].items():
        path = re.sub(r"\{(\w+)\}", lambda name: NAMES.get(name[1], "x"), template)
        for method, operation in operations.items():
            # An exchange checks the identity provider's token before it reads the body.
            if "requestBody" not in operation or path.endswith("/exchange"):
                continue
            schema = operation["requestBody"]["content"]["application/json"]["schema"]
            for field in document["components"]["schemas"][schema["$ref"].rpartition("/")[2]]["properties"]:
                status, error = cluster.http(method.upper(), path, BODIES.get(path, {}) | {field: 1.5}, cluster.admin)
                fields += 1
                if status != 400 or field not in error["message"]:
                    failures.append((method, template, field, status, error and error.get("message")))
    assert not failures and fields > 80, "\n".join(map(str, failures))
    assert get("/v1/audit") == before
