"""The stores that tiering is tested against: a directory, and a bucket of a SeaweedFS server on loopback.

Both kinds have the same methods. Paths are relative to the store.
"""

import contextlib
import json
import pathlib
import shutil
import urllib.error
import urllib.request

from support.certificates import write_authority_and_leaf
from support.ports import free_block
from support.processes import ROOT, start
from support.waiting import until

KEY, SECRET = "felix-test", "secret-of-a-test-run"


def define(folder, definition, annex=None):
    """Writes the file for `offload_stores`."""
    lines = []
    for name, own in [("archive", definition), *([("annex", annex.definition)] if annex else [])]:
        lines += [f"[{name}]", *(f"{key} = {json.dumps(value)}" for key, value in own.items())]
    (folder / "stores.toml").touch(0o600)
    (folder / "stores.toml").write_text("\n".join(lines))
    return folder / "stores.toml"


class Directory:
    def __init__(self, root):
        self.root = root
        self.definition = {"directory": str(root)}
        self.empty = {"directory": f"{root}-empty"}

    def objects(self, prefix):
        """The size of each object below `prefix`."""
        while True:
            # A broker may delete a file or directory meanwhile.
            with contextlib.suppress(FileNotFoundError):
                files = (path for path in (self.root / prefix).rglob("*") if path.is_file())
                return {str(path.relative_to(self.root)): path.stat().st_size for path in files}

    def get(self, path):
        """`None` if the object does not exist."""
        with contextlib.suppress(FileNotFoundError):
            return (self.root / path).read_bytes()

    def put(self, path, body):
        (self.root / path).write_bytes(body)

    def delete(self, path):
        (self.root / path).unlink()

    @contextlib.contextmanager
    def outage(self):
        """Puts a file in the directory's place, because permissions do not stop root. The store must be idle."""
        moved = self.root.rename(f"{self.root}-moved")
        self.root.touch()
        try:
            yield
        finally:
            self.root.unlink()
            moved.rename(self.root)


class Bucket:
    """Brokers use the S3 API. The tests use the server's file API, which needs no signatures."""

    def __init__(self, server, prefix):
        self._server, self._prefix = server, prefix
        self.definition = {"url": f"s3://felix/{prefix}", "endpoint": server.endpoint}
        self.definition |= {"access_key_id": KEY, "secret_access_key": SECRET}
        self.empty = self.definition | {"url": f"s3://felix/{prefix}-empty"}
        self.denied = self.definition | {"secret_access_key": "wrong"}
        self.encrypted = self.definition | server.tls
        self.untrusted = self.definition | {"endpoint": server.tls["endpoint"]}
        # With both keys set, the client does not query instance metadata.
        self.environment = {"AWS_ACCESS_KEY_ID": KEY, "AWS_SECRET_ACCESS_KEY": SECRET, "AWS_ALLOW_HTTP": "true"}
        self.environment |= {"AWS_ENDPOINT": server.endpoint, "AWS_METADATA_ENDPOINT": server.endpoint}

    def objects(self, prefix):
        found = {}
        for entry in json.loads(self.get(f"{prefix}/?limit=10000") or "{}").get("Entries") or []:
            path = f"{prefix}/{entry['FullPath'].rpartition('/')[2]}"
            is_directory = entry["Mode"] >> 31
            found |= self.objects(path) if is_directory else {path: entry["FileSize"]}
        return found

    def get(self, path):
        return self._server.request("GET", f"{self._prefix}/{path}")

    def put(self, path, body):
        self._server.request("PUT", f"{self._prefix}/{path}", body)

    def delete(self, path):
        self._server.request("DELETE", f"{self._prefix}/{path}")

    @contextlib.contextmanager
    def outage(self):
        self._server.kill()
        try:
            yield
        finally:
            self._server.start()


class SeaweedFS:
    """A server with the bucket `felix`."""

    def __init__(self, folder):
        weed = shutil.which("weed") or shutil.which(ROOT / "target/seaweedfs/bin/weed")
        assert weed, "SeaweedFS is missing: run `.ci/tools --long`, which needs micromamba"
        self._folder = folder
        credentials = [{"accessKey": KEY, "secretKey": SECRET}]
        identity = {"name": KEY, "credentials": credentials, "actions": ["Admin", "Read", "Write", "List"]}
        (folder / "s3.json").write_text(json.dumps({"identities": [identity]}))
        write_authority_and_leaf(folder)
        names = [f"{part}.port{kind}" for kind in ["", ".grpc"] for part in ["s3", "filer", "master", "volume"]]
        names.append("s3.port.https")
        port = free_block(len(names))
        self._ports = {name: port + at for at, name in enumerate(names)}
        self.endpoint, self._files = f"http://127.0.0.1:{port}", f"http://127.0.0.1:{port + 1}/buckets/felix"
        self.tls = {"endpoint": f"https://127.0.0.1:{self._ports['s3.port.https']}", "ca_file": str(folder / "ca.pem")}
        self._command = [weed, "server", f"-dir={folder}", "-ip=127.0.0.1", "-ip.bind=127.0.0.1"]
        self._command += ["-master.telemetry=false", "-master.volumeSizeLimitMB=256", "-volume.max=64"]
        self._command += ["-s3", "-s3.config=s3.json", "-s3.iam=false", "-s3.port.iceberg=0"]
        self._command += ["-s3.cert.file=leaf.pem", "-s3.key.file=leaf.key"]
        self._command += ["-s3.localSocket=s3.sock", "-filer.localSocket=filer.sock"]
        self._command += [f"-{name}={port}" for name, port in self._ports.items()]
        self.start()

    def start(self):
        log = self._folder / "weed.log"
        self._process = start(self._command, log, cwd=self._folder)

        def is_writable():
            assert self._process.poll() is None, log.read_text()
            with contextlib.suppress(OSError):
                self.request("PUT", "probe", b"probe")
                urllib.request.urlopen(f"{self.endpoint}/healthz", timeout=20).close()
                return True

        until("SeaweedFS accepts writes", is_writable, 120)

    def request(self, method, path, body=None):
        """Returns the response's body, or `None` if the path does not exist."""
        headers = {"accept": "application/json", "content-type": "application/octet-stream"}
        request = urllib.request.Request(f"{self._files}/{path}", body, headers, method=method)
        try:
            with urllib.request.urlopen(request, timeout=60) as response:
                return response.read()
        except urllib.error.HTTPError as error:
            if error.code != 404:
                raise

    def kill(self):
        self._process.kill()
        self._process.wait()
        # No flag moves these sockets.
        for name, port in self._ports.items():
            pathlib.Path(f"/tmp/seaweedfs-{name.replace('.port.', '-')}-{port}.sock").unlink(missing_ok=True)
