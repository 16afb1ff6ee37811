"""One table of queue scenarios. Each runs against every client whose protocol allows it."""

import itertools
import subprocess
import time

import pytest

from support.cluster import Cluster
from support.gateways import WAIT_S, Gateway
from support.processes import end, program, start
from support.queue_clients import GROUP, CliClient, HttpClient, PythonClient, Refused, SdkClient
from support.waiting import until

CLIENTS = {"sdk": SdkClient, "cli": CliClient, "http": HttpClient, "python": PythonClient}
HOUR_MS = 3_600_000
REASON = "-the <b>database</b> is down\n\x1b[2J é"
SCENARIOS = {}
_NAMES = (f"q{number}" for number in itertools.count())


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with Cluster(tmp_path_factory.mktemp("queues"), brokers=2, cores="0,1") as cluster:
        cluster.gateways = [Gateway(cluster), Gateway(cluster)]
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
        sdk = start([program("examples/queue_client")], cluster.directory / "sdk.log", env=cluster.env, **pipes)
        cluster.links = {"sdk": sdk, "cli": cluster, "http": cluster.gateways, "python": cluster.connect()}
        try:
            yield cluster
        finally:
            end(sdk)


class Queue:
    """A new stream and group, and the client under test. Claims last until `expire`, so no scenario races a timer."""

    def __init__(self, cluster, client, *flags):
        self.cluster, self.stream = cluster, next(_NAMES)
        self.client = CLIENTS[client](cluster.links[client], self.stream)
        self.operator = SdkClient(cluster.links["sdk"], self.stream)
        cluster.run("stream", "create", self.stream, "--durable", "--replication-factor=1")
        cluster.run("group", "create", self.stream, GROUP, "--visibility=1h", *flags)

    def publish(self, *payloads, **fields):
        """Returns the offsets."""
        body = {"records": [{"payload": payload} | fields for payload in payloads]}
        results = self.cluster.gateways[0].ok(f"POST streams/{self.stream}/records", body)["results"]
        return [result["offset"] for result in results]

    def claim(self, most):
        return until("a job is delivered", lambda: self.client.poll(most, 0), WAIT_S)

    def take(self, payload, attempt=1):
        (job,) = self.claim(1)
        assert (job.payload, job.attempt) == (payload, attempt)
        return job

    def is_empty(self):
        return self.client.poll(10, 0) == []

    def expire(self, *jobs):
        """Ends the claims as if their worker had died."""
        for job in jobs:
            self.operator.call("expire", offset=job.offset, attempt=job.attempt)
        until("the claims have expired", lambda: self.operator.counts()["in_flight"] == 0)

    def dead_offsets(self):
        return [letter["offset"] for letter in self.client.dead_letters()]


def refusal(call, *arguments, **fields):
    with pytest.raises(Refused) as refused:
        call(*arguments, **fields)
    return refused.value.args[0]


def scenario(*flags, needs=None):
    """Adds a row to the table. The flags are the group's settings."""

    def add(run):
        SCENARIOS[run.__name__] = run, flags, needs

    return add


@scenario("--ordered", needs="fenced acks")
def a_late_ack_does_not_break_the_order_of_a_key(queue, client):
    queue.publish("created", "paid", key="order-7")
    queue.expire(late := queue.take("created"))
    current = queue.take("created", attempt=2)
    for verb in "ack", "release", "reject":
        assert refusal(client.settle, verb, late) == "stale_claim", verb
    assert refusal(client.settle, "extend", late, visibility_ms=1) == "stale_claim"
    assert queue.is_empty()
    for _ in range(2):
        client.settle("ack", current)
    queue.take("paid")


@scenario()
def a_late_nack_does_not_end_another_claim(queue, client):
    queue.publish("job")
    queue.expire(late := queue.take("job"))
    current = queue.take("job", attempt=2)
    assert refusal(client.settle, "nack", late) == "stale_claim"
    client.settle("ack", current)


@scenario(needs="release")
def a_release_uses_no_attempt_and_ends_the_claim(queue, client):
    queue.publish("job")
    client.settle("release", released := queue.take("job"))
    current = queue.take("job", attempt=1)
    assert refusal(client.settle, "ack", released) == "stale_claim"
    client.settle("ack", current)


@scenario("--max-attempts=3")
def a_crashing_job_is_the_only_dead_letter(queue, client):
    waiting = [f"job {number}" for number in range(4)]
    crash, *_ = queue.publish("crash", *waiting)
    while waiting or not queue.dead_offsets():
        jobs = queue.claim(10)
        while jobs and jobs[0].payload != "crash":
            waiting.remove(jobs[0].payload)
            client.settle("ack", jobs.pop(0))
        queue.expire(*jobs)
        assert [letter["offset"] for letter in queue.operator.dead_letters()] in ([], [crash])
    assert queue.dead_offsets() == [crash] and queue.is_empty()


@scenario()
def a_claim_survives_a_planned_move(queue, client):
    queue.publish("before")
    job = queue.take("before")
    (other,) = queue.cluster.followers(queue.stream)
    queue.cluster.move_leader(queue.stream, other)
    queue.publish("after")
    assert [job.payload for job in queue.claim(10)] == ["after"]
    if "extend" not in client.lacks:
        client.settle("extend", job, visibility_ms=HOUR_MS)
    client.settle("ack", job)
    assert queue.operator.counts()["in_flight"] == 1


@scenario(needs="default backoff")
def a_nack_backs_off_unless_it_names_a_delay(queue, client):
    queue.publish("job")
    job, began = queue.take("job"), time.monotonic()
    client.settle("nack", job)
    job = queue.take("job", attempt=2)
    assert time.monotonic() - began >= 1
    client.settle("nack", job, delay_ms=0)
    assert queue.operator.counts()["delayed"] == 0
    client.settle("nack", queue.take("job", attempt=3), delay_ms=HOUR_MS)
    assert queue.operator.counts()["delayed"] == 1


@scenario("--backoff=1h")
def a_nack_follows_the_backoff_of_the_group(queue, client):
    queue.publish("job")
    client.settle("nack", queue.take("job"))
    assert queue.is_empty() and queue.operator.counts()["delayed"] == 1


@scenario("--max-attempts=2", needs="reasons")
def a_dead_letter_shows_why_and_when_it_failed(queue, client):
    began_ms = int(time.time() * 1000)
    queue.publish("nacked", "rejected", "crashed")
    client.settle("nack", queue.take("nacked"), reason="first", delay_ms=0)
    client.settle("nack", queue.take("nacked", attempt=2), reason=REASON)
    client.settle("reject", queue.take("rejected"), reason="é" * 1000)
    for attempt in 1, 2:
        queue.expire(queue.take("crashed", attempt))
    letters = client.dead_letters()
    expected = [(REASON, 2), ("é" * 256, 1), ("the claim expired", 2)]
    assert [(letter["reason"], letter["attempts"]) for letter in letters] == expected
    # The broker's clock is coarse.
    assert all(began_ms - 1000 <= letter["failed_at_ms"] <= time.time() * 1000 + 1000 for letter in letters)


@scenario("--max-attempts=1")
def a_dead_letter_is_redriven_or_discarded(queue, client):
    redriven, discarded = queue.publish("redriven", "discarded")
    for payload in "redriven", "discarded":
        client.settle("nack", queue.take(payload))
    assert queue.dead_offsets() == [redriven, discarded]
    client.resolve("discard", discarded)
    client.resolve("redrive", redriven)
    assert refusal(client.resolve, "redrive", discarded) == "not_found"
    client.settle("ack", queue.take("redriven", attempt=1))
    assert queue.dead_offsets() == [] and queue.is_empty()


@scenario("--ordered", needs="cancel")
def a_cancelled_job_never_runs_and_frees_its_key(queue, client):
    (delayed,) = queue.publish("remind", key="order-7", delay_ms=HOUR_MS)
    (following,) = queue.publish("paid", key="order-7")
    assert [client.cancel(delayed), client.cancel(delayed)] == ["cancelled", "finished"]
    job = queue.take("paid")
    assert client.cancel(following) == "claimed"
    client.settle("ack", job)
    counts = queue.operator.counts()
    assert (counts["ready"], counts["delayed"], queue.dead_offsets()) == (0, 0, [])


def fill(queue):
    """Leaves records in every state, and returns their counts. The group must be ordered."""
    queue.publish("running", "blocked", "blocked", key="order-7")
    queue.publish(*["delayed"] * 3, delay_ms=HOUR_MS)
    queue.take("running")
    assert queue.is_empty()
    queue.publish(*["ready"] * 4)
    return {"in_flight": 1, "blocked": 2, "delayed": 3, "ready": 4}


@scenario("--ordered", needs="counts")
def ready_delayed_and_blocked_records_are_counted_separately(queue, client):
    began, expected = time.monotonic(), fill(queue)
    until("the counts are reported", lambda: client.counts().items() >= expected.items())
    age_ms = until("the age is known", lambda: client.counts()["oldest_ready_age_ms"])
    assert age_ms <= (time.monotonic() - began + 1) * 1000


def cases():
    for name, (_, _, needs) in SCENARIOS.items():
        yield from ((name, client) for client, kind in CLIENTS.items() if needs not in kind.lacks)


@pytest.mark.slow
@pytest.mark.parametrize(("name", "client"), list(cases()))
def test_scenario(cluster, name, client):
    run, flags, _ = SCENARIOS[name]
    queue = Queue(cluster, client, *flags)
    run(queue, queue.client)


@pytest.mark.slow
def test_metrics_and_tables_separate_the_counts_and_escape_reasons(cluster):
    queue = Queue(cluster, "sdk", "--ordered")
    queue.publish("dead")
    queue.client.settle("reject", queue.take("dead"), reason=REASON)
    fill(queue)

    def metric(name):
        labels = f'tenant="main",namespace="default",stream="{queue.stream}"'
        return cluster.metric(f"felix_group_{name}{{{labels}", [cluster.plane])

    until("the metrics are current", lambda: [metric(name) for name in ["ready", "delayed", "blocked"]] == [4, 3, 2])
    until("the age rises", lambda: metric("oldest_ready_age_seconds") >= 1)
    assert metric("lag") == 10
    *counts, age, delayed, blocked = cluster.out("group", "ls", queue.stream).splitlines()[1].split()
    assert (counts[-1], age[-1], delayed, blocked) == ("4", "s", "3", "2")
    _, row = cluster.out("group", "dead", "ls", queue.stream, GROUP).splitlines()
    assert "<b>database</b>" in row and "\x1b" not in row
