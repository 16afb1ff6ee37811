"""`felix cluster backup` and `felix cluster restore`, between clusters of one machine that share a store."""

import contextlib
import json
import os
import random
import shutil

import pytest

from support import jobs
from support.cluster import Cluster
from support.processes import ROOT
from support.waiting import until

pytestmark = pytest.mark.slow
GOLDEN = ROOT / "shardcore/tests/golden/cluster"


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

    def spawn(self, *arguments, **options):
        uses_store = arguments[0] == "cluster" and arguments[1] != "health" and "--store" not in arguments
        return super().spawn(*arguments, *["--store=nas"] * uses_store, **options)

    def felix(self, line, **options):
        return self.run(*line.split(), **options)

    def out(self, line, **options):
        return self.felix(line, **options).stdout

    def replay(self, stream):
        return self.out(f"sub {stream} --from earliest --until-end").split()

    def chunks(self):
        return set(self.store.glob("clusters/*/chunks/*"))

    def fill_cache(self, count):
        """Values of 200 kB, and a counter for each."""
        self.felix("cache create blobs --shards 2")
        values = {f"key{at}": random.Random(at).randbytes(100_000).hex() for at in range(count)}
        for key, value in values.items():
            self.felix(f"cache put blobs {key}", stdin=value)
            self.felix(f"counter add blobs {key} 7")
        return values

    def values(self, keys):
        return {key: self.out(f"cache get blobs {key}", check=False).strip() for key in keys}


@pytest.fixture
def site(tmp_path):
    """Starts a cluster."""
    with contextlib.ExitStack() as running:
        yield lambda name: running.enter_context(Site(tmp_path / name))


def test_backups_share_what_is_unchanged_and_keep_deletes_only_what_no_backup_needs(site):
    old = site("old")
    values = old.fill_cache(30)
    old.felix("stream create log --durable")
    old.felix("pub log", stdin="a\nb\nc\nd\n")
    first, before = old.json("cluster", "backup"), old.chunks()
    values["key3"] = "changed"
    old.felix("cache put blobs key3 changed")
    old.felix("pub log", stdin="e\n")
    old.felix("stream trim log --keep 4 --yes")
    second = old.json("cluster", "backup")
    assert len(old.chunks() - before) <= 5 < len(before) - 3

    earlier = site("earlier")
    earlier.felix(f"cluster restore --backup {first['backup']}")
    assert earlier.replay("log") == list("abcd") and earlier.values(["key3"]) != {"key3": "changed"}
    # The trimmed record is still in the stream's backup, and must not come back.
    later = site("later")
    later.felix("cluster restore")
    assert later.replay("log") == list("bcde") and later.values(values) == values

    old.felix("stream trim log --keep 1 --yes")
    old.felix("stream backup log --name mine --store nas")
    third = old.json("cluster", "backup", "--keep=2")
    assert [own["backup"] for own in old.json("cluster", "backups")] == [second["backup"], third["backup"]]
    assert len(list(old.store.glob("backups/main/default/log/*/backup.json"))) == 3
    old.felix("cache rm blobs --yes")
    old.felix("cluster backup --keep 1")
    assert len(old.chunks()) == 1 and len(list(old.store.glob("backups/main/default/log/*/backup.json"))) == 2
    last = site("last")
    last.felix("cluster restore")
    assert last.replay("log") == ["e"]


def test_a_backup_names_the_in_memory_streams_that_it_leaves_out(site):
    old = site("old")
    old.felix("stream create ticks --memory")
    partial = old.felix("cluster backup", check=False)
    assert partial.returncode == 1 and "stream main/default/ticks is in memory" in partial.stderr
    old.felix("cluster backup --skip-memory")
    assert [bool(own["problems"]) for own in old.json("cluster", "backups")] == [True, False]


def test_no_other_user_can_read_what_a_cluster_stores(site):
    mask = os.umask(0)
    try:
        old = site("old")
        old.fill_cache(1)
        old.felix("stream create log --durable")
        old.felix("pub log", stdin="a\n")
        old.felix("cluster backup")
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
        old.felix(f"stream create {name} --durable --retention-bytes 1GB")
        old.felix(f"pub {name}", stdin="old\n")
    old.felix("tenant quota main --stored-bytes 10GB")
    old.felix("cluster backup")
    assert "its own backup" in old.felix("cluster restore", check=False).stderr

    new = site("new")
    new.felix("stream create b --durable")
    interrupted = new.spawn("cluster", "restore")
    until("the restore has begun", lambda: "key" in new.out("cache ls blobs", check=False) or interrupted.poll(), 60)
    interrupted.kill()
    new.felix("cache put blobs key0 newer")
    failed = new.felix("cluster restore", check=False)
    assert failed.returncode == 1 and "not restored: stream main/default/b: this cluster has its own" in failed.stderr
    assert "restore_unfinished" in new.out("cluster health -o json", check=False)
    new.felix("stream rm b --yes")
    new.felix("stream rm a --yes")
    report = new.json("cluster", "restore")
    assert "restore_unfinished" not in new.out("cluster health -o json", check=False)
    assert report["failures"] == [] and not any("no record" in own for own in report["warnings"])
    assert new.json("stream", "show", "a")["tier"]["retention"]["max_size_bytes"] == 10**9
    assert new.replay("a") == new.replay("b") == ["old"] and new.values(values) == values | {"key0": "newer"}
    assert {new.out(f"counter get blobs {key}") for key in values} == {"7\n"}
    assert "10000000000" in new.out("tenant quota main -o json")

    used = site("used")
    used.felix("cache create blobs --shards 2")
    used.felix("cache put blobs key1 live")
    used.felix("counter add blobs key1 100")
    assert "cache main/default/blobs: 2 key(s) already had other values" in used.felix("cluster restore").stderr


def begin_restore(site):
    """Returns two clusters, and the backup of the first whose restore into the second is unfinished."""
    old, new = site("old"), site("new")
    old.felix("stream create log --durable")
    old.felix("pub log", stdin="a\n")
    old.felix("tenant quota main --stored-bytes 10GB")
    backup = old.json("cluster", "backup")["backup"]
    new.felix("stream create log --durable")
    assert "has its own stream" in new.felix("cluster restore", check=False).stderr
    new.felix("stream rm log --yes")
    return old, new, backup


def test_keep_spares_a_backup_until_its_restore_ends_or_is_abandoned(site):
    old, new, held = begin_restore(site)
    old.felix("stream rm log --yes")
    assert f"keeping backup {held}" in old.felix("cluster backup --keep 1").stderr
    (hold,) = old.store.glob("clusters/*/holds/*")
    assert json.loads(hold.read_text()).keys() == {"backup", "until_seconds"}
    path = f"/v1/stores/nas/clusters/{hold.parents[1].name}/holds/someone-else"
    assert new.http("DELETE", path, token=new.admin_token())[0] == 409
    new.felix("cluster restore")
    assert new.replay("log") == ["a"] and not hold.exists()
    hold.parent.mkdir(exist_ok=True)
    hold.write_text(json.dumps({"backup": held, "until_seconds": 1}))
    newest = old.json("cluster", "backup", "--keep=1")
    assert old.json("cluster", "backups") == [newest]


def test_a_restore_whose_backup_is_gone_takes_no_other_and_can_be_ended(site):
    old, new, _ = begin_restore(site)
    (snapshot,) = old.store.glob("clusters/*/snapshots/*")
    old.felix("cluster backup")
    aside = snapshot.rename(old.directory / "snapshot")
    assert "--finish" in new.felix("cluster restore", check=False).stderr
    assert new.felix("cluster restore --finish --backup 7", check=False).returncode != 0
    assert "restore_unfinished" in new.out("cluster health -o json", check=False)
    ended = new.felix("cluster restore --finish", check=False)
    assert ended.returncode == 1 and "quotas are not applied" in ended.stderr
    assert "restore_unfinished" not in new.out("cluster health -o json", check=False)
    aside.rename(snapshot)
    new.felix("cluster restore")
    assert new.replay("log") == ["a"] and "10000000000" in new.out("tenant quota main -o json")


def test_a_backup_whose_deletion_is_interrupted_is_not_listed(site):
    old = site("old")
    for name in "ab":
        old.felix(f"stream create {name} --durable")
        old.felix(f"pub {name}", stdin="1\n")
    expired = old.json("cluster", "backup")
    for name in "ab":
        old.felix(f"stream rm {name} --yes")
    (obstacle,) = old.store.glob("backups/main/default/b/*/backup.json")
    obstacle.unlink()
    obstacle.mkdir()
    assert "older ones were not deleted" in old.felix("cluster backup --keep 1 --retry-for 1s", check=False).stderr
    obstacle.rmdir()
    assert not list(old.store.glob("backups/**/backup.json")) and expired not in old.json("cluster", "backups")
    old.felix("cluster backup --keep 1")
    assert not [*old.store.glob("backups/**/*.batches"), *old.store.glob("clusters/*/expired/*")]


def test_damage_is_reported_and_a_full_backup_repairs_it(site):
    old = site("old")
    values = old.fill_cache(10)
    old.felix("cluster backup")
    largest = max(old.chunks(), key=lambda path: path.stat().st_size)
    largest.write_bytes(largest.read_bytes()[:-1])
    assert "cache main/default/blobs: it is damaged" in old.felix("cluster backup --verify", check=False).stderr
    new = site("new")
    refused = new.felix("cluster restore", check=False)
    assert refused.returncode == 1 and "wrong checksum" in refused.stderr and "--accept-gaps" in refused.stderr
    assert "--finish" in refused.stderr and new.felix("cluster restore --finish", check=False).returncode == 1
    assert "restore_unfinished" not in new.out("cluster health -o json", check=False)
    assert "it lacks the keys in 1 of" in new.felix("cluster restore --accept-gaps").stderr
    assert 0 < len(set(new.values(values).items()) & set(values.items())) < len(values)

    repaired = old.json("cluster", "backup", "--full")
    new.felix(f"cluster restore --backup {repaired['backup']}")
    assert new.values(values) == values

    old.felix("stream create log --durable")
    old.felix("pub log", stdin="a\n")
    old.felix("cluster backup")
    next(old.store.glob("backups/**/*.batches")).unlink()
    old.felix(old.felix("cluster backup --verify", check=False).stderr.split("`")[1].removeprefix("felix"))
    old.felix("cluster backup --verify")
    old.felix("stream restore log --store nas --as copy")

    snapshot = max(old.store.glob("clusters/*/snapshots/*"))
    snapshot.write_text("{")
    assert "is damaged" in old.felix("cluster backups").stderr
    kept = old.felix("cluster backup --keep 2", check=False)
    assert "older ones were not deleted" in kept.stderr and len(list(snapshot.parent.iterdir())) == 4


def test_a_stream_that_cannot_be_read_keeps_its_earlier_copy(site):
    old = site("old")
    old.felix("stream create here --durable")
    other = old.broker(f"--offload-stores={old.directory / 'stores.toml'}", name="broker-2")
    old.felix("stream create away --durable")
    for name, node in [("here", "broker-1"), ("away", "broker-2")]:
        old.felix(f"shard move {name} 0 --to {node}", check=False)
        until(f"{name} has moved", lambda name=name, node=node: name in old.out(f"shard ls --leader {node}"), 60)
        old.felix(f"pub {name}", stdin="1\n")
    complete = old.json("cluster", "backup")
    other.stop()
    old.felix("stream set away --retention-age 30d --yes")
    old.felix("pub here", stdin="2\n")
    partial = old.felix("cluster backup --keep 1 --retry-for 1s", check=False)
    assert partial.returncode == 1 and "stream main/default/away has only an earlier backup's data" in partial.stderr
    assert old.json("cluster", "backups")[0] == complete
    new = site("new")
    assert "away has only an earlier" in new.felix("cluster restore").stderr
    assert (new.replay("here"), new.replay("away")) == (["1", "2"], ["1"])
    assert new.json("stream", "show", "away")["retention"]["max_age_seconds"] == 30 * 86_400


def test_schedules_take_turns_and_health_notices_when_they_stop(site):
    old = site("old")
    mistakes = {"--every 5": "add a unit", "--every 1s --store typo": "typo", "f --keep 1": "cannot be used with"}
    for flags, cause in mistakes.items():
        assert cause in old.felix(f"cluster backup {flags}", check=False).stderr
    (old.directory / "app.key").write_text(old.out("key create app --permission tenant.manage:tenant:main"))
    for verb in ["backup", "backups", "restore"]:
        assert old.felix(f"cluster {verb} --credential-file app.key", check=False).returncode == 4

    def codes():
        return [own["code"] for own in json.loads(old.out("cluster health -o json", check=False))["findings"]]

    schedules = [old.spawn("cluster", "backup", "--every=2s") for _ in range(2)]
    until("three backups exist", lambda: len(old.json("cluster", "backups")) >= 3, 60)
    for schedule in schedules:
        schedule.kill()
    times = [own["created_at_millis"] for own in old.json("cluster", "backups")]
    assert all(later - earlier >= 1_000 for earlier, later in zip(times, times[1:], strict=False))
    until("health notices", lambda: codes() == ["backup_overdue"], 60)
    old.felix("cluster backup --unschedule")
    until("health has recovered", lambda: codes() == [])


def test_a_restore_has_the_commit_state_that_a_trim_kept_but_not_what_a_purge_removed(site):
    old = site("old")
    old.felix("stream create cm --shards 2")
    shard = old.json("commit", "cm", "acct", "opened", "--put=purged=1")["shard"]
    # With these records, most of the first backup's copy is still needed, so the second backup continues it.
    old.felix(f"pub cm --shard {1 - shard}", stdin=("x" * 1_000 + "\n") * 20)
    old.felix("cluster backup")
    old.felix(f"stream purge cm --shard {shard} --yes")
    old.felix("commit cm acct reopened --put kept=2")
    old.felix(f"stream trim cm --shard {shard} --keep 0 --yes")
    old.felix("cluster backup")
    new = site("new")
    new.felix("cluster restore")
    assert new.out("state get cm acct kept").strip() == "2"
    assert new.felix("state get cm acct purged", check=False).returncode == 5
    assert len(new.replay("cm")) == 20


def test_every_unfinished_job_is_restored(site):
    old = site("old")
    jobs.leave_unfinished(old, "jobs")
    old.felix("cluster backup")
    new = site("new")
    new.felix("cluster restore")
    jobs.check_unfinished(new, "jobs")


def test_the_sample_of_format_1_is_restored(site, tmp_path):
    shutil.copytree(GOLDEN, tmp_path / "store")
    new = site("new")
    new.felix("cluster restore")
    assert new.replay("jobs") == list("12345") and new.out("cache get kv key") == "value"
    assert new.out("counter get kv sum") == "-5\n"
    assert [(row["shard"], row["offset"]) for row in new.json("group", "dead", "ls", "jobs", "workers")] == [(0, 1)]
    assert new.out("group poll jobs workers --ack --until-empty").split() == list("345")


def test_a_stream_restore_adds_newer_offloaded_records_only_when_asked(site):
    own = site("own")
    own.felix("stream create log --durable --tier nas")
    own.felix("pub log", stdin="a\nb\n")
    own.felix("group poll log workers --ack --count 1 --max 1")
    own.felix("stream backup log")
    own.felix("pub log", stdin="c\n")

    def ends():
        return [backup["shards"][0]["end"] for backup in own.json("stream", "backups", "log") if backup["shards"]]

    until("the last record is uploaded", lambda: 3 in ends(), 60)
    assert "only --newest restores" in own.felix("stream restore log --as old").stderr
    assert "and 1 newer offset(s)" in own.out("stream restore log --as new --newest")
    assert (own.replay("old"), own.replay("new")) == (["a", "b"], ["a", "b", "c"])
    lags = {row["stream"]: row["lag"] for row in own.json("group", "ls")}
    assert lags == {"log": 2, "old": 1, "new": 2}
    until("the listing has sizes", lambda: own.out("stream ls").split()[-1].endswith("B"))


def test_shards_that_were_added_after_the_backup_get_the_settings_of_its_groups(site):
    old = site("old")
    old.felix("stream create log --durable --tier nas")
    old.felix("group create log workers --ordered")
    old.felix("pub log", stdin="a\n")
    old.felix("cluster backup")
    old.felix("stream set log --shards 2")
    old.felix("pub log --shard 1", stdin="b\n")
    path = "/v1/tenants/main/namespaces/default/streams/log/backups/late?store=nas"
    outdated = {"shards": [{"start": 0, "end": 1, "bytes": 0}]}
    assert "gained shards" in old.http("PUT", path, outdated, old.admin_token())[1]["message"]

    def ends():
        return [[shard["end"] for shard in backup["shards"]] for backup in old.json("stream", "backups", "log")]

    until("both shards are uploaded", lambda: [1, 1] in ends(), 60)
    new = site("new")
    new.felix("cluster restore")
    assert sorted(new.replay("log")) == ["a", "b"]
    assert "settings differ" not in new.felix("group describe log workers").stderr


def test_a_later_tenant_of_the_same_name_gives_its_predecessor_nothing(site):
    old = site("old")

    def create_tenant(key, streams):
        old.felix("tenant create acme")
        secret = old.out("key create boss --tenant acme --permission tenant.manage:tenant:acme")
        (old.directory / key).write_text(secret)
        login = f"--tenant acme --credential-file {old.directory / key}"
        old.felix(f"namespace create default {login}")
        for name in streams:
            old.felix(f"stream create {name} --durable --tier nas {login}")
            publish, stats = f"pub {name} {login}", f"stream stats {name} {login} -o json"
            until("it is served", lambda publish=publish: old.felix(publish, stdin=key, check=False).returncode == 0)
            until("it is uploaded", lambda stats=stats: json.loads(old.out(stats))["total"].get("remote_bytes"), 60)
        return login

    first = create_tenant("first", ["both"])
    old.felix("cluster backup")
    old.felix("tenant rm acme --yes")
    create_tenant("second", ["both", "secret"])
    new = site("new")
    warnings = new.felix("cluster restore").stderr
    assert "both: it was deleted and created again" in warnings and "secret: it is left out" in warnings
    assert [own["stream"] for own in new.json("stream", "ls", *first.split())] == ["both"]
    assert new.out(f"sub both --from earliest --until-end {first}") == "first\n"


def test_records_that_were_trimmed_after_the_backup_are_a_reported_gap(site):
    old = site("old")
    old.felix("stream create log --durable --tier nas")
    old.felix("pub log", stdin="0\n1\n")
    old.felix("cluster backup")
    old.felix("pub log", stdin="2\n")
    old.felix("pub log", stdin="3\n4\n5\n")

    def histories():
        listed = old.json("stream", "backups", "log")
        return [(shard["start"], shard["end"]) for own in listed if "offload" in own["name"] for shard in own["shards"]]

    until("it is uploaded", lambda: histories() == [(0, 6)], 60)
    old.felix("stream trim log --before 4 --yes")
    until("the history is trimmed", lambda: histories() == [(4, 6)], 60)
    new = site("new")
    assert "may lack offsets 2 up to 4" in new.felix("cluster restore").stderr
    # 3 comes back if it shares a batch with 4.
    assert new.replay("log") in (list("0145"), list("01345"))
