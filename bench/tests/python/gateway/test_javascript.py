"""The JavaScript client: installed from its package in Node, and in Chromium behind nginx."""

import socket

import pytest
from playwright.sync_api import expect

from support.cluster import Cluster, granting
from support.gateways import Gateway
from support.javascript import HERE, node_env, run
from support.needs import find_tool
from support.ports import free_block
from support.processes import ROOT, end, start
from support.secured import PUBLISH
from support.viewers import WAIT_S, chromium
from support.waiting import until

MARKUP = '<img src=x onerror="alert(1)">'
NGINX = """
daemon off;
master_process off;
pid nginx.pid;
events {{}}
http {{
  access_log off;
  client_body_temp_path body; proxy_temp_path proxy;
  fastcgi_temp_path fastcgi; scgi_temp_path scgi; uwsgi_temp_path uwsgi;
  types {{ text/html html; text/javascript js; }}
  server {{
    listen 127.0.0.1:{port};
    root {root};
    location /v1/ {{ proxy_pass {gateway}; }}
  }}
}}
"""


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with Cluster(tmp_path_factory.mktemp("javascript")) as cluster:
        yield cluster


def test_the_package_has_types_and_no_dependencies(application):
    assert [path.name for path in application.glob("node_modules/[!.]*")] == ["felix-sdk"]
    tsc = HERE / "oidc/node_modules/.bin/tsc"
    run(application, tsc, "--noEmit", "--strict", "--skipDefaultLibCheck", "--module", "nodenext", "usage.ts")


@pytest.mark.slow
def test_the_client_publishes_follows_and_works(cluster, application):
    for name in "bytes", "once", "empty", "long", "failing", "last", "lost", "outage":
        cluster.run("stream", "create", name, "--durable", "--no-wait")
    cluster.run("stream", "create", "shards", "--durable", "--shards=4", "--no-wait")
    cluster.run("stream", "create", "memory", "--no-wait", "--memory")
    cluster.run("cache", "create", "c")
    cluster.run("group", "create", "last", "g", "--max-attempts=2")
    gateway = Gateway(cluster)
    env = {"FELIX_URL": gateway.url, "FELIX_KEY": gateway.secret}
    run(application, "node", "client.mjs", NODE_EXTRA_CA_CERTS=str(gateway.ca_file), **env)
    with pytest.raises(AssertionError, match="NODE_EXTRA_CA_CERTS"):
        run(application, "node", ROOT / "docs/examples/follow.mjs", "once", **env)


def test_the_client_has_workers_caches_and_helpers_for_applications(cluster, application):
    for name in "thrown", "effects", "reasons", "patience", "recreated", "gone", "helpers", "named":
        cluster.run("stream", "create", name, "--durable", "--no-wait")
    cluster.run("cache", "create", "apps", "--shards=4")
    cluster.run("group", "create", "thrown", "g", "--max-attempts=2")
    cluster.run("group", "create", "reasons", "g", "--max-attempts=1")
    cluster.run("group", "create", "recreated", "g", "--ordered")
    run(application, "node", "applications.mjs", **node_env(cluster, Gateway(cluster)))


@pytest.fixture
def proxy(cluster, tmp_path):
    """A gateway, and the URL of an nginx that serves it and the examples."""
    nginx, port = find_tool("nginx", ROOT / "target/nginx/usr/sbin"), free_block(1)
    gateway = Gateway(cluster, f"--allow-origin=http://127.0.0.1:{port}")
    (tmp_path / "nginx.conf").write_text(NGINX.format(port=port, root=ROOT / "docs/examples", gateway=gateway.url))
    process = start([nginx, "-p", tmp_path, "-c", "nginx.conf", "-e", "stderr"], tmp_path / "nginx.log")

    def listens():
        assert process.poll() is None, (tmp_path / "nginx.log").read_text()
        with socket.socket() as probe:
            return probe.connect_ex(("127.0.0.1", port)) == 0

    until("nginx listens", listens)
    yield gateway, f"http://127.0.0.1:{port}"
    end(process)


@pytest.mark.slow
def test_the_browser_example_survives_a_gateway_restart_and_an_expired_token(cluster, proxy):
    (gateway, url), said, errors, ttl = proxy, [], [], "10m"
    cluster.run("stream", "create", "chat", "--durable", "--shards=2")

    def issue(route):
        flags = ["--principal=a", f"--ttl={ttl}", *granting(PUBLISH, "stream.read:stream:main/default/chat/chat")]
        route.fulfill(body=cluster.out("token", "create", *flags))

    def say(text):
        page.get_by_label("Message").fill(text)
        page.get_by_role("button", name="Send").click()
        said.append(text)

    def publish(text):
        cluster.run("pub", "chat", "--key=chat", stdin=text)
        said.append(text)

    def response(method, status):
        return page.expect_response(lambda reply: (reply.request.method, reply.status) == (method, status))

    def join(gateway_url="/"):
        page.goto(f"{url}/chat.html")
        for label, text in ("Gateway", gateway_url), ("Stream", "chat"), ("Token", "/token"):
            page.get_by_label(label).fill(text)
        page.get_by_role("button", name="Join").click()
        expect(page.get_by_role("status")).to_have_text("Connected")

    with chromium() as browser, browser.new_page(ignore_https_errors=True) as page:
        page.set_default_timeout(WAIT_S * 1000)
        page.on("pageerror", errors.append)
        page.route("**/token", issue)
        join()
        say(MARKUP)
        expect(page.locator("li")).to_have_text(said)

        with response("GET", 502):
            assert gateway.stop() == 0
        publish("while the gateway is down")
        with response("POST", 502):
            say("typed while it is down")
        gateway.start()
        expect(page.locator("li")).to_have_text(said)

        ttl = "3s"
        join()
        with response("GET", 401):
            ttl = "10m"
        publish("after the token has expired")
        say("typed with a new token")
        expect(page.locator("li")).to_have_text(said)
        expect(page.get_by_role("status")).to_have_text("Connected")

        join(gateway.url)
        say("from another origin")
        expect(page.locator("li")).to_have_text(said)
    assert errors == []
