"""Three machines under real systemd: a release's package, an upgrade and a reboot under load, and repairs."""

import contextlib
import itertools
import json
import pathlib
import shutil
import subprocess
import threading

import pytest

from compat.releases import RELEASED
from support.machines import Machine, build_released_package, network, sh
from support.manual import commands
from support.needs import missing, need
from support.processes import program, start
from support.waiting import Job, until

pytestmark = [pytest.mark.install, pytest.mark.long, pytest.mark.root, pytest.mark.deadline(1800)]
HEALTHY = "timeout 150 sh -c 'until felix cluster health; do sleep 0.5; done' >&2"
THREE_VOTE = """until [ "$(felix cluster members | grep -cE '(active|standby) +up')" = 3 ]; do sleep 0.5; done"""
JOIN = "felix join /etc/felix --token-file - --start"
DRIVE = "--storage-dir /data/0/felix"


class Publisher:
    """A released client on a fourth machine, which publishes numbered records until it is stopped."""

    def __init__(self, first, namespace, directory):
        (directory / "app.key").write_text(first.run("felix key create app --permission tenant.manage:tenant:main"))
        files = first.root / "etc/felix"
        env = {"HOME": str(directory), "FELIX_AUTH_TENANT": "main", "FELIX_CONTROLPLANE_URL": "https://10.0.0.1:8443"}
        env |= {"FELIX_CA_FILE": f"{files}/ca.pem", "FELIX_CONTROLPLANE_CA": f"{files}/controlplane-ca.pem"}
        command = ["nsenter", f"--net={namespace}", f"{RELEASED}/felix", "pub", "load", "--key-column=1"]
        command += ["--retry-for=120s", f"--credential-file={directory}/app.key"]
        self.log, self.sent, self.stopping = directory / "publisher.log", [], threading.Event()
        self.process = start(command, self.log, env=env, stdin=subprocess.PIPE, text=True)
        self.feeder = Job(self.feed)

    def feed(self):
        with self.process.stdin as pipe:
            for number in itertools.takewhile(lambda _: not self.stopping.wait(0.01), itertools.count()):
                self.sent.append(f"key-{number % 7}\t{number} {'x' * 500}")
                print(self.sent[-1], file=pipe, flush=True)

    def until_stored(self, machine):
        """Waits until a record that is published from now on can be read."""
        count = len(self.sent) + 1
        assert self.process.poll() is None, self.log.read_text()
        machine.run(f"felix sub load --from earliest --count {count} > /dev/null")

    def stop(self):
        self.stopping.set()
        self.feeder.result(150)
        assert self.process.wait(150) == 0, self.log.read_text()


def upgrade(machines, package, publisher):
    first = machines[0]
    for machine in machines:
        shutil.copy(package, machine.root / "root/new.deb")
        pid = "systemctl show -P MainPID felix-broker"
        assert machine.run(pid) == machine.run(f"apt install -y --reinstall ./new.deb >&2; {pid}")
    for unit, machine in itertools.product(["felix-ctrl", "felix-broker"], machines):
        machine.run(f"systemctl restart {unit}; {THREE_VOTE}; {HEALTHY}")
        machine.run(f"[ /proc/$(systemctl show -P MainPID {unit})/exe -ef /usr/bin/{unit} ]")
        publisher.until_stored(first)
    first.run("felix cluster upgrade finish")
    assert first.run("felix --version") == sh(program("felix"), "--version")


def reboot(machines, publisher):
    first, second, _ = machines
    boot_id = "cat /proc/sys/kernel/random/boot_id"
    before = second.run(boot_id)
    with second.rebooting():
        publisher.until_stored(first)
    assert second.run(boot_id) != before
    first.run(f"{THREE_VOTE}; {HEALTHY}")
    assert second.run("systemctl is-active felix-ctrl felix-broker felix-backup").split() == ["active"] * 3
    assert second.run("stat -fc %T /data/0/felix/shards") == "xfs\n"
    publisher.until_stored(second)


def add_a_drive(machine):
    """The doctor and the journal both name the line that the unit lacks."""
    remedy = "ReadWritePaths=-/data/1/felix"
    machine.run("install -d -o felix /data/1/felix")
    machine.run("""sed -i 's|"/data/0/felix"|&, "/data/1/felix"|' /etc/felix/broker.toml""")
    doctor = "runuser -u felix -- felix doctor || true"
    assert machine.run(doctor).count("ReadWritePaths") == 1 and remedy in machine.run(doctor)
    machine.run("! systemctl restart felix-broker")
    until("the journal has the error", lambda: remedy in machine.run("journalctl -p err -u felix-broker"), 60)
    assert " INFO " not in machine.run("journalctl -p warning -u felix-broker -u felix-ctrl -b")
    machine.run(f"printf '[Service]\\n{remedy}\\n' > /etc/systemd/system/felix-broker.service.d/override.conf")
    machine.run(f"systemctl daemon-reload; systemctl restart felix-broker; {HEALTHY}")
    assert "ReadWritePaths" not in machine.run(doctor)


def replace(first, lost):
    lost.run("""systemctl disable --now felix-backup felix-broker felix-ctrl
        rm -r /etc/felix/* /var/lib/felix/* /data/0/felix /etc/systemd/system/felix-*.d""")
    first.run("until felix node ls | grep -E 'broker-2 +(down|left)'; do sleep 1; done")
    lost.run(JOIN, input=first.run("felix invite broker-2"))
    first.run(f"{THREE_VOTE}; {HEALTHY}; for port in 5002 8445; do : < /dev/tcp/10.0.0.2/$port; done")
    running = lost.run("systemctl is-enabled felix-backup; cat /proc/$(systemctl show -P MainPID felix-backup)/cmdline")
    assert running.startswith("enabled") and running.endswith("--store\0backup\0--every\x003600s\0"), running


def test_a_cluster_is_upgraded_and_rebooted_under_load_and_then_repaired(package, debian, scratch):
    need("systemd-nspawn", "mkfs.xfs")
    if not RELEASED:
        missing("the last release's binaries in FELIX_RELEASED_BIN_DIR", "run `make long-compat`")
    released = build_released_package(pathlib.Path(RELEASED), scratch / "released")
    with network(4) as namespaces, contextlib.ExitStack() as running:
        machines = [running.enter_context(Machine(scratch / f"m{at}", namespaces[at])) for at in range(3)]
        first, second, third = machines
        install, expose, _ = commands("install")
        (scratch / "store").mkdir()
        for machine in machines:
            machine.create(debian, released)
            machine.boot(f"--bind={scratch}/store:/mnt/store", drive="/data/0")
            machine.run(f"{install}\nchown felix /mnt/store")
        first.run(f"felix init /etc/felix --host 10.0.0.1 --start {DRIVE} --set backup_dir=/mnt/store")
        for number in [2, 3]:
            machines[number - 1].run(f"{JOIN} {DRIVE}", input=first.run(f"felix invite broker-{number}"))
        first.run(f"{THREE_VOTE}; felix stream create load --durable --shards 6")
        for machine in machines:
            machine.run(f"{expose}\n{THREE_VOTE}; {HEALTHY}; systemctl enable --now felix-backup")
        until("a backup appears", lambda: json.loads(first.run("felix cluster backups -o json")), 90)

        publisher = Publisher(first, namespaces[3], scratch)
        running.callback(publisher.process.kill)
        publisher.until_stored(first)
        upgrade(machines, package, publisher)
        reboot(machines, publisher)
        publisher.stop()

        add_a_drive(first)
        replace(first, second)
        move = "address flush eth0\naddress add 10.0.0.13/24 dev eth0\n"
        sh("nsenter", f"--net={third.namespace}", "ip", "-batch", "-", input=move)
        third.run(commands("addresses", "Renumber one machine")[0].replace("ssh 10.0.0.13 ", ""))
        first.run(THREE_VOTE)
        stored = third.run("felix sub load --from earliest --until-end").splitlines()
        assert sorted(stored) == sorted(publisher.sent)
