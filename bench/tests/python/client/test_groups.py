"""Consumer groups of durable streams: polls, acks, attempts, dead letters and members."""

import itertools
import time

import felix
import pytest

from support.processes import ALL_RIGHTS
from support.client_forms import connect, refused
from support.client_forms import SyncFace
from support.processes import NAMESPACE, TENANT
from support.waiting import Job, until

pytestmark = pytest.mark.cluster
S = (TENANT, NAMESPACE)


@pytest.fixture(scope="module")
def broker_options():
    return {"fsync": "on_commit", "segment_bytes": "1MiB", "group_visibility_timeout_ms": 5000, "group_max_attempts": 3}


@pytest.fixture
def client(face, broker, token):
    return connect(face, broker, token)


_NUMBERS = itertools.count()


@pytest.fixture
def filled(broker, token):
    """Makes a durable stream with records that say their offset."""
    client = connect(SyncFace, broker, token)

    def make(count, shards=1):
        stream = broker.create_stream(f"g{next(_NUMBERS)}", shards, durable=True)
        for number in range(count):
            assert client.publish(*S, stream, b"%d" % number) == number
        return stream

    return make


def offsets(records):
    for record in records:
        assert record.payload == b"%d" % record.offset
    return [record.offset for record in records]


def test_records_are_handed_out_in_order_and_acked_ones_do_not_come_again(client, filled):
    stream = filled(10)
    first = client.group_poll(*S, stream, 0, "g", max_records=4, wait=0)
    assert offsets(first) == [0, 1, 2, 3] and [record.attempts for record in first] == [1] * 4
    assert offsets(client.group_poll(*S, stream, 0, "other", max_records=2, wait=0)) == [0, 1]
    assert offsets(client.group_poll(*S, stream, 0, "g", wait=0)) == [4, 5, 6, 7, 8, 9]
    for offset in [0, 1, 2, 5]:
        client.group_ack(*S, stream, 0, "g", offset)
        client.group_ack(*S, stream, 0, "g", offset)
    assert client.group_poll(*S, stream, 0, "g", wait=0) == []
    again = until("the claims have lapsed", lambda: client.group_poll(*S, stream, 0, "g", wait=0.5))
    assert set(offsets(again)) <= {3, 4, 6, 7, 8, 9} and {record.attempts for record in again} == {2}
    assert refused(lambda: client.group_ack(*S, stream, 0, "g", 10)).code == "invalid_request"
    assert offsets(client.group_poll(*S, stream, 0, "later", max_records=1, wait=0)) == [0]


def test_a_waiting_poll_gets_a_record_when_it_comes_and_nothing_at_its_time(client, face, broker, token, filled):
    stream = filled(0)
    poller = connect(face, broker, token)
    began = time.monotonic()
    assert poller.group_poll(*S, stream, 0, "g", wait=0.7) == []
    assert 0.6 < time.monotonic() - began < 20
    waiting = Job(lambda: poller.group_poll(*S, stream, 0, "g", wait=20))
    time.sleep(0.3)
    assert not waiting.done
    assert client.publish(*S, stream, b"0") == 0
    assert offsets(waiting.result(10)) == [0]


def test_a_record_that_fails_comes_again_until_it_is_a_dead_letter(client, filled):
    stream = filled(2)
    for attempt in (1, 2, 3):
        records = client.group_poll(*S, stream, 0, "g", wait=5)
        by_offset = {record.offset: record for record in records}
        assert by_offset[0].attempts == attempt
        if attempt == 1:
            client.group_ack(*S, stream, 0, "g", 1)
        client.group_nack(*S, stream, 0, "g", by_offset[0])
        assert refused(lambda: client.group_nack(*S, stream, 0, "g", by_offset[0])).code == "stale_claim"
    assert client.group_poll(*S, stream, 0, "g", wait=0) == []
    assert client.group_dead_letters(*S, stream, 0, "g") == [0]
    client.group_redrive(*S, stream, 0, "g", 0)
    assert client.group_dead_letters(*S, stream, 0, "g") == []
    [record] = client.group_poll(*S, stream, 0, "g", wait=5)
    assert (record.offset, record.attempts) == (0, 1)
    assert isinstance(refused(lambda: client.group_discard(*S, stream, 0, "g", 0)), felix.NotFoundError)
    for _ in range(2):
        client.group_nack(*S, stream, 0, "g", record)
        [record] = client.group_poll(*S, stream, 0, "g", wait=5)
    client.group_nack(*S, stream, 0, "g", record)
    assert client.group_poll(*S, stream, 0, "g", wait=0) == []
    client.group_discard(*S, stream, 0, "g", 0)
    assert client.group_dead_letters(*S, stream, 0, "g") == []
    assert client.group_poll(*S, stream, 0, "g", wait=0) == [], "a discarded record is not delivered again"
    assert client.subscribe(*S, stream, start="earliest").next_event(10).payload == b"0", "the record is still there"


@pytest.mark.long_when_async
def test_a_late_ack_does_not_finish_what_another_client_holds(face, broker, token, filled):
    stream = filled(1)
    late, holder = (connect(face, broker, token) for _ in range(2))
    stranger = connect(face, broker, broker.plane.mint(ALL_RIGHTS, principal="stranger"))
    # A nack ends the first claim sooner than its timeout would.
    late.group_nack(*S, stream, 0, "g", *late.group_poll(*S, stream, 0, "g", wait=20))
    [held] = holder.group_poll(*S, stream, 0, "g", wait=20)
    for client in (late, stranger):
        assert refused(lambda client=client: client.group_ack(*S, stream, 0, "g", 0)).code == "stale_claim"
        assert refused(lambda client=client: client.group_nack(*S, stream, 0, "g", held)).code == "stale_claim"
    holder.group_nack(*S, stream, 0, "g", held)
    [again] = late.group_poll(*S, stream, 0, "g", wait=20)
    assert again.attempts == 3
    late.group_ack(*S, stream, 0, "g", 0)


def test_a_member_takes_over_what_it_held_on_another_connection(face, broker, token, filled):
    stream = filled(6)
    before, after, other = (connect(face, broker, token) for _ in range(3))
    held = before.group_poll(*S, stream, 0, "g", max_records=3, wait=0, consumer="me")
    assert offsets(held) == [0, 1, 2]
    assert offsets(other.group_poll(*S, stream, 0, "g", max_records=1, wait=0, consumer="you")) == [3]
    taken = after.group_poll(*S, stream, 0, "g", max_records=9, wait=0, consumer="me", reclaim=True)
    assert offsets(taken)[:3] == [0, 1, 2] and set(offsets(taken)) == {0, 1, 2, 4, 5}
    assert after.group_poll(*S, stream, 0, "g", wait=0, consumer="me", reclaim=True) == [], "it keeps its own claims"
    assert refused(lambda: after.group_poll(*S, stream, 0, "g", wait=0, consumer="m" * 129)).code == "invalid_request"


def test_what_cannot_be_is_refused_and_the_client_goes_on(face, broker, client, filled):
    stream = filled(1)
    in_memory = broker.create_stream(f"m{next(_NUMBERS)}")
    for _ in range(2):
        assert isinstance(refused(lambda: client.group_poll(*S, "nowhere", 0, "g", wait=0)), felix.NotFoundError)
        for call in [
            lambda: client.group_poll(*S, in_memory, 0, "g", wait=0),
            lambda: client.group_poll(*S, stream, 7, "g", wait=0),
            lambda: client.group_poll(*S, stream, 0, "", wait=0),
            lambda: client.group_poll(*S, stream, 0, "a\nb", wait=0),
            lambda: client.group_poll(*S, stream, 0, "g" * 70_000, wait=0),
            lambda: client.group_poll(*S, stream, 0, "g", max_records=0, wait=0),
            lambda: client.group_ack(*S, stream, 0, "g", 5),
        ]:
            assert refused(call).code == "invalid_request"
    narrow = connect(face, broker, broker.plane.mint([f"group.consume:group:{TENANT}/{NAMESPACE}/{stream}/mine"], ttl=600))
    with pytest.raises(felix.AuthError):
        narrow.group_poll(*S, stream, 0, "yours", wait=0)
    assert offsets(narrow.group_poll(*S, stream, 0, "mine", wait=0)) == [0]
    odd = "gr\u00fcppe / 7 *"
    assert offsets(client.group_poll(*S, stream, 0, odd, wait=0)) == [0]
    client.group_ack(*S, stream, 0, odd, 0)


@pytest.mark.long_when_async
def test_large_records_come_in_answers_that_can_be_read(face, small_broker):
    broker = small_broker(group_visibility_timeout_ms=300_000)
    client = connect(face, broker, broker.plane.mint(ALL_RIGHTS))
    stream = broker.create_stream("large", durable=True)
    sizes = [3 << 20, 3 << 20, 10, 8 << 20, 10]
    for size in sizes:
        client.publish(*S, stream, b"x" * size)
    got = []
    while len(got) < len(sizes):
        records = client.group_poll(*S, stream, 0, "g", wait=5)
        assert records and sum(len(record.payload) for record in records) <= 8 << 20
        for record in records:
            if record.offset not in got:
                assert len(record.payload) == sizes[record.offset]
                got.append(record.offset)
            client.group_ack(*S, stream, 0, "g", record.offset)
    assert sorted(got) == [0, 1, 2, 3, 4]


def test_a_record_too_large_for_json_is_reported_and_smaller_ones_arrive(broker, token, filled):
    client = connect(SyncFace, broker, token)
    stream = filled(0)
    largest = (12 << 20) - 768
    for size in (largest + 1, largest):
        client.publish(*S, stream, bytes(size))
    with pytest.raises(felix.FelixError, match="offset 0 exceeds .* dead-lettered"):
        client.group_poll(*S, stream, 0, "g")
    assert [len(record.payload) for record in client.group_poll(*S, stream, 0, "g")] == [largest]
    assert client.group_dead_letters(*S, stream, 0, "g") == [0]
