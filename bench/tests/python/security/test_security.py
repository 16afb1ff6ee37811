"""Service keys, the limits of administrators, revocation, signing keys, the audit log and quotas."""

import subprocess
import time
from pathlib import Path

import jwt
import pytest

from support.cluster import Cluster, granting
from support.secured import PUBLISH, SUBSCRIBE, claims, cuts_off, delivers, subscribed
from support.waiting import until

TENANT_ADMIN = "tenant.manage:tenant:main"


@pytest.fixture(scope="module")
def d(make_folder):
    with Cluster(make_folder("security")) as d:
        yield d


@pytest.fixture(scope="module")
def orders(d):
    return d.stream()


def tenant(d, name):
    """Creates a tenant, and returns the flags of its administrator."""
    d.run("tenant", "create", name)
    flags = [f"--tenant={name}"]
    flags.append(d.key("boss", f"tenant.manage:tenant:{name}", flags=flags))
    d.run("namespace", "create", "default", *flags)
    return flags


def test_a_service_key_has_only_its_permissions_and_can_be_deleted(d, orders):
    key = d.json("key", "create", "shop", *granting(PUBLISH))
    as_shop = f"--credential-file={d.file(key['key'])}"
    d.run("pub", orders, as_shop, stdin="yes\n")
    d.refused("stream.subscribe", "sub", orders, as_shop)
    d.refused("tenant.manage", "key", "ls", as_shop)
    listed = d.out("key", "ls", "--output=json")
    assert key["id"] in listed and key["key"].split(".")[1] not in listed
    assert (d.refresh(key["id"] + ".wrong")[0], d.refresh(key["key"])[0]) == (403, 200)
    d.run("key", "rm", key["id"], "--yes")
    assert d.refresh(key["key"])[0] == 403


def test_a_service_key_expires_with_its_tokens(d):
    key = d.json("key", "create", "brief", *granting(PUBLISH), "--ttl=2s")

    def has_expired():
        status, issued = d.refresh(key["key"])
        assert status == 403 or claims(issued["felix_token"])["exp"] <= key["expires_at"] + 1
        return status == 403

    until("the key expires", has_expired)


def test_a_tenants_administrator_cannot_hand_out_more_than_they_have(d):
    boss = d.key("boss", TENANT_ADMIN)
    for create in ["token", "create"], ["key", "create", "mine"]:
        d.run(*create, *granting(PUBLISH), boss)
        for more in "tenant.manage:cluster:*", "node.manage:node:broker-1", "rbac.policy.manage:tenant:main":
            d.refused(more.split(":")[0], *create, *granting(more), boss)
        d.refused("tenant", *create, *granting("stream.publish:stream:other/*/*"), boss)
        d.refused("tenant.manage", *create, *granting(PUBLISH), d.key("shop", PUBLISH))
    # The operator's own key lives in this tenant.
    for command in [
        ["idp", "add", "https://login.example", "--audience=felix"],
        ["token", "revoke", "admin", "--yes"],
        ["signing-key", "stage"],
        ["node", "invite", "mine"],
        ["cluster", "backup", "stolen.json"],
        ["cluster", "ca", "rotate"],
        ["tenant", "quota", "--streams=unlimited"],
    ]:
        d.refused("cluster:*", *command, boss)


def test_an_administrator_of_one_tenant_cannot_reach_another(d):
    tenant(d, "north")
    token = d.out("token", "refresh", "--audience=controlplane", *tenant(d, "south"))
    body = {"principal": "spy", "permissions": ["tenant.manage:tenant:north"]}
    for path in "tokens", "service-keys":
        assert d.http("POST", f"/v1/tenants/north/{path}", body, token)[0] == 403
    for path in "service-keys", "signing-keys", "idp-issuers", "quota", "rbac/policies", "namespaces":
        assert d.http("GET", f"/v1/tenants/north/{path}", token=token)[0] in (401, 403), path
    assert "north" not in str(d.http("GET", "/v1/audit", token=token))


def test_rbac_changes_stay_inside_the_callers_scope(d):
    actions = "rbac.view", "rbac.policy.manage", "rbac.assignment.manage"
    lead = d.key("lead", *(f"{action}:namespace:main/team" for action in actions))
    d.run("rbac", "policy", "add", "role:root", "cluster:*", "tenant.manage")
    d.run("rbac", "policy", "add", "role:team", "stream:main/team/*", "stream.publish", lead)
    d.run("rbac", "grouping", "add", "lead", "role:team", lead)
    for rule in ["stream:main/*/*", "stream.publish"], ["tenant:main", "tenant.manage"], ["cluster:*", "node.view"]:
        d.refused("rbac.policy.manage", "rbac", "policy", "add", "role:team", *rule, lead)
    d.refused("rbac.policy.manage", "rbac", "policy", "rm", "role:root", "cluster:*", "tenant.manage", lead)
    for role in "role:root", "role:still-empty":
        d.refused("rbac.assignment.manage", "rbac", "grouping", "add", "lead", role, lead)
    assert "role:root" not in d.out("rbac", "policy", "ls", lead)


def test_a_provider_on_a_private_address_needs_the_operators_consent(d):
    d.refused("oidc_allow_private_addresses", "idp", "add", d.url, "--audience=felix")


def test_an_issuer_cannot_be_named_so_that_it_owns_anothers_users(d):
    for issuer in "https://login.example/|auth0", "https://login.example/#staff":
        d.refused("must not contain", "idp", "add", issuer, "--audience=felix")


def test_a_recreated_tenant_inherits_no_credentials(d):
    key = Path(tenant(d, "gone")[1].partition("=")[2]).read_text()
    d.run("tenant", "rm", "gone", "--yes")
    d.run("tenant", "create", "gone")
    assert d.http("POST", "/v1/tenants/gone/token/refresh", {"refresh_token": key})[0] == 403


def test_revocation_ends_open_connections_of_that_principal_only(d, orders):
    with subscribed(d, orders) as bystander:
        cuts_off(d, d.stream(), f"--token={d.token('thief', SUBSCRIBE)}", "token", "revoke", "thief", "--allow-unknown")
        delivers(d, orders, bystander)
    key = d.out("key", "create", "thief", *granting(SUBSCRIBE))
    assert d.json("token", "revoke", "thief", "--yes") == {"revoked": 1} and d.refresh(key)[0] == 403
    with subscribed(d, orders, d.key("thief", SUBSCRIBE)):
        d.refused("lock you out", "token", "revoke", "admin", "--yes")


def test_a_revocation_outlives_both_servers(d, orders):
    token = f"--token={d.token('leaver', SUBSCRIBE)}"
    # The control plane cannot tell this principal from a misspelt one, but voids its token.
    assert d.run("token", "revoke", "leaver", "--yes", check=False).returncode == 5
    for server in d.servers:
        server.stop()
        server.start()
    d.refused("authentication", "sub", orders, token)
    d.run("pub", orders, stdin="others work\n")


def test_signing_keys_rotate_under_a_running_client(d, orders):
    old, token = d.json("signing-key", "ls")["current"], f"--token={d.token('fixed', SUBSCRIBE)}"
    with subscribed(d, orders, d.key("app", SUBSCRIBE)) as renewing:
        new = d.out("signing-key", "stage")
        d.refused("activate another", "signing-key", "retire", old, "--yes")
        until("the broker has the key", lambda: d.works("signing-key", "activate", new))
        assert jwt.get_unverified_header(d.token("fresh", SUBSCRIBE))["kid"] == new
        cuts_off(d, d.stream(), token, "signing-key", "retire", old)
        delivers(d, orders, renewing)
    assert d.json("signing-key", "ls")["verify_only"] == []


def test_the_audit_log_names_who_changed_what_and_no_secret(d):
    clerk = d.key("clerk", TENANT_ADMIN)
    d.run("stream", "create", "audited", clerk)
    secret = d.out("key", "create", "helper", *granting(PUBLISH), clerk).split(".")[1]
    d.refused("node.manage", "node", "invite", "nobody", clerk)
    created, key = (entry for entry in d.json("cluster", "audit") if entry["actor"] == "main/clerk")
    assert created["action"].startswith("POST /v1/tenants/main/") and "audited" in created["object"]
    assert "service key of helper" in key["object"] and key["address"] == "127.0.0.1" and key["request_id"]
    log = d.servers[0].log.read_text()
    assert any("denied" in line and "main/clerk" in line for line in log.splitlines())
    assert secret not in log + d.out("cluster", "audit", "--output=json")


def test_quotas_limit_streams_shards_and_reserved_bytes(d):
    small = tenant(d, "small")
    d.run("tenant", "quota", "small", "--streams=2", "--shards=4", "--stored-bytes=100MiB")
    create = "stream", "create", *small
    d.refused("5 shards", *create, "a", "--memory", "--shards=5")
    d.refused("max_size_bytes", *create, "a", "--durable")
    d.refused("stored bytes", *create, "a", "--durable", "--shards=2", "--retention-bytes=51MiB")
    d.run(*create, "a", "--durable", "--shards=2", "--retention-bytes=50MiB")
    d.refused("stored bytes", "stream", "set", "a", "--retention-bytes=51MiB", *small)
    d.run("cache", "create", "b", *small)
    d.refused("3 streams", *create, "c", "--memory")
    assert d.json("tenant", "quota", *small)["used"]["stored_bytes"] == 100 << 20
    d.run("tenant", "quota", "small", "--streams=unlimited")
    d.run(*create, "c", "--memory")


def test_a_quota_does_not_lower_the_default_replication_factor(tmp_path):
    with Cluster(tmp_path) as d:
        d.run("tenant", "quota", "main", "--stored-bytes=200MB")
        early = [("stream", "create", "early", "--durable", "--retention-bytes=70MB"), ("cache", "create", "keys")]
        for command in early:
            d.run(*command)
        d.broker(name="broker-2")
        d.broker(name="broker-3")
        until("the new default", lambda: d.http("GET", "/v1/system/info")[1].get("suggested_replication_factor"))
        # Repeating a command still succeeds after the cluster has grown.
        assert [d.json(*command)["replication_factor"] for command in early] == [1, 1]
        create = "stream", "create", "late", "--durable"
        d.refused("stored bytes", *create, "--retention-bytes=70MB")
        assert d.json(*create, "--retention-bytes=40MB")["replication_factor"] == 3


def test_the_connection_quota_refuses_new_connections_of_that_tenant(d, orders):
    few = tenant(d, "few")
    stream = d.stream(*few)

    def used():
        return d.json("tenant", "quota", "few")["used"].get("connections")

    with subscribed(d, stream, *few) as subscriber:
        d.run("tenant", "quota", "few", "--connections=1")
        until("the connection is counted", lambda: used() == 1)
        read = "sub", stream, "--from=earliest", "--count=1", *few
        until("a refusal", lambda: "connection quota" in d.run(*read, check=False).stderr)
        d.run("pub", orders, stdin="another tenant\n")
        assert subscriber.poll() is None
    until("there is room again", lambda: d.works(*read), 60)


def test_the_publish_quota_slows_a_publisher_and_loses_nothing(d):
    slow, records = tenant(d, "slow"), "".join(f"{number:0999}\n" for number in range(400))
    stream = d.stream(*slow)
    d.run("tenant", "quota", "slow", "--publish-rate=100kB")

    def is_throttled():
        began = time.monotonic()
        d.run("pub", stream, "--batch=10", *slow, stdin=records)
        runs.append(time.monotonic() - began)
        return runs[-1] > 2.5  # four seconds' worth, less a burst of one

    runs = []
    until("the quota applies", is_throttled)
    assert d.replay(stream, *slow) == "first\n" + records * len(runs)


@pytest.mark.parametrize("verb", ["pub", "commit"])
def test_new_connections_do_not_evade_the_publish_quota(d, verb):
    sly = tenant(d, verb)
    stream, record = d.stream(*sly), "x" * 100_000
    arguments = [d.file(record)] if verb == "pub" else ["entity", record]
    d.run("tenant", "quota", verb, "--publish-rate=1kB")

    def stalled():
        """Returns the publisher if its one record is not acknowledged."""
        publisher = d.spawn(verb, stream, *arguments, *sly)
        try:
            publisher.wait(2)
        except subprocess.TimeoutExpired:
            return publisher
        assert publisher.returncode == 0

    publisher = until("a publisher has to wait", stalled)
    d.run("tenant", "quota", verb, "--publish-rate=unlimited")
    assert publisher.wait(60) == 0, publisher.stderr.read()
