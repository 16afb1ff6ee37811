"""The servers export OTLP traces. `bench/tests/traces.rs` follows a record through the gateway and the SDK."""

import json
import socket

from support.bridged import SMALL, Bridge, in_region
from support.cluster import Cluster
from support.collector import Collector, traceparent
from support.processes import series
from support.waiting import until


def test_a_request_of_a_broker_is_one_trace_across_both_servers(tmp_path):
    with Collector() as collector, Cluster(tmp_path, instances=0) as cluster:
        cluster.server_env = {"OTEL_EXPORTER_OTLP_ENDPOINT": collector.url, "OTEL_BSP_SCHEDULE_DELAY": "100"}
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


def dropped(broker, reason):
    return series(broker.ready["metrics_url"], f'felix_trace_spans_dropped_total{{reason="{reason}"}}')[0]


def sampled(traces):
    return [{"value": "x", "headers": {"traceparent": traceparent(trace)}} for trace in traces]


def test_a_kafka_record_keeps_its_trace_in_fetches_groups_and_across_the_bridge(tmp_path):
    with (
        Collector() as home,
        Collector() as away,
        in_region(tmp_path, "eu", *SMALL, f"--trace-endpoint={home.url}") as eu,
        in_region(tmp_path, "us", *SMALL, f"--trace-endpoint={away.url}") as us,
    ):
        eu.run("stream", "create", stream := "traced", "--durable")
        eu.produce(stream, [{"value": "x", "headers": {"traceparent": traceparent(1, False)}}, *sampled([2])])
        assert dict(eu.read(stream, 2)[1].headers()) == {"traceparent": traceparent(2).encode()}
        until("the produce and the fetch", lambda: home.names(2) == [f"commit {stream}", f"deliver {stream}"])
        eu.run("group", "poll", stream, "workers", "--ack", "--count=2")
        until("the poll", lambda: home.names(2).count(f"deliver {stream}") == 2)
        assert home.names(1) == []

        Bridge(eu, us, [stream]).copy()
        until("the commit of the copy", lambda: f"commit {stream}" in away.names(2))
        assert traceparent(2) in json.dumps(us.records(stream, "--output=json"))

        assert dropped(eu.brokers[0], "export_failed") == 0
        home.rejected = 300
        eu.produce(stream, sampled([3]))
        until("the rejected span is counted", lambda: dropped(eu.brokers[0], "export_failed") == 1)


def test_the_standard_variables_name_the_collector_and_a_client_causes_only_so_many_spans(tmp_path):
    with Collector() as collector, Cluster(tmp_path, brokers=0) as cluster:
        cluster.server_env = {
            "OTEL_EXPORTER_OTLP_ENDPOINT": collector.url,
            "OTEL_EXPORTER_OTLP_HEADERS": "authorization=Bearer%20key",
            "OTEL_SERVICE_NAME": "edge",
        }
        broker = cluster.broker("--trace-client-spans-per-sec=1")
        cluster.run("stream", "create", "jobs", "--durable")
        for trace in range(1, 6):
            cluster.run("pub", "jobs", f"--header=traceparent={traceparent(trace)}", stdin="x\n")
        # One page has all five, so they arrive in the same second.
        cluster.run("sub", "jobs", "--from=earliest", "--until-end")
        over_limit = dropped(broker, "limit")
        assert over_limit >= 4 and broker.stop() == 0
        assert sum(len(collector.names(trace)) for trace in range(1, 6)) == 10 - over_limit
        assert {service for service, _ in collector.spans} == {"edge"}
        assert collector.authorizations == {"Bearer key"}


def test_a_collector_that_hangs_or_is_down_costs_only_spans(tmp_path):
    with socket.create_server(("127.0.0.1", 0)) as silent:
        flags = [f"--trace-endpoint=http://127.0.0.1:{silent.getsockname()[1]}", "--trace-client-spans-per-sec=1000000"]
        with in_region(tmp_path, "eu", *flags) as region:
            region.run("stream", "create", stream := "traced", "--durable")
            assert len(region.produce(stream, sampled(range(1, 15_001)))) == 15_000
            assert len(region.records(stream)) == 15_000
            assert dropped(region.brokers[0], "queue_full") > 0
            silent.close()
            until("the requests fail", lambda: dropped(region.brokers[0], "export_failed") > 4_096)
            assert region.produce(stream, sampled([1])) == [15_000]
            assert region.brokers[0].stop() == 0
            assert region.brokers[0].log.read_text().count("the trace collector fails") == 1
