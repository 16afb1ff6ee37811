"""What an operator watches a cluster with: Chromium for the console, and tmux for `felix top`."""

import contextlib
import os
import pathlib
import select
import shlex
import subprocess
import termios

from playwright.sync_api import expect, sync_playwright

from support.needs import find_tool
from support.processes import end, program, start
from support.waiting import until

WAIT_S = 60
expect.set_options(timeout=WAIT_S * 1000)
# Playwright already turns off background networking. The last flag leaves Chromium no other host to contact.
FLAGS = ["--disable-gpu", "--disable-quic", "--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1"]


@contextlib.contextmanager
def chromium():
    path = find_tool("chromium")
    with sync_playwright() as playwright, playwright.chromium.launch(executable_path=path, args=FLAGS) as browser:
        yield browser


class Console(contextlib.AbstractContextManager):
    """The console in a new browser profile. On exit, checks that it ran without errors and kept to its own servers."""

    def __init__(self, browser, url, fragment="", gateway=None, **options):
        self.url, self.requests, self.errors = url, [], []
        self.servers = (f"{url}/", f"{gateway or url}/")
        self.page = browser.new_page(ignore_https_errors=True, **options)
        self.page.on("request", lambda request: self.requests.append(request.url))
        self.page.on("pageerror", self.errors.append)
        self.page.on("console", lambda line: "Failed to load" in line.text or self.errors.append(line.text))
        self.response = self.page.goto(f"{url}/ui{fragment}")

    def __exit__(self, *_):
        self.page.close()
        assert self.errors == []
        assert all(url.startswith(self.servers) and "eyJ" not in url for url in self.requests), self.requests

    def sign_in(self, secret, tenant="main"):
        self.page.get_by_label("Token or service key").fill(secret)
        self.page.get_by_label("Tenant").fill(tenant)
        self.page.get_by_role("button", name="Sign in").click()

    def shows(self, selector, text):
        expect(self.page.locator(selector)).to_contain_text(text, use_inner_text=True)

    def row(self, table, name):
        """The cells of the row that contains `name`, without its header."""
        return self.page.locator(f"#{table} tbody tr", has_text=name).locator("td")


class Top(contextlib.AbstractContextManager):
    """`felix top` on its own tmux server. When it exits, the pane shows its status and the terminal's modes."""

    def __init__(self, cluster, *flags):
        socket = cluster.directory / "tmux"
        socket.unlink(missing_ok=True)
        self._tmux = [find_tool("tmux"), "-S", socket, "-f", os.devnull]
        env = cluster.env | {"SHELL": "/bin/sh"}
        self._server = start([*self._tmux, "-D"], cluster.directory / "tmux.log", env=env)
        until("tmux listens", socket.exists)
        command = f"{shlex.join([program('felix'), 'top', *flags])}; echo status $?; stty -a; cat"
        self.tmux("new-session", "-d", "-x", "100", "-y", "40", command)

    def __exit__(self, *_):
        end(self._server)

    def tmux(self, *arguments):
        return subprocess.run([*self._tmux, *arguments], check=True, capture_output=True, text=True).stdout

    def screen(self):
        return self.tmux("capture-pane", "-p")

    def shows(self, text):
        return until(f"top shows {text}", lambda: text in (screen := self.screen()) and screen, WAIT_S)

    def pid(self):
        shell = self.tmux("display", "-p", "#{pane_pid}").strip()
        return int(pathlib.Path(f"/proc/{shell}/task/{shell}/children").read_text())

    def _tty(self):
        path = self.tmux("display", "-p", "#{pane_tty}").strip()
        return open(os.open(path, os.O_RDONLY | os.O_NOCTTY))

    @contextlib.contextmanager
    def blocked(self):
        """Suspends the terminal's output, so that the program stays in the middle of drawing a frame."""
        waiting_in = pathlib.Path(f"/proc/{self.pid()}/wchan")
        with self._tty() as tty:
            termios.tcflow(tty, termios.TCOOFF)
            until("top waits to write", lambda: waiting_in.read_text() in ("wait_woken", "n_tty_write"), WAIT_S)
            yield
            termios.tcflow(tty, termios.TCOON)

    def type_unread(self, key):
        """Waits until the key is in the input queue of a blocked program."""
        self.tmux("send-keys", key)
        with self._tty() as tty:
            assert select.select([tty], [], [], WAIT_S)[0]

    def resize(self, width, height):
        """Waits until the program's terminal has the new size, because tmux delays resizes."""
        self.tmux("resize-window", "-x", str(width), "-y", str(height))
        with self._tty() as tty:
            until("the size changes", lambda: os.get_terminal_size(tty.fileno()) == (width, height))
