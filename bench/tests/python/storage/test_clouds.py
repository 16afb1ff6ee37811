"""S3, Azure Blob Storage and Google Cloud Storage, and stores that are slow, throttled or billed by request."""

import contextlib
import re
import shutil

import pytest

from support.bare import BareCluster
from support.clouds import ACCOUNT_KEY, TOKEN, Azurite, MockAzure, MockGoogle, MockS3
from support.cluster import Cluster
from support.object_stores import SECRET, Bucket, SeaweedFS, define
from support.processes import ROOT
from support.tiered import MIB, RECOVERY_S, Stream
from support.waiting import until

pytestmark = pytest.mark.stores
MOCKS = {"s3": lambda: MockS3(object_lock=True), "azure": MockAzure, "google": MockGoogle}


@pytest.fixture(params=[*MOCKS, *(pytest.param(name, marks=pytest.mark.long) for name in ["azurite", "seaweedfs"])])
def store(request, make_folder):
    if request.param == "seaweedfs":
        server = SeaweedFS(make_folder("seaweedfs"))
        yield Bucket(server, "store")
        server.kill()
        return
    with Azurite(make_folder("azurite")) if request.param == "azurite" else MOCKS[request.param]() as started:
        yield started


def stores_file(folder, definition):
    """As an operator writes it, with a service account's key in a file of its own."""
    definition = dict(definition)
    if key := definition.pop("service_account_key", None):
        (folder / "key.json").write_text(key)
        definition["service_account_file"] = "key.json"
    return define(folder, definition)


def test_a_file_is_read_back_after_the_whole_cluster_is_lost(tmp_path, store):
    setting = f"offload_stores={stores_file(tmp_path, store.definition)}"
    text = (ROOT / "Cargo.lock").read_text() * 4

    @contextlib.contextmanager
    def started(directory):
        with Cluster(directory, "--offload-after-ms=100", init=[f"--set={setting}"]) as cluster:
            until("the store is known", lambda: cluster.json("store", "ls"))
            yield cluster

    for name in ["lost", "new"]:
        (tmp_path / name).mkdir()
    with started(tmp_path / "lost") as lost:
        lost.run("stream", "create", "lines", "--durable", "--tier=archive")
        lost.run("pub", "lines", stdin=text[: len(text) // 2])
        lost.run("cluster", "backup", "--store=archive")
        # Only the tier has the second half.
        lost.run("pub", "lines", stdin=text[len(text) // 2 :])
        until("it is uploaded", lambda: lost.shard_stats("lines").get("upload_lag_bytes") == 0)
        denied = lost.run("cluster", "set", f"offload_stores={stores_file(tmp_path, store.denied)}", check=False)
        assert denied.returncode == 1 and "access denied" in denied.stderr, denied.stderr
        shown = denied.stderr + lost.run("cluster", "settings").stdout
        shown += lost.run("cluster", "health", check=False).stdout
        kept = [path.read_bytes() for path in (tmp_path / "lost").rglob("*") if path.is_file()]
        private_key = re.findall(r"KEY-----\\n(.{64})", store.definition.get("service_account_key", ""))
        for secret in [SECRET, ACCOUNT_KEY, *private_key]:
            assert not any(secret.encode() in found for found in [shown.encode(), *kept]), secret
    shutil.rmtree(tmp_path / "lost")

    stores_file(tmp_path, store.definition)
    with started(tmp_path / "new") as new:
        new.run("cluster", "restore", "--store=archive")
        assert new.replay("lines") == text
        new.run("stream", "backup", "lines", "--name=mine", "--store=archive")
        assert store.objects("backups/main/default/lines/mine")
        new.run("stream", "backup", "lines", "--name=mine", "--store=archive", "--delete", "--yes")
        assert not store.objects("backups/main/default/lines/mine")


@pytest.mark.parametrize("cloud", MOCKS)
def test_the_identity_of_a_machine_or_a_workload_reaches_the_store(make_folder, cloud):
    with MOCKS[cloud]() as store:
        identities = store.identities(make_folder("identity"))
        store.definition = store.place | {"credentials": "environment"}
        for environment in identities:
            with BareCluster(make_folder("broker"), store=store, env=environment) as broker:
                stream = Stream.create(broker, "clicks")
                stream.offload(1000)
                assert stream.objects() and TOKEN not in broker.log.read_text()
            store.stored.clear()


@pytest.mark.slow
def test_a_throttled_store_gets_each_byte_about_once(make_folder):
    small = {"offload_object_bytes": "1MiB"}
    with MockS3(throttled_in_ten=3) as store, BareCluster(make_folder("broker"), store=store, **small) as broker:
        stream = Stream.create(broker, "clicks", "")
        stream.publish(96 * MIB)
        broker.run("stream set clicks --tier archive")
        stream.until_uploaded()
        # A refused upload costs its bytes too, so no client can do better than 1 / 0.7.
        ratio = store.uploaded / sum(stream.objects().values())
        assert 1.35 < ratio <= 1.5


@pytest.mark.slow
def test_tiering_and_a_backup_share_a_link_of_four_megabits(make_folder):
    with MockS3(bytes_per_s=500_000) as store, BareCluster(make_folder("broker"), store=store) as broker:
        stream, commits = Stream.create(broker, "clicks", ""), {0}
        stream.publish(16 * MIB)
        broker.run("stream set clicks --tier archive")

        def commits_twice():
            commits.add(stream.stats()[0].get("remote_bytes", 0))
            return len(commits) > 2

        until("the history grows twice", commits_twice, RECOVERY_S)
        small = Stream.create(broker, "small", "", shards=2)
        small.publish(MIB)
        broker.run("stream backup small --store archive")
        assert store.uploaded < 1.05 * sum(store.objects("").values())
        assert broker.metric("tier_errors_total") == 0


@pytest.mark.slow
def test_idle_shards_cost_no_listing_and_an_unchanged_backup_one(make_folder):
    with MockS3() as store, BareCluster(make_folder("broker"), store=store) as broker:
        shards = 8
        broker.run(f"stream create clicks --durable --shards {shards} --tier archive")
        stream, records = Stream(broker, "clicks", [[]] * shards), broker.directory / "records"
        records.write_text("".join(f"{number}\n" for number in range(200)))
        for shard in range(shards - 1):
            broker.run(f"pub clicks {records} --shard {shard}")
        stream.until_uploaded()
        broker.run("stream backup clicks")
        # The broker remembers nothing that the next backup needs.
        broker.restart()
        broker.run("stream backup clicks --name other")

        def read(count):
            reads = store.requests["GET"]
            until("the broker reads on", lambda: store.requests["GET"] >= reads + count, RECOVERY_S)

        read(8)
        before = store.billed()
        read(3 * shards)
        assert store.billed() == before
        broker.run("stream backup clicks")
        # The descriptor is one more.
        assert store.billed() == before + shards + 1

        lost = [path for path in store.objects("streams") if "/3/manifest/" in path]
        for path in lost:
            del store.stored[path]
        assert "shard 3" in stream.until_problem("tier_lost")


@pytest.mark.slow
@pytest.mark.parametrize("cloud", ["s3", pytest.param("google", marks=pytest.mark.long)])
def test_a_backup_of_4096_shards_is_deleted(make_folder, cloud):
    with MOCKS[cloud]() as store, BareCluster(make_folder("broker"), store=store) as broker:
        stream = Stream.create(broker, "clicks", "")
        stream.publish(1000)
        broker.run("stream backup clicks --store archive")
        first = {path: store.get(path) for path in store.objects("backups") if "/latest/0/" in path}
        for shard in range(1, 4096):
            store.stored |= {path.replace("/latest/0/", f"/latest/{shard}/"): body for path, body in first.items()}
        store.latency_s, before = 0.03, store.billed()
        broker.run("stream backup clicks --store archive --delete --yes --retry-for 1s")
        assert not store.objects("backups") and store.billed() - before < 400
