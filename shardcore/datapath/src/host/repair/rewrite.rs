//! Replaces damaged segments with sound copies. Scope: part of [`Repairs`](super::Repairs).
//! Invariants: one segment per volume is copied at a time, with one read or write in flight; it is sealed and committed,
//! and its log is neither being compacted nor moving.
//! Not here: the contents of the copy (`felix_logstore::segment::copy`).

use std::collections::BTreeMap;
use std::ops::{Bound, Range};
use std::time::Duration;

use felix_logstore::engine::{RewriteError, RewriteStep};
use felix_logstore::id::SegmentSeq;
use felix_logstore::record::Batch;
use felix_logstore::segment::copy::{CopyStep, SegmentCopy};
use felix_replica::Replica;
use felix_runtime::clock::Tick;
use felix_runtime::file::DiskError;
use felix_wire::id::Offset;

use super::Repairs;
use crate::count::counters::Counter;
use crate::env::Env;
use crate::host::Hosts;
use crate::host::commit::committed_in;
use crate::host::compaction::time_for;
use crate::host::replicas::ReplicaLog;
use crate::id::{LogRole, ShardId};
use crate::logging::log;
use crate::store::{LogAt, PageFor, PageReader};

/// The core's clients wait while a page is encoded again.
const PAGE_BYTES: usize = 128 << 10;
/// How often a log that cannot be repaired yet is looked at. After a failure the pause doubles, up to six times.
const RETRY_FIRST: Duration = Duration::from_millis(250);
/// After this many disk errors in a row, the replica asks the control plane for a rebuild.
const DISK_ERRORS_MAX: u32 = 4;

/// The known damage in one log.
pub(super) struct Damage {
    shard: ShardId,
    segments: BTreeMap<SegmentSeq, DamagedOffsets>,
    /// The segment of the latest attempt. Segments take turns, so that one without a source holds up no other.
    attempted: SegmentSeq,
    job: Option<Job>,
    due: Tick,
    failures: u32,
    disk_errors: u32,
    /// A reader has been given a skip in place of damaged offsets.
    has_gap: bool,
}

#[derive(Clone, Copy)]
struct DamagedOffsets {
    /// The start of the range that was met last, and the highest end of any range.
    latest: Offset,
    end: Offset,
}

struct Job {
    copy: SegmentCopy,
    in_flight: Option<Operation>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Operation {
    /// Reads the damaged offsets first, so that the copy starts only once they have a source.
    Probe,
    Read,
    Write,
    Install,
    Discard,
}

impl Repairs {
    /// Whether a segment of the log is being copied.
    pub(in crate::host) fn is_rewriting(&self, at: LogAt) -> bool {
        self.damage.get(&at).is_some_and(|damage| damage.job.is_some())
    }

    /// Whether the log has known damage.
    pub(in crate::host) fn has_damage(&self, at: LogAt) -> bool {
        self.damage.contains_key(&at)
    }

    pub(super) fn note_gap(&mut self, at: LogAt) {
        self.damage.entry(at).and_modify(|damage| damage.has_gap = true);
    }
}

impl Hosts {
    /// Remembers damage in a replicated or tiered log.
    pub(in crate::host) fn note_damage(
        &mut self,
        at: LogAt,
        segment: SegmentSeq,
        offsets: Range<Offset>,
        env: &Env,
    ) -> Option<()> {
        let store = self.store()?;
        let shard = match self.replicas.owner(at) {
            Some(replica) => replica.id,
            None => store.history(at).and(store.served_by(at))?.0,
        };
        if !self.repairs.has_damage(at) {
            self.scrub.check_after_damage(at, env.now);
        }
        let damage = self.repairs.damage.entry(at).or_insert_with(|| Damage {
            shard,
            segments: BTreeMap::new(),
            attempted: SegmentSeq(0),
            job: None,
            due: env.now,
            failures: 0,
            disk_errors: 0,
            has_gap: false,
        });
        let end = damage.segments.get(&segment).map_or(offsets.end, |known| known.end.max(offsets.end));
        damage.segments.insert(segment, DamagedOffsets { latest: offsets.start, end });
        self.repairs.wake_at(env.now);
        self.update_repairing(at);
        Some(())
    }

    pub(super) fn run_rewrites(&mut self, env: &Env) {
        let is_idle = |damage: &&Damage| damage.job.as_ref().is_none_or(|job| job.in_flight.is_none());
        for at in self.repairs.damage.keys().copied().collect::<Vec<_>>() {
            match self.repairs.damage.get(&at).filter(is_idle).filter(|damage| damage.due <= env.now) {
                Some(Damage { job: Some(_), .. }) => self.continue_rewrite(at, env),
                Some(_) => self.start_rewrite(at, env),
                None => None,
            };
            if let Some(damage) = self.repairs.damage.get(&at).filter(is_idle) {
                self.repairs.wake_at(damage.due);
            }
        }
    }

    fn start_rewrite(&mut self, at: LogAt, env: &Env) -> Option<()> {
        let (damage, log) = (self.repairs.damage.get_mut(&at)?, self.shared.store.as_ref()?.log(at));
        damage.due = env.now + RETRY_FIRST;
        damage.segments.retain(|segment, damaged| {
            log.is_some_and(|log| log.has_segment(*segment) && log.start() < damaged.end)
        });
        let later = damage.segments.range((Bound::Excluded(damage.attempted), Bound::Unbounded));
        let Some((&segment, &damaged)) = later.chain(&damage.segments).next() else {
            self.repairs.damage.remove(&at);
            self.update_repairing(at);
            return None;
        };
        let is_volume_busy = self
            .repairs
            .damage
            .iter()
            .any(|(other, damage)| other.volume == at.volume && damage.job.is_some());
        let committed = self.rewritable_end(at).filter(|_| !is_volume_busy)?;
        let (damage, store) = (self.repairs.damage.get_mut(&at)?, self.shared.store.as_mut()?);
        damage.attempted = segment;
        let epoch = store.engine(at)?.new_epoch();
        let Some(sealed) = store.log(at)?.sealed().find(|sealed| sealed.seq == segment) else {
            store.roll_below(at, damaged.end);
            return None;
        };
        let end = Some(sealed.end.offset).filter(|end| *end <= committed)?;
        damage.job = Some(Job { copy: SegmentCopy::new(sealed, epoch), in_flight: Some(Operation::Probe) });
        self.cleaner.postpone(damage.shard);
        // A truncation may have removed the damage.
        let from = damaged.latest.min(Offset(end.0.saturating_sub(1))).max(store.local_start(at));
        store.read(
            at,
            PageFor { shard: damage.shard, reader: PageReader::Rewrite(at), from, life: 0 },
            end,
            1,
        );
        Some(())
    }

    /// The commit offset of a log, unless it has no other copy or must be left alone now.
    fn rewritable_end(&self, at: LogAt) -> Option<Offset> {
        let (store, shard) = (self.store()?, self.repairs.damage.get(&at)?.shard);
        let log = store.log(at).filter(|log| log.stopped().is_none() && !store.is_leaving(at))?;
        let has_source = self.has_other_members(at) || store.history(at).is_some();
        let is_moving = self.frozen.contains(&shard) || self.transfers.contains_key(&log.key());
        if !has_source || is_moving || self.cleaner.is_compacting(at) {
            return None;
        }
        let Some(&ReplicaLog { slot, log: index }) = self.replicas.by_log.get(&at) else {
            return Some(committed_in(log).end);
        };
        let replica = &self.replicas.all[slot];
        Some(replica.protocol.as_ref().filter(|_| !replica.failed)?.committed(index))
    }

    fn continue_rewrite(&mut self, at: LogAt, env: &Env) -> Option<()> {
        let may_continue = self.rewritable_end(at).is_some();
        let (damage, store) = (self.repairs.damage.get_mut(&at)?, self.shared.store.as_mut()?);
        let job = damage.job.as_mut()?;
        let step = store.log(at).filter(|_| may_continue).map(|log| job.copy.step(log));
        damage.due = env.now;
        match step.unwrap_or(CopyStep::Rewrite(RewriteStep::Discard)) {
            CopyStep::Read(offsets) => {
                job.in_flight = Some(Operation::Read);
                let page = PageFor {
                    shard: damage.shard,
                    reader: PageReader::Rewrite(at),
                    from: offsets.start,
                    life: 0,
                };
                store.read(at, page, offsets.end, PAGE_BYTES);
            }
            CopyStep::Rewrite(step) => {
                job.in_flight = Some(match step {
                    RewriteStep::Write(_) => Operation::Write,
                    RewriteStep::Install(_) => Operation::Install,
                    RewriteStep::Discard => Operation::Discard,
                });
                if let bytes_per_sec @ 1.. = self.replicas.pace.local_bytes_per_sec(store.settings().rebuild)
                {
                    damage.due += time_for(step.bytes(), bytes_per_sec);
                }
                store.rewrite(at, step);
            }
        }
        Some(())
    }

    /// Takes the page that a copy requested. It is empty if the read failed.
    pub(in crate::host) fn rewrite_read(&mut self, at: LogAt, batches: &[Batch], env: &Env) -> Option<()> {
        self.repairs.wake_at(env.now);
        let damage = self.repairs.damage.get_mut(&at)?;
        let job = damage.job.as_mut()?;
        damage.due = env.now;
        if job.in_flight.take()? != Operation::Probe || batches.is_empty() {
            job.copy.take_page(batches);
        }
        Some(())
    }

    /// Takes the result of a copy's write.
    pub(in crate::host) fn rewrite_wrote(
        &mut self,
        at: LogAt,
        result: Result<(), RewriteError>,
        env: &Env,
    ) -> Option<()> {
        self.repairs.wake_at(env.now);
        let damage = self.repairs.damage.get_mut(&at)?;
        let job = damage.job.as_mut()?;
        match (job.in_flight.take()?, result) {
            (Operation::Discard, _) => {
                (damage.job, damage.due) = (None, env.now + RETRY_FIRST * (1 << damage.failures.min(6)));
                damage.failures += 1;
            }
            (Operation::Install, Ok(())) => self.segment_repaired(at, env)?,
            (_, Ok(())) => {}
            (_, Err(RewriteError::Outdated)) => job.copy.abandon(),
            (_, Err(error)) => {
                job.copy.abandon();
                // A rebuild would need even more space.
                damage.disk_errors += u32::from(error != RewriteError::Disk(DiskError::NoSpace));
                if damage.disk_errors >= DISK_ERRORS_MAX {
                    self.replica_damaged(at, env);
                }
                log!(WARN, %error, key = %self.key_of(at), "cannot replace a damaged segment; retrying");
            }
        }
        Some(())
    }

    fn segment_repaired(&mut self, at: LogAt, env: &Env) -> Option<()> {
        let (damage, key) =
            (self.repairs.damage.get_mut(&at)?, self.shared.store.as_ref()?.log(at).map(|log| log.key()));
        (damage.job, damage.failures, damage.disk_errors) = (None, 0, 0);
        damage.segments.remove(&damage.attempted);
        env.counters.add(Counter::LogRepairedSegments, 1);
        let key = key?;
        log!(WARN, %key, segment = damage.attempted.0, "replaced a damaged segment; check the drive");
        if !damage.segments.is_empty() {
            return None;
        }
        self.disk_faults.repaired(key);
        let ReplicaLog { slot, log } = *self.replicas.by_log.get(&at)?;
        if std::mem::take(&mut damage.has_gap)
            && matches!(
                LogRole::of(self.replicas.all[slot].stream.resource)[log],
                LogRole::Cache | LogRole::Records
            )
        {
            // A cache's keys, or the end of a stream's records, may lie in the gap, so the shard is loaded again.
            self.update_replica(slot, env, |replica| {
                replica.standbys[log] = None;
                replica.protocol.iter_mut().for_each(Replica::resign);
            });
        }
        Some(())
    }

    /// A replica counts as sound again only once the scrub has searched the rest of its log.
    pub(in crate::host) fn update_repairing(&mut self, at: LogAt) {
        let is_repairing = self.repairs.has_damage(at) || self.scrub.suspects(at);
        if let Some(&ReplicaLog { slot, log }) = self.replicas.by_log.get(&at) {
            self.replicas.all[slot].tracked.repairing[log] = is_repairing;
            self.replicas.wake(slot);
        }
    }
}
