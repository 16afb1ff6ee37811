"""Object stores on loopback: mocks of S3, Google Cloud Storage and Azure Blob Storage, and Azurite.

The mocks implement the requests that the `object_store` crate sends. They count them, and can be slow or throttle.
Each also serves the tokens of its cloud's identities, so that no test contacts a metadata address.
"""

import base64
import bisect
import collections
import contextlib
import hashlib
import http.server
import json
import random
import re
import socket
import threading
import time
import urllib.parse

import jwt
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric import rsa

from support.needs import find_tool
from support.object_stores import KEY, SECRET
from support.ports import free_block
from support.processes import ROOT, start
from support.waiting import until

TOKEN = "token-of-a-test-run"
ACCOUNT, ACCOUNT_KEY = "felixtest", base64.b64encode(SECRET.encode()).decode()
MODIFIED = "Thu, 01 Jan 2026 00:00:00 GMT"
PAGE_OBJECTS = 1000


def error(status, code):
    return status, f"<Error><Code>{code}</Code><Message>Refused by the mock</Message></Error>".encode()


class Link:
    """One direction of a link that all connections share."""

    def __init__(self):
        self._free_at, self._lock = 0, threading.Lock()

    def carry(self, size, bytes_per_s):
        with self._lock:
            done = self._free_at = max(self._free_at, time.monotonic()) + size / bytes_per_s
        time.sleep(max(0, done - time.monotonic()))


class Mock(http.server.ThreadingHTTPServer):
    """The bucket `felix`, in memory. `requests` counts by kind, and `uploaded` includes the bodies that it refused."""

    request_queue_size = 256
    latency_s, bytes_per_s, throttled_in_ten = 0, None, 0

    def __init__(self, **behaviour):
        super().__init__(("127.0.0.1", 0), _Handler)
        vars(self).update(behaviour)
        self.address = f"127.0.0.1:{self.server_port}"
        self.endpoint = f"http://{self.address}"
        self.stored, self.requests, self.uploaded = {}, collections.Counter(), 0
        self.lock, self.random, self.links = threading.Lock(), random.Random(1), (Link(), Link())
        self._outcomes = collections.defaultdict(list)
        threading.Thread(target=self.serve_forever, daemon=True).start()

    def __exit__(self, *_):
        self.shutdown()
        self.socket.close()

    def handle_error(self, *_):
        """Brokers are killed in the middle of requests."""

    def objects(self, prefix):
        return {path: len(body) for path, body in sorted(self.stored.copy().items()) if path.startswith(prefix)}

    def get(self, path):
        return self.stored.get(path)

    def billed(self):
        """The requests that clouds charge most for."""
        return self.requests["LIST"] + self.requests["PUT"]

    def respond(self, request, body):
        """Returns the status, the body and perhaps its type."""
        url = urllib.parse.urlsplit(request.path)
        query = dict(urllib.parse.parse_qsl(url.query, keep_blank_values=True))
        if not url.path.startswith("/felix"):
            is_known = self.accepts_identity(request.headers, body)
            token = {"access_token": TOKEN, "expires_in": 3600, "expires_on": str(int(time.time()) + 3600)}
            return (200, json.dumps(token).encode()) if is_known else error(400, "UnknownIdentity")
        path = urllib.parse.unquote(url.path).removeprefix("/felix").lstrip("/")
        kind = "LIST" if request.command == "GET" and not path else request.command
        self.requests[kind] += 1
        self.uploaded += len(body) * (kind == "PUT")
        if self.is_throttled(kind, len(body) > 100_000):
            return error(503, "SlowDown")
        if not self.accepts(request.headers, query):
            return error(403, "AccessDenied")
        match kind:
            case "LIST":
                return 200, self.listing(query).encode()
            case "POST":
                return self.delete_many(body)
            case "PUT":
                return self.put(path, request.headers, body)
            case _ if path not in self.stored:
                return error(404, "NoSuchKey")
            case "DELETE":
                del self.stored[path]
                return 204, b""
        return 200, self.stored[path]

    def is_throttled(self, *kind):
        """Exactly `throttled_in_ten` of every ten such requests are, in a random order."""
        outcomes = self._outcomes[kind]
        outcomes += [] if outcomes else self.random.sample(range(10), 10)
        return outcomes.pop() < self.throttled_in_ten

    def put(self, path, headers, body):
        if path in self.stored and self.must_be_new(headers):
            return error(412, "PreconditionFailed")
        self.stored[path] = body
        return 200, b""

    def page(self, query, after):
        """The objects and directories that follow `after`, and where the next page begins."""
        prefix, paths, found = query.get("prefix", ""), sorted(self.stored), {}
        for path in paths[max(bisect.bisect_left(paths, prefix), bisect.bisect_right(paths, after)) :]:
            name, slash, _ = path.removeprefix(prefix).partition("/")
            entry = prefix + name + slash if "delimiter" in query else path
            if not path.startswith(prefix):
                break
            if entry not in found and len(found) == PAGE_OBJECTS:
                return found, after
            found[entry], after = None if entry.endswith("/") else len(self.stored[path]), path
        return found, None

    def listing(self, query):
        found, after = self.page(query, query.get("continuation-token") or query.get("start-after", ""))
        item = "<Contents><Key>{}</Key><Size>{}</Size><LastModified>2026-01-01T00:00:00Z</LastModified></Contents>"
        items = [item.format(path, size) for path, size in found.items() if size is not None]
        items += [f"<CommonPrefixes><Prefix>{path}</Prefix></CommonPrefixes>" for path in found if found[path] is None]
        items += [f"<NextContinuationToken>{after}</NextContinuationToken>"] * bool(after)
        return f"<ListBucketResult>{''.join(items)}</ListBucketResult>"

    def delete_many(self, _body):
        return error(400, "NotImplemented")


class MockS3(Mock):
    """`fences`: it obeys `If-None-Match`. `object_lock`: it requires a checksum with each write."""

    fences, bulk_deletes, object_lock, key_id = True, True, False, KEY

    def __init__(self, **behaviour):
        super().__init__(**behaviour)
        self.place = {"url": "s3://felix", "endpoint": self.endpoint}
        self.definition = self.place | {"access_key_id": KEY, "secret_access_key": SECRET}
        self.denied = self.definition | {"access_key_id": "wrong"}

    def identities(self, _folder):
        """The environments in which `credentials = "environment"` works."""
        keys = {"AWS_ACCESS_KEY_ID": KEY, "AWS_SECRET_ACCESS_KEY": SECRET, "AWS_METADATA_ENDPOINT": self.endpoint}
        return [keys | {"AWS_ENDPOINT_URL_S3": f"{self.endpoint}/elsewhere"}]

    def accepts_identity(self, _headers, _body):
        return False

    def accepts(self, headers, _query):
        return f"Credential={self.key_id}/" in headers.get("authorization", "")

    def must_be_new(self, headers):
        return self.fences and headers.get("if-none-match") == "*"

    def put(self, path, headers, body):
        checksum = headers.get("x-amz-checksum-sha256", "")
        if self.object_lock and base64.b64decode(checksum) != hashlib.sha256(body).digest():
            return error(400, "InvalidRequest")
        return super().put(path, headers, body)

    def delete_many(self, body):
        if not self.bulk_deletes:
            return super().delete_many(body)
        paths = re.findall("<Key>(.*?)</Key>", body.decode())
        for path in paths:
            self.stored.pop(path, None)
        deleted = "".join(f"<Deleted><Key>{path}</Key></Deleted>" for path in paths)
        return 200, f"<DeleteResult>{deleted}</DeleteResult>".encode()


class MockGoogle(Mock):
    """The XML API. It ignores `If-None-Match` on writes, and has no bulk deletes."""

    def __init__(self, **behaviour):
        super().__init__(**behaviour)
        self._key = rsa.generate_private_key(65537, 2048)
        self.place = {"url": "gs://felix", "endpoint": self.endpoint}
        self.definition = self.place | {"service_account_key": self.key_file(self._key)}
        self.denied = self.place | {"service_account_key": self.key_file(rsa.generate_private_key(65537, 2048))}

    @staticmethod
    def key_file(key):
        form = serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
        account = {"type": "service_account", "private_key_id": "1", "client_email": "felix@example.test"}
        return json.dumps(account | {"private_key": key.private_bytes(*form).decode()}, indent=2)

    def identities(self, folder):
        (folder / "google.json").write_text(self.definition["service_account_key"])
        machine = {"GCE_METADATA_HOST": self.address, "GCE_METADATA_IP": self.address, "HOME": str(folder)}
        return [machine, machine | {"GOOGLE_APPLICATION_CREDENTIALS": str(folder / "google.json")}]

    def accepts_identity(self, headers, _body):
        return headers.get("metadata-flavor") == "Google"

    def accepts(self, headers, _query):
        token = headers.get("authorization", "").removeprefix("Bearer ")
        with contextlib.suppress(jwt.InvalidTokenError):
            return token == TOKEN or jwt.decode(token, self._key.public_key(), ["RS256"])

    def must_be_new(self, headers):
        return headers.get("x-goog-if-generation-match") == "0"


class MockAzure(Mock):
    """It accepts a shared access signature or an identity's token. Azurite checks the signatures of account keys."""

    def __init__(self, **behaviour):
        super().__init__(**behaviour)
        self.place = {"url": "az://felix", "endpoint": self.endpoint, "account": ACCOUNT}
        self.definition = self.place | {"sas_token": f"?sv=2025-01-05&sig={SECRET}"}
        self.denied = self.place | {"sas_token": f"sv=2025-01-05&sig=not-the-{SECRET}"}

    def identities(self, folder):
        (folder / "federated").write_text(SECRET)
        machine = {"IDENTITY_ENDPOINT": f"{self.endpoint}/identity", "AZURE_AUTHORITY_HOST": self.endpoint}
        workload = {"AZURE_CLIENT_ID": KEY, "AZURE_TENANT_ID": "tenant"}
        return [machine, machine | workload | {"AZURE_FEDERATED_TOKEN_FILE": str(folder / "federated")}]

    def accepts_identity(self, headers, body):
        return headers.get("metadata") == "true" or f"client_assertion={SECRET}".encode() in body

    def accepts(self, headers, query):
        return query.get("sig") == SECRET or headers.get("authorization") == f"Bearer {TOKEN}"

    def must_be_new(self, headers):
        return headers.get("if-none-match") == "*"

    def listing(self, query):
        # Like Azurite, it ignores `startFrom`.
        found, after = self.page(query, query.get("marker", ""))
        blob = "<Blob><Name>{}</Name><Properties><Last-Modified>{}</Last-Modified><Content-Length>{}</Content-Length>"
        blob += "<Content-Type>binary</Content-Type></Properties></Blob>"
        items = [blob.format(path, MODIFIED, size) for path, size in found.items() if size is not None]
        items += [f"<BlobPrefix><Name>{path}</Name></BlobPrefix>" for path in found if found[path] is None]
        body = f"<Blobs>{''.join(items)}</Blobs><NextMarker>{after or ''}</NextMarker>"
        return f"<EnumerationResults>{body}</EnumerationResults>"

    def delete_many(self, body):
        part = "--end\r\nContent-Type: application/http\r\nContent-ID: {}\r\n\r\nHTTP/1.1 {}\r\n\r\n"
        paths = map(urllib.parse.unquote, re.findall(r"DELETE /felix/([^ ?]*)", body.decode()))
        statuses = ["404 Not Found" if self.stored.pop(path, None) is None else "202 Accepted" for path in paths]
        parts = "".join(part.format(*numbered) for numbered in enumerate(statuses))
        return 202, f"{parts}--end--\r\n".encode(), "multipart/mixed; boundary=end"


class _Handler(http.server.BaseHTTPRequestHandler):
    protocol_version, disable_nagle_algorithm = "HTTP/1.1", True

    def pieces(self, size, link):
        """The lengths in which the link carries a body."""
        while size:
            length = min(size, 16 << 10) if self.server.bytes_per_s else size
            if self.server.bytes_per_s:
                link.carry(length, self.server.bytes_per_s)
            yield length
            size -= length

    def respond(self):
        size, (up, down) = int(self.headers.get("content-length", 0)), self.server.links
        sent = b"".join(map(self.rfile.read, self.pieces(size, up)))
        if len(sent) < size:
            return
        time.sleep(self.server.latency_s)
        with self.server.lock:
            status, body, *kind = self.server.respond(self, sent)
        self.send_response_only(status)
        headers = {"etag": '"0"', "last-modified": MODIFIED, "content-length": len(body)}
        for name, value in (headers | {"content-type": kind[0] if kind else "application/xml"}).items():
            self.send_header(name, value)
        self.end_headers()
        rest = memoryview(body)
        for length in self.pieces(len(body), down):
            self.wfile.write(rest[:length])
            rest = rest[length:]

    do_GET = do_PUT = do_POST = do_DELETE = respond  # noqa: N815


class Azurite:
    """Microsoft's emulator, with the container `felix`. Brokers sign with the account key."""

    def __init__(self, folder):
        from azure.storage.blob import ContainerClient  # Only `.ci/tools --long` installs it.

        node, port = find_tool(ROOT / "target/node/bin/node"), free_block(1)
        command = [node, ROOT / "target/azurite/node_modules/azurite/dist/src/blob/main.js", "--location", folder]
        command += ["--blobHost", "127.0.0.1", "--blobPort", str(port), "--silent"]
        command += ["--disableTelemetry", "--skipApiVersionCheck"]
        accounts = {"AZURITE_ACCOUNTS": f"{ACCOUNT}:{ACCOUNT_KEY}"}
        self._process = start(command, folder / "azurite.log", env=accounts)
        endpoint = f"http://127.0.0.1:{port}/{ACCOUNT}"
        self.definition = {"url": "az://felix", "endpoint": endpoint, "account": ACCOUNT, "account_key": ACCOUNT_KEY}
        self.denied = self.definition | {"account_key": base64.b64encode(b"wrong").decode()}

        def listens():
            assert self._process.poll() is None, (folder / "azurite.log").read_text()
            with socket.socket() as probe:
                return probe.connect_ex(("127.0.0.1", port)) == 0

        until("Azurite listens", listens, 120)
        self._container = ContainerClient(endpoint, "felix", {"account_name": ACCOUNT, "account_key": ACCOUNT_KEY})
        self._container.create_container()

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self._process.kill()
        self._process.wait()

    def objects(self, prefix):
        return {blob.name: blob.size for blob in self._container.list_blobs(prefix)}
