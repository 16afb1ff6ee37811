"""For the security tests: the claims of tokens, and subscribers that stay open while access changes."""

import contextlib
import itertools
import json
import time

import jwt

from support.processes import end
from support.waiting import in_time, until

PUBLISH, SUBSCRIBE = "stream.publish:stream:main/default/*", "stream.subscribe:stream:main/default/*"
_NUMBERS = itertools.count()


def claims(token):
    return jwt.decode(token, options={"verify_signature": False})


@contextlib.contextmanager
def subscribed(cluster, stream, *flags):
    """A `felix sub` that has received the stream's first record."""
    with cluster.spawn("sub", stream, "--from=earliest", *flags) as process:
        try:
            assert in_time(process.stdout.readline) == "first\n", process.stderr.read()
            yield process
        finally:
            end(process)


def delivers(cluster, stream, subscriber):
    record = f"record {next(_NUMBERS)}\n"
    cluster.run("pub", stream, stdin=record)
    assert in_time(lambda: record in iter(subscriber.stdout.readline, "")), subscriber.stderr.read()


def cuts_off(cluster, stream, flag, *command):
    """Asserts that `command` ends the subscription of a client that runs with `flag`."""
    with subscribed(cluster, stream, flag) as victim:
        began = time.monotonic()
        cluster.run(*command, "--yes")
        # The subscription is reported as interrupted, and then fails.
        assert in_time(lambda: any("authentication" in line for line in victim.stderr), 60)
        print(f"{command[:2]} took effect after {time.monotonic() - began:.2f} s")
        cluster.run("pub", stream, stdin="secret\n")
        cluster.refused("authentication", "sub", stream, flag)
        assert in_time(lambda: any("authentication" in line for line in victim.stderr), 60)
        victim.terminate()
        assert "secret" not in victim.stdout.read()


def rotate_ca(cluster):
    """Takes the next step as soon as the brokers allow it, and returns the new state."""
    step = until("a step", lambda: cluster.run("cluster", "ca", "rotate", "--output=json", check=False).stdout)
    return json.loads(step)["state"]
