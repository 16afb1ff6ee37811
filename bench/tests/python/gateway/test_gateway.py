"""The HTTP API, through two gateways in front of one broker."""

import base64
import contextlib
import itertools
import json
import pathlib
import re
import signal
import socket
import ssl
import subprocess
import sys
import time

import pytest

from support.certificates import write_authority_and_leaf
from support.cluster import Cluster, granting
from support.gateways import WAIT_S, Gateway, broker_connections, finish
from support.monitoring import FILES, prometheus_program
from support.processes import ROOT
from support.secured import PUBLISH, SUBSCRIBE
from support.waiting import Job, suspend, until

ORIGIN = "https://app.example.com"
STREAM, GROUP, CACHE = "stream:main/default/s", "group:main/default/s/g", "cache:main/default/c"
CONSUME = [f"stream.subscribe:{STREAM}", f"group.consume:{GROUP}"]
# Each operation's body, and the permissions of which any one allows it.
MATRIX = {
    "publish": ({"records": [{"payload": "x"}]}, [f"stream.publish:{STREAM}"]),
    "read": (None, [f"stream.subscribe:{STREAM}", f"stream.read:{STREAM}", f"stream.read:{STREAM}/k*"]),
    "group": (None, CONSUME),
    "poll": (None, CONSUME),
    "ack": ({}, CONSUME),
    "nack": ({}, CONSUME),
    "extend": ({"visibility_ms": 1}, CONSUME),
    "release": ({}, CONSUME),
    "dead_letter": ({}, CONSUME),
    "dead_letters": (None, CONSUME),
    **dict.fromkeys(["redrive", "discard", "cancel"], ({"records": [{"shard": 0, "offset": 0}]}, CONSUME)),
    "watch": (None, [f"cache.read:{CACHE}"]),
    "get": (None, [f"cache.read:{CACHE}"]),
    "put": (b"x", [f"cache.write:{CACHE}"]),
    "delete": (None, [f"cache.write:{CACHE}"]),
    "counter": (None, [f"cache.read:{CACHE}"]),
    "add": ({"delta": 1}, [f"cache.write:{CACHE}"]),
}
_NAMES = (f"n{number}" for number in itertools.count())


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with Cluster(tmp_path_factory.mktemp("gateway")) as cluster:
        cluster.run("tenant", "create", "acme")
        cluster.acme = cluster.out("key", "create", "boss", "--tenant=acme", *granting("tenant.manage:tenant:acme"))
        as_boss = ["--tenant=acme", f"--credential-file={cluster.file(cluster.acme)}"]
        cluster.run("namespace", "create", "default", *as_boss)
        for flags in [], as_boss:
            cluster.run("stream", "create", "s", "--durable", *flags)
        cluster.run("cache", "create", "c")
        yield cluster


@pytest.fixture(scope="module")
def one(cluster):
    return Gateway(cluster, f"--allow-origin={ORIGIN}")


@pytest.fixture(scope="module")
def two(cluster):
    return Gateway(cluster)


def new_stream(cluster, *flags):
    cluster.run("stream", "create", name := next(_NAMES), *flags)
    return name


def batch(payloads, **fields):
    return {"records": [{"payload": payload, "key": payload} | fields for payload in payloads]}


def payloads(document):
    return [record["payload"] for record in document["records"]]


def test_records_keep_their_bytes_and_metadata(cluster, one):
    path = f"streams/{new_stream(cluster, '--durable')}/records"
    full = {
        "payload": "a\n\nid: b",
        "key_base64": "/w==",
        "headers": [{"name": "h", "value": None}],
        "event_time_ms": 7,
    }
    one.ok(f"POST {path}?key=k%2F%C3%A9", b"\xff\x00")
    one.ok(f"POST {path}?raw=true", {"a": 1})
    sent = one.ok(f"POST {path}", {"records": [full, {"null": True}, {"payload": ""}]})["results"]
    records = one.ok(f"GET {path}?from=1h")["records"]
    assert [own["offset"] for own in sent] == [own.pop("offset") for own in records][2:]
    assert all(own.pop("appended_at_ms") > 0 and own.pop("shard") == 0 for own in records)
    first = {"payload_base64": "/wA=", "key": "k/é"}
    assert records == [first, {"payload": '{"a": 1}'}, full, {"payload": "", "null": True}, {"payload": ""}]
    with one.events(f"{path}?last=3") as events:
        assert [next(events)["data"].get("payload") for _ in range(2)] == [None, full["payload"]]


def test_a_batch_takes_json_values_and_keeps_their_text(cluster, one):
    path = f"streams/{new_stream(cluster, '--durable')}/records"
    record = b"""{"payload": {"b": 9007199254740993, "a": "\\n"}, "key": 7, "id": 1, "delay_ms": 1500.25,
        "event_time_ms": 7.0, "headers": {"a": "\\u00e9", "n": 1.50, "none": null}}"""
    one.ok(f"POST {path}", b'{"records": [%s]}' % record, content_type="application/json")
    (stored,) = one.ok(f"GET {path}")["records"]
    assert (stored["payload"], stored["key"]) == ('{"b": 9007199254740993, "a": "\\n"}', "7")
    headers = {header["name"]: header["value"] for header in stored["headers"]}
    assert headers == {"a": "é", "n": "1.50", "none": None, "felix-delay": "1501", "felix-id": "1"}


def test_felix_headers_take_effect_or_are_rejected(cluster, one):
    stream = f"streams/{new_stream(cluster, '--durable')}"
    route = f"POST {stream}/records"
    for is_repeat in False, True:
        (result,) = one.ok(route, b"later", felix_delay="600000", felix_id="a")["results"]
        assert result["duplicate"] == is_repeat
    one.ok(route, b"in 2099", felix_deliver_at="4070908800000")
    one.ok(route, b"now")
    assert payloads(one.ok(f"POST {stream}/groups/g/poll?max=9&wait_ms=20000")) == ["now"]
    for target, body, headers, reason in [
        (route, b"a", {"felix_delay": "10m"}, "milliseconds"),
        (route, b"a", {"felix_deliver_at": "1800000000"}, "not seconds"),
        (route, b"a", {"felix_delay_ms": "1"}, "Felix-Delay"),
        (route, b"a", {"felix_id": "a", "idempotency_key": "b"}, "only one"),
        (f"{route}?delay_ms=2", b"a", {"felix_delay": "1"}, "only one"),
        (route, batch("a"), {"felix_delay": "1"}, "in each record"),
        ("POST caches/c/counters/k", {"delta": 1}, {"felix_id": "a"}, "felix-id"),
    ]:
        reply = one.call(target, body, **headers)
        assert reply.status == 400 and reason in reply.json["message"], headers
    assert len(one.ok(f"GET {stream}/records")["records"]) == 3


def test_an_event_can_name_only_its_own_shard(cluster, one):
    path = f"streams/{new_stream(cluster, '--durable', '--shards=8')}/records"
    with one.events(path) as whole, one.events(path, accept="text/event-stream; ids=shard") as short:
        assert next(whole)["id"] == next(short)["id"]
        (sent,) = one.ok(f"POST {path}", batch("a"))["results"]
        cursor, change = next(whole)["id"], next(short)["id"]
    assert change == f"+{sent['shard']}/{sent['offset'] + 1}"
    assert change[1:] in cursor.partition(":")[2].split(",") and cursor.count("/") == 8
    assert one.call(f"GET {path}", last_event_id=change).status == 400


def test_an_idempotency_key_makes_a_repeat_at_another_gateway_harmless(cluster, one, two):
    path = f"streams/{new_stream(cluster, '--durable', '--shards=3')}/records"
    for key, body in [("raw", b"raw"), ("batch", {"records": [{"payload": own} for own in "abc"]})]:
        first, second = (own.ok(f"POST {path}", body, idempotency_key=key)["results"] for own in (one, two))
        assert second == [own | {"duplicate": True} for own in first] != first
    assert payloads(one.ok(f"GET {path}?shard=0")) == ["raw", "a", "b", "c"]
    own = batch("d", headers={"felix-id": "own"})
    first, second = (one.ok(f"POST {path}", own, idempotency_key=key)["results"][0] for key in "12")
    assert second == first | {"duplicate": True} != first


@pytest.mark.parametrize("flags", [[], ["--memory"]], ids=["trimmed", "memory"])
def test_a_replay_that_starts_after_removed_records_says_so(cluster, one, flags):
    name = new_stream(cluster, *flags)
    path, replay = f"streams/{name}/records", ["sub", name, "--from=earliest", "--until-end"]
    cluster.run("pub", name, stdin="first\n")
    assert "warning" not in cluster.run(*replay).stderr and "gaps" not in one.ok(f"GET {path}")
    cluster.run("pub", name, stdin="later\n" * 5_000)
    if not flags:
        cluster.run("stream", "trim", name, "--before=7", "--yes")
    done = cluster.run(*replay)
    start = 5_001 - len(done.stdout.splitlines())
    assert f"warning: shard 0 starts at offset {start}, because its older records were removed" in done.stderr
    gap = {"shard": 0, "from": 0, "to": start}
    page = one.ok(f"GET {path}?limit=1")
    assert page["gaps"] == [gap] and "gaps" not in one.ok(f"GET {path}?cursor={page['cursor']}")
    with one.events(f"{path}?from=earliest") as events:
        assert [event["data"] for event in itertools.islice(events, 2)] == [{}, gap]
    if not flags:
        assert one.ok(f"GET {path}?from=1h&limit=1")["gaps"] == [gap | {"from": None}]


@pytest.mark.parametrize("flags", [["--durable"], ["--memory"]], ids=["durable", "memory"])
def test_pages_and_events_resume_at_any_gateway(cluster, one, two, flags):
    path, sent = f"streams/{new_stream(cluster, '--shards=3', *flags)}/records", [str(n) for n in range(25)]
    with one.events(path) as events:
        last = next(events)["id"]
    one.ok(f"POST {path}", batch(sent))
    paged, page = [], {"more": True, "cursor": last}
    while page["more"]:
        page = two.ok(f"GET {path}?limit=7&cursor={page['cursor']}")
        assert len(page["records"]) <= 7
        paged += payloads(page)
    followed = []
    for gateway in [one, two, one, two, one]:
        with gateway.events(f"{path}?from=earliest", last_event_id=last) as events:
            for event in itertools.islice(events, 1, 6):
                followed.append(event["data"]["payload"])
                last = event["id"]
    assert sorted(paged) == sorted(followed) == sorted(sent)
    assert one.ok(f"GET {path}?cursor={last}")["records"] == []


@pytest.mark.parametrize("flags", [["--durable"], ["--memory"]], ids=["durable", "memory"])
def test_a_filter_selects_records_and_its_cursor_passes_the_others(cluster, one, flags):
    path = f"streams/{new_stream(cluster, '--shards=3', *flags)}/records"
    records = [{"payload": f"{n}", "key": f"k {n % 12}", "headers": {"even": f"={n % 2 == 0}"}} for n in range(48)]
    one.ok(f"POST {path}", {"records": [*records, {"payload": "binary", "key_base64": "/w=="}]})
    for query, wanted in {
        "key=k+1&key=k%202": "1 2 13 14 25 26 37 38",
        "key_prefix=k+1&header=even==True": "10 22 34 46",
        "key=%ff&all_shards=true": "binary",
        "header=even=": "",
    }.items():
        pages = [one.ok(f"GET {path}?{query}&limit=3")]
        while pages[-1]["more"]:
            pages.append(one.ok(f"GET {path}?{query}&limit=3&cursor={pages[-1]['cursor']}"))
        assert sorted(payload for page in pages for payload in payloads(page)) == sorted(wanted.split())
        assert all(record["appended_at_ms"] > 0 for page in pages for record in page["records"])
    end, cursor = (one.ok(f"GET {path}?{query}")["cursor"] for query in ("", "key=a&key=b"))
    resumed = ["key=b&key=%61", "key=a", "key=a&key=b&shard=0", "key=a&key=b&all_shards=true", "limit=1"]
    assert [one.call(f"GET {path}?{query}&cursor={cursor}").status for query in resumed] == [200, 400, 400, 400, 400]
    with one.events(f"{path}?from=earliest&key_prefix=absent") as events:
        before_end = itertools.takewhile(lambda event: not event["id"].startswith(end), events)
        assert {event["event"] for event in before_end} <= {"start", "position"}
    for query in "header=even", "header==a", "keys=a", "&".join(f"key={n}" for n in range(33)):
        assert one.call(f"GET {path}?{query}").problem == (400, "invalid_request", "not_written")


def test_nothing_from_before_a_purge_or_a_recreation_is_taken_for_current(cluster, one):
    name = new_stream(cluster, "--durable")
    path, group = f"streams/{name}/records", f"POST streams/{name}/groups/g"
    one.ok(f"POST {path}", batch("ab"))
    cursor, (job,) = one.ok(f"GET {path}?limit=1")["cursor"], one.ok(f"{group}/poll")["records"]
    cluster.run("stream", "purge", name, "--yes")
    assert one.call(f"GET {path}?cursor={cursor}").problem == (410, "position_gone", "not_written")
    with one.events(path) as events:
        cluster.run("stream", "rm", name, "--yes")
        assert [own["event"] for own in events] == ["start", "failure"]
    cluster.run("stream", "create", name, "--durable", "--shards=2")
    assert one.call(f"GET {path}?cursor={cursor}").status == 410
    one.ok(f"POST {path}", batch("cdef"))
    assert one.call(f"GET {path}?cursor={cursor}").status == 410
    jobs = [job for _ in range(2) for job in one.ok(f"{group}/poll?max=9&wait_ms=20000")["records"]]
    assert sorted(own["payload"] for own in jobs) == list("cdef")
    assert one.call(f"{group}/ack", {"claims": [job["claim"]]}).problem == (409, "stale_claim", "not_written")


def test_any_gateway_settles_a_claim(cluster, one, two):
    name = new_stream(cluster, "--durable", "--shards=4")
    cluster.run("group", "create", name, "g", "--max-attempts=2")
    group = f"streams/{name}/groups/g"
    waiting = one.begin(f"POST {group}/poll?wait_ms=20000")
    until("the poll waits", lambda: one.used("requests"))
    two.ok(f"POST streams/{name}/records?key=a", b"job")
    (first,) = finish(waiting).json["records"]
    claims = {"claims": [first["claim"]]}
    assert two.ok(f"POST {group}/extend", claims | {"visibility_ms": 90_000})["results"] == [{"visibility_ms": 90_000}]
    assert two.ok(f"POST {group}2/poll")["records"] and two.call(f"POST {group}2/ack", claims).status == 400
    two.ok(f"POST {group}/nack", claims | {"delay_ms": 0})
    (second,) = two.ok(f"POST {group}/poll?wait_ms=20000")["records"]
    assert (second["payload"], second["attempt"], second["id"]) == ("job", 2, first["id"])
    assert (first["last_attempt"], second["last_attempt"]) == (False, True)
    mixed = one.call(f"POST {group}/nack", {"claims": [first["claim"], second["claim"]]})
    assert (mixed.problem, mixed.json["results"][1]) == ((409, "stale_claim", "partial"), {})
    two.ok(f"POST streams/{name}/records?key=a&delay_ms=3600000", b"later")
    assert one.ok(f"POST {group}/poll?wait_ms=300")["records"] == []
    assert one.ok(f"GET {group}")["shards"][first["shard"]]["dead_letter_offsets"] == [first["offset"]]


def test_a_claim_outlives_its_gateway_and_works_in_its_released_form(cluster, one):
    name, gateway = new_stream(cluster, "--durable"), Gateway(cluster)
    group = f"POST streams/{name}/groups/g"
    one.ok(f"POST streams/{name}/records", batch("ab"))
    current, other = (job["claim"] for job in gateway.ok(f"{group}/poll?max=2&visibility_ms=3600000")["records"])
    gateway.kill()
    released = other.rpartition("/")[0]
    assert released.endswith(":0/1/1")
    assert one.call(f"{group}/ack", {"claims": [released[:-1] + "2"]}).problem == (409, "stale_claim", "not_written")
    gateway.start().ok(f"{group}/ack", {"claims": [current, released]})
    assert gateway.ok(f"GET streams/{name}/groups/g")["shards"][0]["lag"] == 0
    gateway.stop()


def test_dead_letters_are_paged_across_shards(cluster, one):
    name = new_stream(cluster, "--durable", "--shards=3")
    group, keys = f"streams/{name}/groups/g", "abcdefgh"
    stored = one.ok(f"POST streams/{name}/records", batch(keys))["results"]
    while jobs := one.ok(f"POST {group}/poll?max=99")["records"]:
        one.ok(f"POST {group}/dead-letter", {"claims": [job["claim"] for job in jobs], "reason": "invalid"})
    pages = [one.ok(f"GET {group}/dead-letters?limit=2")]
    while "cursor" in pages[-1]:
        pages.append(one.ok(f"GET {group}/dead-letters?limit=2&cursor={pages[-1]['cursor']}"))
    letters = [letter for page in pages for letter in page["dead_letters"]]
    listed, published = ([(row["shard"], row["offset"]) for row in rows] for rows in (letters, stored))
    assert (len(pages), listed) == (4, sorted(published)) and len({shard for shard, _ in listed}) == 3
    one.ok(f"POST {group}/discard", {"records": letters[:1]})
    mixed = one.call(f"POST {group}/redrive", {"records": letters})
    assert (mixed.problem, mixed.json["results"][1:]) == ((404, "not_found", "partial"), [{}] * 7)


def test_empty_shards_add_few_requests_to_a_poll_and_do_not_starve(cluster, one):
    def poll():
        return payloads(one.ok(f"POST {stream}/groups/g/poll?visibility_ms=3600000"))

    shards, polls = 8, 40
    stream = f"streams/{new_stream(cluster, '--durable', f'--shards={shards}')}"
    assert poll() == []
    # These jobs are all on shard 0, which the first poll has yet to find.
    one.ok(f"POST {stream}/records", {"records": [{"payload": "job"}] * (polls + 1)})
    assert poll()
    before = cluster.metric("felix_requests_total")
    assert all(poll() for _ in range(polls))
    assert (cluster.metric("felix_requests_total") - before) / polls <= 1.5
    one.ok(f"POST {stream}/records", {"records": [{"payload": "busy"}] * 100})
    (rare,) = one.ok(f"POST {stream}/records?key=a", b"rare")["results"]
    assert rare["shard"] != 0
    assert any(poll() == ["rare"] for _ in range(4 * shards))


def test_a_forwarded_job_has_an_id_for_each_effect_and_loses_its_delay(cluster, one):
    name, memory = new_stream(cluster, "--durable"), new_stream(cluster, "--memory")
    path, trace = f"streams/{name}/records", {"name": "trace", "value": "4bf9"}
    one.ok(f"POST {path}", batch("a", id="original", delay_ms=1, deliver_at_ms=1, headers=[trace]))
    (job,) = one.ok(f"POST streams/{name}/groups/g/poll?wait_ms=20000")["records"]
    copies = [job | {"forward": "now"}, job | {"forward": "later", "delay_ms": 3_600_000}]
    for is_repeat in False, True:
        results = one.ok(f"POST {path}", {"records": copies})["results"]
        assert [result["duplicate"] for result in results] == [is_repeat] * 2
    original, *stored = one.ok(f"GET {path}")["records"]
    assert [{header["name"]: header["value"] for header in record["headers"]} for record in stored] == [
        {"trace": "4bf9", "felix-id": f"{job['id']}:now"},
        {"trace": "4bf9", "felix-id": f"{job['id']}:later", "felix-delay": "3600000"},
    ]

    copies = [job | {"forward": "live", "id": None}, original | {"forward": "live"}]
    one.ok(f"POST streams/{memory}/records", {"records": copies})
    stored = one.ok(f"GET streams/{memory}/records")["records"]
    assert [(record["key"], record["payload"], record["headers"]) for record in stored] == [("a", "a", [trace])] * 2
    for received in job, original:
        refused = one.call(f"POST {path}", {"records": [received]})
        assert refused.status == 400 and '"forward"' in refused.json["message"]
    one.ok(f"POST streams/{name}/groups/g/release", {"claims": [job["claim"]]})
    assert cluster.json("group", "poll", name, "g", "--max=1")["id"] == job["id"]


def test_a_poll_that_was_abandoned_takes_no_attempt(cluster, one, two):
    name = new_stream(cluster, "--durable", "--shards=2")
    poll = f"POST streams/{name}/groups/g/poll?wait_ms=20000&visibility_ms=3600000"
    with contextlib.closing(one.begin(poll)):
        until("the poll waits", lambda: one.used("requests"))
    until("the poll has ended", lambda: not one.used("requests"))
    two.ok(f"POST streams/{name}/records", b"job")
    assert [own["attempt"] for own in two.ok(poll)["records"]] == [1]


def test_an_ordered_group_finishes_older_shards_before_added_ones(cluster, one):
    name = new_stream(cluster, "--durable")
    cluster.run("group", "create", name, "g", "--ordered")
    group, keys = f"POST streams/{name}/groups/g", list("abcdefgh")
    one.ok(f"POST streams/{name}/records", batch(keys, payload="old"))
    old = one.ok(f"{group}/poll?max=99&visibility_ms=600000")["records"]
    cluster.run("stream", "set", name, "--shards=2")
    assert {own["shard"] for own in one.ok(f"POST streams/{name}/records", batch(keys))["results"]} == {0, 1}
    assert one.ok(f"{group}/poll?max=99&visibility_ms=600000")["records"] == []
    one.ok(f"{group}/ack", {"claims": [own["claim"] for own in old]})
    new = []
    while len(new) < len(keys):
        new += payloads(one.ok(f"{group}/poll?max=99&wait_ms=20000")) or pytest.fail(f"only {new} arrived")
    assert sorted(new) == keys


def test_a_polled_group_keeps_its_settings_or_fails_when_its_stream_is_recreated(cluster, one):
    name = new_stream(cluster, "--durable")
    consumer = cluster.token("consumer", f"group.consume:group:main/default/{name}/plain")
    for group, secret in ("managed", None), ("plain", consumer):
        cluster.run("group", "create", name, group, "--ordered")
        one.ok(f"POST streams/{name}/groups/{group}/poll?wait_ms=500", None, secret)
    cluster.run("stream", "rm", name, "--yes")
    cluster.run("stream", "create", name, "--durable")
    one.ok(f"POST streams/{name}/records", batch("ab", key="same"))
    assert payloads(one.ok(f"POST streams/{name}/groups/managed/poll?max=9")) == ["a"]
    refused = one.call(f"POST streams/{name}/groups/plain/poll?max=9", None, consumer)
    assert refused.status == 409 and "settings" in refused.json["message"]


def test_a_polled_group_keeps_its_settings_while_its_stream_is_missing(cluster, one):
    name = new_stream(cluster, "--durable")
    poll = f"POST streams/{name}/groups/g/poll"
    cluster.run("group", "create", name, "g", "--ordered")
    one.ok(f"{poll}?wait_ms=500")
    cluster.run("stream", "rm", name, "--yes")
    until("the stream is missing", lambda: one.call(poll).status == 404)
    cluster.run("stream", "create", name, "--durable", "--shards=2")
    one.ok(f"POST streams/{name}/records", batch("ab", key="same"))
    assert payloads(one.ok(f"{poll}?max=9&wait_ms=20000")) == ["a"]
    assert payloads(one.ok(f"{poll}?max=9")) == []


def test_only_a_last_attempt_after_an_expired_claim_runs_alone(cluster, one, two):
    name = new_stream(cluster, "--durable")
    group = f"POST streams/{name}/groups/g"
    cluster.run("group", "create", name, "g", "--max-attempts=2")
    for expires in False, True:
        one.ok(f"POST streams/{name}/records", b"job")
        (first,) = one.ok(f"{group}/poll?wait_ms=20000" + "&visibility_ms=100" * expires)["records"]
        if not expires:
            one.ok(f"{group}/nack", {"claims": [first["claim"]], "delay_ms": 0})
        (last,) = two.ok(f"{group}/poll?wait_ms=20000")["records"]
        assert ("run_alone" in first, last["last_attempt"], last["run_alone"]) == (False, True, expires)
        one.ok(f"{group}/ack", {"claims": [last["claim"]]})


def test_a_watch_starts_with_the_number_of_its_current_values(cluster, one):
    cluster.run("cache", "create", name := next(_NAMES), "--shards=4")
    for key in "a1", "a2", "a3", "a4", "a5", "b":
        one.ok(f"PUT caches/{name}/keys/{key}", b"value")
    for path, count in ("keys", 6), ("keys?prefix=a", 5), ("keys?prefix=c", 0), ("keys/b", 1), ("keys/c", 0):
        with one.events(f"caches/{name}/{path}") as events:
            assert next(events)["data"] == {"current_values": count}
            assert all(next(events)["data"]["current"] for _ in range(count))


def test_values_have_versions_ttls_and_watches(one, two):
    key, page = "caches/c/keys/site/index.html", b"<script>alert(1)</script>\xff"
    etag = one.call(f"PUT {key}", page, if_none_match="*", content_type="text/html").headers["etag"]
    found = two.call(f"GET {key}", accept="text/html")
    assert (found.body, found.headers["etag"], found.headers["content-type"]) == (
        page,
        etag,
        "application/octet-stream",
    )
    assert (
        found.headers["x-content-type-options"] == "nosniff" and "sandbox" in found.headers["content-security-policy"]
    )
    assert two.call(f"GET {key}", if_none_match=etag).status == 304
    with one.events("caches/c/keys?prefix=site/") as every, two.events(key) as single:
        assert one.call(f"PUT {key}", b"new", if_none_match="*").problem == (412, "condition_failed", "not_written")
        one.ok(f"PUT {key}", b"new", if_match=etag)
        assert one.call(f"DELETE {key}", if_match=etag).status == 412
        one.ok(f"DELETE {key}")
        for events in every, single:
            old, new, gone = (own["data"] for own in itertools.islice(events, 1, 4))
            assert (base64.b64decode(old["value_base64"]), old["etag"]) == (page, etag)
            assert (old["current"], new["value"], gone["deleted"]) == (True, "new", True)
    one.ok(f"PUT {key}?ttl_ms=50", b"brief")
    until("the value expires", lambda: one.call(f"GET {key}").status == 404)


def test_an_etag_does_not_match_a_value_of_a_recreated_cache(cluster, one):
    etags = []
    for value in b"old", b"new":
        cluster.run("cache", "rm", "again", "--yes", check=False)
        cluster.run("cache", "create", "again")
        etags.append(one.call("PUT caches/again/keys/k", value, if_none_match="*").headers["etag"])
    assert one.call("GET caches/again/keys/k", if_none_match=etags[0]).body == b"new"
    assert [one.call("PUT caches/again/keys/k", b"", if_match=etag).status for etag in etags] == [412, 204]


@pytest.mark.parametrize(
    ("flags", "valid", "invalid"),
    [(["--retention-age=1h"], {"delay_ms": 0}, {"delay_ms": 7_200_000}), (["--memory"], {}, {"id": "a"})],
)
def test_an_invalid_record_fails_only_its_own_request(cluster, one, flags, valid, invalid):
    path = f"POST streams/{new_stream(cluster, *flags)}/records"
    bodies = [batch("a", **valid), batch("a", **invalid), batch("a")] * 5
    for _ in range(10):
        requests = [one.begin(path, body, content_length="999") for body in bodies]
        for connection, body in zip(requests, bodies, strict=True):
            connection.send(b" " * (999 - len(json.dumps(body))))
        assert [finish(own).status for own in requests] == [200, 400, 200] * 5


def test_a_connection_quota_is_worth_a_retry(cluster, one):
    one.ok("GET streams/s/records", None, cluster.acme, felix_tenant="acme")
    cluster.run("tenant", "quota", "acme", "--connections=1")

    def refusal():
        """Only a gateway that has no connection for the tenant yet needs another."""
        gateway = Gateway(cluster)
        reply = gateway.call("GET streams/s/records", None, cluster.acme, felix_tenant="acme")
        gateway.stop()
        return reply.status != 200 and reply.status

    assert until("a new caller is refused", refusal) == 429
    key = cluster.out("key", "create", "more", "--tenant=acme", *granting("tenant.manage:tenant:acme"))
    one.ok("GET streams/s/records", None, key, felix_tenant="acme")
    cluster.run("tenant", "quota", "acme", "--connections=unlimited")
    until("new callers are accepted", lambda: not refusal())


def test_counters_are_exact(one, two):
    counter, most = "caches/c/counters/total", str(2**63 - 1)
    assert one.ok(f"GET {counter}") == {"value": "0"}
    for gateway, duplicate in (one, False), (two, True):
        assert gateway.ok(f"POST {counter}", {"delta": most}, idempotency_key="k") == {
            "value": most,
            "duplicate": duplicate,
        }
    for delta in 1, 2**53, 0.5, "x":
        assert one.call(f"POST {counter}", {"delta": delta}).status in (400, 422), delta
    assert one.ok(f"POST {counter}", {"delta": -1})["value"] == str(2**63 - 2)


def test_a_counter_takes_any_id_in_its_body(one):
    add = "POST caches/c/counters/ids"
    for own in "green tea", "café", "plain":
        assert [one.ok(add, {"delta": 1, "id": own})["duplicate"] for _ in range(2)] == [False, True]
    assert one.ok(add, {"delta": 1}, idempotency_key="plain") == {"value": "3", "duplicate": True}
    for own, headers in ("", {}), ("x" * 129, {}), ("a", {"idempotency_key": "b"}):
        assert one.call(add, {"delta": 1, "id": own}, **headers).status == 400


def test_mistakes_are_named_and_write_nothing(cluster, one):
    name = new_stream(cluster, "--durable")
    path, group = f"streams/{name}/records", f"streams/{name}/groups/g"
    for route, body, status, reason in [
        (f"POST {path}", {"order": 7}, 400, "raw=true"),
        (f"POST {path}", {"records": [{"payload": "a"}, {"paylod": "b"}]}, 400, "records[1]"),
        (f"POST {path}", {"records": [{"payload": "a"}, {"payload": "b", "id": "x" * 129}]}, 400, "records[1]"),
        (f"POST {path}", {"records": [{}] * 1_000_000}, 400, "at most 10000"),
        (f"POST {path}", {"records": [{"headers": [{}] * 101}]}, 400, "records[0].headers"),
        (f"POST {path}", batch("a", headers=dict.fromkeys(range(101), "")), 400, "at most 100"),
        (f"POST {path}", batch("a", key={"a": 1}), 400, "records[0].key"),
        (f"POST {path}", batch("\ud800"), 400, "surrogate"),
        (f"POST {path}", batch("a", delay_ms=-1), 400, "milliseconds"),
        (f"POST {path}", batch("a", delay_ms=1.8e12), 400, "not a time since 1970"),
        (f"POST {path}", batch("a", deliver_at_ms=1.8e9), 400, "not seconds"),
        (f"POST {path}", batch("a", deliver_at_ms=1.8e15), 400, "not microseconds"),
        (f"POST {path}?key=a", batch("a"), 400, "in each record"),
        (f"POST {group}/ack", {"claims": [""] * 100_000}, 413, "256KiB"),
        (f"POST {path}", b'{"records": []}', 400, "Content-Type"),
        (f"POST {path}?delay=10m", b"a", 400, "delay_ms"),
        (f"POST {path}?key=%FF", b"a", 400, "UTF-8"),
        (f"POST {path}", bytes((8 << 20) + 1), 413, "8MiB"),
        (f"POST {path}", iter([bytes(1 << 20)] * 9), 413, "8MiB"),
        (f"POST streams/{name}@1/records", b"a", 400, "stream name"),
        ("POST streams/absent/records", b"a", 404, "default/absent: unknown stream"),
        ("GET caches/absent/keys/k", None, 404, "unknown cache"),
        (f"GET {path}?from=yesterday", None, 400, "is not a time"),
        (f"GET {path}?from=99", None, 400, "past the end"),
        (f"GET {path}?shard=1", None, 400, "no shard 1"),
        (f"GET {path}?cursor=7", None, 400, "cursor"),
        (f"POST {group}/poll", {"max": 5}, 400, "query"),
        (f"POST {group}/poll?wait_ms=20001", None, 400, "20000"),
        (f"POST {group}/ack", {"claims": ["0/1"]}, 400, "not a claim"),
        (f"POST {group}/cancel", {"records": []}, 400, "1 to 1000"),
        (f"POST {group}/cancel", {"records": [{"shard": 1, "offset": 0}]}, 400, "shard 1"),
        (f"POST {group}/cancel", {"records": [{"shard": 0, "offset": 2**64 - 1}]}, 400, ""),
        (f"GET {group}/dead-letters?cursor=1/0", None, 400, "not a cursor"),
        (f"GET {group}/dead-letters?limit=0", None, 400, "1 to 1000"),
        (f"PUT {path}", None, 405, "PUT"),
        (f"GET streams/{name}", None, 404, "openapi"),
    ]:
        reply = one.call(route, body)
        assert (reply.status, reply.json["outcome"]) == (status, "not_written") and reason in reply.json["message"], (
            route
        )
        assert not (isinstance(body, dict) and "records" in body and "raw=true" in reply.json["message"]), reason
    assert one.call(f"POST {path}", b"a", content_encoding="gzip").status == 415
    assert one.call(f"GET {path}", padding="x" * 200_000).status == 431
    assert one.ok(f"GET {path}")["records"] == []


def test_the_authorization_matrix_covers_every_route(cluster, one):
    """The tokens name one principal and share a connection, yet each keeps its own permissions."""
    document = one.ok("GET /v1/openapi.json", secret="")
    assert document == json.loads((ROOT / "docs/gateway-openapi.json").read_text()), "replace it with /v1/openapi.json"
    permissions = {permission for _, allowed in MATRIX.values() for permission in allowed}
    permissions |= {f"{action}:stream:main/default/other" for action in ["stream.publish", "stream.subscribe"]}
    tokens = {own: cluster.token("matrix", own) for own in permissions | {f"group.consume:{GROUP}2"}}
    one.ok("POST streams/s/records", b"job")
    connections = until("the broker reports the connection", lambda: broker_connections(cluster.servers[1]))
    claims = {"claims": [own["claim"] for own in one.ok("POST streams/s/groups/g/poll")["records"]]}
    valid = cluster.admin_token("felix-broker")
    forged = valid[:-8] + valid[-8:][::-1]
    operations = {
        own["operationId"]: (method, path) for path, all in document["paths"].items() for method, own in all.items()
    }
    assert set(operations) == set(MATRIX)
    for name, (method, template) in operations.items():
        body, allowed = MATRIX[name]
        body = body | claims if name in ("ack", "nack", "extend", "release", "dead_letter") else body
        path = template.format(namespace="default", name="c" if "caches" in template else "s", group="g", key="k")

        route = f"{method.upper()} {path}"

        def status(secret, route=route, body=body):
            with contextlib.closing(one.begin(route, body, secret)) as connection:
                return connection.getresponse().status

        assert status(valid) not in (401, 403)
        for secret in "", "nonsense", forged, cluster.admin_token():
            assert status(secret) == 401, (name, secret)
        for permission, token in tokens.items():
            assert (status(token) == 403) == (permission not in allowed), (name, permission)
    assert broker_connections(cluster.servers[1]) <= connections


def test_a_tenant_reaches_only_its_own_streams(cluster, one):
    one.ok("POST streams/s/records", b"secret", cluster.acme, felix_tenant="acme")
    assert payloads(one.ok("GET streams/s/records", None, cluster.acme, felix_tenant="acme")) == ["secret"]
    assert "secret" not in payloads(one.ok("GET streams/s/records"))
    token = cluster.admin_token("felix-broker")
    for secret, tenant in (cluster.acme, "main"), (cluster.acme[:-2], "acme"), (None, "acme"), (token, "acme"):
        assert one.call("GET streams/s/records", None, secret, felix_tenant=tenant).status == 401
    assert one.call(f"GET streams/s/records?access_token={token}", secret="").status == 200
    for route in f"GET streams/s/records?access_token={one.secret}", f"POST streams/s/records?access_token={token}":
        assert one.call(route, secret="").status == 401


@pytest.mark.slow
def test_revocation_and_expiry_end_access(cluster, one):
    path = f"streams/{new_stream(cluster, '--durable')}/records"
    rights = granting("ns.manage:namespace:main/default")
    secrets = [
        cluster.out("key", "create", "leaver", *rights),
        cluster.out("token", "create", "--principal=leaver", *rights),
    ]
    secrets.append(cluster.out("token", "create", "--principal=brief", "--ttl=20s", *rights))
    with contextlib.ExitStack() as stack:
        for secret in secrets:
            one.ok(f"POST {path}", b"before", secret)
        streams = [stack.enter_context(one.events(path, secret)) for secret in secrets]
        cluster.run("token", "revoke", "leaver", "--yes")
        for secret in secrets:
            until(
                "access ends", lambda own=secret: one.call("GET caches/c/counters/k", None, own).status == 401, WAIT_S
            )
            assert one.call(f"POST {path}", b"after", secret).status == 401
        for events in streams:
            assert [(own["event"], own["data"].get("code")) for own in events][1:] == [("failure", "unauthenticated")]


def test_only_listed_origins_get_cors_headers(one, two):
    for gateway, origin, allowed in (one, ORIGIN, ORIGIN), (one, f"{ORIGIN}.evil.test", None), (two, ORIGIN, None):
        for route in "OPTIONS streams/s/records", "GET streams/s/records":
            assert gateway.call(route, secret="", origin=origin).headers["access-control-allow-origin"] == allowed


def test_a_greedy_tenant_and_idle_connections_leave_room_for_others(cluster):
    gateway = Gateway(cluster, "--max-connections=18", "--max-callers=3", "--body-memory=16MiB")
    with contextlib.ExitStack() as stack:
        for _ in range(14):
            stack.enter_context(gateway.events("streams/s/records"))
        for reader in "GET streams/s/records?follow=true", "GET caches/c/keys", "POST streams/s/groups/g/poll":
            assert gateway.call(reader).problem == (429, "overloaded", "not_written")
        gateway.ok("POST streams/s/records", b"readers leave room")
        until("the publish has ended", lambda: gateway.used("requests") == 14)
        for _ in range(2):
            stack.enter_context(contextlib.closing(gateway.begin("POST streams/s/records", content_length="1")))
        until("the uploads are counted", lambda: gateway.used("requests") == 16)
        assert gateway.call("GET streams/s/records").problem == (429, "overloaded", "not_written")
        for _ in range(40):
            stack.enter_context(socket.create_connection(("127.0.0.1", gateway.port)))
        gateway.ok("GET streams/s/records", None, cluster.acme, felix_tenant="acme")
    until("the streams have ended", lambda: gateway.used("requests") == 0)
    with contextlib.ExitStack() as stack:
        for _ in range(2):
            upload = gateway.begin("POST streams/s/records", content_length=str(8 << 20))
            stack.enter_context(contextlib.closing(upload)).send(bytes(7 << 20))
        until("the bodies are counted", lambda: gateway.used("body_bytes") == 14 << 20)
        assert gateway.call("POST streams/s/records", bytes(1 << 20)).status == 429
        gateway.ok("POST streams/s/records", bytes(1 << 20), cluster.acme, felix_tenant="acme")
    for number in range(4):
        gateway.ok("GET streams/s/records", None, cluster.token(f"user-{number}", f"stream.subscribe:{STREAM}"))
    assert gateway.used("callers") == 3
    with contextlib.ExitStack() as stack:
        *readers, late = (cluster.token(f"reader-{number}", f"stream.subscribe:{STREAM}") for number in range(3))
        for token in readers * 2:
            stack.enter_context(gateway.events("streams/s/records", token))
        with contextlib.closing(gateway.begin("GET streams/s/records?follow=true", None, late)) as connection:
            assert connection.getresponse().status == 429
        gateway.ok("POST streams/s/records", b"readers leave room")
    until("bad keys are limited", lambda: gateway.call("GET streams/s/records", None, "bad.key").status == 429)
    assert gateway.stop() == 0


@pytest.mark.slow
def test_a_reader_that_stops_is_disconnected(cluster):
    gateway, path = Gateway(cluster), f"streams/{new_stream(cluster, '--durable')}/records"
    for _ in range(8):
        gateway.ok(f"POST {path}", batch(["x"] * 100, payload="x" * 30_000))
    with gateway.events(f"{path}?from=earliest") as events:
        next(events)
        assert gateway.used("body_bytes") < 1 << 20
        until("the reader is disconnected", lambda: gateway.used("requests") == 0, 2 * WAIT_S)


def test_a_slow_broker_does_not_reorder_the_jobs_of_one_shard(cluster, one):
    stream = f"streams/{new_stream(cluster, '--durable')}"
    one.ok(f"POST {stream}/records", batch("abcd"))

    def poll():
        return payloads(one.ok(f"POST {stream}/groups/g/poll?max=1&wait_ms=20000"))

    assert poll() == ["a"]
    suspend(cluster.brokers[0].process.pid)
    delayed = Job(poll)
    # Longer than the gateway waits for one shard before it tries the next.
    time.sleep(0.6)
    cluster.brokers[0].process.send_signal(signal.SIGCONT)
    assert delayed.result() + poll() + poll() == ["b", "c", "d"]


@pytest.mark.slow
def test_a_write_without_an_ack_is_unknown_and_one_without_a_broker_is_not_written(tmp_path):
    with Cluster(tmp_path) as cluster:
        broker, gateway = cluster.brokers[0], Gateway(cluster)
        gateway.ok(route := f"POST streams/{cluster.stream()}/records", b"a")
        cluster.run("stream", "create", "memory", "--memory")
        cursor = gateway.ok("GET streams/memory/records")["cursor"]
        gateway.ok("POST streams/memory/records", b"lost")
        suspend(broker.process.pid)
        assert gateway.call(route, b"b").problem == (504, "outcome_unknown", "unknown")
        broker.kill()
        reply = gateway.call(route, b"c")
        assert (reply.problem, reply.headers["retry-after"]) == ((503, "unavailable", "not_written"), "1")
        assert gateway.metric('responses_total{route="publish",result="outcome_unknown"') == 1
        assert "warning: publish" in gateway.log.read_text()
        broker.start()
        until("publishing works again", lambda: gateway.call(route, b"d").status == 200, WAIT_S)
        assert gateway.call(f"GET streams/memory/records?cursor={cursor}").status == 410


@pytest.mark.long
def test_callers_share_connections_only_if_the_broker_allows_enough_streams(tmp_path):
    with Cluster(tmp_path, brokers=0) as cluster:
        flags = [f"--config={cluster.files / 'broker.toml'}", "--cores=0", "--pin=false", "--spin-us=0"]
        broker = cluster.server("felix-broker", "broker-1", *flags, "--max-streams-per-conn=512")
        broker.start()
        gateway, path = Gateway(cluster), f"streams/{cluster.stream()}/records"

        def weight_of_new_callers(events):
            """What a reader and a writer with one principal add to the pool of callers."""
            until("a publish", lambda: gateway.call(f"POST {path}", b"x").status == 200, WAIT_S)
            assert next(events)["data"]["payload"] == "x"
            before = gateway.used("callers")
            reader, writer = (cluster.token("same", permission) for permission in (SUBSCRIBE, PUBLISH))
            for token, statuses in [(reader, [200, 403]), (writer, [403, 200]), (reader, [200, 403])]:
                replies = gateway.call(f"GET {path}", None, token), gateway.call(f"POST {path}", b"x", token)
                assert [reply.status for reply in replies] == statuses
            assert next(events)["data"]["payload"] == "x"
            return gateway.used("callers") - before

        with gateway.events(path) as events:
            next(events)
            assert weight_of_new_callers(events) == 2 * 25
            assert broker_connections(broker) >= 3
            broker.stop()
            broker.arguments.remove("--max-streams-per-conn=512")
            broker.start()
            assert weight_of_new_callers(events) == 2
            assert broker_connections(broker) <= 3, "only the earlier callers may have dialled"


def test_it_needs_tls_reloads_its_certificate_and_drains(cluster):
    for reason, *flags in [
        ("--plaintext",),
        ("no credential", "--plaintext", "--token=x"),
        ("absent.pem", "--tls-cert=absent.pem"),
        ("absent.pem", "--plaintext", "--ca-file=absent.pem"),
        ("wildcard", "--plaintext", "--allow-origin=*"),
    ]:
        cluster.refused(reason, "gateway", "--listen=127.0.0.1:0", *flags, status=2)
    assert (
        "MAX_CALERS"
        in cluster.run("gateway", "--tls-cert=x", env={"FELIX_GATEWAY_MAX_CALERS": "1"}, check=False).stderr
    )
    gateway = Gateway(cluster)
    assert cluster.http("GET", "/v1/openapi.json", url=gateway.url.replace("https", "http"))[0] == 400
    (gateway.files / "leaf.key").write_text("damaged")
    until("the damage is reported", lambda: "keeping the previous certificate" in gateway.log.read_text())
    with gateway.events("streams/s/records") as events:
        poll = gateway.begin(f"POST streams/{new_stream(cluster, '--durable')}/groups/g/poll?wait_ms=20000")
        write_authority_and_leaf(gateway.files)
        gateway.tls = ssl.create_default_context(cafile=gateway.ca_file)

        def has_new_certificate():
            with contextlib.suppress(ssl.SSLError):
                return gateway.call("GET /v1/openapi.json")

        until("the new certificate is used", has_new_certificate)
        assert gateway.stop() == 0
        assert (finish(poll).status, [own["event"] for own in events]) == (200, ["start"])
    subprocess.run([prometheus_program("promtool"), "check", "rules", FILES / "gateway-alerts.yml"], check=True)


@pytest.mark.parametrize(
    "examples",
    [pytest.param(10, marks=pytest.mark.slow), pytest.param(300, marks=[pytest.mark.long, pytest.mark.deadline(2000)])],
)
def test_schemathesis_finds_no_server_error_or_undocumented_response(cluster, one, examples):
    cluster.run("cache", "create", name := new_stream(cluster, "--durable", "--shards=2"))
    # An event stream never ends, and a long poll takes long.
    fixed = {"path.namespace": "default", "path.name": name, "query.follow": "false", "query.wait_ms": "0"}
    lines = [f'"{key}" = "{value}"' for key, value in (fixed | {"header.Felix-Tenant": "main"}).items()]
    (cluster.directory / "schemathesis.toml").write_text("\n".join(["[parameters]", *lines]))
    command = [pathlib.Path(sys.executable).with_name("schemathesis"), "run", f"{one.url}/v1/openapi.json"]
    command += [f"--tls-verify={one.ca_file}", f"--header=Authorization: Bearer {one.secret}", "--seed=1"]
    command += ["--checks=not_a_server_error,response_schema_conformance,content_type_conformance"]
    command += [f"--phases={'coverage,' * (examples > 10)}fuzzing", f"--max-examples={examples}"]
    command += ["--suppress-health-check=all", "--generation-database=none", "--exclude-operation-id=watch"]
    result = subprocess.run(command, cwd=cluster.directory, env={"no_proxy": "*"}, capture_output=True, text=True)
    assert result.returncode == 0, result.stdout[:8000] + result.stderr
    assert int(re.search(r"Tested: (\d+)", result.stdout)[1]) == len(MATRIX) - 1
    assert one.ok(f"GET streams/{name}/records")["records"], "no publish was valid"
