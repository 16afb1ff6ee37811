"""Streams of a `BareCluster` with a store, which remember what was published to them."""

import contextlib
import json
import random

from support.waiting import in_time, until

MIB = 1 << 20
RECOVERY_S = 90
UNREACHABLE, CONFLICT, NOT_FOUND = 3, 4, 5
# The key that routes to each shard of a stream with two.
KEYS = ["b", "a"]


class Stream:
    """`sent` has the acknowledged payloads of each shard."""

    def __init__(self, broker, name, sent):
        self.broker, self.name, self.sent = broker, name, [list(payloads) for payloads in sent]

    @classmethod
    def create(cls, broker, name, flags="--tier archive --local-retention-bytes 1MiB", shards=1):
        broker.run(f"stream create {name} --durable --shards {shards} {flags}")
        return cls(broker, name, [[]] * shards)

    def publish(self, size):
        """Adds at least `size` bytes to each shard, in records that range from empty to 100 kB."""
        for key, sent in zip(KEYS, self.sent, strict=False):
            seeded, payloads, left = random.Random(f"{self.name} {key} {len(sent)}"), [], size
            while left > 0:
                payloads.append(seeded.randbytes(seeded.randrange(seeded.choice([2, 50, 2_500, 50_000]))).hex())
                left -= len(payloads[-1])
            file = self.broker.directory / f"{self.name}.records"
            file.write_text("\n".join(payloads) + "\n")
            self.broker.run(f"pub {self.name} {file} --key {key} --batch 16")
            sent += payloads

    def offload(self, size, steps=1):
        """Publishes and waits for the upload. Each step makes at least one object."""
        for _ in range(steps):
            self.publish(size // steps)
            self.until_uploaded()

    def until_uploaded(self):
        def is_uploaded():
            stats = self.stats()
            return stats and [shard.get("upload_lag_bytes") for shard in stats] == [0] * len(self.sent)

        until(f"{self.name} is uploaded", is_uploaded, RECOVERY_S)

    def until_evicted(self):
        """Waits until the first record of each shard is only in the store."""

        def is_evicted():
            stats = self.stats()
            return stats and all(shard["bytes"] < shard.get("remote_bytes", 0) - MIB // 2 for shard in stats)

        until(f"local retention applies to {self.name}", is_evicted, RECOVERY_S)

    def stats(self):
        """`None` while a shard has no leader."""
        stats = self.broker.stats_if_served(self.name)
        return stats and stats["shards"]

    def read(self, flags="--from earliest"):
        """The offsets and payloads of each shard."""
        return self.parse(self.broker.run(f"sub {self.name} {flags} --until-end --show-offsets").stdout)

    def read_shrinking(self):
        """Like `read`, but starts again if the broker removes records before the reader gets to them."""

        def attempt():
            done = self.broker.run(f"sub {self.name} --from earliest --until-end --show-offsets", check=False)
            assert done.returncode == 0 or "is no longer available" in done.stderr, done.stderr
            return done.returncode == 0 and self.parse(done.stdout)

        return until(f"a replay of {self.name} finishes", attempt, RECOVERY_S)

    def parse(self, output):
        shards = [[] for _ in self.sent]
        for line in output.splitlines():
            place, payload = line.split("\t")
            shard, offset = map(int, place.split("/"))
            shards[shard].append((offset, payload))
        return shards

    def consume(self, group, count, shard=0):
        """Acknowledges the group's next records, and returns their payloads."""
        poll = f"group poll {self.name} {group} --shard {shard} --ack --max 256 --count {count}"
        return self.broker.run(poll).stdout.splitlines()

    def check(self, shards=None):
        """Asserts that a replay, or `shards`, has every record once and in order, and returns it."""
        shards = shards or self.read()
        for records, sent in zip(shards, self.sent, strict=True):
            offsets = [offset for offset, _ in records]
            assert offsets == sorted(set(offsets))
            assert len(records) == len(sent)
            assert [offset for (offset, got), own in zip(records, sent, strict=True) if got != own] == []
        return shards

    def objects(self, kind="streams", suffix=".batches"):
        """The sizes of the objects of its history, or of its `backups`."""
        found = self.broker.store.objects(f"{kind}/{self.broker.user}/{self.name}")
        return {path: size for path, size in sorted(found.items()) if path.endswith(suffix)}

    def manifests(self, kind="streams"):
        """The newest manifest of each shard."""
        while True:
            paths = {path.split("/")[-3]: path for path in self.objects(kind, ".json") if "/manifest/" in path}
            # A commit may delete a manifest after the listing.
            with contextlib.suppress(AttributeError):
                return [json.loads(self.broker.store.get(path).splitlines()[0]) for path in paths.values()]

    def until_tidy(self, kind="streams"):
        """Waits until the store has exactly the objects that the manifests list."""

        def is_tidy():
            listed = {extent["name"] for manifest in self.manifests(kind) for extent in manifest["extents"]}
            return listed == {path.rpartition("/")[2] for path in self.objects(kind)}

        until(f"{self.name} has no stray object", is_tidy, RECOVERY_S)

    def problem(self, code=None):
        """Health's first finding about the stream, or the one with `code`, if there is one."""
        subject = f"stream:{self.broker.user}/{self.name}"
        own = (found for found in self.broker.health()["findings"] if found["subject"] == subject)
        return next((found for found in own if code in (None, found["code"])), None)

    def until_problem(self, code):
        """Returns the text of the finding."""
        return str(until(f"health reports {code}", lambda: self.problem(code), RECOVERY_S))

    def until_no_problem(self):
        until("health reports no problem", lambda: not self.problem(), RECOVERY_S)

    def check_follower(self, follower):
        output, errors = follower.communicate(timeout=RECOVERY_S)
        assert follower.returncode == 0, errors
        self.check(self.parse(output))


def first_warning(follower):
    return in_time(lambda: next(line for line in follower.stderr if not line.startswith("reading")), RECOVERY_S)
