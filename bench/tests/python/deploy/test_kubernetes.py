"""The Dockerfile and the Helm chart, against kube-apiserver and etcd on a private network.

The tests stand in for the StatefulSet controller, the scheduler, the kubelet and DNS.
"""

import contextlib
import json
import os
import pathlib
import re
import shutil
import subprocess
import tempfile
import time

import pytest
import yaml

from support.certificates import write_authority_and_leaf
from support.machines import ENV, build_package, debian_root, network, sh
from support.needs import need
from support.processes import ROOT, end, start
from support.seccomp import compile_profile
from support.waiting import until

pytestmark = [pytest.mark.install, pytest.mark.long, pytest.mark.root]

CHART = ROOT / "docs/deploy/helm"
GUIDE = (ROOT / "docs/operate/containers.md").read_text()
HELM = shutil.which("helm") or ROOT / "target/helm/bin/helm"
TOOLS = ROOT / "target/kubernetes/bin"
# It has one instance, and brokers that join with tokens from a secret.
PREVIOUS_CHART = "cb1a8af:docs/deploy/helm"
API_URL = "https://kubernetes.test:6443"
INSTANCES, BROKERS = ([f"felix-{role}-{at}" for at in range(3)] for role in ["ctrl", "broker"])
GATEWAY = "felix-gateway-0"
# The API server has the address 10.0.0.1.
ADDRESSES = {name: f"10.0.0.{at}" for at, name in enumerate([*INSTANCES, *BROKERS, "billing", GATEWAY], 2)}
SETTINGS = {"fsync": "on_commit", "segment_bytes": 16 << 20, "pin": False, "cores": [0], "spin_us": 0}
SMALL = f"--set-json=broker.settings={json.dumps(SETTINGS)}"
OWN_API = f"--set=ctrl.settings.kubernetes_url={API_URL}"
PUBLISH = "felix stream create orders --durable --shards 3; seq 100 | felix pub orders"
COUNT = "felix sub orders --from earliest --until-end | wc -l"


def host(pod):
    return f"{pod}.{pod.rpartition('-')[0]}.default.svc.cluster.local"


@pytest.fixture(scope="module")
def image():
    """A Debian root with the Dockerfile's last stage applied."""
    need(HELM, TOOLS / "kube-apiserver", "bwrap")
    with tempfile.TemporaryDirectory() as directory:
        root = pathlib.Path(directory, "image")
        sh("cp", "-a", debian_root(directory), root)
        build_package(root / "tmp")
        stage = (CHART.parent / "Dockerfile").read_text().rpartition("\nFROM ")[2]
        sandbox = ["bwrap", "--bind", root, "/", "--proc", "/proc", "--dev", "/dev", "--cap-add", "ALL"]
        sandbox += ["--ro-bind", "/etc/hosts", "/etc/hosts", "--ro-bind", "/etc/resolv.conf", "/etc/resolv.conf"]
        for line in re.findall(r"^RUN (.*)", stage, re.M):
            sh(*sandbox, "sh", "-c", line, env=os.environ | ENV)
        assert re.search(r"^USER (\d+)", stage, re.M)[1] + ":0\n" == sh("stat", "-c%u:%g", root / "var/lib/felix")
        hosts = [f"{ADDRESSES[pod]} {host(pod)}" for pod in INSTANCES + BROKERS]
        hosts += [f"{ADDRESSES[pod]} felix-ctrl.default.svc.cluster.local" for pod in INSTANCES]
        (root / "etc/hosts").write_text("\n".join(["10.0.0.1 kubernetes.test", *hosts, ""]))
        (root / "etc/host.conf").write_text("multi on\n")
        (root / "etc/resolv.conf").write_text("")
        yield root


@pytest.fixture
def kube(image):
    with tempfile.TemporaryDirectory() as directory, Kubernetes(pathlib.Path(directory), image) as kube:
        kube.boot()
        yield kube


class Kubernetes(contextlib.ExitStack):
    """An API server, and a node in each of three zones."""

    def __init__(self, directory, image):
        super().__init__()
        self.dir, self.image, self.pods, self.secrets = directory, image, {}, {}

    def boot(self):
        self.network, *others = self.enter_context(network(1 + len(ADDRESSES)))
        self.networks = dict(zip(ADDRESSES, others, strict=True))
        write_authority_and_leaf(self.dir, ["kubernetes.test"])
        (self.dir / "users.csv").write_text("secret,admin,admin,system:masters\n")
        etcd = ["etcd", "--data-dir=etcd"]
        api = ["kube-apiserver", "--etcd-servers=http://127.0.0.1:2379", "--advertise-address=10.0.0.1"]
        api += ["--tls-cert-file=leaf.pem", "--tls-private-key-file=leaf.key", "--token-auth-file=users.csv"]
        api += ["--authorization-mode=RBAC", f"--service-account-issuer={API_URL}"]
        api += ["--service-account-key-file=leaf.pem", "--service-account-signing-key-file=leaf.key"]
        api += ["--service-cluster-ip-range=10.1.0.0/24"]
        for name, *flags in [etcd, api]:
            command = ["nsenter", f"--net={self.network}", TOOLS / name, *flags]
            self.callback(end, start(command, self.dir / f"{name}.log", cwd=self.dir), 1)
        self.kubectl("config set-cluster test --server=https://127.0.0.1:6443 --certificate-authority=ca.pem")
        self.kubectl("config set-credentials test --token=secret")
        self.kubectl("config set-context test --cluster=test --user=test")
        self.kubectl("config use-context test")
        self.wait("the API server is ready", lambda: self.succeeds(self.kubectl, "get --raw /readyz"))
        self.add_namespace("shop")
        self.add_namespace("default")
        self.kubectl("label namespace default pod-security.kubernetes.io/enforce=restricted")
        for at in range(3):
            self.apply("Node", {"name": f"node-{at}", "labels": {"topology.kubernetes.io/zone": f"zone-{at}"}})

    def add_namespace(self, name):
        self.apply("Namespace", {"name": name})
        self.kubectl(f"-n {name} create serviceaccount default")
        self.kubectl(f"-n {name} create configmap kube-root-ca.crt --from-file=ca.crt=ca.pem")

    def run(self, *command, **options):
        env = ENV | {"HOME": str(self.dir), "KUBECONFIG": str(self.dir / "kubeconfig")}
        return sh("nsenter", f"--net={self.network}", *command, env=env, cwd=self.dir, **options)

    def kubectl(self, words, **options):
        return self.run(TOOLS / "kubectl", *words.split(), **options)

    def get(self, words):
        return json.loads(self.kubectl(f"get {words} -o json"))

    def apply(self, kind, metadata, **fields):
        document = {"apiVersion": "v1", "kind": kind, "metadata": metadata, **fields}
        return json.loads(self.kubectl("apply -f - -o json", input=json.dumps(document)))

    @staticmethod
    def succeeds(call, *arguments):
        with contextlib.suppress(AssertionError):
            call(*arguments)
            return True

    def wait(self, what, look):
        try:
            until(what, lambda: look() or time.sleep(0.5), 90)
        except AssertionError:
            for log in sorted(self.dir.glob("*.log")):
                print(f"== {log.name}\n{log.read_text()[-2000:]}")
            raise

    def create(self, *names):
        """Creates pods from their StatefulSets, in place of any earlier ones."""
        for name in names:
            self.delete(name)
            workload, _, ordinal = name.rpartition("-")
            owner = self.get(f"statefulset {workload}")["spec"]
            assert int(ordinal) < owner["replicas"]
            spec = owner["template"]["spec"] | {"nodeName": f"node-{ordinal}"}
            for claim in (each["metadata"]["name"] for each in owner["volumeClaimTemplates"]):
                volume = {"name": claim, "persistentVolumeClaim": {"claimName": f"{claim}-{name}"}}
                spec.setdefault("volumes", []).append(volume)
            self.pods[name] = self.enter_context(Pod(self, self.apply("Pod", {"name": name}, spec=spec)))

    def delete(self, name):
        if name in self.pods:
            self.pods.pop(name).close()
            self.kubectl(f"delete pod {name} --force")

    def settle(self):
        self.wait("every pod is ready", lambda: all([pod.step() for pod in self.pods.values()]))

    def admin(self, script):
        return self.pods[INSTANCES[0]].exec(script)

    def wait_for_health(self, instances=3):
        def has_voters():
            roles = re.findall(r" (active|standby|learner) +(\w+)", self.admin("felix cluster members"))
            return sorted(roles) == [("active", "up")] + [("standby", "up")] * (instances - 1)

        self.settle()
        self.wait("the cluster is healthy", lambda: self.succeeds(self.admin, "felix cluster health"))
        self.wait("every instance votes", has_voters)


class Pod(contextlib.ExitStack):
    """Runs the containers of a Pod object in the image, with their mounts and variables."""

    def __init__(self, kube, document):
        super().__init__()
        self.kube, self.spec, self.name = kube, document["spec"], document["metadata"]["name"]
        self.namespace, self.log = document["metadata"]["namespace"], kube.dir / f"{self.name}.log"
        (self.main,) = self.spec["containers"]
        self.waiting, self.process, self.is_ready = [*self.spec.get("initContainers", []), self.main], None, False
        self.volumes = {}
        for volume in self.spec["volumes"]:
            claim = volume.get("persistentVolumeClaim", {}).get("claimName")
            self.volumes[volume["name"]] = path = kube.dir / (claim or document["metadata"]["uid"] + volume["name"])
            sh("install", "-d", "-g", 10001, "-m", "2775", path)

    def token(self, audience):
        words = f"-n {self.namespace} create token {self.spec['serviceAccountName']}"
        words += f" --bound-object-kind=Pod --bound-object-name={self.name}"
        return self.kube.kubectl(words + (f" --audience={audience}" if audience else ""))

    def project(self):
        for volume in self.spec["volumes"]:
            path, files = self.volumes[volume["name"]], {}
            if secret := volume.get("secret"):
                files = self.kube.secrets[secret["secretName"]]
            for source in volume.get("projected", {}).get("sources", []):
                if config := source.get("configMap"):
                    files |= self.kube.get(f"-n {self.namespace} configmap {config['name']}").get("data", {})
                elif secret := source.get("secret"):
                    files |= self.kube.secrets[secret["name"]]
                elif "downwardAPI" in source:
                    files["namespace"] = self.namespace
                elif not (path / (token := source["serviceAccountToken"])["path"]).exists():
                    files[token["path"]] = self.token(token.get("audience"))
            for name, text in files.items():
                (path / "new").write_text(text)
                (path / "new").rename(path / name)

    def spawn(self, container, command, **options):
        line = ["nsenter", f"--net={self.kube.networks[self.name]}", "bwrap", "--ro-bind", self.kube.image, "/"]
        line += ["--unshare-pid", "--proc", "/proc", "--dev", "/dev", "--die-with-parent"]
        for mount in container["volumeMounts"]:
            # /var/run is an absolute link, which would lead out of the image.
            target = mount["mountPath"].replace("/var/run/", "/run/")
            (self.kube.image / target[1:]).mkdir(parents=True, exist_ok=True)
            line += ["--ro-bind" if mount.get("readOnly") else "--bind", self.volumes[mount["name"]], target]
        env = ENV | {"HOME": "/var/lib/felix", "XDG_CONFIG_HOME": ""}
        env |= {each["name"]: each.get("value", self.name) for each in container.get("env", [])}
        with open(compile_profile()) as bpf:
            line += ["--seccomp", bpf.fileno(), "setpriv", "--reuid=10001", "--regid=10001", "--clear-groups"]
            line += [re.sub(r"\$\((\w+)\)", lambda name: env[name[1]], word) for word in command]
            process = start([*map(str, line)], self.log, env=env, pass_fds=[bpf.fileno()], **options)
        self.callback(end, process)
        return process

    def exec(self, script, container=None):
        pipes = {"stdout": subprocess.PIPE, "stderr": subprocess.PIPE, "text": True}
        process = self.spawn(container or self.main, ["bash", "-eo", "pipefail", "-c", script], **pipes)
        output, errors = process.communicate(timeout=90)
        assert process.returncode == 0, output + errors
        return output

    def step(self):
        """Starts the next container if it is due. Returns whether the pod has become ready."""
        if self.waiting:
            self.project()
            if not self.process or self.process.poll() is not None:
                assert not self.process or self.process.returncode == 0, f"{self.name}: an init container failed"
                container = self.waiting.pop(0)
                self.process = self.spawn(container, container["command"])
            return False
        assert self.process.poll() is None, f"{self.name} exited"
        self.is_ready = self.is_ready or all(map(self.passes, ["startupProbe", "livenessProbe", "readinessProbe"]))
        return self.is_ready

    def passes(self, probe):
        if run := self.main[probe].get("exec"):
            return self.spawn(self.main, run["command"]).wait(60) == 0
        get, ports = self.main[probe]["httpGet"], {port["name"]: port["containerPort"] for port in self.main["ports"]}
        url = f"http://{ADDRESSES[self.name]}:{ports[get['port']]}{get['path']}"
        return self.kube.succeeds(self.kube.run, "curl", "-fsm2", url)


def test_the_schema_rejects_mistakes():
    need(HELM)
    sh(HELM, "lint", "--strict", CHART)
    for wrong in ["ctrl.replicas=2", "broker.replica=3", "broker.volumes=0", "broker.storage=20GB", "broker.kafka=on"]:
        with pytest.raises(AssertionError, match="schema"):
            sh(HELM, "template", CHART, "--set", wrong)
    with pytest.raises(AssertionError, match="tlsSecret"):
        sh(HELM, "template", CHART, "--set", "gateway.replicas=1")


def test_metrics_stay_on_loopback_unless_they_are_exposed():
    need(HELM)
    for values, expected in [("", "127.0.0.1"), (",exposeMetrics=true", "0.0.0.0")]:
        rendered = sh(HELM, "template", CHART, f"--set=gateway.replicas=1,gateway.tlsSecret=web{values}")
        assert re.findall(r"--metrics-\w+=(.*):", rendered) == [expected] * 3
        assert "httpGet" not in rendered


def test_values_give_the_brokers_a_cloud_identity():
    need(HELM)
    variable = {"name": "AWS_REGION", "valueFrom": {"secretKeyRef": {"name": "store", "key": "region"}}}
    values = {
        "serviceAccountAnnotations": {"azure.workload.identity/client-id": "id"},
        "podLabels": {"azure.workload.identity/use": True, "app.kubernetes.io/name": "other"},
        "env": [variable],
        "envFrom": [{"secretRef": {"name": "store"}}],
    }
    rendered = sh(HELM, "template", "felix", CHART, "-f", "-", input=json.dumps({"broker": values}))
    found = {(each["kind"], each["metadata"]["name"]): each for each in yaml.safe_load_all(rendered) if each}
    assert found["ServiceAccount", "felix-broker"]["metadata"]["annotations"] == values["serviceAccountAnnotations"]
    assert "annotations" not in found["ServiceAccount", "felix-ctrl"]["metadata"]
    spec = found["StatefulSet", "felix-broker"]["spec"]
    labels = spec["selector"]["matchLabels"] | {"azure.workload.identity/use": "true"}
    assert spec["template"]["metadata"]["labels"] == labels
    (broker,) = spec["template"]["spec"]["containers"]
    assert variable in broker["env"] and broker["envFrom"] == values["envFrom"]


def test_the_chart_installs_unattended_and_replaces_lost_volumes(kube):
    values = [SMALL, OWN_API, "--set=broker.volumes=2,broker.kafka=true,gateway.replicas=1,gateway.tlsSecret=web"]
    rendered = sh(HELM, "template", "felix", CHART, *values)
    kube.kubectl("create --dry-run=server --validate=strict --warnings-as-errors -f -", input=rendered)
    kube.run(HELM, "install", "felix", CHART, *values)
    kube.create(*BROKERS, *reversed(INSTANCES))
    kube.wait_for_health()
    nodes = kube.admin("felix node ls")
    assert all(re.search(f"{name} .*zone-{at}", nodes) for at, name in enumerate(BROKERS)), nodes
    volumes = kube.admin("felix volume ls")
    assert volumes.count("/var/lib/felix/broker/log") == volumes.count("/mnt/data-1/log") == 3
    kube.admin(PUBLISH)

    kafka = f"""kcat -b {host(BROKERS[0])}:9092 -X security.protocol=SASL_SSL -X ssl.ca.location=$1 -C -t orders -e -q \
        -X sasl.mechanism=PLAIN -X sasl.username=main/default -X sasl.password=$2"""
    token = kube.admin("felix token create --principal kafka --permission 'stream.subscribe:stream:main/default/*'")
    (kube.dir / "felix.pem").write_text(kube.get("configmap felix-ca")["data"]["ca.pem"])
    with_dns = ["bwrap", "--dev-bind", "/", "/", "--ro-bind", kube.image / "etc/hosts", "/etc/hosts"]
    assert len(kube.run(*with_dns, "sh", "-c", kafka, "-", "felix.pem", token.strip(), timeout=60).split()) == 100

    kube.secrets["web"] = {"tls.crt": (kube.dir / "leaf.pem").read_text()}
    kube.secrets["web"]["tls.key"] = (kube.dir / "leaf.key").read_text()
    spec = kube.get("deployment felix-gateway")["spec"]["template"]["spec"]
    kube.pods[GATEWAY] = kube.enter_context(Pod(kube, kube.apply("Pod", {"name": GATEWAY}, spec=spec)))
    kube.settle()
    key = kube.admin("felix key create web --permission 'stream.subscribe:stream:main/default/*'").strip()
    url = f"https://{ADDRESSES[GATEWAY]}:8480/v1/namespaces/default/streams/orders/records"
    assert len(json.loads(kube.run("curl", "-fsk", "-H", f"Authorization: Bearer {key}", url))["records"]) == 100
    kube.delete(GATEWAY)

    cluster = kube.get("configmap felix-ca")["data"]
    for name, claims in [(INSTANCES[0], "data"), (BROKERS[0], "data-1"), (BROKERS[1], "data*"), (BROKERS[2], "data")]:
        kube.delete(name)
        sh("rm", "-r", *kube.dir.glob(f"{claims}-{name}"))
        kube.create(name)
        kube.wait_for_health()
    assert kube.admin(COUNT) == "100\n"

    kube.run(HELM, "upgrade", "felix", CHART, *values)
    kube.run(HELM, "uninstall", "felix")
    kube.run(HELM, "install", "felix", CHART, *values)
    assert kube.get("configmap felix-ca")["data"] == cluster
    kube.create(*BROKERS, *INSTANCES)
    kube.wait_for_health()
    assert kube.admin(COUNT) == "100\n"


def test_only_the_releases_pods_join_and_an_application_exchanges_its_token(kube):
    kube.run(HELM, "install", "felix", CHART, SMALL, OWN_API, "--set=ctrl.replicas=1,broker.replicas=2")
    kube.create(INSTANCES[0], BROKERS[0])
    kube.wait_for_health(instances=1)

    section = GUIDE.partition("### Connect a pod")[2]
    grant, spec = (re.search(f"```{kind}\n(.*?)```", section, re.S)[1] for kind in ["sh no-run", "yaml"])
    kube.kubectl("-n shop create serviceaccount billing")
    kube.apply("ConfigMap", {"name": "felix-ca", "namespace": "shop"}, data=kube.get("configmap felix-ca")["data"])
    document = kube.apply("Pod", {"name": "billing", "namespace": "shop"}, spec=yaml.safe_load(spec))
    app = kube.enter_context(Pod(kube, document))
    app.project()
    kube.admin(f"felix stream create orders --durable\n{grant}")
    app.exec("seq 100 | felix pub orders")
    assert kube.admin(COUNT) == "100\n"
    with pytest.raises(AssertionError, match="stream.subscribe"):
        app.exec(COUNT)
    kube.admin("""felix rbac policy add role:reader 'stream:main/default/*' stream.subscribe
        felix rbac grouping add 'group:kubernetes#system:serviceaccounts:shop' role:reader""")
    assert app.exec(COUNT) == "100\n"
    (app.volumes["felix"] / "token").write_text(app.token("other"))
    with pytest.raises(AssertionError, match="audience"):
        app.exec(COUNT)

    kube.create(BROKERS[1])
    pod = kube.pods[BROKERS[1]]
    pod.project()
    (init,) = pod.spec["initContainers"]
    join = re.search(r"felix join .*?(?=; then)", init["command"][-1], re.S)[0]
    of_deleted_pod = pod.token("felix-join")
    kube.kubectl(f"delete pod {pod.name} --force")
    kube.apply("Pod", {"name": pod.name}, spec=pod.spec)
    for token, reason in [
        (app.token("felix-join"), "only system:serviceaccount:default:felix-broker"),
        (pod.token("felix"), "audience"),
        (kube.kubectl("create token felix-broker --audience=felix-join"), "not bound to a pod"),
        (of_deleted_pod, "Kubernetes reports"),
        (kube.pods[BROKERS[0]].token("felix-join"), "is live"),
    ]:
        (pod.volumes["join"] / "token").write_text(token)
        with pytest.raises(AssertionError, match=reason):
            pod.exec(join, init)
    (pod.volumes["join"] / "token").unlink()
    kube.wait_for_health(instances=1)


@pytest.mark.parametrize("instances", [1, 3])
def test_a_release_of_the_previous_chart_keeps_its_data(kube, instances):
    sh("git", "-C", ROOT, "archive", "-o", kube.dir / "old.tgz", "--prefix=felix/", PREVIOUS_CHART)
    kube.run(HELM, "install", "felix", "old.tgz", SMALL)
    kube.create(INSTANCES[0])
    kube.settle()
    kube.secrets["felix-join"] = {name: kube.admin(f"felix node invite {name}") for name in BROKERS}
    kube.create(*BROKERS)
    kube.settle()
    kube.admin(PUBLISH)

    kube.kubectl("delete statefulset felix-ctrl")
    kube.delete(INSTANCES[0])
    kube.run(HELM, "upgrade", "felix", CHART, "--reuse-values", OWN_API, *["--set=ctrl.replicas=1"] * (instances == 1))
    # The rolling update begins at once, so the last broker restarts while the control plane is down.
    kube.create(BROKERS[2], *INSTANCES[:instances])
    kube.wait_for_health(instances)
    for name in [BROKERS[1], BROKERS[0]]:
        kube.create(name)
        kube.wait_for_health(instances)
    assert kube.admin(COUNT) == "100\n"
