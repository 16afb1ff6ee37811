//! Spans for the commit and the delivery of sampled records. Scope: one per core, and only if traces are exported.
//! Owns: how many spans each client and tenant has caused in the current second.
//! Invariants: a span that exceeds a limit or finds the queue full is counted and dropped; nothing waits for the exporter.
//! Not here: which records are sampled (their `traceparent` decides), encoding and sending (the broker's `node::spans`).

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::mpsc::SyncSender;
use std::time::Duration;

use felix_runtime::clock::Tick;
use felix_wire::client::trace_context::Sampled;
use felix_wire::client::{Duplicate, Records};
use felix_wire::error_code::ErrorCode;
use felix_wire::id::{Offset, ShardIndex};

use crate::admin_messages::StreamRoute;
use crate::env::Env;
use crate::id::{NO_OFFSET, ShardId};
use crate::projection::hash::Map;

const WINDOW: Duration = Duration::from_secs(1);
/// A tenant may cause as many spans as this many of its clients.
const CLIENTS_PER_TENANT: u64 = 10;

/// The cores' end of the queue to the exporter.
#[derive(Clone, Debug)]
pub struct SpanQueue {
    pub sender: SyncSender<Span>,
    pub counts: Arc<SpanCounts>,
    /// How many spans one client may cause on one core in a second.
    pub client_spans_max: u64,
}

/// What became of the process's spans. Cores write here only when they drop some.
#[derive(Debug, Default)]
pub struct SpanCounts {
    pub exported: AtomicU64,
    pub over_limit: AtomicU64,
    pub queue_full: AtomicU64,
    pub export_failed: AtomicU64,
}

/// A finished span. The exporter gives it an id.
#[derive(Debug)]
pub struct Span {
    pub records: Sampled,
    pub source: Source,
    pub end: Tick,
    pub operation: Operation,
}

/// What the spans of one batch have in common.
#[derive(Clone, Debug)]
pub struct Source {
    pub stream: Arc<StreamRoute>,
    pub shard: ShardIndex,
    /// The subject of the client's token; `None` for a Kafka client.
    pub client: Option<Arc<str>>,
    pub start: Tick,
}

#[derive(Debug)]
pub enum Operation {
    /// `offset` is that of the first record that was stored. `duplicates` of them were left out for their ids.
    Commit {
        offset: Option<Offset>,
        duplicates: u32,
    },
    FailedCommit(ErrorCode),
    Deliver,
    DeliverToGroup {
        group: Arc<str>,
        attempt: u32,
    },
}

/// The sampled records of a publish in flight.
#[derive(Debug)]
pub struct Commit {
    sampled: Vec<Sampled>,
    source: Source,
}

/// Where a batch was stored, apart from its duplicates.
pub type Stored<'a> = (Option<Offset>, &'a [Duplicate]);

/// Creates the spans of one core.
#[derive(Debug)]
pub struct Spans {
    queue: SpanQueue,
    window_end: Tick,
    tenants: Map<Arc<str>, TenantUse>,
}

#[derive(Debug, Default)]
struct TenantUse {
    spans: u64,
    /// A tenant's Kafka clients count as one.
    clients: Map<Option<Arc<str>>, u64>,
}

impl Spans {
    pub fn new(queue: SpanQueue) -> Spans {
        Spans { queue, window_end: Tick::ZERO, tenants: Map::default() }
    }

    /// Begins the spans of a publish, if it has sampled records. `client` is called only then.
    pub(crate) fn begin_commit(
        &mut self,
        records: &Records,
        shard: ShardId,
        client: impl FnOnce() -> Option<Arc<str>>,
        env: &Env,
    ) -> Option<Box<Commit>> {
        let mut sampled = Some(Sampled::in_run(records, 0)).filter(|sampled| !sampled.is_empty())?;
        let source = self.admit(&mut sampled, shard, client(), env)?;
        sampled.shrink_to_fit();
        Some(Box::new(Commit { sampled, source }))
    }

    /// Ends the spans of a publish.
    pub(crate) fn end_commit(&self, commit: &Commit, outcome: Result<Stored<'_>, &ErrorCode>, now: Tick) {
        for records in &commit.sampled {
            let operation = match outcome {
                Ok(stored) => committed(records, stored),
                Err(code) => Operation::FailedCommit(code.clone()),
            };
            self.send(Span { records: records.clone(), source: commit.source.clone(), end: now, operation });
        }
    }

    /// Marks the moment at which records were handed to a client's connection.
    pub(crate) fn delivered(
        &mut self,
        mut sampled: Vec<Sampled>,
        shard: ShardId,
        client: Option<Arc<str>>,
        operation: impl Fn() -> Operation,
        env: &Env,
    ) {
        let Some(source) = self.admit(&mut sampled, shard, client, env) else { return };
        for records in sampled {
            self.send(Span { records, source: source.clone(), end: env.now, operation: operation() });
        }
    }

    /// Drops what exceeds the limits. Returns `None` if nothing is left.
    fn admit(
        &mut self,
        sampled: &mut Vec<Sampled>,
        shard: ShardId,
        client: Option<Arc<str>>,
        env: &Env,
    ) -> Option<Source> {
        let stream = env.routes.route(shard.stream).filter(|_| !sampled.is_empty())?;
        sampled.truncate(self.charge(&stream.name.tenant, &client, sampled.len(), env.now));
        let source = || Source { stream: Arc::clone(stream), shard: shard.shard, client, start: env.now };
        (!sampled.is_empty()).then(source)
    }

    /// Returns how many of the `wanted` spans the client may cause now.
    fn charge(&mut self, tenant: &Arc<str>, client: &Option<Arc<str>>, wanted: usize, now: Tick) -> usize {
        if now >= self.window_end {
            self.window_end = now + WINDOW;
            self.tenants.clear();
        }
        let (max, wanted) = (self.queue.client_spans_max, wanted as u64);
        let tenant = self.tenants.entry(Arc::clone(tenant)).or_default();
        let mut granted = wanted.min(max.saturating_mul(CLIENTS_PER_TENANT) - tenant.spans);
        if granted > 0 {
            let used = tenant.clients.entry(client.clone()).or_default();
            granted = granted.min(max - *used);
            *used += granted;
            tenant.spans += granted;
        }
        if granted < wanted {
            self.queue.counts.over_limit.fetch_add(wanted - granted, Relaxed);
        }
        granted as usize
    }

    fn send(&self, span: Span) {
        if self.queue.sender.try_send(span).is_err() {
            self.queue.counts.queue_full.fetch_add(1, Relaxed);
        }
    }
}

fn committed(records: &Sampled, (base, duplicates): Stored<'_>) -> Operation {
    let before = |index| duplicates.partition_point(|duplicate| u64::from(duplicate.index) < index) as u64;
    let skipped = before(records.first);
    let duplicates = (before(records.first + u64::from(records.count)) - skipped) as u32;
    let base = base.filter(|base| duplicates < records.count && *base != NO_OFFSET);
    Operation::Commit { offset: base.map(|base| Offset(base.0 + records.first - skipped)), duplicates }
}

#[cfg(test)]
mod tests {
    use felix_wire::client::trace_context::TraceParent;

    use super::*;

    #[test]
    fn a_client_and_a_tenant_each_have_a_limit_for_every_second() {
        let (sender, counts) = (std::sync::mpsc::sync_channel(1).0, Arc::<SpanCounts>::default());
        let mut spans = Spans::new(SpanQueue { sender, counts: Arc::clone(&counts), client_spans_max: 5 });
        let mut charge = |tenant: &str, client: u64, wanted, now| {
            spans.charge(&tenant.into(), &Some(client.to_string().into()), wanted, now)
        };
        assert_eq!([3, 3, 3].map(|wanted| charge("a", 0, wanted, Tick::ZERO)), [3, 2, 0]);
        assert!((1..CLIENTS_PER_TENANT).all(|client| charge("a", client, 5, Tick::ZERO) == 5));
        assert_eq!(charge("a", CLIENTS_PER_TENANT, 1, Tick::ZERO), 0);
        assert_eq!(charge("b", 0, 5, Tick::ZERO), 5);
        assert_eq!(charge("a", 0, 5, Tick::ZERO + WINDOW), 5);
        assert_eq!(counts.over_limit.load(Relaxed), 5);
    }

    #[test]
    fn duplicates_take_no_offsets() {
        let parent = TraceParent { trace_id: [1; 16], span_id: [1; 8], flags: 1 };
        let duplicates = [0, 2].map(|index| Duplicate { index, offset: None, earlier: None });
        let place = |(first, count)| {
            let records = Sampled { parent, state: None, first, count };
            match committed(&records, (Some(Offset(10)), &duplicates)) {
                Operation::Commit { offset, duplicates } => (offset.map(Offset::get), duplicates),
                other => panic!("{other:?}"),
            }
        };
        let expected = [(None, 1), (Some(10), 0), (Some(11), 1), (Some(12), 0)];
        assert_eq!([(0, 1), (1, 1), (2, 2), (4, 1)].map(place), expected);
    }
}
