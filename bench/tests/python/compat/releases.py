"""The binaries of a release, for the tests that upgrade from it."""

import os
import subprocess

RELEASED = os.environ.get("FELIX_RELEASED_BIN_DIR")


def released_version() -> tuple[int, ...]:
    printed = subprocess.run([f"{RELEASED}/felix", "--version"], capture_output=True, text=True, check=True).stdout
    return tuple(map(int, printed.split()[1].split(".")))


def by_key(lines):
    return sorted(lines, key=lambda line: line.split("\t")[0])
