"""Drives that are late or absent when a broker starts."""

import pytest

from deploy.test_machines import HEALTHY, SETUP
from support.fleet import Fleet
from support.waiting import until

pytestmark = [pytest.mark.slow, pytest.mark.root]
# Unmounting a drive moves it aside, so that it can come back with its files.
UNMOUNT = "systemctl stop felix-broker; mount --bind /var/lib/b /var/lib/aside; umount /var/lib/b"
REMOUNT = "mount --bind /var/lib/aside /var/lib/b; umount /var/lib/aside"
DRIVES = "--storage-dir /var/lib/a/log,/var/lib/b/log --set disk_low=16MiB --set commit_slot_bytes=4MiB"


def test_a_late_drive_is_awaited_and_an_absent_one_costs_only_its_volume():
    with Fleet(3) as fleet:
        fleet.run(3, "cd /var/lib; mkdir a b aside; for name in a b; do mount -t tmpfs -o size=512m drive $name; done")
        fleet.run(1, SETUP.replace("10.0.0.3 felix join", f"10.0.0.3 felix join {DRIVES}"))
        fleet.run(1, "felix stream create wide --durable --shards 6; seq 60 | felix pub wide --key-column 1")
        fleet.run(1, HEALTHY)

        fleet.run(3, UNMOUNT)
        assert "no drive is mounted" in fleet.attempt(3, "felix-broker doctor --config /etc/felix/broker.toml").stdout
        starting = fleet.spawn(3, "systemctl start felix-broker")
        until("it waits", lambda: "for a drive" in fleet.run(3, "cat broker.log"), 60)
        fleet.run(3, REMOUNT)
        assert starting.wait(60) == 0
        assert "volume_missing" not in fleet.run(1, f"{HEALTHY}; felix cluster events")

        # The broker could create its directory on the root disk.
        fleet.run(3, f"{UNMOUNT}; chmod 777 /var/lib/b; echo 'storage_wait_seconds = 0' >> /etc/felix/broker.toml")
        for _ in range(2):
            fleet.run(3, "systemctl restart felix-broker")
            until("only the drive is reported", lambda: fleet.codes() == ["disk_absent"], 90)
            assert fleet.run(3, "ls -A /var/lib/b") == ""

        # A blank replacement belongs to root.
        fleet.run(3, "mount -t tmpfs -o size=512m,mode=755 drive /var/lib/b; systemctl restart felix-broker")
        until("it is still reported", lambda: fleet.codes() == ["disk_absent"], 90)
        fleet.run(3, f"install -d -o nobody /var/lib/b/log; systemctl restart felix-broker; {HEALTHY}")
        assert fleet.run(1, "felix sub wide --from earliest --until-end | wc -l") == "60\n"

        # Unreplicated shards on both drives. Those on the remaining one have no log for groups yet, which is no damage.
        fleet.run(1, "felix stream create solo --durable --replication-factor 1 --shards 6")
        fleet.run(1, "seq 60 | felix pub solo --key-column 1")
        fleet.run(3, f"{UNMOUNT}; systemctl start felix-broker")
        until("the lost shard is reported", lambda: "log_missing" in fleet.codes(), 90)
        assert "log_damaged" not in fleet.codes()
