"""Measures `felix pub` over distant and lossy paths with standard frames: `python -m measure.link`.

It prints the figures in docs/reference/performance.md. FELIX_BIN_DIR names the binaries, as for the tests.
"""

import itertools
import json
import pathlib
import signal
import statistics
import subprocess
import sys
import tempfile
import time

from support.cluster import DEFAULT_SLOTS, Cluster
from support.ports import free_block
from support.processes import end, program, start

ROUNDS, SECONDS, SIZE = 3, 4, 4096
CONTROLLERS = ["cubic", "bbr"]


def rate(cluster: Cluster, controller: str) -> float:
    """MB/s from the start of the process until its last ack."""
    command = [program("felix"), "pub", "bulk", f"--congestion-control={controller}", "--output=json"]
    began = time.monotonic()
    with (
        subprocess.Popen(["yes", "x" * SIZE], stdout=subprocess.PIPE) as lines,
        subprocess.Popen(command, stdin=lines.stdout, stdout=subprocess.PIPE, env=cluster.env) as publisher,
    ):
        time.sleep(SECONDS)
        publisher.send_signal(signal.SIGINT)
        summary = json.loads(publisher.communicate()[0])
    return summary["acknowledged"] * SIZE / 1e6 / (time.monotonic() - began)


def main() -> None:
    port = free_block(2)
    relay, broker = f"127.0.0.1:{port}", f"127.0.0.1:{port + 1}"
    own = [DEFAULT_SLOTS, f"--quic-bind={broker}", f"--client-advertise-addr={relay}"]
    with tempfile.TemporaryDirectory() as name, Cluster(pathlib.Path(name), *own) as cluster:
        cluster.env["FELIX_BROKERS"] = relay
        for rtt_ms, loss in itertools.product([1, 20], [0, 0.1]):
            flags = [f"--listen={relay}", f"--to={broker}", f"--rtt={rtt_ms}ms", f"--loss={loss}"]
            link = start([program("felix-bench"), "link", *flags], cluster.directory / "link.log")
            try:
                cluster.run("stream", "create", "bulk", "--memory")
                rounds = [{name: rate(cluster, name) for name in CONTROLLERS} for _ in range(ROUNDS)]
            finally:
                end(link)
            medians = (f"{name} {statistics.median(own[name] for own in rounds):.1f}" for name in CONTROLLERS)
            print(f"{rtt_ms} ms, {loss}% loss, MB/s: {', '.join(medians)}", flush=True)


if __name__ == "__main__":
    if sys.argv[1:] == ["inside"]:
        main()
    else:
        namespace = ["unshare", "--map-root-user", "--net", "sh", "-c", 'ip link set lo up mtu 1500 && exec "$0" "$@"']
        sys.exit(subprocess.call([*namespace, sys.executable, "-m", "measure.link", "inside"]))
