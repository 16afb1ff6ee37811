"""A mistyped name, or a version from a deleted cache, is refused by every client."""

import json
import struct

import pytest

from support.cluster import Cluster
from support.gateways import Gateway
from support.kafka_frames import dial, log_in


@pytest.fixture(scope="module")
def d(make_folder):
    with Cluster(make_folder("names"), brokers=0) as d:
        d.kafka_addr = d.broker("--kafka-listen=127.0.0.1:0", "--kafka-tls=false").ready["kafka_addr"]
        yield d


@pytest.fixture(scope="module")
def gateway(d):
    return Gateway(d)


def test_cancelling_needs_a_group_that_exists_on_some_shard(d, gateway):
    def groups():
        return [row["group"] for row in d.json("group", "ls", "mail")]

    d.run("stream", "create", "mail", "--durable", "--shards=2")
    d.run("pub", "mail", "--shard=1", stdin="one\ntwo\n")
    sought = d.run("group", "seek", "mail", "senders", "--to=earliest", "--shard=0")
    first = {"records": [{"shard": 1, "offset": 0}]}
    assert gateway.call("POST streams/mail/groups/sender/cancel", first).problem == (404, "not_found", "not_written")
    for command in ["cancel", "mail", "sender", "1/0"], ["dead", "redrive", "mail", "sender", "--all"]:
        d.refused("no group `sender`", "group", *command, status=5)
    assert groups() == ["senders"] and "had no group `senders`" in sought.stderr
    assert gateway.ok("POST streams/mail/groups/senders/cancel", first) == {"results": [{"cancelled": True}]}
    assert d.out("group", "poll", "mail", "senders", "--ack", "--count=1") == "two"


def test_a_version_from_a_deleted_cache_matches_nothing(d, gateway):
    def lock(holder):
        d.run("cache", "create", "locks")
        return d.json("cache", "put", "locks", "lock", holder, "--if-absent")["version"]

    def watch(start):
        change = json.loads(d.out("cache", "watch", "locks", "lock", f"--from={start}", "--count=1", "-o=json"))
        return change["offset"], change["current"]

    old = lock("old")
    etag = gateway.call("GET caches/locks/keys/lock").headers["etag"]
    d.run("cache", "rm", "locks", "--yes")
    new = lock("new")
    d.refused(f"the version is {new}", "cache", "put", "locks", "lock", "old", f"--if-version={old}")
    d.refused(f"the version is {new}", "cache", "delete", "locks", "lock", f"--if-version={old}")
    writer = d.token("writer", "cache.write:cache:main/default/locks")
    for method in "PUT", "DELETE":
        assert gateway.call(f"{method} caches/locks/keys/lock", None, writer, if_match=etag).status == 412

    assert old == 0 < new < 2**53
    d.run("cache", "create", "locks")
    assert d.json("cache", "get", "locks", "lock") == {"key": "lock", "value": "new", "version": new}
    assert d.json("cache", "keys", "locks")["version"] == new
    assert [watch(start) for start in ("current", 0, new, 1)] == [(new, True), (new, False), (new, False), (new, True)]
    assert d.json("cache", "put", "locks", "lock", "newer", f"--if-version={new}")["version"] == new + 1
    etag = gateway.call("GET caches/locks/keys/lock").headers["etag"]
    gateway.ok("DELETE caches/locks/keys/lock", None, writer, if_match=etag)


def test_a_kafka_login_needs_a_namespace_that_exists(d):
    def response(namespace):
        with dial(d.kafka_addr) as connection:
            return log_in(connection, f"main/{namespace}", token)

    token = d.admin_token("felix-broker")
    refusal = response("defualt")
    assert refusal[:2] == struct.pack(">h", 58) and b"namespace does not exist" in refusal
    d.run("namespace", "create", "empty")
    assert response("empty")[:2] == b"\0\0"


def test_a_role_cannot_be_assigned_to_a_role(d):
    d.refused("roles do not nest", "rbac", "grouping", "add", "role:a", "role:b")
    assert "role:a" not in d.out("rbac", "grouping", "ls")
