"""What each interface creates when it is given nothing but a name."""

import subprocess

import pytest
from confluent_kafka.admin import AdminClient, NewTopic

from support.bridged import SMALL, WAIT_S, Bridge, in_region, lines
from support.kafka_clients import result
from support.processes import program
from support.waiting import until

PATH = "/v1/tenants/main/namespaces/default"


@pytest.fixture(scope="module")
def us(tmp_path_factory):
    """Three brokers. The stream `early` is from when there was one."""
    with in_region(tmp_path_factory.mktemp("defaults"), "us", *SMALL, kafka_admin=True) as region:
        region.run("stream", "create", "early")
        for name in "broker-2", "broker-3":
            region.broker("--region-id=us", name=name)
        yield region


def safety(resource):
    return resource.get("durable", True), resource["replication_factor"], resource["consistency"]


def test_every_interface_gets_the_same_safe_settings(us, tmp_path):
    def cli():
        for kind in "stream", "cache":
            us.run(kind, "create", "cli")

    def rest():
        for kind in "stream", "cache":
            assert us.http("POST", f"{PATH}/{kind}s", {kind: "rest"}, us.admin_token())[0] == 201

    def sdk():
        subprocess.run([program("examples/admin")], env=us.env, check=True, capture_output=True, timeout=WAIT_S)

    def kafka():
        admin = AdminClient(us.config())
        result(admin.create_topics([NewTopic("kafka")]))

    def bridge():
        with in_region(tmp_path, "eu", *SMALL) as eu:
            eu.run("stream", "create", "bridged", "--replication-factor=1", "--consistency=leader")
            link = Bridge(eu, us, ["bridged"])
            with link.agent():
                link.until_copied()

    def catalog():
        return {(kind, own[kind]): safety(own) for kind in ("stream", "cache") for own in us.json(kind, "ls")}

    both, created = ["cache", "stream"], {}
    for create, kinds in [(cli, both), (rest, both), (sdk, both), (kafka, ["stream"]), (bridge, both)]:
        before = catalog()
        create()
        new = {name: settings for name, settings in catalog().items() if name not in before}
        assert sorted(kind for kind, _ in new) == kinds, create.__name__
        created |= new
    assert created == dict.fromkeys(created, (True, 3, "Quorum"))


def test_health_passes_and_its_command_adds_quorum_replicas(us):
    def risks():
        health = until("it is healthy", lambda: (own := us.json("cluster", "health", check=False))["healthy"] and own)
        return [own for own in health["findings"] if own["subject"] == "stream:main/default/early"]

    (risk,) = risks()
    assert safety(us.json(*risk["action"].split("`")[1].split()[1:])) == (True, 3, "Quorum")
    assert risks() == []


def test_an_in_memory_stream_becomes_durable_while_it_is_served(us):
    us.run("stream", "create", "ticks", "--memory")
    us.run("pub", "ticks", stdin="lost\n")
    us.refused("--yes", "stream", "set", "ticks", "--durable")
    assert safety(us.json("stream", "set", "ticks", "--durable", "--yes")) == (True, 3, "Quorum")
    us.run("pub", "ticks", stdin=lines(range(5_000)))
    assert us.records("ticks") == lines(range(5_000)).split()
    us.refused("cannot move to memory", "stream", "set", "ticks", "--memory")
