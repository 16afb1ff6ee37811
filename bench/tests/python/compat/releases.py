"""The binaries of a release, for the tests that upgrade from it."""

import os

RELEASED = os.environ.get("FELIX_RELEASED_BIN_DIR")


def by_key(lines):
    return sorted(lines, key=lambda line: line.split("\t")[0])
