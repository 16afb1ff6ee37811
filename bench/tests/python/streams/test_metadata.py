"""Keys, headers, event times, null values and publishers on three brokers, read by the CLI and by the 0.6.2 client."""

import json
import os
import signal
from concurrent.futures import ThreadPoolExecutor

import pytest

from support.dev import Dev
from support.waiting import until


@pytest.fixture(scope="module")
def dev(tmp_path_factory):
    with Dev(tmp_path_factory.mktemp("dev"), "--nodes=3", "--set=record_publishers=true", cores="0") as made:
        yield made


def records(dev, command):
    """The JSON records that a command prints, without their positions and append times."""
    documents = map(json.loads, dev.out(f"{command} --output json").splitlines())
    assigned = "shard", "offset", "appended_at_ms"
    return [{name: value for name, value in one.items() if name not in assigned} for one in documents]


@pytest.mark.parametrize(
    "options", ["--memory", "--durable --replication-factor=3 --consistency=quorum"], ids=["memory", "log"]
)
def test_the_cli_shows_metadata_and_the_old_client_sees_only_values(dev, options):
    name = "memory" if options == "--memory" else "log"
    dev.out(f"stream create {name} --shards=1 {options}")
    dev.out(f"pub {name} --key k --header a=1 --header b= --header a=x=y --event-time 2030-01-01", stdin="one\n")
    dev.out(f"pub {name} --key-column 1 --null", stdin="gone\tignored\n")
    client = dev.connect()
    client.publish(name, b"old", key=b"routes")

    shown = records(dev, f"sub {name} --from earliest --count 3")
    publisher = shown[0]["publisher"]
    headers = [{"name": "a", "value": "1"}, {"name": "b", "value": ""}, {"name": "a", "value": "x=y"}]
    assert publisher
    assert shown == [
        {"payload": "one", "key": "k", "headers": headers, "event_time_ms": 1_893_456_000_000, "publisher": publisher},
        {"payload": "", "null": True, "key": "gone", "publisher": publisher},
        {"payload": "old", "key": "routes", "publisher": publisher},
    ]
    values = [b"one", b"", b"old"]
    subscription = client.subscribe(name, start="earliest")
    assert [subscription.next_event(10).payload for _ in values] == values
    if name == "memory":
        return
    polled = client.group_poll("demo", "default", name, 0, "old", wait=1)
    assert [record.payload for record in polled] == values
    jobs = records(dev, f"group poll {name} new --ack --count 3")
    assert len({job.pop("id") for job in jobs}) == 3
    assert jobs == [{**one, "attempts": 1} for one in shown]

    killed = {node["pid"] for node in dev.ready["nodes"]}
    for pid in killed:
        os.kill(pid, signal.SIGKILL)
    until("the brokers restart", lambda: killed.isdisjoint(node["pid"] for node in dev.ready["nodes"]), within=60)
    assert records(dev, f"sub {name} --from earliest --count 3") == shown


def test_the_keys_of_the_old_client_are_ordered_filtered_and_compacted(dev):
    dev.out("stream create parcels --shards=4 --compact --compact-min-lag=1h")
    dev.out("group create parcels couriers --ordered")
    client, keys = dev.connect(), [f"parcel-{number}" for number in range(24)]
    states = ["packed", "shipped", "delivered"]

    def publish(key):
        for state in states:
            client.publish("parcels", f"{key} {state}".encode(), key=key.encode())

    with ThreadPoolExecutor(len(keys)) as pool:
        list(pool.map(publish, keys))
    stored = records(dev, "sub parcels --from earliest --until-end")
    assert sorted((own["key"], own["payload"]) for own in stored) == sorted(
        (key, f"{key} {state}") for key in keys for state in states
    )
    filtered = dev.out("sub parcels --key parcel-7 --from earliest --until-end")
    assert filtered.splitlines() == [f"parcel-7 {state}" for state in states]
    polled = records(dev, "group poll parcels couriers --max 100")
    assert sorted(own["payload"] for own in polled) == sorted(f"{key} packed" for key in keys)
