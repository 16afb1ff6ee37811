"""Runs `felix doctor`, and builds the library that imitates other hosts."""

import json
import pathlib
import subprocess

import pytest

from support.processes import ROOT, program


def build_shim(directory: pathlib.Path) -> pathlib.Path:
    library = directory / "host_shim.so"
    source = ROOT / "bench/tests/python/support/host_shim.c"
    subprocess.run(["cc", "-shared", "-fPIC", "-o", library, source, "-ldl"], check=True)
    return library


@pytest.fixture(scope="module")
def shim(tmp_path_factory):
    return build_shim(tmp_path_factory.mktemp("shim"))


def doctor(*flags, env=()):
    command = [program("felix"), "doctor", *map(str, flags)]
    return subprocess.run(command, env=dict(env), text=True, capture_output=True, timeout=60)


def checks(*flags, env=()):
    """The worst row of each check."""
    done = doctor("-o", "json", *flags, env=env)
    assert done.stdout, done.stderr
    report = json.loads(done.stdout)
    assert done.returncode == (report["status"] != "ok")
    assert all(bool(row["remedy"]) == (row["status"] not in ("ok", "skipped")) for row in report["checks"])
    order = ["ok", "skipped", "note", "warning", "error"]
    return {row["check"]: row for row in sorted(report["checks"], key=lambda row: order.index(row["status"]))}


def statuses(*flags, env=()):
    return {name: row["status"] for name, row in checks(*flags, env=env).items()}
