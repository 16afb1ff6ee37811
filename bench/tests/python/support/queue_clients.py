"""The queue operations of the Rust SDK, the CLI, HTTP and the Python client, behind one way of calling them.

Each client works on the group `g` of a stream with one shard. `lacks` names what its protocol cannot do.
"""

import dataclasses
import itertools
import json
import subprocess
from typing import Any

import felix

from support.cluster import Cluster
from support.cores import S
from support.gateways import Gateway
from support.waiting import in_time

GROUP = "g"
CALL_S = 60
# The exit status and the message by which the CLI reports each code.
CLI_ERRORS = [(4, "claim is no longer valid", "stale_claim"), (4, "has claimed it", "claimed"), (5, "", "not_found")]


@dataclasses.dataclass
class Job:
    payload: str
    offset: int
    attempt: int
    claim: Any


class Refused(Exception):
    """Its first argument is the error's code."""


class SdkClient:
    """Calls bench/examples/queue_client.rs."""

    lacks: frozenset[str] = frozenset()

    def __init__(self, process: subprocess.Popen[str], stream: str) -> None:
        self.process, self.stream = process, stream

    def call(self, call: str, **fields: Any) -> Any:
        request = {"call": call, "stream": self.stream, "group": GROUP, **fields}
        print(json.dumps(request), file=self.process.stdin, flush=True)
        response = json.loads(in_time(self.process.stdout.readline, CALL_S))
        if "result" not in response:
            raise Refused(response["code"], response["message"])
        return response["result"]

    def poll(self, most: int, wait_ms: int) -> list[Job]:
        return [Job(*job) for job in self.call("poll", max=most, wait_ms=wait_ms)]

    def settle(self, verb: str, job: Job, **fields: Any) -> None:
        """`verb` is `ack`, `nack`, `release`, `reject` or `extend`. The fields are those of the HTTP API."""
        self.call(verb, claim=job.claim, **{"reason": ""} | fields)

    def dead_letters(self) -> list[dict[str, Any]]:
        return self.call("dead_letters")

    def resolve(self, verb: str, offset: int) -> None:
        """`verb` is `redrive` or `discard`."""
        self.call(verb, offset=offset)

    def cancel(self, offset: int) -> str:
        return self.call("cancel", offset=offset)

    def counts(self) -> dict[str, Any]:
        return self.call("counts")


class CliClient:
    lacks: frozenset[str] = frozenset()

    def __init__(self, cluster: Cluster, stream: str) -> None:
        self.cluster, self.stream = cluster, stream

    def run(self, verb: str, *arguments: str) -> subprocess.CompletedProcess[str]:
        done = self.cluster.run("group", *verb.split(), self.stream, GROUP, *arguments, check=False)
        if done.returncode:
            codes = (code for status, text, code in CLI_ERRORS if status == done.returncode and text in done.stderr)
            raise Refused(next(codes, None), done.stderr)
        return done

    def poll(self, most: int, wait_ms: int) -> list[Job]:
        lines = self.run("poll", f"--max={most}", f"--wait={wait_ms or 1}ms", "--output=json").stdout.splitlines()
        return [Job(job["payload"], job["offset"], job["attempts"], job["claim"]) for job in map(json.loads, lines)]

    def settle(self, verb: str, job: Job, **fields: Any) -> None:
        flags = {"delay_ms": "--delay={}ms", "visibility_ms": "--by={}ms", "reason": "--reason={}"}
        self.run(verb.replace("reject", "dead add"), job.claim, *(flags[name].format(fields[name]) for name in fields))

    def dead_letters(self) -> list[dict[str, Any]]:
        return json.loads(self.run("dead ls", "--output=json").stdout)

    def resolve(self, verb: str, offset: int) -> None:
        self.run(f"dead {verb}", f"0/{offset}")

    def cancel(self, offset: int) -> str:
        try:
            return "finished" if "already" in self.run("cancel", f"0/{offset}").stderr else "cancelled"
        except Refused as refused:
            return refused.args[0]

    def counts(self) -> dict[str, Any]:
        return self.cluster.json("group", "ls", self.stream)[0]


class HttpClient:
    """Sends each request to the next gateway."""

    lacks: frozenset[str] = frozenset()

    def __init__(self, gateways: list[Gateway], stream: str) -> None:
        self.gateways, self.stream = itertools.cycle(gateways), stream

    def call(self, method: str, route: str, body: dict[str, Any] | None = None) -> Any:
        reply = next(self.gateways).call(f"{method} streams/{self.stream}/groups/{GROUP}{route}", body)
        if reply.status != 200:
            assert reply.status == {"stale_claim": 409, "claimed": 409, "not_found": 404}.get(reply.json["code"]), reply
            raise Refused(reply.json["code"], reply.json["message"])
        return reply.json

    def poll(self, most: int, wait_ms: int) -> list[Job]:
        records = self.call("POST", f"/poll?max={most}&wait_ms={wait_ms}")["records"]
        return [Job(job["payload"], job["offset"], job["attempt"], job["claim"]) for job in records]

    def settle(self, verb: str, job: Job, **fields: Any) -> None:
        self.call("POST", "/" + verb.replace("reject", "dead-letter"), {"claims": [job.claim], **fields})

    def dead_letters(self) -> list[dict[str, Any]]:
        return self.call("GET", "/dead-letters")["dead_letters"]

    def resolve(self, verb: str, offset: int) -> None:
        self.call("POST", f"/{verb}", {"records": [{"shard": 0, "offset": offset}]})

    def cancel(self, offset: int) -> str:
        try:
            (result,) = self.call("POST", "/cancel", {"records": [{"shard": 0, "offset": offset}]})["results"]
        except Refused as refused:
            return refused.args[0]
        return "cancelled" if result["cancelled"] else "finished"

    def counts(self) -> dict[str, Any]:
        return self.call("GET", "")["shards"][0]


class PythonClient:
    """Its ack names only an offset, and its nack carries neither a delay nor a reason."""

    lacks = frozenset({"fenced acks", "release", "extend", "default backoff", "reasons", "cancel", "counts"})

    def __init__(self, client: felix.Client, stream: str) -> None:
        self.client, self.stream = client, stream

    def call(self, name: str, *arguments: Any, **options: Any) -> Any:
        method = getattr(self.client, f"group_{name}")
        try:
            return in_time(lambda: method(*S, self.stream, 0, GROUP, *arguments, **options), CALL_S)
        except felix.FelixError as error:
            raise Refused(error.code, str(error)) from error

    def poll(self, most: int, wait_ms: int) -> list[Job]:
        records = self.call("poll", max_records=most, wait=wait_ms / 1000)
        return [Job(job.payload.decode(), job.offset, job.attempts, job) for job in records]

    def settle(self, verb: str, job: Job) -> None:
        self.call(verb, job.claim if verb == "nack" else job.offset)

    def dead_letters(self) -> list[dict[str, Any]]:
        return [{"offset": offset} for offset in self.call("dead_letters")]

    def resolve(self, verb: str, offset: int) -> None:
        self.call(verb, offset)
