"""What keeps failures visible: the journal's priorities, the metrics of backups, and the checks of a new machine."""

import re
import subprocess

import pytest

from deploy.test_machines import HEALTHY, JOIN, SETUP, until_three_vote
from support.cluster import Cluster
from support.fleet import NOBODY, Fleet
from support.processes import program, scrape, start
from support.waiting import until

DAY = 86_400


def as_journal(path):
    """The environment in which a process takes this file for the journal."""
    path.touch()
    return {"JOURNAL_STREAM": f"{path.stat().st_dev}:{path.stat().st_ino}"}


@pytest.mark.parametrize("log_format", ["text", "json"])
def test_the_servers_give_the_journal_the_priority_of_each_line(tmp_path, log_format):
    with Cluster(tmp_path, instances=0) as cluster:
        for name in ["broker", "ctrl"]:
            server = cluster.server(f"felix-{name}", name, f"--config={cluster.files / name}.toml")
            server.env |= as_journal(server.log)
            server.env |= {"FELIX_LOG_FORMAT": log_format, "FELIX_CORES": "0"}
            server.env |= {"FELIX_TYPO": "1", "FELIX_CONTROLPLANE_TYPO": "1"}  # Each server warns of one.
            server.spawn()
        for server in cluster.servers:
            server.wait()
        for server in cluster.servers:
            assert server.stop() == 0
            lines = server.log.read_text().splitlines()
            found = {(line[:3], re.search("ERROR|WARN|INFO", line)[0]) for line in lines}
            assert found - {("<3>", "ERROR")} == {("<4>", "WARN"), ("<6>", "INFO")}, lines


@pytest.mark.parametrize("name", ["felix", "felix-broker", "felix-ctrl"])
def test_a_failure_is_an_error_in_the_journal_and_plain_text_elsewhere(tmp_path, name):
    arguments = ["cluster", "backup"] if name == "felix" else ["--config=/missing"]
    env = as_journal(tmp_path / "journal") | {"HOME": str(tmp_path)}
    for log, prefix in [("journal", "<3>"), ("redirected", "")]:
        assert start([program(name), *arguments], tmp_path / log, env=env).wait(60) != 0
        assert (tmp_path / log).read_text().startswith(f"{prefix}{name}: ")


def test_a_gateway_without_brokers_names_their_variable(tmp_path):
    env = {"HOME": str(tmp_path), "FELIX_BROKERS": ""}
    done = subprocess.run([program("felix"), "gateway", "--plaintext"], env=env, capture_output=True, text=True)
    assert done.returncode == 2 and "FELIX_BROKERS" in done.stderr and "felix dev" not in done.stderr, done.stderr


@pytest.mark.slow
def test_metrics_follow_a_store_and_its_backups_and_a_fixed_store_is_checked_afresh(tmp_path):
    with Cluster(tmp_path) as cluster:
        plane, store = cluster.plane, tmp_path / "store"

        def metrics():
            found = re.findall(r'^felix_(\w+){store="backup"} (\d+)$', scrape(plane.ready["metrics_url"]), re.M)
            return {name: int(value) for name, value in found}

        assert metrics() == {}, "a cluster without a store for backups is expected to take none"
        # By the second failure, the broker pauses for longer between its checks than the command waits.
        for _ in range(2):
            assert cluster.run("cluster", "set", f"backup_dir={store}", check=False).returncode == 1
        assert metrics()["store_unusable_brokers"] == 1 and metrics()["backup_age_seconds"] > 10_000 * DAY
        store.mkdir()
        cluster.run("cluster", "set", f"backup_dir={store}")
        assert metrics()["store_unusable_brokers"] == 0
        cluster.run("cluster", "backup")
        assert metrics()["backup_age_seconds"] < DAY and metrics()["backup_overdue"] == 0

        with cluster.spawn("cluster", "backup", "--every=1s") as schedule:
            assert "saved backup" in schedule.stdout.readline()
            schedule.kill()
        until("the schedule is overdue", lambda: metrics()["backup_overdue"], 60)
        age = metrics()["backup_age_seconds"]
        plane.kill()
        plane.start()
        assert age <= metrics()["backup_age_seconds"] < DAY and metrics()["backup_overdue"] == 1
        cluster.run("cluster", "backup", "--unschedule")
        assert metrics()["backup_overdue"] == 0


def join_with_another_user_id(fleet):
    fleet.run(2, "chown 65533 /var/lib/felix")
    refused = fleet.attempt(2, JOIN)
    ids = f"belongs to user id {NOBODY}, but the broker would run as user id 65533"
    assert refused.returncode == 2 and ids in refused.stderr, refused.stderr
    restoring = fleet.attempt(2, "felix init /etc/felix --set backup_dir=/mnt/felix/backups")
    assert restoring.returncode == 2 and ids in restoring.stderr, restoring.stderr
    assert fleet.run(2, f"find /etc/felix /var/lib/felix -type f; chown {NOBODY} /var/lib/felix") == ""


def add_a_drive_outside_the_sandbox(fleet):
    drive, remedy = "/var/lib/drive", "`ReadWritePaths=-/var/lib/drive`"
    fleet.run(3, f"systemctl stop felix-broker; install -d -o {NOBODY} {drive}")
    fleet.run(3, f"""echo 'storage_dir = ["/var/lib/felix/broker/log", "{drive}"]' >> /etc/felix/broker.toml""")
    assert fleet.attempt(3, "sudo -u felix felix doctor").stdout.count("ReadWritePaths") == 1
    assert remedy in fleet.attempt(3, "sudo -u felix felix doctor").stdout
    assert fleet.attempt(3, f"mount -o bind,ro {drive} {drive}; systemctl start felix-broker").returncode == 1
    assert remedy in fleet.run(3, f"umount {drive}; tail -n 1 broker.log")
    drop_in = "/etc/systemd/system/felix-broker.service.d/override.conf"
    fleet.run(3, f"""echo 'ReadWritePaths="-/a b" -{drive}' > {drop_in}""")
    assert "ReadWritePaths" not in fleet.attempt(3, "sudo -u felix felix doctor").stdout


@pytest.mark.slow
@pytest.mark.root
def test_a_replacement_is_monitored_and_backed_up_like_its_predecessor():
    with Fleet(3) as fleet:
        fleet.run(1, SETUP.replace("--start", "--start --set backup_dir=/mnt/felix/backups", 1))
        until_three_vote(fleet)
        assert fleet.attempt(1, "curl -s 10.0.0.2:5002/live").returncode == 7, "metrics are private by default"
        unprivileged = fleet.attempt(1, "HOME=/nowhere sudo -u felix felix invite broker-4")
        assert unprivileged.returncode == 3 and "with sudo" in unprivileged.stderr, unprivileged.stderr
        for number in fleet.namespaces:
            fleet.run(number, "sed -i '/^metrics_bind/s/127.0.0.1/0.0.0.0/' /etc/felix/ctrl.toml")
            fleet.run(number, f"systemctl restart felix-ctrl; {HEALTHY}")
        fleet.run(2, "felix cluster backup --every 2s &> backup.log & until grep saved backup.log; do sleep 0.1; done")
        fleet.destroy(2)
        fleet.run(1, "until felix node ls | grep 'broker-2 *down'; do sleep 0.3; done")
        fleet.run(1, "felix invite broker-2 > /mnt/token")
        join_with_another_user_id(fleet)

        before = fleet.json(1, "felix cluster backups")
        assert "--store backup --every 2s" in fleet.run(2, f"{JOIN} 2>&1")
        for port in [5002, 8445]:
            assert "felix_ready_state" in fleet.run(1, f"curl -sf 10.0.0.2:{port}/metrics")
        until("it takes backups", lambda: "saved backup" in fleet.run(2, "cat backup.log"), 90)
        assert fleet.json(1, "felix cluster backups")[: len(before)] == before, "it must delete none"
        add_a_drive_outside_the_sandbox(fleet)
