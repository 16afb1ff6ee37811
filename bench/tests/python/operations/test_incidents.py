"""Ordinary incidents around real processes: expired credentials, pauses, lost brokers, a full disk, a gateway."""

import http.server
import pathlib
import re

import pytest

from support.bare import ControlPlane
from support.certificates import write_authority_and_leaf
from support.processes import ALL_RIGHTS, NAMESPACE, stream_definition
from support.waiting import Job, in_time, paused, until

SHORT_LEASE = {
    "FELIX_NODE_HEARTBEAT_INTERVAL_MS": "300",
    "FELIX_NODE_EXPIRY_TIMEOUT_MS": "3000",
    "FELIX_NODE_EXPIRY_SWEEP_INTERVAL_MS": "100",
}
STREAMS = f"namespaces/{NAMESPACE}/streams"


@pytest.fixture
def plane(tmp_path):
    """A control plane that places shards only in response to events."""
    started = ControlPlane(tmp_path, env={"FELIX_SHARD_RECONCILE_INTERVAL_MS": "600000"})
    yield started
    started.discard()


def register(plane, name, port):
    features = plane.operate("GET", "fleet/features")["supported"]
    node = {"node_id": name, "advertise_addr": f"127.0.0.1:{port}", "features": features}
    return plane.operate("POST", "nodes", node)["node"]["status"]


def leaders(plane, stream):
    shards = plane.operate("GET", "shard-assignments/snapshot")["items"]
    return [shard["leader"] for shard in shards if shard["stream"] == stream]


def test_a_quiet_publisher_outlives_its_records(small_broker):
    broker = small_broker(retention_check_ms=100, retention_seconds=1)
    publisher = broker.spawn(f"pub {broker.create_stream('s', durable=True)}")
    print("first", file=publisher.stdin, flush=True)
    until("it is stored", lambda: broker.metric("publish_written_total") == 1)
    until("it is removed", lambda: broker.run("sub s --from earliest --until-end", check=False).stdout == "")
    _, errors = publisher.communicate("second\n", 60)
    assert publisher.returncode == 0, errors


def test_a_suspended_subscriber_reports_that_its_stream_was_recreated(small_broker):
    broker = small_broker()
    broker.run(f"pub {broker.create_stream('s', durable=True)}", stdin="old")
    subscriber = broker.spawn("sub s --from earliest --count 2")
    assert in_time(subscriber.stdout.readline) == "old\n"
    until("its connection is counted", lambda: broker.metric("connections") > 0)
    with paused(subscriber.pid):
        until("its connection times out", lambda: broker.metric("connections") == 0)
        broker.delete_stream("s")
        broker.run(f"pub {broker.create_stream('s', durable=True)}", stdin="first\nsecond")
    printed, errors = subscriber.communicate(timeout=60)
    assert printed == "" and "deleted" in errors


def test_a_restart_and_a_publish_do_not_read_the_whole_log(small_broker):
    broker = small_broker(segment_bytes="1MiB")
    records = ("x" * 100_000 + "\n") * 400
    broker.run(f"pub {broker.create_stream('s', durable=True)}", stdin=records)
    assert broker.stop() == 0
    broker.start()
    broker.run("pub s", stdin="record")
    counters = pathlib.Path(f"/proc/{broker.process.pid}/io").read_text()
    assert int(re.search(r"read_bytes: (\d+)", counters)[1]) < len(records) / 2


def test_a_publisher_reports_a_full_volume_while_it_retries(small_broker):
    broker = small_broker(disk_low="1000000GiB")
    publisher = broker.spawn(f"pub {broker.create_stream('s', durable=True)} --retry-for 10m")
    print("record", file=publisher.stdin, flush=True)
    assert in_time(lambda: any("nearly full" in line for line in publisher.stderr))
    assert publisher.poll() is None


def test_running_commands_name_an_expired_token(small_broker):
    broker = small_broker()
    stream, token = broker.create_stream("s"), broker.plane.mint(ALL_RIGHTS, ttl=3)
    publisher, subscriber = (broker.spawn(f"{verb} {stream} --token {token}") for verb in ["pub", "sub"])
    assert "reading" in in_time(subscriber.stderr.readline)
    # Metrics lag, so a count of zero does not show that the token has expired. The subscriber's error does.
    assert "token expired" in in_time(subscriber.stderr.readline)
    until("the broker closes both connections", lambda: broker.metric("connections") == 0)
    assert "token expired" in publisher.communicate("record\n", 60)[1]


def test_an_expired_certificate_does_not_replace_a_valid_one(small_broker, tmp_path):
    broker = small_broker()
    stream = broker.create_stream("s")
    logged = len(broker.log.read_text())
    write_authority_and_leaf(tmp_path, valid_minutes=-1)
    for name in ["leaf.key", "leaf.pem"]:
        (tmp_path / name).replace(broker.directory / name)
    until("the broker reacts", lambda: "certificate" in broker.log.read_text()[logged:])
    broker.run(f"pub {stream}", stdin="record")
    until("the cause is logged", lambda: "expired" in broker.log.read_text()[logged:])


@pytest.mark.parametrize(("response", "status"), [(302, 4), (504, 6)])
def test_a_gateway_response_is_not_taken_for_the_control_planes(small_broker, response, status):
    class Gateway(http.server.BaseHTTPRequestHandler):
        def do_GET(self):
            self.send_response(200 if self.path == "/login" else response)
            self.send_header("Location", "/login")
            self.end_headers()

        do_DELETE = do_GET

    with http.server.HTTPServer(("127.0.0.1", 0), Gateway) as gateway:
        Job(gateway.serve_forever)
        url = f"http://127.0.0.1:{gateway.server_port}"
        done = small_broker().run(f"stream rm s --yes --controlplane-url {url}", check=False)
        gateway.shutdown()
    assert done.returncode == status, done


def test_the_control_plane_starts_after_a_kill_during_its_own_start(plane):
    created = plane.call("POST", STREAMS, stream_definition("s"))
    plane.stop()
    (plane.directory / "ctrl/snap.FFFFFFFFFFFFFFFF.generating").touch()
    plane.start()
    assert plane.call("GET", f"{STREAMS}/s") == created


def test_a_new_catalog_does_not_repeat_the_generations_of_the_old_one(plane):
    def first_generation():
        register(plane, "a", 1)
        plane.call("POST", STREAMS, stream_definition("s"))
        return until("a leader", lambda: plane.operate("GET", "shard-assignments/snapshot")["items"])[0]["generation"]

    old = first_generation()
    plane.discard()
    plane.start()
    plane.initialize()
    assert first_generation() > old


def test_a_deleted_node_does_not_repeat_its_incarnation(plane):
    old = register(plane, "a", 1)
    plane.operate("POST", "nodes/a/deregister")
    plane.operate("DELETE", "nodes/a")
    assert register(plane, "a", 1)["incarnation"] > old["incarnation"]


def test_a_draining_broker_still_drains_after_a_long_pause(small_broker):
    broker = small_broker(plane_env=SHORT_LEASE)

    def lifecycle():
        return broker.plane.node("node-1")["status"]["lifecycle"]

    broker.plane.operate("POST", "nodes/node-1/drain")
    with paused(broker.process.pid):
        until("its lease expires", lambda: lifecycle() == "down")
    until("it registers again", lambda: lifecycle() != "down")
    assert lifecycle() == "draining"


@pytest.mark.parametrize("shards", [1, 400])
def test_exactly_the_shards_that_never_had_a_log_fail_over(small_broker, shards):
    broker = small_broker(plane_env={**SHORT_LEASE, "FELIX_SHARD_RECONCILE_INTERVAL_MS": "600000"})
    plane = broker.plane
    plane.call("PATCH", f"{STREAMS}/{broker.create_stream('logged', durable=True)}", {"durable": False})
    plane.call("POST", STREAMS, stream_definition("volatile", shards))
    until("the shards are placed", lambda: len(leaders(plane, "volatile")) == shards)
    broker.kill()
    until("its lease expires", lambda: plane.node("node-1")["status"]["lifecycle"] == "down")
    heartbeat = {"incarnation": register(plane, "b", 1)["incarnation"]}

    def moved():
        plane.operate("POST", "nodes/b/heartbeat", heartbeat)
        return leaders(plane, "volatile") == ["b"] * shards

    until("every in-memory shard moves", moved)
    assert leaders(plane, "logged") == ["node-1"]
