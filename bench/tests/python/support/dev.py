"""A running `felix dev`."""

import itertools
import json
import os
import pathlib
import shutil

from conftest import Scoped
from support.client_forms import SyncFace
from support.processes import Server, end, program, series, start


class Dev:
    """A running `felix dev`, and the `felix` commands against it."""

    def __init__(self, folder, *options, cores="0,1,2,3", **more):
        self.folder = pathlib.Path(folder)
        self._commands = itertools.count()
        self.environment = {
            "FELIX_CONTEXT_DIR": str(self.folder / "context"),
            "FELIX_BIN_DIR": os.path.dirname(program("felix")),
        }
        arguments = [program("felix"), "dev", f"--data-dir={self.folder / 'data'}", f"--cores={cores}", "--port=0"]
        arguments += ["--set=pin=false", "--set=spin_us=0", *options]
        server = Server(self.folder, "dev", arguments, self.environment).spawn(**more).wait()
        self.process, self.log, self.ready_file = server.process, server.log, server.ready_file

    @property
    def ready(self):
        return json.loads(self.ready_file.read_text())

    def command(self, *arguments, **more):
        """Starts `felix` with these arguments; the process, and the file with what it says beside its output."""
        log = self.folder / f"command-{next(self._commands)}.log"
        arguments = [program("felix"), *arguments, f"--dev={self.ready_file}"]
        return start(arguments, log, env=self.environment, **more), log

    def run(self, *arguments, within=60.0, **more):
        process, log = self.command(*arguments, **more)
        assert process.wait(within) == 0, log.read_text()

    def connect(self, face=SyncFace, **options):
        ready = self.ready
        options = options or {"token": pathlib.Path(ready["token_file"]).read_text().strip()}
        client = face.connect(ready["broker_addr"], tenant_id=ready["tenant"], ca_file=ready["ca_file"], **options)
        return Scoped(client, ready["tenant"], ready["namespace"])

    def metric(self, name):
        return sum(series(self.ready["metrics_url"], f"felix_{name}{{"))

    def stop(self):
        """Ends it and removes what it kept on the disk, but for its log; the status."""
        status = end(self.process, within=30)
        shutil.rmtree(self.folder / "data", ignore_errors=True)
        return status
