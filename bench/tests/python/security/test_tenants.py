"""One tenant fills each pool of a broker, and another is not refused."""

import json

import felix
import pytest

from support.kafka_frames import dial, log_in
from support.processes import OTHER_TENANT, TENANT
from support.tenants import POOLS, Tenant, shared_broker
from support.tiered import MIB, Stream
from support.waiting import until


def problems(shared, code="pool_full"):
    return [finding["problem"] for finding in shared.health()["findings"] if finding["code"] == code]


@pytest.fixture
def shared(request, tmp_path):
    """Its parameter changes the broker's settings."""
    with shared_broker(tmp_path, **getattr(request, "param", {})) as shared:
        shared.greedy, shared.small = Tenant(shared, OTHER_TENANT), Tenant(shared, TENANT)
        yield shared


def as_operator(shared, command):
    token = shared.plane.api_token(["tenant.manage:cluster:*"])
    shared.run(command, env={"FELIX_CONTROLPLANE_TOKEN": token})


def is_named(shared, pool):
    return any(found.startswith(f"tenant `{shared.greedy.name}` gets no more {pool};") for found in problems(shared))


def until_named(shared, pool):
    until(f"health says that the greedy tenant gets no more {pool}", lambda: is_named(shared, pool))


@pytest.mark.parametrize("pool", POOLS)
def test_a_small_tenant_keeps_its_share_of_a_pool_that_another_has_filled(shared, pool):
    assert problems(shared) == []
    refusal = shared.greedy.fill(pool)
    if pool == "disk":
        # The first refusal need not last, and health is right to pass while the tenant has room again.
        until(f"health explains: {refusal}", lambda: is_named(shared, POOLS[pool]) or not shared.greedy.fill(pool))
    else:
        until_named(shared, POOLS[pool])
    for _ in range(20 if pool == "disk" else 1):
        shared.small.take(pool)
    assert shared.small.held != [0], "the group got no records"


def test_a_small_tenant_keeps_its_ids_when_another_has_filled_their_memory(shared):
    def duplicates(tenant, count):
        lines = "".join(f'{{"n": {number}}}\n' for number in range(count))
        return json.loads(tenant.run("pub jobs --id-field n -o json", lines).stdout)["duplicates"]

    assert [duplicates(shared.small, 1_000), duplicates(shared.greedy, 30_000)] == [0, 0]
    [problem] = until("health reports the shortened window", lambda: problems(shared, "dedup_window_shortened"))
    assert f"`{shared.greedy.name}`" in problem
    assert [duplicates(shared.small, 1_000), duplicates(shared.greedy, 1_000)] == [1_000, 0]


@pytest.mark.parametrize("shared", [{"max_subscriptions_total": 5_000}], indirect=True)
def test_a_small_tenant_can_watch_when_another_has_filled_the_memory_for_watched_keys(shared):
    def watch(tenant, client, number):
        key = felix.CacheWatchFilter.key(f"{number}".ljust(60_000, "k"))
        tenant.held.append(client.watch_cache(*tenant.scope, "keys", key))

    with pytest.raises(felix.FelixError):
        # Each connection has a limit of its own.
        for client in (shared.greedy.connect() for _ in range(20)):
            for number in range(60):
                watch(shared.greedy, client, number)
    until_named(shared, "memory for watched keys")
    watch(shared.small, shared.small.client, 0)


@pytest.mark.parametrize("shared", [{"kafka_max_connections": 45}], indirect=True)
def test_a_small_tenant_can_log_in_to_kafka_when_another_holds_its_share_of_the_connections(shared):
    def logs_in(tenant):
        tenant.held.append(dial(shared.kafka_addr, shared.ca_file))
        reply = log_in(tenant.held[-1], f"{tenant.name}/default", tenant.env["FELIX_AUTH_TOKEN"])
        assert reply is None or reply[:2] == b"\0\0", "a refusal closes the connection, so that the client retries"
        return reply is not None

    assert [logs_in(shared.greedy) for _ in range(42)] == [True] * 40 + [False] * 2
    until_named(shared, "Kafka connections")
    assert logs_in(shared.small)


def test_refused_connections_give_up_their_slots(shared):
    for _ in range(20):
        shared.greedy.fill("connections")
    until("the small tenant connects", lambda: shared.small.run("cache put keys k v", check=False).returncode == 0)


def test_deleting_counters_gives_their_memory_back(shared):
    greedy, keys = shared.greedy, [f"{number}".ljust(60_000, "k") for number in range(20)]
    for key in keys:
        greedy.run(f"counter add keys {key} 3")
    assert "no memory for new keys" in greedy.fill("keys")
    assert [greedy.run(f"counter delete keys {key}").stdout for key in keys] == ["3\n"] * len(keys)
    assert greedy.run(f"counter delete keys {keys[0]}", check=False).returncode == 5
    until("the pool has room", lambda: not problems(shared))
    assert greedy.run(f"counter add keys {keys[0]}").stdout == "1\n"


def test_caches_and_groups_count_toward_the_storage_quota(shared):
    greedy = shared.greedy
    as_operator(shared, f"tenant quota {greedy.name} --stored-bytes 100kB")
    greedy.run("cache put keys large", "v" * 200_000)
    until_named(shared, "storage quota for caches and groups")
    for command in ["cache put keys other value", "counter add keys n", "group poll jobs new"]:
        assert "storage quota" in greedy.run(command, check=False).stderr
    shared.small.run("cache put keys other value")
    greedy.run("cache delete keys large")
    until("puts work again", lambda: greedy.run("cache put keys other value", check=False).returncode == 0)


def test_a_stream_that_cannot_upload_is_refused_before_the_others(shared):
    as_operator(shared, f"tenant rm {shared.greedy.name} --yes")
    Stream.create(shared, "plain", "")
    Stream.create(shared, "tiered").offload(MIB // 4)
    records = ("x" * 99_999 + "\n") * 100
    with shared.store.outage():
        attempts = (shared.run("pub tiered --retry-for 15s", stdin=records, check=False) for _ in range(30))
        assert "streams that can upload" in next(done.stderr for done in attempts if done.returncode)
        shared.run("pub plain", stdin=records)
    until("uploads have made room", lambda: shared.works("pub tiered", stdin=records), 120)
