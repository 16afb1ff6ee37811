"""`felix dev`, `felix pub` and `felix sub` with the published client beside them."""

import itertools
import pathlib
import subprocess
import time

import pytest

from support.client_forms import eventually
from support.processes import LONG
from support.text import numbers_by_key, write_text
from support.waiting import until
from support.dev import Dev

LINES = 1_000_000 if LONG else 100_000
# The Python client silently drops records once 256 of a shard wait for the application, so fewer are kept in flight.
WINDOW = 200
PACED_LINES = 40_000


@pytest.fixture(scope="module")
def dev(tmp_path_factory):
    with Dev(tmp_path_factory.mktemp("dev")) as made:
        yield made


def subscribe_to_file(dev, stream, count, path):
    """`felix sub` writing to `path`; it is subscribed when this returns."""
    with open(path, "wb") as out:
        process, log = dev.command("sub", stream, "--count", str(count), stdout=out)
    until("it says that it is subscribed", lambda: f"reading `{stream}`" in log.read_text())
    return process


def test_the_ready_file_is_all_a_client_needs(dev, face):
    client = dev.connect(face)
    stream = dev.ready["stream"]
    subscription = client.subscribe(stream)
    client.publish(stream, b"hello")
    assert subscription.next_event(10).payload == b"hello"


@pytest.mark.long
def test_many_lines_of_text_published_by_key_over_four_shards_arrive_complete_and_in_order(dev, tmp_path):
    dev.run("stream", "create", "text", "--shards", "4", "--memory")
    expected = write_text(tmp_path / "lines", LINES)
    reading = subscribe_to_file(dev, "text", LINES, tmp_path / "got")
    assert dev.spawn("pub text --key-column=1 --framing=line", tmp_path / "lines").wait(300) == 0
    assert reading.wait(60) == 0
    with open(tmp_path / "got", "rb") as got:
        assert numbers_by_key(got) == expected
    assert (tmp_path / "got").stat().st_size == (tmp_path / "lines").stat().st_size


def test_the_python_client_beside_it_loses_nothing_while_it_keeps_up(dev, tmp_path):
    dev.run("stream", "create", "paced", "--shards", "4", "--memory")
    expected = write_text(tmp_path / "lines", PACED_LINES)
    reading = subscribe_to_file(dev, "paced", PACED_LINES, tmp_path / "got")
    subscription = dev.connect().subscribe_sharded("paced")
    publisher, _ = dev.command("pub", "paced", "--key-column=1", "--framing=line", stdin=subprocess.PIPE)
    received = []
    with open(tmp_path / "lines", "rb") as lines, publisher.stdin:
        while window := list(itertools.islice(lines, WINDOW)):
            publisher.stdin.writelines(window)
            publisher.stdin.flush()
            received += [subscription.next_event(20).event.payload for _ in window]
    assert publisher.wait(30) == 0
    assert numbers_by_key(received) == expected
    assert reading.wait(30) == 0
    with open(tmp_path / "got", "rb") as got:
        assert numbers_by_key(got) == expected
    assert dev.metric("subscribe_dropped_total") == 0


def test_what_the_python_client_publishes_arrives_at_felix_sub(dev, tmp_path):
    dev.run("stream", "create", "from-python", "--shards", "4", "--memory")
    expected = write_text(tmp_path / "lines", 4_000)
    reading = subscribe_to_file(dev, "from-python", 4_000, tmp_path / "got")
    client = dev.connect()
    with open(tmp_path / "lines", "rb") as lines:
        for number, line in enumerate(lines):
            client.publish(
                "from-python", line.rstrip(b"\n"), key=line.split(b"\t")[0], ack="none" if number % 2 else "per_message"
            )
    assert reading.wait(30) == 0
    with open(tmp_path / "got", "rb") as got:
        assert sorted(sum(numbers_by_key(got).values(), [])) == list(range(4_000))
    assert set(expected) == set(numbers_by_key((tmp_path / "got").read_bytes().splitlines()))


def test_a_broker_that_dies_comes_back_under_its_address_and_the_client_goes_on(dev, face):
    stream = dev.ready["stream"]
    client = dev.connect(face)
    client.publish(stream, b"before")
    before = dev.ready
    dev.restart()
    assert dev.ready["broker_addr"] == before["broker_addr"]
    eventually("a publish works again", lambda: client.publish(stream, b"after"))
    subscription = client.subscribe(stream)
    client.publish(stream, b"and on")
    assert subscription.next_event(10).payload == b"and on"


def test_felix_dev_and_a_client_that_reads_its_token_file_outlive_two_token_lifetimes(make_folder):
    dev = Dev(make_folder("dev"), "--token-ttl=8s", cores="0")
    read_token = lambda: pathlib.Path(dev.ready["token_file"]).read_text().strip()
    client = dev.connect(token_provider=read_token)
    stream = dev.ready["stream"]
    subscription = client.subscribe(stream)
    tokens, ends, number = {read_token()}, time.monotonic() + 25, 0
    while time.monotonic() < ends:
        client.publish(stream, b"%d" % number)
        assert subscription.next_event(10).payload == b"%d" % number
        tokens.add(read_token())
        number += 1
        subscription.next_event(0.1)
    assert len(tokens) >= 4
    client.publish(stream, b"last")
    assert dev.stop() == 0
