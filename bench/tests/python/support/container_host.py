"""A host for Podman and the kubelet, made of namespaces. Needs root.

It has no default route. Apart from /tmp, the machine's files and kernel settings are read-only in it.
"""

import contextlib
import os
import pathlib
import subprocess

from support.machines import ENV, build_package, debian_root, sh
from support.needs import missing, need
from support.processes import ROOT, start
from support.waiting import until

IMAGE = "localhost/felix:test"
CGROUPS = pathlib.Path("/sys/fs/cgroup")
# Runs as process 1 in the host's directory. The kubelet starts only if it finds these three kernel settings.
BOOT = """
ip link set lo up
hostname node
for path in /tmp "$PWD"; do mount --bind "$path" "$path"; done && cd "$PWD"
for path in /var/lib /var/log /var/tmp /var/cache; do mkdir -p .$path && mount --bind .$path $path; done
for path in /run /dev/shm; do mount -t tmpfs tmpfs $path; done
printf '127.0.0.1 localhost node\\n' > hosts && mount --bind hosts /etc/hosts
printf 'nameserver 127.0.0.1\\n' > resolv.conf && mount --bind resolv.conf /etc/resolv.conf
mount --bind /proc/sys /proc/sys && mount --bind /proc/sys/net /proc/sys/net
for pair in vm/overcommit_memory=1 kernel/panic=10 kernel/panic_on_oops=1; do
  file=$(mktemp -p /run) && echo ${pair#*=} > $file && mount --bind $file /proc/sys/${pair%=*}
done
mount -t tmpfs tmpfs /sys/fs/cgroup
eval "$1"
for path in /proc/sys /; do mount -o remount,bind,ro $path; done
mount --make-rshared /
touch booted
while :; do sleep 1000 & wait; done
"""
CONTAINERS_CONF = """
[containers]
default_ulimits = ["nofile=4096:4096", "nproc=4096:4096"]
[engine]
runtime = "runc"
cgroup_manager = "cgroupfs"
events_logger = "file"
[network]
network_backend = "netavark"
network_config_dir = "/var/lib/networks"
"""


class ContainerHost(contextlib.ExitStack):
    def __init__(self, directory):
        super().__init__()
        self.dir = directory
        self.env = ENV | {"HOME": str(directory), "TMPDIR": "/var/tmp"}
        self.env["CONTAINERS_CONF"] = str(directory / "containers.conf")

    def boot(self):
        need("podman", "runc", "ip")
        (self.dir / "containers.conf").write_text(CONTAINERS_CONF)
        try:
            mounts = self._create_cgroups()
        except OSError as error:
            missing("its own cgroups", error)
        unshare = ["unshare", "--mount", "--net", "--pid", "--uts", "--ipc", "--cgroup", "--kill-child", "--mount-proc"]
        log = self.dir / "boot.log"
        holder = start([*self._in_cgroups, *unshare, "bash", "-ec", BOOT, "-", mounts], log, cwd=self.dir)
        self.callback(holder.wait)
        self.callback(holder.kill)
        until("the host has booted", lambda: (self.dir / "booted").exists() or holder.poll() is not None)
        if holder.poll() is not None:
            missing("its own namespaces and mounts", log.read_text())
        init = sh("pgrep", "-P", holder.pid).strip()
        self._enter = [*self._in_cgroups, "nsenter", f"--target={init}", "--all", f"--wdns={self.dir}"]

    def _create_cgroups(self):
        """Creates a child of each of this process's cgroups. Returns the commands that mount them in the host."""
        name, groups, mounts = f"felix-{os.getpid()}-{self.dir.name}", [], []
        if (CGROUPS / "cgroup.controllers").exists():
            missing("cgroup v1", "boot with systemd.unified_cgroup_hierarchy=0")
        for line in pathlib.Path("/proc/self/cgroup").read_text().split():
            _, controllers, path = line.split(":", 2)
            mount = CGROUPS / (controllers.removeprefix("name=") or "unified")
            if not mount.exists():
                continue
            groups.append(group := mount / path[1:] / name)
            group.mkdir()
            self.callback(until, f"{group} is removed", lambda group=group: remove_cgroup(group), 60)
            for file in group.glob("cpuset.[cm][pe][um]s"):
                file.write_text((group.parent / file.name).read_text())
            kind = f"cgroup -o {controllers}" if controllers else "cgroup2"
            mounts.append(f"mkdir {mount}; mount -t {kind} cgroup {mount}")
        enter = "".join(f"echo $$ > {group}/cgroup.procs\n" for group in groups)
        (self.dir / "in-cgroups").write_text(enter + 'exec "$@"\n')
        self._in_cgroups = ["sh", "-e", self.dir / "in-cgroups"]
        return "\n".join(mounts)

    def run(self, script, **options):
        """The output of a script that must succeed."""
        return sh(*self._enter, "bash", "-eo", "pipefail", "-c", script, env=self.env, **options)

    def succeeds(self, script):
        with contextlib.suppress(AssertionError):
            self.run(script)
            return True

    def serve(self, name, script):
        """Starts a server, which ends with the host."""
        server = start([*self._enter, "bash", "-ec", script], self.dir / f"{name}.log", env=self.env)
        self.callback(server.poll)

    def build_image(self):
        """Builds the Dockerfile, with a debootstrapped base and the package of the test binaries."""
        root, context = debian_root(self.dir), self.dir / "context"
        build_package(context)
        # Without sources, apt installs only the package.
        unused = ["etc/apt/sources.list", "var/cache/apt/*", "var/lib/apt/lists/*", "usr/bin/prom*", "usr/share/doc/*"]
        sh("tar", "-C", root, "-cf", self.dir / "base.tar", *(f"--exclude=./{path}" for path in unused), ".")
        last_stage = (ROOT / "docs/deploy/Dockerfile").read_text().rpartition("\nFROM ")[2]
        (context / "Dockerfile").write_text(f"FROM scratch AS build\nCOPY *.deb /src/target/deb/\nFROM {last_stage}")
        self.run("podman import base.tar docker.io/library/debian:bookworm-slim && rm base.tar")
        probe = [*self._enter, "podman", "run", "--rm", "--network=none", "debian:bookworm-slim", "/bin/true"]
        done = subprocess.run(probe, env=self.env, text=True, capture_output=True, check=False)
        if done.returncode:
            missing("permission to run containers", done.stderr)
        self.run(f"podman build --isolation chroot --pull-never --format docker -t {IMAGE} context")


def remove_cgroup(group):
    with contextlib.suppress(OSError):
        for directory, _, _ in os.walk(group, topdown=False):
            os.rmdir(directory)
        return True
