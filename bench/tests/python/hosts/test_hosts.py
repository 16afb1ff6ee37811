"""The binaries on hosts unlike this one, imitated by `host_shim.c`."""

import itertools
import json
import os
import pathlib
import re
import socket
import subprocess

import pytest

from support.certificates import write_authority_and_leaf
from support.doctors import checks, doctor, statuses
from support.machines import network, sh
from support.needs import find_tool
from support.processes import program
from support.waiting import until

BTRFS, TMPFS, ZFS = "9123683e", "01021994", "2fc12fc1"
UNIFIED = {"proc/self/cgroup": "0::/pod/app", "proc/self/mountinfo": "1 1 0:1 / /sys/fs/cgroup rw - cgroup2 none rw"}
HYBRID = {
    "proc/self/cgroup": "4:memory:/pod/app\n0::/other",
    "proc/self/mountinfo": "1 1 0:1 / /sys/fs/cgroup/memory rw - cgroup cgroup rw,memory",
}


@pytest.fixture
def host(shim, tmp_path):
    """Writes the shim's control files and returns the environment that loads it."""

    def write(files):
        for name, text in files.items():
            (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
            (tmp_path / name).write_text(text)
        return {"LD_PRELOAD": str(shim), "FAKE_HOST": str(tmp_path)}

    return write


def edited(name, field, value):
    """A file of this machine with the value of one field replaced."""
    return {name: re.sub(f"{field}.*", f"{field}\t{value}", pathlib.Path("/", name).read_text())}


def cores(broker):
    return int(until("the first log line", lambda: re.search(r'starting.*cores"?[=:](\d+)', broker.log.read_text()))[1])


def test_offline_cpus_are_not_used(small_broker, host):
    online = os.sched_getaffinity(0)
    status = edited("proc/self/status", "Cpus_allowed_list:", f"{min(online)},1000")
    broker = small_broker(env=host(status), cores="auto", pin="true")
    assert 1 <= cores(broker) <= len(online)


@pytest.mark.parametrize(
    "limit",
    [
        pytest.param({**UNIFIED, "sys/fs/cgroup/pod/app/cpu.max": "100000 100000"}, id="cpu quota"),
        pytest.param({**UNIFIED, "sys/fs/cgroup/pod/memory.max": "200000000"}, id="memory of an ancestor"),
        pytest.param({**HYBRID, "sys/fs/cgroup/memory/pod/app/memory.limit_in_bytes": "200000000"}, id="memory in v1"),
    ],
)
def test_a_cgroup_limits_the_number_of_cores(small_broker, host, limit):
    assert cores(small_broker(env=host(limit), cores="auto")) == 1


def test_the_memlock_advice_grows_with_the_cores(small_broker, host):
    files = edited("proc/self/limits", "Max locked memory", "524288 524288") | edited("proc/self/status", "CapEff:", 0)
    broker = small_broker(env=host(files), cores="0-11")
    assert int(until("the advice", lambda: re.search(r"ulimit -l (\d+)", broker.log.read_text()))[1]) > 512


@pytest.mark.parametrize(("fault", "cause"), [("no-fallocate", "without fallocate"), ("large-sectors", "sectors of")])
def test_an_unusable_volume_is_refused_with_its_cause(small_broker, host, fault, cause):
    with pytest.raises(AssertionError, match=f"(?s)ended with 1 .*{cause}"):
        small_broker(env=host({fault: ""}))


@pytest.mark.parametrize(("magic", "warning"), [(TMPFS, "a reboot erases"), (ZFS, "reserves no space")])
def test_a_risky_file_system_gets_a_warning(small_broker, host, magic, warning):
    broker = small_broker(env=host({"file-system": magic}))
    assert broker.stop() == 0 and warning in broker.log.read_text()


def test_log_files_on_btrfs_are_not_copied_on_write(small_broker, host, tmp_path):
    broker = small_broker(env=host({"file-system": BTRFS}))
    broker.run(f"pub {broker.create_stream('s', durable=True)}", stdin="record")
    assert {"seg", "slot"} <= set(re.findall(r"^nocow .*\.(\w+)$", (tmp_path / "calls").read_text(), re.M))


def test_every_name_that_a_start_creates_is_synced(small_broker, host, tmp_path):
    assert small_broker(env=host({}), storage_dir=tmp_path / "new/volume").stop() == 0
    calls = [line.split(" ", 1) for line in (tmp_path / "calls").read_text().splitlines()]
    created = {path: at for at, (call, path) in enumerate(calls) if call == "created"}
    assert {"new", "volume", "storage-folders"} <= set(map(os.path.basename, created))
    assert [path for path, at in created.items() if ["synced", os.path.dirname(path)] not in calls[at:]] == []


@pytest.mark.parametrize(
    ("bind", "dns", "advertised"), [("0.0.0.0", {}, "127.0.0.1"), ("[::]", {"dns-late": ""}, "[::1]")]
)
def test_the_advertised_address_follows_the_bound_family_and_late_dns(small_broker, host, bind, dns, advertised):
    try:
        socket.create_server(("::1", 0), family=socket.AF_INET6).close()
    except OSError:
        pytest.skip("this machine has no IPv6 loopback")
    broker = small_broker(
        env=host({"ctrl.test": "::1 127.0.0.1", **dns}),
        relay=lambda plane: plane.url.replace("127.0.0.1", "ctrl.test"),
        quic_bind=f"{bind}:0",
    )
    assert broker.plane.node("node-1")["spec"]["client_addr"] == f"{advertised}:{broker.port}"


def test_the_cli_verifies_the_host_that_it_dials(small_broker, host):
    broker = small_broker()
    command = f"pub {broker.create_stream('s')} --brokers broker.test:{broker.port}"
    env = host({"broker.test": "127.0.0.1"})
    broker.refused("--server-name", command, stdin="record", env=env)
    broker.stop()
    write_authority_and_leaf(broker.directory, hosts=["broker.test"])
    broker.start()
    broker.run(command, stdin="record", env=env)


def test_a_mistyped_control_plane_is_not_reported_as_an_unknown_outcome(small_broker, host):
    failed = small_broker().run("stream create s --controlplane-url http://typo.test", env=host({}), check=False)
    assert failed.returncode == 3, failed.stderr


def test_the_doctor_finds_each_problem_of_a_bad_host(host, tmp_path):
    files = {
        "proc/sys/kernel/osrelease": "5.4.0-42-generic",
        "proc/sys/net/core/rmem_max": "212992",
        "proc/self/limits": "Max locked memory 4096 4096\nMax open files 100 100",
        "proc/net/route": "Iface Destination\ntun0 00000000",
        "sys/class/net/tun0/mtu": "1000",
        "no-fallocate": "",
    }
    env, flag = host(files), f"--data-dir={tmp_path}/data"
    found = statuses(flag, env=env)
    assert {found[name] for name in ["kernel", "udp_receive", "memlock", "open_files", "mtu"]} == {"warning"}
    assert found["storage"] == "error"
    assert not list(tmp_path.glob(".felix*")) and not (tmp_path / "data").exists()
    script = doctor("--fix-script", flag, env=env).stdout
    assert all(text in script for text in ["\nsysctl -w net.core.rmem_max=8388608\n", " - memlock ", " - nofile "])
    subprocess.run(["sh", "-n", "-c", script], check=True)


def topology(*places):
    """The files of a host on which the CPUs of this process have these nodes and siblings, in turn."""
    cpus, files = sorted(os.sched_getaffinity(0)), {}
    for cpu, (node, siblings) in zip(cpus, itertools.cycle(places)):
        directory = f"sys/devices/system/cpu/cpu{cpu}"
        files |= {f"{directory}/node{node}/cpulist": "", f"{directory}/topology/thread_siblings_list": siblings}
    return files


def test_physical_cores_leave_out_smt_siblings(small_broker, host):
    env = host(topology((0, "0-1023")))
    assert cores(small_broker(env=env, cores="physical", pin="true")) == 1
    assert "physical cores: 1, NUMA nodes: 1" in checks(env=env)["topology"]["message"]


@pytest.mark.skipif(len(os.sched_getaffinity(0)) < 2 or not os.path.exists("/proc/self/numa_maps"), reason="needs NUMA")
def test_on_several_numa_nodes_each_core_keeps_its_memory_local(small_broker, host):
    broker = small_broker(env=host(topology((0, "0"), (1, "1"))), cores="auto", pin="true")
    threads = pathlib.Path(f"/proc/{broker.process.pid}/task").iterdir()
    local = {(own / "comm").read_text() for own in threads if (own / "numa_maps").read_text().split()[1] == "local"}
    assert all(any(name.startswith(f"felix-core-{core}") for name in local) for core in range(2))


def test_the_doctor_checks_the_queues_and_interrupts_of_an_interface(host):
    nic = "sys/class/net/ens5"
    files = {"proc/net/route": "Iface Destination\nens5 00000000", f"{nic}/mtu": "9001"}
    files |= {"proc/net/ipv6_route": "", f"{nic}/device/numa_node": "-1"}
    for queue in range(2):
        files |= {f"{nic}/queues/{way}-{queue}/rps_cpus": "00,00000000\n" for way in ["rx", "tx"]}
        files |= {f"{nic}/device/msi_irqs/900{queue}": "", f"proc/irq/900{queue}/effective_affinity_list": "0"}

    def found(cores="0-31", **changes):
        rows = checks(f"--cores={cores}", f"--pin={str(cores == 'auto').lower()}", env=host(files | changes))
        return [rows[name]["remedy"] or "ok" for name in ["mtu", "nic_queues", "interrupts"]]

    mtu, queues, interrupts = found()
    assert mtu == "ok" and "`ethtool -L ens5 combined 4`" in queues and "irqbalance" in interrupts
    files["proc/irq/9001/effective_affinity_list"] = "2-3"
    assert found("0-15") == ["ok"] * 3
    assert found(**{f"{nic}/queues/rx-{queue}/rps_cpus": "ff" for queue in range(2)})[1] == "ok"
    assert found("auto", **{f"{nic}/device/numa_node": "7"})[2] == "set `cores` to CPUs of node 7"


@pytest.mark.root
def test_the_doctor_names_the_offloads_that_are_off():
    def offloads(namespace, flags):
        sh("nsenter", f"--net={namespace}", find_tool("ethtool"), "-K", "eth0", *flags.split())
        command = ["nsenter", f"--net={namespace}", program("felix"), "doctor", "-o", "json"]
        rows = json.loads(subprocess.run(command, capture_output=True).stdout)["checks"]
        return next(row["remedy"] for row in rows if row["check"] == "offloads")

    with network(1) as [namespace]:
        assert offloads(namespace, "gro off gso off") == "`ethtool -K eth0 gso on gro on`"
        assert offloads(namespace, "gro on gso on") is None
