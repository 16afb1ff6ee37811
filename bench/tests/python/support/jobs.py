"""A queue with a job in every state, for checking its copies."""

JOBS = ["acked", "dead", "acked-2", "redriven", "acked-3", "nacked", "acked-4"]


def leave_unfinished(cluster, stream):
    def group(verb, *arguments):
        return cluster.run("group", *verb.split(), stream, "workers", *arguments).stdout

    cluster.run("stream", "create", stream, "--durable")
    # A bridged copy then has other offsets.
    cluster.run("pub", stream, stdin="purged\n" * 3)
    cluster.run("stream", "purge", stream, "--yes")
    group("create", "--ordered", "--block-on-dead-letter")
    cluster.run("pub", stream, "--key-column=1", stdin="".join(f"{job}\n" for job in JOBS))
    cluster.run("pub", stream, "--key=dead", stdin="blocked\n")
    cluster.run("pub", stream, "--delay=1d", stdin="delayed\ncancelled\n")
    claims = dict(line.split()[::-1] for line in group("poll", "--max=20").splitlines())
    offsets = {job: int(claim.split("/")[1]) for job, claim in claims.items()}
    group("ack", *[claims[job] for job in JOBS if job.startswith("acked")])
    group("nack", claims["nacked"], "--delay=1h")
    for offset in offsets["dead"], offsets["redriven"], offsets["acked-4"] + 3:
        group("dead add", f"0/{offset}")
    group("dead redrive", f"0/{offsets['redriven']}")
    cluster.run("pub", stream, stdin="new\n")


def check_unfinished(cluster, stream):
    def work():
        return cluster.run("group", "poll", stream, "workers", "--ack", "--count=2").stdout.split()

    assert work() == ["redriven", "new"]
    (shard,) = cluster.json("group", "describe", stream, "workers")
    assert (shard["dead_letters"], shard["delayed"], shard["blocked"]) == (2, 2, 1)
    cluster.run("group", "dead", "redrive", stream, "workers", "--all")
    assert work() == ["dead", "blocked"]
