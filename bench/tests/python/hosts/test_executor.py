"""The broker's glommio executors when a thread is delayed or a system call is denied. strace injects both."""

import os
import pathlib

import pytest

from support.bare import BareCluster
from support.needs import need, need_root
from support.processes import end, start
from support.waiting import until

pytestmark = pytest.mark.slow

RECORD_BYTES = 100_000
# The system calls that fail, their error, and the path that they fail for.
DENIALS = {
    "block devices": ("/^readlink", "EACCES", "/sys/dev"),
    "processors": ("/^open", "EACCES", "/sys/devices/system/cpu/online"),
    "statfs": ("statfs", "EIO", None),
    "entering a ring": ("io_uring_enter", "EPERM", None),
}


def scrub_a_segment(broker: BareCluster) -> None:
    def is_scrubbed() -> bool:
        assert broker.process.poll() is None, broker.log.read_text()
        return broker.metric("log_scrubbed_bytes_total") >= 5 * RECORD_BYTES

    broker.run(f"pub {broker.create_stream('s', durable=True)} --batch 1", stdin=f"{'x' * RECORD_BYTES}\n" * 15)
    until("the scrub has verified a segment", is_scrubbed, within=60)
    assert "panicked" not in broker.log.read_text()


@pytest.mark.parametrize("denial", DENIALS)
def test_a_broker_starts_and_scrubs_although_a_call_is_denied(denial, small_broker, tmp_path):
    need("strace")
    calls, error, path = DENIALS[denial]
    # -D keeps the broker our own child.
    strace = ["strace", "-Df", "--seccomp-bpf", f"--output={tmp_path / 'trace'}", f"--trace={calls}"]
    strace += [f"--inject={calls}:error={error}", *([f"--trace-path={path}"] if path else [])]
    scrub_a_segment(small_broker(launcher=strace, segment_bytes="1MiB", pin="true", cores=min(os.sched_getaffinity(0))))


@pytest.mark.root
def test_the_scrub_continues_while_its_executor_is_delayed(small_broker, tmp_path):
    need("strace")
    need_root()
    broker = small_broker(segment_bytes="1MiB")
    threads = pathlib.Path(f"/proc/{broker.process.pid}/task").iterdir()
    executor = min(int(each.name) for each in threads if (each / "comm").read_text().startswith("felix-volume"))
    trace = tmp_path / "trace"
    delay = ["--trace=io_uring_enter", "--inject=io_uring_enter:delay_exit=150ms:when=1..40"]
    # It stays attached to the end, because detaching wakes the thread.
    strace = start(["strace", f"--attach={executor}", *delay], trace)
    try:
        until("strace is attached", lambda: "attached" in trace.read_text())
        scrub_a_segment(broker)
    finally:
        end(strace)
    assert "(DELAYED)" in trace.read_text()
