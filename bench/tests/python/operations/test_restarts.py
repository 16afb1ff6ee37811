"""A file passes through a durable stream and a slow consumer group while an operator mistreats the broker.

Every process runs without root, under a limit of 1,024 descriptors, with the broker's default storage settings.
"""

import json
import os
import pathlib
import random
import shutil
import subprocess
import tempfile
import threading
import time

import pytest

from support import bare, processes
from support.bare import OPERATOR_RIGHTS, BareCluster, ControlPlane
from support.certificates import write_authority_and_leaf
from support.processes import LONG, NAMESPACE, ROOT, TENANT, end, start
from support.waiting import Job, until

RESTARTS = 20 if LONG else 8
SHARDS = 2


@pytest.fixture
def home(monkeypatch):
    """A shared directory, with wrappers that start the binaries as an ordinary user."""
    directory = pathlib.Path(tempfile.mkdtemp(prefix="felix-restarts-"))
    directory.chmod(0o1777)
    mask = os.umask(0)
    for name in ["felix", "felix-broker", "felix-ctrl"]:
        binary = shutil.copy(processes.program(name), directory / f"{name}.real")
        (directory / name).write_text(f'#!/bin/sh\nexec "{ROOT}/.ci/unprivileged" "{binary}" "$@"\n')
        (directory / name).chmod(0o755)

    def write_readable_certificates(path):
        write_authority_and_leaf(path)
        (path / "leaf.key").chmod(0o644)

    monkeypatch.setattr(bare, "write_authority_and_leaf", write_readable_certificates)
    monkeypatch.setattr(processes, "BIN_DIR", directory)
    yield directory
    os.umask(mask)
    for log in directory.glob("*.log"):
        print(log.name, log.read_text()[-3000:])
    shutil.rmtree(directory)


def real_lines():
    """The lock file's short lines mixed with whole source files of up to 200 KB, each as one line."""
    lines = (ROOT / "Cargo.lock").read_text().splitlines()
    lines += [json.dumps(path.read_text()) for path in sorted(ROOT.glob("wire/src/**/*.rs"))]
    random.Random(1).shuffle(lines)
    return [f"{number}\t{line}" for number, line in enumerate(lines)]


def start_against_another_cluster(broker, directory):
    """Starts the stopped broker against a new control plane that has a stream of the same name."""
    directory.mkdir()
    wrong = ControlPlane(directory)
    try:
        streams = f"namespaces/{NAMESPACE}/streams"
        wrong.call("POST", streams, processes.stream_definition("lines", SHARDS, True, None))
        (directory / "node.token").write_text(wrong.api_token(OPERATOR_RIGHTS))
        arguments = [word for word in broker.process.args if not word.startswith(("--controlplane-url", "--node-tok"))]
        arguments += [f"--controlplane-url={wrong.url}", f"--node-token-file={directory / 'node.token'}"]
        return subprocess.run(arguments, capture_output=True, text=True, timeout=60, check=False)
    finally:
        wrong.stop()


@pytest.mark.slow
def test_a_file_survives_a_slow_consumer_restarts_and_the_wrong_control_plane(home, request):
    # When the tests run as root, this is a volume that the control plane can write but does not own.
    (home / "ctrl").mkdir()
    # Clients notice a kill after 2 s instead of 6, and claims expire while records wait for the consumer.
    settings = {"max_idle_timeout_ms": 2000, "keepalive_ms": 500, "group_visibility_timeout_ms": 2000}
    broker = BareCluster(home, cores="0,1", commit_slot_bytes="64MiB", **({} if LONG else settings))
    request.addfinalizer(broker.__exit__)
    broker.create_stream("lines", shards=SHARDS, durable=True)
    token = broker.plane.mint([f"stream.{action}:stream:{TENANT}/*/*" for action in ["publish", "subscribe", "manage"]])

    def felix(command):
        target = [f"--brokers={broker.addr}", f"--tenant={TENANT}", f"--ca-file={broker.ca_file}", f"--token={token}"]
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True, "pipesize": 4096}
        process = start([processes.program("felix"), *target, *command.split()], home / "clients.log", **pipes)
        request.addfinalizer(lambda: end(process))
        return process

    lines, received, hurry = real_lines(), set(), threading.Event()
    publisher = felix("pub lines --key-column 1 --framing line")
    consumer = felix("group poll lines slow --ack -o json")

    def consume():
        for line in consumer.stdout:
            received.add(json.loads(line)["payload"])
            time.sleep(0 if hurry.is_set() else 0.01)

    Job(consume)
    for restart in range(RESTARTS):
        publisher.stdin.writelines(f"{line}\n" for line in lines[restart::RESTARTS])
        publisher.stdin.flush()
        until("the publisher reaches this broker", lambda: broker.metric("publish_records_total") > 0, within=60)
        until("the consumer makes progress", lambda count=100 * restart: len(received) > count, within=60)
        if restart % 4 == 1:
            broker.kill()
        else:
            assert broker.stop() == 0
        if restart == RESTARTS // 2:
            refused = start_against_another_cluster(broker, home / "wrong")
            assert refused.returncode == 1 and "--adopt-cluster" in refused.stderr, refused
        broker.start()
    publisher.stdin.close()
    assert publisher.wait(60) == 0
    hurry.set()
    until("all lines arrive", lambda: len(received) >= len(lines) or consumer.poll() is not None, 60, received.__len__)

    assert received == set(lines)
    assert json.load(felix("group dead ls lines slow -o json").stdout) == []
    assert sorted(felix("sub lines --from earliest --until-end").stdout.read().splitlines()) == sorted(lines)
    logs = list((home / "data/log/shards").iterdir())
    used = sum(path.stat().st_blocks * 512 for log in logs for path in log.iterdir())
    contents = sum(map(len, lines))
    print(f"{len(lines)} lines, {contents} bytes, {used} bytes on disk in {len(logs)} logs")
    assert len(logs) == 2 * SHARDS and used <= 2 * contents + (len(logs) << 20)
