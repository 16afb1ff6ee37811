"""With no flag but the shard count, every job survives power cuts of brokers and the death of its worker."""

import contextlib

import pytest

from support.cluster import NAMES, WAIT_S, Cluster
from support.drives import Drive
from support.processes import end
from support.waiting import until

JOBS = [f"job {number}" for number in range(600)]
# A command that outlives its worker has no effect, so only a redelivery can finish its job.
COMMAND = 'sleep 0.03; kill -0 $PPID && echo "$(cat)" >> done'


@pytest.mark.slow
@pytest.mark.root
def test_every_job_runs_through_two_power_cuts_and_two_killed_workers(tmp_path):
    with contextlib.ExitStack() as stack:
        drives = {name: stack.enter_context(Drive(tmp_path / name)) for name in NAMES}
        cluster = stack.enter_context(Cluster(tmp_path, brokers=0, small=True))
        for name in NAMES:
            cluster.node(name, f"--storage-dir={drives[name].mount / 'log'}").start()
        cluster.until_live(3)
        cluster.run("stream", "create", "jobs", "--shards=3")
        (tmp_path / "jobs.txt").write_text("".join(f"{job}\n" for job in JOBS))
        (done := tmp_path / "done").touch()

        def until_more_jobs_ran():
            goal = len(done.read_text().splitlines()) + 50
            until("50 more jobs run", lambda: len(done.read_text().splitlines()) >= goal, WAIT_S)

        cluster.run("pub", "jobs", "jobs.txt")
        for is_first in True, False:
            worker = cluster.spawn("group", "poll", "jobs", "workers", "--exec", COMMAND)
            stack.callback(end, worker)
            # The first cut follows the publisher's last ack at once, and the second comes amid the worker's.
            if not is_first:
                until_more_jobs_ran()
            # Records without a key go to the first shard.
            leader = cluster.leader("jobs")
            drives[leader].cut_power()
            cluster.nodes[leader].kill()
            until_more_jobs_ran()
            worker.kill()
            drives[leader].remount()
            cluster.reboot(cluster.nodes[leader]).wait()
            cluster.until_replicated(WAIT_S)
        assert len(done.read_text().splitlines()) < len(JOBS)
        cluster.run("group", "poll", "jobs", "workers", "--exec", COMMAND, "--until-empty")
        assert set(done.read_text().splitlines()) == set(JOBS)
