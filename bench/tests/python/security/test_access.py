"""Access ends with its grant: on open QUIC and Kafka connections, through forwarding, and on the REST API."""

import contextlib
import itertools
import re
import struct

import felix
import pytest
from confluent_kafka import Consumer, TopicPartition

from support.certificates import write_authority_and_leaf
from support.cluster import Cluster, granting
from support.kafka_frames import call, dial, frame, log_in
from support.processes import scrape, stream_definition
from support.secured import subscribed
from support.waiting import DEADLINE_S, Job, until

_NUMBERS = itertools.count()
KEYS = [f"key-{number}" for number in range(8)]


@pytest.fixture(scope="module")
def d(make_folder):
    with Cluster(make_folder("access"), brokers=0) as d:
        kafka = ["--kafka-listen=127.0.0.1:0", "--kafka-tls=false"]
        (d.files / "store").mkdir()
        store = f"--offload-dir={d.files / 'store'}"
        d.first = d.broker(*kafka, store).ready
        d.broker(*kafka, store, name="broker-2")
        yield d


class Tenant:
    """A tenant whose stream `s` and cache `c` have a shard on each broker, so that some requests are forwarded."""

    def __init__(self, d, name=None):
        self.d, self.name = d, name or f"tenant-{next(_NUMBERS)}"
        self.flags = [f"--tenant={self.name}"]
        d.run("tenant", "create", self.name)
        self.flags.append(d.key("boss", *self.everything(), flags=self.flags))
        self.run("namespace", "create", "default")
        self.fill()

    def everything(self):
        return [f"{action}:tenant:{self.name}" for action in ["tenant.manage", "rbac.view", "rbac.policy.manage"]]

    def run(self, *arguments, **more):
        return self.d.out(*arguments, *self.flags, **more)

    def fill(self):
        self.run("stream", "create", "s", "--durable", "--shards=2", "--replication-factor=1")
        self.run("cache", "create", "c", "--shards=2", "--replication-factor=1")

    def token_flags(self, *permissions):
        """The flags for acting with a new token."""
        token = self.run("token", "create", "--principal=app", *granting(*permissions))
        return f"--tenant={self.name}", f"--token-file={self.d.file(token)}"

    def kafka_login(self, token):
        connection = dial(self.d.first["kafka_addr"])
        assert log_in(connection, f"{self.name}/default", token)[:2] == b"\0\0"
        return connection


class User:
    """The tokens of one service key, and everything that it keeps open with them."""

    def __init__(self, tenant, principal):
        self.tenant, self.at = tenant, (tenant.name, "default")
        d = tenant.d
        self.key = d.json("key", "create", principal, *granting(*tenant.everything()), *tenant.flags)
        self.token, self.api_token = self.refresh("felix-broker"), self.refresh("felix-controlplane")
        self.client = felix.Client(
            d.first["broker_addr"], tenant_id=tenant.name, token=self.token, ca_file=str(d.files / "ca.pem")
        )
        self.kafka = tenant.kafka_login(self.token)
        until("every request works", lambda: all(self.working().values()))

    def refresh(self, audience):
        body = {"refresh_token": self.key["key"], "audience": audience}
        return self.tenant.d.http("POST", f"/v1/tenants/{self.tenant.name}/token/refresh", body)[1]["felix_token"]

    def working(self):
        def works(request):
            with contextlib.suppress(felix.FelixError):
                request()
                return True
            return False

        requests = {f"put {key}": lambda key=key: self.client.cache_put(*self.at, "c", key, b"v") for key in KEYS}
        requests["publish"] = lambda: self.client.publish(*self.at, "s", b"old")
        requests["poll"] = lambda: self.client.group_poll(*self.at, "s", 0, "g", wait=0)
        status, _ = self.tenant.d.http("GET", f"/v1/tenants/{self.tenant.name}/namespaces", token=self.api_token)
        kafka = call(self.kafka, frame(3, 1, struct.pack(">i", -1)))
        native = {name: works(request) for name, request in requests.items()}
        return native | {"REST": status == 200, "Kafka": bool(kafka)}

    def read_on(self):
        """Jobs that each return what a subscription or watch received before it ended."""

        def drain(reader, field):
            received = []
            with contextlib.suppress(felix.FelixError):
                received.extend(getattr(item, field, None) for item in reader)
            return received

        subscription = self.client.subscribe(*self.at, "s")
        watch = self.client.watch_cache(*self.at, "c", felix.CacheWatchFilter.key(KEYS[0]))
        return [Job(lambda: drain(subscription, "payload")), Job(lambda: drain(watch, "value"))]


def recreate_tenant(tenant, _):
    assert "backups" in tenant.d.run("tenant", "rm", tenant.name, "--yes").stderr
    return Tenant(tenant.d, tenant.name)


def delete_key(tenant, user):
    tenant.run("key", "rm", user.key["id"], "--yes")
    return tenant


@pytest.mark.parametrize("end", [recreate_tenant, delete_key])
def test_every_listener_ends_the_old_access(d, end):
    tenant = Tenant(d)
    user = User(tenant, "app")
    readers = user.read_on()
    # Another key of the same principal, or that principal in the new tenant.
    other = User(end(tenant, user), "app")
    until("the Kafka connection is closed", lambda: call(user.kafka, frame(18, 0)) is None)
    other.client.publish(*other.at, "s", b"secret")
    other.client.cache_put(*other.at, "c", KEYS[0], b"secret")
    assert [name for name, works in user.working().items() if works] == []
    assert all(b"secret" not in reader.result(3 * DEADLINE_S) for reader in readers)
    assert all(other.working().values())


def test_a_delete_returns_the_value_only_to_a_reader_of_the_key(d):
    tenant = Tenant(d)
    cache, readable = f"cache:{tenant.name}/default/c", KEYS[0]
    writer = tenant.token_flags(f"cache.write:{cache}", f"cache.read:{cache}/{readable}")
    client = felix.Client(
        d.first["broker_addr"],
        tenant_id=tenant.name,
        token=tenant.run("token", "create", *granting(f"cache.write:{cache}")),
        ca_file=str(d.files / "ca.pem"),
    )
    for key in KEYS[:4]:
        tenant.run("cache", "put", "c", key, "secret")
        assert d.json("cache", "delete", "c", key, *writer).get("value") == ("secret" if key == readable else None)
        assert d.run("cache", "delete", "c", key, *writer, check=False).returncode == 5
        tenant.run("cache", "put", "c", key, "secret")
        assert [client.cache_delete(tenant.name, "default", "c", key) for _ in range(2)] == [b"", None]


def test_a_permission_on_one_cache_does_not_reveal_which_others_exist(d):
    tenant = Tenant(d)
    other = tenant.token_flags(f"cache.read:cache:{tenant.name}/default/other")
    for name in "c", "absent":
        d.refused("permission denied", "cache", "get", name, "k", *other)


def test_a_subscription_ends_when_its_token_is_replaced_by_one_that_may_not_read(d):
    def token(action, ttl):
        permission = granting(f"stream.{action}:stream:main/default/{stream}")
        return d.out("token", "create", "--principal=narrowed", f"--ttl={ttl}", *permission)

    stream = d.stream()
    publish_only, file = token("publish", "1h"), d.file(token("subscribe", "8s"))
    with subscribed(d, stream, f"--token-file={file}") as subscriber:
        file.write_text(publish_only)
        assert subscriber.wait(DEADLINE_S) != 0
        assert "stream.subscribe" in subscriber.stderr.read()


def test_readers_of_a_deleted_namespace_do_not_reach_its_successor(d):
    tenant = Tenant(d)
    user = User(tenant, "app")
    readers = user.read_on()
    tenant.run("namespace", "rm", "default", "--yes")
    tenant.run("namespace", "create", "default")
    tenant.fill()
    tenant.run("pub", "s", stdin="secret\n")
    tenant.run("cache", "put", "c", KEYS[0], "secret")
    assert all(b"secret" not in reader.result() for reader in readers)


def test_a_new_tenant_sees_nothing_of_its_namesake(d):
    def with_consumer(tenant, act):
        token = tenant.run("token", "create", *granting(f"stream.subscribe:stream:{tenant.name}/*/*"))
        login = {"sasl.mechanism": "PLAIN", "sasl.username": f"{tenant.name}/default", "sasl.password": token}
        server = {"bootstrap.servers": d.first["kafka_addr"], "security.protocol": "SASL_PLAINTEXT"}
        with contextlib.closing(Consumer(server | login | {"group.id": "kept"})) as consumer:
            consumer.list_topics("s", DEADLINE_S)
            act(consumer)
            return consumer.committed([TopicPartition("s", 0)], DEADLINE_S)[0].offset

    def traces(tenant):
        policies, audit = tenant.run("rbac", "policy", "ls"), tenant.run("cluster", "audit")
        return ["role:old" in policies, "role:old" in audit, "77" in d.out("tenant", "quota", tenant.name)]

    old = Tenant(d)
    old.run("rbac", "policy", "add", "role:old", f"stream:{old.name}/default/*", "stream.publish")
    d.run("tenant", "quota", old.name, "--streams=77")
    assert with_consumer(old, lambda own: own.commit(offsets=[TopicPartition("s", 0, 0)], asynchronous=False)) == 0
    assert traces(old) == [True] * 3
    new = recreate_tenant(old, None)
    assert traces(new) == [False] * 3 and with_consumer(new, lambda _: None) < 0
    assert "cache" in new.run("cluster", "audit") and "role:old" in d.out("cluster", "audit")


def test_only_an_operator_reaches_the_backups_of_a_deleted_tenant(d):
    def names(*flags):
        listed = d.json("stream", "backups", "s", *flags)
        return {backup["name"] for backup in listed if not backup["name"].startswith("offload-")}

    old = Tenant(d)
    old.run("pub", "s", stdin="secret\n")
    old.run("stream", "backup", "s", "--name=old")
    [backup] = (own for own in d.json("stream", "backups", "s", *old.flags) if own["name"] == "old")
    new = recreate_tenant(old, None)
    new.run("stream", "backup", "s", "--name=new")
    assert names(*new.flags) == {"new"}
    for verb, *flags in [["restore", "--as=copy"], ["backup", "--verify"], ["backup", "--delete", "--yes"]]:
        d.refused("no complete backup", "stream", verb, "s", "--name=old", *flags, *new.flags)
    ends = [shard["end"] for shard in backup["shards"]]
    source = {"store": "default", "namespace": "default", "stream": "s", "backup": "old", "ends": ends}
    body = stream_definition("copy", 2, durable=True) | {"tier": {"store": "default", "restore": source}}
    path = f"/v1/tenants/{new.name}/namespaces/default/streams"
    assert d.http("POST", path, body, new.run("token", "refresh", "--audience=controlplane"))[0] == 404
    new.run("stream", "restore", "s", "--name=new", "--as=own")

    operator = [new.flags[0], d.key("operator", "tenant.manage:cluster:*", *new.everything(), flags=new.flags[:1])]
    assert names(*operator) == {"old", "new"}
    d.run("stream", "restore", "s", "--name=old", "--as=copy", *operator)
    assert new.run("sub", "copy", "--from=earliest", "--until-end") == "secret"


def test_an_unusable_replacement_certificate_shows_in_the_metrics(tmp_path):
    def gauges(server):
        return re.findall("^felix_certificate_unusable (.*)$", scrape(server.ready["metrics_url"]), re.M)

    files = tmp_path / "tls"
    files.mkdir()
    write_authority_and_leaf(files)
    flags = [f"--tls-cert={files}/leaf.pem", f"--tls-key={files}/leaf.key"]
    with Cluster(tmp_path, instances=0) as d:
        servers = [d.ctrl(*flags), d.broker(*flags)]
        for replace, expected in [
            (lambda: None, "0"),
            (lambda: (files / "leaf.pem").write_text("garbage"), "1"),
            (lambda: write_authority_and_leaf(files), "0"),
            (lambda: write_authority_and_leaf(files, valid_minutes=-1), "1"),
        ]:
            replace()
            until(f"both report {expected}", lambda own=expected: [gauges(server) for server in servers] == [[own]] * 2)
