"""The console's views, in Chromium against `felix dev --gateway`.

With FELIX_SCREENSHOTS set to a directory, it saves each view there.
"""

import os
import pathlib
import re
import shutil
import signal
import subprocess
import types

import pytest
from playwright.sync_api import expect

from support.needs import need
from support.processes import ReadyFile, end, program, start
from support.viewers import WAIT_S, Console, chromium
from support.waiting import in_time, until

MARKUP = '<img src=x onerror="alert(1)">'
GROUP = f"{MARKUP}/?#%+&"


@pytest.fixture(scope="module")
def dev(tmp_path_factory):
    home = tmp_path_factory.mktemp("console")
    env = {"HOME": str(home), "XDG_CONFIG_HOME": ""}
    command = [program("felix"), "dev", "--port=0", "--gateway"]
    process = start([*command, "--set=spin_us=0"], home / "log", env=env, cwd=home, stdout=subprocess.PIPE, text=True)

    def run(*arguments, stdin=""):
        return subprocess.check_output([program("felix"), *arguments], input=stdin, env=env, text=True).strip()

    try:
        welcome = in_time(lambda: "".join(iter(process.stdout.readline, "Press Ctrl-C to stop.\n")), WAIT_S)
        file = ReadyFile(home / "felix-data/run/dev.json")
        ready = file.wait(process, home / "log")
        run("stream", "create", "jobs", "--durable", "--retention-age=7d")
        run("pub", "jobs", f"--key={MARKUP}", "--header=<img src>=\u202eevil", stdin=f"{MARKUP}\n")
        run("pub", "jobs", stdin="".join(f"job {number}\n" for number in range(1, 50)))
        run("group", "create", "jobs", GROUP, "--max-attempts=1")
        run("group", "poll", "jobs", GROUP, "--max=1")
        run("group", "nack", "jobs", GROUP, "0/0", f"--reason={MARKUP}")
        run("group", "poll", "jobs", GROUP, "--max=1", "--ack", "--count=1")
        token, broker = (
            pathlib.Path(ready[name]).read_text().strip() for name in ["controlplane_token_file", "token_file"]
        )
        plain = ready["gateway_url"].replace("https", "http")
        yield types.SimpleNamespace(**locals())
    finally:
        status = end(process)
        shutil.rmtree(home)
    assert status == 0


@pytest.fixture(scope="module")
def browser():
    with chromium() as browser:
        yield browser


def console_of(dev, browser, fragment):
    return Console(browser, dev.ready["controlplane_url"], fragment, dev.plain, viewport={"width": 1400, "height": 900})


def capture(console, name):
    assert console.page.locator("main img").count() == 0
    if directory := os.environ.get("FELIX_SCREENSHOTS"):
        console.page.screenshot(path=f"{directory}/{name}.png", full_page=True)


def test_the_printed_curl_works_and_a_killed_gateway_returns(dev):
    os.kill(pid := dev.ready["pids"]["gateway"], signal.SIGKILL)
    until(
        "the gateway restarts", lambda: dev.file.wait(dev.process, dev.home / "log")["pids"]["gateway"] != pid, WAIT_S
    )
    need("curl")
    curl = re.search(r"^  (curl .*?)\n\n", dev.welcome, re.M | re.S)[1]
    subprocess.run(curl, shell=True, check=True, env={"no_proxy": "*"}, capture_output=True)
    assert dev.run("sub", "orders", "--from=earliest", "--until-end") == "hello"


def test_a_stream_its_records_and_its_groups_open_and_survive_a_reload(dev, browser):
    with console_of(dev, browser, f"#token={dev.token}&broker_token={dev.broker}") as console:
        page = console.page
        page.get_by_role("link", name="jobs", exact=True).click()
        console.shows("#settings", "7 d")
        console.shows("#records", "job 49")
        page.get_by_label("From").fill("1h")
        page.get_by_role("button", name="Show").click()
        cells = [re.compile(r"20\d\d-"), MARKUP, r"<img src>: \u{202e}evil", MARKUP]
        expect(console.row("records", MARKUP)).to_have_text(cells)
        expect(page.locator("figure path").first).to_have_attribute("d", re.compile("^M"))
        capture(console, "stream")
        page.get_by_role("link", name="Next page").click()
        console.shows("#records", "job 39")
        page.reload()
        expect(page.locator("#records tbody th").first).to_have_text("0/20")
        page.get_by_label("From").fill("soon")
        page.get_by_role("button", name="Show").click()
        console.shows("main", "`soon` is not a time")
        page.get_by_role("link", name=GROUP).click()
        page.reload()
        age = re.compile(r"\d+ (s|min)")
        expect(page.locator("#group-shards td")).to_have_text(["48", "48", age, "0", "0", "1", "0"])
        expect(console.row("records", MARKUP)).to_have_text([*cells, "1", re.compile(r"20\d\d-"), MARKUP])
        capture(console, "group")


def test_brokers_members_and_events_open(dev, browser):
    with console_of(dev, browser, f"#token={dev.token}") as console:
        page = console.page
        console.shows("#summary", "1 of 1")
        capture(console, "overview")
        page.locator("#brokers a").click()
        console.shows("#cores", "core 0")
        console.shows("#volumes", "felix-data")
        capture(console, "broker")
        page.get_by_role("link", name="Control plane").click()
        console.shows("#members", "active")
        capture(console, "members")
        for state in "on", "off":
            dev.run("placement", "auto-balance", state)
        page.get_by_role("link", name="Events").click()
        expect(page.locator("#events tbody tr").first).to_contain_text("turned off")
        capture(console, "events")
        for route in "/streams/demo/default/absent", f"/brokers/{MARKUP}", "/%zz", "//":
            page.goto(f"{console.url}/ui#{route}")
            console.shows("#data", "Not available")


def test_records_need_a_credential_of_the_streams_own_tenant(dev, browser):
    permissions = [
        "--permission=stream.manage:stream:demo/*/*",
        "--permission=stream.read:stream:demo/default/jobs",
    ]
    with console_of(dev, browser, "#/streams/demo/default/jobs") as console:
        console.sign_in(dev.token)
        console.page.get_by_label("Broker token").fill(dev.broker[:-4])
        console.page.get_by_role("button", name="Use token").click()
        console.shows("main", "The gateway rejected the token")
        console.page.get_by_label("Broker token").fill(dev.broker)
        console.page.get_by_role("button", name="Use token").click()
        console.shows("#records", "job 49")
        console.page.get_by_role("button", name="Sign out").click()
        console.sign_in(dev.run("key", "create", "viewer", *permissions), "demo")
        console.shows("#records", "job 49")
        console.page.goto(f"{console.url}/ui#/streams/demo/default/orders")
        expect(console.page.locator("main p.critical")).to_be_visible()
