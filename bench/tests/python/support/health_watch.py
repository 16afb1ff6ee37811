"""Checks that `felix cluster health` agrees with clients while a test injects faults.

The Rust failover tests have the same check, with write probes too; these tests' streams must not gain records.
"""

import contextlib
import json
import subprocess
import threading
import time
from collections.abc import Iterator
from typing import Any

from support.processes import program
from support.waiting import Job, until

GRACE_S = 10
PROBE_S = 3
HEALING_S = 90
NO_SUCH_KEY = 5
# Warnings about how a cluster is set up. Most test clusters have them, and are healthy.
RISKS = ("retention_local_only", "single_control_plane", "single_copy", "leader_acks", "in_memory", "keys_unchecked")


def _felix(env: dict[str, str], command: str) -> subprocess.CompletedProcess[str] | None:
    with contextlib.suppress(subprocess.TimeoutExpired):
        arguments = [program("felix"), *command.split()]
        return subprocess.run(arguments, env=env, capture_output=True, text=True, timeout=PROBE_S, check=False)
    return None


def _read(env: dict[str, str], command: str) -> Any:
    """`None` while the control plane does not respond."""
    done = _felix(env, f"{command} -o json")
    return json.loads(done.stdout) if done and done.stdout else None


def _is_troubled(env: dict[str, str], stream: str) -> bool:
    shards = _read(env, f"shard ls --name {stream}")
    if not shards:
        return False
    replicas = [replica for shard in shards for replica in shard["status"]["replicas"]]
    if any(replica["state"] != "in_sync" for replica in replicas):
        return True
    is_cache = shards[0].get("kind") == "cache"
    probe = _felix(env, f"cache get {stream} probe" if is_cache else f"sub {stream} --count 0")
    return not probe or probe.returncode not in (0, NO_SUCH_KEY if is_cache else 0)


def names(health: dict[str, Any], stream: str) -> bool:
    found = [each for each in health["findings"] if each["subject"].endswith(f"/{stream}") and each["action"]]
    return not health["healthy"] and any("shard" in each["problem"] for each in found)


def watch(env: dict[str, str], stream: str, stop: threading.Event) -> None:
    unreported_since = None
    while not stop.wait(1):
        began = time.monotonic()
        health = _is_troubled(env, stream) and _read(env, "cluster health")
        if not health or names(health, stream):
            unreported_since = None
        else:
            unreported_since = unreported_since or began
            assert began - unreported_since < GRACE_S, f"`{stream}` is in trouble, but health is {health}"


@contextlib.contextmanager
def health_agrees(env: dict[str, str], stream: str) -> Iterator[None]:
    """Fails if a stream or cache refuses reads or lacks a replica for 10 s without a finding, or ends unhealthy.

    `env` lets `felix` read it and view the cluster. The block must heal its faults.
    """
    stop = threading.Event()
    job = Job(lambda: watch(env, stream, stop))
    try:
        yield
    finally:
        stop.set()
    job.result(HEALING_S)
    until("the cluster is healthy again", lambda: (_read(env, "cluster health") or {}).get("healthy"), HEALING_S)
