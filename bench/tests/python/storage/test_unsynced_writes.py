"""Unsynced writes can vanish without a reboot. Their offsets are not reused, and a plain kill skips none."""

import contextlib
import json
import os
import shutil
import time

import pytest

from support.cluster import Cluster
from support.drives import Drive
from support.waiting import paused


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
    with Drive(tmp_path / request.param, request.param) as drive:
        yield drive


def test_a_remount_skips_the_lost_offsets_and_a_kill_skips_none(tmp_path, drive):
    with broker_on(tmp_path, drive.mount / "log") as (broker, publish):
        first = publish()
        broker.kill()
        # As under systemd, each start gets a new mount namespace.
        broker.arguments = ["unshare", "--mount", *broker.arguments]
        broker.start()
        assert [publish(), publish()] == [first + 1, first + 2]
        if drive.mount.name != "btrfs":
            drive.cut_power()
        broker.kill()
        drive.remount()
        broker.start()
        assert publish() > first + 3


@pytest.mark.parametrize("restore", ["rename", "overwrite", "changed files"])
def test_a_copy_of_a_running_brokers_volume_skips_the_offsets_that_followed(tmp_path, restore):
    volume, copy = tmp_path / "volume", tmp_path / "copy"
    with broker_on(tmp_path, volume) as (broker, publish):
        publish()
        with paused(broker.process.pid):
            shutil.copytree(volume, copy)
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
