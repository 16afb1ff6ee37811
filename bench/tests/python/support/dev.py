"""A running `felix dev`."""

import itertools
import json
import os
import pathlib
import shutil
import signal

import pytest

from support.client_forms import Scoped, SyncFace
from support.deployment import Deployment
from support.health_watch import RISKS
from support.processes import Server, end, http, program, series, start
from support.waiting import until

KAFKA = ["--kafka", "--token-ttl=1h"]
# Without it, an empty group waits 3 s for more members.
QUICK_KAFKA = [*KAFKA, "--set=kafka_initial_rebalance_delay_ms=0"]


class Dev(Deployment):
    """As a context manager, it must stop with status 0."""

    user = "demo/default"

    def __init__(self, directory, *options, cores="0,1"):
        super().__init__(pathlib.Path(directory))
        self.output, self._numbers = self.directory / "dev.out", itertools.count()
        self.environment = {
            "FELIX_CONTEXT_DIR": str(self.directory / "context"),
            "FELIX_BIN_DIR": os.path.dirname(program("felix")),
        }
        arguments = [program("felix"), "dev", f"--data-dir={self.directory / 'data'}", f"--cores={cores}", "--port=0"]
        arguments += ["--set=pin=false", "--set=spin_us=0", *options]
        with self.output.open("wb") as output:
            server = Server(self.directory, "dev", arguments, self.environment).spawn(stdout=output).wait()
        self.process, self.log, self.ready_file = server.process, server.log, server.ready_file
        self.ca_file = self.ready["ca_file"]

    def __exit__(self, error, *_):
        super().__exit__()
        assert self.stop() == 0 or error

    @property
    def ready(self):
        return json.loads(self.ready_file.read_text())

    @property
    def token(self):
        return pathlib.Path(self.ready["token_file"]).read_text().strip()

    def command(self, *arguments, **more):
        """Starts `felix` with these arguments. Returns the process, and the file with its standard error."""
        log = self.directory / f"command-{next(self._numbers)}.log"
        arguments = [program("felix"), f"--dev={self.ready_file}", *arguments]
        return start(arguments, log, env=self.environment, **more), log

    def table(self, line):
        header, *rows = (row.split() for row in self.out(line).splitlines())
        return [dict(zip(header, row, strict=True)) for row in rows]

    def client_env(self):
        return self.environment | {"FELIX_DEV_FILE": str(self.ready_file)}

    def get(self, path):
        ready = self.ready
        headers = {"authorization": f"Bearer {pathlib.Path(ready['controlplane_token_file']).read_text().strip()}"}
        status, response = http("GET", ready["controlplane_url"].rstrip("/") + path, headers=headers)
        assert status == 200, (path, status, response)
        return response

    def connect(self, face=SyncFace, **options):
        ready, options = self.ready, options or {"token": self.token}
        client = face.connect(ready["broker_addr"], tenant_id=ready["tenant"], ca_file=self.ca_file, **options)
        return Scoped(client, ready["tenant"], ready["namespace"])

    def kafka_login(self):
        return self.ready["kafka_addr"], self.token

    def metric(self, name):
        return sum(series(self.ready["metrics_url"], f"felix_{name}{{"))

    def codes(self, subject):
        """The codes of health's findings about the subject."""
        findings = [found for found in self.health()["findings"] if found["code"] not in RISKS]
        return tuple(found["code"] for found in findings if found["subject"].endswith(subject))

    def wait_for(self, subject, *codes):
        """Waits until health has exactly these findings about the subject."""
        until(f"health shows {codes}", lambda: self.codes(subject) == codes, within=60)

    def pid_of(self, node_id):
        return next(node["pid"] for node in self.ready["nodes"] if node["node_id"] == node_id)

    def restart(self):
        """Kills the broker and waits until `felix dev` has started it again."""
        pid = self.ready["pids"]["broker"]
        os.kill(pid, signal.SIGKILL)
        until("the broker is back", lambda: self.ready["pids"]["broker"] != pid, within=60)

    def stop(self):
        """Stops it, removes its data, and returns its status."""
        status = end(self.process, within=30)
        shutil.rmtree(self.directory / "data", ignore_errors=True)
        return status


@pytest.fixture(scope="module", name="dev")
def kafka_dev(tmp_path_factory):
    with Dev(tmp_path_factory.mktemp("kafka"), *QUICK_KAFKA) as dev:
        yield dev


@pytest.fixture(scope="module")
def default_dev(tmp_path_factory):
    """Like `dev`, but an empty group waits for members as it does by default."""
    with Dev(tmp_path_factory.mktemp("kafka"), *KAFKA) as dev:
        yield dev
