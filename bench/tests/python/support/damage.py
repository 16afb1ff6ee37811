"""Three brokers whose segments a test can find and damage."""

import glob
import pathlib
import shutil
import subprocess

from support.cluster import NAMES, WAIT_S, Cluster
from support.processes import program
from support.waiting import until


def overwrite(path, position, data=b"?"):
    with path.open("r+b") as file:
        file.seek(position)
        file.write(data)


class Site(Cluster):
    def findings(self):
        return {code: finding for code, finding in super().findings().items() if code != "placement_paused"}

    def roles(self, name):
        """The leader, and then the other brokers."""
        leader = self.leader(name)
        return sorted(NAMES, key=lambda node: node != leader)

    def data_dir(self, node):
        return super().data_dir(self.nodes[node])

    def find(self, node, text):
        """The segments of a broker that hold the text, with its position in each."""
        found = {}
        # Unlike `Path.glob`, this tolerates a directory that is being deleted.
        for path in map(pathlib.Path, glob.glob(f"{glob.escape(str(self.data_dir(node)))}/log/shards/*/*.seg")):
            try:
                found[path] = path.read_bytes().find(text.encode())
            except FileNotFoundError:
                continue
        return {path: position for path, position in found.items() if position >= 0}

    def damage(self, node, text):
        ((path, position),) = self.find(node, text).items()
        overwrite(path, position + len(text) // 2)

    def ruin_log(self, node, text):
        """Makes a stopped broker refuse the log that holds the text, by adding a last segment with nothing readable."""
        (path,) = self.find(node, text)
        header = path.read_bytes()[:16]
        path.with_stem(f"{999:016x}").write_bytes(header.ljust(8192, b"?"))

    def restart(self, while_stopped=lambda: None, findings=()):
        """Restarts every broker, so that records are in their segments and not in memory."""
        self.until_findings()
        for node in self.nodes.values():
            node.process.terminate()
        for node in self.nodes.values():
            node.process.wait(WAIT_S)
        while_stopped()
        for node in [node.spawn() for node in self.nodes.values()]:
            node.wait()
        self.until_findings(*findings)
        if not findings:
            # A leader may have begun a handover as it stopped, which continues although placement is paused.
            until("no leader is moving", lambda: not any(row.get("successor") for row in self.assignments()), WAIT_S)

    def fill(self, stream, lines, *flags):
        self.run("stream", "create", stream, "--durable", *flags)
        self.run("pub", stream, stdin="\n".join(lines) + "\n")

    def events(self, kind):
        return [event["message"] for event in self.get("/v1/cluster/events")["items"] if event["kind"] == kind]

    def start_wiped(self, node):
        shutil.rmtree(self.data_dir(node))
        (self.files / f"{node}.token").write_text(self.run("node", "invite", node).stdout)
        self.nodes[node].start()

    def salvage(self, node):
        """Repairs a broker's logs offline, and restarts the stream `file` from there."""
        self.nodes[node].stop()
        subprocess.run([program("felix-broker"), "repair", "log", self.data_dir(node) / "log"], check=True)
        self.nodes[node].start()
        promote = ["shard", "promote", "file", "0", "--accept-loss"]
        until("it is offered", lambda: "repaired log" in self.run(*promote, "--dry-run", check=False).stderr, WAIT_S)
        assert f"the repaired log on {node}" in self.run(*promote, "--yes").stderr

    def until_repaired(self, node, text):
        until(f"{node} has replaced its damaged segment", lambda: self.find(node, text), WAIT_S)
