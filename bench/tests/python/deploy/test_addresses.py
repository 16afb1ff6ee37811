"""Machines that are known by name, have only IPv6, or change their addresses."""

import re

import pytest

from deploy.test_machines import HEALTHY, JOIN, SETUP, set_up, until_three_vote
from support.fleet import Fleet
from support.manual import commands
from support.waiting import until

pytestmark = [pytest.mark.slow, pytest.mark.root]


def addresses(fleet, name, number=1):
    spec = fleet.json(number, f"felix node info {name}")["node"]["spec"]
    return spec["client_addr"], spec["advertise_addr"]


@pytest.mark.parametrize("address", ["10.0.0.{}", "fd00::{}"])
def test_three_machines_form_a_cluster_with_names_and_stock_hosts_files(address):
    with Fleet(3) as fleet:
        fleet.use_names(address)
        for number in fleet.namespaces if ":" in address else []:
            fleet.renumber(number, address.format(number))
        fleet.run(1, SETUP.replace("10.0.0.", "vm").replace("vm2 felix join", "vm2 felix join --host vm2"))
        until_three_vote(fleet)
        for number in fleet.namespaces:
            fleet.run(number, f"systemctl restart felix-broker; {HEALTHY}")
            host = f"[{address}]".format(number) if ":" in address else address.format(number)
            for_clients = host if number == 3 else f"vm{number}"
            assert addresses(fleet, f"broker-{number}") == (f"{for_clients}:5000", f"{host}:5001")
            assert fleet.run(number, "felix sub orders --from earliest --count 1") == "hello\n"


def test_a_discovered_address_follows_its_machine_and_a_stale_one_is_reported_and_leads_nothing():
    with Fleet(4) as fleet:
        set_up(fleet)
        until_three_vote(fleet)
        fleet.run(1, "felix invite broker-4 > /mnt/token")
        fleet.run(4, JOIN)
        fleet.run(1, "felix stream create wide --durable --shards 8; seq 80 | felix pub wide --key-column 1")

        def leads():
            return "wide" in fleet.run(1, "felix shard ls --leader broker-4")

        def check_move(address):
            until("it registers", lambda: addresses(fleet, "broker-4") == (f"{address}:5000", f"{address}:5001"), 120)
            until("it leads again", lambda: fleet.codes() == [] and leads(), 120)
            assert fleet.run(1, "felix sub wide --from earliest --until-end | wc -l") == "80\n"

        fleet.run(4, "systemctl stop felix-broker")
        fleet.renumber(4, "10.0.0.24")
        fleet.run(4, "systemctl start felix-broker")
        check_move("10.0.0.24")
        fleet.renumber(4, "10.0.0.14")
        check_move("10.0.0.14")

        def doctor():
            (row,) = [row for row in fleet.json(4, "felix doctor")["checks"] if row["check"] == "address"]
            return row["status"], row["message"]

        assert doctor()[0] == "ok"
        fleet.run(4, """echo 'client_advertise_addr = "10.0.0.4:5000"' >> /etc/felix/broker.toml""")
        stale = "client_advertise_addr 10.0.0.4:5000 is not an address of this machine, which has 10.0.0.14"
        assert doctor() == ("warning", stale)
        fleet.run(4, "systemctl restart felix-broker")
        until("it is reported", lambda: fleet.codes() == ["client_address_unreachable"] and not leads(), 90)
        assert fleet.run(1, "felix sub wide --from earliest --until-end | wc -l") == "80\n"


def test_the_runbook_renumbers_one_machine_and_then_all():
    with Fleet(4) as fleet:
        set_up(fleet)
        until_three_vote(fleet)
        fleet.run(1, f"felix invite broker-4 | ssh 10.0.0.4 {JOIN.replace('/mnt/token', '-')}; {HEALTHY}")
        for arguments, cause in [
            ("10.0.0.3 10.0.0.3:5000", "without a port"),
            ("10.0.0.33 10.0.0.13", "no setting in /etc/felix names 10.0.0.33"),
            ("10.0.0.3 10.0.0.2", "cannot reach itself at 10.0.0.2"),
            ("10.0.0.3 10.0.0.3 --recover", "still has a majority"),
            ("10.0.0.3 10.0.0.3 --token-file /etc/felix/ctrl.token", "not for this broker"),
        ]:
            refused = fleet.attempt(3, f"felix renumber /etc/felix {arguments}")
            assert refused.returncode == 2 and cause in refused.stderr, refused.stderr
        assert fleet.json(1, "felix cluster health")["healthy"], "a refusal stops nothing"

        fleet.renumber(3, "10.0.0.13")
        (one_machine,) = commands("addresses", "Renumber one machine")
        chain = "chain input { type filter hook input priority 0; tcp dport 8444 drop; }"
        fleet.run(3, f"nft 'table inet test {{ {chain}; }}'")
        assert "admit that TCP port" in fleet.attempt(1, one_machine, 180).stderr
        fleet.run(3, "nft delete table inet test")
        fleet.run(1, one_machine)
        until_three_vote(fleet)
        members = {member["id"] for member in fleet.json(1, "felix cluster members")}
        assert len(members) == 3
        fleet.run(1, one_machine)
        assert {member["id"] for member in fleet.json(3, "felix cluster members")} == members, "it can be repeated"
        until_three_vote(fleet)
        assert addresses(fleet, "broker-3") == ("10.0.0.13:5000", "10.0.0.13:5001")

        for number, address in [(1, "10.1.0.1"), (2, "10.1.0.2"), (3, "10.1.0.13"), (4, "10.1.0.4")]:
            fleet.renumber(number, address)
        fleet.run(1, "\n".join(commands("addresses", "Renumber every machine")), 240)
        until_three_vote(fleet)
        assert addresses(fleet, "broker-4") == ("10.1.0.4:5000", "10.1.0.4:5001")
        for number in [1, 2, 3]:
            assert fleet.run(number, "felix sub orders --from earliest --count 1") == "hello\n"


def test_a_single_machine_without_the_package_moves_from_loopback_to_the_network():
    with Fleet(1) as fleet:
        fleet.run(1, "felix init prod --start; felix stream create orders --durable; echo hello | felix pub orders")
        renumber = "felix renumber prod 127.0.0.1 10.0.0.1"
        assert "felix-ctrl is still running" in fleet.attempt(1, renumber).stderr
        fleet.run(1, "for id in $(cat prod/*.pid); do kill $id; while [ -e /proc/$id/exe ]; do sleep 0.1; done; done")
        fleet.run(1, f"sed -i '1i # Mine.' prod/ctrl.toml; {renumber}; {HEALTHY}")
        assert addresses(fleet, "broker-1") == ("10.0.0.1:5000", "10.0.0.1:5001")
        assert fleet.run(1, "felix sub orders --from earliest --count 1") == "hello\n"
        kept = fleet.run(1, "grep -h '127.0.0.1\\|#' prod/ctrl.toml prod/broker.toml").splitlines()
        assert kept == ["# Mine.", 'metrics_bind = "127.0.0.1:8445"', 'metrics_bind = "127.0.0.1:5002"']


def test_health_reports_no_outage_while_a_new_instance_waits_for_reports():
    with Fleet(3) as fleet:
        set_up(fleet)
        until_three_vote(fleet)
        fleet.run(1, HEALTHY)
        watcher = fleet.spawn(1, "until [ -e stop ]; do felix cluster health || true; done &> health.log")
        for number in fleet.namespaces:
            fleet.run(number, f"systemctl restart felix-ctrl; {HEALTHY}")
        fleet.run(1, "touch stop")
        watcher.wait(60)
        printed = fleet.run(1, "cat health.log")
        assert "0 unavailable" in printed and "critical" not in printed, printed


def test_the_others_replace_an_active_instance_whose_address_changes():
    with Fleet(3) as fleet:
        set_up(fleet)
        until_three_vote(fleet)
        active = int(re.search(r"https://10.0.0.(\d):8443 +active", fleet.run(1, "felix cluster members"))[1])
        fleet.renumber(active, "10.0.0.13")
        other = active % 3 + 1
        until("another one is active", lambda: "member_lost" in fleet.attempt(other, "felix cluster health").stdout, 90)
        assert fleet.run(other, "felix sub orders --from earliest --count 1") == "hello\n"
