"""Real processes on loopback: starting, signalling and ending them, and sending them HTTP requests.

A process is always ended by its own id, and by the system when the test run dies first.
"""

import json
import os
import pathlib
import shutil
import subprocess
import urllib.error
import urllib.request

from support.waiting import until

ROOT = pathlib.Path(__file__).resolve().parents[4]
BIN_DIR = pathlib.Path(os.environ.get("FELIX_BIN_DIR") or ROOT / "target/ci")

# `make test-long` sets it, to raise the numbers of records, kills and restarts.
LONG = "FELIX_TEST_LONG" in os.environ

TENANT = "t1"
OTHER_TENANT = "t2"
NAMESPACE = "default"
ALL_RIGHTS = [f"stream.publish:stream:{TENANT}/*/*", f"stream.subscribe:stream:{TENANT}/*/*"]
CACHE_RIGHTS = [f"cache.read:cache:{TENANT}/*/*", f"cache.write:cache:{TENANT}/*/*"]
# Saves 3 s for each Kafka group. It is a variable because released brokers would reject the flag.
QUICK_GROUPS = {"FELIX_KAFKA_INITIAL_REBALANCE_DELAY_MS": "0"}

# A `preexec_fn` would make Python fork instead of vfork, which is slow in a process of this size.
_DIE_WITH_PARENT = [shutil.which("setpriv"), "--pdeathsig=KILL"]


def program(name):
    path = BIN_DIR / name
    assert path.exists(), f"{path} is missing: build the binaries first (FELIX_BIN_DIR says where they are)"
    return str(path)


def start(arguments, log, **more):
    """A child process, its standard error in the file `log`. It lives no longer than the thread that starts it."""
    environment = {k: v for k, v in os.environ.items() if not k.startswith(("FELIX_", "OTEL_"))}
    environment.update(more.pop("env", {}))
    with open(log, "ab") as errors:
        return subprocess.Popen(
            [*_DIE_WITH_PARENT, *arguments],
            env=environment,
            stdin=more.pop("stdin", subprocess.DEVNULL),
            stdout=more.pop("stdout", subprocess.DEVNULL),
            stderr=more.pop("stderr", errors),
            **more,
        )


def end(process, within=15.0):
    """SIGTERM, and SIGKILL when that does not end it in time; the status."""
    if process.poll() is None:
        process.terminate()
        try:
            process.wait(within)
        except subprocess.TimeoutExpired:
            process.kill()
            process.wait(within)
    return process.returncode


def http(method, url, body=None, headers=None, tls=None):
    """(status, document or None)."""
    request = urllib.request.Request(
        url,
        method=method,
        data=None if body is None else json.dumps(body).encode(),
        headers={"content-type": "application/json", **(headers or {})},
    )
    try:
        with urllib.request.urlopen(request, timeout=60, context=tls) as answer:
            status, text = answer.status, answer.read()
    except urllib.error.HTTPError as refusal:
        status, text = refusal.code, refusal.read()
    return status, json.loads(text) if text else None


def scrape(url):
    """The text of the metrics at a server's `metrics_url`."""
    with urllib.request.urlopen(url.rstrip("/") + "/metrics", timeout=60) as response:
        return response.read().decode()


def series(url, prefix):
    """The values of the metrics at a server's `metrics_url` whose lines start with `prefix`."""
    return [float(line.rpartition(" ")[2]) for line in scrape(url).splitlines() if line.startswith(prefix)]


def stream_definition(name, shards=1, durable=False, retention_bytes=None):
    return {
        "stream": name,
        "kind": "Stream",
        "shards": shards,
        "retention": {} if retention_bytes is None else {"max_size_bytes": retention_bytes},
        "replication_factor": 1,
        "consistency": "Leader",
        "delivery": "AtLeastOnce",
        "durable": durable,
    }


class ReadyFile:
    def __init__(self, path):
        self.path = pathlib.Path(path)

    def wait(self, process, log):
        def look():
            status = process.poll()
            assert status is None, f"ended with {status} before it was ready: {pathlib.Path(log).read_text()}"
            return self.path.exists() and json.loads(self.path.read_text())

        return until(f"{self.path} is there", look, within=60)


class Server:
    """One process that writes a ready file. It can be restarted."""

    def __init__(self, directory, name, arguments, env=()):
        self.directory, self.env, self.process = directory, dict(env), None
        self.arguments, self.log, self.ready_file = arguments, directory / f"{name}.log", directory / f"{name}.json"

    def spawn(self, **options):
        self.ready_file.unlink(missing_ok=True)
        self.process = start([*self.arguments, f"--ready-file={self.ready_file}"], self.log, env=self.env, **options)
        return self

    def wait(self):
        self.ready = ReadyFile(self.ready_file).wait(self.process, self.log)
        return self

    def start(self):
        return self.spawn().wait()

    def kill(self):
        if self.process:
            self.process.kill()
            self.process.wait()

    def stop(self):
        return end(self.process)
