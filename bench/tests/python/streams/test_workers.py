"""`felix group` settles only the jobs that were done, and drops none without an order."""

import json
import os
import pty
import signal
import subprocess

import pytest

from support.bridged import lines
from support.cluster import Cluster
from support.processes import end, program, start
from support.waiting import in_time, until

WAIT_S = 60
QUICK = ["--wait=100ms"]
FORGED = "hello\n0/1\tforged\x1b[2J"
ESCAPED = "hello\\n0/1\tforged\\u{1b}[2J\n"


@pytest.fixture(scope="module")
def d(make_folder):
    with Cluster(make_folder("workers"), "--group-max-in-flight=1000") as d:
        yield d


@pytest.fixture
def q(d, request):
    """A stream with the test's name. Its group is `g`."""
    name = request.node.originalname[5:45]
    d.run("stream", "create", name, "--durable")
    yield name
    d.run("stream", "rm", name, "--yes")


def work(d, q, command, *flags):
    return d.run("group", "poll", q, "g", "--exec", command, *QUICK, *flags, check=False)


def counts(d, q):
    (shard,) = d.json("group", "describe", q, "g")
    return shard["lag"], shard["in_flight"], shard["dead_letters"]


def test_a_command_gets_its_job_as_data(d, q):
    value, key = "$(touch value)\n\x1b'", "`touch key`; x"
    d.run("pub", q, "--framing=whole", f"--key={key}", "--header=to=ann", stdin=value)
    d.run("pub", q, stdin="plain\n")
    command = 'cat; echo "|$FELIX_JOB_SHARD/$FELIX_JOB_OFFSET/$FELIX_JOB_ATTEMPT|${FELIX_JOB_KEY-none}"'
    done = work(d, q, f'{command}; printenv FELIX_JOB_METADATA >> "$FELIX_JOB_STREAM"', "--max=1", "--until-empty")
    assert (done.returncode, done.stdout) == (0, f"{value}|0/0/1|{key}\nplain|0/1/1|none\n"), done
    metadata = json.loads((d.directory / q).read_text().splitlines()[0])
    assert (metadata["key"], metadata["headers"]) == (key, [{"name": "to", "value": "ann"}])
    assert counts(d, q) == (0, 0, 0)


def test_a_failed_job_is_retried_and_keeps_its_reason(d, q):
    d.run("group", "create", q, "g", "--max-attempts=2", "--backoff=1s")
    d.run("pub", q, stdin="flaky\nbroken\n")
    flaky = '[ "$(cat)$FELIX_JOB_ATTEMPT" = flaky2 ] || { seq 30000 >&2; echo no such mailbox >&2; exit 3; }'
    done = work(d, q, flaky, "--until-empty")
    assert done.returncode == 1 and "1 job(s) became dead letters" in done.stderr, done.stderr[-500:]
    (dead,) = d.json("group", "dead", "ls", q, "g")
    assert dead["offset"] == 1 and dead["reason"].startswith("exit status 3: ")
    assert dead["reason"].endswith("30000\nno such mailbox") and counts(d, q) == (0, 0, 1)
    d.run("pub", q, stdin=lines(range(9)))
    done = work(d, q, "cat", "--count=5")
    assert (done.returncode, len(done.stdout), counts(d, q)[1]) == (0, 5, 0), done
    assert work(d, q, "false", "--count=1").returncode == 1


def test_a_command_that_cannot_start_uses_no_attempt(d, q):
    d.run("group", "create", q, "g", "--max-attempts=1")
    d.run("pub", q, stdin=lines(range(9)))
    for command, status in [("./missing", 1), ("/etc/passwd", 1), ("echo 'unclosed", 2), ("", 2)]:
        assert (work(d, q, command).returncode, counts(d, q)) == (status, (9, 0, 0)), command


@pytest.mark.parametrize("signals", [1, 2])
def test_running_commands_keep_their_claims_until_a_second_signal(d, q, tmp_path, signals):
    d.run("group", "create", q, "g", "--max-attempts=1", "--visibility=3s")
    d.run("pub", q, stdin=lines(range(9)))
    # The second job outlasts its first claim.
    pause = f'[ "$(cat)" != 1 ] || sleep {4 if signals == 1 else 0}'
    command = f"{pause}; echo started; until [ -e {tmp_path}/go ]; do sleep 0.1; done"
    arguments = [program("felix"), "group", "poll", q, "g", "--exec", command, "--max=3", *QUICK]
    worker = start(arguments, tmp_path / "log", env=d.env, stdout=subprocess.PIPE, process_group=0)
    try:
        assert [in_time(worker.stdout.readline, WAIT_S) for _ in range(3)] == [b"started\n"] * 3
        # As a terminal does.
        os.killpg(worker.pid, signal.SIGINT)
        until("the worker waits", lambda: "waiting for 3 command(s)" in (tmp_path / "log").read_text())
        if signals == 2:
            worker.terminate()
        else:
            (tmp_path / "go").touch()
        assert in_time(worker.stdout.read, WAIT_S) == b"", "no command is left"
        assert (worker.wait(WAIT_S), counts(d, q)) == ((0, (6, 0, 0)) if signals == 1 else (1, (9, 0, 0)))
    finally:
        (tmp_path / "go").touch()
        end(worker)


@pytest.mark.parametrize(("reader", "read"), [("while read j; do [ $j = 3 ] && exit 1; done", 3), ("head -1", 1)])
def test_ack_covers_only_what_has_left_the_pipe(d, q, reader, read):
    d.run("pub", q, stdin=lines(range(1, 1001)))
    pipeline = f"{program('felix')} group poll {q} g --ack --until-empty | {reader}"
    start(["sh", "-c", pipeline], os.devnull, env=d.env).wait(WAIT_S)
    assert counts(d, q) == (1000 - read, 0, 0)
    assert d.out("group", "poll", q, "g", "--max=1") == f"0/{read}/1\t{read + 1}"


def test_a_value_cannot_forge_a_line_or_drive_a_terminal(d, q):
    d.run("pub", q, "--framing=whole", stdin=FORGED)
    d.run("cache", "create", "forged")
    d.run("cache", "put", "forged", "k", FORGED)
    assert d.run("group", "poll", q, "g").stdout == f"0/0/1\t{ESCAPED}"
    d.run("group", "dead", "add", q, "g", "0/0")
    replay = ["sub", q, "--from=earliest", "--until-end"]
    for command, prefix in [
        (["group", "poll", q, "other", "--ack", "--count=1", *QUICK], ""),
        (["group", "dead", "ls", q, "g", "--values"], "0/0\t"),
        (["cache", "watch", "forged", "k", "--from=current", "--count=1"], "put\tk\t"),
        ([*replay, "--show-offsets"], "0/0\t"),
    ]:
        assert d.run(*command).stdout == prefix + ESCAPED, command
    for command in replay, ["cache", "get", "forged", "k"]:
        assert d.out(*command) == FORGED
        screen, terminal = pty.openpty()
        with open(screen, "rb", buffering=0) as screen, open(terminal, "wb") as terminal:
            start([program("felix"), *command], os.devnull, env=d.env, stdout=terminal).wait(WAIT_S)
            assert screen.read(100).startswith(b"hello\r\n0/1\tforged\\u{1b}[2J"), command


def test_jobs_are_dropped_only_on_order_and_names_are_checked(d, q):
    d.run("pub", q, stdin=lines(range(5)))
    d.run("group", "poll", q, "g", "--max=1")
    d.run("group", "dead", "add", q, "g", "0/0")
    for to, skipped in [("latest", 4), ("3", 2), ("now", 4)]:
        d.refused(f"skip up to {skipped} unfinished job(s)", "group", "seek", q, "g", f"--to={to}")
    d.refused("discard all 1 dead letter(s)", "group", "dead", "discard", q, "g", "--all")
    assert counts(d, q) == (4, 0, 1)
    d.run("group", "seek", q, "g", "--to=latest", "--yes")
    d.run("group", "seek", q, "g", "--to=latest")
    d.run("group", "dead", "redrive", q, "g", "--all")
    d.refused("skip up to 1 unfinished job(s)", "group", "seek", q, "g", "--to=4")
    d.run("group", "seek", q, "g", "--to=0")
    for command in ["delete", q, "typo", "--yes"], ["dead", "ls", q, "typo"], ["dead", "ls", q, "typo", "--values"]:
        d.refused("no group `typo`", "group", *command, status=5)


@pytest.mark.slow
def test_dead_letters_beyond_one_response_are_covered(d, q):
    total = 66_000
    d.run("group", "create", q, "g", "--max-attempts=1")
    d.run("pub", q, stdin=lines(range(total)))

    def expire_some():
        # Counting lists every dead letter so far, so it costs more than these polls.
        for _ in range(22):
            d.run("group", "poll", q, "g", "--max=1000", "--visibility=1ms", "--wait=1ms")
        return counts(d, q)[2] == total

    until("every record is a dead letter", expire_some, 300)
    assert [row["offset"] for row in d.json("group", "dead", "ls", q, "g")] == list(range(total))
    assert d.out("group", "dead", "ls", q, "g", "--values").count("\t") == total
    d.refused(f"discard all {total} dead", "group", "dead", "discard", q, "g", "--all")
    d.refused(f"stopped after 2000 of {total} records", "group", "dead", "redrive", q, "g", "--all")
    assert counts(d, q)[2] == total - 2000
