"""Debian machines for the package tests: copies of a debootstrap root on a private network. Needs root.

FELIX_DEBIAN_ROOT names a root to reuse.
"""

import contextlib
import os
import pathlib
import re
import shutil
import signal
import subprocess
import tempfile

import pytest

from support.needs import missing, need
from support.processes import BIN_DIR, ROOT, start
from support.waiting import until

ENV = {"PATH": "/usr/sbin:/usr/bin:/sbin:/bin", "HOME": "/root", "DEBIAN_FRONTEND": "noninteractive"}
# The default, xz, is slow, and lintian rejects an uncompressed package.
FAST_PACKING = {"DPKG_DEB_COMPRESSOR_TYPE": "gzip", "DPKG_DEB_COMPRESSOR_LEVEL": "1"}
LAST_RELEASE = "2d0b7c67"
FORBIDDEN = re.compile(".*(not permitted|Permission denied|Read-only file|loop device|unknown filesystem).*")
# The exit status of systemd-nspawn when its machine reboots.
REBOOTED = 133


def sh(*command, **options):
    """The output of a command that must succeed."""
    done = subprocess.run([*map(str, command)], text=True, capture_output=True, **{"timeout": 600, **options})
    assert done.returncode == 0, f"{command}\n{done.stdout[-4000:]}\n{done.stderr[-4000:]}"
    return done.stdout


def build_package(directory):
    need("dpkg-shlibdeps")
    sh("make", "-C", ROOT, "deb", f"BIN={BIN_DIR.resolve()}", f"DEB_DIR={directory}", env=os.environ | FAST_PACKING)
    return next(pathlib.Path(directory).glob("felix_*.deb"))


def build_released_package(binaries, directory):
    """The package of the last release, with its own units and scripts."""
    (directory / "bin").mkdir(parents=True)
    sh("bash", "-o", "pipefail", "-c", f"git -C {ROOT} archive {LAST_RELEASE} | tar -xC {directory}")
    # `make test-upgrade` does not build the release's benchmark, which no server needs.
    for path in [binaries / "felix", binaries / "felix-broker", binaries / "felix-ctrl", BIN_DIR / "felix-bench"]:
        (directory / "bin" / path.name).symlink_to(path.resolve())
    built = sh(directory / "docs/deploy/deb/build", directory / "bin", directory, env=os.environ | FAST_PACKING)
    return pathlib.Path(built.strip())


def debian_root(directory):
    """A clean Debian 12 root, which tests copy. It has Prometheus, because the machines cannot reach a mirror."""
    need("debootstrap")
    root = os.environ.get("FELIX_DEBIAN_ROOT") or f"{directory}/root"
    if not os.path.exists(root):
        sh("debootstrap", "--variant=minbase", "--include=systemd,dbus,prometheus", "bookworm", root)
    return root


@pytest.fixture
def scratch():
    """Unlike `tmp_path`, it is deleted at once, and other users can enter it."""
    with tempfile.TemporaryDirectory() as directory:
        os.chmod(directory, 0o755)
        yield pathlib.Path(directory)


@pytest.fixture(scope="session")
def package():
    with tempfile.TemporaryDirectory() as directory:
        yield build_package(directory)


@pytest.fixture(scope="session")
def debian():
    with tempfile.TemporaryDirectory() as directory:
        yield debian_root(directory)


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
    if not groups or not all(os.access(group.parent, os.W_OK) for group in groups):
        missing("permission to create cgroups", "run as root outside a container")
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

    def create(self, debian, package):
        """Copies a clean root, with the package in /root."""
        sh("cp", "-a", debian, self.root)
        shutil.copy(package, self.root / "root")
        # The machines cannot reach a mirror.
        (self.root / "etc/apt/apt.conf").write_text('APT::Install-Recommends "false";')

    def boot(self, *options, drive=None):
        """With `drive`, the machine has an XFS file system at that path."""
        name = os.path.basename(self.namespace)
        # systemd-nspawn keeps its state in /run. Its mounts and the loop device end with it.
        steps = [self.enter_context(own_cgroups(name)), "mount -t tmpfs run /run"]
        command = ["systemd-nspawn", "--boot", "--register=no", "--keep-unit", "--link-journal=no", "--console=pipe"]
        command += [f"--directory={self.root}", f"--machine={name}", *options]
        command += ["--system-call-filter=io_uring_setup io_uring_enter io_uring_register"]
        if drive:
            image = self.root.with_suffix(".xfs")
            sh("mkfs.xfs", "-q", "-d", f"file,name={image},size=8g")
            steps += [f"mkdir /run/drive; mount -o loop {image} /run/drive"]
            command += [f"--bind=/run/drive:{drive}"]
        script = "; ".join([*steps, 'exec "$@" --network-namespace-path=/proc/$$/ns/net'])
        self.command = ["nsenter", f"--net={self.namespace}", "unshare", "--mount", "sh", "-ec", script, "-", *command]
        self.callback(self._power_off)
        self._power_on()

    def _power_on(self):
        log = self.root.with_suffix(".log")
        self.nspawn = start(self.command, log, env={"SYSTEMD_NSPAWN_LOCK": "0"})

        def find_init():
            if self.nspawn.poll() is not None and (refusal := FORBIDDEN.search(log.read_text())):
                missing("permission to boot a container", f"this host refuses: {refusal[0]}")
            assert self.nspawn.poll() is None, log.read_text()
            return self._find_init()

        self.init = until("systemd runs", find_init, 60)
        until("systemd listens", lambda: os.path.exists(f"/proc/{self.init}/root/run/dbus/system_bus_socket"), 60)
        self.run("systemctl is-system-running --wait || true")

    def _find_init(self):
        children = subprocess.run(["pgrep", "-xP", str(self.nspawn.pid), "systemd"], capture_output=True).stdout
        return children and int(children)

    def _power_off(self):
        if self.nspawn.poll() is None:
            os.kill(self._find_init() or self.nspawn.pid, signal.SIGKILL)
            self.nspawn.wait(120)

    @contextlib.contextmanager
    def rebooting(self):
        """Shuts down gracefully, and boots again after the block."""
        # systemd's signal for a reboot. A command would be killed before it returns.
        os.kill(self.init, signal.SIGRTMIN + 5)
        assert self.nspawn.wait(180) == REBOOTED
        yield
        self._power_on()

    def run(self, script, **options):
        """Runs a script as root in /root, and returns its output."""
        script = f"trap 'journalctl -n 30 -u \"felix-*\" >&2' ERR; cd /root\n{script}"
        shell = ["nsenter", f"--target={self.init}", "--all", "--root", "bash", "-euxo", "pipefail", "-c", script]
        return sh(*shell, env=ENV, timeout=180, **options)
