"""What a test can do with any running cluster, however it was started."""

import contextlib
import json
import os
import subprocess

from support.health_watch import RISKS
from support.kafka_clients import Clients
from support.processes import program, start
from support.waiting import until

WAIT_S = 60


class Deployment(contextlib.AbstractContextManager, Clients):
    """The base of `Cluster`, `BareCluster` and `Dev`."""

    # The upgrade tests replace it, to run the binaries of a release.
    program = staticmethod(program)

    def __init__(self, directory):
        self.directory, self._commands = directory, []

    def __exit__(self, *_):
        for command in self._commands:
            command.kill()
            command.wait()

    def client_env(self):
        """The environment of a `felix` command that the administrator runs."""
        raise NotImplementedError

    def get(self, path):
        """The body of the control plane's response to an operator."""
        raise NotImplementedError

    # `felix` commands

    def spawn(self, command, *arguments, env=(), stdout=subprocess.PIPE):
        """Starts a command with text pipes. It ends with the cluster at the latest.

        `command` is split at white space, and each of the `arguments` stays whole.
        """
        words = [self.program("felix"), *command.split(), *map(str, arguments)]
        pipes = {"stdin": subprocess.PIPE, "stdout": stdout, "stderr": subprocess.PIPE}
        process = start(words, os.devnull, env=self.client_env() | dict(env), cwd=self.directory, text=True, **pipes)
        self._commands.append(process)
        return process

    def run(self, *arguments, stdin="", env=(), check=True):
        process = self.spawn(*arguments, env=env)
        stdout, stderr = process.communicate(stdin, 120)
        self._commands.remove(process)
        assert not check or process.returncode == 0, (arguments, stderr, stdout[-2000:])
        return subprocess.CompletedProcess(arguments, process.returncode, stdout, stderr)

    def json(self, *arguments, **more):
        return json.loads(self.run(*arguments, "--output=json", **more).stdout)

    def out(self, *arguments, **more):
        return self.run(*arguments, **more).stdout.strip()

    def works(self, *arguments, **more):
        return self.run(*arguments, check=False, **more).returncode == 0

    def refused(self, why, *arguments, status=None, **more):
        """Asserts that a command fails with `why` in its error, and with `status` if that is given."""
        done = self.run(*arguments, check=False, **more)
        assert done.returncode != 0 and status in (None, done.returncode) and why in done.stderr, done

    def replay(self, stream, *flags):
        return self.run("sub", stream, "--from=earliest", "--until-end", *flags).stdout

    def records(self, stream, *flags):
        return self.replay(stream, *flags).splitlines()

    def shard_stats(self, stream):
        """The statistics of the stream's first shard."""
        return self.json("stream", "stats", stream)["shards"][0]

    def stats_if_served(self, stream):
        """The result of `stream stats`, or `None` while a shard has no leader."""
        done = self.run("stream", "stats", stream, "--output=json", check=False)
        return json.loads(done.stdout) if done.returncode == 0 else None

    def until_uploaded(self, stream):
        def is_uploaded():
            stats = self.stats_if_served(stream)
            return stats and stats["total"].get("remote_bytes") and stats["total"].get("upload_lag_bytes") == 0

        until(f"{stream} is uploaded", is_uploaded, WAIT_S)

    # Shards. A request costs far less than a command, so waits use these.

    def assignments(self):
        return self.get("/v1/shard-assignments?limit=10000")["items"]

    def leader(self, name, shard=0):
        return next(own["leader"] for own in self.assignments() if (own["stream"], own["shard"]) == (name, shard))

    def move_leader(self, stream, target, shard=0):
        """Moves a shard to the broker `target`, and waits until that broker leads it.

        The control plane refuses the move while the leader's last report shows `target` as behind, even if health
        passes.
        """

        def is_accepted():
            done = self.run("shard", "move", stream, shard, f"--to={target}", check=False)
            assert done.returncode == 0 or "not in sync yet" in done.stderr, done.stderr
            return done.returncode == 0

        if self.leader(stream, shard) != target:
            until("the move is accepted", is_accepted, WAIT_S)
        until(f"{target} leads", lambda: self.leader(stream, shard) == target, WAIT_S)

    # Health

    def health(self):
        return self.get("/v1/cluster/health")

    def healthy(self, shards):
        def look():
            health = self.health()
            return health["healthy"] and health["shards"] == shards

        until(f"{shards} shards are healthy", look, WAIT_S)

    def until_replicated(self, within=90):
        def is_replicated():
            health = self.health()
            return health["under_replicated_shards"] == health["unavailable_shards"] == 0

        until("every replica is in sync", is_replicated, within)

    def findings(self):
        """One finding of each code, apart from the risks that these clusters are set up with."""
        return {own["code"]: own for own in self.health()["findings"] if own["code"] not in RISKS}

    def until_findings(self, *codes):
        """Waits until health has exactly these codes."""
        found = {}

        def match():
            found.clear()
            found.update(self.findings())
            return set(found) == set(codes)

        try:
            until(f"health reports {codes}", match, WAIT_S)
        except AssertionError as error:
            raise AssertionError(found) from error
        return found
