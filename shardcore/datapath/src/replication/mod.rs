//! The replicas of a core, and what they share: timers, links, memory and reports. Scope: one [`Replicas`] per core.
//! Invariants: only a replica with an input or a due timer is visited; batches queued for the disk, and pages being read for
//! peers, are bounded per core.
//! Not here: opening and closing a shard's machine as its replica gains or loses the lead (`host::replicate`).

pub(crate) mod confirm;
mod core_move;
mod rebuild_throttle;
mod repair;
mod replica;
mod routes;
mod run;
mod standbys;
#[cfg(any(test, feature = "sim"))]
pub(crate) mod steps;
mod views;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use felix_logstore::engine::Event;
use felix_logstore::id::ShardKey;
use felix_replica::{Batch, Output, Read, Replica};
use felix_runtime::clock::Tick;
use felix_wire::id::NodeId;
use slab::Slab;

use crate::cluster::{Envelope, PeerCore, ReplicaReport};
use crate::env::Env;
use crate::logs::replica_disk::{PAGE_BYTES, size};
use crate::logs::{LogAt, Logs, PageFor, PageReader, RebuildRate};
use crate::projection::hash::Map;
use crate::shard::standby::Standby;
use rebuild_throttle::CopyPace;
pub(crate) use repair::RepairEvent;
use repair::Repairs;
pub(crate) use replica::LocalReplica;
pub(crate) use run::{ForShard, Lead};

/// Bytes from peers that may wait for the disk, per replica, and per core and volume if the core has enough memory.
const QUEUED_BYTES_MAX: usize = 32 << 20;
const VOLUME_QUEUED_BYTES_MAX: usize = 128 << 20;
/// Pages that a core reads for its peers at once.
const READS_MAX: usize = 4;
/// No page for a learner starts while this many are being read.
const LEARNER_READS_MAX: usize = 2;
/// How long a copy that requests no page keeps other copies from reading ahead.
const AHEAD_KEPT: Duration = Duration::from_secs(1);
/// How often progress is reported, and how many standbys may save a snapshot each time.
const PROGRESS_EVERY: Duration = Duration::from_millis(500);
const SNAPSHOTS_MAX: usize = 16;
/// How soon a replica retries logs that it could not open.
const OPEN_RETRY: Duration = Duration::from_millis(250);
/// How often a replica checks whether the logs of an unreplicated shard have come to rest.
const CONVERT_RETRY: Duration = Duration::from_millis(5);

/// One log of a replica.
#[derive(Clone, Copy)]
struct ReplicaLog {
    slot: usize,
    log: usize,
}

/// The one copy whose next page a core reads while the last is in flight. Several copies overlap by themselves.
struct Ahead {
    slot: usize,
    peer: NodeId,
    until: Tick,
}

/// What waits for one volume.
#[derive(Default)]
struct VolumeQueue {
    bytes_max: usize,
    bytes: usize,
    /// Replicas that wait for `bytes` to fall.
    starved: BTreeSet<usize>,
}

/// A core's replicas and the queues that schedule them.
#[derive(Default)]
pub(crate) struct Replicas {
    all: Slab<Box<LocalReplica>>,
    /// By the key of either log.
    by_key: Map<ShardKey, usize>,
    by_log: Map<LogAt, ReplicaLog>,
    outbox: VecDeque<Envelope>,
    /// A spare buffer for the outputs of a protocol.
    outputs: Vec<Output>,
    congested: BTreeSet<PeerCore>,
    reports: Vec<ReplicaReport>,
    /// The broker is shutting down, and declines every term.
    resigning: bool,
    /// The logs are closing, so no replica runs any more.
    closed: bool,
    #[cfg(any(test, feature = "sim"))]
    steps: Option<Vec<steps::ReplicaStep>>,
    due: VecDeque<usize>,
    timers: BTreeSet<(Tick, usize)>,
    /// Replicas that have run since their progress was last reported.
    changed: Vec<usize>,
    next_progress: Tick,
    /// By volume, so that a stalled one does not hold up the replicas on the others.
    queues: Vec<VolumeQueue>,
    reads: usize,
    waiting_reads: BTreeMap<PeerCore, VecDeque<(usize, Read)>>,
    /// Pages for learners. No commit waits for them, so they are paced.
    learner_reads: VecDeque<(usize, PeerCore, Read)>,
    pace: CopyPace,
    ahead: Option<Ahead>,
    repairs: Repairs,
    /// The standbys ever opened, which numbers them.
    instances: u64,
    standby_key_bytes: usize,
}

impl VolumeQueue {
    fn pop_starved(&mut self) -> Option<usize> {
        if self.bytes <= self.bytes_max / 2 { self.starved.pop_first() } else { None }
    }
}

impl Replicas {
    fn insert(&mut self, replica: LocalReplica) -> usize {
        let (keys, logs) = (replica.route.logs, replica.files.as_ref().map(|files| files.logs));
        let slot = self.all.insert(Box::new(replica));
        self.by_log
            .extend(logs.into_iter().flatten().zip(0..).map(|(at, log)| (at, ReplicaLog { slot, log })));
        self.by_key.extend(keys.map(|key| (key, slot)));
        self.wake(slot);
        slot
    }

    pub(crate) fn remove(&mut self, slot: usize) -> LocalReplica {
        let replica = *self.all.remove(slot);
        for at in replica.files.iter().flat_map(|files| &files.logs) {
            self.by_log.remove(at);
        }
        for key in &replica.route.logs {
            self.by_key.remove(key);
        }
        self.queue(replica.tracked.volume).bytes -= replica.tracked.queued_bytes;
        self.reads -= replica.tracked.reads;
        self.waiting_reads.values_mut().for_each(|reads| reads.retain(|(other, _)| *other != slot));
        self.learner_reads.retain(|(other, ..)| *other != slot);
        replica
    }

    /// Panics if an index or a budget disagrees with the replicas. It visits every replica.
    pub(crate) fn check_invariants(&self) {
        let (mut queued_bytes, mut reads) = (0, 0);
        for (slot, replica) in &self.all {
            for key in &replica.route.logs {
                assert_eq!(self.by_key.get(key), Some(&slot), "a replica is found by the keys of its logs");
            }
            if replica.serving {
                assert!(replica.standbys.iter().all(Option::is_none), "a served shard has no standbys");
            } else {
                assert!(
                    replica.trims.iter().all(Option::is_none),
                    "a trim ends with the machine that requested it"
                );
            }
            queued_bytes += replica.tracked.queued_bytes;
            reads += replica.tracked.reads;
        }
        assert!(self.by_log.values().all(|log| self.all.contains(log.slot)), "no log outlives its replica");
        let budget: usize = self.queues.iter().map(|queue| queue.bytes).sum();
        assert_eq!(budget, queued_bytes, "the queue budget counts every replica once");
        assert_eq!(self.reads, reads, "the read budget counts every replica once");
    }

    /// The replica in a slot that is in use.
    #[inline]
    pub(crate) fn get(&self, slot: usize) -> &LocalReplica {
        &self.all[slot]
    }

    pub(crate) fn slots(&self) -> Vec<usize> {
        self.all.iter().map(|(slot, _)| slot).collect()
    }

    pub(crate) fn count(&self) -> usize {
        self.all.len()
    }

    /// The slot of the replica that has, or will have, this log.
    pub(crate) fn slot_of(&self, key: ShardKey) -> Option<usize> {
        self.by_key.get(&key).copied()
    }

    /// The slot of the replica that has this log open, and the log's index in it.
    pub(crate) fn place_of(&self, at: LogAt) -> Option<(usize, usize)> {
        self.by_log.get(&at).map(|log| (log.slot, log.log))
    }

    /// Gives a replica an input. Call `collect_writes` first.
    #[inline]
    pub(crate) fn update(&mut self, slot: usize, update: impl FnOnce(&mut LocalReplica)) {
        update(&mut self.all[slot]);
        self.wake(slot);
    }

    /// Keeps a paused leader from reporting that its successor can take over, while its claims are not in the log.
    pub(crate) fn set_saving_claims(&mut self, slot: usize, saving: bool) {
        self.all[slot].saving_claims = saving;
    }

    /// The next message for another broker.
    pub(crate) fn poll_peer(&mut self) -> Option<Envelope> {
        self.outbox.pop_front()
    }

    /// The reports that the admin thread does not have yet.
    pub(crate) fn poll_reports(&mut self) -> Option<Vec<ReplicaReport>> {
        (!self.reports.is_empty()).then(|| std::mem::take(&mut self.reports))
    }

    /// Declines every term from now on. Each replica gives up its current one when it runs next.
    pub(crate) fn resign(&mut self) {
        self.resigning = true;
    }

    pub(crate) fn is_resigning(&self) -> bool {
        self.resigning
    }

    /// Saves the snapshots of the standbys and stops every replica, because the logs are closing.
    pub(crate) fn close(&mut self, logs: &mut Logs) {
        self.standbys().for_each(|standby| _ = standby.save_snapshot(None, logs));
        self.closed = true;
    }

    /// Schedules a replica for this turn. The queues may name removed replicas; running their successors is harmless.
    fn wake(&mut self, slot: usize) {
        if self.all.get_mut(slot).is_some_and(|replica| !std::mem::replace(&mut replica.tracked.due, true)) {
            self.due.push_back(slot);
        }
    }

    /// The replica that has this log open.
    fn owner(&self, at: LogAt) -> Option<&LocalReplica> {
        Some(&self.all[self.by_log.get(&at)?.slot])
    }

    /// Wakes the replica that has this log, if any does.
    pub(crate) fn wake_owner(&mut self, key: ShardKey) {
        if let Some(&slot) = self.by_key.get(&key) {
            self.wake(slot);
        }
    }

    /// The next replica to run.
    pub(crate) fn poll_due(&mut self, now: Tick) -> Option<usize> {
        loop {
            if let Some(slot) = self.due.pop_front() {
                if self.all.get(slot).is_some_and(|replica| replica.tracked.due) {
                    return Some(slot);
                }
            } else if self.timers.first().is_some_and(|(at, _)| *at <= now) {
                let (_, slot) = self.timers.pop_first()?;
                self.wake(slot);
            } else if let Some(slot) = self.queues.iter_mut().find_map(VolumeQueue::pop_starved) {
                self.wake(slot);
            } else {
                self.pace.paused_until.take_if(|until| *until <= now);
                let (slot, read) = self.next_read()?;
                self.start_read(slot, read);
            }
        }
    }

    pub(crate) fn is_unused(&self) -> bool {
        self.all.is_empty() || self.closed
    }

    pub(crate) fn has_work(&self) -> bool {
        !self.due.is_empty() && !self.is_unused()
    }

    pub(crate) fn next_timeout(&self) -> Option<Tick> {
        if self.is_unused() {
            return self.repairs.due;
        }
        let progress = (!self.changed.is_empty()).then_some(self.next_progress);
        self.timers
            .first()
            .map(|(at, _)| *at)
            .into_iter()
            .chain(progress)
            .chain(self.pace.paused_until)
            .chain(self.repairs.due)
            .min()
    }

    /// Passes an engine's event to the replica whose log it is about.
    pub(crate) fn handle_event(&mut self, volume: u16, event: &Event, now: Tick) {
        let Some(&ReplicaLog { slot, log }) =
            event.log().and_then(|log| self.by_log.get(&LogAt { volume, log }))
        else {
            return;
        };
        if matches!(event, Event::CreateFailed { .. }) {
            self.close_files(slot);
            self.timers.insert((now + OPEN_RETRY, slot));
        } else if let Some(files) = &mut self.all[slot].files {
            files.disk.handle_event(log, event);
            self.wake(slot);
        }
    }

    /// The standby that requested a page or snapshot, if it still exists.
    pub(crate) fn standby(&mut self, page: &PageFor) -> Option<&mut Standby> {
        let PageReader::Standby(at) = page.reader else { return None };
        let slot = self.by_log.get(&at)?.slot;
        self.wake(slot);
        self.all[slot]
            .standbys
            .iter_mut()
            .flatten()
            .find(|standby| standby.instance().number == page.instance)
    }

    pub(crate) fn standbys(&mut self) -> impl Iterator<Item = &mut Standby> {
        self.all.iter_mut().flat_map(|(_, replica)| replica.standbys.iter_mut().flatten())
    }

    /// Queues a page for a peer.
    fn read(&mut self, slot: usize, peer: PeerCore, read: Read) {
        match self.all[slot].protocol.as_ref().is_some_and(|protocol| protocol.is_learner(&peer.node)) {
            true => self.learner_reads.push_back((slot, peer, read)),
            false => self.waiting_reads.entry(peer).or_default().push_back((slot, read)),
        }
    }

    /// Delays the next page for a learner. Live writes are not charged, or a busy log could never be copied.
    fn charge_page(&mut self, slot: usize, read: &Read, batches: &[Batch], rate: RebuildRate, env: &Env) {
        let LocalReplica { protocol, tracked, .. } = &mut *self.all[slot];
        if protocol.as_ref().is_some_and(|protocol| protocol.is_learner(&read.peer)) {
            let (bytes, live) =
                (batches.iter().map(size).sum::<usize>(), tracked.live_bytes.min(2 * PAGE_BYTES));
            tracked.live_bytes = live.saturating_sub(bytes);
            self.pace.charge(bytes.saturating_sub(live), rate, env.now, env.unix_ms);
            if let Some(last) = batches.last().filter(|_| self.pace.paused_until.is_none()) {
                self.read_ahead(slot, Read { from: last.offsets.end, ..read.clone() }, env.now);
            }
        }
    }

    fn read_ahead(&mut self, slot: usize, read: Read, now: Tick) {
        let is_free = |old: &Ahead| (old.slot, &old.peer) == (slot, &read.peer) || now >= old.until;
        if !self.ahead.as_ref().is_none_or(is_free) {
            return;
        }
        let old = self.ahead.replace(Ahead { slot, peer: read.peer.clone(), until: now + AHEAD_KEPT });
        for (slot, read) in old.map(|old| (old.slot, None)).into_iter().chain([(slot, Some(read))]) {
            if let Some(files) = self.all.get_mut(slot).and_then(|replica| replica.files.as_mut()) {
                files.disk.read_ahead(read);
            }
        }
    }

    fn reads_ended(&mut self, slot: usize, count: usize) {
        let reads = &mut self.all[slot].tracked.reads;
        self.reads -= count.min(*reads);
        *reads -= count.min(*reads);
    }

    /// Updates whether a replica has room for more batches.
    pub(crate) fn update_room(&mut self, slot: usize, env: &Env) {
        let replica = &mut *self.all[slot];
        let files = replica.files.as_ref().filter(|_| !replica.failed);
        let bytes = files.map_or(0, |files| files.disk.queued_bytes());
        let volume = files.map_or(0, |files| files.logs[0].volume);
        let bytes_before = std::mem::replace(&mut replica.tracked.queued_bytes, bytes);
        let volume_before = std::mem::replace(&mut replica.tracked.volume, volume);
        self.queue(volume_before).bytes -= bytes_before;
        let queue = self.queue(volume);
        queue.bytes += bytes;
        queue.bytes_max = (2 * env.limits.write_bytes_max).clamp(QUEUED_BYTES_MAX, VOLUME_QUEUED_BYTES_MAX);
        let starved = queue.bytes > queue.bytes_max;
        queue.starved.extend(starved.then_some(slot));
        if let Some(protocol) = &mut self.all[slot].protocol {
            protocol.set_full(starved || bytes > QUEUED_BYTES_MAX);
        }
    }

    fn queue(&mut self, volume: u16) -> &mut VolumeQueue {
        let volume = usize::from(volume);
        if volume >= self.queues.len() {
            self.queues.resize_with(volume + 1, VolumeQueue::default);
        }
        &mut self.queues[volume]
    }

    /// Sets the timer of a replica that has run, and reports a new term, phase or loss.
    pub(crate) fn finish(&mut self, slot: usize, env: &Env) {
        let replica = &mut *self.all[slot];
        if replica.files.is_none() && !replica.failed && replica.converts() {
            self.timers.insert((env.now + CONVERT_RETRY, slot));
        }
        let reconfigured = replica.protocol.as_ref().and_then(Replica::reconfigured);
        let state = replica.phase().map(|phase| (replica.term(), phase, reconfigured));
        let tracked = &mut replica.tracked;
        tracked.due = false;
        tracked.timer.take_if(|at| *at <= env.now);
        // A timer that fires early costs less than moving it at every commit.
        if let Some(at) = replica.protocol.as_ref().and_then(Replica::next_timeout)
            && tracked.timer.is_none_or(|set| at < set)
        {
            if let Some(old) = tracked.timer.replace(at) {
                self.timers.remove(&(old, slot));
            }
            self.timers.insert((at, slot));
        }
        if !std::mem::replace(&mut tracked.changed, true) {
            self.changed.push(slot);
        }
        let reported = tracked.reported.as_ref().filter(|report| report.lost_records == replica.lost_records);
        if reported.map(|report| (report.term, report.phase, report.reconfigured)) != state {
            self.report(slot, env);
        }
    }

    /// Reports progress and saves snapshots, when that is due. Returns whether it was.
    pub(crate) fn run_progress(&mut self, logs: &mut Logs, env: &Env) -> bool {
        if self.changed.is_empty() || env.now < self.next_progress {
            return false;
        }
        self.next_progress = env.now + PROGRESS_EVERY;
        let mut saved = 0;
        for slot in std::mem::take(&mut self.changed) {
            let Some(replica) = self.all.get_mut(slot) else { continue };
            replica.tracked.changed = false;
            replica.measure(logs);
            for standby in replica.standbys.iter_mut().flatten() {
                saved += usize::from(saved < SNAPSHOTS_MAX && standby.save_snapshot(Some(env.now), logs));
            }
            self.report(slot, env);
        }
        true
    }

    fn report(&mut self, slot: usize, env: &Env) {
        let replica = &mut self.all[slot];
        let report = replica.report().filter(|_| env.routes.cluster.replicas.contains_key(&replica.id));
        if report != replica.tracked.reported {
            self.reports.extend(report.clone());
            replica.tracked.reported = report;
        }
    }

    /// Takes a read for the uncongested peer with the shortest queue, so that one catching up does not delay another.
    fn next_read(&mut self) -> Option<(usize, Read)> {
        let ready = self.waiting_reads.iter_mut().filter(|(peer, reads)| {
            self.reads < READS_MAX && !reads.is_empty() && !self.congested.contains(*peer)
        });
        match ready.min_by_key(|(_, reads)| reads.len()) {
            Some((_, reads)) => reads.pop_front(),
            None if self.reads >= LEARNER_READS_MAX => None,
            None => {
                let at = self.learner_reads.iter().position(|(slot, peer, _)| {
                    let is_free = self.all[*slot].tracked.live_bytes >= PAGE_BYTES;
                    (self.pace.paused_until.is_none() || is_free) && !self.congested.contains(peer)
                })?;
                self.learner_reads.remove(at).map(|(slot, _, read)| (slot, read))
            }
        }
    }

    fn start_read(&mut self, slot: usize, read: Read) {
        let replica = &mut *self.all[slot];
        if let Some(files) = replica.files.as_mut().filter(|_| !replica.failed) {
            files.disk.read(read);
            replica.tracked.reads += 1;
            self.reads += 1;
            self.wake(slot);
        }
    }

    fn close_files(&mut self, slot: usize) {
        for at in self.all[slot].files.take().into_iter().flat_map(|files| files.logs) {
            self.by_log.remove(&at);
        }
    }
}
