"""The image and the Compose file under Podman, and the chart on a kubelet. The commands come from the manual."""

import json
import pathlib
import re
import shutil
import tempfile
import time

import pytest

from support.certificates import write_authority_and_leaf
from support.container_host import IMAGE, ContainerHost
from support.needs import find_tool, need
from support.processes import ROOT
from support.waiting import until

pytestmark = [pytest.mark.install, pytest.mark.long, pytest.mark.root, pytest.mark.deadline(1800)]

GUIDE = (ROOT / "docs/operate/containers.md").read_text()
HELM = shutil.which("helm") or ROOT / "target/helm/bin/helm"
COMPOSE = ROOT / "target/compose/bin/docker-compose"
TOOLS = ROOT / "target/kubernetes/bin"
CNI = "/usr/lib/cni"
ADMIN = "kubectl exec -i felix-ctrl-0 -c ctrl -- felix"
BROKERS = [f"felix-broker-{at}" for at in range(3)]
# Without kube-proxy, these service addresses are on loopback.
API, DNS = "10.1.0.1", "10.1.0.10"
# With netavark 1.4, Podman's bridge takes the lowest MAC address of its ports. When the container of that port is
# removed, the others cannot reach the DNS server on the bridge until their ARP entries expire.
PIN_BRIDGE_ADDRESS = """
mac=02:00:00:00:00:02
ip -oneline monitor link | grep --line-buffered ': podman1:' | grep --line-buffered -v $mac |
  while read -r _; do ip link set podman1 address $mac || true; done
"""
FILES = {
    "users.csv": "secret,admin,admin,system:masters\n",
    "containerd.toml": """
        version = 2
        disabled_plugins = ["io.containerd.internal.v1.opt"]
        [plugins."io.containerd.grpc.v1.cri"]
        sandbox_image = "localhost/pause:test"
        restrict_oom_score_adj = true
        disable_apparmor = true
        disable_hugetlb_controller = true
        cni = {bin_dir = "/usr/lib/cni", conf_dir = "/var/lib/cni.d"}
    """,
    "var/lib/cni.d/pods.conf": {
        "cniVersion": "0.4.0",
        "name": "pods",
        "type": "bridge",
        "isDefaultGateway": True,
        "ipam": {"type": "host-local", "subnet": "10.2.0.0/24"},
    },
    "kubelet.json": {
        "apiVersion": "kubelet.config.k8s.io/v1beta1",
        "kind": "KubeletConfiguration",
        "featureGates": {"KubeletInUserNamespace": True},
        "authentication": {"anonymous": {"enabled": True}, "webhook": {"enabled": False}},
        "authorization": {"mode": "AlwaysAllow"},
        "clusterDNS": [DNS],
        "clusterDomain": "cluster.local",
        "failSwapOn": False,
        "evictionHard": {"nodefs.available": "0%"},
        "imageGCHighThresholdPercent": 100,
        "makeIPTablesUtilChains": False,
        "volumePluginDir": "/var/lib/volume-plugins",
        # The kubelet updates a mounted ConfigMap this often.
        "syncFrequency": "5s",
    },
    "Corefile": f". {{\n bind {DNS}\n kubernetes cluster.local {{\n kubeconfig kubeconfig\n ttl 5\n }}\n cache 5\n}}\n",
    "values.json": {
        "image": IMAGE,
        "ctrl": {"resources": {"requests": {"cpu": "10m"}}},
        "broker": {
            "dnsCacheSeconds": 5,
            "resources": {"requests": {"cpu": "100m", "memory": "256Mi"}, "limits": {"cpu": 1, "memory": "1Gi"}},
            "settings": {"segment_bytes": 16 << 20, "pin": False, "spin_us": 0},
        },
    },
}


def commands(heading):
    return re.search(r"```sh no-run\n(.*?)```", GUIDE.partition(f"# {heading}\n")[2], re.S)[1]


@pytest.fixture(scope="module")
def host():
    with tempfile.TemporaryDirectory() as directory, ContainerHost(pathlib.Path(directory)) as host:
        host.boot()
        host.build_image()
        shutil.copytree(ROOT / "docs/deploy", host.dir / "docs/deploy")
        yield host


def wait(host, script, within=180):
    try:
        until(script, lambda: host.succeeds(script) or time.sleep(1), within)
    except AssertionError:
        for log in [*host.dir.glob("*.log"), *host.dir.glob("var/log/pods/*/*/*.log")]:
            print(f"== {log}\n{log.read_text()[-2000:]}")
        raise


@pytest.mark.parametrize("user", ["", "--user 1000710000:0"])
def test_the_image_runs_the_demo(host, user):
    demo = commands("Container image").splitlines()[1].replace("docker run", f"podman run --network none {user}")
    host.run(re.sub(r"felix:[\d.]+", IMAGE, demo))


def test_the_compose_file_starts_a_cluster_that_survives_a_broker_and_keeps_its_data(host):
    need(COMPOSE, "/usr/lib/podman/aardvark-dns")
    host.serve("podman", "podman system service --time 0 unix:///run/podman.sock")
    host.serve("bridge", PIN_BRIDGE_ADDRESS)
    wait(host, "test -S /run/podman.sock")
    shell = f'export DOCKER_HOST=unix:///run/podman.sock FELIX_IMAGE={IMAGE}; docker() {{ {COMPOSE} "${{@:2}}"; }}\n'
    compose = f"{shell} cd docs/deploy; docker compose"
    felix = f"{compose} exec -T ctrl felix"
    try:
        assert host.run(shell + commands("Compose"), timeout=300).endswith("hello\n")
        wait(host, f"{felix} cluster health | grep '1 replicated'")
        host.run(f"{compose} rm --stop --force broker-1; podman volume rm felix_broker-1")
        host.run(f"{felix} pub orders <<< again")
        host.run(f"{compose} up -d")
        wait(host, f"{felix} cluster health")
        host.run(f"{compose} down; docker compose up -d")
        wait(host, f"{felix} cluster health")
        assert host.run(f"{felix} sub orders --from earliest --until-end") == "hello\nagain\n"
    finally:
        print(host.run(f"{compose} logs --tail 30; docker compose down --volumes"))


@pytest.fixture(scope="module")
def kube(host):
    """The host as a Kubernetes node, with the chart installed and 40 MB in the stream `orders`."""
    need(HELM, TOOLS / "kubelet", TOOLS / "coredns", f"{CNI}/bridge", "containerd")
    host.env["PATH"] += f":{TOOLS}:{pathlib.Path(find_tool(HELM)).parent}"
    host.env["KUBECONFIG"] = str(host.dir / "kubeconfig")
    for name, content in FILES.items():
        (host.dir / name).parent.mkdir(exist_ok=True)
        (host.dir / name).write_text(content if isinstance(content, str) else json.dumps(content))
    write_authority_and_leaf(host.dir, ["kubernetes.default.svc"])
    host.run(f"""
        for address in {API} {DNS} 10.0.0.1; do ip address add $address dev lo; done
        kubectl config set-cluster test --server=https://127.0.0.1 --certificate-authority=ca.pem
        kubectl config set-credentials test --token=secret
        kubectl config set-context test --cluster=test --user=test
        kubectl config use-context test
        install -D docs/deploy/seccomp.json /var/lib/kubelet/seccomp/felix.json
        printf 'FROM {IMAGE}\\nCMD ["sleep", "infinity"]' | podman build --isolation chroot -t pause:test -
    """)
    host.serve("etcd", "etcd --data-dir=etcd")
    host.serve("containerd", "containerd --config containerd.toml")
    host.serve(
        "api",
        """kube-apiserver --etcd-servers=http://127.0.0.1:2379 --advertise-address=10.0.0.1 --secure-port=443 \
        --tls-cert-file=leaf.pem --tls-private-key-file=leaf.key --token-auth-file=users.csv --authorization-mode=RBAC \
        --service-account-issuer=https://kubernetes.default.svc --service-account-key-file=leaf.pem \
        --service-account-signing-key-file=leaf.key --service-cluster-ip-range=10.1.0.0/24""",
    )
    wait(host, "kubectl get --raw /readyz")
    flags = "--kubeconfig=kubeconfig --leader-elect=false --secure-port=0"
    host.serve("controllers", f"kube-controller-manager {flags} --root-ca-file=ca.pem --flex-volume-plugin-dir=flex")
    host.serve("scheduler", f"kube-scheduler {flags}")
    host.serve("dns", "coredns")
    host.run(f"podman save -m {IMAGE} pause:test | ctr -n k8s.io images import -")
    host.serve("kubelet", "kubelet --config=kubelet.json --kubeconfig=kubeconfig --node-ip=10.0.0.1")
    affinity = {"matchExpressions": [{"key": "kubernetes.io/hostname", "operator": "Exists"}]}
    for number in range(12):
        (path := host.dir / f"volume-{number}").mkdir()
        spec = {"capacity": {"storage": "20Gi"}, "accessModes": ["ReadWriteOnce"], "local": {"path": str(path)}}
        spec["nodeAffinity"] = {"required": {"nodeSelectorTerms": [affinity]}}
        volume = {"apiVersion": "v1", "kind": "PersistentVolume", "metadata": {"name": path.name}, "spec": spec}
        host.run("kubectl create -f -", input=json.dumps(volume))
    wait(host, "kubectl wait --for=condition=Ready node/node")
    host.run("kubectl label namespace default pod-security.kubernetes.io/enforce=restricted")
    host.run("helm install felix docs/deploy/helm -f values.json --set exposeMetrics=true --wait")
    host.run(f"{ADMIN} stream create orders --durable --shards 3 --replication-factor 3")
    host.run(f"{ADMIN} pub orders", input=("x" * 100_000 + "\n") * 400)
    wait(host, f"{ADMIN} cluster health")
    return host


def until_ready(kube, *pods):
    wait(kube, f"kubectl wait --for=condition=Ready pod {' '.join(pods)}", 300)


def count(kube):
    return kube.run(f"{ADMIN} sub orders --from earliest --until-end").count("x\n")


def test_neither_an_eviction_nor_a_rollout_stops_a_broker_while_another_rebuilds(kube):
    def evict(pod, query=""):
        eviction = {"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": pod}}
        path = f"/api/v1/namespaces/default/pods/{pod}/eviction{query}"
        kube.run(f"kubectl create --raw '{path}' -f -", input=json.dumps(eviction))

    def get(pod, path):
        return f"curl -fs $(kubectl get pod {pod} -o jsonpath={{.status.podIP}}):5002{path}"

    # At this limit, the rebuild outlasts the checks below.
    kube.run(f"{ADMIN} stream create large --durable --replication-factor 3")
    kube.run(f"{ADMIN} pub large", input=("x" * 500_000 + "\n") * 300)
    kube.run(f"{ADMIN} placement limits --bytes-per-sec 1MiB")
    kube.run(f"kubectl delete --wait=false pvc data-{BROKERS[0]}; kubectl delete pod {BROKERS[0]}")
    wait(kube, get(BROKERS[0], "/ready"))
    # Longer than the probe's initial delay.
    for _ in range(20):
        with pytest.raises(AssertionError, match="disruption budget"):
            evict(BROKERS[1], "?dryRun=All")
        time.sleep(1)

    kube.run("kubectl rollout restart statefulset felix-broker")
    wait(kube, f"kubectl get pod {BROKERS[2]} | grep Terminating")
    for number in range(10):
        kube.run(f"{get(BROKERS[2], '/ready')}; {ADMIN} pub orders <<< {number}")
        time.sleep(1)
    assert not kube.succeeds(get(BROKERS[2], "/can-stop"))

    kube.run(f"{ADMIN} placement limits --bytes-per-sec auto; kubectl rollout status statefulset felix-broker")
    until_ready(kube, *BROKERS)
    wait(kube, "kubectl wait --for=jsonpath={.status.disruptionsAllowed}=1 pdb/felix-broker")
    evict(BROKERS[1])
    wait(kube, f"kubectl get pod {BROKERS[1]} | grep -w 0/1")
    until_ready(kube, *BROKERS)
    assert count(kube) == 400


def test_a_volume_is_added_as_the_manual_says(kube):
    kube.run(commands("Add a volume"))
    assert kube.run(f"{ADMIN} volume ls").count("/mnt/data-1/log") == 3
    assert count(kube) == 400


def test_the_cluster_recovers_when_every_pod_is_deleted(kube):
    kube.run("kubectl delete pods --all", timeout=300)
    until_ready(kube, *BROKERS, *(f"felix-ctrl-{at}" for at in range(3)))
    assert count(kube) == 400
