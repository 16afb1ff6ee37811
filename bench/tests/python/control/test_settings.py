"""Cluster-wide settings on real servers, and replacing a machine."""

import json
import re

import pytest

from deploy.test_machines import HEALTHY, JOIN, QUICK_EXPIRY, until_three_vote
from support.clouds import MockS3
from support.cluster import Cluster
from support.fleet import Fleet
from support.manual import commands
from support.object_stores import SECRET
from support.ports import free_block
from support.waiting import until

# The fleet's machines share everything outside /etc, /root and /var/lib.
DATA = "/var/lib/data"
MOUNT = f"mkdir -p {DATA}/0 {DATA}/1; mount -t tmpfs -o size=512m drive {DATA}/"
SMALL = {"FELIX_DISK_LOW": "16MiB", "FELIX_COMMIT_SLOT_BYTES": "4MiB", "FELIX_OFFLOAD_AFTER_MS": "100"}
SMALL |= QUICK_EXPIRY
BROKERS = ["broker-1", "broker-2", "broker-3"]


def findings(fleet):
    return {finding["code"]: finding for finding in fleet.json(1, "felix cluster health")["findings"]}


def holders(fleet):
    return {store["name"]: store["brokers"] for store in fleet.json(1, "felix store ls")}


def change_settings_while_servers_are_down(fleet):
    fleet.run(3, "systemctl stop felix-broker")
    fleet.run(1, """install -d -o nobody /mnt/nas/old; printf '[archive]\\ndirectory = "/mnt/nas/old"' > stores.toml""")
    fleet.run(1, "felix cluster set offload_stores=stores.toml 'region_bridges=eu>us'")
    fleet.run(2, """echo 'region_bridges = "eu>uk"' >> /etc/felix/ctrl.toml""")
    for number in fleet.namespaces:
        fleet.run(number, "systemctl stop felix-ctrl")
    starting = fleet.spawn(3, "systemctl start felix-broker")
    until("the broker waits", lambda: "registration or heartbeat failed" in fleet.run(3, "tail -n 5 broker.log"), 60)
    for started in [starting, *(fleet.spawn(number, "systemctl start felix-ctrl") for number in fleet.namespaces)]:
        assert started.wait(90) == 0
    fleet.run(1, HEALTHY)
    until("every broker has both stores", lambda: holders(fleet) == {"archive": BROKERS, "backup": BROKERS}, 60)
    problem = findings(fleet)["setting_mismatch"]["problem"]
    assert "10.0.0.2:8443 has `eu>uk`" in problem and problem.count("`eu>us`") == 2
    (bridges,) = [item for item in fleet.json(3, "felix cluster settings") if item["key"] == "region_bridges"]
    assert (bridges["value"], bridges["overridden_by"]) == ("eu>us", ["https://10.0.0.2:8443"])


def replace_a_machine_whose_drive_and_store_are_not_mounted(fleet):
    fleet.run(1, "felix stream create clicks --durable --shards 3 --tier archive")
    fleet.run(1, "seq 30 | felix pub clicks --key-column 1")
    fleet.destroy(2)
    fleet.run(2, f"{MOUNT}0; mount -t tmpfs unmounted /mnt/nas")
    fleet.run(1, "until felix node ls | grep 'broker-2 *down'; do sleep 0.3; done; felix invite broker-2 > /mnt/token")
    refused = fleet.attempt(2, JOIN)
    assert refused.returncode == 2 and f"no drive is mounted at {DATA}/1" in refused.stderr, refused.stderr
    assert fleet.run(2, f"find /etc/felix {DATA}/1 -mindepth 1") == ""
    assert "/mnt/nas/old does not exist on this machine" in fleet.run(2, f"{MOUNT}1; {JOIN} 2>&1")
    spec = fleet.json(1, "felix node info broker-2")["node"]["spec"]
    assert (spec["zone"], spec["region"]) == ("b", "eu")
    assert fleet.run(2, f"ls -d {DATA}/*/felix/shards; ls /var/lib/felix/broker").count("shards") == 2

    def leaders():
        return fleet.run(1, "felix shard ls --name clicks --leader broker-2").count("clicks")

    until("only the store is wrong", lambda: set(findings(fleet)) == {"store_unusable", "store_unavailable"}, 90)
    moved = fleet.attempt(1, "felix shard move clicks 0 --to broker-2")
    assert "cannot use the store" in moved.stderr and leaders() == 0, moved.stderr
    assert fleet.run(2, "ls /mnt/nas; umount /mnt/nas") == ""
    until("it leads once it has the store", leaders, 90)
    assert fleet.run(2, f"{HEALTHY} >&2; felix sub clicks --from earliest --until-end | wc -l") == "30\n"


@pytest.mark.slow
@pytest.mark.root
def test_settings_reach_every_machine_and_a_replacement_inherits_its_drives():
    with Fleet(3, **SMALL) as fleet:
        for number in fleet.namespaces:
            fleet.run(number, f"{MOUNT}0; {MOUNT}1")
        (setup,) = commands("cluster", "With drives, zones and a store")
        printed = fleet.run(1, setup.replace("/data/", f"{DATA}/"))
        assert re.search(r"effective_retention +30d", printed) and "in the store `backup`" in printed, printed
        assert "tier" not in fleet.json(1, "felix stream info orders")
        until_three_vote(fleet)
        change_settings_while_servers_are_down(fleet)
        replace_a_machine_whose_drive_and_store_are_not_mounted(fleet)


@pytest.mark.slow
def test_a_store_is_checked_when_it_is_set_and_keeps_its_place_while_it_has_a_history(tmp_path):
    with Cluster(tmp_path, "--offload-after-ms=100") as cluster:
        first, second = tmp_path / "first", tmp_path / "second"
        for command in ["cluster", "set"], ["init", tmp_path / "other", "--set"]:
            cluster.refused("did you mean `backup_dir`", *command, f"bakup_dir={first}", status=2)
        cluster.refused("SOURCE>DESTINATION", "cluster", "set", "region_bridges=eu", status=2)
        cluster.refused("the directory does not exist", "cluster", "set", f"offload_dir={tmp_path}/typo", status=1)
        assert not (tmp_path / "typo").exists()
        for directory in [second, first]:
            directory.mkdir()
            cluster.run("cluster", "set", f"offload_dir={directory}")

        created = cluster.run("stream", "create", "pii", "--retention-age=1h")
        assert re.search(r"effective_retention +1h\n.*local_retention +1h", created.stdout, re.S)
        cluster.run("pub", "pii", stdin="kept\n")
        until("it is uploaded", lambda: cluster.json("stream", "stats", "pii")["total"].get("remote_bytes"), 60)
        assert list(first.rglob("pii")) and not list(second.rglob("pii"))
        cluster.refused("move-history", "cluster", "set", f"offload_dir={second}", status=4)
        cluster.refused("cannot be removed", "cluster", "unset", "offload_dir", status=4)

        cluster.run("cluster", "set", f"backup_dir={second}")
        cluster.run("stream", "backup", "pii")
        assert list(second.rglob("pii"))
        cluster.run("stream", "move-history", "pii", "--tier=backup")
        cluster.run("cluster", "unset", "offload_dir")
        assert [store["name"] for store in cluster.json("store", "ls")] == ["backup"]
        assert cluster.replay("pii") == "kept\n"


def test_the_keys_of_a_bucket_in_use_change_without_a_restart(tmp_path):
    file = tmp_path / "stores.toml"

    def define(key_id):
        definition = bucket.definition | {"access_key_id": key_id}
        file.write_text("\n".join(["[far]", *(f"{key} = {json.dumps(value)}" for key, value in definition.items())]))
        return f"offload_stores={file}"

    def upload(record):
        cluster.run("pub", "clicks", stdin=record)
        until("it is uploaded", lambda: any(record.encode() in body for body in bucket.stored.copy().values()), 60)

    with MockS3() as bucket, Cluster(tmp_path, instances=0, init=[f"--set={define(bucket.key_id)}"]) as cluster:
        file.unlink()
        cluster.ctrl()
        cluster.broker("--offload-after-ms=100")
        cluster.run("stream", "create", "clicks", "--durable", "--tier=far")
        upload("with the old key")
        cluster.refused("broker-1: store `far`", "cluster", "set", define("new"), status=1)
        bucket.key_id = "new"
        upload("with the new key")
        files = [path for path in cluster.files.rglob("*") if path.is_file() and "log" not in path.parts]
        assert [path for path in files if SECRET.encode() in path.read_bytes()] == []


def test_a_join_warns_of_what_a_new_machine_does_not_get(tmp_path):
    with Cluster(tmp_path, f"--offload-dir={tmp_path / 'own'}", init=["--zone=a", "--set=region_id=eu"]) as cluster:
        assert cluster.json("store", "ls")
        token, port = cluster.run("invite", "second").stdout, free_block(6)
        join = ["join", tmp_path / "second", "--token-file=-", f"--port={port}", f"--broker-port={port + 3}"]
        cluster.refused("felix cluster set", *join, "--set=region_bridges=a>b", stdin=token, status=2)
        warnings = cluster.run(*join, stdin=token).stderr
        assert all(text in warnings for text in ["has --zone a", "has --set region_id=eu", "the store `default`"])
