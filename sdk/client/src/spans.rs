//! OpenTelemetry spans for sends and handlers, and the W3C trace context in records' headers. Scope: per send or handler.
//! Invariants: a record's own context is never replaced; a context is left out rather than make a send fail; a retry sends
//! the same bytes. Without the `otel` feature, `spans/disabled.rs` takes this module's place.

use std::sync::Arc;

use bytes::Bytes;
use felix_wire::client::trace_context::{PARENT_HEADER, STATE_HEADER, TraceParent, trace_state};
use felix_wire::client::{Entry, Headers, Records};
use felix_wire::error_code::ErrorCode;
use felix_wire::id::Offset;
use felix_wire::limits::{KEY_LEN_MAX, RECORD_LEN_MAX};
use opentelemetry::context::FutureExt;
use opentelemetry::global::{self, BoxedSpan, BoxedTracer};
use opentelemetry::trace::{
    Link, Span, SpanBuilder, SpanContext, SpanKind, Status, TraceContextExt, TraceFlags, TraceState,
};
use opentelemetry::{Context, KeyValue, SpanId, TraceId};

use crate::client::Shared;
use crate::group::Polled;
use crate::group::worker::job::Detail;
use crate::group::worker::run::{Decision, Handled};
use crate::name::StreamName;
use crate::publish::Payloads;
use crate::record::Record;
use crate::{Settle, WorkerEvent};

/// OpenTelemetry's default limit for a span.
const LINKS_MAX: usize = 128;
/// A send that contexts would take above this size goes without them. The rest of a frame is for its names and key.
const RUN_LEN_MAX: usize = RECORD_LEN_MAX - 2 * KEY_LEN_MAX;

impl Record {
    /// The trace context in the record's `traceparent` and `tracestate` headers. It is empty if the record has no valid one.
    /// A worker's handler already runs in this trace; other readers use it as the parent of their spans.
    ///
    /// ```no_run
    /// # use felix_sdk_client as felix_sdk;
    /// # async fn example(mut events: felix_sdk::Subscription) -> Result<(), Box<dyn std::error::Error>> {
    /// use felix_sdk::opentelemetry::{global, trace::Tracer};
    ///
    /// while let Some(next) = events.next_record().await {
    ///     let (_, record) = next?;
    ///     let _span = global::tracer("indexer").start_with_context("index", &record.trace_context());
    /// }
    /// # Ok(()) }
    /// ```
    pub fn trace_context(&self) -> Context {
        let header = |wanted| self.headers.iter().rfind(|(name, _)| name == wanted)?.1.as_deref();
        as_context(extract(header))
    }
}

/// What the spans of one publisher or worker have in common.
pub(crate) struct Spans {
    name: String,
    attributes: Vec<KeyValue>,
}

/// The span of one send, if it is recorded. It ends when it is dropped.
#[derive(Debug, Default)]
pub(crate) struct SendSpan(Option<BoxedSpan>);

impl Spans {
    pub(crate) fn of_sends(client: &Shared, stream: &StreamName) -> Spans {
        Spans::new("send", client, stream)
    }

    pub(crate) fn of_handlers(client: &Shared, stream: &StreamName, group: &str) -> Spans {
        let mut spans = Spans::new("process", client, stream);
        spans.attributes.push(shared("messaging.consumer.group.name", group));
        spans
    }

    fn new(operation: &'static str, client: &Shared, stream: &StreamName) -> Spans {
        let mut attributes = vec![
            KeyValue::new("messaging.system", "felix"),
            KeyValue::new("messaging.operation.name", operation),
            KeyValue::new("messaging.operation.type", operation),
            shared("messaging.destination.name", stream.stream()),
            shared("messaging.felix.namespace", stream.namespace()),
        ];
        if let Some((host, port)) = client.first_seed.rsplit_once(':') {
            attributes.push(shared("server.address", host.trim_matches(['[', ']'])));
            attributes.extend(port.parse::<i64>().map(|port| KeyValue::new("server.port", port)));
        }
        Spans { name: format!("{operation} {}", stream.stream()), attributes }
    }

    /// Starts the span of a send in the current context, and gives its context to the records that have none. If that
    /// turns bare values into entries, they get `key` too.
    pub(crate) fn send(&self, payloads: Payloads, key: Option<&[u8]>) -> (Payloads, SendSpan) {
        let records = payloads.as_slice().iter().map(|record| &record[..]);
        match self.start_send(records, payloads.is_annotated(), key) {
            (Some(entries), span) => (Payloads::Entries(entries), span),
            (None, span) => (payloads, span),
        }
    }

    /// Like `send`, for a conditional publish.
    pub(crate) fn send_run(&self, run: Records) -> (Records, SendSpan) {
        let (entries, span) = self.start_send(run.iter(), run.is_annotated(), None);
        (entries.and_then(|entries| Records::from_payloads(entries).into_annotated()).unwrap_or(run), span)
    }

    /// Returns the entries to send instead of `records`, if a context was added.
    fn start_send<'a>(
        &self,
        records: impl ExactSizeIterator<Item = &'a [u8]> + Clone,
        annotated: bool,
        key: Option<&[u8]>,
    ) -> (Option<Vec<Bytes>>, SendSpan) {
        let has_context = |record: &[u8]| {
            annotated && Entry::header_of(record, PARENT_HEADER).and_then(TraceParent::parse).is_some()
        };
        let creates_context = !records.clone().all(has_context);
        let own = records.clone().filter(|_| annotated).filter_map(context_of).take(LINKS_MAX);
        let mut links = Vec::from_iter(own.map(Link::with_context));
        links.dedup();
        let count = Some(records.len() as i64).filter(|count| *count > 1);
        let span = self
            .builder(if creates_context { SpanKind::Producer } else { SpanKind::Client }, links)
            .with_attributes(
                (self.attributes.iter().cloned())
                    .chain(count.map(|count| KeyValue::new("messaging.batch.message_count", count))),
            )
            .start(&tracer());
        let is_needed = creates_context && span.span_context().is_valid();
        let entries = is_needed.then(|| {
            let added = encode(span.span_context());
            let convert = |record: &[u8]| match has_context(record) {
                true => Bytes::copy_from_slice(record),
                false if annotated => with_headers(Entry::stored(record, true), &added),
                false => with_headers(Entry { key, ..Entry::plain(record) }, &added),
            };
            Vec::from_iter(records.map(convert))
        });
        let fits =
            |entries: &Vec<Bytes>| entries.iter().map(|entry| 4 + entry.len()).sum::<usize>() <= RUN_LEN_MAX;
        (entries.filter(fits), SendSpan(Some(span).filter(Span::is_recording)))
    }

    /// Starts the span of one attempt at a record, as a child of the record's context.
    pub(crate) fn process(&self, polled: &Polled) -> ProcessSpan {
        let (claim, parent) = (polled.delivery.claim, polled.entry.as_deref().and_then(context_of));
        let attempt = KeyValue::new("messaging.felix.attempt", i64::from(claim.attempts));
        let links = Vec::from_iter(parent.clone().map(Link::with_context));
        let parent = as_context(parent);
        let span = self
            .builder(SpanKind::Consumer, links)
            .with_attributes(
                self.attributes
                    .iter()
                    .cloned()
                    .chain(place(claim.shard, Some(claim.offset)))
                    .chain([attempt]),
            )
            .start_with_context(&tracer(), &parent);
        ProcessSpan { context: parent.with_span(span), has_returned: false }
    }

    fn builder(&self, kind: SpanKind, links: Vec<Link>) -> SpanBuilder {
        SpanBuilder::from_name(self.name.clone()).with_kind(kind).with_links(links)
    }
}

impl SendSpan {
    pub(crate) fn stored(&mut self, shard: u32, offset: Option<Offset>) {
        self.0.take().into_iter().for_each(|mut span| span.set_attributes(place(shard, offset)));
    }

    pub(crate) fn failed(&mut self, code: Option<&ErrorCode>, error: &dyn std::fmt::Display) {
        let Some(mut span) = self.0.take() else { return };
        let kind = code.map_or_else(|| "_OTHER".to_owned(), ErrorCode::to_string);
        span.set_attribute(KeyValue::new("error.type", kind));
        span.set_status(Status::error(error.to_string()));
    }
}

/// The span of one run of a handler.
pub(crate) struct ProcessSpan {
    context: Context,
    has_returned: bool,
}

impl ProcessSpan {
    /// Runs the handler with the span as the current one.
    pub(crate) async fn run(mut self, handler: impl Future<Output = Handled>) -> Handled {
        let handled = handler.with_context(self.context.clone()).await;
        self.has_returned = true;
        match &handled {
            Ok(Decision { settle: Settle::Ack, .. }) => {}
            Ok(Decision { settle: Settle::Nack { .. }, .. }) => {
                self.fail("nack", "the handler nacked the record")
            }
            Ok(Decision { settle: Settle::DeadLetter, detail: Some(Detail::Rejected(reason)) }) => {
                self.fail("dead_letter", reason);
            }
            Ok(Decision { settle: Settle::DeadLetter, .. }) => {
                self.fail("dead_letter", "the handler rejected the record");
            }
            Err(WorkerEvent::HandlerFailed { error, .. }) => self.fail("handler_failed", error),
            Err(WorkerEvent::HandlerTimedOut(_)) => self.fail("timeout", "the handler timed out"),
            Err(_) => self.fail("_OTHER", "the handler failed"),
        }
        handled
    }

    fn fail(&self, kind: &'static str, description: &str) {
        let span = self.context.span();
        span.set_attribute(KeyValue::new("error.type", kind));
        span.set_status(Status::error(description.to_owned()));
    }
}

impl Drop for ProcessSpan {
    fn drop(&mut self) {
        if !self.has_returned && std::thread::panicking() {
            self.fail("panic", "the handler panicked");
        } else if !self.has_returned {
            self.fail("cancelled", "the worker stopped");
        }
        // A task that the handler has spawned may keep the context alive.
        self.context.span().end();
    }
}

/// It is looked up each time, because the application may install its provider later.
fn tracer() -> BoxedTracer {
    global::tracer("felix-sdk")
}

/// An attribute that is cheap to clone.
fn shared(name: &'static str, value: &str) -> KeyValue {
    KeyValue::new(name, Arc::<str>::from(value))
}

fn place(shard: u32, offset: Option<Offset>) -> impl Iterator<Item = KeyValue> {
    let offset = offset.map(|offset| KeyValue::new("messaging.felix.offset", offset.get().cast_signed()));
    offset.into_iter().chain([KeyValue::new("messaging.destination.partition.id", shard.to_string())])
}

fn context_of(entry: &[u8]) -> Option<SpanContext> {
    extract(|name| Entry::header_of(entry, name))
}

fn extract<'a>(header: impl Fn(&'static str) -> Option<&'a [u8]>) -> Option<SpanContext> {
    let TraceParent { trace_id, span_id, flags } = TraceParent::parse(header(PARENT_HEADER)?)?;
    let members = header(STATE_HEADER).and_then(trace_state).unwrap_or_default().split(',');
    let state = TraceState::from_key_value(members.filter_map(|member| member.trim().split_once('=')));
    let (trace, span) = (TraceId::from_bytes(trace_id), SpanId::from_bytes(span_id));
    Some(SpanContext::new(trace, span, TraceFlags::new(flags), true, state.unwrap_or_default()))
}

fn as_context(remote: Option<SpanContext>) -> Context {
    remote.map_or_else(Context::new, |remote| Context::new().with_remote_span_context(remote))
}

/// The headers that carry a context, as a list.
fn encode(context: &SpanContext) -> Vec<u8> {
    let parent = TraceParent {
        trace_id: context.trace_id().to_bytes(),
        span_id: context.span_id().to_bytes(),
        flags: context.trace_flags().to_u8(),
    };
    let mut headers = Vec::with_capacity(128);
    Headers::push(&mut headers, PARENT_HEADER.as_bytes(), Some(parent.to_string().as_bytes()));
    if let Some(state) = trace_state(context.trace_state().header().as_bytes()) {
        Headers::push(&mut headers, STATE_HEADER.as_bytes(), Some(state.as_bytes()));
    }
    headers
}

fn with_headers(entry: Entry<'_>, added: &[u8]) -> Bytes {
    let mut headers = Vec::with_capacity(2 * added.len());
    entry.headers.iter().for_each(|(name, value)| Headers::push(&mut headers, name, value));
    headers.extend_from_slice(added);
    Entry { headers: Headers::decode(&headers).unwrap_or(entry.headers), ..entry }.to_bytes()
}
