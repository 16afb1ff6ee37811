"""Damaged batches on three brokers. The scrub is off, so readers and copies are the first to meet the damage."""

import base64
import itertools
import pathlib

import pytest

from support.bridged import Bridge, in_region
from support.cluster import NAMES, WAIT_S
from support.damage import Site, overwrite
from support.ports import free_block
from support.processes import program
from support.waiting import in_time, until

pytestmark = pytest.mark.slow
# No batch holds two of these records.
APART = [10, 50, 90]
BLANK_BLOCK = bytes(4096)


@pytest.fixture
def site(tmp_path, request):
    is_tiered = getattr(request, "param", None) == "tiered"
    with Site(tmp_path, "--scrub-bytes-per-sec=0", brokers=3, small=True, store=is_tiered) as site:
        site.run("placement", "pause")
        yield site


@pytest.fixture(scope="session")
def original():
    """The first 4 MB of an executable."""
    with pathlib.Path(program("felix-broker")).open("rb") as file:
        return file.read(4_000_000)


@pytest.fixture(scope="session")
def lines(original):
    parts = [original[start : start + 40_000] for start in range(0, len(original), 40_000)]
    return [f"{index}:{base64.b64encode(part).decode()}" for index, part in enumerate(parts)]


def assert_whole(received, original):
    is_same = b"".join(base64.b64decode(line.partition(":")[2]) for line in received) == original
    assert is_same, [line.partition(":")[0] for line in received]


def test_a_file_survives_damage_on_every_replica_with_a_kill_a_wipe_and_a_migration(site, lines, original, tmp_path):
    def damage_every_replica(shift):
        # Each round damages other records, because the earlier damage may not have been found.
        for node, index in zip(NAMES, APART, strict=True):
            site.damage(node, lines[index + shift])

    site.fill("file", lines, "--replication-factor=3")
    site.restart()
    damage_every_replica(0)
    leader = site.nodes[site.roles("file")[0]]
    leader.kill()
    assert_whole(site.records("file"), original)
    leader.start()
    site.until_findings()

    damage_every_replica(1)
    wiped = next(node for node in site.roles("file")[1:] if node != NAMES[0])
    site.nodes[wiped].kill()
    site.start_wiped(wiped)
    until("the wiped broker votes again", lambda: site.events("voters_changed"), WAIT_S)
    site.until_findings()
    assert_whole(site.records("file"), original)

    site.restart(lambda: damage_every_replica(2))
    with in_region(tmp_path, site.get("/v1/nodes")["items"][0]["node"]["spec"]["region"]) as destination:
        Bridge(site, destination, ["file"]).migrate()
        assert_whole(destination.records("file"), original)
    assert site.events("rebuild_started") == site.events("records_lost") == []


def test_readers_wait_for_the_last_sound_copy_and_only_a_batch_without_one_becomes_a_gap(site, lines):
    site.fill("file", lines[:3], "--replication-factor=3")
    for line in lines[3:7]:
        site.run("pub", "file", stdin=line + "\n")
    site.restart()
    leader, follower, sound = site.roles("file")
    site.nodes[sound].kill()
    for node, index in [*itertools.product([leader, follower], [3, 4]), (sound, 4)]:
        site.damage(node, lines[index])
    reader = site.spawn("sub", "file", "--from=3", "--until-end")
    blocked = until("health names the broker", lambda: site.findings().get("repair_blocked"), WAIT_S)
    assert f"start {sound}" in blocked["action"]
    assert in_time(lambda: any("repair_pending" in line for line in reader.stderr), WAIT_S)
    site.run("pub", "file", stdin="still writable\n")
    assert site.events("records_lost") == []
    site.nodes[sound].start()
    assert reader.communicate(timeout=WAIT_S)[0].splitlines()[:3] == [lines[3], *lines[5:7]]
    site.until_findings("records_lost")
    assert site.events("records_lost")[0].startswith("1 record(s) of ")
    site.until_repaired(follower, lines[3])


def test_a_gap_stops_neither_counters_nor_a_reader_of_the_last_batch(site, lines):
    site.fill("file", lines[:1], "--replication-factor=3")
    site.run("pub", "file", stdin=lines[1] + "\n")
    site.run("cache", "create", "totals", "--replication-factor=3")
    for _ in range(3):
        site.run("counter", "add", "totals", "page-views", "1")

    def damage_every_replica():
        for node in NAMES:
            site.damage(node, lines[1])
            ((path, first_add),) = site.find(node, "page-views").items()
            overwrite(path, path.read_bytes().index(b"page-views", first_add + 1))

    site.restart(damage_every_replica, ["records_lost"])
    assert site.out("counter", "get", "totals", "page-views") == "3"
    assert site.records("file") == lines[:1]


def test_a_bad_byte_in_every_segment_header_of_every_replica_loses_nothing(site, lines):
    site.fill("file", lines, "--replication-factor=3")

    def damage_headers_and_batches():
        # The magic number, the version and the base offset.
        for node, position, index in zip(NAMES, [0, 8, 62], APART, strict=True):
            site.damage(node, lines[index])
            for path in site.find(node, "FLXSEG"):
                overwrite(path, position)

    site.restart(damage_headers_and_batches)
    assert site.records("file") == lines
    assert site.events("rebuild_started") == []
    assert not site.find(NAMES[0], "?LXSEG")


def test_erased_segment_headers_on_two_replicas_heal_by_themselves(site, lines):
    site.fill("file", lines, "--replication-factor=3")

    def erase_headers():
        for node, index in [(NAMES[0], 10), (NAMES[1], -1)]:
            (path,) = site.find(node, lines[index])
            overwrite(path, 0, BLANK_BLOCK)

    site.restart(erase_headers)
    site.nodes[NAMES[2]].kill()
    assert site.records("file") == lines
    assert site.events("rebuild_started") == []


def test_a_read_that_finds_damage_gets_the_rest_of_the_log_repaired(site, lines):
    site.fill("file", lines, "--replication-factor=3")
    site.restart()
    leader = site.roles("file")[0]
    (headless,) = site.find(leader, lines[30])
    overwrite(headless, 0, BLANK_BLOCK)
    for index in [0, 60]:
        site.damage(leader, lines[index])
    assert site.run("sub", "file", "--from=earliest", "--count=1").stdout.splitlines() == lines[:1]
    site.until_repaired(leader, lines[60])
    until("the header is replaced", lambda: headless in site.find(leader, "FLXSEG"), WAIT_S)
    site.until_findings()
    assert site.events("rebuild_started") == []


def test_lowering_the_replication_factor_repairs_the_remaining_replica_first(site, lines):
    site.fill("file", lines, "--replication-factor=3")
    site.restart()
    leader, follower, sound = site.roles("file")
    site.nodes[sound].stop()
    for node in [leader, follower]:
        site.damage(node, lines[50])
    site.run("placement", "resume")
    site.run("stream", "set", "file", "--replication-factor=1")
    until("health explains the wait", lambda: {"removal_pending", "repair_blocked"} <= site.findings().keys(), WAIT_S)
    site.nodes[sound].start()
    until("one replica is left", lambda: sum(bool(site.find(node, lines[10])) for node in NAMES) == 1, WAIT_S)
    assert site.records("file") == lines
    site.until_findings()


def test_a_rebuild_keeps_the_old_files_if_the_other_replicas_lack_a_batch(site, lines):
    site.fill("file", lines, "--replication-factor=3")
    refused, *others = NAMES

    def ruin_a_log_and_damage_a_batch():
        site.ruin_log(refused, lines[10])
        for node in others:
            site.damage(node, lines[60])

    site.restart(ruin_a_log_and_damage_a_batch, ["records_lost", "replica_conflict"])
    assert site.find(refused, lines[60])
    site.run("shard", "discard", "file", "0", "--accept-loss", "--yes")
    site.until_findings("records_lost")
    until("the old files are deleted", lambda: not site.find(refused, lines[60]), WAIT_S)


def test_a_shard_whose_logs_are_all_refused_is_promoted_after_an_offline_repair(site, lines):
    site.fill("file", lines, "--replication-factor=3")

    def ruin_logs():
        for node in NAMES:
            site.ruin_log(node, lines[10])

    site.restart(ruin_logs, ["no_majority", "replica_damaged"])
    until("health advises a repair", lambda: "repair log" in site.findings()["no_majority"]["action"], WAIT_S)
    repaired = NAMES[1]
    site.salvage(repaired)
    site.run("placement", "resume")
    site.until_findings()
    site.nodes[repaired].kill()
    assert site.records("file") == lines


def test_a_rebuild_that_loses_its_sources_gives_the_last_copy_back(site, lines):
    site.fill("file", lines, "--replication-factor=3")
    survivor, *wiped = NAMES
    site.move_leader("file", wiped[0])
    site.until_findings()
    site.nodes[survivor].stop()
    site.ruin_log(survivor, lines[10])
    # The rebuild starts but copies nothing, because the broker advertises a closed port and cannot dial IPv4.
    arguments = site.nodes[survivor].arguments
    site.nodes[survivor].arguments = [str(flag).replace("peer-bind=127.0.0.1", "peer-bind=[::1]") for flag in arguments]
    site.nodes[survivor].arguments.append(f"--node-advertise-addr=127.0.0.1:{free_block(1)}")
    site.nodes[survivor].start()
    until("a rebuild starts", lambda: site.events("rebuild_started"), WAIT_S)
    for node in wiped:
        site.nodes[node].kill()
    site.nodes[survivor].stop()
    site.nodes[survivor].arguments = arguments
    site.nodes[survivor].start()
    for node in wiped:
        site.start_wiped(node)
    until("health advises a repair", lambda: "repair log" in str(site.findings().get("no_majority")), WAIT_S)
    site.salvage(survivor)
    assert site.records("file") == lines


def test_a_damaged_unreplicated_stream_gains_replicas_and_keeps_accepting_writes(site, lines):
    site.fill("file", lines[:1], "--replication-factor=1")
    for line in lines[1:3]:
        site.run("pub", "file", stdin=line + "\n")
    site.restart()
    first = site.roles("file")[0]
    site.damage(first, lines[1])
    site.run("placement", "resume")
    site.run("stream", "set", "file", "--replication-factor=3")
    site.until_findings("records_lost")
    site.run("pub", "file", stdin="after\n")
    site.nodes[first].kill()
    assert site.records("file") == [lines[0], lines[2], "after"]


def test_a_gap_that_a_drain_finds_stays_in_health(site, lines):
    site.fill("file", lines, "--replication-factor=1")
    site.restart()
    drained = site.roles("file")[0]
    site.damage(drained, lines[50])
    site.run("placement", "resume")
    site.run("node", "drain", drained, "--wait", "--yes")
    assert "records_lost" in site.findings()


def test_caches_and_compacted_streams_are_repaired(site):
    values = [f"value-{index}-" + "v" * 20_000 for index in range(3)]
    site.run("cache", "create", "settings", "--replication-factor=3")
    site.run("stream", "create", "prices", "--durable", "--compact", "--compact-max-lag=200ms")
    for index, value in enumerate(values):
        site.run("cache", "put", "settings", f"key-{index}", f"cached-{value}")
        site.run("pub", "prices", f"--key={index}", stdin=f"superseded\nlatest-{value}\n")
    latest = [f"latest-{value}" for value in values]
    until("the stream is compacted", lambda: site.records("prices") == latest, WAIT_S)

    def damage_every_replica():
        for (node, value), kind in itertools.product(zip(NAMES, values, strict=True), ["cached", "latest"]):
            site.damage(node, f"{kind}-{value}")

    site.restart(damage_every_replica)
    for index, (node, value) in enumerate(zip(NAMES, values, strict=True)):
        assert site.out("cache", "get", "settings", f"key-{index}") == f"cached-{value}"
        site.until_repaired(node, f"cached-{value}")
    assert [line for line in site.records("prices") if line != "superseded"] == latest
    leader = site.roles("prices")[0]
    site.until_repaired(leader, latest[NAMES.index(leader)])
    assert site.events("rebuild_started") == []


@pytest.mark.parametrize("site", ["tiered"], indirect=True)
def test_a_batch_that_only_the_tier_has_is_repaired_from_there(site, lines):
    streams = {"one": lines[:20], "three": lines[20:40]}
    site.fill("one", streams["one"], "--replication-factor=1")
    site.fill("three", streams["three"], "--replication-factor=3")
    for stream in streams:
        site.until_uploaded(stream)
    site.restart()
    damaged = [(site.roles("one")[0], lines[15]), *((node, lines[35]) for node in NAMES)]
    for node, line in damaged:
        site.damage(node, line)
    for stream, published in streams.items():
        assert site.records(stream) == published
    for node, line in damaged:
        site.until_repaired(node, line)
    site.until_findings()
