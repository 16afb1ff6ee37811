"""`stream.read`, on a whole stream and on some of its keys, through the CLI and a gateway."""

import itertools

import pytest

from support.cluster import Cluster
from support.gateways import Gateway

KEYS = ["c7/a", "c8/a", "all", "c70", "allowed", None, "c7/b", "c8/b"]
OWN = ["all", "c7/a", "c7/b"]


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with Cluster(tmp_path_factory.mktemp("read")) as cluster:
        cluster.gateway = Gateway(cluster)
        cluster.run("stream", "create", "orders", "--durable", "--shards=3")
        publish(cluster, "orders")
        yield cluster


def publish(cluster, stream):
    records = [{"payload": key or "unkeyed", "key": key} for key in KEYS]
    cluster.gateway.ok(f"POST streams/{stream}/records", {"records": records})


def own_keys(stream):
    return [f"stream.read:stream:main/default/{stream}/{keys}" for keys in ("c7/*", "all")]


def replay(cluster, *flags):
    return sorted(cluster.out("sub", "orders", "--until-end", *flags).split())


def test_a_reader_cannot_touch_groups(cluster):
    reader = cluster.key("dashboard", "stream.read:stream:main/default/*")
    assert len(replay(cluster, reader, "--from=earliest")) == len(KEYS)
    cluster.refused("group.consume", "group", "poll", "orders", "billing", "--count=1", "--ack", reader)
    cluster.refused("group.manage", "group", "create", "orders", "billing", reader)


def test_a_subscription_gets_only_the_permitted_keys(cluster):
    page = cluster.key("page", *own_keys("orders"))
    for start in "--from=earliest", "--last=100", "--since=1h":
        assert replay(cluster, page, start) == OWN, start
    for condition, wanted in {"--key-prefix=c": OWN[1:], "--key-prefix=c8": [], "--key=c7/b": ["c7/b"]}.items():
        assert replay(cluster, page, "--from=earliest", condition) == wanted, condition
    cluster.refused("stream:main/default/orders/c8/a", "sub", "orders", "--key=c7/a", "--key=c8/a", page)
    cluster.refused("stream.read", "state", "get", "orders", "c7/a", "c7/a", page)


def test_a_gateway_keeps_its_callers_keys_apart(cluster):
    """The tokens name one principal, and share the gateway's connection."""
    gateway, path = cluster.gateway, "streams/live/records"
    cluster.run("stream", "create", "live", "--durable")
    whole, page = (cluster.token("user", *own) for own in (["stream.read:stream:main/default/live"], own_keys("live")))

    def followed(events, count):
        records = (event["data"]["payload"] for event in events if "event" not in event)
        return sorted(itertools.islice(records, count))

    with gateway.events(path, whole) as everything, gateway.events(path, page) as limited:
        publish(cluster, "live")
        assert len(followed(everything, len(KEYS))) == len(KEYS)
        assert followed(limited, len(OWN)) == OWN
    for query in "", "last=100", "from=1h", "shard=0":
        assert len(gateway.ok(f"GET {path}?{query}", None, whole)["records"]) == len(KEYS)
        found = gateway.ok(f"GET {path}?{query}", None, page)
        assert (sorted(record["payload"] for record in found["records"]), found["more"]) == (OWN, False), query
    assert gateway.call(f"GET {path}?key=c8/a", None, page).status == 403
