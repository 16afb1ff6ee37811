"""Brokers, and the `felix` commands of their operator."""

import json

import pytest

from support.processes import TENANT, ControlPlane
from support.trio import Trio


class Operator:
    """Runs `felix` with permission to use and manage every stream."""

    def __init__(self, broker):
        self.broker = broker
        self.env = self.allowed("manage", "publish", "subscribe")

    def allowed(self, *verbs):
        token = self.broker.plane.mint([f"stream.{verb}:stream:{TENANT}/*/*" for verb in verbs])
        return {"FELIX_AUTH_TOKEN": token, "FELIX_CONTROLPLANE_URL": self.broker.plane.url}

    def run(self, command, stdin="", status=0, env=None):
        done = self.broker.run(command, stdin, env or self.env, check=False)
        assert done.returncode == status, done.stderr
        return done

    def json(self, command, **options):
        return json.loads(self.run(f"{command} -o json", **options).stdout)

    def publish(self, stream, numbers):
        self.run(f"pub {stream}", "".join(f"{number}\n" for number in numbers))

    def read(self, stream, start="--from earliest"):
        return [int(line) for line in self.run(f"sub {stream} {start} --until-end").stdout.split()]

    def shard(self, stream):
        return self.json(f"stream stats {stream}")["shards"][0]


def deployed(kind, folder):
    plane = ControlPlane(folder)
    broker = kind(plane, folder, cores=2)
    yield Operator(broker)
    broker.discard()
    plane.discard()


@pytest.fixture
def three(tmp_path):
    yield from deployed(Trio, tmp_path)
