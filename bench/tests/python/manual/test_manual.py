"""Runs the commands of the README and the guides as a reader would, in page order, and checks the manual's links.

Blocks marked `sh` or `python` run; `sh no-run` blocks do not. A line that ends in `# prints: X` must print X.
A `text` block directly after an `sh` block is a sample; that block's last line must print its columns and fields.
The only changes are free ports instead of the documented ones, and that `felix dev` runs in the background.
"""

import contextlib
import json
import os
import re
import shutil
import signal
import subprocess

import pytest

from support.manual import PAGES, checked, commands, dead_links
from support.needs import need, need_namespaces
from support.ports import free_block
from support.processes import BIN_DIR, LONG, ROOT, ReadyFile, end, program, start

DEVELOPMENT = ["README", "getting-started", "streams", "queues", "caches", "deduplication", "clients"]
# The sections of the manual setup that come before any broker.
CONTROL_PLANE = ["Create certificates", "Start the control plane", "Mint tokens"]
ONE_BROKER = [*CONTROL_PLANE, "Start one broker", "Connect"]
PRODUCTION = ["One machine", "Check the cluster", "Add a broker", "Connect an application"]
STREAM_BACKUPS = ["Back up a stream", "Verify and repair a backup", "Restore a stream"]
ADDRESS = re.compile(r"(localhost|127\.0\.0\.1):(\d+)")
PORT_FLAG = re.compile(r"(--port|--broker-port) (\d+)")
# Runs for several lifetimes of tokens and certificates, then uses the SDK's admin example.
RENEWAL = """
renewals() { grep -c 'renewed the certificates' $1; }
felix stream create slow --durable --shards 2 --replication-factor 2 --consistency quorum
felix sub slow --from earliest > received &
(n=0; until [ $(renewals broker.log) -gt 4 ]; do echo $((++n)); sleep 0.1; done) | tee sent | felix pub slow
until [ "$(sort -n received)" = "$(cat sent)" ]; do sleep 0.1; done
felix cluster health
admin > listed; admin; grep 'invoices has 4 shards' listed; grep 'customers has 1 shards' listed
felix sub invoices --from earliest --until-end | uniq -c | grep '2 first'
"""
# Two machines: this network namespace, and a second one that the process $machine holds.
TWO_MACHINES = """
PATH=$PATH:/usr/sbin:/sbin
unshare --net sleep 300 &
machine=$!
until [ "$(readlink /proc/$machine/ns/net)" != "$(readlink /proc/self/ns/net)" ]; do sleep 0.05; done
load_machine() { nsenter --net=/proc/$machine/ns/net bash -euxc "$1"; }
ip link add wire type veth peer name wire netns $machine
ip link set lo up; ip address add 10.0.0.1/24 dev wire; ip link set wire up
load_machine 'ip link set lo up; ip address add 10.0.0.2/24 dev wire; ip link set wire up'
"""
# Starts agents by hand, and describes a running broker in a ready file.
RUNNING_BROKER_CAMPAIGN = """
kill $broker; wait $broker
felix-broker --config broker.toml --quic-bind 10.0.0.1:5000 > broker.log 2>&1 &
broker=$!
ready 127.0.0.1:8080

cat > ready.json <<END
{"broker_addr": "10.0.0.1:5000", "ca_file": "ca.pem", "token_file": "app.token",
 "tenant": "acme", "namespace": "default", "metrics_url": "http://127.0.0.1:8080",
 "controlplane_url": "http://127.0.0.1:8443", "controlplane_token_file": "ops.token", "pids": {"broker": $broker}}
END
openssl rand -hex 16 > agent.secret
load_machine 'for cpu in 0 1; do
  felix-bench agent --listen 10.0.0.2:$((7001 + cpu)) --cpu $cpu --token-file agent.secret > agent-$cpu.log &
  until [ -s agent-$cpu.log ]; do sleep 0.1; done
done'
cat > site.toml <<END
data_dir = "."

[distributed]
agents = ["10.0.0.2:7001", "10.0.0.2:7002"]
token_file = "agent.secret"
ready_file = "ready.json"
END

cat > campaign.toml <<END
name = "smoke"
trials = 1
warmup_s = 1
duration_s = 2

[[cells]]
name = "stream"
storage = "fsync_on_commit"
record_bytes = [256]
shards = 4
connections = 4
rate = 100

[[cells]]
name = "cache"
kind = "cache_put"
storage = "fsync_on_commit"
generators = 1
END
felix-bench campaign campaign.toml --list
felix-bench campaign campaign.toml --site site.toml
"""
# For brokers in the regions r0, r1 and r2. Unlike the clients, the load generator never switches to the leader.
REGIONS = """
felix stream create home --durable --shards 4 --region r0 --replication-factor 1
[[ $(felix cache create bridged --region r0 2>&1) = *'2 of 3 replicas'* ]]
[ "$(felix shard ls --name home --leader broker-0 | wc -l)" = 5 ]
until felix shard ls --name bridged | grep -E 'broker-0 +broker-1 '; do sleep 0.1; done
[[ $(felix shard move home 0 --to broker-2 2>&1) = *"outside the shard's region"* ]]
publish() {
  felix-bench load --addr $1 --ca ca.pem --token-file app.token --tenant acme --stream home \\
    --size 64 --batch 1 --inflight 1 --warmup 0s --duration 0.3s
}
until publish 127.0.0.1:5002; do sleep 0.1; done
[[ $(publish 127.0.0.1:5004 2>&1) =~ \\ ([0-9]+)\\ refused,\\ 0\\ unanswered\\ of\\ ([0-9]+) ]]
[ "${BASH_REMATCH[1]}" = "${BASH_REMATCH[2]}" ]
"""


def free_ports(documented):
    """Maps each port to a free one."""
    first = free_block(len(documented))
    return {port: first + at for at, port in enumerate(documented)}


@pytest.fixture
def terminal(tmp_path):
    """Options for `start`: an empty directory and home, with the binaries on the PATH."""
    home = tmp_path / "home"
    home.mkdir()
    path = f"{BIN_DIR.resolve()}:{os.environ['PATH']}"
    yield {"cwd": home, "env": {"PATH": path, "HOME": str(home), "XDG_CONFIG_HOME": "", "no_proxy": "*"}}
    shutil.rmtree(home)


def run(blocks, ports, terminal, wrapper=()):
    script = ADDRESS.sub(lambda address: f"{address[1]}:{ports.get(address[2], address[2])}", "\n".join(blocks))
    script = PORT_FLAG.sub(lambda flag: f"{flag[1]} {ports.get(flag[2], flag[2])}", script)
    need(*re.findall(r"(?<![\w-])(curl|ip|kcat|openssl|node(?= \S+\.mjs)) ", script))
    log = terminal["cwd"] / "shell.log"
    shell = start([*wrapper, "bash", "-euxo", "pipefail", "-c", script], log, start_new_session=True, **terminal)
    with contextlib.suppress(subprocess.TimeoutExpired):
        shell.wait(300)
    # A script that failed or hung leaves its servers running.
    with contextlib.suppress(ProcessLookupError):
        os.killpg(shell.pid, signal.SIGKILL)
    assert shell.wait() == 0, "\n".join(f"== {log.name}\n{log.read_text()[-2000:]}" for log in log.parent.glob("*.log"))


def run_against_dev(blocks, terminal):
    """The first block starts `felix dev`."""
    log = terminal["cwd"] / "dev.log"
    dev = start([program("felix"), *blocks[0].split()[1:], "--port=0"], log, **terminal)
    try:
        ready = ReadyFile(terminal["cwd"] / "felix-data/run/dev.json").wait(dev, log)
        ReadyFile(terminal["cwd"] / ".config/felix/dev.json").wait(dev, log)
        blocks = [block for block in blocks if block != blocks[0]]
        addresses = {"5000": ready["broker_addr"], "9092": ready.get("kafka_addr", "")}
        addresses["8480"] = ready.get("gateway_url", "")
        run(blocks, {port: address.rpartition(":")[2] for port, address in addresses.items()}, terminal)
    finally:
        end(dev)


def run_with_init(blocks, terminal):
    """`felix init` uses three consecutive ports for each server."""
    script = re.sub(r"^felix init (?!.*--port).*?(?= +#|$)", r"\g<0> --port 8443", "\n".join(blocks), flags=re.M)
    script = re.sub(r"^felix init (?!.*--broker-port).*?(?= +#|$)", r"\g<0> --broker-port 5000", script, flags=re.M)
    ports = {str(int(port) + step) for _, port in PORT_FLAG.findall(script) for step in range(3)}
    run([script], free_ports(sorted(ports | {port for _, port in ADDRESS.findall(script)}, key=int)), terminal)


def test_five_commands_start_a_cluster_that_outlives_its_credentials(terminal):
    terminal["env"] |= {"FELIX_CERTIFICATE_TTL_SECONDS": "10", "FELIX_EXCHANGE_TOKEN_TTL_SECONDS": "3"}
    terminal["env"]["PATH"] += f":{ROOT / 'target/ci/examples'}"
    blocks = commands("cluster", *PRODUCTION)
    assert len(blocks[0].splitlines()) == 5
    run_with_init([*blocks, RENEWAL], terminal)


def test_the_security_guide_runs_on_that_cluster(terminal):
    run_with_init([*commands("cluster", "One machine"), *commands("security")], terminal)


def test_the_monitoring_and_storage_guides_run_on_that_cluster(terminal):
    run_with_init([*commands("cluster", "One machine"), *commands("monitoring"), *commands("storage")], terminal)


def test_the_gateway_guide_runs_on_that_cluster(terminal):
    run_with_init([*commands("cluster", "One machine"), *commands("gateway")], terminal)


def test_the_http_guide_runs_against_felix_dev(terminal):
    run_against_dev(commands("http"), terminal)


def test_the_javascript_guide_runs_against_felix_dev(terminal):
    need("npm")
    terminal["env"] |= {"CHECKOUT": str(ROOT), "npm_config_offline": "true"}
    run_against_dev(commands("javascript"), terminal)


def test_the_high_availability_guide_runs(terminal):
    run_with_init(commands("high-availability"), terminal)


def test_the_bridge_guide_runs(terminal):
    run_with_init(commands("bridge"), terminal)


def test_the_readme_and_the_guides_run_against_felix_dev(terminal):
    run_against_dev([block for page in DEVELOPMENT for block in commands(page)], terminal)


def test_the_cluster_guide_runs_against_felix_dev(terminal):
    run_against_dev(commands("cluster", "Try a failover on one machine"), terminal)


def test_the_kafka_guide_runs_against_felix_dev(terminal):
    run_against_dev(commands("kafka"), terminal)


def test_the_tiering_guide_and_stream_backups_run_against_felix_dev(terminal):
    run_against_dev([*commands("tiering"), *commands("backups", *STREAM_BACKUPS)], terminal)


@pytest.mark.slow
@pytest.mark.exclusive
def test_the_tuning_guide_evens_out_the_cores(terminal):
    """Other tests would starve the publishers, and the balancer ignores a core that is nearly idle."""
    dev, load, plan, balance, *rest = commands("tuning")
    save = "felix shard balance --cores --dry-run --output json > {}.json".format
    # Otherwise the control plane could make the moves first.
    manual = "felix placement auto-balance off"
    # The kernel can give one publisher three times the CPU of another, and no plan splits such shards evenly.
    # With one source for all of them, they send at the same rate.
    keys, source = re.search(r"for key in (.*); do\n +(yes .*?) \|", load).groups()
    load = f"mkfifo {keys}\n{source} | tee {keys} > /dev/null &\n" + load.replace(f"{source} |", "< $key")
    run_against_dev([dev, manual, load, plan, save("before"), balance, save("after"), *rest], terminal)
    plans = [json.loads((terminal["cwd"] / f"{name}.json").read_text()) for name in ("before", "after")]
    before, after = ([core["before_percent"] for core in plan["cores"]] for plan in plans)
    assert before[0] > 10 * before[1]
    assert min(after) > (0.8 if LONG else 0.1) * max(after)


def test_three_brokers_can_be_started_by_hand(terminal):
    blocks = commands("manual-setup", *CONTROL_PLANE, "Start three brokers")
    run(blocks, free_ports({port for _, port in ADDRESS.findall("\n".join(blocks))}), terminal)


def test_the_production_setup_runs_and_can_be_benchmarked_and_inspected(terminal):
    blocks = [
        *commands("manual-setup", *ONE_BROKER),
        *commands("monitoring", "Check health"),
        *commands("backups", "Back up the catalog alone"),
        *commands("reference/benchmarking", "Run a load"),
        *commands("manual-setup", "Stop"),
        *commands("troubleshooting"),
    ]
    run(blocks, free_ports({port for _, port in ADDRESS.findall("\n".join(blocks))}), terminal)


def test_a_campaign_loads_a_running_broker_from_agents_in_another_network_namespace(terminal):
    unshare = ["unshare", "--net", *(["--map-root-user"] if os.geteuid() else [])]
    need_namespaces()
    setup = "\n".join(commands("manual-setup", *ONE_BROKER)).partition("felix stream create")[0]
    # The agents serve until `run` kills the process group.
    run([TWO_MACHINES, setup, RUNNING_BROKER_CAMPAIGN], {}, terminal, unshare)
    (path,) = terminal["cwd"].glob("felix-bench-runs/*/result.json")
    result = json.loads(path.read_text())
    assert [agent["address"] for agent in result["agents"]] == ["10.0.0.2:7001", "10.0.0.2:7002"]
    stream, cache = result["cells"]
    assert (stream["broker_settings"]["fsync"], stream["broker_settings"]["spin_us"]) == ("on_commit", "50")
    ledger = stream["trials"][0]["ledger"]
    assert ledger["accepted"] == ledger["sent"] > 0
    assert cache["trials"][0]["ledger"]["sent"] > 0


def test_a_region_confines_placement_and_forwarding_to_its_bridges(terminal):
    *setup, brokers, connect = commands("manual-setup", *CONTROL_PLANE, "Start three brokers")
    brokers = brokers.replace("do start_broker $node", "do FELIX_REGION_ID=r${node#broker-} start_broker $node")
    blocks = ["export FELIX_REGION_BRIDGES='r0>r1'", *setup, brokers, connect.partition("felix stream")[0], REGIONS]
    run(blocks, free_ports({port for _, port in ADDRESS.findall("\n".join(blocks))}), terminal)


def test_every_page_with_commands_is_run():
    # `test_package` runs the install guide, and `test_machines` and `test_campaign` what needs several machines.
    others = ["backups", "kafka", "install", "cluster", "runbooks", "manual-setup", "security", "high-availability"]
    others += ["monitoring", "tuning", "tiering", "reference/benchmarking", "troubleshooting", "campaign", "bridge"]
    others += ["gateway", "http", "javascript", "addresses", "storage"]
    assert {page for page in PAGES if commands(page)} == {*DEVELOPMENT, *others}
    # No test runs these pages whole, so a block in any other section would never run.
    on_machines = ["Three machines", "With drives, zones and a store"]
    assert commands("cluster") == commands("cluster", *on_machines, *PRODUCTION, "Try a failover on one machine")
    of_the_cluster = ["Back up the cluster", "Restore a lost cluster"]
    assert commands("backups") == commands("backups", *of_the_cluster, *STREAM_BACKUPS, "Back up the catalog alone")
    assert commands("manual-setup") == commands("manual-setup", *ONE_BROKER, "Start three brokers", "Stop")
    assert commands("reference/benchmarking") == commands("reference/benchmarking", "Run a load")


def test_every_rust_block_is_a_compiled_example():
    examples = "".join(path.read_text() for path in ROOT.glob("sdk/examples/*.rs"))
    manual = "".join(page.read_text() for page in PAGES.values())
    blocks = re.findall(r"^```rust\n(.*?)^```", manual, re.M | re.S)
    assert blocks and [block for block in blocks if block not in examples] == []


def test_a_sample_of_output_must_have_the_columns_and_fields_that_its_command_prints():
    def passes(sample):
        script = checked("true\necho 'NODE  STATE  max_age'    # a comment", sample)
        return subprocess.run(["bash", "-euc", script]).returncode == 0

    assert passes("NODE   STATE\ndev-0  live\nmax_age  5")
    assert not passes("NODE  STATUS")
    assert not passes("max_size  5")


def test_every_link_has_a_target():
    assert dead_links(PAGES.values()) == []


def test_the_index_lists_every_page():
    index = PAGES["index"]
    listed = {index.parent / name for name in re.findall(r"\]\(([^)#]+\.md)\)", index.read_text())}
    assert listed == set(PAGES.values()) - {index, PAGES["README"]}
