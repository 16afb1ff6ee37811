"""A `felix dev` with three brokers, as its operator sees it."""

import json
import os
import subprocess

from support.dev import Dev
from support.health_watch import RISKS
from support.waiting import until


class Operator(Dev):
    def __init__(self, folder):
        super().__init__(folder, "--nodes=3", "--set=commit_slot_bytes=1MiB")

    def felix(self, command, check=True):
        process, log = self.command(*command.split(), stdout=subprocess.PIPE, text=True)
        stdout, _ = process.communicate(timeout=60)
        assert not check or process.returncode == 0, log.read_text()
        return subprocess.CompletedProcess(command, process.returncode, stdout, log.read_text())

    def client_env(self):
        return {"FELIX_DEV_FILE": str(self.ready_file)}

    def table(self, command):
        header, *rows = (line.split() for line in self.felix(command).stdout.splitlines())
        return [dict(zip(header, row, strict=True)) for row in rows]

    def codes(self, subject):
        """The codes of health's findings about the subject, or `None` if there is no response."""
        health = self.felix("cluster health -o json", check=False).stdout
        if not health:
            return None
        findings = [found for found in json.loads(health)["findings"] if found["code"] not in RISKS]
        return tuple(found["code"] for found in findings if found["subject"].endswith(subject))

    def wait_for(self, subject, *codes):
        """Waits until health has exactly these findings about the subject."""
        until(f"health shows {codes}", lambda: self.codes(subject) == codes, within=60)

    def pid_of(self, node_id):
        return next(node["pid"] for node in self.ready["nodes"] if node["node_id"] == node_id)

    def signal(self, node_id, number):
        os.kill(self.pid_of(node_id), number)
