"""The shipped monitoring files, and Prometheus."""


from support.needs import find_tool
from support.processes import ROOT

FILES = ROOT / "docs/deploy/monitoring"


def prometheus_program(name):
    return find_tool(name, ROOT / "target/prometheus/usr/bin")
