"""A server that starts from a copy of a running server's disk does not displace it."""

import contextlib
import http.client
import shutil
import ssl
import time

import pytest

from support.cluster import WAIT_S, Cluster, url_of
from support.instances import NAMESPACES, create_namespace, namespaces
from support.waiting import paused, until

TIMERS = {"FELIX_NODE_HEARTBEAT_INTERVAL_MS": "300", "FELIX_NODE_EXPIRY_TIMEOUT_MS": "6000"}


def copy_while_running(server, source, target):
    with paused(server.process.pid):
        shutil.copytree(source, target)


@pytest.mark.slow
@pytest.mark.parametrize("taken", ["stopped", "running"])
def test_an_image_replaces_a_broker_only_on_the_operators_order(tmp_path, taken):
    with Cluster(tmp_path, brokers=0, env=TIMERS) as cluster:
        original = cluster.node("broker-2").start()
        cluster.run("stream", "create", "events", "--durable")
        cluster.run("pub", "events", stdin="before\n")
        shutil.copy(cluster.files / "broker-2.token", cluster.files / "image.token")
        image, disks = cluster.node("image"), [cluster.files / "broker-2", cluster.files / "image"]
        if taken == "stopped":
            original.stop()
            shutil.copytree(*disks)
            original.start()
            image.spawn()
        else:
            # The image's volume counter is current, and the new control plane has heard no heartbeat yet.
            cluster.instances[0].kill()
            copy_while_running(original, *disks)
            image.spawn()
            cluster.instances[0].start()
        until("a broker exits", lambda: original.process.poll() or image.process.poll(), WAIT_S)
        assert (original.process.poll(), image.process.poll()) == (None, 1)
        assert "is a duplicate" in image.log.read_text()
        assert cluster.replay("events") == "before\n"

        original.kill()
        assert image.spawn().process.wait(WAIT_S) == 2, "a retry while the original is down"
        (disks[1] / ".felix-duplicate").unlink()
        image.start()
        assert cluster.replay("events") == "before\n"
        assert "volume_rolled_back" in cluster.run("cluster", "events").stdout


def test_a_restart_or_a_move_does_not_wait_for_the_lease(tmp_path):
    with Cluster(tmp_path, brokers=0, env={"FELIX_NODE_EXPIRY_TIMEOUT_MS": "600000"}) as cluster:
        cluster.node("broker-2").start().kill()
        # Each of these processes has other ports.
        cluster.node("broker-2").start().stop()
        shutil.copy(cluster.files / "broker-2.token", cluster.files / "moved.token")
        shutil.copytree(cluster.files / "broker-2", cluster.files / "moved")
        moved = cluster.node("moved").start()
        assert cluster.get("/v1/nodes/broker-2")["node"]["spec"]["client_addr"] == moved.ready["broker_addr"]


@pytest.mark.slow
def test_an_image_of_the_raft_leader_does_not_lead(tmp_path):
    with Cluster(tmp_path, catalog="raft", instances=3, brokers=0) as cluster:
        leader = cluster.active()
        copy_while_running(leader, cluster.data_dir(leader), cluster.files / "image")
        create_namespace(cluster, "after-the-image")
        # Like another machine with the same configuration, it advertises the leader's address.
        port = int(url_of(leader).rpartition(":")[2])
        image = cluster.instance(f"--data-dir={cluster.files / 'image'}", "--storage-backend=raft", port=port)
        image.arguments = [str(flag).replace("=127.0.0.1:", "=127.0.0.2:") for flag in image.arguments]
        image.arguments.append("--advertise-host=127.0.0.1")
        image.spawn()
        tls = ssl.create_default_context(cafile=cluster.files / "controlplane-ca.pem")
        tls.check_hostname = False

        def status():
            connection = http.client.HTTPSConnection("127.0.0.2", port, timeout=WAIT_S, context=tls)
            with contextlib.closing(connection), contextlib.suppress(OSError):
                connection.request("GET", NAMESPACES, headers={"authorization": f"Bearer {cluster.admin}"})
                return connection.getresponse().status

        until("the image responds", status, WAIT_S)
        # Several election timeouts.
        end = time.monotonic() + 3
        while time.monotonic() < end:
            assert status() == 503, "the image serves its outdated catalog"
            time.sleep(0.05)
        assert "after-the-image" in namespaces(cluster)
