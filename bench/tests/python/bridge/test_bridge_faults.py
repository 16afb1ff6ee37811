"""A bridge between two clusters of three machines each. Two agents run on a seventh."""

import random
import re
import time

import pytest

from support.fleet import Fleet
from support.processes import LONG
from support.text import write_text
from support.waiting import until

KILLS, PARTITION_S = (50, 120) if LONG else (3, 8)
FIRST, AGENTS, LINES_PER_S, WAIT_S = {"eu": 1, "us": 4}, 7, 200, 180
SIDE = """
[{}]
controlplane_url = "https://10.0.0.{}:8443"
controlplane_ca_file = "/mnt/{region}/controlplane-ca.pem"
ca_file = "/mnt/{region}/ca.pem"
tenant = "main"
credential_file = "/mnt/{region}/key"
"""


def set_up(fleet):
    text = 'streams = ["file"]\n'
    for side, (region, first) in zip(["source", "destination"], FIRST.items(), strict=True):
        flags = f"--start --set region_id={region} --set commit_slot_bytes=4MiB"
        fleet.run(first, f"felix init /etc/felix --host 10.0.0.{first} {flags}")
        for more in 1, 2:
            join = f"ssh 10.0.0.{first + more} felix join /etc/felix --token-file - {flags}"
            fleet.run(first, f"felix invite broker-{1 + more} | {join}")
        fleet.run(first, f"mkdir /mnt/{region}; cp /etc/felix/*.pem /mnt/{region}")
        fleet.run(first, f"felix key create bridge --permission tenant.manage:tenant:main > /mnt/{region}/key")
        text += SIDE.format(side, first, region=region)
    (fleet.dir / "nas/bridge.toml").write_text(text)


def kill_leader(fleet, region, stream):
    def leader():
        found = re.search(r"broker-(\d)", fleet.attempt(FIRST[region], f"felix shard ls --name {stream}").stdout)
        return found and FIRST[region] + int(found[1]) - 1

    machine = until(f"{stream} has a leader", leader, WAIT_S)
    fleet.run(machine, "systemctl kill -s KILL felix-broker; systemctl restart felix-broker")


@pytest.mark.root
@pytest.mark.slow
@pytest.mark.deadline(400 + 30 * KILLS)
def test_a_file_crosses_once_and_in_order_through_kills_and_a_partition():
    with Fleet(7, FELIX_REGION_BRIDGES="eu>us") as fleet:
        set_up(fleet)
        nas, choose = fleet.dir / "nas", random.Random(1)
        write_text(nas / "text", 2_000 * KILLS)
        fleet.run(1, "felix stream create file --durable")

        def agent(number):
            return fleet.spawn(AGENTS, f"exec felix bridge run /mnt/bridge.toml 2>> agent-{number}.log")

        def until_more_arrive():
            def copied():
                stats = fleet.attempt(4, "felix sub file --last 1 --until-end").stdout
                return stats and int(stats.split("\t")[1])

            before = until("a record has arrived", copied, WAIT_S)
            until("more records arrive", lambda: copied() not in ("", before), WAIT_S)

        # The file repeats until the faults are over. Small batches are the likeliest to fit a shifted offset.
        feed = "while cat /mnt/text; do :; done | while [ ! -e stop ] && IFS= read -r line; do"
        feed += f" printf '%s\\n' \"$line\"; (( RANDOM % 4 )) || sleep {4 / LINES_PER_S}; done"
        publisher = fleet.spawn(1, f"({feed} || true; cat /mnt/text) | tee /mnt/sent | felix pub file --framing line")
        agents = [agent(0), agent(1)]
        for kill in range(KILLS):
            until_more_arrive()
            region = "us" if kill % 2 == 0 else "eu"
            kill_leader(fleet, region, choose.choice(["file", "file", "felix-bridge" + "-audit" * (region == "eu")]))
            time.sleep(choose.random())
            number = choose.randrange(2)
            assert agents[number].poll() is None, fleet.logs()
            agents[number].kill()
            agents[number].wait()
            if kill % 3 == 2:
                until_more_arrive()
            agents[number] = agent(number)
        # Writes still arrive for a while, but their acks do not.
        chain = "add chain ip cut in { type filter hook input priority 0; }"
        fleet.run(AGENTS, f"nft 'add table ip cut; {chain}; add rule ip cut in ip saddr 10.0.0.4-10.0.0.6 drop'")
        time.sleep(PARTITION_S)
        (status,) = fleet.json(4, "felix bridge status /mnt/bridge.toml")
        assert status["lag_records"] > 0 and status["lag_seconds"] > 0, status
        (fleet.disk(1) / "root/stop").touch()
        assert publisher.wait(WAIT_S) == 0, publisher.stderr.read()
        fleet.run(AGENTS, "nft delete table ip cut")

        count = (nas / "sent").read_bytes().count(b"\n")
        fleet.run(4, f"felix sub file --from earliest --count {count} | cmp - /mnt/sent", WAIT_S)
        (report,) = fleet.json(4, "felix bridge verify /mnt/bridge.toml")
        assert (report["problems"], report["records"]) == ([], count), report
        assert "stopped" not in fleet.run(AGENTS, "cat agent-*.log")
        done = count // 3
        fleet.run(1, f"felix group poll file workers --ack --count {done} > /mnt/done", WAIT_S)
        lags = [count - done]
        until("it follows", lambda: [own["lag"] for own in fleet.json(4, "felix group ls file")] == lags, WAIT_S)

        for machine in 1, 2, 3:
            fleet.destroy(machine)
        (promoted,) = fleet.json(4, "felix bridge promote /mnt/bridge.toml")
        assert (promoted["source_reachable"], promoted["missing_records"]) == (False, 0)
        fleet.run(4, f"felix group poll file workers --ack --count {count - done} >> /mnt/done", WAIT_S)
        # `group poll` escapes the control characters in a line's text, so the jobs are compared by their numbers.
        fleet.run(4, "cmp <(cut -f1,2 /mnt/done) <(cut -f1,2 /mnt/sent)")
        fleet.run(4, "felix sub file --from earliest --until-end | cmp - /mnt/sent")
        assert [own.wait(WAIT_S) for own in agents] == [0, 0]
