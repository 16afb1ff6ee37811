"""`.ci/advisories`, with a stand-in for cargo-deny, and the accepted advisories."""

import os
import re
import subprocess

import pytest

from support.processes import ROOT

OFFLINE = "echo 'failed to fetch advisory database' >&2; exit 1"


@pytest.mark.parametrize(
    ("fetch", "check", "no_skips", "status", "skipped"),
    [
        ("exit 0", "exit 0", "", 0, False),
        ("exit 0", "exit 1", "", 1, False),
        (OFFLINE, "exit 1", "", 0, True),
        (OFFLINE, "exit 0", "1", 1, True),
        ("echo 'failed to deserialize config' >&2; exit 1", "exit 0", "", 1, False),
    ],
)
def test_only_a_missing_database_skips_the_check(tmp_path, fetch, check, no_skips, status, skipped):
    (tmp_path / "cargo-deny").write_text(f"#!/bin/sh\ncase $1 in fetch) {fetch} ;; check) {check} ;; esac; exit 9\n")
    (tmp_path / "cargo-deny").chmod(0o755)
    env = {"PATH": f"{tmp_path}:{os.environ['PATH']}", "FELIX_TEST_NO_SKIPS": no_skips}
    done = subprocess.run([ROOT / ".ci/advisories"], env=env, capture_output=True, text=True)
    assert (done.returncode, "SKIPPED" in done.stderr) == (status, skipped), done.stderr


def test_each_accepted_advisory_has_a_reason_that_names_a_dependency():
    crates = re.findall(r'^name = "(.*)"$', (ROOT / "Cargo.lock").read_text(), re.M)
    for line in re.findall(".*RUSTSEC-.*", (ROOT / "deny.toml").read_text()):
        named = re.search(r'reason = "(\S+) ', line)
        assert named and named[1] in crates, line
