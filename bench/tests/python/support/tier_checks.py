"""Waits and assertions that the tiering tests share."""

import contextlib

from support.processes import Brokers
from support.tiered import RECOVERY_S
from support.waiting import in_time, until

UNREACHABLE, CONFLICT, NOT_FOUND = 3, 4, 5


@contextlib.contextmanager
def running(make_folder, kind, store, **settings):
    brokers = Brokers(make_folder, kind)
    try:
        yield brokers(store=store, **settings)
    finally:
        brokers.end()


def until_problem(stream, code):
    """Returns the text of the finding."""

    def look():
        found = stream.broker.problem(stream, code)
        return found and str(found)

    return until(f"health reports {code}", look, RECOVERY_S)


def until_no_problem(stream):
    until("health reports no problem", lambda: not stream.broker.problem(stream), RECOVERY_S)


def first_warning(follower):
    return in_time(lambda: next(line for line in follower.stderr if not line.startswith("reading")), RECOVERY_S)


def check_follower(stream, follower):
    output, errors = follower.communicate(timeout=RECOVERY_S)
    assert follower.returncode == 0, errors
    stream.check(stream.parse(output))
