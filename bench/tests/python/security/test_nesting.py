"""Deeply nested JSON, sent to every parser that runs before a server knows who is calling."""

import base64
import http.client
import socket
import ssl
import struct
import urllib.parse

from support.cluster import Cluster
from support.gateways import Gateway
from support.kafka_frames import call, frame

HEADER = '{"alg":"EdDSA","kid":"k"%s}'
CLAIMS = '{"iss":"felix-auth","aud":"felix-broker","sub":"s","tid":"main","iat":1,"exp":99999999999,"perms":[]%s}'
OPEN_ROUTES = ["join", "join/check", "join/machine", "tenants/main/token/exchange", "tenants/main/token/refresh"]


def wrapped(size):
    """Hides layers of arrays in raw values, which serde_json used to parse with a fresh limit on nesting."""
    value = "0"
    while len(value) < size:
        inner = value.replace("\\", "\\u005c").replace('"', "\\u0022")
        value = "[" * 120 + f'{{"$serde_json::private::RawValue":"{inner}"}}' + "]" * 120
    return value


VALUES = [wrapped(38_000), wrapped(9_000), "[" * 20_000 + "]" * 20_000, '{"a":' * 6_000 + "0" + "}" * 6_000]


def tokens():
    for field in (f',"x":{value}' for value in VALUES):
        for parts in [(HEADER % field, CLAIMS % "", "signature"), (HEADER % "", CLAIMS % field, "signature")]:
            yield ".".join(base64.urlsafe_b64encode(part.encode()).decode().rstrip("=") for part in parts)


def control_plane_status(cluster, method, path, body=None, token=None):
    url = urllib.parse.urlsplit(cluster.url)
    tls = ssl.create_default_context(cafile=cluster.files / "controlplane-ca.pem")
    connection = http.client.HTTPSConnection(url.hostname, url.port, timeout=60, context=tls)
    headers = {"content-type": "application/json"} | ({"authorization": f"Bearer {token}"} if token else {})
    connection.request(method, f"/v1/{path}", body, headers)
    return connection.getresponse().status


def is_kafka_login_refused(cluster, broker, mechanism, message):
    host, port = broker.ready["kafka_addr"].split(":")
    tls = ssl.create_default_context(cafile=cluster.ca_file)
    with tls.wrap_socket(socket.create_connection((host, int(port)), timeout=60), server_hostname=host) as connection:
        assert call(connection, frame(17, 1, struct.pack(">h", len(mechanism)) + mechanism))[:2] == b"\0\0"
        reply = call(connection, frame(36, 0, struct.pack(">i", len(message)) + message.encode()))
        return reply is None or reply[:2] != b"\0\0" or b"invalid_token" in reply


def test_every_server_refuses_deep_nesting_and_keeps_serving(tmp_path):
    with Cluster(tmp_path, kafka=True) as cluster:
        (broker,) = cluster.brokers
        cluster.run("stream", "create", "orders")
        gateway, token_file = Gateway(cluster), tmp_path / "token"
        for token in tokens():
            token_file.write_text(token)
            assert cluster.run("pub", "orders", f"--token-file={token_file}", stdin="x\n", check=False).returncode == 4
            assert is_kafka_login_refused(cluster, broker, b"PLAIN", f"\0main/default\0{token}")
            assert is_kafka_login_refused(cluster, broker, b"OAUTHBEARER", f"n,,\1auth=Bearer {token}\1\1")
            assert gateway.call("GET streams/orders/records", None, token).status in (401, 431)
            assert control_plane_status(cluster, "GET", "nodes", token=token) in (401, 431)
            assert control_plane_status(cluster, "POST", "tenants/main/token/exchange", "{}", token) in (401, 431)
        for value in VALUES:
            for route in OPEN_ROUTES:
                assert 400 <= control_plane_status(cluster, "POST", route, f'{{"x":{value}}}') < 500, route
        assert [server.process.poll() for server in cluster.servers] == [None] * len(cluster.servers)
        cluster.run("pub", "orders", stdin="x\n")
