"""Three brokers with two small volumes each."""

import contextlib
import fcntl
import os
import subprocess
import sys

from support.cluster import NAMES, WAIT_S, Cluster
from support.needs import need_namespaces, need_root
from support.waiting import until

VOLUMES = ["a", "b"]
KEYED = "".join(f"{number}\n" for number in range(200))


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

    @contextlib.contextmanager
    def failed(self, node, volume):
        """`EXT4_IOC_SHUTDOWN` without a flush. Every later operation fails with `EIO`."""
        root = os.open(self.mounted(node, volume), os.O_RDONLY)
        fcntl.ioctl(root, 0x8004587D, (2).to_bytes(4, sys.byteorder))
        os.close(root)
        yield

    def busiest(self, node):
        """The volume that leads most shards, once all of the 12 have leaders."""
        until("the leaders are known", lambda: sum(own["leaders"] for own in self.volumes().values()) == 12, WAIT_S)
        return max(VOLUMES, key=lambda volume: self.volumes()[f"{node}-{volume}"]["leaders"])

    def publish(self, stream):
        self.run("pub", stream, "--key-column=1", "--retry-for=60s", stdin=KEYED)
