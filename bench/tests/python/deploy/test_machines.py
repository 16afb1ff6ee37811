"""Clusters of several machines, set up and repaired by following the manual."""

import json
import re
import time

import pytest

from support.fleet import Fleet
from support.machines import sh
from support.manual import commands
from support.waiting import until

pytestmark = [pytest.mark.slow, pytest.mark.root]
(SETUP,) = commands("cluster", "Three machines")
HEALTHY = "until felix cluster health; do sleep 1; done"
JOIN = "felix join /etc/felix --token-file /mnt/token --start"
TOKEN_TTL_S = 4
QUICK_EXPIRY = {"FELIX_NODE_HEARTBEAT_INTERVAL_MS": "1000", "FELIX_NODE_EXPIRY_TIMEOUT_MS": "5000"}


def set_up(fleet, flags="", lines=None):
    fleet.run(1, "\n".join(SETUP.replace("--start", f"--start {flags}").splitlines()[:lines]))


def roles(fleet, number):
    return sorted(re.findall(r"\b(active|standby|learner)\b", fleet.attempt(number, "felix cluster members").stdout))


def until_three_vote(fleet, number=1):
    until("three instances vote", lambda: roles(fleet, number) == ["active", "standby", "standby"], 90)


def test_eight_commands_give_a_cluster_that_outlives_any_one_machine():
    assert len(re.findall(r"\bfelix [a-z]+ ", SETUP)) <= 8
    with Fleet(4, FELIX_EXCHANGE_TOKEN_TTL_SECONDS=str(TOKEN_TTL_S)) as fleet:
        set_up(fleet)
        until_three_vote(fleet)
        (stream,) = fleet.json(1, "felix stream ls")
        assert (stream["copies"], stream["consistency"]) == (3, "Quorum")
        fleet.run(1, HEALTHY)
        assert fleet.json(1, "felix cluster health")["findings"] == []
        # The application's machine is given one address, that of the first machine.
        fleet.run(1, "felix key create app --permission tenant.manage:tenant:main > /mnt/app.key")
        fleet.run(1, "cp /etc/felix/*.pem /mnt")
        fleet.run(
            4,
            """cp /mnt/app.key .; felix context add app --tenant main --credential-file app.key --ca-file /mnt/ca.pem \
              --controlplane-url https://10.0.0.1:8443 --controlplane-ca-file /mnt/controlplane-ca.pem
            felix context use app; felix stream create jobs --durable --shards 3; felix group create jobs workers""",
        )
        home = fleet.disk(4) / "root"
        numbers = "(n=0; until [ -e stop ]; do echo $((++n)); sleep 0.05; done) | tee sent"
        publisher = fleet.spawn(4, f"{numbers} | felix pub jobs --key-column 1")
        worker = fleet.spawn(4, "felix group poll jobs workers --ack > done")

        def lines(name):
            assert worker.poll() is None, worker.stderr.read()
            return set((home / name).read_text().split()) if (home / name).exists() else set()

        until("a job is done", lambda: lines("done"), 60)
        for lost, other in [(1, 2), (2, 3), (3, 1)]:
            fleet.power_off(lost)
            time.sleep(TOKEN_TTL_S + 1)
            newest = str(len(lines("sent")) + 5)
            until(f"jobs are done without machine {lost}", lambda newest=newest: newest in lines("done"), 90)
            for number in [other, 4]:
                assert fleet.run(number, "felix sub orders --from earliest --count 1") == "hello\n"
                fleet.run(number, f"felix namespace create without-{lost}-from-{number}")
            fleet.power_on(lost)
            fleet.run(lost, f"systemctl start felix-ctrl felix-broker; {HEALTHY}")
        (home / "stop").touch()
        assert publisher.wait(90) == 0, publisher.stderr.read()
        until("every job is done", lambda: lines("done") == lines("sent"), 90)


def test_the_catalog_moves_into_raft_without_failing_a_request():
    with Fleet(3) as fleet:
        set_up(fleet, lines=1)
        fleet.run(1, "felix stream create early --durable")
        step = "felix namespace create n$((++n)); echo $n | felix pub early"
        writer = fleet.spawn(1, f"until [ -e stop ]; do {step}; done > /dev/null 2> writer.log; echo $n")
        fleet.run(1, "\n".join(SETUP.splitlines()[1:3]))
        until_three_vote(fleet)
        fleet.run(1, "touch stop")
        count, _ = writer.communicate(timeout=90)
        assert writer.returncode == 0, fleet.logs()
        assert len(fleet.json(3, "felix namespace ls")) == int(count) + 1
        health = fleet.json(3, "felix cluster health")
        assert health["healthy"] and [own["code"] for own in health["findings"]] == ["single_copy"]


def test_the_runbooks_run_on_those_machines():
    with Fleet(4, **QUICK_EXPIRY, FELIX_BALANCE_DELAY_MS="1000") as fleet:
        set_up(fleet)
        until_three_vote(fleet)
        for block in commands("runbooks"):
            fleet.run(1, f"set -x; {block}")
        assert roles(fleet, 1) == ["active", "standby", "standby"]


def test_a_machine_at_another_address_takes_the_place_of_a_removed_one():
    with Fleet(4) as fleet:
        set_up(fleet)
        until_three_vote(fleet)
        (lost,) = re.findall(r"^(\S+) +https://10.0.0.1:", fleet.run(2, "felix cluster members"), re.M)
        fleet.power_off(1)
        fleet.run(2, f"until felix cluster member rm {lost} --yes; do sleep 0.3; done")
        fleet.run(2, "felix invite broker-4 > /mnt/token")
        fleet.run(4, f"mkdir /var/lib/drive; {JOIN} --zone b --kafka --storage-dir /var/lib/drive/felix")
        until_three_vote(fleet, 4)
        spec = fleet.json(4, "felix node info broker-4")["node"]["spec"]
        assert "b" in json.dumps(spec) and spec["kafka_addr"] == "10.0.0.4:9092"
        assert "/var/lib/drive/felix" in fleet.run(4, "felix volume ls")


def test_a_join_checks_that_the_offload_directory_is_shared():
    with Fleet(3) as fleet:
        set_up(fleet, "--set offload_dir=/mnt/store", lines=1)
        fleet.run(1, "felix invite broker-2 > /mnt/token; until [ -e /mnt/store/felix-store-id ]; do sleep 0.1; done")
        mistyped = fleet.attempt(2, f"{JOIN} --set offload_dir=/mnt/stroe")
        assert mistyped.returncode == 2 and "/mnt/stroe does not exist" in mistyped.stderr, mistyped.stderr
        assert "offload_dir" not in fleet.run(2, f"{JOIN} --set offload_dir=/mnt/store 2>&1")
        assert "offload_dir" not in fleet.run(2, "cat /etc/felix/broker.toml"), "it would override later changes"
        fleet.run(1, "felix invite broker-3 > /mnt/token; mkdir /mnt/empty")
        assert "/mnt/empty has no felix-store-id" in fleet.run(3, f"{JOIN} --set offload_dir=/mnt/empty 2>&1")


def test_a_join_that_cannot_work_names_the_cause_and_leaves_nothing(shim):
    with Fleet(3) as fleet:
        set_up(fleet, lines=1)

        def refused(cause, command=JOIN):
            done = fleet.attempt(2, command)
            assert done.returncode != 0 and cause in done.stderr and done.stderr.count("\n") == 1, done.stderr
            assert fleet.run(2, "find /etc/felix /var/lib/felix /root -type f") == ""
            assert len(fleet.json(1, "felix node ls")) == len(fleet.json(1, "felix cluster members")) == 1

        def blocked(number, protocol, port, cause):
            chain = f"chain input {{ type filter hook input priority 0; {protocol} dport {port} drop; }}"
            fleet.run(number, f"nft 'table inet test {{ {chain}; }}'")
            refused(cause)
            fleet.run(number, "nft delete table inet test")

        fleet.run(1, "felix invite broker-2 --ttl 1s > /mnt/token; sleep 2")
        refused("the token expired")
        fleet.run(1, "felix invite broker-2 | head -c 100 > /mnt/token")
        refused("the token is incomplete")
        fleet.run(1, "felix invite broker-1 > /mnt/token")
        refused("`broker-1` is live")
        fleet.run(3, "felix init other --host 10.0.0.3 --start; felix invite broker-2 > /mnt/token")
        fleet.run(3, "kill -9 $(cat other/*.pid)")
        refused("cannot reach the control plane's peer port at https://10.0.0.3:8444")
        fleet.run(1, "felix invite broker-2 > /mnt/token")
        refused("another machine has that address", f"{JOIN} --host 10.0.0.1")
        refused("cannot reach itself", "felix init /etc/felix --host 10.0.0.1 --start")
        blocked(2, "tcp", 8444, "cannot reach this machine at 10.0.0.2:8444")
        blocked(2, "udp", 5001, "cannot reach this machine at 10.0.0.2:5001")
        blocked(1, "udp", 5001, "cannot reach broker-1 at 10.0.0.1:5001")
        sh("cp", shim, fleet.dir / "nas/shim.so")
        for seconds, cause in [(600, "ahead of the control plane's"), (-400 * 86400, "behind the control plane's")]:
            (fleet.dir / "nas/clock").write_text(str(seconds))
            refused(cause, f"LD_PRELOAD=/mnt/shim.so FAKE_HOST=/mnt {JOIN}")

        # The token has survived all that.
        fleet.run(2, JOIN)
        used = fleet.attempt(3, f"{JOIN} --context again")
        assert used.returncode == 4 and "has already been used" in used.stderr
        fleet.run(1, "felix stream create pair --durable --replication-factor 2")
        until("health warns", lambda: "single_control_plane" in fleet.run(1, HEALTHY))


# `poll --ack` may prefetch and release further records. They would count as owed, which a backup does not save.
FILL = """
felix tenant create acme; felix key create boss --tenant acme --permission tenant.manage:tenant:acme > /mnt/boss.key
felix stream create jobs --durable --shards 2; felix stream create volatile --memory
felix cache create sessions --shards 3
seq 200 | felix pub jobs --key-column 1
felix group ack jobs workers $(felix group poll jobs workers --shard 0 --max 10 | cut -f1)
felix group dead add jobs workers $(felix group poll jobs workers --shard 0 --max 3 | cut -f1)
for n in $(seq 20); do felix cache put sessions key$n value$n --ttl 1h; felix counter add sessions count$n -- -$n; done
"""
ACME = "felix --tenant acme --credential-file boss.key"
STATE = f"""
for stream in orders jobs later; do felix sub $stream --from earliest --until-end --show-offsets | sort; done
felix group dead ls jobs workers | tr -s ' ' | cut -d ' ' -f -2; felix group ls | tr -s ' ' | cut -d ' ' -f -8
felix counter ls sessions | sort
for n in $(seq 20); do felix cache get sessions key$n; done
cp /mnt/boss.key .; {ACME} sub ledger --from earliest --until-end
"""


def test_one_command_restores_a_cluster_whose_machines_are_all_lost():
    store = "--set offload_dir=/mnt/felix --set offload_after_ms=100"
    with Fleet(3) as fleet:
        set_up(fleet, store)
        fleet.run(1, "felix cluster set 'region_bridges=local>us' oidc_proxy=http://127.0.0.1:1")
        fleet.run(1, f"{FILL} cp /mnt/boss.key .; {ACME} namespace create default")
        fleet.run(1, f"{ACME} stream create ledger --durable; echo paid | {ACME} pub ledger")
        guide = "\n".join(commands("backups", "Back up the cluster"))
        fleet.run(1, guide.replace("felix cluster backup\n", "felix cluster backup --skip-memory\n"))
        fleet.run(1, "seq 201 300 | felix pub jobs --key-column 1")
        fleet.run(1, "felix stream create later --durable; seq 9 | felix pub later")
        for stream in ["jobs", "later"]:

            def is_uploaded(stream=stream):
                total = fleet.json(1, f"felix stream stats {stream}")["total"]
                return total.get("remote_bytes") and total.get("upload_lag_bytes") == 0

            until(f"{stream} is uploaded", is_uploaded, 60)
        before = fleet.run(1, STATE)
        for number in [1, 2, 3]:
            fleet.destroy(number)

        set_up(fleet, store, lines=3)
        (restore,) = commands("backups", "Restore a lost cluster")
        report = fleet.run(2, f"{restore} 2>&1")
        assert "volatile: it is empty" in report and "its own CAs" in report
        assert "oidc_proxy, which is not restored" in report and "local>us" in fleet.run(3, "felix cluster settings")
        assert fleet.run(3, STATE) == before
        assert [own["copies"] for own in fleet.json(1, "felix stream ls") if own["durable"]] == [3, 3, 3]
        metrics = "".join(fleet.run(number, "curl -s 127.0.0.1:8445/metrics") for number in fleet.namespaces)
        assert re.search(r'felix_backup_age_seconds{store="default"} \d{10}', metrics), "it has no backup of its own"
        fleet.run(1, f"{HEALTHY}; felix cluster backup --skip-memory")
