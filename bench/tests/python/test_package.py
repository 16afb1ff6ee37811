"""The Debian package, the systemd units, the seccomp profile, the Dockerfile and the Helm chart.

The long tests also install the package in a debootstrap root. FELIX_DEBIAN_ROOT names one to reuse.
"""

import contextlib
import json
import os
import pathlib
import queue
import re
import shutil
import socket
import subprocess
import tempfile
import threading

import pytest
import yaml

from deployment import Deployment
from machines import ENV, Machine, network, sh
from processes import BIN_DIR, ROOT, end, program, start
from seccomp import compile_profile
from test_manual import commands
from waiting import until

BINARIES = ["felix", "felix-broker", "felix-ctrl", "felix-bench"]
UNITS = ["felix-broker.service", "felix-ctrl.service"]
DEPLOY = ROOT / "docs/deploy"
as_root = pytest.mark.skipif(os.geteuid() != 0, reason="needs root")
pytestmark = pytest.mark.install


def need(*tools):
    for tool in tools:
        if not shutil.which(tool):
            pytest.skip(f"needs {tool}")


@pytest.fixture
def scratch():
    """Unlike `tmp_path`, it is deleted at once, and other users can enter it."""
    with tempfile.TemporaryDirectory() as directory:
        os.chmod(directory, 0o755)
        yield pathlib.Path(directory)


@pytest.fixture(scope="module")
def package():
    need("dpkg-shlibdeps")
    with tempfile.TemporaryDirectory() as directory:
        # The default, xz, is slow, and lintian rejects an uncompressed package.
        fast = os.environ | {"DPKG_DEB_COMPRESSOR_TYPE": "gzip", "DPKG_DEB_COMPRESSOR_LEVEL": "1"}
        sh("make", "-C", ROOT, "deb", f"BIN={BIN_DIR.resolve()}", f"DEB_DIR={directory}", env=fast)
        yield next(pathlib.Path(directory).glob("felix_*.deb"))


@pytest.fixture(scope="module")
def debian():
    """A clean Debian 12 root, which tests copy. It has Prometheus, because the machines cannot reach a mirror."""
    need("debootstrap")
    with tempfile.TemporaryDirectory() as directory:
        root = os.environ.get("FELIX_DEBIAN_ROOT") or f"{directory}/root"
        if not os.path.exists(root):
            sh("debootstrap", "--variant=minbase", "--include=systemd,dbus,prometheus", "bookworm", root)
        yield root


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


def test_the_package_passes_lintian(package):
    need("lintian")
    lintian = subprocess.run(["lintian", "--no-override", "--fail-on=error", package], capture_output=True, text=True)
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
    assert not crates & {"felix-wire", "proptest", "cc", "async-nats"}


def test_the_servers_report_readiness_and_shutdown_to_systemd(tmp_path, monkeypatch):
    def receive(inbox, wanted):
        """The states up to and including `wanted`."""
        states = []
        while wanted not in states:
            states += [line.partition("=")[0] for line in inbox.get(timeout=30).decode().splitlines()]
        return states

    def listen(path):
        """Reads all the time, as systemd does, because a server blocks once its socket's queue is full."""
        own, inbox = sockets.enter_context(socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)), queue.Queue()
        own.bind(str(path))
        sockets.callback(own.shutdown, socket.SHUT_RD)
        threading.Thread(target=lambda: [inbox.put(sent) for sent in iter(lambda: own.recv(4096), b"")]).start()
        return inbox

    with Deployment(tmp_path) as cluster, contextlib.ExitStack() as sockets:
        inboxes, servers = {}, {}
        for name in ["broker", "ctrl"]:
            inboxes[name] = listen(tmp_path / name)
            monkeypatch.setenv("NOTIFY_SOCKET", str(tmp_path / name))
            monkeypatch.setenv("WATCHDOG_USEC", "800000")
            servers[name] = cluster.server(f"felix-{name}", name, f"--config={cluster.files / name}.toml").spawn()
            # The broker starts first, and is not ready without the control plane.
            for _ in range(3 * (name == "broker")):
                assert "READY" not in receive(inboxes[name], "WATCHDOG")
        for inbox in inboxes.values():
            receive(inbox, "READY")
            receive(inbox, "WATCHDOG")
        assert "live" in cluster.run("node", "ls").stdout
        for name, server in servers.items():
            server.process.terminate()
            receive(inboxes[name], "STOPPING")
            assert server.process.wait(60) == 0


@as_root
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


@as_root
def test_the_demo_runs_under_the_seccomp_profile(scratch):
    need("bwrap")
    with open(compile_profile()) as bpf:
        sandbox = ["bwrap", "--dev-bind", "/", "/", "--die-with-parent", "--seccomp", bpf.fileno()]
        demo = [program("felix"), "dev", "--demo", "--port=0", "--data-dir", scratch / "data"]
        sh(*sandbox, *demo, pass_fds=[bpf.fileno()], env={"HOME": str(scratch)})


@pytest.mark.long
@as_root
def test_the_install_guide_gives_a_cluster_under_systemd(package, debian, scratch):
    need("systemd-nspawn")
    with network(3) as namespaces, contextlib.ExitStack() as running:
        machines = [running.enter_context(Machine(scratch / f"m{at}", path)) for at, path in enumerate(namespaces)]
        first, second, third = machines
        install, create, join, publish, expose, monitor, *more = commands("install")
        for machine in machines:
            sh("cp", "-a", debian, machine.root)
            shutil.copy(package, machine.root / "root")
            # The machines cannot reach a mirror.
            (machine.root / "etc/apt/apt.conf").write_text('APT::Install-Recommends "false";')
            machine.boot()
            machine.run(install)
        first.run("runuser -u nobody -- env HOME=/var/tmp felix dev --demo --data-dir /var/tmp/demo")
        assert first.run(f"systemd-analyze verify --man=no {' '.join(UNITS)} 2>&1") == ""
        first.run(create)
        for number, machine in [(2, second), (3, third)]:
            shutil.move(first.root / f"root/broker-{number}.token", machine.root / "root")
            machine.run(join)
        first.run("\n".join([publish, *more]))
        for machine in machines:
            machine.run(expose)
        first.run(monitor)

        def query(expression):
            return first.run(f"promtool query instant http://127.0.0.1:9090 '{expression}' || true")

        until("all four servers are scraped", lambda: "=> 4 @" in query("sum(up)"), 120)
        until("Prometheus sees three live brokers", lambda: "=> 3 @" in query("sum(felix_broker_membership_live)"), 120)
        until("the stream has a size", lambda: "orders" in query("felix_stream_size_bytes > 0"), 120)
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

        # Two more control-plane instances join from the packaged settings.
        first.run("""echo 'storage_backend = "raft"' >> /etc/felix/ctrl.toml; systemctl restart felix-ctrl""")
        for number, machine in [(2, second), (3, third)]:
            (machine.root / "root/ctrl.token").write_text(first.run("felix cluster invite"))
            shutil.copy(first.root / "etc/felix/store.key", machine.root / "root")
            machine.run(f"""
                install -o felix -m 600 ctrl.token store.key /etc/felix/
                (cat /usr/share/felix/ctrl.toml; echo 'advertise_host = "10.0.0.{number}"') > /etc/felix/ctrl.toml
                systemctl enable --now felix-ctrl""")
        first.run("""until [ "$(felix cluster members | grep -c standby)" = 2 ]; do sleep 0.2; done""")


class Pod:
    """Runs the containers of a rendered StatefulSet's pod in the image, with its user, mounts and variables."""

    def __init__(self, workload, number, namespace, image):
        self.name, self.spec = f"{workload['metadata']['name']}-{number}", workload["spec"]["template"]["spec"]
        self.namespace, self.image, (self.main,) = namespace, image, self.spec["containers"]
        self.user = self.spec["securityContext"]["runAsUser"]
        self.volumes = {"data": image.parent / self.name, "tokens": image.parent / "tokens"}
        self.log = image.parent / f"{self.name}.log"
        sh("install", "-d", "-g", self.spec["securityContext"]["fsGroup"], "-m", "2775", self.volumes["data"])

    def spawn(self, container, command=None, **options):
        with open(compile_profile()) as bpf:
            line = ["nsenter", f"--net={self.namespace}", "bwrap", "--ro-bind", self.image, "/", "--unshare-pid"]
            line += ["--proc", "/proc", "--dev", "/dev", "--die-with-parent", "--seccomp", bpf.fileno()]
            for mount in container["volumeMounts"]:
                kind = "--ro-bind" if mount.get("readOnly") else "--bind"
                line += [kind, self.volumes[mount["name"]], mount["mountPath"]]
            line += ["setpriv", f"--reuid={self.user}", f"--regid={self.user}", "--clear-groups"]
            line += [word.replace("$(POD)", self.name) for word in command or container["command"]]
            env = ENV | {"HOME": "/var/lib/felix", "XDG_CONFIG_HOME": ""}
            return start([*map(str, line)], self.log, env=env, pass_fds=[bpf.fileno()], **options)

    def run(self, container, *command):
        process = self.spawn(container, command, stdout=subprocess.PIPE, text=True)
        output = process.communicate(timeout=120)[0]
        assert process.returncode == 0, self.log.read_text()
        return output

    def start(self, address):
        for container in self.spec.get("initContainers", []):
            self.run(container)
        process = self.spawn(self.main)
        ports = {port["name"]: port["containerPort"] for port in self.main["ports"]}
        for probe in ["startupProbe", "livenessProbe", "readinessProbe"]:
            get = self.main[probe]["httpGet"]
            url = f"http://{address}:{ports[get['port']]}{get['path']}"
            curl = ["nsenter", f"--net={self.namespace}", "curl", "--noproxy", "*", "-fs", url]

            def passes(curl=curl):
                assert process.poll() is None, self.log.read_text()
                return subprocess.run(curl, capture_output=True).returncode == 0

            until(f"the {probe} of {self.name}", passes, 60)
        return process


def build_image(image, debian, package):
    """Applies the Dockerfile's last stage to a Debian root."""
    sh("cp", "-a", debian, image)
    shutil.copy(package, image / "tmp")
    stage = (DEPLOY / "Dockerfile").read_text().rpartition("\nFROM ")[2]
    sandbox = ["bwrap", "--bind", image, "/", "--proc", "/proc", "--dev", "/dev", "--cap-add", "ALL"]
    sandbox += ["--ro-bind", "/etc/hosts", "/etc/hosts", "--ro-bind", "/etc/resolv.conf", "/etc/resolv.conf"]
    for line in re.findall(r"^RUN (.*)", stage, re.M):
        sh(*sandbox, "sh", "-c", line, env=os.environ | ENV)
    assert re.search(r"^USER (.*)", stage, re.M)[1] == sh("stat", "-c%u:%g", image / "var/lib/felix").strip()


@pytest.mark.long
@as_root
def test_the_charts_commands_give_a_cluster_in_the_image(package, debian, scratch):
    helm = shutil.which("helm") or ROOT / "target/helm/bin/helm"
    need(helm, "bwrap")
    sh(helm, "lint", "--strict", DEPLOY / "helm")
    settings = {"fsync": "on_commit", "segment_bytes": 16 << 20, "pin": False, "cores": [0], "spin_us": 0}
    rendered = sh(helm, "template", "felix", DEPLOY / "helm", f"--set-json=broker.settings={json.dumps(settings)}")
    sets = {each["metadata"]["name"]: each for each in yaml.safe_load_all(rendered) if each["kind"] == "StatefulSet"}
    image = scratch / "image"
    build_image(image, debian, package)
    domain = "default.svc.cluster.local"
    hosts = [f"10.0.0.{2 + at} felix-broker-{at}.felix-broker.{domain}" for at in range(3)]
    (image / "etc/hosts").write_text("\n".join([f"10.0.0.1 felix-ctrl.{domain}", *hosts, ""]))
    (scratch / "tokens").mkdir()
    with network(4) as namespaces, contextlib.ExitStack() as running:
        ctrl = Pod(sets["felix-ctrl"], 0, namespaces[0], image)
        # The init container runs again at every start.
        ctrl.run(ctrl.spec["initContainers"][0])
        running.callback(end, ctrl.start("10.0.0.1"))
        for at in range(sets["felix-broker"]["spec"]["replicas"]):
            pod = Pod(sets["felix-broker"], at, namespaces[1 + at], image)
            (scratch / "tokens" / pod.name).write_text(ctrl.run(ctrl.main, "felix", "node", "invite", pod.name))
            running.callback(end, pod.start(f"10.0.0.{2 + at}"))
        script = """felix stream create orders --durable --shards 3 --replication-factor 3 >&2
            seq 100 | felix pub orders >&2
            felix sub orders --from earliest --count 100 | wc -l"""
        assert ctrl.run(ctrl.main, "sh", "-ec", script) == "100\n"
