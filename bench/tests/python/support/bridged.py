"""Two single-broker clusters from `felix init`, in the regions eu and us, and bridges between them."""

import contextlib
import itertools
import json
import pathlib
import re
import subprocess
import urllib.request
from collections.abc import Iterator
from typing import Any

from support.kafka_dev import Clients
from support.ports import free_block
from support.processes import end, program, start
from support.secured import Secured
from support.waiting import until

SMALL = ["--commit-slot-bytes=4MiB", "--segment-bytes=1MiB"]
WAIT_S = 90
_NUMBERS = itertools.count()


class Region(Secured, Clients):
    user = "main/default"

    def __init__(self, directory: pathlib.Path, name: str, *flags: str, kafka_admin: bool = False) -> None:
        (directory / name).mkdir()
        super().__init__(directory / name, f"--set=region_id={name}")
        self.kafka, self.ca_file = f"127.0.0.1:{free_block(1)}", str(self.files / "ca.pem")
        self.plane = self.ctrl("--region-bridges=eu>us", *["--kafka-admin"] * kafka_admin)
        self.node = self.broker(f"--kafka-listen={self.kafka}", *flags)

    def config(self, settings: dict[str, Any] | None = None) -> dict[str, Any]:
        login = {"bootstrap.servers": self.kafka, "sasl.password": self.admin_token("felix-broker")}
        return super().config(login | (settings or {}))

    def options(self, *permissions: str) -> dict[str, str]:
        """A table of a bridge's file. Without permissions, it has the administrator's key."""
        key = self.key("bridge", *permissions).partition("=")[2] if permissions else str(self.files / "admin.key")
        files = {"ca_file": self.ca_file, "controlplane_ca_file": str(self.files / "controlplane-ca.pem")}
        return {"controlplane_url": self.url, "tenant": "main", "credential_file": key} | files

    def replay(self, stream: str, *flags: str) -> list[str]:
        return self.run("sub", stream, "--from=earliest", "--until-end", *flags).stdout.splitlines()


class Bridge:
    """A file with its own audit stream. `settings` replace its keys and tables."""

    def __init__(self, home: Region, away: Region, streams: list[Any], **settings: Any) -> None:
        name = f"bridge-{next(_NUMBERS)}"
        self.home, self.file, self.log = home, home.directory / f"{name}.toml", home.directory / f"{name}.log"
        own = {"streams": streams, "audit_stream": name, "source": home.options(), "destination": away.options()}
        own |= settings
        self.audit = own["audit_stream"]
        own |= {f"{side}.{key}": value for side in ["source", "destination"] for key, value in own.pop(side).items()}
        self.file.write_text("".join(f"{key} = {json.dumps(value)}\n" for key, value in own.items()))

    @contextlib.contextmanager
    def agent(self, *flags: str) -> Iterator["subprocess.Popen[bytes]"]:
        process = start([program("felix"), "bridge", "run", self.file, *flags], self.log, env=self.home.env)
        try:
            yield process
        except AssertionError as error:
            raise AssertionError(self.log.read_text()[-3000:]) from error
        finally:
            end(process)

    def __call__(self, verb: str, *flags: str, check: bool = True) -> Any:
        return self.home.json("bridge", verb, self.file, *flags, check=check)

    def until_copied(self, *flags: str) -> None:
        def is_copied() -> bool:
            return all((own["state"], own["lag_records"]) == ("copying", 0) for own in self("status", *flags))

        until("everything is copied", is_copied, WAIT_S)

    def until_stopped(self, stream: str, reason: str) -> None:
        def is_logged() -> bool:
            return any(f"/{stream}: stopped" in own and reason in own for own in self.log.read_text().splitlines())

        until(f"the agent stops {stream}: {reason}", is_logged, WAIT_S)
        (status,) = self("status", f"--stream={stream}")
        assert status["state"] == "stopped" and reason in status["reason"], status

    def trail(self, kind: str) -> list[dict[str, Any]]:
        return [entry for entry in map(json.loads, self.home.replay(self.audit)) if entry["type"] == kind]

    def migrate(self) -> list[dict[str, Any]]:
        """Copies, promotes and verifies every pair. Returns what `promote` reports."""
        with self.agent():
            promoted: list[dict[str, Any]] = self("promote", f"--wait={WAIT_S}s")
        self("verify")
        return promoted


def copied(address: str) -> float:
    """The records that the agent whose metrics are at `address` has copied."""
    with contextlib.suppress(OSError):
        metrics = urllib.request.urlopen(f"http://{address}/metrics").read().decode()
        return float(re.findall(r"felix_bridge_records_total\S+ (\S+)", metrics)[0])
    return 0


def lines(items):
    return "".join(f"{item}\n" for item in items)
