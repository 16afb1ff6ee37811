"""`felix bridge` between two single-broker clusters."""

import hashlib
import json
import re
import signal
import subprocess
import urllib.request

import pytest
from confluent_kafka import TopicPartition

from support.bridged import SMALL, WAIT_S, Bridge, copied, in_region, lines, side
from support.cluster import DEFAULT_SLOTS
from support.kafka_clients import take, values
from support.monitoring import FILES, prometheus_program
from support.object_stores import Directory
from support.ports import free_block
from support.processes import LONG, scrape
from support.waiting import suspend, until


@pytest.fixture(scope="module")
def eu(tmp_path_factory):
    with in_region(tmp_path_factory.mktemp("bridge"), "eu", *SMALL) as region:
        yield region


@pytest.fixture(scope="module")
def us(tmp_path_factory):
    with in_region(tmp_path_factory.mktemp("bridge"), "us", *SMALL) as region:
        yield region


def recreate(region, stream, records):
    region.run("stream", "rm", stream, "--yes")
    region.run("stream", "create", stream, "--durable")
    region.run("pub", stream, stdin=lines(records))


def test_listed_records_cross_with_their_metadata_on_the_least_permissions(eu, us):
    stream, secret, address = eu.stream(), eu.stream(), f"127.0.0.1:{free_block(1)}"
    eu.run("pub", stream, "--key=k", "--header=a=1", "--header=a=2", "--event-time=2020-01-01", "--id=7", stdin="x\n")
    eu.run("pub", stream, "--key=k", "--null", stdin="\n")
    eu.run("pub", stream, stdin="y" * (3 << 20) + "\n")
    eu.run("group", "poll", stream, "readers", "--ack", "--count=1")

    def on(kind, name, *actions):
        return [f"{kind}.{action}:{kind}:main/default/{name}" for action in actions]

    source = on("stream", stream, "subscribe") + on("group", f"{stream}/*", "manage")
    source += on("stream", "trail", "publish", "subscribe") + ["cache.read:cache:main/__kafka/groups"]
    destination = on("stream", "copy", "publish", "subscribe") + on("group", "copy/*", "manage")
    destination += on("cache", "felix-bridge", "read", "write", "manage")
    sides = {"source": side(eu, *source), "destination": side(us, *destination)}
    bridge = Bridge(eu, us, [[stream, "copy"]], audit_stream="trail", listen=address, **sides)
    us.run("stream", "create", "copy", "--durable")
    with bridge.agent():
        until("the audit stream is missed", lambda: "cannot create the stream" in bridge.log.read_text(), WAIT_S)
        assert us.records("copy") == [] and bridge("status")[0]["lag_records"] == 4
        with pytest.raises(urllib.error.HTTPError, match="503"):
            urllib.request.urlopen(f"http://{address}/ready")
        eu.run("stream", "create", "trail", "--durable")
        bridge.until_copied()
        until("the group follows", lambda: "readers" in us.out("group", "ls", "copy"), WAIT_S)
        until("the agent is ready", lambda: ": copying" in bridge.log.read_text(), WAIT_S)
        assert urllib.request.urlopen(f"http://{address}/ready").status == 200
        metrics = scrape(f"http://{address}")
    assert "warning" not in bridge.log.read_text()
    assert re.search(r'felix_bridge_records_total{source=\S+,destination="default/copy"} 4', metrics)
    subprocess.run([prometheus_program("promtool"), "check", "rules", FILES / "bridge-alerts.yml"], check=True)
    assert all(name + "{" in metrics for name in re.findall(r"felix_\w+", (FILES / "bridge-alerts.yml").read_text()))
    originals, copies = eu.read(stream, 4), us.read("copy", 4)
    for original, copy in zip(originals, copies, strict=True):
        *headers, (name, origin) = copy.headers()
        assert (copy.key(), copy.value(), headers) == (original.key(), original.value(), original.headers() or [])
        assert name == "felix-origin" and origin.endswith(b"/%d" % original.offset())
    assert copies[1].timestamp() == originals[1].timestamp()
    assert not us.works("stream", "info", secret)
    assert bridge.trail("start")[0]["regions"] == ["eu", "us"]
    assert bridge.trail("intent")[0]["principals"] == ["main/bridge", "main/bridge"]
    assert bridge("promote")[0]["groups"] == 1
    us.run("pub", "copy", "--key=k", "--id=7", stdin="a duplicate\n")
    us.run("pub", "copy", stdin="its own\n")
    assert len(us.records("copy")) == 5 and bridge("verify")[0]["records"] == 4


def test_a_region_that_the_source_does_not_allow_gets_nothing(eu, us):
    stream = us.stream()
    bridge = Bridge(us, eu, [stream])
    us.refused("add `us>eu` to region_bridges", "bridge", "run", bridge.file)
    assert bridge("status")[0]["state"] == "stopped" and "us>eu" in bridge.trail("refused")[0]["reason"]
    us.refused("us>eu", "bridge", "resume", bridge.file, "--yes")
    assert not eu.works("stream", "info", stream)


def test_each_fault_stops_only_its_pair_until_an_operator_accepts_it(eu, us):
    streams = healthy, trimmed, recreated, foreign, deleted = [eu.stream() for _ in range(5)]
    bridge = Bridge(eu, us, streams)
    with bridge.agent():
        bridge.until_copied()
        until("every pair has saved its state", lambda: bridge.log.read_text().count(": copying") == 5, WAIT_S)
    eu.run("pub", trimmed, stdin="lost\n")
    eu.run("stream", "purge", trimmed, "--yes")
    # The saved checkpoint stands in for an expired last record.
    for region in eu, us:
        region.run("stream", "purge", healthy, "--yes")
    with bridge.agent():
        bridge.until_copied(f"--stream={foreign}")
        recreate(eu, recreated, ["new"])
        us.run("pub", foreign, stdin="foreign\n")
        us.run("stream", "rm", deleted, "--yes")
        for stream, reason in zip(streams[1:], ["trimmed", "recreated", "foreign writer", "deleted"], strict=True):
            bridge.until_stopped(stream, reason)
        for stream in streams:
            eu.run("pub", stream, stdin="last\n")
        bridge.until_copied(f"--stream={healthy}")
        assert us.records(foreign) == ["first", "foreign"] and us.records(trimmed) == ["first"]
        eu.refused("--yes", "bridge", "resume", bridge.file)
        assert [own["skipped_records"] for own in bridge("resume", "--yes")] == [0, 1, 0, 0, 0]
        bridge.until_copied()
    expected = ["last", "first last", "first new last", "first foreign last", "first last"]
    assert [" ".join(us.records(stream)) for stream in streams] == expected
    assert [len(own["accepted"]) for own in bridge("verify")] == [0, 1, 1, 1, 1]
    (promoted,) = bridge("promote", "--wait=0s", f"--stream={trimmed}")
    assert (promoted["missing_records"], promoted["skipped_records"]) == (1, 1)


def test_a_cycle_a_second_source_and_another_layout_are_refused(eu):
    stream, other = eu.stream(), eu.stream()
    eu.run("stream", "create", "wide", "--durable", "--shards=2")
    eu.run("stream", "create", "table", "--compact")
    bridge = Bridge(eu, eu, [[stream, "hop-1"], ["hop-1", "hop-2"]])
    wrong = Bridge(eu, eu, [["hop-2", stream], [other, "hop-1"], [other, "wide"], [other, "table"]])
    with bridge.agent():
        bridge.until_copied()
        with wrong.agent():
            for name, reason in [(stream, "cycle"), ("hop-1", "already a copy"), ("wide", "must match")]:
                wrong.until_stopped(name, reason)
            wrong.until_stopped("table", "compacted")
        eu.refused("cycle", "bridge", "resume", wrong.file, f"--stream={stream}", "--yes")
    assert eu.records(stream) == eu.records("hop-2") == ["first"]


def test_a_growing_source_keeps_each_key_in_order(eu, us):
    eu.run("stream", "create", "growing", "--durable", "--shards=2")
    bridge, sent = Bridge(eu, us, ["growing"], congestion_control="bbr"), []

    def publish():
        batch = [f"k{number % 50}\t{number}" for number in range(len(sent), len(sent) + 500)]
        eu.run("pub", "growing", "--key-column=1", stdin=lines(batch))
        sent.extend(batch)

    publish()
    eu.run("stream", "set", "growing", "--shards=3")
    publish()
    with bridge.agent():
        bridge.until_copied()
        eu.run("stream", "set", "growing", "--shards=12")
        publish()
        bridge.until_copied()
    by_key = [sorted(records, key=lambda line: line.split()[0]) for records in [us.records("growing"), sent]]
    assert by_key[0] == by_key[1] and bridge("verify")[0]["records"] == len(sent)
    assert [own["from"] for own in us.json("stream", "info", "growing")["growth"]] == [2, 3]
    assert us.records("growing", "--shard=11") == eu.records("growing", "--shard=11") != []


def test_groups_continue_at_translated_positions_without_the_source(eu, us):
    stream = eu.stream()
    eu.run("stream", "purge", stream, "--yes")
    eu.run("pub", stream, stdin=lines(range(10)))
    for group in "jobs", "redriven":
        eu.run("group", "create", stream, group, "--max-attempts=1")
        claim = eu.out("group", "poll", stream, group, "--max=1").split()[0]
        eu.run("group", "nack", stream, group, claim)
        eu.run("group", "poll", stream, group, "--ack", "--count=3")
    eu.run("group", "dead", "redrive", stream, "redriven", claim.rpartition("/")[0])
    for group, offset in [("kafka", eu.read(stream, 7)[6].offset()), ("ahead", 1000)]:
        eu.commit_offset(group, stream, offset)
    bridge = Bridge(eu, us, [stream])
    with bridge.agent():
        bridge.until_copied()
        until("the groups follow", lambda: "jobs" in us.out("group", "ls", stream), WAIT_S)
    eu.run("pub", stream, stdin="late\n")
    eu.refused("lags by 1 records", "bridge", "promote", bridge.file, "--wait=0s")
    (promoted,) = Bridge(eu, us, [stream], source={"context": "gone"})("promote")
    assert (promoted["source_reachable"], promoted["groups"], promoted["missing_records"]) == (False, 4, 0)
    us.run("pub", stream, stdin="own\n")
    assert us.out("group", "poll", stream, "jobs", "--ack", "--count=2").split() == ["4", "5"]
    assert us.out("group", "poll", stream, "redriven", "--ack", "--count=1") == "0"
    assert len(us.json("group", "dead", "ls", stream, "jobs")) == 1
    for group, first in [("kafka", b"6"), ("ahead", b"own")]:
        with us.consumer(group) as consumer:
            consumer.assign([TopicPartition(stream, 0)])
            assert values(take(consumer, 1)) == [first]
    assert bridge("promote")[0]["missing_records"] == 1
    assert us.out("group", "poll", stream, "jobs", "--ack", "--count=1") == "6"
    eu.refused("was promoted", "bridge", "resume", bridge.file, "--yes")


def test_groups_that_the_destination_uses_are_left_alone(eu, us):
    def work(region, group, count):
        return region.out("group", "poll", stream, group, "--ack", f"--count={count}", "--wait=100ms").split()

    def lags():
        return {row["group"]: row["lag"] for row in us.json("group", "ls", stream)}

    stream = eu.stream()
    eu.run("pub", stream, stdin=lines(range(1, 10)))
    for group in "adopted", "standby":
        work(eu, group, 1)
    bridge = Bridge(eu, us, [stream])
    with bridge.agent():
        bridge.until_copied()
        until("the groups follow", lambda: lags() == {"adopted": 9, "standby": 9}, WAIT_S)
    assert [work(us, group, 2) for group in ["adopted", "own"]] == [["1", "2"], ["first", "1"]]
    us.commit_offset("own-kafka", stream, us.read(stream, 3)[2].offset())
    for group in "adopted", "own", "standby":
        work(eu, group, 7)
    eu.commit_offset("own-kafka", stream, 8)
    own = {"adopted": 7, "own": 8, "own-kafka": 8}
    with bridge.agent():
        until("the standby follows", lambda: lags()["standby"] == 2, WAIT_S)
        assert lags() == own | {"standby": 2}
        until("status reports them", lambda: len(bridge("status")[0]["warnings"]) == 3, WAIT_S)
        us.run("group", "rm", stream, "own", "--yes")
        until("the deleted group follows", lambda: lags().get("own") == 3, WAIT_S)
        (promoted,) = bridge("promote", f"--wait={WAIT_S}s")
    assert (promoted["groups"], lags()) == (2, own | {"own": 3, "standby": 2})
    assert [re.findall("`(.*)`", warning) for warning in promoted["warnings"]] == [["own-kafka"], ["adopted"]]


@pytest.mark.slow
def test_an_agent_that_starts_on_a_backlog_repeats_the_writes_that_overtook_others(tmp_path):
    """The first writes race while their connections open, so it takes several starts to see each order."""
    records, file = 20_000, tmp_path / "records"
    file.write_text(lines(["x" * 1024] * records))
    with in_region(tmp_path, "eu", DEFAULT_SLOTS) as eu, in_region(tmp_path, "us", DEFAULT_SLOTS) as us:
        eu.run("stream", "create", "bulk", "--durable")
        eu.run("pub", "bulk", file)
        for copy in (f"copy-{number}" for number in range(25 if LONG else 4)):
            us.run("stream", "create", copy, "--durable")
            address = f"127.0.0.1:{free_block(1)}"
            with Bridge(eu, us, [["bulk", copy]], listen=address, audit_stream="audit").agent():
                until("everything is copied", lambda address=address: copied(address) == records, WAIT_S)
            assert us.shard_stats(copy)["tail"] == records
            us.run("stream", "rm", copy, "--yes")


def test_a_promotion_fences_an_agent_whose_writes_are_in_flight(eu, us):
    stream = eu.stream()
    bridge = Bridge(eu, us, [stream])
    with bridge.agent() as agent:
        bridge.until_copied()
        suspend(agent.pid)
        eu.run("pub", stream, stdin="late\n")
        (promoted,) = bridge("promote")
        agent.send_signal(signal.SIGCONT)
        assert agent.wait(WAIT_S) == 0
    eu.run("bridge", "run", bridge.file)
    assert (promoted["missing_records"], us.records(stream)) == (1, ["first"])
    assert bridge("status")[0]["state"] == "promoted" and bridge("verify")[0]["passed"]


def test_a_promotion_names_the_missing_records_of_shards_that_no_agent_has_seen(eu, us):
    stream = eu.stream()
    bridge = Bridge(eu, us, [stream]).copy()
    eu.run("stream", "set", stream, "--shards=3")
    eu.run("pub", stream, "--key-column=1", stdin=lines(range(30)))
    (promoted,) = bridge("promote")
    saved = []
    for position in promoted["missing_from"].split(","):
        shard, offset = position.split("/")
        saved += eu.out("sub", stream, f"--shard={shard}", f"--from={offset}", "--until-end").split()
    assert (promoted["missing_records"], sorted(map(int, saved))) == (30, list(range(30)))
    assert bridge("recover")[0]["recovered_records"] == 30
    assert sorted(us.records(stream)) == sorted(eu.records(stream))


def test_records_that_expire_before_they_are_recovered_stay_missing(eu, us):
    stream = eu.stream()
    bridge = Bridge(eu, us, [stream])
    bridge.migrate()
    eu.run("pub", stream, stdin="expired\n")
    eu.run("stream", "purge", stream, "--yes")
    assert [bridge("recover")[0]["expired_records"] for _ in range(2)] == [1, 0]
    assert bridge("promote")[0]["missing_records"] == 1


def test_a_trim_or_a_deleted_group_at_the_source_makes_no_consumer_skip(eu, us):
    stream = eu.stream()
    eu.run("pub", stream, stdin=lines(range(1, 10)))
    for group in "deleted", "slow":
        eu.run("group", "poll", stream, group, "--ack", "--count=3")
    bridge = Bridge(eu, us, [stream])
    with bridge.agent():
        bridge.until_copied()
        until("both follow", lambda: [own["lag"] for own in us.json("group", "ls", stream)] == [7, 7], WAIT_S)
        eu.run("stream", "trim", stream, "--before=8", "--yes")
        eu.run("group", "rm", stream, "deleted", "--yes")
        blind = Bridge(eu, us, [stream], source=side(eu, "stream.subscribe:stream:main/default/*"))
        eu.refused("nothing was promoted", "bridge", "promote", blind.file, "--wait=0s")
        bridge("promote", "--wait=1m")
    assert [us.out("group", "poll", stream, own, "--ack", "--count=1") for own in ["deleted", "slow"]] == ["first", "3"]
    us.run("stream", "rm", stream, "--yes")
    assert bridge("status")[0]["state"] == "stopped" and not bridge("verify", check=False)[0]["passed"]


def test_the_copy_of_a_tiered_stream_keeps_as_much_as_the_tier(us, tmp_path):
    with in_region(tmp_path, "eu", *SMALL, f"--offload-dir={tmp_path / 'store'}") as home:
        until("the store is known", lambda: home.json("store", "ls"))
        limits = ["--retention-bytes=1MiB", "--retention-age=1h", "--tier-retention-age=30d"]
        home.run("stream", "create", "tiered", "--durable", "--tier=default", *limits)
        home.run("pub", "tiered", "--delay=2d", stdin="later\n")
        Bridge(home, us, ["tiered"]).copy()
    kept = us.json("stream", "show", "tiered")["effective_retention"]
    assert kept == {"max_age_seconds": 30 * 86_400, "max_size_bytes": None}


def test_the_copy_of_a_stream_that_awaits_the_default_tier_has_its_limit(us, tmp_path):
    store = Directory(tmp_path / "store")
    with in_region(tmp_path, "eu", *SMALL, f"--offload-dir={store.root}") as home:
        until("the store is ready", lambda: store.get("felix-store-id") and home.json("store", "ls"))
        with store.outage():
            home.run("stream", "create", "awaiting", "--durable", "--retention-age=1h")
            Bridge(home, us, ["awaiting"]).copy()
    assert us.json("stream", "show", "awaiting")["effective_retention"]["max_age_seconds"] == 3_600


@pytest.mark.slow
def test_a_pair_stops_if_it_may_have_missed_tombstones(eu, us):
    def keep_tombstones(time, *streams):
        for stream in streams:
            eu.run("stream", "set", stream, f"--tombstone-retention={time}", "--yes")

    def caught_up(stream):
        return json.loads(us.out("cache", "get", "felix-bridge", f"{stream}/state"))["caught_up"]

    def status(stream):
        return bridge("status", f"--stream={stream}")[0]

    streams = ["table-idle", "table-resumed", "table-promoted", "table-lost"]
    for stream in streams:
        eu.run("stream", "create", stream, "--compact")
        eu.run("pub", stream, "--key=k", stdin="value\n")
    bridge = Bridge(eu, us, streams)
    with bridge.agent():
        bridge.until_copied()
        until("the agent has saved its ends", lambda: all(caught_up(s)["source_ends"] == [1] for s in streams), WAIT_S)
        keep_tombstones("10s", "table-lost")
        until("it has saved the retention", lambda: caught_up("table-lost")["retention_ms"] == 10_000, WAIT_S)
    keep_tombstones("1s", "table-idle")
    assert "--tombstone-retention" in status("table-idle")["reason"]
    keep_tombstones("10s", *streams)
    for stream in streams[1:]:
        eu.run("pub", stream, "--key=k", "--null", stdin="k\n")
    until("the retention has passed", lambda: all(status(own)["state"] == "stopped" for own in streams[1:]), WAIT_S)
    eu.refused("deleted keys", "bridge", "promote", bridge.file, "--wait=0s")
    assert "deleted keys" in bridge("promote", "--stream=table-promoted")[0]["warnings"][0]
    (promoted,) = Bridge(eu, us, ["table-lost"], source={"context": "gone"})("promote")
    assert any("deleted keys" in warning for warning in promoted["warnings"])
    with bridge.agent():
        bridge.until_stopped("table-resumed", "deleted keys")
        bridge.until_copied("--stream=table-idle")
        us.run("stream", "rm", "table-resumed", "--yes")
        keep_tombstones("1d", "table-resumed")
        bridge("resume", "--stream=table-resumed", "--yes")
        bridge.until_copied("--stream=table-resumed")
    assert us.records("table-resumed") == eu.records("table-resumed")


def test_a_pair_stops_if_tombstones_had_a_shorter_retention_while_no_agent_ran(eu, us):
    changes = {
        "table-lowered": [["--tombstone-retention=1ms"], ["--tombstone-retention=1d"]],
        "table-uncompacted": [["--tombstone-retention=1ms"], ["--no-compact"]],
        "table-harmless": [["--tombstone-retention=1h"], ["--tombstone-retention=1d"]],
    }
    for stream in changes:
        eu.run("stream", "create", stream, "--compact")
    bridge = Bridge(eu, us, list(changes)).copy()
    for stream, steps in changes.items():
        eu.run("pub", stream, "--key=k", "--null", stdin="k\n")
        for flags in steps:
            eu.run("stream", "set", stream, *flags, "--yes")
    assert ["deleted keys" in own["reason"] for own in bridge("status")] == [True, True, False]


@pytest.mark.slow
def test_a_restored_copy_of_a_compacted_stream_continues_only_if_that_is_accepted(eu, tmp_path):
    eu.run("stream", "create", "table-restored", "--compact")
    eu.run("pub", "table-restored", "--key=k", stdin="value\n")
    with in_region(tmp_path, "us", *SMALL, f"--offload-dir={tmp_path / 'store'}") as away:
        bridge = Bridge(eu, away, ["table-restored"]).copy()
        away.run("stream", "backup", "table-restored")
        away.run("stream", "rm", "table-restored", "--yes")
        away.run("stream", "restore", "table-restored", "--name=latest")
        for reason in ["was recreated", "deleted keys"]:
            assert reason in str(bridge("resume", "--yes")[0]["accepted"])
        bridge.copy()


def test_an_intent_may_follow_one_that_was_lost(eu, us):
    stream = eu.stream()
    bridge = Bridge(eu, us, [stream])
    with bridge.agent():
        bridge.until_copied()
        eu.run("pub", stream, stdin="second\n")
        bridge.until_copied()
    orphan = json.dumps(bridge.trail("intent")[1] | {"writer": 1})
    recreate(eu, bridge.audit, chained([orphan, *eu.records(bridge.audit)]))
    (report,) = bridge("verify", check=False)
    assert report["records"] == 2 and not any("record" in problem for problem in report["problems"]), report
    misplaced = Bridge(eu, us, [[eu.stream(), "unaudited"]], audit_stream=stream)
    with misplaced.agent():
        until("it stops", lambda: "has other records" in misplaced.log.read_text(), WAIT_S)
    assert eu.records(stream) == ["first", "second"]


def chained(entries):
    previous = ""
    for entry in entries:
        line = json.dumps(json.loads(entry) | {"previous": previous}, separators=(",", ":"))
        previous = hashlib.sha256(line.encode()).hexdigest()
        yield line


def test_verify_fails_when_the_trail_or_the_copy_is_changed(eu, us):
    stream = eu.stream()
    bridge = Bridge(eu, us, [stream])
    with bridge.agent():
        bridge.until_copied()
        until("the trail has a result", lambda: bridge.trail("result"), WAIT_S)
    entries = eu.records(bridge.audit)
    edited = [entry.replace("main/admin", "main/other") for entry in entries]
    digest = bridge.trail("intent")[0]["sha256"]
    for trail, problem in [
        (edited, "the one before it was changed"),
        (chained(edited), "does not match the hash"),
        (entries[:-1], "does not match the hash"),
        ([*entries, entries[1]], "was inserted"),
        (chained(entry.replace(digest, digest[::-1]) for entry in entries), "differ from what was copied"),
    ]:
        recreate(eu, bridge.audit, trail)
        eu.refused(problem, "bridge", "verify", bridge.file)
    recreate(eu, bridge.audit, entries)
    assert bridge("verify")[0]["records"] == 1
    # An agent takes a forged origin for its own, and a restart must not hide a rewritten trail.
    origin = us.read(stream, 1)[0].headers()[-1][1].decode()
    us.run("pub", stream, f"--header=felix-origin={origin}", stdin="first\n")
    eu.refused("matches no audit entry", "bridge", "verify", bridge.file)
    recreate(eu, bridge.audit, chained(edited))
    bridge.copy()
    eu.refused("an agent found its audit entry", "bridge", "verify", bridge.file)
    eu.run("stream", "purge", bridge.audit, "--yes")
    eu.refused("were removed", "bridge", "verify", bridge.file)
    assert bridge("verify", "--since=0s")[0]["passed"]
    recreate(eu, bridge.audit, entries)
    recreate(us, stream, [])
    us.run("pub", stream, f"--header=felix-origin={origin}", stdin="altered\n")
    eu.refused("0/0 matches no audit entry", "bridge", "verify", bridge.file)


@pytest.mark.parametrize(
    ("settings", "message"),
    [
        ({"streams": []}, "`streams` is empty"),
        ({"streams": ["orders*"]}, "wildcards"),
        ({"streams": ["a", ["b", "a"]]}, "a destination twice"),
        ({"streams": [["a", "b", "c"]]}, '["SOURCE", "DESTINATION"]'),
        ({"audit_stream": "a"}, "its own audit stream"),
        ({"source": {"contxt": "eu"}}, "unknown field `contxt`"),
        ({"source": {"tenant": "main"}}, "[source] names no cluster"),
        ({"source": {"context": "typo"}}, "no context `typo`"),
        ({"congestion_control": "reno"}, "expected cubic or bbr"),
        ({"source": {"controlplane_url": "http://127.0.0.1:1", "credential_file": "k"}}, "controlplane_url and tenant"),
        ({"listen": "everywhere"}, "`listen`"),
    ],
)
def test_a_wrong_file_is_a_usage_error(eu, settings, message):
    eu.refused(message, "bridge", "run", Bridge(eu, eu, **{"streams": ["a"]} | settings).file, status=2)
