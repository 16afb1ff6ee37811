"""Skips a test whose tool or permission is missing, with the remedy. FELIX_TEST_NO_SKIPS makes it fail instead."""

import functools
import os
import pathlib
import shutil
import subprocess

import pytest

# The Debian packages that are not named after their program.
PACKAGES = {
    "bwrap": "bubblewrap",
    "dpkg-shlibdeps": "dpkg-dev",
    "initdb": "postgresql",
    "ip": "iproute2",
    "java": "default-jdk-headless",
    "javac": "default-jdk-headless",
    "mkfs.btrfs": "btrfs-progs",
    "mkfs.ext4": "e2fsprogs",
    "mkfs.xfs": "xfsprogs",
    "node": "nodejs",
    "promtool": "prometheus",
    "systemd-analyze": "systemd",
}


def missing(what, remedy):
    (pytest.fail if os.environ.get("FELIX_TEST_NO_SKIPS") else pytest.skip)(f"needs {what}; {remedy}")


def find_tool(tool, *directories):
    """The path of a program that is on the PATH or in one of the directories."""
    path = shutil.which(tool, path=os.pathsep.join([os.environ["PATH"], *map(str, directories)]))
    remedy = ".ci/tools --long" if pathlib.Path(tool).is_absolute() else f"apt-get install {PACKAGES.get(tool, tool)}"
    return path or missing(tool, f"run `{remedy}`")


def need(*tools):
    for tool in tools:
        find_tool(tool)


@functools.cache
def _succeeds(*command):
    return subprocess.run(command, check=False, capture_output=True).returncode == 0


def need_namespaces():
    if not _succeeds("unshare", "--map-root-user", "--mount", "--net", "true"):
        missing("namespaces", "run as root outside a container, or allow unprivileged user namespaces")


def need_root():
    if os.geteuid() != 0 or not _succeeds("unshare", "--mount", "--net", "true"):
        missing("root's permission to mount and to create networks", "run as root outside a container")
