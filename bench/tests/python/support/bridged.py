"""Two single-broker clusters from `felix init`, in the regions eu and us, and bridges between them."""

import contextlib
import itertools
import json
import pathlib
import subprocess
from collections.abc import Iterator
from typing import Any

from support.cluster import Cluster
from support.processes import end, program, series, start
from support.waiting import until

SMALL = ["--segment-bytes=1MiB"]
WAIT_S = 90
_NUMBERS = itertools.count()


def in_region(directory: pathlib.Path, name: str, *flags: str, kafka_admin: bool = False) -> Cluster:
    (directory / name).mkdir()
    ctrl_flags = ["--region-bridges=eu>us", *["--kafka-admin"] * kafka_admin]
    return Cluster(directory / name, *flags, init=[f"--set=region_id={name}"], ctrl_flags=ctrl_flags, kafka=True)


def side(cluster: Cluster, *permissions: str) -> dict[str, str]:
    """A table of a bridge's file. Without permissions, it has the administrator's key."""
    key = cluster.key("bridge", *permissions).partition("=")[2] if permissions else str(cluster.files / "admin.key")
    files = {"ca_file": cluster.ca_file, "controlplane_ca_file": str(cluster.files / "controlplane-ca.pem")}
    return {"controlplane_url": cluster.url, "tenant": "main", "credential_file": key} | files


class Bridge:
    """A file with its own audit stream. `settings` replace its keys and tables."""

    def __init__(self, home: Cluster, away: Cluster, streams: list[Any], **settings: Any) -> None:
        name = f"bridge-{next(_NUMBERS)}"
        self.home, self.file, self.log = home, home.directory / f"{name}.toml", home.directory / f"{name}.log"
        own = {"streams": streams, "audit_stream": name, "source": side(home), "destination": side(away)}
        own |= settings
        self.audit = own["audit_stream"]
        own |= {f"{table}.{key}": value for table in ["source", "destination"] for key, value in own.pop(table).items()}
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
        return [entry for entry in map(json.loads, self.home.records(self.audit)) if entry["type"] == kind]

    def copy(self) -> "Bridge":
        """Runs an agent until it has copied everything."""
        with self.agent():
            self.until_copied()
        return self

    def migrate(self) -> list[dict[str, Any]]:
        """Copies, promotes and verifies every pair. Returns what `promote` reports."""
        with self.agent():
            promoted: list[dict[str, Any]] = self("promote", f"--wait={WAIT_S}s")
        self("verify")
        return promoted


def copied(address: str) -> float:
    """The records that the agent whose metrics are at `address` has copied."""
    with contextlib.suppress(OSError):
        return series(f"http://{address}", "felix_bridge_records_total{")[0]
    return 0


def lines(items):
    return "".join(f"{item}\n" for item in items)
