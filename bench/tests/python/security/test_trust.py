"""Certificates and keys: joining, eviction, client certificates, CA rotation and the store key."""

import base64
import json
import re
import subprocess

import pytest

from support.cluster import Cluster
from support.ports import free_block
from support.processes import program
from support.secured import PUBLISH, delivers, rotate_ca, subscribed
from support.waiting import until

pytestmark = pytest.mark.stores


@pytest.fixture
def d(tmp_path):
    with Cluster(tmp_path, instances=0) as d:
        yield d


def fails_to_start(server, why):
    assert server.spawn().process.wait(60) != 0
    assert why in server.log.read_text()


def replicated(d):
    """Starts three brokers, and returns a stream that has a replica on each."""
    for name in "broker-1", "broker-2", "broker-3":
        d.broker(name=name)
    until("replication is enabled", lambda: d.works("stream", "create", "r", "--durable", "--replication-factor=3"))
    d.run("pub", "r", stdin="first\n")
    return "r"


def test_a_join_token_admits_one_broker(d):
    d.ctrl()
    first, port = d.broker(), free_block()
    binds = [f"--{kind}-bind=127.0.0.1:{port + at}" for at, kind in enumerate(["quic", "peer", "metrics"])]
    thief = [f"--join-token-file={d.files}/broker.token", f"--data-dir={d.files}/thief", *binds]
    fails_to_start(d.server("felix-broker", "thief", *thief), "expired or used")
    first.stop()
    (d.files / "broker.token").unlink()
    first.start()
    d.stream()


def test_a_new_key_takes_a_brokers_id_only_once_it_is_down_and_for_good(d):
    d.ctrl()
    first, port = d.broker(), free_block()
    binds = [f"--{kind}-bind=127.0.0.1:{port + at}" for at, kind in enumerate(["quic", "peer", "metrics"])]
    flags = [f"--join-token-file={d.file(d.out('node', 'invite', 'broker-1'))}", f"--data-dir={d.files}/twin", *binds]
    twin = d.server("felix-broker", "twin", *flags, "--cores=0", "--pin=false", "--controlplane-url=http://127.0.0.1:1").spawn()
    until("the twin has to wait", lambda: "live with another key" in twin.log.read_text())
    d.stream()
    first.stop()
    d.run("node", "deregister", "broker-1", "--yes")
    until("the twin has the id", (d.files / "twin/identity/enrollment.json").exists)
    first.spawn()
    until("the old token is spent", lambda: "expired or used" in first.log.read_text())


def test_a_missing_catalog_does_not_become_a_new_cluster(d):
    (d.files / "ctrl").rename(d.files / "moved")
    fails_to_start(d.server("felix-ctrl", "ctrl", f"--config={d.files}/ctrl.toml"), "holds no catalog")
    assert not (d.files / "ctrl").exists()


def test_an_evicted_broker_is_cut_off_and_the_others_carry_on(d):
    d.ctrl()
    stream = replicated(d)
    leader = d.json("shard", "ls")[0]["leader"]
    evicted, other = sorted(d.servers[1:], key=lambda server: server.log.stem != leader)[:2]
    d.run("node", "evict", leader, "--yes")
    until("another leader", lambda: d.json("shard", "ls")[0]["leader"] not in (leader, None), 60)
    via = f"--brokers={other.ready['broker_addr']}"
    d.run("pub", stream, via, stdin="second\n")
    assert d.out("sub", stream, via, "--from=earliest", "--until-end") == "first\nsecond"
    assert evicted.process.wait(60) == 1 and "evicted" in evicted.log.read_text()
    d.refused("evicted", "node", "invite", leader)
    assert "node_evicted" in d.out("cluster", "events")
    assert evicted.spawn().process.wait(60) == 1


def test_a_token_works_only_with_its_principals_certificate(d):
    d.ctrl()
    d.broker("--tls-client-cert-bind-subject")
    d.run("tenant", "create", "other")
    for name, principal, tenant in ("own", "a b", "main"), ("rival", "rival", "main"), ("foreign", "a b", "other"):
        d.run("token", "certificate", principal, f"{name}.pem", f"--tenant={tenant}")
    d.run("stream", "create", "s", "--no-wait")
    publish = "pub", "s", d.key("a b", PUBLISH)
    until("the stream is served", lambda: d.works(*publish, "--client-cert-file=own.pem", stdin="yes\n"))
    d.refused("certificate", *publish, stdin="no\n")
    for name in "rival", "foreign":
        d.refused("authentication failed", *publish, f"--client-cert-file={name}.pem", stdin="no\n")


def test_a_client_ca_alone_admits_any_of_its_certificates(d):
    d.ctrl()
    d.broker(f"--tls-client-ca={d.files}/client-ca.pem")
    d.run("token", "certificate", "anybody", "anybody.pem")
    d.refused("certificate", "sub", d.stream("--client-cert-file=anybody.pem"))


def test_the_cas_rotate_under_running_brokers_and_clients(d):
    d.ctrl()
    stream = replicated(d)
    d.run("cluster", "ca", "export", "old")
    read = "sub", stream, "--from=earliest", "--count=1"
    with subscribed(d, stream) as subscriber:
        for state in "staged", "activated", "stable":
            assert rotate_ca(d) == state
            if state == "staged":
                d.refused("lock you out", "cluster", "ca", "rotate")
            d.run("cluster", "ca", "export", d.files)
            delivers(d, stream, subscriber)
    d.refused("certificate", *read, "--ca-file=old/ca.pem")
    d.refused("certificate", "node", "ls", "--controlplane-ca-file=old/controlplane-ca.pem")
    # New connections between brokers use the new CA too.
    d.servers[-1].stop()
    d.servers[-1].start()
    d.run("pub", stream, stdin="last\n")
    until("the cluster is healthy", lambda: d.works("cluster", "health"), 60)


@pytest.mark.long
def test_a_ca_rotation_voids_old_client_certificates(d):
    d.ctrl()
    d.broker("--tls-client-cert-bind-subject")
    d.run("token", "certificate", "admin", "old.pem")
    read = "sub", d.stream("--client-cert-file=old.pem"), "--from=earliest", "--count=1"
    for _ in range(3):
        d.run(*read, "--client-cert-file=old.pem")
        rotate_ca(d)
        d.run("cluster", "ca", "export", d.files)
    d.run("token", "certificate", "admin", "new.pem")
    until("the old certificate is rejected", lambda: not d.works(*read, "--client-cert-file=old.pem"))
    d.run(*read, "--client-cert-file=new.pem")


@pytest.mark.long
def test_certificates_are_renewed_before_they_expire(d):
    d.ctrl("--certificate-ttl-seconds=10")
    stream = replicated(d)
    until("four renewals", lambda: d.servers[1].log.read_text().count("renewed the certificates") > 4, 60)
    d.run("pub", stream, stdin="last\n")
    d.run("cluster", "health")


def test_private_keys_are_useless_without_the_store_key(d):
    ctrl = d.ctrl()
    d.run("signing-key", "stage")
    d.run("tenant", "create", "other")
    d.run("cluster", "backup", "backup.json")
    ctrl.stop()
    backup, admin_secret = d.directory / "backup.json", (d.files / "admin.key").read_bytes().strip().split(b".")[1]
    rows = b"".join(base64.b64decode(row["value"]) for row in json.loads(backup.read_text())["rows"])
    stored = b"".join(path.read_bytes() for path in (d.files / "ctrl").rglob("*") if path.is_file())
    stored += b"".join(map(base64.b64decode, re.findall(rb'"value":"([\w+/=]+)"', stored)))
    assert rows.count(b"aes256gcm:") == 7, "four CAs and three signing keys"
    for content in rows, stored:
        assert b"aes256gcm:" in content and b"PRIVATE KEY" not in content and admin_secret not in content

    config, wrong = f"--config={d.files}/ctrl.toml", f"--store-key-file={d.file('x' * 64)}"
    fails_to_start(d.server("felix-ctrl", "wrong", config, wrong), "store_key_file is not the key")
    restored = f"--data-dir={d.files}/restored"
    subprocess.run([program("felix-ctrl"), "restore", backup, restored], check=True, capture_output=True)
    keyless = d.server("felix-ctrl", "keyless", restored, "--bind=127.0.0.1:0", "--metrics-bind=127.0.0.1:0")
    fails_to_start(keyless, "set store_key_file")
    d.ctrl(restored)
    assert d.admin_token()
