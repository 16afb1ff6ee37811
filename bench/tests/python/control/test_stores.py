"""The Raft and PostgreSQL stores as real processes: kills, pauses, changes of members, recovery and moving a catalog.

FELIX_TEST_LONG raises the number of kills to 200. `SEED=n` replays the choice of victims.
"""

import faulthandler
import itertools
import os
import random
import re
import shutil
import signal
import socket
import threading
import time

import pytest

from support.cluster import WAIT_S, Cluster, url_of
from support.instances import NAMESPACES, STREAMS, Postgres, StandIns, create_namespace, keep_connected, namespaces
from support.processes import LONG, stream_definition
from support.waiting import Job, suspend, until

pytestmark = pytest.mark.stores


@pytest.fixture(scope="module")
def postgres():
    with Postgres() as server:
        yield server


@pytest.fixture(params=["raft", "postgres"])
def cluster(request, tmp_path):
    """Three instances."""
    store = "raft" if request.param == "raft" else request.getfixturevalue("postgres").new_database()
    with Cluster(tmp_path, catalog=store, instances=3, brokers=0) as cluster:
        yield cluster


def only(store):
    return pytest.mark.parametrize("cluster", [store], indirect=True)


def refusal(server):
    """The output of a server that must exit with an error."""
    assert server.spawn().process.wait(WAIT_S) in (1, 2), server.log.read_text()
    return server.log.read_text()


def offline(cluster, *arguments):
    """Runs a felix-ctrl command that must succeed, and returns its output."""
    done = cluster.offline(*arguments)
    assert done.returncode == 0, done.stderr
    return done.stdout


class Writer:
    """Creates and deletes streams through random instances, and remembers what was acknowledged."""

    def __init__(self, cluster, name):
        self.cluster, self.names = cluster, (f"{name}-{number}" for number in itertools.count())
        self.present, self.unknown, self.acknowledged, self.incarnation = {}, set(), 0, 0

    def run(self, stop):
        calls = [keep_connected(self.cluster, url_of(instance)) for instance in self.cluster.instances]
        while not stop.is_set():
            if len(self.present) > 20:
                name = next(iter(self.present))
                del self.present[name]
                status, body = random.choice(calls)("DELETE", f"{STREAMS}/{name}")
            else:
                name = next(self.names)
                status, body = random.choice(calls)("POST", STREAMS, stream_definition(name, 3))
            assert status in (201, 204, 0, 503), (name, status, body)
            if status == 201:
                assert body["incarnation"] > self.incarnation, "an incarnation was issued twice"
                self.present[name] = self.incarnation = body["incarnation"]
            if status in (201, 204):
                self.acknowledged += 1
            else:
                self.unknown.add(name)
                stop.wait(0.02)

    def check(self, stored):
        """Compares the model with the stored streams, and removes this writer's from them."""
        for name in self.unknown & stored.keys():
            self.present[name] = stored[name]
        self.unknown -= self.present.keys()
        assert {name: stored.pop(name, None) for name in self.present} == self.present


def test_kills_during_writes_lose_nothing_acknowledged(cluster, postgres):
    seed = int(os.environ.get("SEED", random.randrange(1 << 32)))
    print(f"SEED={seed}")
    rng, writers = random.Random(seed), [Writer(cluster, f"w{number}") for number in range(4)]
    kinds = ["active", "all", "random"] + ([] if cluster.catalog == "raft" else ["database"])
    kinds = rng.choices(kinds, [4, 1, 4, 3][: len(kinds)], k=200) if LONG else kinds

    def acknowledged():
        return sum(writer.acknowledged for writer in writers)

    def progress(jobs):
        wanted = acknowledged() + 8
        until("writes succeed", lambda: acknowledged() >= wanted or any(job.done for job in jobs), WAIT_S)

    for kind in kinds:
        faulthandler.dump_traceback_later(400, exit=True)  # The deadline of conftest, for each kill.
        choices = {"active": [cluster.active()], "all": cluster.instances, "random": [rng.choice(cluster.instances)]}
        victims, stop = choices.get(kind, []), threading.Event()
        jobs = [Job(lambda writer=writer, stop=stop: writer.run(stop)) for writer in writers]
        try:
            progress(jobs)
            time.sleep(rng.uniform(0, 0.1))
            if kind == "database":
                postgres.crash()
                postgres.start()
            for victim in victims:
                victim.process.kill()
            if len(victims) == 1 and rng.random() < 0.5:
                progress(jobs)
            for victim in victims:
                victim.kill()
                victim.spawn()
            for victim in victims:
                victim.wait()
            progress(jobs)
        finally:
            stop.set()
        for job in jobs:
            job.result(WAIT_S)
        stored = {item["stream"]: item["incarnation"] for item in cluster.get(STREAMS)["items"]}
        for writer in writers:
            writer.check(stored)
        assert not stored, "deleted streams came back"
        assert len(cluster.urls()) == 3, "an instance exited"
        cluster.renew_token()
    counts = {kind: kinds.count(kind) for kind in sorted(set(kinds))}
    print(f"{len(kinds)} kills {counts}, {acknowledged()} acknowledged writes, none lost")


def test_a_paused_active_instance_serves_and_writes_nothing_stale(cluster):
    old = cluster.active()
    other = next(url for url in cluster.urls() if url != url_of(old))
    write, read = keep_connected(cluster, url_of(old)), keep_connected(cluster, url_of(old))
    assert write("GET", NAMESPACES)[0] == read("GET", NAMESPACES)[0] == 200
    suspend(old.process.pid)
    create_namespace(cluster, "newer", other)
    status, created = cluster.call("POST", STREAMS, stream_definition("contested", 2), other)
    assert status == 201
    # These wait in the paused process's sockets, so it reads them while it still believes that it is active.
    written = write("POST", STREAMS, stream_definition("contested", 1), wait=False)
    listed = read("GET", NAMESPACES, wait=False)
    old.process.send_signal(signal.SIGCONT)
    assert written()[0] in (409, 503)
    status, body = listed()
    assert status == 503 or "newer" in {item["namespace"] for item in body["items"]}
    cluster.settle()
    for url in cluster.urls():
        assert cluster.get(f"{STREAMS}/contested", url)["incarnation"] == created["incarnation"]


def test_brokers_outlive_the_active_instance_and_shards_outlive_it_and_a_broker(cluster, watch_health):
    brokers = cluster.start_brokers(3).brokers
    cluster.run("stream", "create", "orders", "--durable", "--shards=3", "--replication-factor=3")
    cluster.healthy(3)
    watch_health(cluster, "orders")
    publisher, first = cluster.spawn("pub", "orders", "--linger=0"), cluster.active()
    publisher.stdin.write("before\n")
    publisher.stdin.flush()
    until("the record is stored", lambda: cluster.records("orders") == ["before"], WAIT_S)
    first.kill()
    publisher.communicate("during\n", WAIT_S)
    assert publisher.returncode == 0
    create_namespace(cluster, "after-takeover")
    cluster.run("stream", "create", "later", "--durable", "--replication-factor=3")
    cluster.run("pub", "later", stdin="followed\n")
    first.start()
    cluster.healthy(4)

    shards = cluster.get("/v1/shard-assignments")["items"]
    leader = next(own["leader"] for own in shards if (own["stream"], own["shard"]) == ("orders", 0))
    killed = [cluster.active(), brokers.pop(int(leader.removeprefix("broker-")) - 1)]
    for server in killed:
        server.kill()
    cluster.broker_addresses = [broker.ready["broker_addr"] for broker in brokers]
    create_namespace(cluster, "after-both")
    cluster.run("pub", "orders", stdin="after\n")
    assert cluster.records("orders") == ["before", "during", "after"]
    for server in killed:
        server.start()


@pytest.mark.long
def test_a_broker_leaves_an_instance_that_hangs(cluster):
    cluster.start_brokers(1)
    hung = cluster.active()
    suspend(hung.process.pid)
    cluster.instances.remove(hung)
    create_namespace(cluster, "after-takeover")
    cluster.run("stream", "create", "later", "--durable")
    cluster.run("pub", "later", stdin="followed\n")
    assert cluster.records("later") == ["followed"]


def test_a_rolling_restart_keeps_the_catalog(cluster):
    for number, instance in enumerate(cluster.instances if LONG else [cluster.active()]):
        assert instance.stop() == 0
        create_namespace(cluster, f"round-{number}")
        instance.start()
        cluster.settle()
        assert f"round-{number}" in namespaces(cluster, url_of(instance))


@only("raft")
def test_a_member_with_a_wiped_disk_is_replaced_at_its_old_address(cluster):
    create_namespace(cluster, "kept")
    wiped = cluster.instances.pop()
    old = next(member["id"] for member in cluster.members() if member["url"] == url_of(wiped))
    wiped.kill()
    shutil.rmtree(cluster.data_dir(wiped))
    assert "felix cluster invite" in refusal(wiped)
    new = cluster.add(*cluster.invite(), port=int(url_of(wiped).rpartition(":")[2]))
    [learner] = until("it is up", lambda: [m for m in cluster.members() if m["role"] == "learner" and m["reachable"]])
    until("health names the lost member", lambda: old in cluster.run("cluster", "health", check=False).stdout)
    cluster.run("cluster", "member", "replace", old, learner["id"])
    cluster.settle()
    # The remaining majority needs the new member's vote.
    cluster.instances[0].kill()
    create_namespace(cluster, "afterwards", url_of(new))
    assert {"kept", "afterwards"} <= namespaces(cluster)


@only("raft")
def test_the_active_member_can_be_removed(cluster):
    old = cluster.active()
    cluster.run("cluster", "member", "rm", "--yes", next(m["id"] for m in cluster.members() if m["role"] == "active"))
    cluster.instances.remove(old)
    create_namespace(cluster, "afterwards")
    cluster.settle()


@pytest.mark.long
@only("raft")
def test_members_catch_up_from_a_snapshot_of_several_chunks(cluster):
    behind = cluster.instances[2]
    behind.kill()
    logs = [next(cluster.data_dir(own).rglob("raft/log")) for own in cluster.instances]
    last_index = max(map(int, re.findall(rb'"index":(\d+)', logs[2].read_bytes())))

    def purged(log):
        with log.open("rb") as file:
            return int(re.search(rb'"purged":.*?"index":(\d+)', file.read(1_000))[1])

    with StandIns(cluster, 1) as stand_ins:
        stand_ins.fill(3, 16_384)  # More than the 32 MiB of log that cause a snapshot.
        create_namespace(cluster, "missed")
        until("the missed entries are purged", lambda: min(map(purged, logs[:2])) > last_index, WAIT_S)
        behind.start()
        cluster.grow(5)
        assert logs[2].with_name("snapshot").stat().st_size > 8 << 20
        for instance in cluster.instances[:2]:
            instance.kill()
        assert "missed" in namespaces(cluster)
        assert not cluster.get("/v1/placement/plan")["items"]


@only("raft")
def test_one_member_recovers_the_cluster_after_the_majority_is_lost(cluster):
    cluster.start_brokers(1)
    cluster.run("stream", "create", "orders", "--durable")
    cluster.run("pub", "orders", stdin="before\n")
    survivor = cluster.instances[2]
    cluster.settle()
    for instance in cluster.instances:
        instance.kill()
    data_dir = f"--data-dir={cluster.data_dir(survivor)}"
    assert "the last entry has term" in offline(cluster, data_dir, "recover")
    offline(cluster, data_dir, "recover", "--alone")
    cluster.instances = []
    cluster.add(data_dir, "--storage-backend=raft", port=int(url_of(survivor).rpartition(":")[2]))
    cluster.grow(3)
    cluster.run("stream", "create", "later", "--durable")
    cluster.run("pub", "later", stdin="followed\n")
    cluster.run("pub", "orders", stdin="after\n")
    assert cluster.records("orders") == ["before", "after"]


@pytest.mark.long
@only("raft")
def test_a_minority_refuses_requests(cluster):
    active = cluster.active()
    others = [instance for instance in cluster.instances if instance is not active]
    for instance in others:
        instance.kill()
    status, body = cluster.call("GET", NAMESPACES)
    assert status == 503 and "no instance is active" in body["message"]
    others[0].start()
    create_namespace(cluster, "afterwards")


@only("postgres")
def test_instances_stop_when_the_database_goes_back_and_serve_after_recover(cluster, postgres):
    create_namespace(cluster, "kept")
    active = cluster.active()
    postgres.sql(cluster.catalog, "UPDATE felix_head SET commit_seq = 1")
    assert active.process.wait(WAIT_S) == 1 and "felix-ctrl recover" in active.log.read_text()
    for instance in cluster.instances:
        instance.kill()
    assert active.spawn().process.wait(20) == 1, "a restart must not serve the older catalog"
    offline(cluster, f"--postgres-url={cluster.catalog}", "recover")
    active.start()
    assert "kept" in namespaces(cluster)


def test_the_certificate_of_postgres_is_verified(tmp_path, postgres):
    url = postgres.new_database()

    def flag(query, host="127.0.0.1"):
        return f"--postgres-url={url.replace('?sslmode=disable', query).replace('127.0.0.1', host)}"

    with Cluster(tmp_path, catalog=url, instances=0) as cluster:
        other_ca = f"--postgres-ca={cluster.files / 'ca.pem'}"
        assert "does not support TLS" in refusal(cluster.instance(flag(""), other_ca))
        ca_file = postgres.enable_tls()
        ca = f"--postgres-ca={ca_file}"
        for mode in ["require", "verify-ca", "verify-full"]:
            assert "postgres_ca" in refusal(cluster.instance(flag(f"?sslmode={mode}")))
            assert "postgres_ca" in refusal(cluster.instance(flag(f"?sslmode={mode}"), other_ca))
        assert "verify-ca" in refusal(cluster.instance(flag("?sslmode=verify-full", "localhost"), ca))
        cluster.add(flag("?sslmode=require"), ca)
        cluster.add(flag(f"?sslrootcert={ca_file}&sslmode=verify-full"))
        cluster.add(flag("?sslmode=verify-ca", "localhost"), ca)
        cluster.renew_token()
        create_namespace(cluster, "encrypted")
        cluster.settle()


def test_a_frozen_postgres_host_does_not_hide_the_next(tmp_path, postgres):
    url = postgres.new_database()
    with Cluster(tmp_path, catalog=url, instances=0) as cluster, socket.create_server(("127.0.0.1", 0)) as frozen:
        both = url.replace("@", f"@127.0.0.1:{frozen.getsockname()[1]},")
        cluster.add(f"--postgres-url={both}")
        cluster.renew_token()
        create_namespace(cluster, "reached")


def test_timeouts_leave_no_backends_while_the_synchronous_standby_is_down(tmp_path, postgres):
    admin, url = postgres.url("postgres"), postgres.new_database()

    def require_standby(name):
        postgres.sql(admin, f"ALTER SYSTEM SET synchronous_standby_names = '{name}'")
        postgres.sql(admin, "SELECT pg_reload_conf()")

    def backends():
        found = postgres.sql(admin, "SELECT pid FROM pg_stat_activity WHERE application_name = 'felix-ctrl'").split()
        seen.update(found)
        return found

    with Cluster(tmp_path, catalog=url, instances=2, brokers=0) as cluster:
        seen = set()
        require_standby("gone")
        try:
            until("the instances have reconnected several times", lambda: backends() and len(seen) >= 9, WAIT_S)
            # Two connections for each instance, and one that is being cancelled.
            assert len(backends()) <= 6
        finally:
            require_standby("")
        create_namespace(cluster, "afterwards")


def test_a_backup_moves_a_running_cluster_through_every_store(tmp_path, postgres):
    with Cluster(tmp_path) as cluster:
        port, backup = int(cluster.url.rpartition(":")[2]), tmp_path / "catalog.backup"
        cluster.run("stream", "create", "orders", "--durable")
        stores = {
            "raft": [f"--data-dir={cluster.files / 'raft'}", "--storage-backend=raft"],
            "postgres": [f"--postgres-url={postgres.new_database()}"],
            "sled": [f"--data-dir={cluster.files / 'sled'}"],
        }
        for name, flags in stores.items():
            cluster.run("cluster", "backup", backup)
            assert cluster.instances.pop().stop() == 0
            offline(cluster, flags[0], "restore", backup)
            assert cluster.offline(flags[0], "restore", backup).returncode == 1, "it overwrote a catalog"
            cluster.add(*flags, port=port)
            cluster.run("stream", "create", name, "--durable")
            for stream in (name, "orders"):
                cluster.run("pub", stream, stdin=f"{name}\n")
        assert cluster.records("orders") == list(stores)
        assert [cluster.records(name) for name in stores] == [[name] for name in stores]


def test_a_standalone_store_becomes_a_raft_group_in_place(tmp_path):
    with Cluster(tmp_path, brokers=0) as cluster:
        create_namespace(cluster, "kept")
        cluster.instances.pop().stop()
        cluster.catalog = "raft"
        cluster.ctrl("--storage-backend=raft")
        cluster.grow(3).active().kill()
        assert "kept" in namespaces(cluster)


def test_wrong_settings_are_explained(tmp_path, postgres):
    wrong_key = tmp_path / "wrong.key"
    wrong_key.write_text("0" * 64)
    with Cluster(tmp_path, catalog="raft", brokers=0) as cluster:
        [first] = cluster.instances
        token, data_dir = cluster.invite()
        assert "store_key_file is not the key" in refusal(cluster.instance(token, data_dir, key=wrong_key))
        own = f"--data-dir={cluster.data_dir(first)}"
        assert "another process" in refusal(cluster.instance(own))
        cluster.run("cluster", "backup", "backup")
        first.stop()
        assert "restore peer_bind" in refusal(cluster.instance(own))
        assert "cannot join the group" in refusal(cluster.instance(token, f"--data-dir={tmp_path / 'new'}"))
        assert "existing data_dir" in cluster.offline(f"--data-dir={tmp_path / 'none'}", "recover").stderr

        standalone, url = f"--data-dir={tmp_path / 'standalone'}", postgres.new_database()
        for store in (standalone, f"--postgres-url={url}"):
            offline(cluster, store, "restore", tmp_path / "backup")
            assert "store_key_file is not the key" in refusal(cluster.instance(store, key=wrong_key))
        assert "already holds a catalog" in refusal(cluster.instance(token, standalone))
        log = next(cluster.data_dir(first).rglob("raft/log"))
        log.write_bytes(log.read_bytes().replace(b"vote", b"veto", 1))
        assert "felix cluster member replace" in refusal(first)

        with socket.socket() as closed:
            closed.bind(("127.0.0.1", 0))
            unreachable = f"postgres://felix:hidden@127.0.0.1:{closed.getsockname()[1]}/felix"
            output = refusal(cluster.instance(f"--postgres-url={unreachable}"))
        assert "PostgreSQL: Connection refused" in output and "hidden" not in output
        assert "does not exist" in refusal(cluster.instance(f"--postgres-url={postgres.url('missing')}"))
        unsafe = f"--postgres-url={url}&options=-c%20synchronous_commit%3Doff"
        assert "synchronous_commit is off" in refusal(cluster.instance(unsafe))


@pytest.mark.slow
@pytest.mark.parametrize("level", ["repeatable read", "serializable"])
def test_no_write_fails_at_a_stricter_isolation_level(tmp_path, postgres, level):
    url = postgres.new_database()
    database = postgres.sql(url, "SELECT current_database()")
    postgres.sql(url, f"ALTER DATABASE {database} SET default_transaction_isolation = '{level}'")
    with Cluster(tmp_path, catalog=url, brokers=0) as cluster:
        # Each update of the head is slow, so commits and renewals of the lease overlap.
        pause = "'BEGIN PERFORM pg_sleep(0.05); RETURN NEW; END'"
        postgres.sql(url, f"CREATE FUNCTION pause() RETURNS trigger AS {pause} LANGUAGE plpgsql")
        postgres.sql(url, "CREATE TRIGGER pause AFTER UPDATE ON felix_head FOR EACH ROW EXECUTE FUNCTION pause()")
        statuses = [cluster.call("POST", NAMESPACES, {"namespace": f"n{n}", "display_name": "n"})[0] for n in range(60)]
        assert statuses == [201] * 60
        assert "serialize" not in cluster.instances[0].log.read_text()


@pytest.mark.slow
@only("postgres")
def test_a_renumbered_postgres_instance_replaces_its_old_address(cluster):
    old = url_of(cluster.instances[0])
    cluster.instances[0].stop()
    try:
        cluster.run("renumber", cluster.files, "127.0.0.1", "127.0.0.2", env={"FELIX_CORES": "0"})
        expected = {old.replace("127.0.0.1", "127.0.0.2"), *cluster.urls()}
        assert {member["url"] for member in cluster.members()} == expected
    finally:
        for path in cluster.files.glob("*.pid"):
            pid = int(path.read_text())
            os.kill(pid, signal.SIGKILL)
            until("it has exited", lambda pid=pid: not os.path.exists(f"/proc/{pid}/exe"))
