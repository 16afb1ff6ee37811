"""The Debian package, the systemd units and the seccomp profile."""

import contextlib
import json
import os
import queue
import re
import shutil
import socket
import subprocess
import threading
import time

import pytest

from support.certificates import write_authority_and_leaf
from support.cluster import Cluster
from support.machines import ENV, Machine, network, sh
from support.manual import PAGES, commands, dead_links
from support.needs import need
from support.processes import program
from support.seccomp import compile_profile
from support.waiting import until

BINARIES = ["felix", "felix-broker", "felix-ctrl", "felix-bench"]
UNITS = ["felix-backup.service", "felix-bridge.service", "felix-broker.service", "felix-ctrl.service"]
UNITS += ["felix-gateway.service"]
GATEWAY = """
mkdir /etc/felix/gateway; cd /etc/felix/gateway
cp /usr/share/felix/gateway.env ../ca.pem ../controlplane-ca.pem .
cp /root/leaf.pem gateway.pem; cp /root/leaf.key gateway-key.pem; chown -R felix .
sed -i 's/^FELIX_BROKERS=/&10.0.0.1/; s|^FELIX_CONTROLPLANE_URL=|&https://10.0.0.1:8443|' gateway.env
systemctl enable --now felix-gateway
felix key create web --permission 'stream.subscribe:stream:main/default/*'
"""
pytestmark = pytest.mark.install


def test_the_package_has_binaries_units_man_pages_and_completions(package, scratch):
    sh("dpkg-deb", "--extract", package, scratch)
    assert "libc6" in sh("dpkg-deb", "--field", package, "Depends")
    # dpkg deletes what it owns.
    assert not (scratch / "etc").exists() and not (scratch / "var").exists()
    share = scratch / "usr/share"
    for name in BINARIES:
        assert sh(scratch / "usr/bin" / name, "--version").startswith(f"{name} ")
        for path in ["man/man1/{}.1.gz", "zsh/vendor-completions/_{}", "fish/vendor_completions.d/{}.fish"]:
            assert (share / path.format(name)).stat().st_size > 200
        complete = f"""
            . {share}/bash-completion/completions/{name}
            COMP_WORDS=({name} completions z) COMP_CWORD=2
            $(complete -p {name} | grep -o ' _[a-z_-]*') {name} z completions
            echo $COMPREPLY"""
        assert sh("bash", "-c", complete) == "zsh\n", name
    assert "durable" in sh("zcat", share / "man/man1/felix-stream-create.1.gz")
    # This module imports the JavaScript client.
    need("node")
    sh("env", "FELIX_KEY=key", "node", share / "doc/felix/examples/gateway.mjs")
    for server in ["broker", "ctrl"]:
        settings = (share / f"felix/{server}.toml").read_text()
        (scratch / "all.toml").write_text(re.sub(r"^# (\w+ = )", r"\1", settings, flags=re.M))
        sh(program(f"felix-{server}"), "config", "print", f"--config={scratch}/all.toml")
    need("systemd-analyze")
    for unit in UNITS:
        text = (scratch / "lib/systemd/system" / unit).read_text()
        (scratch / unit).write_text(text.replace("=/usr/bin/", f"={scratch}/usr/bin/"))
    verified = sh("sh", "-c", f"systemd-analyze verify --man=no {scratch}/*.service 2>&1")
    assert "felix" not in verified, verified


def test_the_package_has_the_whole_manual_without_dead_links(package, scratch):
    sh("dpkg-deb", "--extract", package, scratch)
    manual = scratch / "usr/share/doc/felix"
    pages = [*manual.glob("*.md"), *manual.glob("*/*.md")]
    expected = ["CHANGELOG", *(name.rpartition("/")[2] for name in PAGES)]
    assert sorted(page.stem for page in pages) == sorted(expected)
    assert "](index.md)" in (manual / "README.md").read_text()
    assert dead_links(pages) == []


@pytest.mark.deadline(1200)
def test_the_package_passes_lintian(package):
    need("lintian")
    # The spelling check reads every string of the binaries, and reports nothing that counts as an error.
    command = ["lintian", "--no-override", "--fail-on=error", "--dont-check-part=binaries/spelling", package]
    lintian = subprocess.run(command, capture_output=True, text=True)
    print(lintian.stdout, lintian.stderr)
    assert lintian.returncode == 0


def test_the_package_has_the_licences_of_its_dependencies(package, scratch):
    sh("dpkg-deb", "--extract", package, scratch)
    path = "usr/share/felix/third-party-licenses.txt"
    assert path in (scratch / "usr/share/doc/felix/copyright").read_text()
    index, *sections = (scratch / path).read_text().split("\n" + "#" * 100 + "\n")
    for source, words in [
        (r"tokio \S+: LICENSE", "Tokio Contributors"),
        (r"ratatui \S+: LICENSE", "Permission is hereby granted"),
        (r"aws-lc-sys \S+: aws-lc/LICENSE", "OpenSSL"),
        (r"libmimalloc-sys \S+: c_src/mimalloc/\S*LICENSE", "Microsoft Corporation"),
    ]:
        assert any(re.search(f"^{source}$", text, re.M) and words in text for text in sections), source
    texts = [section.partition("\n\n")[2].strip() for section in sections]
    assert len(texts) == len(set(texts))
    crates = {line.partition(" ")[0] for line in index.splitlines()}
    assert "flatbuffers" in crates
    # Our own crate, a dev-dependency, a build dependency and the dependency of a disabled feature.
    assert not crates & {"felix-wire", "proptest", "cc"}


@pytest.mark.slow
def test_the_servers_report_readiness_and_shutdown_to_systemd(tmp_path, monkeypatch):
    def receive(inbox, wanted):
        """The lines up to and including `wanted`."""
        lines, deadline = [], time.monotonic() + 60
        while wanted not in lines:
            assert time.monotonic() < deadline, f"no {wanted} in {set(lines)}"
            lines += inbox.get(timeout=60).decode().splitlines()
        return lines

    def listen(path):
        """Reads all the time, as systemd does, because a server blocks once its socket's queue is full."""
        own, inbox = sockets.enter_context(socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)), queue.Queue()
        own.bind(str(path))
        sockets.callback(own.shutdown, socket.SHUT_RD)
        threading.Thread(target=lambda: [inbox.put(sent) for sent in iter(lambda: own.recv(4096), b"")]).start()
        return inbox

    with Cluster(tmp_path, instances=0) as cluster, contextlib.ExitStack() as sockets:
        inboxes, servers, began = {}, {}, time.monotonic()
        for name in ["broker", "ctrl"]:
            inboxes[name] = listen(tmp_path / name)
            monkeypatch.setenv("NOTIFY_SOCKET", str(tmp_path / name))
            monkeypatch.setenv("WATCHDOG_USEC", "800000")
            servers[name] = cluster.server(f"felix-{name}", name, f"--config={cluster.files / name}.toml").spawn()
            if name == "broker":
                # Without a control plane, the start completes after 10 s, and the status shows that the broker waits.
                lines = receive(inboxes[name], "READY=1")
                assert time.monotonic() - began >= 10 and "WATCHDOG=1" in lines
                assert "waiting for the control plane" in [line for line in lines if line.startswith("STATUS=")][-1]
        for inbox in inboxes.values():
            assert "READY=1" in receive(inbox, "STATUS=serving")
            receive(inbox, "WATCHDOG=1")
        assert "live" in cluster.run("node", "ls").stdout
        for name, server in servers.items():
            server.process.terminate()
            receive(inboxes[name], "STOPPING=1")
            assert server.process.wait(60) == 0


@pytest.mark.root
def test_init_gives_the_servers_files_to_the_owner_of_the_data_directory(scratch):
    data, nobody = scratch / "data", 65534
    data.mkdir()
    os.chown(data, nobody, nobody)
    # That user may be unable to read the checkout.
    shutil.copy(program("felix-ctrl"), scratch)
    env = {"HOME": str(scratch), "FELIX_BIN_DIR": str(scratch)}
    sh(program("felix"), "init", scratch / "etc", "--data-dir", data, env=env)
    owned = {path.name for path in (scratch / "etc").iterdir() if path.stat().st_uid == nobody}
    assert owned == {"store.key", "broker.token", "broker.toml", "ctrl.toml"}
    assert {path.stat().st_uid for path in data.rglob("*")} == {nobody}
    assert {path.stat().st_mode & 0o077 for path in (scratch / "etc").iterdir() if path.suffix != ".pem"} == {0}
    again = [program("felix"), "init", scratch / "other", "--context=other", "--data-dir", data]
    assert b"data of another cluster" in subprocess.run(again, env=env, capture_output=True).stderr


@pytest.mark.root
def test_the_demo_runs_under_the_seccomp_profile(scratch):
    need("bwrap")
    with open(compile_profile()) as bpf:
        sandbox = ["bwrap", "--dev-bind", "/", "/", "--die-with-parent", "--seccomp", bpf.fileno()]
        demo = [program("felix"), "dev", "--demo", "--port=0", "--data-dir", scratch / "data"]
        sh(*sandbox, *demo, pass_fds=[bpf.fileno()], env={"HOME": str(scratch)})


@pytest.mark.long
@pytest.mark.root
def test_the_install_guide_gives_a_cluster_under_systemd(package, debian, scratch):
    need("systemd-nspawn")
    with network(3) as namespaces, contextlib.ExitStack() as running:
        machines = [running.enter_context(Machine(scratch / f"m{at}", path)) for at, path in enumerate(namespaces)]
        first, second, third = machines
        install, expose, monitor = commands("install")
        (scratch / "store").mkdir()
        for machine in machines:
            machine.create(debian, package)
            machine.boot(f"--bind={scratch}/store:/mnt/store")
            machine.run(f"{install}\nchown felix /mnt/store")
        first.run("runuser -u nobody -- env HOME=/var/tmp felix dev --demo --data-dir /var/tmp/demo")
        assert first.run(f"systemd-analyze verify --man=no {' '.join(UNITS)} 2>&1") == ""
        for line in "\n".join(commands("cluster", "Three machines")).splitlines():
            line = line.replace(" --start", " --start --storage-dir /srv/log --set offload_dir=/mnt/store")
            local, *remote = re.split(r" \| ssh 10\.0\.0\.(\d) ", line)
            output = first.run(local)
            if remote:
                machines[int(remote[0]) - 1].run(remote[1], input=output)
        first.run("""until [ "$(felix cluster members | grep -c standby)" = 2 ]; do sleep 0.2; done""")
        assert first.run("felix volume ls").count("/srv/log") == 3
        second.run("systemctl enable --now felix-backup")
        until("a backup appears", lambda: json.loads(first.run("felix cluster backups -o json")), 60)
        for machine in machines:
            machine.run(expose)
        first.run(monitor)

        def query(expression):
            return first.run(f"promtool query instant http://127.0.0.1:9090 '{expression}' || true")

        until("all six servers are scraped", lambda: "=> 6 @" in query("sum(up)"), 120)
        until("Prometheus sees three live brokers", lambda: "=> 3 @" in query("sum(felix_broker_membership_live)"), 120)
        until("the stream has a size", lambda: "orders" in query("felix_stream_size_bytes > 0"), 120)
        write_authority_and_leaf(first.root / "root")
        curl = ["curl", "-fsS", "--retry", "8", "--retry-connrefused", "--cacert", first.root / "root/ca.pem"]
        curl += ["-H", f"Authorization: Bearer {first.run(GATEWAY).strip()}"]
        url = "https://127.0.0.1:8480/v1/namespaces/default/streams/orders/records"
        assert json.loads(sh("nsenter", f"--net={namespaces[0]}", *curl, url, env=ENV))["records"]
        # Its warnings depend on the host's UDP buffers.
        report = second.run("runuser -u felix -- felix doctor || true")
        assert "joined as broker-2" in report and "errors: 0" in report, report
        status = first.run("cat /proc/$(systemctl show -P MainPID felix-broker)/status")
        assert "NoNewPrivs:\t1" in status and re.search(r"CapBnd:\t0+\n", status)
        first.run("! runuser -u felix cat /etc/felix/admin.key && ! runuser -u nobody cat /etc/felix/store.key")

        # A graceful restart, a crash, and a hang that only the watchdog can end.
        healthy = "timeout 90 sh -c 'until felix cluster health; do sleep 0.2; done'"
        restarted = """
            until [ "$(systemctl show -P NRestarts felix-broker)" = 1 ]; do sleep 0.1; done
            systemctl start felix-broker"""
        first.run(f"systemctl stop felix-broker felix-ctrl; systemctl start felix-ctrl felix-broker; {healthy}")
        assert "Failed" not in first.run("journalctl -u 'felix-*' _PID=1")
        second.run(f"systemctl kill -s KILL felix-broker {restarted}")
        first.run(healthy)
        third.run(f"systemctl kill -s STOP felix-broker {restarted}")
        first.run(healthy)

        pid = "systemctl show -P MainPID felix-broker"
        assert first.run(pid) == first.run(f"dpkg -i felix_*.deb >&2; {pid}")
        first.run(f"apt purge -y felix; [ $({pid}) = 0 ]; {install}\nsystemctl start felix-ctrl felix-broker")
        assert first.run(f"{healthy} >&2; felix sub orders --from earliest --count 1") == "hello\n"
