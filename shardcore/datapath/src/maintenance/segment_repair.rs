//! Replaces damaged segments with sound copies. Scope: one [`SegmentRepair`] per core.
//! Invariants: one segment per volume is copied at a time, with one read or write in flight; it is sealed and committed,
//! and the job holds the lease of its log. Nothing is stored: after a restart or a move, a reader or the scrub finds the
//! damage again.
//! Not here: getting the damaged batches, which ordinary reads do (`replication::repair`), the contents of the copy
//! (`felix_logstore::segment::copy`).

use std::collections::BTreeMap;
use std::time::Duration;

use felix_logstore::engine::{RewriteError, RewriteStep};
use felix_logstore::id::SegmentSeq;
use felix_logstore::record::Batch;
use felix_logstore::segment::copy::{CopyStep, SegmentCopy};
use felix_runtime::clock::Tick;
use felix_runtime::file::DiskError;
use felix_wire::id::Offset;

use super::job::{Job, JobCx};
use super::leases::{Access, LogLease, Status};
use super::pace::{after, backoff, time_for};
use super::{Damage, Output};
use crate::count::counters::Counter;
use crate::id::ShardId;
use crate::logs::{LogAt, LogView, PageFor, PageReader};

/// The core's clients wait while a page is encoded again.
const PAGE_BYTES: usize = 128 << 10;
/// How often a log that cannot be repaired yet is looked at, and the first pause after a failure.
const RETRY_FIRST: Duration = Duration::from_millis(250);
/// After this many disk errors in a row, the replica asks the control plane for a rebuild.
const DISK_ERRORS_MAX: u32 = 4;

#[derive(Default)]
pub(super) struct SegmentRepair {
    logs: BTreeMap<LogAt, Repair>,
}

/// The known damage in one log.
struct Repair {
    at: LogAt,
    segments: BTreeMap<SegmentSeq, DamagedOffsets>,
    /// The segment of the latest attempt. Attempts rotate, so that a segment without a source holds up no other.
    attempted: SegmentSeq,
    state: State,
    /// When the next step may start.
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

#[derive(Default)]
enum State {
    #[default]
    Waiting,
    /// Another job has the log, or another log has the volume.
    Queued(LogLease),
    Copying(Attempt),
}

struct Attempt {
    lease: LogLease,
    shard: ShardId,
    copy: Box<SegmentCopy>,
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

impl Job for SegmentRepair {
    fn poll(&mut self, cx: &mut JobCx<'_>) {
        let copying = self.logs.values().filter(|repair| repair.is_copying());
        let mut busy_volumes: Vec<u16> = copying.map(|repair| repair.at.volume).collect();
        self.logs.retain(|at, repair| {
            if repair.next_timeout().is_none_or(|due| due > cx.env.now) {
                return true;
            }
            if repair.is_copying() {
                repair.continue_copy(cx);
            } else if repair.forget_removed(cx) {
                repair.try_copying(busy_volumes.contains(&at.volume), cx);
                busy_volumes.extend(repair.is_copying().then_some(at.volume));
            } else {
                repair.release(cx);
                cx.commons.damaged.remove(at);
                cx.report_repairing(*at);
                return false;
            }
            true
        });
        debug_assert!(
            self.logs.keys().eq(&cx.commons.damaged),
            "a log counts as damaged until its repair has ended"
        );
    }

    fn next_timeout(&self) -> Option<Tick> {
        self.logs.values().filter_map(Repair::next_timeout).min()
    }

    fn lease_count(&self) -> usize {
        self.logs.values().filter(|repair| !matches!(repair.state, State::Waiting)).count()
    }
}

impl SegmentRepair {
    /// Whether a segment of the log is being copied.
    pub(crate) fn is_copying(&self, at: LogAt) -> bool {
        self.logs.get(&at).is_some_and(Repair::is_copying)
    }

    pub(crate) fn handle_damage(&mut self, Damage { at, segment, offsets }: Damage, cx: &mut JobCx<'_>) {
        let repair = self.logs.entry(at).or_insert_with(|| Repair {
            at,
            segments: BTreeMap::new(),
            attempted: SegmentSeq(0),
            state: State::Waiting,
            due: cx.env.now,
            failures: 0,
            disk_errors: 0,
            has_gap: false,
        });
        let end = repair.segments.get(&segment).map_or(offsets.end, |known| known.end.max(offsets.end));
        repair.segments.insert(segment, DamagedOffsets { latest: offsets.start, end });
        cx.commons.damaged.insert(at);
        cx.report_repairing(at);
    }

    pub(crate) fn handle_gap(&mut self, at: LogAt) {
        self.logs.entry(at).and_modify(|repair| repair.has_gap = true);
    }

    /// Takes the page that a copy requested. It is empty if the read failed.
    pub(crate) fn handle_page(&mut self, at: LogAt, batches: &[Batch], now: Tick) {
        let Some(Repair { state: State::Copying(attempt), due, .. }) = self.logs.get_mut(&at) else { return };
        debug_assert!(
            matches!(attempt.in_flight, Some(Operation::Probe | Operation::Read)),
            "a copy takes only the page that it has requested"
        );
        *due = now;
        if attempt.in_flight.take() != Some(Operation::Probe) || batches.is_empty() {
            attempt.copy.take_page(batches);
        }
    }

    /// Takes the result of a copy's write.
    pub(crate) fn handle_rewritten(
        &mut self,
        at: LogAt,
        result: Result<(), RewriteError>,
        cx: &mut JobCx<'_>,
    ) {
        let Some(repair) = self.logs.get_mut(&at) else { return };
        let State::Copying(attempt) = &mut repair.state else { return };
        debug_assert!(
            matches!(attempt.in_flight, Some(Operation::Write | Operation::Install | Operation::Discard)),
            "a copy takes only the result of its own write"
        );
        match (attempt.in_flight.take(), result) {
            (Some(Operation::Discard), _) => {
                repair.release(cx);
                repair.due = cx.env.now + backoff(RETRY_FIRST, repair.failures);
                repair.failures += 1;
            }
            (Some(Operation::Install), Ok(())) => repair.replaced(cx),
            (_, Ok(())) => {}
            (_, Err(RewriteError::Outdated)) => attempt.copy.abandon(),
            (_, Err(error)) => {
                attempt.copy.abandon();
                // A rebuild would need even more space.
                repair.disk_errors += u32::from(error != RewriteError::Disk(DiskError::NoSpace));
                if repair.disk_errors >= DISK_ERRORS_MAX {
                    cx.emit(Output::Unrepairable(at));
                }
                tracing::warn!(
                    %error, key = %cx.logs.name_of(at),
                    "cannot replace a damaged segment; retrying"
                );
            }
        }
    }
}

impl Repair {
    fn is_copying(&self) -> bool {
        matches!(self.state, State::Copying(_))
    }

    fn next_timeout(&self) -> Option<Tick> {
        (!matches!(self.state, State::Copying(Attempt { in_flight: Some(_), .. }))).then_some(self.due)
    }

    /// Forgets the damage that the log no longer has. Returns whether any is left.
    fn forget_removed(&mut self, cx: &JobCx<'_>) -> bool {
        let log = cx.logs.log(self.at);
        self.segments.retain(|segment, damaged| {
            log.is_some_and(|log| log.has_segment(*segment) && log.start() < damaged.end)
        });
        !self.segments.is_empty()
    }

    /// The view of the log, unless it has no other copy or cannot be written.
    fn repairable_view(&self, cx: &JobCx<'_>) -> Option<LogView> {
        let view =
            cx.view(self.at).filter(|_| cx.logs.log(self.at).is_some_and(|log| log.stopped().is_none()))?;
        let has_members = view.replica.is_some_and(|replica| replica.has_other_members);
        (has_members || cx.logs.history(self.at).is_some()).then_some(view)
    }

    /// Queues for the log, and starts a copy if the log and its volume are free.
    fn try_copying(&mut self, is_volume_busy: bool, cx: &mut JobCx<'_>) {
        self.due = cx.env.now + RETRY_FIRST;
        let Some(view) = self.repairable_view(cx) else { return self.release(cx) };
        let lease = match std::mem::take(&mut self.state) {
            State::Queued(lease) => lease,
            _ if cx.is_moving(&view) => return,
            _ => cx.commons.leases.request(view.key, Access::Repair),
        };
        match cx.status(&lease, view.shard) {
            Status::Revoked => cx.commons.leases.release(lease),
            Status::Held if !is_volume_busy => match self.probe_next_segment(&view, cx) {
                Some(copy) => {
                    let in_flight = Some(Operation::Probe);
                    self.state = State::Copying(Attempt { lease, shard: view.shard, copy, in_flight });
                }
                None => cx.commons.leases.release(lease),
            },
            Status::Held | Status::Waiting => self.state = State::Queued(lease),
        }
    }

    /// Starts the copy of the next damaged segment, if that is sealed and committed.
    fn probe_next_segment(&mut self, view: &LogView, cx: &mut JobCx<'_>) -> Option<Box<SegmentCopy>> {
        let (at, later) = (self.at, self.segments.range(after(Some(self.attempted))));
        let (&segment, &damaged) = later.chain(&self.segments).next()?;
        self.attempted = segment;
        let epoch = cx.logs.engine(at)?.new_epoch();
        let Some(sealed) = cx.logs.log(at)?.sealed().find(|sealed| sealed.seq == segment) else {
            cx.logs.roll_below(at, damaged.end);
            return None;
        };
        let end = Some(sealed.end.offset).filter(|end| *end <= view.committed_end)?;
        let copy = Box::new(SegmentCopy::new(sealed, epoch));
        // A truncation may have removed the damage.
        let from = damaged.latest.min(Offset(end.0.saturating_sub(1))).max(cx.logs.local_start(at));
        cx.logs.read(at, page(at, view.shard, from), end, 1);
        Some(copy)
    }

    fn continue_copy(&mut self, cx: &mut JobCx<'_>) {
        let (at, is_repairable) = (self.at, self.repairable_view(cx).is_some());
        let State::Copying(attempt) = &mut self.state else { return };
        assert!(attempt.in_flight.is_none(), "a copy has one read or write in flight");
        assert!(cx.commons.leases.is_first(&attempt.lease), "a copy works only under the lease of its log");
        let may_continue = is_repairable && cx.status(&attempt.lease, attempt.shard) == Status::Held;
        let step = cx.logs.log(at).filter(|_| may_continue).map(|log| attempt.copy.step(log));
        self.due = cx.env.now;
        match step.unwrap_or(CopyStep::Rewrite(RewriteStep::Discard)) {
            CopyStep::Read(offsets) => {
                attempt.in_flight = Some(Operation::Read);
                cx.logs.read(at, page(at, attempt.shard, offsets.start), offsets.end, PAGE_BYTES);
            }
            CopyStep::Rewrite(step) => {
                attempt.in_flight = Some(match step {
                    RewriteStep::Write(_) => Operation::Write,
                    RewriteStep::Install(_) => Operation::Install,
                    RewriteStep::Discard => Operation::Discard,
                });
                if let bytes_per_sec @ 1.. = cx.copy_bytes_per_sec() {
                    self.due += time_for(step.bytes(), bytes_per_sec);
                }
                cx.logs.rewrite(at, step);
            }
        }
    }

    fn replaced(&mut self, cx: &mut JobCx<'_>) {
        self.release(cx);
        (self.failures, self.disk_errors) = (0, 0);
        self.segments.remove(&self.attempted);
        cx.env.counters.add(Counter::LogRepairedSegments, 1);
        let Some(key) = cx.logs.log(self.at).map(|log| log.key()) else { return };
        tracing::warn!(
            %key, segment = self.attempted.0,
            "replaced a damaged segment; check the drive"
        );
        if self.segments.is_empty() {
            cx.logs.note_repaired(key);
            if std::mem::take(&mut self.has_gap) {
                cx.emit(Output::Reload(self.at));
            }
        }
    }

    fn release(&mut self, cx: &mut JobCx<'_>) {
        assert!(
            !matches!(self.state, State::Copying(Attempt { in_flight: Some(_), .. })),
            "a copy keeps its lease until its last step has completed"
        );
        if let State::Queued(lease) | State::Copying(Attempt { lease, .. }) = std::mem::take(&mut self.state)
        {
            cx.commons.leases.release(lease);
        }
    }
}

fn page(at: LogAt, shard: ShardId, from: Offset) -> PageFor {
    PageFor { shard, reader: PageReader::Rewrite(at), from, instance: 0 }
}
