"""A broker with default settings and 512 MiB serves many replays and publishers at once, and stays within that limit.

`FELIX_RECORDS` names a JSON Lines file to use instead of generated records, and `FELIX_CGROUP` the `cgroup.procs`
file of a group with that limit, which replaces the simulated one.
"""

import concurrent.futures
import contextlib
import functools
import itertools
import json
import os
import pathlib
import random
import re
import subprocess
import zlib

import pytest

from support.cluster import Cluster
from support.doctors import shim  # noqa: F401
from support.gateways import Gateway
from support.needs import find_tool
from support.ports import free_block
from support.processes import Server, program, series, start
from support.waiting import until

LIMIT = 512 << 20
SHARDS = 8
MB = 1_000_000


def records(size):
    """About `size` bytes of lines, each with its key."""
    if path := os.environ.get("FELIX_RECORDS"):
        lines = pathlib.Path(path).read_text().splitlines()
    else:
        rng = random.Random(1)
        words = [rng.randbytes(6).hex() for _ in range(200)]
        lines = (json.dumps({"n": n, "text": " ".join(rng.choices(words, k=300))}) for n in itertools.count())
    taken = []
    for number, line in enumerate(lines):
        taken.append(f'{{"key": "{number}", {line[1:]}')
        if (size := size - len(line)) <= 0:
            break
    return taken


def digest(lines):
    """Does not depend on the order, because shards interleave."""
    sums = [zlib.crc32(line) for line in lines]
    return len(sums), sum(sums)


class Limited(Cluster):
    def __init__(self, directory, library):
        super().__init__(directory, brokers=0)
        self.kafka = f"127.0.0.1:{free_block()}"
        command = [program("felix-broker"), f"--config={self.files / 'broker.toml'}", f"--kafka-listen={self.kafka}"]
        if group := os.environ.get("FELIX_CGROUP"):
            command, env = ["sh", "-c", f'echo $$ > {group} && exec "$@"', "sh", *command], {}
        else:
            (directory / "proc").mkdir()
            (directory / "proc/meminfo").write_text(f"MemTotal: {LIMIT >> 10} kB\n")
            env = {"LD_PRELOAD": str(library), "FAKE_HOST": str(directory)}
        self.node = Server(directory, "broker", command, env)
        self.servers.append(self.node.start())
        self.gateway = Gateway(self)
        self.clients, self.late_pages = [], 0

    def __exit__(self, *error):
        for process in self.clients:
            process.kill()
            process.wait()
        super().__exit__(*error)

    def client(self, *command, **more):
        """Starts a client with the lowest priority, so that hundreds of them leave the servers some CPU time."""
        log = self.directory / f"client-{len(self.clients)}.log"
        process = start(["nice", "-n19", *map(str, command)], log, env=self.env, stdout=subprocess.PIPE, **more)
        process.log = log
        self.clients.append(process)
        return process

    def reader(self, *command):
        """Returns once the first record has arrived. The reader then stalls until its output is read."""
        process = self.client(*command)
        assert process.stdout.peek(1), process.log.read_text()
        return process

    def subscriber(self, stream):
        return self.reader(program("felix"), "sub", stream, "--from=earliest", "--until-end")

    def publisher(self, stream):
        return self.client(program("felix"), "pub", stream, "--key-field=key", stdin=subprocess.PIPE)

    def consumer(self, stream):
        secret = (self.files / "admin.key").read_text().strip()
        settings = ["security.protocol=SASL_SSL", "sasl.mechanism=PLAIN", "sasl.username=main/default"]
        settings += [f"sasl.password={secret}", f"ssl.ca.location={self.files / 'ca.pem'}"]
        # Otherwise it would fetch the whole stream while it waits for the other readers.
        settings += ["queued.min.messages=100"]
        options = ["-C", "-t", stream, "-o", "beginning", "-e", "-q", *(f"-X{setting}" for setting in settings)]
        return self.reader(find_tool("kcat"), "-b", self.kafka, *options)

    def follow(self, stream, count):
        with self.gateway.events(f"streams/{stream}/records?from=earliest&follow=true") as events:
            payloads = (event["data"]["payload"].encode() for event in events if "event" not in event)
            return digest(itertools.islice(payloads, count))

    def page(self, stream):
        def get(query):
            # The gateway's deadline is 10 s, which a machine with this many processes can miss.
            reply = self.gateway.call(f"GET streams/{stream}/records?limit=10000&{query}")
            self.late_pages += reply.status == 503
            assert reply.status in (200, 503), reply
            return reply.status == 200 and reply.json

        def payloads(query="from=earliest"):
            while (page := until("a page", functools.partial(get, query), within=120))["records"]:
                yield from (record["payload"].encode() for record in page["records"])
                query = f"cursor={page['cursor']}"

        return digest(payloads())

    def metric(self, name):
        return sum(series(self.node.ready["metrics_url"], f"felix_{name}"))

    def peak_bytes(self):
        status = pathlib.Path(f"/proc/{self.node.process.pid}/status").read_text()
        return int(re.search(r"VmHWM:\s*(\d+)", status)[1]) << 10


def output(process):
    with process.stdout:
        result = digest(line.removesuffix(b"\n") for line in process.stdout)
    assert process.wait() == 0, process.log.read_text()
    return result


def publish(process, data):
    process.communicate(data)
    assert process.returncode == 0, process.log.read_text()


@pytest.mark.exclusive
@pytest.mark.parametrize(
    ("readers", "publishers", "size"),
    [
        pytest.param(30, 20, 24 * MB, marks=pytest.mark.slow),
        pytest.param(30, 100, 50 * MB, marks=[pytest.mark.long, pytest.mark.deadline(1_800)]),
        pytest.param(300, 100, 20 * MB, marks=[pytest.mark.long, pytest.mark.deadline(1_800)]),
    ],
)
def test_replays_and_publishers_wait_their_turn(tmp_path, shim, readers, publishers, size):  # noqa: F811
    lines = records(size)
    expected, published = digest(map(str.encode, lines)), lines[: len(lines) // 4]
    (tmp_path / "history").write_text("\n".join(lines) + "\n")
    load = ("\n".join(published) + "\n").encode()
    with Limited(tmp_path, shim) as cluster, contextlib.ExitStack() as stack:
        for stream, codec in [("plain", "none"), ("packed", "zstd"), ("load", "none")]:
            cluster.run("stream", "create", stream, "--durable", f"--shards={SHARDS}", f"--compression={codec}")
        for stream in ["plain", "packed"]:
            cluster.run("pub", stream, tmp_path / "history", "--key-field=key")
        pool = concurrent.futures.ThreadPoolExecutor(readers + publishers)
        stack.callback(pool.shutdown, wait=False)
        # These read nothing until the others have finished, and must not hold them up.
        stalled = [cluster.subscriber(stream) for stream in ["plain", "packed"] * 4]
        # The processes connect first, because hundreds of them cannot start at once on two CPUs. Then all run together.
        writers = [cluster.publisher("load") for _ in range(publishers)]
        kinds = [
            lambda stream: (output, cluster.subscriber(stream)),
            lambda stream: (output, cluster.consumer(stream)),
            lambda stream: (cluster.follow, stream, len(lines)),
            lambda stream: (output, cluster.subscriber(stream)),
            lambda stream: (cluster.page, stream),
        ]
        calls = [kinds[n % 5](["plain", "packed"][n % 2]) for n in range(readers)]
        replays = [pool.submit(*call) for call in calls]
        writes = [pool.submit(publish, writer, load) for writer in writers]

        concurrent.futures.wait(replays + writes)
        assert cluster.peak_bytes() < LIMIT
        assert [replay.result() for replay in replays] == [expected] * readers
        for write in writes:
            write.result()
        assert [output(process) for process in stalled] == [expected] * len(stalled)
        count, checksum = digest(map(str.encode, published))
        assert output(cluster.subscriber("load")) == (publishers * count, publishers * checksum)
        names = ["subscriptions_parked", "stalled_streams_reset", "frames_given_up", "kafka_closed"]
        counts = {name: cluster.metric(name) for name in names}
        print(f"peak {cluster.peak_bytes() >> 20} MiB, {cluster.late_pages} late pages, {counts}")
        assert cluster.peak_bytes() < LIMIT
        assert counts["subscriptions_parked"] > 0
