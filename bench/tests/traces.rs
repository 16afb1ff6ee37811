//! Traces through a real gateway, broker and SDK, as a collector receives them. It is a binary of its own, because the
//! tracer provider is global and would add headers to the records of other tests.

use std::collections::BTreeSet;
use std::sync::{Arc, LazyLock, Mutex};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use felix_bench::Cluster;
use felix_harness::{private_address, until, within};
use felix_sdk::opentelemetry::context::FutureExt;
use felix_sdk::opentelemetry::trace::{SpanContext, TraceContextExt, TraceState, Tracer};
use felix_sdk::opentelemetry::{Context, SpanId, TraceFlags, TraceId, global};
use felix_sdk::{Bytes, Client, Compression, Job, Offset, Record, Settle, Start, Target};
use felix_wire::limits::RECORD_LEN_MAX;
use opentelemetry_otlp::{SpanExporter, WithExportConfig};
use opentelemetry_proto::tonic::collector::trace::v1::ExportTraceServiceRequest;
use opentelemetry_proto::tonic::common::v1::{KeyValue, any_value::Value};
use opentelemetry_proto::tonic::trace::v1::{self as otlp, span::SpanKind};
use opentelemetry_sdk::trace::{BatchConfigBuilder, BatchSpanProcessor, SdkTracerProvider};
use prost::Message;
use serde_json::json;
use tempfile::TempDir;

const CALLER: u64 = 0xb7ad_6b71_6920_3331;
const STATE: &str = "vendor=7,other=x";

/// Receives the spans of the brokers and of this process.
static COLLECTOR: LazyLock<Collector> = LazyLock::new(Collector::start);

struct Collector {
    url: String,
    spans: Arc<Mutex<Vec<otlp::Span>>>,
}

impl Collector {
    fn start() -> Collector {
        let listener = std::net::TcpListener::bind(private_address()).unwrap();
        let (url, spans) =
            (format!("http://{}", listener.local_addr().unwrap()), Arc::<Mutex<Vec<_>>>::default());
        let received = Arc::clone(&spans);
        let take = move |body: Bytes| async move {
            let resources = ExportTraceServiceRequest::decode(body).unwrap().resource_spans;
            let scopes = resources.into_iter().flat_map(|resource| resource.scope_spans);
            received.lock().unwrap().extend(scopes.flat_map(|scope| scope.spans));
        };
        std::thread::spawn(move || {
            listener.set_nonblocking(true).unwrap();
            let app = axum::Router::new().route("/v1/traces", axum::routing::post(take));
            let serve = async { axum::serve(tokio::net::TcpListener::from_std(listener)?, app).await };
            tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(serve)
        });
        let exporter = SpanExporter::builder().with_http().with_endpoint(format!("{url}/v1/traces")).build();
        let config = BatchConfigBuilder::default().with_scheduled_delay(Duration::from_millis(50)).build();
        let processor = BatchSpanProcessor::builder(exporter.unwrap()).with_batch_config(config).build();
        global::set_tracer_provider(SdkTracerProvider::builder().with_span_processor(processor).build());
        Collector { url, spans }
    }

    fn trace(&self, trace: u128) -> Vec<otlp::Span> {
        let mut spans = self.spans.lock().unwrap().clone();
        spans.retain(|span| span.trace_id == trace.to_be_bytes());
        spans.sort_by_key(|span| span.start_time_unix_nano);
        spans
    }

    /// Waits until the trace has `count` spans with this name, and returns them in the order of their starts.
    async fn named(&self, trace: u128, name: &str, count: usize) -> Vec<otlp::Span> {
        let find = async || {
            let spans = Vec::from_iter(self.trace(trace).into_iter().filter(|span| span.name == name));
            (spans.len() >= count).then_some(spans)
        };
        let spans = until(&format!("{count} spans `{name}` in trace {trace}"), find).await;
        assert_eq!(spans.len(), count, "{spans:#?}");
        spans
    }

    async fn one(&self, trace: u128, name: &str) -> otlp::Span {
        self.named(trace, name, 1).await.remove(0)
    }
}

/// A `felix dev` with the durable stream `jobs` and the in-memory stream `done`.
struct Traced {
    client: Client,
    dev: Cluster,
    _directory: TempDir,
}

impl Traced {
    async fn start(flags: &[&str]) -> Traced {
        let (directory, endpoint) =
            (tempfile::tempdir().unwrap(), format!("trace_endpoint={}", COLLECTOR.url));
        let settings = ["--set", "pin=false", "--set", "spin_us=0", "--set", &endpoint];
        let dev = Cluster::start(directory.path(), "0-1", &[&settings, flags].concat()).unwrap();
        dev.create_durable_stream("jobs", 1).unwrap();
        dev.create_stream("done", 1).unwrap();
        let client = dev.ready().client().token_file(&dev.ready().token_file);
        Traced { client: client.connect().await.unwrap(), dev, _directory: directory }
    }

    fn post(&self, parent: &str, body: &serde_json::Value) {
        let file: serde_json::Value =
            serde_json::from_slice(&std::fs::read(self.dev.ready_file()).unwrap()).unwrap();
        let (ready, gateway) =
            (self.dev.ready(), file["gateway_url"].as_str().unwrap().replace("https", "http"));
        let token = std::fs::read_to_string(&ready.token_file).unwrap();
        let agent = ureq::Agent::config_builder().proxy(None).build().new_agent();
        (agent.post(format!("{gateway}/v1/namespaces/{}/streams/jobs/records", ready.namespace)))
            .header("authorization", format!("Bearer {}", token.trim()))
            .header("traceparent", parent)
            .header("tracestate", STATE)
            .send_json(body)
            .unwrap();
    }
}

fn traceparent(trace: u128, flags: u8) -> String {
    format!("00-{trace:032x}-{CALLER:016x}-{flags:02x}")
}

fn caller(trace: u128, flags: TraceFlags) -> Context {
    let state: TraceState = STATE.parse().unwrap();
    let span = SpanContext::new(TraceId::from(trace), SpanId::from(CALLER), flags, true, state);
    Context::new().with_remote_span_context(span)
}

/// An attribute as text; empty if the span lacks it.
fn attribute(span: &otlp::Span, name: &str) -> String {
    let value = |pair: &KeyValue| pair.value.clone().filter(|_| pair.key == name)?.value;
    match span.attributes.iter().find_map(value) {
        Some(Value::StringValue(text)) => text,
        Some(Value::IntValue(number)) => number.to_string(),
        None => String::new(),
        Some(other) => panic!("{name} is {other:?}"),
    }
}

fn attributes(spans: &[otlp::Span], name: &str) -> Vec<String> {
    spans.iter().map(|span| attribute(span, name)).collect()
}

fn has_failed(span: &otlp::Span) -> bool {
    span.status.as_ref().is_some_and(|status| status.code == 2)
}

fn unix_ns() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_nanos() as u64
}

#[tokio::test(flavor = "multi_thread")]
async fn one_trace_leads_from_an_http_publish_through_the_broker_to_a_workers_second_attempt() {
    const TRACE: u128 = 1;
    let (traced, began) = (Traced::start(&["--gateway"]).await, unix_ns());
    let mut results = traced.client.subscribe("done").open().await.unwrap();
    traced.post(&traceparent(TRACE, 1), &json!({"records": [{"payload": "job"}]}));

    let done = traced.client.publisher("done").open().await.unwrap();
    let handler = move |job: Job| {
        let done = done.clone();
        async move {
            if job.delivery.claim.attempts == 1 {
                return Err("the database is down".to_owned());
            }
            tokio::task::yield_now().await;
            drop(global::tracer("application").start("query"));
            done.send("result", None).await.unwrap().await.map(drop).map_err(|error| error.to_string())
        }
    };
    let (group, mut result) = (traced.client.group("jobs", "workers").unwrap(), None);
    let worker = group.nack_backoff(Duration::from_millis(1), Duration::from_millis(1)).worker();
    let stop = async { result = results.next_record().await };
    within("the job is done", worker.wait(Duration::from_millis(100)).run_jobs(handler, stop)).await.unwrap();

    let commit = COLLECTOR.one(TRACE, "commit jobs").await;
    let deliveries = COLLECTOR.named(TRACE, "deliver jobs", 2).await;
    let attempts = COLLECTOR.named(TRACE, "process jobs", 2).await;
    for span in deliveries.iter().chain(&attempts).chain([&commit]) {
        assert_eq!(span.parent_span_id, CALLER.to_be_bytes(), "{span:?}");
        let names = ["system", "destination.name", "destination.partition.id", "felix.offset"];
        assert_eq!(
            names.map(|name| attribute(span, &format!("messaging.{name}"))),
            ["felix", "jobs", "0", "0"]
        );
    }
    for spans in [&deliveries, &attempts] {
        assert_eq!(attributes(spans, "messaging.felix.attempt"), ["1", "2"]);
        assert_eq!(attributes(spans, "messaging.consumer.group.name"), ["workers"; 2]);
    }
    assert_eq!(attempts[0].status.as_ref().unwrap().message, "the database is down");
    assert!(has_failed(&attempts[0]) && !has_failed(&attempts[1]) && !has_failed(&commit));

    let send = COLLECTOR.one(TRACE, "send done").await;
    assert_eq!((send.kind(), attempts[1].kind()), (SpanKind::Producer, SpanKind::Consumer));
    assert_eq!(send.parent_span_id, attempts[1].span_id);
    assert_eq!(COLLECTOR.one(TRACE, "query").await.parent_span_id, attempts[1].span_id);
    for name in ["commit done", "deliver done"] {
        assert_eq!(COLLECTOR.one(TRACE, name).await.parent_span_id, send.span_id);
    }
    let context = result.unwrap().unwrap().1.trace_context();
    assert_eq!(context.span().span_context().span_id().to_bytes(), send.span_id[..]);

    let spans = COLLECTOR.trace(TRACE);
    assert_eq!(BTreeSet::from_iter(spans.iter().map(|span| &span.span_id)).len(), 9, "{spans:#?}");
    for span in spans {
        let times = [began, span.start_time_unix_nano, span.end_time_unix_nano, unix_ns()];
        assert!(times.is_sorted() && span.trace_state == STATE, "{span:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_record_keeps_its_own_context_and_only_sampled_ones_get_spans() {
    let (traced, [request, own, unsampled, sdk]) = (Traced::start(&["--gateway"]).await, [10, 11, 12, 13]);
    let with_own = json!({"payload": "b", "headers": {"traceparent": traceparent(own, 1)}});
    let records = json!([{"payload": "a"}, {"payload": "a"}, with_own]);
    traced.post(&traceparent(request, 1), &json!({"records": records}));
    traced.post("not a context", &json!({"records": [{"payload": "c"}]}));
    let publisher = traced.client.publisher("jobs").open().await.unwrap();
    let bare = publisher.send("d", None).with_context(caller(unsampled, TraceFlags::default()));
    bare.await.unwrap().await.unwrap();
    let record = Record::new("e").header("traceparent", traceparent(own, 1));
    let send = publisher.send_record(&record).with_context(caller(sdk, TraceFlags::SAMPLED));
    send.await.unwrap().await.unwrap();

    let mut events = traced.client.subscribe("jobs").from(Start::Earliest).open().await.unwrap();
    for (trace, headers) in [(request, 2), (request, 2), (own, 1), (0, 0), (unsampled, 2), (own, 1)] {
        let (_, record) = within("a record", events.next_record()).await.unwrap().unwrap();
        let found = record.trace_context().span().span_context().trace_id();
        assert_eq!((found, record.headers.len()), (TraceId::from(trace), headers), "{record:?}");
    }
    for name in ["commit jobs", "deliver jobs"] {
        assert_eq!(attribute(&COLLECTOR.one(request, name).await, "messaging.batch.message_count"), "2");
        assert_eq!(attributes(&COLLECTOR.named(own, name, 2).await, "messaging.felix.offset"), ["2", "5"]);
    }
    let send = COLLECTOR.one(sdk, "send jobs").await;
    assert_eq!((send.kind(), &send.links[0].trace_id[..]), (SpanKind::Client, &own.to_be_bytes()[..]));
    assert_eq!(COLLECTOR.trace(unsampled), []);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_trace_continues_after_a_panic_a_dead_letter_and_a_redrive() {
    const TRACE: u128 = 20;
    let traced = Traced::start(&[]).await;
    let publisher = traced.client.publisher("jobs").open().await.unwrap();
    let receipt = {
        let _current = caller(TRACE, TraceFlags::SAMPLED).attach();
        publisher.try_publish("job", None).unwrap()
    };
    receipt.await.unwrap();
    let (group, runs) = (traced.client.group("jobs", "workers").unwrap(), Mutex::new(0..));
    let handler = move |_| {
        let run = runs.lock().unwrap().next();
        async move {
            assert_ne!(run, Some(0), "the first run panics");
            if run == Some(1) { Settle::DeadLetter } else { Settle::Ack }
        }
    };
    let stop = async {
        until("a dead letter", async || group.dead_letters(0).await.unwrap().pop()).await;
        group.redrive(0, Offset(0)).await.unwrap();
        COLLECTOR.named(TRACE, "process jobs", 3).await;
    };
    let quick = group.clone().nack_backoff(Duration::from_millis(1), Duration::from_millis(1));
    quick.worker().wait(Duration::from_millis(100)).run(handler, stop).await.unwrap();

    let (send, runs) =
        (COLLECTOR.one(TRACE, "send jobs").await, COLLECTOR.named(TRACE, "process jobs", 3).await);
    assert_eq!(attributes(&runs, "error.type"), ["panic", "dead_letter", ""]);
    let deliveries = COLLECTOR.named(TRACE, "deliver jobs", 3).await;
    assert!(runs.iter().chain(&deliveries).all(|span| span.parent_span_id == send.span_id));
}

#[tokio::test(flavor = "multi_thread")]
async fn spans_report_duplicates_refusals_conditional_and_compressed_publishes() {
    let traced = Traced::start(&[]).await;
    let sampled = |trace| caller(trace, TraceFlags::SAMPLED);
    traced.dev.felix(&["stream", "create", "packed", "--durable"]).unwrap();
    let mut events = traced.client.subscribe("packed").open().await.unwrap();
    let publisher = traced.client.publisher("packed").compression(Compression::Lz4).open().await.unwrap();
    let record = Record::new("text ".repeat(2_000)).id("once");
    for trace in [30, 31] {
        publisher.send_record(&record).with_context(sampled(trace)).await.unwrap().await.unwrap();
    }
    within("the record", events.next()).await.unwrap().unwrap();
    COLLECTOR.one(30, "deliver packed").await;
    assert_eq!(attribute(&COLLECTOR.one(31, "commit packed").await, "messaging.felix.duplicates"), "1");

    let (log, payloads) = (traced.client.log("jobs").unwrap(), [Bytes::from("first")]);
    for (trace, error) in [(32, ""), (33, "offset_mismatch")] {
        let result =
            log.publish_if(Target::Shard(0), &payloads, Offset(0)).with_context(sampled(trace)).await;
        assert_eq!(result.is_ok(), error.is_empty());
        for name in ["send jobs", "commit jobs"] {
            let span = COLLECTOR.one(trace, name).await;
            assert_eq!((&*attribute(&span, "error.type"), has_failed(&span)), (error, result.is_err()));
        }
    }

    // The largest record has no room for a context, and is sent without one.
    let publisher = traced.client.publisher("done").open().await.unwrap();
    publisher.send(vec![0; RECORD_LEN_MAX], None).with_context(sampled(34)).await.unwrap().await.unwrap();
    let too_large = publisher.send(vec![0; RECORD_LEN_MAX + 1], None).with_context(sampled(35)).await;
    assert!(too_large.is_err() && has_failed(&COLLECTOR.one(35, "send done").await));
}
