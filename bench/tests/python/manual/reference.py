"""Reads metrics from the Rust sources. Run this file to rewrite the tables of docs/reference/metrics.md."""

import pathlib
import re
from collections.abc import Iterator
from typing import NamedTuple

ROOT = pathlib.Path(__file__).resolve().parents[4]
METRICS_PAGE = ROOT / "docs/reference/metrics.md"

# The section of a broker's metric is the first whose pattern matches the start of its name.
BROKER_SECTIONS = {
    "Kafka": "kafka_",
    "Tiered storage": "tier_",
    "Logs and volumes": "log_|volume_",
    "Streams and tenants": "stream_|tenant_",
    "Replication and forwarding": "peer_|quorum_|replica|broker_(forwards|replica|under_replicated|peers)",
    "Caches and groups": "cache_|group|requests|shards_unread",
    "Publishing and subscribing": "publish_|delivered_|sub|dedup_|ring_|broker_(json|ingress|cross_core)",
    "Client connections": "connections|client_|stalled_|quic_|auth_|streams_|frames_|protocol_|udp_|broker_frames",
    "Process and cores": "",
}
# Hand-written collectors set types and labels in code. An entry applies to its metric and to those that follow it in
# the same file, so a new metric needs an entry only if it differs from the one before it.
SHAPES = {
    "kafka_refused": "counter reason",
    "kafka_requests": "counter api error",
    "broker_credential_expires_in_seconds": "gauge",
    "broker_heartbeats": "counter",
    "broker_heartbeat_failures": "counter kind",
    "ready_state": "gauge",
    "tenant_published_messages": "counter tenant",
    "tenant_publish_queue_full": "counter tenant action",
    "tenant_metrics_overflow": "counter",
    "stream_requests": "counter tenant namespace stream kind",
    "stream_size_bytes": "gauge tenant namespace stream kind",
    "volume_size_bytes": "gauge volume",
    "publish_stage_seconds": "histogram stage",
    "log_sync_seconds": "histogram",
    "trace_spans_exported": "counter",
    "trace_spans_dropped": "counter reason",
    "tier_local_bytes": "gauge",
    "tier_written_bytes": "counter",
    "gateway_responses": "counter route result",
    "gateway_pool_used": "gauge pool",
    "bridge_records": "counter source destination",
    "bridge_lag_records": "gauge source destination",
    "bridge_state": "gauge source destination state",
}
HELP = r'"([A-Z0-9][^"\n]* [^"\n]*)"'
# A name and its help text, or a help text that is bound first and then passed after the name.
DESCRIPTOR = re.compile(rf'"(\w+)",\s*(?:help: )?{HELP}|let help =\s*{HELP};(?s:.*?)"(\w+)",\s*help\b')


class Metric(NamedTuple):
    name: str
    """Without `felix_` and `_total`."""
    kind: str
    labels: list[str]
    help: str

    def row(self) -> str:
        name = f"felix_{self.name}{'_total' if self.kind == 'counter' else ''}"
        labels = ", ".join(f"`{label}`" for label in self.labels)
        return f"| `{name}` | {self.kind} | {labels} | {self.help.removesuffix('.')} |\n".replace("|  |", "| |")


def source(*patterns: str) -> str:
    """The Rust files that match, without tests and comment lines."""
    texts = []
    for pattern in patterns:
        paths = sorted(path for path in ROOT.glob(pattern) if not {"tests", "tests.rs"} & set(path.parts[-3:]))
        assert paths, f"no source matches {pattern}"
        texts += [path.read_text().partition("#[cfg(test)]\nmod tests {")[0] for path in paths]
    return re.sub(r"^ *//.*\n", "", "".join(texts), flags=re.M)


def descriptors(text: str) -> dict[str, str]:
    """The help text of each metric that `text` registers."""
    found = {match[1] or match[4]: match[2] or match[3] for match in DESCRIPTOR.finditer(text)}
    unmatched = set(re.findall(HELP, text)) - set(found.values())
    assert not unmatched, f"cannot find the metrics of these help texts: {unmatched}"
    return found


def collected(pattern: str, prefix: str = "") -> Iterator[Metric]:
    shape: list[str] = []
    for name, help_text in descriptors(source(pattern)).items():
        name = prefix + name.removeprefix("felix_")
        shape = SHAPES.get(name, "").split() or shape
        assert shape, f"add {name} to SHAPES"
        yield Metric(name, shape[0], shape[1:], help_text)


def broker_metrics() -> Iterator[Metric]:
    counters = source("shardcore/datapath/src/count/counters.rs")
    for kind, name, help_text in re.findall(r'(Counter|Gauge) "(\w+)"\s+"(.*)";', counters):
        yield Metric(name, kind.lower(), ["core"], help_text)
    yield from collected("shardcore/src/node/metrics.rs")
    yield from collected("shardcore/src/node/metrics/*.rs")


def control_plane_metrics() -> Iterator[Metric]:
    text = source("ctrl/src/process/metrics.rs")
    for name, help_text in descriptors(text).items():
        if re.search(rf'GroupGauge {{\s*name: "{name}"', text):
            label_set, kind = "GroupLabels", "Gauge"
        else:
            (field,) = re.findall(rf'"{name}",[^;]*?(\w+)\.clone\(\)', text)
            ((label_set, kind),) = re.findall(rf"\b{field}: (?:Family<(\w+), )?(Counter|Gauge)>?,", text)
        fields = "".join(re.findall(rf"struct {label_set} {{(.*?)}}", text, re.S))
        yield Metric(name, kind.lower(), re.findall(r"(\w+): ", fields), help_text)


def metrics_page() -> str:
    """The page with the table of each section rewritten."""
    tables: dict[str, list[Metric]] = {heading: [] for heading in BROKER_SECTIONS}
    for metric in broker_metrics():
        section = next(heading for heading, start in BROKER_SECTIONS.items() if re.match(start, metric.name))
        tables[section].append(metric)
    tables["Control plane"] = list(control_plane_metrics())
    tables["Gateway"] = list(collected("sdk/gateway/src/monitor.rs"))
    tables["Bridge"] = list(collected("sdk/bridge/src/monitor.rs", "bridge_"))
    page = METRICS_PAGE.read_text()
    for heading, metrics in tables.items():
        table = re.search(rf"# {heading}\n(?s:.*?)\| Meaning \|\n((?:\|.*\n)*)", page)
        assert table, f"{METRICS_PAGE.name} has no table under {heading}"
        rows = "|---|---|---|---|\n" + "".join(metric.row() for metric in metrics)
        page = page[: table.start(1)] + rows + page[table.end(1) :]
    return page


if __name__ == "__main__":
    METRICS_PAGE.write_text(metrics_page())
