//! Replaces the workload of the durable plans in [`SEEDS`] with a table in a compacted stream: a writer that updates and
//! deletes keys, and a reader that rebuilds the table again and again. Scope: one per scenario.
//! Invariants: the run ends only once every replica has led and served a log with nothing left to remove.
//! Not here: the checks (`history`).

mod history;

use std::net::SocketAddr;
use std::ops::Range;
use std::time::Duration;

use bytes::Bytes;
use felix_control::{Cleanup, CleanupPolicy};
use felix_datapath::cluster::TopicSettings;
use felix_datapath::fixtures::credentials::{NAMESPACE, TENANT};
use felix_logstore::id::Fsync;
use felix_runtime::clock::Tick;
use felix_runtime::sim::{Delivery, SimNet, SimRng};
use felix_wire::client::{AckMode, AckOutcome, Message, PublishAck, PublishHead, StreamRead};
use felix_wire::compression::Codec;
use felix_wire::frame::Frame;
use felix_wire::id::{Offset, ProducerId, RequestId, Sequence, ShardIndex};

use self::history::{History, Scan, Update};
use crate::broker::Machine;
use crate::catalog::stream_name;
use crate::cluster_plan::ClusterFault;
use crate::compression;
use crate::plan::{Plan, ScheduledEvent, chance};
use crate::queues::link::{Channel, Link, encode};
use crate::storage_plan::ScheduledStorageEvent;

pub const SEEDS: Range<u64> = 700_000..800_000;
const MS: Duration = Duration::from_millis(1);
/// About how many batches a run publishes.
const BATCHES: u32 = 150;

/// The stream's settings and the size of its table.
#[derive(Clone, Copy, Debug)]
pub struct TablePlan {
    /// The table is in its first shard.
    pub(crate) stream: usize,
    keys: u64,
    value_max: u64,
    tombstone_ms: u64,
    max_lag_ms: u64,
}

impl TablePlan {
    pub fn settings(self) -> TopicSettings {
        let cleanup = Cleanup {
            policy: CleanupPolicy::Compact,
            tombstone_retention_ms: Some(self.tombstone_ms),
            max_lag_ms: Some(self.max_lag_ms),
            ..Cleanup::default()
        };
        TopicSettings { cleanup, ..TopicSettings::default() }
    }
}

/// Call it before a cluster's faults are drawn, since they depend on the fsync policy.
pub fn add(plan: &mut Plan) {
    let Some(storage) = &mut plan.storage else { return };
    let rng = &mut SimRng::new(plan.seed ^ 0x7ab1_fe11);
    (plan.clients, plan.shards, plan.requests) = (Vec::new(), vec![1], None);
    // No acknowledged update may be lost, by a power loss or by retention.
    (storage.policy, storage.retention) = (Fsync::OnCommit, Default::default());
    storage.events.retain(|(_, what)| {
        !matches!(what, ScheduledStorageEvent::Delete { .. } | ScheduledStorageEvent::Create { .. })
    });
    plan.events.retain(|(_, what)| {
        matches!(what, ScheduledEvent::Pause { .. } | ScheduledEvent::Move { stream: 0, shard: 0, .. })
    });
    plan.heal_at += MS * 3_000;
    add_on(plan, 0, rng);
}

/// Adds a table in `stream`.
pub(crate) fn add_on(plan: &mut Plan, stream: usize, rng: &mut SimRng) {
    let Some(storage) = &mut plan.storage else { return };
    storage.segment_bytes_max = storage.segment_bytes_max.min(128 << 10);
    plan.table = Some(TablePlan {
        stream,
        keys: 4 << rng.below(6),
        value_max: 500 << rng.below(5),
        tombstone_ms: 100 << rng.below(4),
        max_lag_ms: 100 << rng.below(4),
    });
}

/// Whether an old copy of a replica may lack tombstones that the others have removed. It then halts, and is rebuilt.
pub(crate) fn may_be_outdated(plan: &Plan) -> bool {
    use ClusterFault::{Clone, RollBack};
    plan.table.is_some()
        && plan.has(|what| matches!(what, ScheduledEvent::Cluster { fault: RollBack | Clone, .. }))
}

/// A batch of an idempotent producer.
#[derive(Clone)]
struct Publish {
    producer: ProducerId,
    sequence: Sequence,
    updates: Vec<Update>,
    /// Known once it has been acknowledged.
    offset: Option<Offset>,
}

/// The clients of a table, and its history.
pub(crate) struct Table {
    pub plan: TablePlan,
    compresses: bool,
    link: Link,
    history: History,
    /// It is sent until it is acknowledged.
    pending: Option<Publish>,
    /// The last batch of each producer. The second one rarely publishes, so its batch is soon compacted away.
    last: [Option<Publish>; 2],
    publish_at: Tick,
    scan: Scan,
    scan_at: Tick,
    /// Scans that may hold records of `pending`.
    unchecked: Vec<Scan>,
    /// The brokers that have yet to serve a fully compacted log. The last one is to lead now.
    pub unaudited: Range<usize>,
    /// Whether that broker has led since the current scan began.
    is_auditing: bool,
    /// When it must next run.
    pub wake: Option<Tick>,
}

impl Table {
    pub(crate) fn new(table: TablePlan, plan: &Plan, machine: Machine, rng: &mut SimRng) -> Table {
        Table {
            plan: table,
            compresses: plan.compresses,
            link: Link::new(plan.queue.map_or(0, |queue| queue.workers + 1), plan, machine, rng),
            history: History::default(),
            pending: None,
            last: [None, None],
            publish_at: Tick::ZERO,
            scan: Scan::default(),
            scan_at: Tick::ZERO,
            unchecked: Vec::new(),
            unaudited: 0..plan.brokers.into(),
            is_auditing: false,
            wake: Some(Tick::ZERO),
        }
    }

    pub(crate) fn has_address(&self, addr: SocketAddr) -> bool {
        addr == self.link.addr
    }

    pub(crate) fn receive(&mut self, now: Tick, delivery: Delivery) {
        self.wake = Some(now);
        self.link.receive(now, delivery);
    }

    /// Audits one replica again, after a restart, and repeats an old batch.
    pub(crate) fn audit_again(&mut self, now: Tick) {
        (self.unaudited, self.wake, self.pending) = (0..1, Some(now), self.last[1].clone());
        self.link.disconnect(now, now);
    }

    /// Runs the clients, if they are due. `leader` is the broker that serves the shard after the faults have ended.
    ///
    /// # Errors
    /// The first violated guarantee.
    pub(crate) fn step(
        &mut self,
        net: &mut SimNet,
        rng: &mut SimRng,
        now: Tick,
        heal_at: Tick,
        leader: Option<usize>,
    ) -> Result<(), String> {
        self.is_auditing &= leader == self.unaudited.clone().last();
        if self.wake.is_none_or(|at| at > now) {
            return Ok(());
        }
        if self.unaudited.is_empty() {
            self.link.disconnect(now, Tick::MAX);
        } else {
            self.link.maintain(now);
            self.write(rng, now, heal_at)?;
            self.read(rng, now, leader)?;
        }
        self.link.transmit(now, net);
        self.wake = (!self.unaudited.is_empty() || self.link.is_connected()).then(|| now + MS * 10);
        Ok(())
    }

    /// Describes what compaction has yet to remove, until every replica has been audited.
    pub(crate) fn unfinished(&self) -> Option<String> {
        let broker = self.unaudited.clone().last()?;
        Some(format!("broker {broker} has yet to remove the offsets {:?}", self.history.obsolete))
    }

    pub(crate) fn met(&self) -> [(&'static str, u64); 3] {
        self.history.met()
    }

    fn write(&mut self, rng: &mut SimRng, now: Tick, heal_at: Tick) -> Result<(), String> {
        if let Some(response) = self.link.response(Channel::Requests, now)? {
            self.acknowledged(&response.frame)?;
        }
        if self.pending.is_none() && (self.publish_at..heal_at).contains(&now) {
            self.publish_at = now + rng.duration(heal_at.saturating_since(Tick::ZERO) * 2 / BATCHES);
            self.pending = Some(self.draw(rng));
        }
        if let Some(publish) = self.pending.as_ref().filter(|_| self.link.is_idle(Channel::Requests)) {
            let codec = compression::draw(self.compresses, rng);
            self.link.send(Channel::Requests, publish.encode(self.plan.stream, codec), now);
        }
        Ok(())
    }

    /// A new batch, or the repetition of an acknowledged one.
    fn draw(&mut self, rng: &mut SimRng) -> Publish {
        let index = usize::from(self.last[1].is_none() || chance(rng, 10));
        let last = self.last[index].as_ref();
        if let Some(last) = last.filter(|_| chance(rng, [5, 80][index])) {
            return last.clone();
        }
        let mut update = || Update {
            key: rng.below(self.plan.keys).to_string().into(),
            value: chance(rng, 75).then(|| {
                let length = 8 + rng.below(self.plan.value_max) as usize;
                rng.next_u64().to_le_bytes().into_iter().cycle().take(length).collect()
            }),
        };
        let mut updates = vec![update(), update(), update(), update(), update()];
        updates.truncate(1 + rng.below(5) as usize);
        let sequence = Sequence(last.map_or(0, |last| last.sequence.0 + 1));
        Publish { producer: ProducerId(index as u64 + 1), sequence, updates, offset: None }
    }

    fn acknowledged(&mut self, frame: &Frame) -> Result<(), String> {
        let ack = PublishAck::decode(frame.flags, &frame.payload).map_err(|error| error.to_string())?;
        let (AckOutcome::Ok { offset: Some(offset) }, Some(mut publish)) =
            (&ack.outcome, self.pending.take())
        else {
            return Err(format!("the writer got {ack:?}"));
        };
        match publish.offset.replace(*offset) {
            Some(first) if first != *offset => {
                return Err(format!("the batch at {first} was stored again at {offset}"));
            }
            Some(_) => {}
            None => self.history.add(*offset, &publish.updates),
        }
        let index = publish.producer.0 as usize - 1;
        self.last[index] = Some(publish);
        let retention = MS * self.plan.tombstone_ms as u32;
        self.unchecked.drain(..).try_for_each(|scan| self.history.check(&scan, retention))
    }

    fn read(&mut self, rng: &mut SimRng, now: Tick, leader: Option<usize>) -> Result<(), String> {
        if let Some(response) = self.link.response(Channel::Polls, now)? {
            let Ok(Message::StreamRecords(page)) = Message::decode_frame(&response.frame) else {
                return Err(format!("the reader got {:?}", response.frame));
            };
            if self.scan.add(&page, response.sent_at, now)? {
                self.scan_at = now + rng.duration(MS * 400);
                self.end_scan()?;
                self.is_auditing = leader == self.unaudited.clone().last();
            }
        }
        if self.link.is_idle(Channel::Polls) && now >= self.scan_at {
            let request = StreamRead {
                tenant_id: TENANT.into(),
                namespace: NAMESPACE.into(),
                stream: stream_name(self.plan.stream).into(),
                shard: ShardIndex(0),
                from: self.scan.end,
                end: None,
                max_records: 20 + rng.below(100) as u32,
                max_bytes: 100_000,
                request_id: RequestId(1),
            };
            self.link.send(Channel::Polls, encode(&Message::StreamRead(request)), now);
        }
        Ok(())
    }

    fn end_scan(&mut self) -> Result<(), String> {
        let scan = std::mem::take(&mut self.scan);
        if self.pending.is_some() {
            self.unchecked.push(scan);
            return Ok(());
        }
        self.history.check(&scan, MS * self.plan.tombstone_ms as u32)?;
        self.unaudited.end -= usize::from(self.is_auditing && self.history.obsolete.is_empty());
        Ok(())
    }
}

impl Publish {
    fn encode(&self, stream: usize, codec: Option<Codec>) -> Bytes {
        let head = PublishHead {
            tenant: TENANT,
            namespace: NAMESPACE,
            stream: &stream_name(stream),
            key: None,
            acked: Some((RequestId(1), AckMode::PerBatch)),
            producer: Some((self.producer, self.sequence)),
        };
        compression::encode_publish(
            &head,
            &compression::entries(self.updates.iter().map(Update::entry)),
            codec,
        )
        .freeze()
    }
}
