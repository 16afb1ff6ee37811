"""Waiting on a condition, with a deadline. Nothing here sleeps for a fixed time and then hopes."""

import contextlib
import os
import pathlib
import resource
import signal
import threading
import time

DEADLINE_S = 20.0


def _cpu_s():
    """The CPU time of this thread and of the commands that have ended."""
    children = resource.getrusage(resource.RUSAGE_CHILDREN)
    return time.thread_time() + children.ru_utime + children.ru_stime


def until(what, look, within=DEADLINE_S, progress=lambda: 0):
    """Calls `look` until it returns something true, and returns that.

    Fails with `what` once the count that `progress` returns has not risen for `within` seconds, or after ten times that.
    """
    began = advanced = time.monotonic()
    highest = 0
    while True:
        cpu_before, found = _cpu_s(), look()
        if found:
            return found
        now, count = time.monotonic(), progress()
        if count > highest:
            highest, advanced = count, now
        assert now < min(advanced + within, began + 10 * within), f"not within {within} s: {what}"
        # A probe that runs `felix` costs 30 ms of CPU. Probes get a quarter of a CPU at first, and later about 4%.
        cost = _cpu_s() - cpu_before
        longest = min(max(25 * cost, 0.1), 1.0)
        time.sleep(min(max((now - began) / 4, 3 * cost, 0.01), longest))


def suspend(pid):
    """Sends SIGSTOP and waits until it has taken effect. Threads stop one by one, so the last may still serve a request."""

    def has_stopped():
        with contextlib.suppress(FileNotFoundError, ProcessLookupError):  # A thread exited.
            stats = [path.read_text() for path in pathlib.Path(f"/proc/{pid}/task").glob("*/stat")]
            return all(stat.rsplit(")", 1)[1].split()[0] in "TZ" for stat in stats)

    os.kill(pid, signal.SIGSTOP)
    until(f"every thread of process {pid} has stopped", has_stopped)


@contextlib.contextmanager
def paused(*pids):
    for pid in pids:
        suspend(pid)
    try:
        yield
    finally:
        for pid in pids:
            os.kill(pid, signal.SIGCONT)


def in_time(call, within=DEADLINE_S):
    """The result of `call`, run on a thread of its own. Fails when it takes longer than `within` seconds."""
    job = Job(call)
    return job.result(within)


class Job:
    """A call on a thread of its own."""

    def __init__(self, call):
        self._outcome = None
        self._thread = threading.Thread(target=self._run, args=(call,), daemon=True)
        self._thread.start()

    def _run(self, call):
        try:
            self._outcome = (call(), None)
        except BaseException as error:  # handed to whoever asks for the result
            self._outcome = (None, error)

    @property
    def done(self):
        return not self._thread.is_alive()

    def result(self, within=DEADLINE_S):
        """What the call returned, or its exception. Fails when it has not ended within `within` seconds."""
        self._thread.join(within)
        assert not self._thread.is_alive(), f"a call hung for more than {within} s"
        value, error = self._outcome
        if error is not None:
            raise error
        return value
