"""A project that has installed the JavaScript client, and the programs in `js`."""

import os
import pathlib
import shutil
import subprocess

import pytest

from support.needs import find_tool
from support.processes import ROOT, program
from support.viewers import WAIT_S

HERE = pathlib.Path(__file__).parents[1]


def run(directory, *command, **env):
    env = os.environ | {"npm_config_cache": str(directory / "cache"), "npm_config_update_notifier": "false"} | env
    done = subprocess.run(command, cwd=directory, env=env, capture_output=True, text=True, timeout=5 * WAIT_S)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout.strip()


@pytest.fixture(scope="module")
def application(tmp_path_factory):
    """A project that has installed the package."""
    directory, npm = tmp_path_factory.mktemp("application"), find_tool("npm")
    shutil.copytree(HERE / "gateway/js", directory, dirs_exist_ok=True)
    (directory / "package.json").write_text('{"type": "module"}')
    package = run(directory, npm, "pack", "--silent", ROOT / "sdk/js")
    run(directory, npm, "install", "--offline", "--no-audit", "--no-fund", f"./{package}")
    return directory


def node_env(cluster, gateway):
    """The variables with which a Node program reaches the gateway, and runs `felix`."""
    own = {"FELIX_URL": gateway.url, "FELIX_KEY": gateway.secret, "NODE_EXTRA_CA_CERTS": str(gateway.ca_file)}
    return cluster.env | own | {"FELIX_CLI": str(program("felix"))}
