"""Machines with the package's directories, as network and mount namespaces. Needs root.

Small scripts stand in for `ssh`, `sudo` and `systemctl`; `test_package` has the real systemd.
The servers run as `nobody`.
"""

import contextlib
import json
import pathlib
import shutil
import subprocess
import tempfile
from typing import Any

from support.machines import network, sh
from support.processes import BIN_DIR, start

NOBODY = 65534
# Holds a machine's mounts. When its input ends, so does every process on that machine.
POWER = """
mount -t overlay -o lowerdir=/etc,upperdir=$1/etc,workdir=$1/work overlay /etc
mount --bind $2/bin /opt; mount --bind $2/nas /mnt; mount --bind $3 /srv
mount --bind $1/lib /var/lib; mount --bind $1/root /root
echo $$ > $1/pid; echo on; read _ || true
for round in 1 2 3; do
  for process in /proc/[0-9]*; do
    if [ $process != /proc/$$ ] && [ $process/ns/net -ef /proc/$$/ns/net ]; then kill -9 ${process#/proc/} || true; fi
  done
done
"""
SSH = """#!/bin/sh
machine=$(cat $FLEET/$1/pid); shift
exec nsenter --target $machine --net --mount bash -eo pipefail -c "cd /root; $*"
"""
SUDO = """#!/bin/sh
shift 2
exec setpriv --reuid 65534 --regid 65534 --clear-groups "$@"
"""
SYSTEMCTL = """#!/bin/bash
alive() { pid=$(cat /root/$1.pid) && [ -e /proc/$pid/exe ]; } 2> /dev/null
stop() { ! alive $1 || kill $pid; while alive $1; do sleep 0.05; done; }
drop_ins() { cat /etc/systemd/system/$1.service.d/*.conf 2> /dev/null; }
start() {
  local name=${1#felix-}
  ! alive $1 || return 0
  if [ $name = backup ]; then
    setsid felix cluster backup $(drop_ins $1 | grep -oP 'OPTIONS=\\K[^"]*') < /dev/null &>> /root/backup.log &
    echo $! > /root/$1.pid; return
  fi
  rm -f /var/lib/felix/$name.json
  setsid setpriv --reuid 65534 --regid 65534 --clear-groups $1 --config /etc/felix/$name.toml \\
    --ready-file /var/lib/felix/$name.json < /dev/null &>> /root/$name.log &
  echo $! > /root/$1.pid
  # Like the units, it waits for ten seconds at most.
  for _ in $(seq 200); do [ ! -e /var/lib/felix/$name.json ] || return 0; sleep 0.05; alive $1 || exit 1; done
}
units=$(printf '%s\\n' "$@" | grep ^felix-)
case $1 in stop | restart | disable) for unit in $(sort <<< $units); do stop $unit; done ;; esac
case $1 in start | restart | enable) for unit in $units; do start $unit; done ;; esac
case $1 in show) printf 'ProtectSystem=strict\\nStateDirectory=felix/broker\\n'; drop_ins $units ;; esac
case $1 in kill) for unit in $units; do alive $unit && kill -s $3 $pid; done ;; esac
"""


class Fleet(contextlib.ExitStack):
    """Machine 1 has the address 10.0.0.1. All of them mount the store at /mnt."""

    def __init__(self, count: int, **settings: str) -> None:
        super().__init__()
        self.dir = pathlib.Path(self.enter_context(tempfile.TemporaryDirectory()))
        self.namespaces = dict(enumerate(self.enter_context(network(count)), 1))
        self.power: dict[int, subprocess.Popen[bytes]] = {}
        small = {"FELIX_CORES": "0", "FELIX_PIN": "false", "FELIX_SPIN_US": "0", "FELIX_SHUTDOWN_PREDRAIN_MS": "0"}
        self.env = {"PATH": "/opt:/srv:/usr/sbin:/usr/bin", "HOME": "/root", "FLEET": str(self.dir)} | small | settings
        (self.dir / "bin").mkdir()
        for name, text in [("ssh", SSH), ("sudo", SUDO), ("systemctl", SYSTEMCTL)]:
            (self.dir / "bin" / name).write_text(text)
            (self.dir / "bin" / name).chmod(0o755)
        sh("install", "-d", "-o", NOBODY, self.dir / "nas", self.dir / "nas/felix")
        self.callback(lambda: [self.power_off(number) for number in list(self.power)])
        for number in self.namespaces:
            self.power_on(number)

    def disk(self, number: int) -> pathlib.Path:
        return self.dir / f"10.0.0.{number}"

    def power_on(self, number: int) -> None:
        disk, namespace = self.disk(number), self.namespaces[number]
        sh("mkdir", "-p", disk / "etc/felix", disk / "etc/systemd/system", disk / "work", disk / "root")
        sh("install", "-d", "-o", NOBODY, "-g", NOBODY, disk / "lib/felix")
        sh("nsenter", f"--net={namespace}", "ip", "link", "set", "eth0", "up")
        command = ["nsenter", f"--net={namespace}", "unshare", "--mount", "bash", "-ec", POWER, "-"]
        pipes: dict[str, Any] = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
        # Unlike `start`, this lets it outlive a killed test run for long enough to end the servers.
        self.power[number] = holder = subprocess.Popen([*command, disk, self.dir, BIN_DIR.resolve()], **pipes)
        assert holder.stdout and holder.stdout.readline() == b"on\n"

    def power_off(self, number: int) -> None:
        """The link goes first, so that the others get no reset and no ICMP."""
        sh("nsenter", f"--net={self.namespaces[number]}", "ip", "link", "set", "eth0", "down")
        self.power.pop(number).communicate(timeout=60)

    def destroy(self, number: int) -> None:
        """Replaces a machine with an empty one."""
        self.power_off(number)
        shutil.rmtree(self.disk(number))
        self.power_on(number)

    def use_names(self, address: str = "10.0.0.{}") -> None:
        """Calls machine 1 `vm1`. As on Debian, each machine maps its own name to loopback."""
        for number in self.namespaces:
            (self.dir / f"vm{number}").symlink_to(self.disk(number))
            others = [f"{address.format(other)} vm{other}" for other in self.namespaces if other != number]
            lines = ["127.0.0.1 localhost", f"127.0.1.1 vm{number}", "::1 localhost ip6-localhost", *others]
            self.run(number, "cat > /etc/hosts <<END\n{}\nEND".format("\n".join(lines)))

    def renumber(self, number: int, address: str) -> None:
        """Replaces the machine's address. `ssh` reaches it at both."""
        (self.dir / address).symlink_to(self.disk(number))
        prefix = f"{address}/64 nodad" if ":" in address else f"{address}/24"
        self.run(number, f"ip address flush dev eth0 scope global; ip address add {prefix} dev eth0")

    def spawn(self, number: int, script: str) -> "subprocess.Popen[str]":
        command = [self.dir / "bin/ssh", f"10.0.0.{number}", script]
        pipes = {"stdout": subprocess.PIPE, "stderr": subprocess.PIPE}
        process: subprocess.Popen[str] = start(command, "/dev/null", env=self.env, text=True, **pipes)
        return process

    def attempt(self, number: int, script: str, timeout: float = 120) -> "subprocess.CompletedProcess[str]":
        process = self.spawn(number, script)
        try:
            stdout, stderr = process.communicate(timeout=timeout)
        except subprocess.TimeoutExpired as late:
            raise AssertionError(f"{script}\n{(late.stdout or b'')[-2000:]!r}\n{self.logs()}") from None
        return subprocess.CompletedProcess(script, process.returncode, stdout, stderr)

    def run(self, number: int, script: str, timeout: float = 120) -> str:
        done = self.attempt(number, script, timeout)
        assert done.returncode == 0, f"{done.stdout[-2000:]}\n{done.stderr[-3000:]}\n{self.logs()}"
        return done.stdout

    def json(self, number: int, command: str) -> Any:
        return json.loads(self.attempt(number, f"{command} -o json").stdout)

    def codes(self) -> list[str]:
        """The codes of health's findings."""
        return [finding["code"] for finding in self.json(1, "felix cluster health")["findings"]]

    def logs(self) -> str:
        return "\n".join(f"== {log}\n{log.read_text()[-1500:]}" for log in sorted(self.dir.glob("10.0.0.?/root/*.log")))
