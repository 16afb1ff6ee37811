"""Both servers export OTLP traces, and a broker's request continues at the control plane."""

import http.server
import threading

from opentelemetry.proto.collector.trace.v1.trace_service_pb2 import ExportTraceServiceRequest

from deployment import Deployment
from waiting import until


class Collector(http.server.BaseHTTPRequestHandler):
    def do_POST(self):
        assert self.path == "/v1/traces"
        request = ExportTraceServiceRequest.FromString(self.rfile.read(int(self.headers["content-length"])))
        for batch in request.resource_spans:
            service = next(own.value.string_value for own in batch.resource.attributes if own.key == "service.name")
            self.server.spans += [(service, span) for scope in batch.scope_spans for span in scope.spans]
        self.send_response(200)
        self.end_headers()


def test_a_request_of_a_broker_is_one_trace_across_both_servers(tmp_path):
    with http.server.HTTPServer(("127.0.0.1", 0), Collector) as collector, Deployment(tmp_path) as cluster:
        collector.spans = []
        threading.Thread(target=collector.serve_forever, daemon=True).start()
        endpoint = f"http://127.0.0.1:{collector.server_port}"
        cluster.server_env = {"OTEL_EXPORTER_OTLP_ENDPOINT": endpoint, "OTEL_BSP_SCHEDULE_DELAY": "100"}
        cluster.ctrl()
        broker = cluster.broker()

        def joined():
            sent = {(span.trace_id, span.span_id) for service, span in collector.spans if service == "felix-broker"}
            served = [span for service, span in collector.spans if service == "felix-ctrl"]
            return {span.name for span in served if (span.trace_id, span.parent_span_id) in sent}

        until("a heartbeat is traced", lambda: "POST /v1/nodes/{node_id}/heartbeat" in joined())
        collector.shutdown()
        assert cluster.run("stream", "create", "served-without-a-collector").returncode == 0
        assert broker.stop() == 0
