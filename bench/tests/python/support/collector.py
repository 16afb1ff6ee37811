"""An OTLP/HTTP collector on loopback."""

import http.server
import threading
from typing import Any, Self

from opentelemetry.proto.collector.trace.v1.trace_service_pb2 import (
    ExportTraceServiceRequest,
    ExportTraceServiceResponse,
)


def traceparent(trace: int, sampled: bool = True) -> str:
    return f"00-{trace:032x}-b7ad6b7169203331-{sampled:02x}"


class Handler(http.server.BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    server: "Collector"

    def do_POST(self) -> None:
        assert self.path == "/v1/traces"
        request = ExportTraceServiceRequest.FromString(self.rfile.read(int(self.headers["content-length"])))
        self.server.authorizations.add(self.headers["authorization"])
        for batch in request.resource_spans:
            service = next(own.value.string_value for own in batch.resource.attributes if own.key == "service.name")
            self.server.spans += [(service, span) for scope in batch.scope_spans for span in scope.spans]
        body = ExportTraceServiceResponse(partial_success={"rejected_spans": self.server.rejected}).SerializeToString()
        self.send_response(200)
        self.send_header("content-length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, *_: Any) -> None:
        pass


class Collector(http.server.ThreadingHTTPServer):
    """Keeps each span with the name of its service."""

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), Handler)
        self.url = f"http://127.0.0.1:{self.server_port}"
        self.spans: list[tuple[str, Any]] = []
        self.authorizations: set[str | None] = set()
        # How many spans of each request it claims to reject.
        self.rejected = 0

    def __enter__(self) -> Self:
        threading.Thread(target=self.serve_forever, daemon=True).start()
        return self

    def __exit__(self, *_: object) -> None:
        self.shutdown()
        self.server_close()

    def names(self, trace: int) -> list[str]:
        return sorted(span.name for _, span in self.spans if span.trace_id == trace.to_bytes(16))
