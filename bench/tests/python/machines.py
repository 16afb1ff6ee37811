"""Debian machines for the package tests: copies of a debootstrap root on a private network. Needs root.

FELIX_DEBIAN_ROOT names a root to reuse.
"""

import contextlib
import os
import pathlib
import signal
import subprocess

from needs import need
from processes import BIN_DIR, ROOT, start
from waiting import until

ENV = {"PATH": "/usr/sbin:/usr/bin:/sbin:/bin", "HOME": "/root", "DEBIAN_FRONTEND": "noninteractive"}


def sh(*command, **options):
    """The output of a command that must succeed."""
    done = subprocess.run([*map(str, command)], text=True, capture_output=True, **{"timeout": 600, **options})
    assert done.returncode == 0, f"{command}\n{done.stdout[-4000:]}\n{done.stderr[-4000:]}"
    return done.stdout


def build_package(directory):
    need("dpkg-shlibdeps")
    # The default, xz, is slow, and lintian rejects an uncompressed package.
    fast = os.environ | {"DPKG_DEB_COMPRESSOR_TYPE": "gzip", "DPKG_DEB_COMPRESSOR_LEVEL": "1"}
    sh("make", "-C", ROOT, "deb", f"BIN={BIN_DIR.resolve()}", f"DEB_DIR={directory}", env=fast)
    return next(pathlib.Path(directory).glob("felix_*.deb"))


def debian_root(directory):
    """A clean Debian 12 root, which tests copy. It has Prometheus, because the machines cannot reach a mirror."""
    need("debootstrap")
    root = os.environ.get("FELIX_DEBIAN_ROOT") or f"{directory}/root"
    if not os.path.exists(root):
        sh("debootstrap", "--variant=minbase", "--include=systemd,dbus,prometheus", "bookworm", root)
    return root


@contextlib.contextmanager
def network(hosts):
    """Yields the paths of network namespaces on one bridge. The first has the address 10.0.0.1."""
    need("ip")
    switch, *names = (f"felix-{os.getpid()}-{number}" for number in range(hosts + 1))
    with contextlib.ExitStack() as cleanup:
        for name in [switch, *names]:
            sh("ip", "netns", "add", name)
            cleanup.callback(sh, "ip", "netns", "delete", name)
        sh("ip", "-n", switch, "link", "add", "bridge0", "up", "type", "bridge")
        for number, name in enumerate(names, 1):
            port = f"link add port{number} up master bridge0 type veth peer eth0 netns {name}"
            sh("ip", "-n", switch, *port.split())
            setup = f"link set lo up\naddress add 10.0.0.{number}/24 dev eth0\nlink set eth0 up\n"
            sh("ip", "-n", name, "-batch", "-", input=setup)
        yield [f"/run/netns/{name}" for name in names]


@contextlib.contextmanager
def own_cgroups(name):
    """Yields a shell command that enters new cgroups, in the hierarchies that systemd manages."""
    hierarchies = [pathlib.Path("/sys/fs/cgroup", kind) for kind in ["", "unified", "systemd"]]
    groups = [path / name for path in hierarchies if (path / "cgroup.procs").exists()]
    for group in groups:
        group.mkdir()
    try:
        yield "; ".join(f"echo $$ > {group}/cgroup.procs" for group in groups)
    finally:
        for group in groups:
            for directory, _, _ in os.walk(group, topdown=False):
                os.rmdir(directory)


class Machine(contextlib.ExitStack):
    """A root that systemd-nspawn has booted."""

    def __init__(self, root, namespace):
        super().__init__()
        self.root, self.namespace = root, namespace

    def boot(self, *options):
        name = os.path.basename(self.namespace)
        enter = self.enter_context(own_cgroups(name))
        command = ["systemd-nspawn", "--boot", "--register=no", "--keep-unit", "--link-journal=no", "--console=pipe"]
        command += [f"--directory={self.root}", f"--machine={name}", f"--network-namespace-path={self.namespace}"]
        command += options
        log = self.root.with_suffix(".log")
        nspawn = start(["sh", "-ec", f'{enter}; exec "$@"', "-", *command], log, env={"SYSTEMD_NSPAWN_LOCK": "0"})
        self.callback(nspawn.wait, 120)

        def find_init():
            assert nspawn.poll() is None, log.read_text()
            children = subprocess.run(["pgrep", "-xP", str(nspawn.pid), "systemd"], capture_output=True).stdout
            return children and int(children)

        self.init = until("systemd runs", find_init, 60)
        self.callback(os.kill, self.init, signal.SIGKILL)
        until("systemd listens", lambda: os.path.exists(f"/proc/{self.init}/root/run/dbus/system_bus_socket"), 60)
        self.run("systemctl is-system-running --wait || true")

    def run(self, script, **options):
        """Runs a script as root in /root, and returns its output."""
        script = f"trap 'journalctl -n 30 -u \"felix-*\" >&2' ERR; cd /root\n{script}"
        shell = ["nsenter", f"--target={self.init}", "--all", "--root", "bash", "-euxo", "pipefail", "-c", script]
        return sh(*shell, env=ENV, timeout=180, **options)
