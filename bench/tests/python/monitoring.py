"""The shipped monitoring files, and Prometheus."""

import os
import shutil

from processes import ROOT

FILES = ROOT / "docs/deploy/monitoring"


def prometheus_program(name):
    found = shutil.which(name, path=f"{os.environ['PATH']}:{ROOT}/target/prometheus/usr/bin")
    assert found, f"{name} is missing; run .ci/tools"
    return found
