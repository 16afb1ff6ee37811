"""A deployment for the security tests: commands run as somebody else, refusals, and clients that stay open."""

import contextlib
import itertools
import json
import time

import jwt

from support.deployment import Deployment
from support.processes import end
from support.waiting import in_time, until

PUBLISH, SUBSCRIBE = "stream.publish:stream:main/default/*", "stream.subscribe:stream:main/default/*"
_NUMBERS = itertools.count()


def claims(token):
    return jwt.decode(token, options={"verify_signature": False})


def granting(*permissions):
    return [f"--permission={permission}" for permission in permissions]


class Secured(Deployment):
    def ctrl(self, *flags):
        # Tests poll faster than the default limit allows.
        return super().ctrl("--token-requests-per-second=1000", *flags)

    def out(self, *arguments, **more):
        return self.run(*arguments, **more).stdout.strip()

    def works(self, *arguments, **more):
        return self.run(*arguments, check=False, **more).returncode == 0

    def refused(self, why, *arguments, **more):
        done = self.run(*arguments, check=False, **more)
        assert done.returncode != 0 and why in done.stderr, done

    def file(self, text):
        path = self.directory / f"secret-{next(_NUMBERS)}"
        path.write_text(text)
        return path

    def stream(self, *flags):
        """Creates a durable stream whose first record is `first`."""
        name = f"s{next(_NUMBERS)}"
        self.run("stream", "create", name, "--durable", *flags)
        self.run("pub", name, *flags, stdin="first\n")
        return name

    def token(self, principal, *permissions):
        return self.out("token", "create", f"--principal={principal}", *granting(*permissions))

    def key(self, principal, *permissions, flags=()):
        """The flag for acting with a new service key."""
        key = self.out("key", "create", principal, *granting(*permissions), *flags)
        return f"--credential-file={self.file(key)}"

    def refresh(self, secret, **body):
        return self.http("POST", "/v1/tenants/main/token/refresh", {"refresh_token": secret.strip(), **body})

    @contextlib.contextmanager
    def subscriber(self, stream, *flags):
        """A `felix sub` that has received the stream's first record."""
        with self.spawn("sub", stream, "--from=earliest", *flags) as process:
            try:
                assert in_time(process.stdout.readline) == "first\n", process.stderr.read()
                yield process
            finally:
                end(process)

    def delivers(self, stream, subscriber):
        record = f"record {next(_NUMBERS)}\n"
        self.run("pub", stream, stdin=record)
        assert in_time(lambda: record in iter(subscriber.stdout.readline, "")), subscriber.stderr.read()

    def cuts_off(self, stream, flag, *command):
        """Asserts that `command` ends the subscription of a client that runs with `flag`."""
        with self.subscriber(stream, flag) as victim:
            began = time.monotonic()
            self.run(*command, "--yes")
            # The subscription is reported as interrupted, and then fails.
            assert in_time(lambda: any("authentication" in line for line in victim.stderr), 60)
            print(f"{command[:2]} took effect after {time.monotonic() - began:.2f} s")
            self.run("pub", stream, stdin="secret\n")
            self.refused("authentication", "sub", stream, flag)
            assert in_time(lambda: any("authentication" in line for line in victim.stderr), 60)
            victim.terminate()
            assert "secret" not in victim.stdout.read()

    def rotate_ca(self):
        """Takes the next step as soon as the brokers allow it, and returns the new state."""
        step = until("a step", lambda: self.run("cluster", "ca", "rotate", "--output=json", check=False).stdout)
        return json.loads(step)["state"]
