"""`felix top`, the console, the dashboard and the alerts, against three brokers.

The tests run in order and share the cluster, which loses a broker and then its control plane.
"""

import json
import os
import pty
import re
import shutil
import signal
import subprocess
import threading
import urllib.parse
from http.server import BaseHTTPRequestHandler, HTTPServer

import pytest
import yaml
from playwright.sync_api import expect

from support.cluster import Cluster, granting
from support.cores import load_of
from support.monitoring import FILES, prometheus_program
from support.ports import free_block
from support.processes import end, http, program, start
from support.viewers import WAIT_S, Console, Top, chromium
from support.waiting import in_time, suspend, until

MARKUP = '<img src=x onerror="alert(1)">'
RECORDS = 12_000
VIEW = "node.view:cluster:*"


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with Cluster(tmp_path_factory.mktemp("monitored"), brokers=3, cores="0,1") as cluster:
        cluster.run("cluster", "set", f"backup_dir={tmp_path_factory.mktemp('backups')}")
        cluster.run("stream", "create", "orders", "--durable")
        cluster.run("stream", "create", "clicks", "--shards=6", "--memory")
        for stream in "orders", "clicks":
            cluster.run("pub", stream, stdin="record\n" * RECORDS)
        cluster.run("stream", "create", "local", "--durable", "--shards=3", "--replication-factor=1")
        cluster.run("group", "poll", "orders", MARKUP, "--ack", "--count=1")
        cluster.run("group", "create", "local", "idle")
        until("the groups are reported", lambda: [own["lag"] for own in load_of(cluster)["groups"]] == [RECORDS - 1, 0])
        yield cluster


@pytest.fixture(scope="module")
def browser():
    with chromium() as browser:
        yield browser


def rules():
    return [rule for group in yaml.safe_load((FILES / "alerts.yml").read_text())["groups"] for rule in group["rules"]]


@pytest.fixture(scope="module")
def query(cluster):
    """Queries a Prometheus that runs the shipped files, with the cluster's targets and without the waiting times."""
    config = yaml.safe_load((FILES / "prometheus.yml").read_text())
    config["global"] = {"scrape_interval": "1s", "evaluation_interval": "1s"}
    for job, servers in zip(config["scrape_configs"], [cluster.brokers, [cluster.plane]], strict=True):
        job["static_configs"] = [{"targets": [own.ready["metrics_url"].removeprefix("http://") for own in servers]}]
    (cluster.directory / "prometheus.yml").write_text(yaml.safe_dump(config))
    (cluster.directory / "alerts.yml").write_text(re.sub(r" +for: .*\n", "", (FILES / "alerts.yml").read_text()))
    address, log = f"127.0.0.1:{free_block(1)}", cluster.directory / "prometheus.log"
    flags = ["--config.file=prometheus.yml", "--storage.tsdb.path=tsdb", f"--web.listen-address={address}"]
    process = start([prometheus_program("prometheus"), *flags], log, cwd=cluster.directory)

    def query(expression):
        status, body = http("GET", f"http://{address}/api/v1/query?query={urllib.parse.quote(expression)}")
        assert status == 200, (expression, body)
        return body["data"]["result"]

    try:
        until("Prometheus is ready", lambda: "Server is ready" in log.read_text(), WAIT_S)
        yield query
    finally:
        end(process)


def firing(query):
    return {alert["metric"]["alertname"] for alert in query('ALERTS{alertstate="firing"}')}


def test_promtool_accepts_the_configuration_and_the_rules():
    subprocess.run([prometheus_program("promtool"), "check", "config", FILES / "prometheus.yml"], check=True)


def check_alerts(directory, series, label, time, samples):
    """Checks which alerts with this label fire at that time, given a sample of each series every minute."""
    expression = f'count by (alertname, {label}) (ALERTS{{alertstate="firing",{label}!=""}})'
    check = {"expr": expression, "eval_time": time, "exp_samples": samples}
    test = {"interval": "1m", "input_series": series, "promql_expr_test": [check]}
    (directory / "test.yml").write_text(yaml.safe_dump({"rule_files": [str(FILES / "alerts.yml")], "tests": [test]}))
    subprocess.run([prometheus_program("promtool"), "test", "rules", directory / "test.yml"], check=True)


def test_only_ready_records_fire_the_alerts_of_a_group(tmp_path):
    groups = {
        "scheduled": {"lag": 12_000, "ready": 0, "oldest_ready_age_seconds": 0},
        "abandoned": {"lag": 1, "ready": 1, "oldest_ready_age_seconds": 900},
        "flooded": {"lag": 12_000, "ready": 12_000, "oldest_ready_age_seconds": 5},
        "on-older-brokers": {"lag": 12_000},
    }
    series = [
        {"series": f'felix_group_{name}{{group="{group}"}}', "values": f"{value}x20"}
        for group, figures in groups.items()
        for name, value in figures.items()
    ]
    fired = {"abandoned": "FelixJobsWaiting", "flooded": "FelixGroupLagging", "on-older-brokers": "FelixGroupLagging"}
    samples = [{"labels": f'{{alertname="{alert}",group="{group}"}}', "value": 1} for group, alert in fired.items()]
    check_alerts(tmp_path, series, "group", "15m", samples)


def test_the_alerts_of_backups_keep_firing_through_a_failover(tmp_path):
    # Each job is a cluster, whose second instance takes over two minutes before the check.
    figures = [
        ("sound", "backup", {"backup_age_seconds": 60, "backup_overdue": 0, "store_unusable_brokers": 0}),
        ("sound", "retired", {"backup_age_seconds": 10**7, "backup_overdue": 0}),
        ("stopped", "backup", {"backup_age_seconds": 9_000, "backup_overdue": 1}),
        ("never", "backup", {"backup_age_seconds": 10**9, "backup_overdue": 0}),
        ("unmounted", "archive", {"store_unusable_brokers": 1}),
    ]
    series = [
        {"series": f'felix_{name}{{job="{job}",store="{store}",instance="{instance}"}}', "values": values.format(value)}
        for job, store, metrics in figures
        for name, value in metrics.items()
        for instance, values in [("first", "{}x67 stale"), ("second", "_x68 {}x5")]
    ]
    fired = {"stopped": "FelixBackupOverdue", "never": "FelixNoRecentBackup", "unmounted": "FelixStoreUnusable"}
    samples = [{"labels": f'{{alertname="{alert}",job="{job}"}}', "value": 1} for job, alert in fired.items()]
    check_alerts(tmp_path, series, "job", "70m", samples)


def test_every_dashboard_query_returns_a_number(cluster, query):
    dashboard = json.loads((FILES / "dashboard.json").read_text())
    variables = [re.fullmatch(r"label_values\((.*), \w+\)", own["query"]) for own in dashboard["templating"]["list"]]
    pending = [target["expr"] for panel in dashboard["panels"] for target in panel.get("targets", [])]
    pending += [variable[1] for variable in variables if variable]

    def has_number(expression):
        found = query(expression.replace("$broker", ".*").replace("$__rate_interval", "1m"))
        if any(series["value"][1] != "NaN" for series in found):
            return True
        # The latency histograms need traffic between two scrapes.
        cluster.run("pub", "local", stdin="x\n")
        return False

    for expression in pending:
        until(expression, lambda own=expression: has_number(own), WAIT_S)


def test_every_alert_has_its_series_and_lag_fires_one(query):
    for rule in rules():
        # Without its threshold, an expression returns data only if all its series exist and their labels match.
        measured = re.sub(r" (==|[<>]) [\d *.]+$", "", rule["expr"]).removeprefix("absent")
        until(measured, lambda own=measured: query(own), WAIT_S)
    until("lag fires an alert", lambda: "FelixGroupLagging" in firing(query), WAIT_S)
    outages = {"FelixTargetDown", "FelixNoActiveControlPlane", "FelixBrokerUnreachable", "FelixShardsUnavailable"}
    until("no alert reports an outage", lambda: not firing(query) & outages, WAIT_S)


def test_top_prints_a_snapshot_without_a_terminal(cluster):
    until("the cluster is healthy", lambda: cluster.out("top").startswith("healthy: 3 of 3"))
    text = cluster.out("top", "--limit=2")
    assert re.search(rf"orders/{re.escape(MARKUP)} +12.0k", text) and "(8 more; raise --limit)" in text, text
    snapshot = cluster.json("top")
    assert (snapshot["health"]["brokers"], len(snapshot["brokers"]), len(snapshot["shards"])) == (3, 3, 10)
    limited = cluster.json("top", cluster.key("owner", "stream.manage:stream:main/default/clicks"))
    assert (limited["health"], [own["stream"] for own in limited["streams"]]) == (None, ["clicks"])


@pytest.mark.parametrize("ending", ["q", "C-c", "SIGTERM"])
def test_top_follows_keys_and_restores_the_terminal(cluster, ending):
    with Top(cluster) as top:
        assert "broker-3/1" in top.shows(MARKUP)
        top.resize(40, 6)
        top.shows("CORE 1-1 of 6")
        top.tmux("send-keys", "2", "Down")
        top.shows("CORE 2-4 of 6")
        top.resize(100, 40)
        top.shows("CONNECTIONS")
        if ending == "SIGTERM":
            os.kill(top.pid(), signal.SIGTERM)
        else:
            top.tmux("send-keys", ending)
        assert "status 0" in top.shows(" icanon")
        assert top.tmux("display", "-p", "#{alternate_on} #{cursor_flag}") == "0 1\n"


def test_top_handles_a_key_that_arrives_together_with_a_resize(cluster):
    with Top(cluster) as top:
        top.shows(MARKUP)
        with top.blocked():
            top.resize(80, 24)
            top.type_unread("q")
        top.shows("status 0")


def test_top_fails_without_a_crash_when_its_terminal_closes_and_no_signal_arrives(cluster):
    ours, theirs = pty.openpty()
    terminal = dict.fromkeys(["stdin", "stdout", "stderr"], theirs)
    with subprocess.Popen([program("felix"), "top"], env=cluster.env, start_new_session=True, **terminal) as top:
        try:
            os.close(theirs)
            with open(ours, "rb", buffering=0) as screen:
                shown = bytearray()
                until("top hides the cursor", lambda: shown.extend(screen.read(4096)) or b"\x1b[?25l" in shown)
            assert top.wait(WAIT_S) == 1
        finally:
            top.kill()


def test_top_fits_hundreds_of_cores_into_any_terminal_and_escapes_names(cluster):
    document = cluster.json("top")
    first = document["brokers"][0]
    first["cores"] = [first["cores"][0] | {"core": core} for core in range(300)]
    document["groups"][0]["group"] = "\x1b[2J"

    class Canned(BaseHTTPRequestHandler):
        def do_GET(self):
            self.send_response(200)
            self.end_headers()
            self.wfile.write(json.dumps(document["health"] if "health" in self.path else document).encode())

    with HTTPServer(("127.0.0.1", 0), Canned) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        flags = [f"--controlplane-url=http://127.0.0.1:{server.server_port}", "--controlplane-token=none"]
        assert r"\u{1b}[2J" in cluster.out("top", *flags)
        with Top(cluster, *flags) as top:
            assert "of 304" in top.shows(r"\u{1b}[2J")
            for width, height in [(2, 1), (9, 2), (3, 40), (300, 3)]:
                top.resize(width, height)
                top.tmux("send-keys", *["Tab"] * 8)
            top.resize(80, 13)
            top.shows("GROUP")
            top.tmux("send-keys", "2", *["PageDown"] * 40)
            top.shows("CORE 295-304 of 304")
        server.shutdown()


def test_the_console_shows_markup_as_text_and_forgets_its_credential_at_sign_out(cluster, browser):
    with Console(browser, cluster.url, f"#token={cluster.admin}") as console:
        assert "default-src 'none'" in console.response.headers["content-security-policy"]
        console.shows("#summary", "Healthy")
        expect(console.page.locator(".cores li")).to_have_count(6)
        expect(console.row("groups", MARKUP).first).to_have_text("11,999")
        assert console.page.locator("main img").count() == 0
        assert console.page.url == f"{cluster.url}/ui"
        assert console.page.evaluate("localStorage.length + document.cookie.length") == 0
        console.page.get_by_role("link", name="orders", exact=True).click()
        console.shows("main", "This needs a gateway")
        console.page.get_by_role("button", name="Sign out").click()
        assert console.page.evaluate("sessionStorage.length") == 0
        assert "orders" not in console.page.content()


def test_the_console_follows_the_permissions_and_expiry_of_a_token(cluster, browser):
    def token(permission, *flags):
        return cluster.out("token", "create", "--audience=controlplane", *granting(permission), *flags)

    cluster.run("tenant", "create", "acme")
    key = cluster.out("key", "create", "boss", "--tenant=acme", *granting("tenant.manage:tenant:acme"))
    as_boss = ["--tenant=acme", f"--credential-file={cluster.file(key)}"]
    cluster.run("namespace", "create", "default", *as_boss)
    cluster.run("stream", "create", "invoices", "--memory", *as_boss)
    with Console(browser, cluster.url) as console:
        for secret, notice in [
            ("no token", "not a token"),
            (key, "unknown to this tenant"),
            (cluster.admin_token("felix-broker"), "not valid for the control plane"),
            (token("rbac.view:tenant:main"), "Access denied"),
        ]:
            console.sign_in(secret)
            console.shows("#notice", notice)
        console.sign_in(key, "acme")
        console.shows("#streams", "invoices")
        expect(console.page.locator("#limited")).to_be_visible()
        assert not re.search("orders|broker-./|Healthy", console.page.content())
        console.page.get_by_role("button", name="Sign out").click()
        console.sign_in(token(VIEW, "--principal=leaver"))
        console.shows("#streams", "orders")
        cluster.run("token", "revoke", "leaver", "--yes", "--allow-unknown")
        console.shows("#notice", "expired")
        assert "orders" not in console.page.content()


def test_a_killed_broker_shows_as_unreachable_and_fires_alerts(cluster, browser, query):
    with Console(browser, cluster.url, f"#token={cluster.admin}") as console, Top(cluster) as top:
        console.shows("#summary", "3 of 3")
        cluster.brokers[2].kill()
        expect(console.row("brokers", "broker-3")).to_have_text([re.compile("unreachable"), *"––––"])
        expect(console.row("streams", "local").first).to_have_text("1 of 3 unreachable")
        expect(console.row("streams", "local").nth(1)).to_contain_text("≥")
        expect(console.row("groups", "idle")).to_have_text(["unreachable", *"––––––"])
        console.shows("#findings", "broker-3")
        console.shows("#volumes", "unknown")
        until("top shows no figures", lambda: re.search(r"^broker-3 +unreachable( +-){7}$", top.screen(), re.M))
    expected = {"FelixTargetDown", "FelixBrokerUnreachable", "FelixShardsUnavailable", "FelixShardsUnderReplicated"}
    until("the alerts fire", lambda: expected <= firing(query), WAIT_S)


def test_figures_are_stale_while_the_control_plane_is_down(cluster, browser, query):
    with Console(browser, cluster.url, f"#token={cluster.admin}") as console, Top(cluster) as top:
        console.shows("#summary", "2 of 3")
        top.shows("2 of 3")
        suspend(cluster.plane.process.pid)
        console.shows("#notice", "These figures are from")
        top.shows("STALE")
        top.tmux("send-keys", "5")
        until("top handles keys while a request hangs", lambda: "BROKER" not in top.screen())
        cluster.plane.kill()
        console.shows("#notice", "unreachable")
        assert cluster.run("top", check=False).returncode == 3
        until("the alert fires", lambda: "FelixNoActiveControlPlane" in firing(query), WAIT_S)
        cluster.plane.start()
        expect(console.page.locator("#notice")).to_be_hidden()
        top.shows("broker(s) reachable")


@pytest.mark.long
def test_both_renew_their_tokens_and_the_console_works_through_a_standby(tmp_path, browser):
    with Cluster(tmp_path, catalog="raft", instances=0) as cluster:
        cluster.ctrl("--token-ttl-seconds=3")
        cluster.add(*cluster.invite())
        key = cluster.run("key", "create", "console", *granting(VIEW)).stdout.strip()
        with Top(cluster) as top, Console(browser, cluster.urls()[1]) as console:
            top.shows("reachable")
            console.sign_in(key)
            console.shows("#user", "main/console")
            with console.page.expect_response("**/token/refresh?*", timeout=WAIT_S * 1000):
                pass
            with console.page.expect_response(lambda own: own.url.endswith("/health") and own.ok):
                cluster.run("stream", "create", "later", "--memory")
            console.shows("#findings", "later")
            top.shows("later")


@pytest.mark.parametrize("on_terminal", [True, False])
def test_felix_dev_prints_a_sign_in_link_only_on_a_terminal(tmp_path, browser, on_terminal):
    ours, theirs = pty.openpty() if on_terminal else os.pipe()
    env = {"HOME": str(tmp_path), "XDG_CONFIG_HOME": "", "TERM": "xterm"}
    dev = start([program("felix"), "dev", "--port=0"], tmp_path / "log", env=env, cwd=tmp_path, stdout=theirs)
    os.close(theirs)
    with open(ours) as output:
        try:
            line = in_time(lambda: next(line for line in output if "console" in line), WAIT_S)
            url, fragment = re.search(r"(http://[\d.:]+)/ui([^\x1b\n]*)", line).groups()
            assert bool(fragment) == on_terminal
            with Console(browser, url, fragment) as console:
                console.shows("main", "events" if on_terminal else "felix token refresh")
        finally:
            end(dev)
            shutil.rmtree(tmp_path / "felix-data")
