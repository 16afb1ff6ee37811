"""The scrub on three brokers under a steady load, and the other background work on a cluster that holds 20 GB."""

import contextlib
import mmap
import os
import subprocess
import threading

import pytest

from support.cluster import DEFAULT_SLOTS, NAMES, WAIT_S
from support.damage import Site, overwrite
from support.health_watch import health_agrees
from support.processes import program
from support.waiting import Job, until

LINE_BYTES = 100_000


@pytest.fixture
def site(tmp_path):
    with Site(tmp_path, brokers=0, small=True) as site:
        yield site


@contextlib.contextmanager
def steady_load(site):
    """Publishes 20 records a second to the new stream `live`. No publish may fail, and every record must be there."""
    site.run("stream", "create", "live", "--durable", "--replication-factor=3")
    stop, published = threading.Event(), []

    def publish():
        arguments = [program("felix"), "pub", "live"]
        with subprocess.Popen(arguments, env=site.client_env(), stdin=subprocess.PIPE, text=True) as publisher:
            while not stop.wait(0.05):
                published.append(str(len(published)))
                print(published[-1], file=publisher.stdin, flush=True)
        assert publisher.returncode == 0

    job = Job(publish)
    try:
        yield
    finally:
        stop.set()
    job.result(WAIT_S)
    assert site.records("live") == published


def scrubs(site):
    return [volume["scrub"] for volume in site.json("volume", "ls")]


@pytest.mark.slow
def test_the_scrub_finds_cold_damage_beside_a_busy_stream_at_a_rate_that_follows_the_period(site):
    site.start_brokers(3, "--scrub-bytes-per-sec=1", "--scrub-period-seconds=30").run("placement", "pause")
    cold, alone = ([f"{name}-{index}:" * 5_000 for index in range(60)] for name in ["cold", "alone"])
    site.fill("cold", cold, "--replication-factor=3")
    site.fill("alone", alone, "--replication-factor=1")
    site.restart()
    _, first, second = site.roles("cold")
    with steady_load(site):
        site.damage(first, cold[30])
        (segment,) = site.find(second, cold[30])
        overwrite(segment, 0)
        site.damage(site.roles("alone")[0], alone[30])
        site.until_repaired(first, cold[30])
        until("the header is repaired", lambda: segment in site.find(second, "FLXSEG"), WAIT_S)
        assert "/alone" in site.until_findings("log_damaged")["log_damaged"]["subject"]
    assert all(scrub["total_bytes"] > 2_000_000 for scrub in scrubs(site))
    assert "SCRUB_AGE" in site.run("volume", "ls").stdout

    def backdate():
        for node in NAMES:
            header, *marks = (site.data_dir(node) / ".felix-scrub").read_text().splitlines()
            assert marks
            lines = [header, *(f"{mark.split()[0]} 1 0 -" for mark in marks)]
            (site.data_dir(node) / ".felix-scrub").write_text("\n".join(lines) + "\n")

    site.run("stream", "rm", "alone", "--yes")
    for node in site.nodes.values():
        node.arguments = [str(flag).replace("seconds=30", "seconds=604800") for flag in node.arguments]
    site.restart(backdate, ["scrub_overdue"])
    assert "(overdue)" in site.run("volume", "ls").stdout


def fill(site, stream, total_bytes):
    site.run("stream", "create", stream, "--durable", "--replication-factor=3", "--shards=4")
    arguments = [program("felix"), "pub", stream, "--key-field=n"]
    padding = os.urandom(LINE_BYTES // 2).hex()
    with subprocess.Popen(arguments, env=site.client_env(), stdin=subprocess.PIPE, text=True) as publisher:
        for number in range(total_bytes // LINE_BYTES):
            print(f'{{"n": {number}, "padding": "{padding}"}}', file=publisher.stdin)
    assert publisher.returncode == 0
    return total_bytes // LINE_BYTES


def count_records(site, stream):
    arguments = [program("felix"), "sub", stream, "--from=earliest", "--until-end"]
    with subprocess.Popen(arguments, env=site.client_env(), stdout=subprocess.PIPE) as reader:
        numbers = sorted(int(line[6 : line.index(b",")]) for line in reader.stdout)
    assert reader.returncode == 0
    assert numbers == list(range(len(numbers)))
    return len(numbers)


@pytest.mark.long
@pytest.mark.exclusive
@pytest.mark.deadline(3_600)
def test_twenty_gigabytes_survive_cold_damage_a_wiped_broker_and_a_rolling_restart(site):
    period_s = 600
    site.start_brokers(3, "--segment-bytes=256MiB", DEFAULT_SLOTS, f"--scrub-period-seconds={period_s}")
    records = fill(site, "cold", int(float(os.environ.get("FELIX_STORED_GB", "20")) * 1e9) // len(NAMES))

    def until_healthy():
        until("health passes", lambda: not site.findings(), period_s)

    until_healthy()
    with steady_load(site), health_agrees(site.client_env(), "live"), health_agrees(site.client_env(), "cold"):
        segments = sorted((site.data_dir(NAMES[1]) / "log/shards").glob("*/*.seg"))
        sealed = [path for path, later in zip(segments, segments[1:], strict=False) if path.parent == later.parent]
        segment = max(sealed, key=lambda path: path.stat().st_size)
        with segment.open("rb") as file, mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ) as contents:
            position = contents.find(b'"padding"', len(contents) // 2)
        inode = segment.stat().st_ino
        overwrite(segment, position)
        until("the scrub has replaced the segment", lambda: segment.stat().st_ino != inode, period_s)
        until_healthy()

        site.nodes[NAMES[2]].kill()
        site.start_wiped(NAMES[2])
        until("the wiped broker votes again", lambda: site.events("voters_changed"), period_s)
        until_healthy()

        for node in site.nodes.values():
            node.stop()
            node.start()
            until_healthy()
    assert not any(scrub["overdue"] for scrub in scrubs(site))
    site.nodes[NAMES[0]].kill()
    assert count_records(site, "cold") == records
    assert site.events("records_lost") == []
