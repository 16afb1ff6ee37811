"""Measures one refresh of `felix top` and of the console: `python -m measure.refresh [STREAMS] [SHARDS_PER_STREAM]`.

It prints the figures in docs/operate/monitoring.md. FELIX_BIN_DIR names the binaries, as for the tests.
"""

import pathlib
import statistics
import sys
import tempfile
import time

from support.cluster import Cluster
from support.viewers import Console, chromium
from support.waiting import until

ROUNDS = 20
# Milliseconds from each request for the load until the first frame that shows its figures.
OBSERVE = """rounds => new Promise(resolve => {
  const times = [];
  new MutationObserver(() => requestAnimationFrame(() => setTimeout(() => {
    const request = performance.getEntriesByType("resource").findLast(entry => entry.name.includes("/load"));
    if (times.push(performance.now() - request.startTime) === rounds) resolve(times);
  }))).observe(document.getElementById("updated"), {childList: true});
})"""


def report(label, times_ms):
    print(f"{label}: median {statistics.median(times_ms):.0f} ms, slowest {max(times_ms):.0f} ms", flush=True)


def timed(call):
    began = time.monotonic()
    call()
    return (time.monotonic() - began) * 1e3


def main(streams="100", shards="100"):
    with tempfile.TemporaryDirectory() as name, Cluster(pathlib.Path(name), brokers=3, cores="0,1") as cluster:
        for number in range(int(streams)):
            cluster.run("stream", "create", f"s{number}", f"--shards={shards}", "--memory")

        def is_reported():
            time.sleep(1)
            snapshot = cluster.json("top")
            return snapshot["health"]["healthy"] and not snapshot["streams"][0]["unreachable_shards"]

        until("every shard is reported", is_reported, 300)
        print(cluster.out("top").splitlines()[0])
        report("felix top --once", [timed(lambda: cluster.run("top", "--once")) for _ in range(ROUNDS)])
        with chromium() as browser, Console(browser, cluster.url, f"#token={cluster.admin}") as console:
            console.shows("#summary", "Shards")
            report("console", console.page.evaluate(OBSERVE, ROUNDS))


if __name__ == "__main__":
    main(*sys.argv[1:])
