"""Atomic commits of durable streams and the state they put: what calls answer, and bad calls."""

import itertools
import threading

import felix
import pytest

from support.processes import ALL_RIGHTS
from support.client_forms import connect, refused
from support.processes import NAMESPACE, TENANT
from support.waiting import Job

pytestmark = pytest.mark.cluster
S = (TENANT, NAMESPACE)
GROUP_RIGHTS = [f"group.consume:group:{TENANT}/*/*/*", f"group.manage:group:{TENANT}/*/*/*"]

publish, enqueue, put, delete = (
    felix.CommitOp.publish,
    felix.CommitOp.enqueue,
    felix.CommitOp.put,
    felix.CommitOp.delete,
)


@pytest.fixture
def client(face, broker, token):
    return connect(face, broker, token)


_NUMBERS = itertools.count()


@pytest.fixture
def log(broker):
    """Makes a durable stream."""

    def make(shards=1):
        return broker.create_stream(f"l{next(_NUMBERS)}", shards, durable=True)

    return make


def state(client, stream, entity, key):
    found = client.state_get(*S, stream, entity, key)
    return found.value, found.version, found.as_of


def test_a_commit_is_one_event_and_its_changes_at_one_offset(client, log):
    stream = log()
    assert state(client, stream, b"e", "k") == (None, None, None)
    subscription = client.subscribe(*S, stream)
    assert client.publish(*S, stream, b"before") == 0
    ops = [put(stream, "k", b"1"), publish(stream, b"event"), put(stream, "l", b""), put(stream, "k", b"2")]
    assert client.commit(*S, b"e", ops).offset == 1
    assert state(client, stream, b"e", "k") == (b"2", 1, 1), "changes apply in their order"
    assert state(client, stream, b"e", "l") == (b"", 1, 1)
    assert client.commit(*S, b"e", [publish(stream, b""), delete(stream, "k"), delete(stream, "none")]).offset == 2
    assert client.publish(*S, stream, b"after") == 3
    assert state(client, stream, b"e", "k") == (None, None, 2)
    assert state(client, stream, b"e", "l") == (b"", 1, 2)
    got = [subscription.next_event(10) for _ in range(4)]
    assert [(event.offset, event.payload) for event in got] == [(0, b"before"), (1, b"event"), (2, b""), (3, b"after")]


def test_a_commit_with_an_event_alone_is_a_record(client, log):
    stream = log()
    assert client.commit(*S, b"e", [publish(stream, b"event")]).offset == 0
    assert client.subscribe(*S, stream, start="earliest").next_event(10).payload == b"event"
    assert state(client, stream, b"e", "k") == (None, None, 0)


def test_an_enqueued_event_is_handed_to_groups(face, broker, log):
    client = connect(face, broker, broker.plane.mint(ALL_RIGHTS + GROUP_RIGHTS, ttl=3600))
    stream = log()
    assert client.commit(*S, b"e", [enqueue(stream, b"work"), put(stream, "k", b"v")]).offset == 0
    (record,) = client.group_poll(*S, stream, 0, "g", wait=5.0)
    assert (record.offset, record.payload, record.attempts) == (0, b"work", 1)
    client.group_ack(*S, stream, 0, "g", 0)


def test_state_is_kept_by_the_shard_of_its_entity(client, log):
    stream = log(shards=4)
    entities = [b"entity-%d" % number for number in range(20)]
    for entity in entities:
        # The event is a record of the shard that a publish with that key goes to.
        offset = client.publish(*S, stream, b"before", key=entity)
        ops = [publish(stream, entity), put(stream, entity.decode(), entity)]
        assert client.commit(*S, entity, ops).offset == offset + 1
    for entity in entities:
        assert state(client, stream, entity, entity.decode())[0] == entity
    shards = {state(client, stream, entity, "none")[2] for entity in entities}
    assert len(shards) > 1, "they are in more than one shard"


def test_large_values_and_many_changes_are_read_as_they_were_put(client, log):
    stream = log()
    large = bytes(range(256)) * (6 << 12)
    many = [put(stream, f"k{number}", b"%d" % number) for number in range(5_000)]
    client.commit(*S, b"e", [publish(stream, b"x"), put(stream, "large", large)])
    client.commit(*S, b"e", [publish(stream, b"x"), *many])
    assert state(client, stream, b"e", "large") == (large, 0, 1)
    assert [state(client, stream, b"e", f"k{at}")[0] for at in (0, 2_500, 4_999)] == [b"0", b"2500", b"4999"]
    error = refused(lambda: client.commit(*S, b"e", [publish(stream, b"x"), put(stream, "k", b"v" * (11 << 20))]))
    assert error.code == "limit_exceeded"
    assert state(client, stream, b"e", "k") == (None, None, 1)


def test_ops_that_are_no_commit_are_refused_before_anything_is_sent(client, log):
    stream, other = log(), log()
    for ops in ([], [put(stream, "k", b"v")], [publish(stream, b"a"), enqueue(stream, b"b")]):
        refused(lambda: client.commit(*S, b"e", ops), felix.EventCountError)
    refused(lambda: client.commit(*S, b"e", [publish(stream, b"a"), put(other, "k", b"v")]), felix.NotOnOwningShardError)
    assert state(client, stream, b"e", "k") == (None, None, None)
    assert client.publish(*S, stream, b"first") == 0


def test_what_is_not_there_or_not_allowed_is_told_and_the_client_goes_on(face, broker, client, log):
    stream = log()
    memory = broker.create_stream(f"m{next(_NUMBERS)}", 1)
    reader = connect(face, broker, broker.plane.mint(ALL_RIGHTS[1:], ttl=3600))
    writer = connect(face, broker, broker.plane.mint(ALL_RIGHTS[:1], ttl=3600))
    commit = lambda client, stream: client.commit(*S, b"e", [publish(stream, b"x"), put(stream, "k", b"v")])
    for _ in range(2):
        error = refused(lambda: commit(client, memory))
        assert error.code == "invalid_request" and "durable" in str(error)
        assert refused(lambda: client.state_get(*S, memory, b"e", "k")).code == "invalid_request"
        refused(lambda: commit(client, "nowhere"), felix.NotFoundError)
        refused(lambda: client.state_get(*S, "nowhere", b"e", "k"), felix.NotFoundError)
        refused(lambda: client.commit("other", NAMESPACE, b"e", [publish(stream, b"x")]), felix.AuthError)
        assert refused(lambda: commit(reader, stream), felix.AuthError).code == "forbidden"
        assert refused(lambda: writer.state_get(*S, stream, b"e", "k"), felix.AuthError).code == "forbidden"
        refused(lambda: client.commit(*S, b"e", [publish(stream, b"x"), put(stream, "k" * 65_536, b"v")]))
    assert state(client, stream, b"e", "k") == (None, None, None)
    assert commit(writer, stream).offset == 0
    assert state(reader, stream, b"e", "k") == (b"v", 0, 0)


def test_many_clients_commit_together_and_readers_never_see_half_of_one(face, broker, token, log):
    stream = log(shards=2)
    ends = threading.Event()

    def write(client, entity):
        for number in range(60):
            value = b"%d" % number
            client.commit(*S, entity, [publish(stream, value), put(stream, f"{entity}-a", value), put(stream, f"{entity}-b", value)])

    def read(client, entity):
        seen = 0
        while not ends.is_set():
            first = client.state_get(*S, stream, entity, f"{entity}-a")
            second = client.state_get(*S, stream, entity, f"{entity}-b")
            if first.value is None:
                continue
            # The second is read later: it is of the same commit or of one after it, and never of none.
            assert second.value is not None and int(second.value) >= int(first.value)
            assert second.version >= first.version and first.version <= first.as_of
            seen += 1
        assert seen

    entities = [b"a", b"b", b"c"]
    connected = lambda: connect(face, broker, token)
    readers = [Job(lambda entity=entity, client=connected(): read(client, entity)) for entity in entities]
    writers = [Job(lambda entity=entity, client=connected(): write(client, entity)) for entity in entities]
    for writer in writers:
        writer.result(60)
    ends.set()
    for reader in readers:
        reader.result(60)
