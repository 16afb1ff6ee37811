"""Unsynced writes can vanish without a reboot. Their offsets are not reused, and a plain kill skips none."""

import contextlib
import fcntl
import json
import os
import shutil
import signal
import struct
import subprocess
import time

import pytest

from support.cluster import Cluster
from support.needs import missing, need, need_root
from support.waiting import suspend, until

FS_IOC_SHUTDOWN, NO_LOG_FLUSH = 0x8004587D, 2


def sh(*command):
    return subprocess.run(command, check=True, capture_output=True).stdout


@contextlib.contextmanager
def broker_on(directory, volume):
    """Yields a broker that never syncs, and a function that publishes a record and returns its offset."""
    with Cluster(directory, "--fsync=none", f"--storage-dir={volume}", small=True) as cluster:
        (broker,) = cluster.brokers
        cluster.run("stream", "create", "events", "--durable")

        def publish():
            cluster.run("pub", "events", stdin="record\n")
            records = cluster.run("sub", "events", "--from=earliest", "--until-end", "--output=json").stdout
            return json.loads(records.splitlines()[-1])["offset"]

        yield broker, publish


@pytest.fixture(params=["ext4", *(pytest.param(name, marks=pytest.mark.long) for name in ["xfs", "btrfs"])])
def drive(request, tmp_path):
    image, mount, mkfs = tmp_path / "drive.img", tmp_path / request.param, f"mkfs.{request.param}"
    need_root()
    need(mkfs)
    mount.mkdir()
    sh("truncate", "--size=8G", image)
    sh(mkfs, "-q", image)
    if subprocess.run(["mount", "-o", "loop", image, mount], check=False).returncode != 0:
        missing("a loop device", "run `modprobe loop`")
    yield image, mount
    sh("umount", "--lazy", mount)
    image.unlink()


def test_a_remount_skips_the_lost_offsets_and_a_kill_skips_none(tmp_path, drive):
    image, mount = drive
    with broker_on(tmp_path, mount / "log") as (broker, publish):
        first = publish()
        broker.kill()
        # As under systemd, each start gets a new mount namespace.
        broker.arguments = ["unshare", "--mount", *broker.arguments]
        broker.start()
        assert [publish(), publish()] == [first + 1, first + 2]
        if mount.name != "btrfs":
            with open(mount / "log/felix.lock") as file:
                fcntl.ioctl(file, FS_IOC_SHUTDOWN, struct.pack("I", NO_LOG_FLUSH))
        broker.kill()
        until("the drive is unmounted", lambda: subprocess.run(["umount", mount], check=False).returncode == 0)
        # Mount namespaces that other tests created meanwhile keep the file system alive until its mount point is gone.
        mount.rmdir()
        until("the loop device is free", lambda: not sh("losetup", "--associated", image))
        mount.mkdir()
        sh("mount", "-o", "loop", image, mount)
        broker.start()
        assert publish() > first + 3


@pytest.mark.parametrize("restore", ["rename", "overwrite", "changed files"])
def test_a_copy_of_a_running_brokers_volume_skips_the_offsets_that_followed(tmp_path, restore):
    volume, copy = tmp_path / "volume", tmp_path / "copy"
    with broker_on(tmp_path, volume) as (broker, publish):
        publish()
        suspend(broker.process.pid)
        shutil.copytree(volume, copy)
        broker.process.send_signal(signal.SIGCONT)
        delivered = publish()
        broker.kill()
        if restore == "changed files":
            # What `rsync -a --inplace` does with a copy that is a minute old.
            (copy / "felix.lock").unlink()
            for slot in copy.glob("slots/*"):
                os.utime(slot, (time.time() - 60,) * 2)
        if restore == "rename":
            shutil.rmtree(volume)
            copy.rename(volume)
        else:
            shutil.copytree(copy, volume, dirs_exist_ok=True)
        broker.start()
        resumed = publish()
        assert resumed > delivered
        broker.kill()
        broker.start()
        assert publish() == resumed + 1
