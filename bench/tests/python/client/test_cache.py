"""Caches and counters, with logs and in memory: what calls answer, bad calls, and many clients at once."""

import itertools
import time

import felix
import pytest

from support.client_forms import connect, refused
from support.client_forms import SyncFace
from support.processes import CACHE_RIGHTS, NAMESPACE, OTHER_TENANT, TENANT
from support.waiting import Job, until

pytestmark = pytest.mark.cluster
S = (TENANT, NAMESPACE)


@pytest.fixture(scope="module", params=["with logs", "in memory"])
def broker_options(request):
    return {"stored": request.param == "with logs"}


_NUMBERS = itertools.count()


@pytest.fixture
def cache(broker):
    return broker.create_cache(f"c{next(_NUMBERS)}", shards=2)


def test_a_value_is_read_until_it_is_replaced_or_deleted(client, cache):
    assert client.cache_get(*S, cache, "k") is None
    assert client.cache_delete(*S, cache, "k") is None
    for value in [b"one", b"", bytes(range(256)) * 300, b"x" * (5 << 20)]:
        client.cache_put(*S, cache, "k", value)
        assert client.cache_get(*S, cache, "k") == value
    assert client.cache_delete(*S, cache, "k") == b"x" * (5 << 20)
    assert client.cache_get(*S, cache, "k") is None


@pytest.mark.single_broker
@pytest.mark.parametrize("stored", [True, False])
def test_neither_empty_shards_nor_a_greedy_tenant_evict_values_that_fit(make_broker, stored):
    settings = {"memory": "1GiB", "cache_memory_percent": 1, "scrub_bytes_per_sec": 0, "commit_slot_bytes": "64MiB"}
    broker, budget, value = make_broker(cores="0", stored=stored, **settings), (1 << 30) // 100, b"v" * 100_000
    modest = connect(SyncFace, broker, broker.plane.mint(CACHE_RIGHTS))
    broker.create_cache("modest")
    broker.plane.create("caches", {"cache": "greedy", "shards": 16}, OTHER_TENANT)
    token = broker.plane.mint([right.replace(TENANT, OTHER_TENANT) for right in CACHE_RIGHTS], tenant=OTHER_TENANT)
    greedy = SyncFace.connect(broker.addr, tenant_id=OTHER_TENANT, token=token, ca_file=broker.ca_file)
    for number in range(40):
        modest.cache_put(*S, "modest", f"k{number}", value)
    for number in range(300):
        greedy.cache_put(OTHER_TENANT, NAMESPACE, "greedy", f"k{number}", value)
    assert sum(modest.cache_get(*S, "modest", f"k{number}") == value for number in range(40)) == 40
    until("the values fill the budget", lambda: 0.8 * budget < broker.metric("cache_memory_bytes") < 1.01 * budget)
    oldest = greedy.cache_get(OTHER_TENANT, NAMESPACE, "greedy", "k0")
    assert oldest == (value if stored else None)
    if stored:
        read = until("that read is counted", lambda: broker.metric("log_read_bytes_total"))
        assert read < 3 * len(value), "values that fit were read from the disk"


def test_keys_are_any_text(client, cache):
    keys = ["", " ", "a/b:c*", "\0", "\n\t\"\\", "\u00e4\U0001f600", "k" * 65_535]
    for number, key in enumerate(keys):
        client.cache_put(*S, cache, key, b"%d" % number)
    for number, key in enumerate(keys):
        assert client.cache_get(*S, cache, key) == b"%d" % number
    error = refused(lambda: client.cache_put(*S, cache, "k" * 65_536, b"v"))
    assert error.code == "invalid_request" and "65535" in str(error).replace(",", ""), error
    assert client.cache_get(*S, cache, "") == b"0"


def test_a_value_lives_as_long_as_it_was_given(client, cache):
    client.cache_put(*S, cache, "over", b"v", ttl=0.0)
    assert client.cache_get(*S, cache, "over") is None
    client.cache_put(*S, cache, "cleared", b"v", ttl=0.6)
    client.cache_put(*S, cache, "cleared", b"w")
    client.cache_put(*S, cache, "long", b"v", ttl=3600)
    began = time.monotonic()
    client.cache_put(*S, cache, "short", b"v", ttl=0.6)
    until("it has expired", lambda: client.cache_get(*S, cache, "short") is None)
    assert time.monotonic() - began > 0.55
    assert client.cache_delete(*S, cache, "short") is None
    assert client.cache_get(*S, cache, "cleared") == b"w"
    assert client.cache_get(*S, cache, "long") == b"v"


def test_a_counter_tells_its_sum_and_zero_from_never_written(client, cache):
    assert client.counter_get(*S, cache, "n") is None
    assert client.counter_add(*S, cache, "n", 5) == 5
    assert client.counter_add(*S, cache, "n", -5) == 0
    assert client.counter_get(*S, cache, "n") == 0
    assert client.cache_get(*S, cache, "n") is None, "a counter is no value"
    assert client.counter_add(*S, cache, "n", (1 << 63) - 1) == (1 << 63) - 1
    error = refused(lambda: client.counter_add(*S, cache, "n", 1))
    assert (error.code, error.retry) == ("invalid_request", "fatal")
    assert client.counter_get(*S, cache, "n") == (1 << 63) - 1
    assert client.counter_add(*S, cache, "m", -(1 << 63)) == -(1 << 63)


def test_caches_and_streams_of_one_name_are_unrelated(client, broker, cache):
    broker.create_stream(cache, shards=1)
    other = broker.create_cache(f"{cache}-other")
    client.cache_put(*S, cache, "k", b"here")
    assert client.cache_get(*S, other, "k") is None


def test_what_is_not_there_or_not_allowed_is_told_and_the_client_goes_on(face, broker, client, cache):
    with pytest.raises(felix.NotFoundError):
        client.cache_get(*S, "nowhere", "k")
    with pytest.raises(felix.NotFoundError):
        client.counter_add(*S, "nowhere", "k", 1)
    client.cache_put(*S, cache, "mine/1", b"v")
    rights = [f"cache.read:cache:{TENANT}/{NAMESPACE}/{cache}/mine/*"]
    narrow = connect(face, broker, broker.plane.mint(rights, ttl=3600))
    for _ in range(2):
        for call in [
            lambda: narrow.cache_put(*S, cache, "mine/1", b"w"),
            lambda: narrow.cache_get(*S, cache, "yours/1"),
            lambda: narrow.counter_add(*S, cache, "mine/1", 1),
            lambda: narrow.cache_get("t2", NAMESPACE, cache, "mine/1"),
        ]:
            with pytest.raises(felix.AuthError):
                call()
    assert narrow.cache_get(*S, cache, "mine/1") == b"v"
    error = refused(lambda: client.cache_put(*S, cache, "k", b"x" * (11 << 20) + b"x"))
    assert error.code in ("limit_exceeded", "invalid_request"), error
    assert client.cache_get(*S, cache, "mine/1") == b"v"


def test_many_clients_on_all_cores_count_together_and_read_what_others_wrote(face, broker, token):
    cache = broker.create_cache(f"wide{next(_NUMBERS)}", shards=7)
    clients = [connect(face, broker, token) for _ in range(4)]

    def work(number, client):
        for round_ in range(60):
            client.counter_add(*S, cache, f"n{round_ % 5}", number + 1)
            client.cache_put(*S, cache, f"k{number}-{round_}", b"%d" % round_)

    for job in [Job(lambda n=n, c=c: work(n, c)) for n, c in enumerate(clients)]:
        job.result(60)
    for number, round_ in itertools.product(range(4), range(60)):
        reader = clients[(number + round_) % 4]
        assert reader.cache_get(*S, cache, f"k{number}-{round_}") == b"%d" % round_
    sums = [clients[0].counter_get(*S, cache, f"n{at}") for at in range(5)]
    assert sums == [12 * (1 + 2 + 3 + 4)] * 5


def test_a_cache_that_is_made_again_is_empty(client, broker):
    name = broker.create_cache(f"again{next(_NUMBERS)}")
    client.cache_put(*S, name, "k", b"v")
    client.counter_add(*S, name, "k", 1)
    broker.delete_cache(name)
    until("it is gone", lambda: _is_gone(client, name))
    broker.create_cache(name)
    assert client.cache_get(*S, name, "k") is None
    assert client.counter_get(*S, name, "k") is None


def _is_gone(client, name):
    try:
        client.cache_get(*S, name, "k")
    except felix.NotFoundError:
        return True
    return False
