"""A drive that can lose power, and three brokers with two small volumes each."""

import contextlib
import fcntl
import os
import pathlib
import subprocess
import sys

from support.cluster import NAMES, WAIT_S, Cluster
from support.machines import sh
from support.needs import missing, need, need_namespaces, need_root
from support.waiting import until

FS_IOC_SHUTDOWN, NO_LOG_FLUSH = 0x8004587D, (2).to_bytes(4, sys.byteorder)
VOLUMES = ["a", "b"]
KEYED = "".join(f"{number}\n" for number in range(200))


class Drive(contextlib.AbstractContextManager):
    """A file system on a loop device."""

    def __init__(self, mount: pathlib.Path, file_system: str = "ext4") -> None:
        need_root()
        need(f"mkfs.{file_system}")
        self.image, self.mount = mount.with_suffix(".img"), mount
        sh("truncate", "--size=8G", self.image)
        sh(f"mkfs.{file_system}", "-q", self.image)
        self.attach()

    def __exit__(self, *_: object) -> None:
        subprocess.run(["umount", "--lazy", self.mount], check=False)
        self.image.unlink()

    def attach(self) -> None:
        self.mount.mkdir()
        if subprocess.run(["mount", "-o", "loop", self.image, self.mount], check=False).returncode != 0:
            missing("a loop device", "run `modprobe loop`")

    def cut_power(self) -> None:
        """Stops the file system without writing its journal or its cached pages."""
        with open(self.mount / "log/felix.lock") as file:
            fcntl.ioctl(file, FS_IOC_SHUTDOWN, NO_LOG_FLUSH)

    def remount(self) -> None:
        until("the drive is unmounted", lambda: subprocess.run(["umount", self.mount], check=False).returncode == 0)
        # Mount namespaces that were created meanwhile keep the file system alive until its mount point is gone.
        self.mount.rmdir()
        until("the loop device is free", lambda: not sh("losetup", "--associated", self.image))
        self.attach()


class Drives(Cluster):
    """Each broker mounts its volumes in a namespace of its own, so they end with it."""

    def __init__(self, directory, file_system="tmpfs", **options):
        (need_root if file_system == "ext4" else need_namespaces)()
        super().__init__(directory, brokers=0, small=True, **options)
        for name in NAMES:
            paths = [self.files / f"{name}-{volume}" for volume in VOLUMES]
            node = self.node(name, f"--storage-dir={','.join(map(str, paths))}", "--disk-low=16MiB")
            mount = "mount -t tmpfs -o size=256m felix-test {0}"
            if file_system == "ext4":
                mount = "truncate -s 256M {0}.img && mkfs.ext4 -q {0}.img && mount -o loop {0}.img {0}"
            script = " && ".join([*(f"mkdir {path} && {mount.format(path)}" for path in paths), 'exec "$@"'])
            namespace = "-m" if file_system == "ext4" else "-rm"
            node.arguments = ["unshare", namespace, "sh", "-c", script, "sh", *node.arguments]
            node.spawn()
        for name in NAMES:
            self.nodes[name].wait()
        until("every volume is listed", lambda: len(self.volumes()) == len(NAMES) * len(VOLUMES), WAIT_S)

    def volumes(self):
        return {os.path.basename(volume["path"]): volume for volume in self.json("volume", "ls")}

    def until_volume(self, name, **expected):
        until(f"{name} has {expected}", lambda: expected.items() <= self.volumes()[name].items(), WAIT_S)

    def mounted(self, node, volume):
        return f"/proc/{self.nodes[node].process.pid}/root{self.files / node}-{volume}"

    @contextlib.contextmanager
    def full(self, node, volume):
        filler = f"{self.mounted(node, volume)}/filler"
        space = os.statvfs(self.mounted(node, volume))
        subprocess.run(["fallocate", f"--length={space.f_bavail * space.f_frsize - (12 << 20)}", filler], check=True)
        yield
        os.unlink(filler)

    @contextlib.contextmanager
    def stalled(self, node, volume):
        subprocess.run(["fsfreeze", "--freeze", self.mounted(node, volume)], check=True)
        try:
            yield
        finally:
            subprocess.run(["fsfreeze", "--unfreeze", self.mounted(node, volume)], check=True)

    def busiest(self, node):
        """The volume that leads most shards, once all of the 12 have leaders."""
        until("the leaders are known", lambda: sum(own["leaders"] for own in self.volumes().values()) == 12, WAIT_S)
        return max(VOLUMES, key=lambda volume: self.volumes()[f"{node}-{volume}"]["leaders"])

    def publish(self, stream):
        self.run("pub", stream, "--key-column=1", "--retry-for=60s", stdin=KEYED)
