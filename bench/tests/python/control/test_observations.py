"""What the control plane still knows about brokers after a restart."""

import base64
import time

import pytest

from support.cluster import Cluster
from support.ports import free_block
from support.waiting import until

pytestmark = pytest.mark.slow
OBSERVATIONS = base64.b64encode(b"cluster\0observations").decode()
QUICK_EXPIRY = ["--heartbeat-interval-ms=200", "--expiry-timeout-ms=3000", "--expiry-sweep-interval-ms=100"]


def test_a_dead_broker_keeps_its_last_heartbeat_and_its_volumes(tmp_path):
    with Cluster(tmp_path, instances=0) as site:

        def status():
            return site.json("node", "info", "broker-1")["node"]["status"]

        def until_down():
            until("the broker is marked down", lambda: status()["lifecycle"] == "down", 60)

        ctrl, broker = site.ctrl(*QUICK_EXPIRY), site.broker()
        (volume,) = until("the volume is reported", lambda: site.json("volume", "ls"), 60)
        until("it sends a heartbeat", lambda: status()["last_heartbeat_at_millis"] > status()["registered_at_millis"])
        broker.kill()
        until_down()
        before = status()
        ctrl.kill()
        ctrl.start()
        assert status() == before
        assert [(own["path"], own["state"]) for own in site.json("volume", "ls")] == [(volume["path"], "unknown")]

        broker.start()
        for server in ctrl, broker:
            server.kill()
        killed_at_millis = time.time() * 1_000
        ctrl.start()
        until_down()
        assert status()["last_heartbeat_at_millis"] >= killed_at_millis


def test_an_unreachable_broker_stays_in_health_with_its_shards(tmp_path):
    with Cluster(tmp_path, instances=0) as site:

        def health():
            report = site.json("cluster", "health", check=False)
            return report["unavailable_shards"], {own["code"] for own in report["findings"]}

        def is_stored():
            site.run("cluster", "backup", "catalog.json")
            return OBSERVATIONS in (tmp_path / "catalog.json").read_text()

        ctrl, broker = site.ctrl(), site.broker()
        site.run("stream", "create", "alone", "--durable")
        broker.stop()
        site.broker(f"--client-advertise-addr=127.0.0.1:{free_block(1)}")
        for name in "broker-2", "broker-3":
            site.broker(name=name)
        codes = {"client_address_unreachable", "leader_unreachable", "single_copy"}
        until("health reports it", lambda: "client_address_unreachable" in health()[1], 90)
        assert health() == (1, codes)
        until("it is stored", is_stored, 60)
        ctrl.kill()
        ctrl.start()
        until("the brokers report", lambda: "node_down" not in health()[1], 60)
        assert health() == (1, codes)
        ctrl.kill()
        site.ctrl("--skip-client-probes")
        until("the probes are off", lambda: health() == (0, {"single_copy"}), 60)
