"""Signing in with a real OpenID Connect provider: exchange, RBAC, refresh and delegation."""

import http.server
import json
import re
import subprocess
import threading
import urllib.parse
import urllib.request
from pathlib import Path

import pytest
from cryptography.hazmat.primitives.asymmetric import rsa
from jwt.algorithms import RSAAlgorithm

from support.cluster import Cluster, granting
from support.gateways import Gateway
from support.needs import find_tool, missing
from support.ports import free_block
from support.processes import end, start
from support.secured import PUBLISH, SUBSCRIBE, claims, cuts_off
from support.waiting import in_time, until

EXCHANGE = "token", "exchange"


class Provider:
    """npm's oidc-provider. It has new signing keys after every start."""

    def __init__(self, directory):
        self.directory, self.port = directory, free_block(1)
        self.issuer = f"http://127.0.0.1:{self.port}"

    def __enter__(self):
        key = RSAAlgorithm.to_jwk(rsa.generate_private_key(65537, 2048), as_dict=True)
        del key["key_ops"]
        keys, log = self.directory / f"{self.port}.json", self.directory / f"{self.port}.log"
        keys.write_text(json.dumps({"keys": [key]}))
        script = Path(__file__).parents[1] / "oidc/provider.mjs"
        if not (script.parent / "node_modules").exists():
            missing("the npm package oidc-provider", "run `apt-get install npm`, and then `.ci/tools`")
        self.process = start([find_tool("node"), script, str(self.port), keys], log, stdout=subprocess.PIPE)
        assert in_time(lambda: b"ready\n" in self.process.stdout, 60), log.read_text()
        return self

    def __exit__(self, *_):
        end(self.process)

    def sign_in(self, user, client="felix"):
        """Goes through the authorization code flow as a browser would, and returns the ID token."""
        browser = urllib.request.build_opener(urllib.request.ProxyHandler({}), urllib.request.HTTPCookieProcessor())

        def post(url, **form):
            return browser.open(url, urllib.parse.urlencode(form).encode(), 20)

        app = {"client_id": client, "redirect_uri": f"{self.issuer}/done"}
        query = urllib.parse.urlencode({"response_type": "code", "scope": "openid", **app})
        page = browser.open(f"{self.issuer}/auth?{query}", timeout=20)
        page = post(page.url, prompt="login", login=user, password="any")
        with pytest.raises(urllib.error.HTTPError) as nobody_serves_done:
            post(page.url, prompt="consent")
        code = re.search("code=([^&]+)", nobody_serves_done.value.url)[1]
        issued = post(f"{self.issuer}/token", grant_type="authorization_code", code=code, client_secret="secret", **app)
        return json.load(issued)["id_token"]


def trust(d, provider):
    d.run("idp", "add", provider.issuer, "--audience=felix", "--groups-claim=groups")
    for role in "writer", "reader":
        d.run("rbac", "grouping", "add", f"group:{provider.issuer}#{role}s", f"role:{role}")


@pytest.fixture(scope="module")
def d(make_folder):
    with Cluster(make_folder("oidc"), ctrl_flags=["--oidc-allow-private-addresses"]) as d:
        d.run("rbac", "policy", "add", "role:writer", "stream:main/default/*", "stream.publish")
        d.run("rbac", "policy", "add", "role:reader", "stream:main/default/*", "stream.subscribe")
        yield d


@pytest.fixture(scope="module")
def idp(d):
    with Provider(d.directory) as provider:
        trust(d, provider)
        yield provider


def test_a_user_gets_the_permissions_of_their_groups(d, idp):
    stream, reader = d.stream(), d.out(*EXCHANGE, stdin=idp.sign_in("ann+readers"))
    assert d.out("sub", stream, "--from=earliest", "--count=1", f"--token={reader}") == "first"
    d.refused("stream.publish", "pub", stream, f"--token={reader}", stdin="no\n")
    assert claims(d.out(*EXCHANGE, stdin=idp.sign_in("bob+readers+writers")))["perms"] == [PUBLISH, SUBSCRIBE]
    assert idp.issuer in d.out("idp", "ls") and "role:reader" in d.out("rbac", "grouping", "ls")


def test_a_user_without_a_policy_learns_which_principal_needs_one(d, idp):
    id_token = idp.sign_in("newcomer")
    principal = re.search("principal (\\w+)", d.run(*EXCHANGE, stdin=id_token, check=False).stderr)[1]
    d.run("rbac", "grouping", "add", principal, "role:reader")
    assert claims(d.out(*EXCHANGE, stdin=id_token))["sub"] == principal


def test_an_exchange_narrows_and_never_widens(d, idp):
    id_token, one = idp.sign_in("cat+readers"), "stream.subscribe:stream:main/default/one"
    assert claims(d.out(*EXCHANGE, *granting(one, PUBLISH), stdin=id_token))["perms"] == [one]
    wider = granting("stream.subscribe:stream:main/*/*")
    assert claims(d.out(*EXCHANGE, *wider, stdin=id_token))["perms"] == [SUBSCRIBE]
    d.refused("no policy", *EXCHANGE, *granting(PUBLISH), stdin=id_token)


def test_tokens_for_another_audience_tenant_or_user_are_rejected(d, idp):
    d.refused("Audience", *EXCHANGE, stdin=idp.sign_in("dan+readers", client="another-app"))
    mine, theirs = idp.sign_in("dan+readers"), idp.sign_in("eve+writers")
    d.refused("Signature", *EXCHANGE, stdin=theirs.rsplit(".", 1)[0] + "." + mine.rsplit(".", 1)[1])
    d.run("tenant", "create", "other")
    d.refused("does not trust", *EXCHANGE, "--tenant=other", stdin=mine)


def test_a_context_signs_in_and_keeps_refreshing(d, idp):
    stream = d.stream()
    target = [f"--controlplane-url={d.url}", f"--brokers={d.servers[1].ready['broker_addr']}", "--tenant=main"]
    trusted = [f"--ca-file={d.files}/ca.pem", f"--controlplane-ca-file={d.files}/controlplane-ca.pem"]
    d.run("context", "add", "fay", *target, *trusted, "--id-token-file=-", stdin=idp.sign_in("fay+writers"))
    d.run("pub", stream, "--context=fay", stdin="yes\n")
    d.refused("stream.manage", "stream", "create", "mine", "--context=fay")
    d.run("context", "use", "main")


def test_a_replayed_refresh_token_ends_its_chain(d, idp):
    first = d.json(*EXCHANGE, stdin=idp.sign_in("gus+readers"))["refresh_token"]
    second = d.refresh(first)[1]["refresh_token"]
    issued = d.refresh(second)[1]
    third, read = issued["refresh_token"], ["sub", d.stream(), "--from=earliest", "--count=1"]
    read.append(f"--token-file={d.file(issued['felix_token'])}")
    assert len({first, second, third}) == 3 and d.works(*read)
    assert (d.refresh(first)[0], d.refresh(third)[0]) == (403, 403)
    assert "refresh_token_reused" in d.out("cluster", "events")
    until("the chain's last token is void", lambda: not d.works(*read))


def test_a_gateway_takes_a_users_token_and_does_not_spend_their_refresh_token(d, idp):
    issued = d.json(*EXCHANGE, stdin=idp.sign_in("gil+readers"))
    gateway, path = Gateway(d), f"streams/{d.stream()}/records"
    assert gateway.ok(f"GET {path}", None, issued["felix_token"])["records"][0]["payload"] == "first"
    assert gateway.call(f"GET {path}", None, issued["refresh_token"]).status == 401
    assert gateway.stop() == 0 and d.refresh(issued["refresh_token"])[0] == 200


def test_a_refresh_whose_response_was_lost_can_be_retried(d, idp):
    first = d.json(*EXCHANGE, stdin=idp.sign_in("hal+readers"))["refresh_token"]
    lost, retried = (d.refresh(first)[1]["refresh_token"] for _ in range(2))
    assert (d.refresh(retried)[0], d.refresh(lost)[0]) == (200, 403)


def test_a_refresh_applies_the_current_policies(d, idp):
    saved, rule = d.file(""), [f"group:{idp.issuer}#temps", "cache:main/default/*", "cache.read"]
    d.run("rbac", "policy", "add", *rule)
    old = d.out(*EXCHANGE, f"--save={saved}", stdin=idp.sign_in("ida+readers+temps"))
    assert len(claims(old)["perms"]) == 2
    bystander, read = d.out(*EXCHANGE, stdin=idp.sign_in("ivo+readers")), ["sub", d.stream(), "--until-end"]
    d.run("rbac", "policy", "rm", *rule)
    until("the token with the permission is void", lambda: not d.works(*read, f"--token={old}"))
    d.run(*read, f"--token={bystander}")
    spent = saved.read_text()
    assert claims(d.out("token", "refresh", f"--credential-file={saved}"))["perms"] == [SUBSCRIBE]
    assert saved.read_text() != spent
    d.run(*read, f"--credential-file={saved}")
    assert d.refresh(saved.read_text(), audience="felix-controlplane")[0] == 400


def test_removing_a_role_or_a_provider_ends_its_users_access(d, idp):
    def token(user):
        return d.json(*EXCHANGE, "--audience=controlplane", stdin=idp.sign_in(user))

    def status(issued):
        return d.http("GET", "/v1/nodes", token=issued["felix_token"])[0]

    assignment = [f"group:{idp.issuer}#guests", "role:viewer"]
    d.run("rbac", "policy", "add", "role:viewer", "cluster:*", "node.view")
    d.run("rbac", "grouping", "add", *assignment)
    issued = token("max+guests")
    assert status(issued) == 200
    d.run("rbac", "grouping", "rm", *assignment)
    d.run("rbac", "grouping", "add", *assignment)
    assert status(issued) == 401
    issued = token("max+guests")
    assert status(issued) == 200
    d.run("idp", "rm", idp.issuer, "--yes")
    d.run("idp", "add", idp.issuer, "--audience=felix", "--groups-claim=groups")
    assert (status(issued), d.refresh(issued["refresh_token"])[0], status(token("max+guests"))) == (401, 403, 200)


def test_a_revoked_user_must_sign_in_again(d, idp):
    id_token = idp.sign_in("joe+readers")
    issued = d.json(*EXCHANGE, stdin=id_token)
    d.run("token", "revoke", claims(issued["felix_token"])["sub"], "--yes")
    assert d.refresh(issued["refresh_token"])[0] == 403
    d.refused("sign in again", *EXCHANGE, stdin=id_token)
    until("a new sign-in works", lambda: d.works(*EXCHANGE, stdin=idp.sign_in("joe+readers")))


def test_only_the_named_gateway_can_delegate_and_only_once(d, idp):
    gateway, rival = (d.key(name, "token.delegate:tenant:main") for name in ["gateway", "rival"])
    actor = d.file(d.out("token", "refresh", "--audience=controlplane", gateway))
    id_token, stream = idp.sign_in("kim+readers+writers"), d.stream()
    user = d.out(*EXCHANGE, f"--actor-token-file={actor}", stdin=id_token)
    delegated = d.out("token", "delegate", gateway, *granting(SUBSCRIBE), stdin=user)
    expected = {"sub": claims(user)["sub"], "act": {"sub": "gateway"}, "perms": [SUBSCRIBE]}
    assert expected.items() <= claims(delegated).items() and claims(delegated)["exp"] <= claims(user)["exp"] + 1
    for caller, token in [(rival, user), (gateway, delegated), (gateway, d.out(*EXCHANGE, stdin=id_token))]:
        d.refused("may_act", "token", "delegate", caller, stdin=token)
    d.refused("token.delegate", "token", "delegate", d.key("gateway", SUBSCRIBE), stdin=user)
    second = d.json("key", "create", "gateway", *granting("token.delegate:tenant:main"))
    by_second = d.out("token", "delegate", f"--credential-file={d.file(second['key'])}", stdin=user)
    d.run("key", "rm", second["id"], "--yes")
    until("the key's token is void", lambda: not d.works("sub", stream, "--until-end", f"--token={by_second}"))
    cuts_off(d, stream, f"--token={delegated}", "token", "revoke", "gateway")


def test_sign_in_survives_a_providers_outage_and_key_rotation(d):
    with Provider(d.directory) as provider:
        old = provider.sign_in("lea+readers")
        d.refused("does not trust", *EXCHANGE, stdin=old)
        trust(d, provider)
        chain = d.json(*EXCHANGE, stdin=old)["refresh_token"]
    with provider:
        new = provider.sign_in("lea+readers")
    # The provider is down. Felix has the old key, but not the new one.
    until("the outage is reported", lambda: "cannot get" in d.run(*EXCHANGE, stdin=new, check=False).stderr)
    d.run(*EXCHANGE, stdin=old)
    chain = d.refresh(chain)[1]["refresh_token"]
    with provider:
        newest = provider.sign_in("lea+readers")
        until("the new key is fetched", lambda: d.works(*EXCHANGE, stdin=newest))
    d.refused("unknown signing key", *EXCHANGE, stdin=old)
    d.run("idp", "rm", provider.issuer, "--yes")
    assert d.refresh(chain)[0] == 403


def test_an_id_token_serves_as_a_credential_file(d, idp):
    stream, file = d.stream(), d.directory / "id.token"
    file.write_text(token := idp.sign_in("max+readers"))
    assert d.out("sub", stream, "--from=earliest", "--count=1", f"--credential-file={file}") == "first"
    assert file.read_text() == token


@pytest.mark.parametrize("is_cluster_wide", [False, True])
def test_keys_are_fetched_through_the_proxy_and_with_a_user_agent(tmp_path, idp, is_cluster_wide):
    agents = []

    class Proxy(http.server.BaseHTTPRequestHandler):
        def do_GET(self):
            assert self.path.startswith(idp.issuer)
            agents.append(self.headers["user-agent"])
            self.send_response(200)
            self.end_headers()
            self.wfile.write(urllib.request.build_opener(urllib.request.ProxyHandler({})).open(self.path).read())

    with http.server.HTTPServer(("127.0.0.1", 0), Proxy) as proxy, Cluster(tmp_path, instances=0) as own:
        threading.Thread(target=proxy.serve_forever, daemon=True).start()
        url = f"http://127.0.0.1:{proxy.server_port}"
        if is_cluster_wide:
            own.ctrl()
            own.run("cluster", "set", "oidc_allow_private_addresses=true", f"oidc_proxy={url}")
        else:
            own.ctrl("--oidc-allow-private-addresses", f"--oidc-proxy={url}")
        own.run("rbac", "policy", "add", "role:reader", "stream:main/default/*", "stream.subscribe")
        trust(own, idp)
        own.run(*EXCHANGE, stdin=idp.sign_in("ann+readers"))
        proxy.shutdown()
    assert [agent.partition("/")[0] for agent in agents] == ["felix-ctrl"] * 2


def test_a_machine_that_joins_gets_the_settings_that_signing_in_needs(tmp_path):
    with Cluster(tmp_path, instances=0) as first:
        ca, proxy, gateway = first.files / "ca.pem", "http://user:secret@127.0.0.1:1", "https://127.0.0.1:2"
        first.ctrl(f"--oidc-ca={ca}", f"--oidc-proxy={proxy}", f"--gateway-url={gateway}")
        token, port, second = first.run("invite", "second").stdout, free_block(6), tmp_path / "second"
        first.run("join", second, "--token-file=-", f"--port={port}", f"--broker-port={port + 3}", stdin=token)
        settings = dict(re.findall(r'^(\w+) = "(.*)"$', (second / "ctrl.toml").read_text(), re.M))
        assert (settings["oidc_proxy"], settings["gateway_url"]) == (proxy, gateway)
        assert settings["oidc_ca"] == str(second / "oidc-ca.pem")
        assert (second / "oidc-ca.pem").read_text().split() == ca.read_text().split()
