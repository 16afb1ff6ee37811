"""With no flag but the shard count, every job survives power cuts of brokers and the death of its worker."""

import contextlib
import fcntl
import pathlib
import struct
import subprocess

import pytest

from support.cluster import NAMES, WAIT_S, Cluster
from support.needs import missing, need, need_root
from support.processes import end
from support.waiting import until

FS_IOC_SHUTDOWN, NO_LOG_FLUSH = 0x8004587D, 2
JOBS = [f"job {number}" for number in range(600)]
# A command that outlives its worker has no effect, so only a redelivery can finish its job.
COMMAND = 'sleep 0.03; kill -0 $PPID && echo "$(cat)" >> done'


def sh(*command):
    return subprocess.run(command, check=True, capture_output=True).stdout


class Drive(contextlib.AbstractContextManager):
    """An ext4 file system on a loop device."""

    def __init__(self, mount: pathlib.Path) -> None:
        need_root()
        need("mkfs.ext4")
        self.image, self.mount = mount.with_suffix(".img"), mount
        sh("truncate", "--size=8G", self.image)
        sh("mkfs.ext4", "-q", self.image)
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
            fcntl.ioctl(file, FS_IOC_SHUTDOWN, struct.pack("I", NO_LOG_FLUSH))

    def remount(self) -> None:
        until("the drive is unmounted", lambda: subprocess.run(["umount", self.mount], check=False).returncode == 0)
        # Mount namespaces that were created meanwhile keep the file system alive until its mount point is gone.
        self.mount.rmdir()
        until("the loop device is free", lambda: not sh("losetup", "--associated", self.image))
        self.attach()


@pytest.mark.slow
@pytest.mark.root
def test_every_job_runs_through_two_power_cuts_and_two_killed_workers(tmp_path):
    with contextlib.ExitStack() as stack:
        drives = {name: stack.enter_context(Drive(tmp_path / name)) for name in NAMES}
        cluster = stack.enter_context(Cluster(tmp_path, brokers=0, small=True))
        for name in NAMES:
            cluster.node(name, f"--storage-dir={drives[name].mount / 'log'}").start()
        cluster.until_live(3)
        cluster.run("stream", "create", "jobs", "--shards=3")
        (tmp_path / "jobs.txt").write_text("".join(f"{job}\n" for job in JOBS))
        (done := tmp_path / "done").touch()

        def until_more_jobs_ran():
            goal = len(done.read_text().splitlines()) + 50
            until("50 more jobs run", lambda: len(done.read_text().splitlines()) >= goal, WAIT_S)

        def is_replicated():
            health = cluster.get("/v1/cluster/health")
            return health["under_replicated_shards"] == health["unavailable_shards"] == 0

        cluster.run("pub", "jobs", "jobs.txt")
        for is_first in True, False:
            worker = cluster.spawn("group", "poll", "jobs", "workers", "--exec", COMMAND)
            stack.callback(end, worker)
            # The first cut follows the publisher's last ack at once, and the second comes amid the worker's.
            if not is_first:
                until_more_jobs_ran()
            # Records without a key go to the first shard.
            leader = cluster.json("shard", "ls", "--name=jobs")[0]["leader"]
            drives[leader].cut_power()
            cluster.nodes[leader].kill()
            until_more_jobs_ran()
            worker.kill()
            drives[leader].remount()
            cluster.reboot(cluster.nodes[leader]).wait()
            until("every replica is in sync", is_replicated, WAIT_S)
        assert len(done.read_text().splitlines()) < len(JOBS)
        cluster.run("group", "poll", "jobs", "workers", "--exec", COMMAND, "--until-empty")
        assert set(done.read_text().splitlines()) == set(JOBS)
