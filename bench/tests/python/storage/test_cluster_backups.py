"""`felix cluster backup` and `felix cluster restore`, between clusters of one machine that share a store."""

import contextlib
import functools
import json
import os
import random
import shutil

import pytest

from support import jobs
from support.client_forms import eventually
from support.cluster import Cluster
from support.processes import ROOT
from support.waiting import until

pytestmark = pytest.mark.slow
GOLDEN = ROOT / "shardcore/tests/golden/cluster"
BLOBS = "main", "default", "blobs"


class Site(Cluster):
    """Its store is not named `default`, which would give every stream a tier."""

    def __init__(self, directory):
        directory.mkdir()
        self.store = directory.parent / "store"
        self.store.mkdir(exist_ok=True)
        stores = directory / "stores.toml"
        stores.touch(0o600)
        stores.write_text(f'[nas]\ndirectory = "{self.store}"\n')
        super().__init__(directory, init=[f"--set=offload_stores={stores}", "--set=offload_after_ms=100"])
        until("the store is known", lambda: self.json("store", "ls"))

    def spawn(self, command, *arguments, **options):
        words = [*command.split(), *arguments]
        uses_store = words[0] == "cluster" and words[1] != "health" and "--store" not in words
        return super().spawn(*words, *["--store=nas"] * uses_store, **options)

    def chunks(self):
        return set(self.store.glob("clusters/*/chunks/*"))

    def fill_cache(self, count):
        """Values of 200 kB, and a counter for each."""
        self.run("cache create blobs --shards 2")
        values = {f"key{at}": random.Random(at).randbytes(100_000).hex() for at in range(count)}
        client = self.connect()
        for key, value in values.items():
            client.cache_put(*BLOBS, key, value.encode())
            client.counter_add(*BLOBS, key, 7)
        return values

    def values(self, keys):
        client = self.connect()
        found = {key: eventually("a read", functools.partial(client.cache_get, *BLOBS, key)) for key in keys}
        return {key: value and value.decode() for key, value in found.items()}


@pytest.fixture
def site(tmp_path):
    """Starts a cluster."""
    with contextlib.ExitStack() as running:
        yield lambda name: running.enter_context(Site(tmp_path / name))


def test_backups_share_what_is_unchanged_and_keep_deletes_only_what_no_backup_needs(site):
    old = site("old")
    values = old.fill_cache(30)
    old.run("stream create log --durable")
    old.run("pub log", stdin="a\nb\nc\nd\n")
    first, before = old.json("cluster", "backup"), old.chunks()
    values["key3"] = "changed"
    old.run("cache put blobs key3 changed")
    old.run("pub log", stdin="e\n")
    old.run("stream trim log --keep 4 --yes")
    second = old.json("cluster", "backup")
    assert len(old.chunks() - before) <= 5 < len(before) - 3

    earlier = site("earlier")
    earlier.run(f"cluster restore --backup {first['backup']}")
    assert earlier.records("log") == list("abcd") and earlier.values(["key3"]) != {"key3": "changed"}
    # The trimmed record is still in the stream's backup, and must not come back.
    later = site("later")
    later.run("cluster restore")
    assert later.records("log") == list("bcde") and later.values(values) == values

    old.run("stream trim log --keep 1 --yes")
    old.run("stream backup log --name mine --store nas")
    third = old.json("cluster", "backup", "--keep=2")
    assert [own["backup"] for own in old.json("cluster", "backups")] == [second["backup"], third["backup"]]
    assert len(list(old.store.glob("backups/main/default/log/*/backup.json"))) == 3
    old.run("cache rm blobs --yes")
    old.run("cluster backup --keep 1")
    assert len(old.chunks()) == 1 and len(list(old.store.glob("backups/main/default/log/*/backup.json"))) == 2
    last = site("last")
    last.run("cluster restore")
    assert last.records("log") == ["e"]


def test_a_backup_names_the_in_memory_streams_that_it_leaves_out(site):
    old = site("old")
    old.run("stream create ticks --memory")
    old.refused("stream main/default/ticks is in memory", "cluster backup", status=1)
    old.run("cluster backup --skip-memory")
    assert [bool(own["problems"]) for own in old.json("cluster", "backups")] == [True, False]


def test_no_other_user_can_read_what_a_cluster_stores(site):
    mask = os.umask(0)
    try:
        old = site("old")
        old.fill_cache(1)
        old.run("stream create log --durable")
        old.run("pub log", stdin="a\n")
        old.run("cluster backup")
        Cluster.spawn(old, "cluster", "backup", old.files / "catalog.json").communicate(timeout=60)
    finally:
        os.umask(mask)
    assert old.chunks() and (old.files / "catalog.json").exists()
    # CA certificates are public, and lock files are empty.
    paths = [*old.store.rglob("*"), *old.files.rglob("*")]
    stored = [path for path in paths if not path.name.endswith(("ca.pem", ".lock"))]
    assert [path for path in stored if path.stat().st_mode & 0o077] == []


def test_a_restore_resumes_and_replaces_nothing(site):
    old = site("old")
    values = old.fill_cache(20)
    for name in ["a", "b"]:
        old.run(f"stream create {name} --durable --retention-bytes 1GB")
        old.run(f"pub {name}", stdin="old\n")
    old.run("tenant quota main --stored-bytes 10GB")
    old.run("cluster backup")
    assert "its own backup" in old.run("cluster restore", check=False).stderr

    new = site("new")
    new.run("stream create b --durable")
    interrupted = new.spawn("cluster", "restore")
    until("the restore has begun", lambda: "key" in new.out("cache ls blobs", check=False) or interrupted.poll(), 60)
    interrupted.kill()
    new.run("cache put blobs key0 newer")
    new.refused("not restored: stream main/default/b: this cluster has its own", "cluster restore", status=1)
    assert "restore_unfinished" in new.out("cluster health -o json", check=False)
    new.run("stream rm b --yes")
    new.run("stream rm a --yes")
    report = new.json("cluster", "restore")
    assert "restore_unfinished" not in new.out("cluster health -o json", check=False)
    assert report["failures"] == [] and not any("no record" in own for own in report["warnings"])
    assert new.json("stream", "show", "a")["tier"]["retention"]["max_size_bytes"] == 10**9
    assert new.records("a") == new.records("b") == ["old"] and new.values(values) == values | {"key0": "newer"}
    assert {new.out(f"counter get blobs {key}") for key in values} == {"7"}
    assert "10000000000" in new.out("tenant quota main -o json")

    used = site("used")
    used.run("cache create blobs --shards 2")
    used.run("cache put blobs key1 live")
    used.run("counter add blobs key1 100")
    assert "cache main/default/blobs: 2 key(s) already had other values" in used.run("cluster restore").stderr


def begin_restore(site):
    """Returns two clusters, and the backup of the first whose restore into the second is unfinished."""
    old, new = site("old"), site("new")
    old.run("stream create log --durable")
    old.run("pub log", stdin="a\n")
    old.run("tenant quota main --stored-bytes 10GB")
    backup = old.json("cluster", "backup")["backup"]
    new.run("stream create log --durable")
    assert "has its own stream" in new.run("cluster restore", check=False).stderr
    new.run("stream rm log --yes")
    return old, new, backup


def test_keep_spares_a_backup_until_its_restore_ends_or_is_abandoned(site):
    old, new, held = begin_restore(site)
    old.run("stream rm log --yes")
    assert f"keeping backup {held}" in old.run("cluster backup --keep 1").stderr
    (hold,) = old.store.glob("clusters/*/holds/*")
    assert json.loads(hold.read_text()).keys() == {"backup", "until_seconds"}
    path = f"/v1/stores/nas/clusters/{hold.parents[1].name}/holds/someone-else"
    assert new.http("DELETE", path, token=new.admin_token())[0] == 409
    new.run("cluster restore")
    assert new.records("log") == ["a"] and not hold.exists()
    hold.parent.mkdir(exist_ok=True)
    hold.write_text(json.dumps({"backup": held, "until_seconds": 1}))
    newest = old.json("cluster", "backup", "--keep=1")
    assert old.json("cluster", "backups") == [newest]


def test_a_restore_whose_backup_is_gone_takes_no_other_and_can_be_ended(site):
    old, new, _ = begin_restore(site)
    (snapshot,) = old.store.glob("clusters/*/snapshots/*")
    old.run("cluster backup")
    aside = snapshot.rename(old.directory / "snapshot")
    assert "--finish" in new.run("cluster restore", check=False).stderr
    assert not new.works("cluster restore --finish --backup 7")
    assert "restore_unfinished" in new.out("cluster health -o json", check=False)
    new.refused("quotas are not applied", "cluster restore --finish", status=1)
    assert "restore_unfinished" not in new.out("cluster health -o json", check=False)
    aside.rename(snapshot)
    new.run("cluster restore")
    assert new.records("log") == ["a"] and "10000000000" in new.out("tenant quota main -o json")


def test_a_backup_whose_deletion_is_interrupted_is_not_listed(site):
    old = site("old")
    for name in "ab":
        old.run(f"stream create {name} --durable")
        old.run(f"pub {name}", stdin="1\n")
    expired = old.json("cluster", "backup")
    for name in "ab":
        old.run(f"stream rm {name} --yes")
    (obstacle,) = old.store.glob("backups/main/default/b/*/backup.json")
    obstacle.unlink()
    obstacle.mkdir()
    assert "older ones were not deleted" in old.run("cluster backup --keep 1 --retry-for 1s", check=False).stderr
    obstacle.rmdir()
    assert not list(old.store.glob("backups/**/backup.json")) and expired not in old.json("cluster", "backups")
    old.run("cluster backup --keep 1")
    assert not [*old.store.glob("backups/**/*.batches"), *old.store.glob("clusters/*/expired/*")]


def test_damage_is_reported_and_a_full_backup_repairs_it(site):
    old = site("old")
    values = old.fill_cache(10)
    old.run("cluster backup")
    largest = max(old.chunks(), key=lambda path: path.stat().st_size)
    largest.write_bytes(largest.read_bytes()[:-1])
    assert "cache main/default/blobs: it is damaged" in old.run("cluster backup --verify", check=False).stderr
    new = site("new")
    refused = new.run("cluster restore", check=False)
    assert refused.returncode == 1 and "wrong checksum" in refused.stderr and "--accept-gaps" in refused.stderr
    assert "--finish" in refused.stderr and new.run("cluster restore --finish", check=False).returncode == 1
    assert "restore_unfinished" not in new.out("cluster health -o json", check=False)
    assert "it lacks the keys in 1 of" in new.run("cluster restore --accept-gaps").stderr
    assert 0 < len(set(new.values(values).items()) & set(values.items())) < len(values)

    repaired = old.json("cluster", "backup", "--full")
    new.run(f"cluster restore --backup {repaired['backup']}")
    assert new.values(values) == values

    old.run("stream create log --durable")
    old.run("pub log", stdin="a\n")
    old.run("cluster backup")
    next(old.store.glob("backups/**/*.batches")).unlink()
    old.run(old.run("cluster backup --verify", check=False).stderr.split("`")[1].removeprefix("felix"))
    old.run("cluster backup --verify")
    old.run("stream restore log --store nas --as copy")

    snapshot = max(old.store.glob("clusters/*/snapshots/*"))
    snapshot.write_text("{")
    assert "is damaged" in old.run("cluster backups").stderr
    kept = old.run("cluster backup --keep 2", check=False)
    assert "older ones were not deleted" in kept.stderr and len(list(snapshot.parent.iterdir())) == 4


def test_a_stream_that_cannot_be_read_keeps_its_earlier_copy(site):
    old = site("old")
    old.run("stream create here --durable")
    other = old.broker(f"--offload-stores={old.directory / 'stores.toml'}", name="broker-2")
    old.run("stream create away --durable")
    for name, node in [("here", "broker-1"), ("away", "broker-2")]:
        old.run(f"shard move {name} 0 --to {node}", check=False)
        until(f"{name} has moved", lambda name=name, node=node: name in old.out(f"shard ls --leader {node}"), 60)
        old.run(f"pub {name}", stdin="1\n")
    complete = old.json("cluster", "backup")
    other.stop()
    old.run("stream set away --retention-age 30d --yes")
    old.run("pub here", stdin="2\n")
    partial = old.run("cluster backup --keep 1 --retry-for 1s", check=False)
    assert partial.returncode == 1 and "stream main/default/away has only an earlier backup's data" in partial.stderr
    assert old.json("cluster", "backups")[0] == complete
    new = site("new")
    assert "away has only an earlier" in new.run("cluster restore").stderr
    assert (new.records("here"), new.records("away")) == (["1", "2"], ["1"])
    assert new.json("stream", "show", "away")["retention"]["max_age_seconds"] == 30 * 86_400


def test_schedules_take_turns_and_health_notices_when_they_stop(site):
    old = site("old")
    mistakes = {"--every 5": "add a unit", "--every 1s --store typo": "typo", "f --keep 1": "cannot be used with"}
    for flags, cause in mistakes.items():
        assert cause in old.run(f"cluster backup {flags}", check=False).stderr
    (old.directory / "app.key").write_text(old.out("key create app --permission tenant.manage:tenant:main"))
    for verb in ["backup", "backups", "restore"]:
        assert old.run(f"cluster {verb} --credential-file app.key", check=False).returncode == 4

    def codes():
        return [own["code"] for own in old.health()["findings"]]

    schedules = [old.spawn("cluster", "backup", "--every=2s") for _ in range(2)]
    until("three backups exist", lambda: len(old.json("cluster", "backups")) >= 3, 60)
    for schedule in schedules:
        schedule.kill()
    times = [own["created_at_millis"] for own in old.json("cluster", "backups")]
    assert all(later - earlier >= 1_000 for earlier, later in zip(times, times[1:], strict=False))
    until("health notices", lambda: codes() == ["backup_overdue"], 60)
    old.run("cluster backup --unschedule")
    until("health has recovered", lambda: codes() == [])


def test_a_restore_has_unfinished_jobs_and_the_commit_state_that_a_trim_kept_but_not_what_a_purge_removed(site):
    old = site("old")
    jobs.leave_unfinished(old, "jobs")
    old.run("stream create cm --shards 2")
    shard = old.json("commit", "cm", "acct", "opened", "--put=purged=1")["shard"]
    # With these records, most of the first backup's copy is still needed, so the second backup continues it.
    old.run(f"pub cm --shard {1 - shard}", stdin=("x" * 1_000 + "\n") * 20)
    old.run("cluster backup")
    old.run(f"stream purge cm --shard {shard} --yes")
    old.run("commit cm acct reopened --put kept=2")
    old.run(f"stream trim cm --shard {shard} --keep 0 --yes")
    old.run("cluster backup")
    new = site("new")
    new.run("cluster restore")
    assert new.out("state get cm acct kept") == "2"
    assert new.run("state get cm acct purged", check=False).returncode == 5
    assert len(new.records("cm")) == 20
    jobs.check_unfinished(new, "jobs")


def test_the_sample_of_format_1_is_restored(site, tmp_path):
    shutil.copytree(GOLDEN, tmp_path / "store")
    new = site("new")
    new.run("cluster restore")
    assert new.records("jobs") == list("12345") and new.out("cache get kv key") == "value"
    assert new.out("counter get kv sum") == "-5"
    assert [(row["shard"], row["offset"]) for row in new.json("group", "dead", "ls", "jobs", "workers")] == [(0, 1)]
    assert new.out("group poll jobs workers --ack --until-empty").split() == list("345")


def test_a_stream_restore_adds_newer_offloaded_records_only_when_asked(site):
    own = site("own")
    own.run("stream create log --durable --tier nas")
    own.run("pub log", stdin="a\nb\n")
    own.run("group poll log workers --ack --count 1 --max 1")
    own.run("stream backup log")
    own.run("pub log", stdin="c\n")

    def ends():
        return [backup["shards"][0]["end"] for backup in own.json("stream", "backups", "log") if backup["shards"]]

    until("the last record is uploaded", lambda: 3 in ends(), 60)
    assert "only --newest restores" in own.run("stream restore log --as old").stderr
    assert "and 1 newer offset(s)" in own.out("stream restore log --as new --newest")
    assert (own.records("old"), own.records("new")) == (["a", "b"], ["a", "b", "c"])
    lags = {row["stream"]: row["lag"] for row in own.json("group", "ls")}
    assert lags == {"log": 2, "old": 1, "new": 2}
    until("the listing has sizes", lambda: own.out("stream ls").split()[-1].endswith("B"))


def test_shards_that_were_added_after_the_backup_get_the_settings_of_its_groups(site):
    old = site("old")
    old.run("stream create log --durable --tier nas")
    old.run("group create log workers --ordered")
    old.run("pub log", stdin="a\n")
    old.run("cluster backup")
    old.run("stream set log --shards 2")
    old.run("pub log --shard 1", stdin="b\n")
    path = "/v1/tenants/main/namespaces/default/streams/log/backups/late?store=nas"
    outdated = {"shards": [{"start": 0, "end": 1, "bytes": 0}]}
    assert "gained shards" in old.http("PUT", path, outdated, old.admin_token())[1]["message"]

    def ends():
        return [[shard["end"] for shard in backup["shards"]] for backup in old.json("stream", "backups", "log")]

    until("both shards are uploaded", lambda: [1, 1] in ends(), 60)
    new = site("new")
    new.run("cluster restore")
    assert sorted(new.records("log")) == ["a", "b"]
    assert "settings differ" not in new.run("group describe log workers").stderr


def test_a_later_tenant_of_the_same_name_gives_its_predecessor_nothing(site):
    old = site("old")

    def create_tenant(key, streams):
        old.run("tenant create acme")
        secret = old.out("key create boss --tenant acme --permission tenant.manage:tenant:acme")
        (old.directory / key).write_text(secret)
        login = f"--tenant acme --credential-file {old.directory / key}"
        old.run(f"namespace create default {login}")
        for name in streams:
            old.run(f"stream create {name} --durable --tier nas {login}")
            publish, stats = f"pub {name} {login}", f"stream stats {name} {login} -o json"
            until("it is served", lambda publish=publish: old.works(publish, stdin=key))
            until("it is uploaded", lambda stats=stats: json.loads(old.out(stats))["total"].get("remote_bytes"), 60)
        return login

    first = create_tenant("first", ["both"])
    old.run("cluster backup")
    old.run("tenant rm acme --yes")
    create_tenant("second", ["both", "secret"])
    new = site("new")
    warnings = new.run("cluster restore").stderr
    assert "both: it was deleted and created again" in warnings and "secret: it is left out" in warnings
    assert [own["stream"] for own in new.json("stream", "ls", *first.split())] == ["both"]
    assert new.out(f"sub both --from earliest --until-end {first}") == "first"


def test_records_that_were_trimmed_after_the_backup_are_a_reported_gap(site):
    old = site("old")
    old.run("stream create log --durable --tier nas")
    old.run("pub log", stdin="0\n1\n")
    old.run("cluster backup")
    old.run("pub log", stdin="2\n")
    old.run("pub log", stdin="3\n4\n5\n")

    def histories():
        listed = old.json("stream", "backups", "log")
        return [(shard["start"], shard["end"]) for own in listed if "offload" in own["name"] for shard in own["shards"]]

    until("it is uploaded", lambda: histories() == [(0, 6)], 60)
    old.run("stream trim log --before 4 --yes")
    until("the history is trimmed", lambda: histories() == [(4, 6)], 60)
    new = site("new")
    assert "may lack offsets 2 up to 4" in new.run("cluster restore").stderr
    # 3 comes back if it shares a batch with 4.
    assert new.records("log") in (list("0145"), list("01345"))
