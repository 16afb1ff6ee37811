//! Keeps commit state when retention or a trim removes its commits. Sans-io. Scope: part of [`Shard`].
//! Invariants: the log's start passes a live value only once a later state batch has it, and that batch is committed and
//! durable; a value is not written again while a commit in flight changes its key; at most one state batch with values is
//! in flight.
//! Not here: finding the values and their layout (`projection::commit::kept`).
//!
//! A state batch is part of the stream's log, so replicas, histories and backups have it. It takes an offset that no reader
//! sees. Until the cluster has enabled `formats_0_2`, the start stops at the oldest live value instead.

use std::time::Duration;

use bytes::Bytes;
use felix_logstore::record::Batch;
use felix_logstore::sidecar::Kind;
use felix_runtime::clock::Tick;
use felix_wire::id::Offset;

use super::Requests;
use crate::logs::cursor::{Cursor, Page, PageLoss};
use crate::logs::{Logs, PageReader};
use crate::projection::commit::kept::{KeptRecord, Oldest};
use crate::shard::mail::ShardInput;
use crate::shard::request::{Request, StreamRequest};
use crate::shard::{Shard, ShardCx};

/// Bytes of the log that are read at once.
const PAGE_BYTES: usize = 512 << 10;
/// The pause after a failure, and how long a read may take before it counts as one.
const PATIENCE: Duration = Duration::from_secs(5);
/// The pause after the log had no room, which is normal while it gets its next segment.
const ROOM_WAIT: Duration = Duration::from_millis(50);
/// The pause between two attempts to load the state, which may exceed its memory budget.
const RELOAD_AFTER: Duration = Duration::from_secs(10);

/// How far a shard's values are safe from a removal.
#[derive(Debug, Default)]
pub(super) struct StateKeeper {
    /// The highest start that has had to wait.
    wanted: Offset,
    /// Every live value below this offset has been appended again, or replaced.
    passed: Offset,
    /// An earlier `passed`, and where the log ended then.
    confirming: Option<(Offset, Offset)>,
    /// The start may move here.
    cleared: Offset,
    /// The end of the last state batch.
    written_end: Offset,
    /// Values with a lower version are purged, once the log is safe up to the second offset.
    purged: (Offset, Offset),
    /// What the live values in state batches took when the state was last loaded.
    kept_bytes: u64,
    /// No page is read before this time, because a read is in flight or has failed.
    read_at: Tick,
    load_at: Tick,
    /// The leader is handing the shard over.
    is_paused: bool,
    /// Until then, readers wait for the producers' load, which shows where the records end.
    tail_deadline: Option<Tick>,
}

impl Shard {
    /// How far towards `start` the log's start may move now. The remaining values are kept meanwhile, so call it again.
    pub(crate) fn state_kept_below(&mut self, start: Offset, logs: &Logs) -> Offset {
        let held_from = self.start(Some(logs));
        if start <= held_from || !self.may_have_state(held_from, logs) {
            return start;
        }
        // State batches at the end stay, or an idle shard would write them again and again.
        let start = start.min(self.records_end());
        let keeper = &mut self.requests.get_or_insert_default().keeper;
        keeper.wanted = keeper.wanted.max(start);
        start.min(keeper.cleared).max(held_from)
    }

    /// Whether a removal waits for values to be kept.
    pub(crate) fn is_keeping_state(&self, logs: &Logs) -> bool {
        self.requests.as_ref().is_some_and(|requests| requests.keeper.wanted > self.start(Some(logs)))
    }

    /// The bytes by which kept values raise the size limit. They count twice, so that they displace no record, and are
    /// written again only after as many bytes of records.
    pub(crate) fn exempt_bytes(&self) -> u64 {
        self.requests.as_ref().map_or(0, |requests| 2 * requests.keeper.kept_bytes)
    }

    /// The offset up to which a trim needs the log in the object store.
    pub(crate) fn awaited_upload(&self) -> Offset {
        let trimming = self.requests.as_ref().filter(|_| self.is_trimming());
        trimming.map_or(Offset(0), |requests| requests.keeper.written_end)
    }

    /// Takes whether the leader has paused for a handover.
    pub(crate) fn pause_keeping(&mut self, is_paused: bool) {
        self.requests.iter_mut().for_each(|requests| requests.keeper.is_paused = is_paused);
    }

    /// Takes the next step towards the start that a removal waits for.
    pub(in crate::shard) fn keep_state(&mut self, cx: &mut ShardCx<'_>) {
        let Some(keeper) = self.requests.as_mut().map(|requests| &mut requests.keeper) else { return };
        keeper.tail_deadline.take_if(|deadline| *deadline <= cx.now);
        // The producers' snapshot tells which offsets have no commits.
        if keeper.cleared >= keeper.wanted || keeper.tail_deadline.is_some() || self.producers.is_loading() {
            return;
        }
        let start = self.readable(cx).start;
        if !self.is_keeping_state(cx.logs()) || !self.may_have_state(start, cx.logs()) {
            return;
        }
        if !self.is_writing_state() && self.load_state_to_keep(cx) {
            self.find_values(cx);
        }
        self.confirm_values(cx);
    }

    /// Returns whether the state is loaded.
    fn load_state_to_keep(&mut self, cx: &mut ShardCx<'_>) -> bool {
        let Some(Requests { state, keeper, .. }) = self.requests.as_deref_mut() else { return false };
        if state.in_use(cx.now).is_some() {
            return true;
        }
        if cx.now >= keeper.load_at {
            keeper.load_at = cx.now + RELOAD_AFTER;
            if state.has_failed() {
                tracing::warn!(shard = ?self.instance.id, "retention waits, because the commit state is unreadable or exceeds its memory budget");
            }
            let held = self.readable(cx);
            if self.requests.as_mut().is_some_and(|requests| requests.state.load(held, cx.now)) {
                self.request_snapshot(Kind::State, cx);
            }
        }
        false
    }

    /// Continues the search for live values, and reads the oldest.
    fn find_values(&mut self, cx: &mut ShardCx<'_>) {
        let Some((Requests { state, keeper, .. }, log)) = self.requests.as_deref_mut().zip(self.log.as_ref())
        else {
            return;
        };
        let Some(core) = state.in_use(cx.now).filter(|_| cx.now >= keeper.read_at) else { return };
        keeper.kept_bytes = core.kept_bytes();
        if keeper.passed >= keeper.wanted {
            return;
        }
        match core.oldest_value(keeper.wanted) {
            Oldest::Searching => {}
            Oldest::NoneBelow(end) => keeper.passed = keeper.passed.max(end),
            Oldest::At(at) => {
                keeper.passed = keeper.passed.max(cx.logs().holes(log.at()).records_end(at));
                keeper.read_at = cx.now + PATIENCE;
                match cx.logs().keeps_state {
                    true => log.read(PageReader::Values, at..self.ring.end(), PAGE_BYTES, cx),
                    // The key may change, so the next search begins afresh.
                    false => core.end_search(),
                }
            }
        }
    }

    /// Lets the start follow the search, once what has replaced the values is safe.
    fn confirm_values(&mut self, cx: &mut ShardCx<'_>) {
        let appended_end = self.appended_end();
        let history = self.history(cx).filter(|history| !history.stays_local);
        let uploaded = history.map_or(Offset(u64::MAX), |history| history.summary.unwrap_or_default().end);
        let Some(keeper) = self.requests.as_mut().map(|requests| &mut requests.keeper) else { return };
        // If the only replica loses its volume, it continues with what the object store has.
        if keeper.passed <= keeper.cleared || uploaded < keeper.written_end {
            return;
        }
        let (passed, end) = *keeper.confirming.get_or_insert((keeper.passed, appended_end));
        assert!(
            keeper.cleared < passed && passed <= keeper.passed,
            "the start is cleared only forwards, and only as far as values were kept"
        );
        if self.make_safe(end, cx)
            && let Some(requests) = &mut self.requests
        {
            (requests.keeper.cleared, requests.keeper.confirming) = (passed, None);
        }
    }

    /// Returns whether the log is committed and durable up to `end`, and has it synced if not.
    fn make_safe(&self, end: Offset, cx: &mut ShardCx<'_>) -> bool {
        let Some((at, log)) = self.log().zip(self.stored_log(cx)) else { return false };
        let is_durable = log.durable_end() >= end;
        if !is_durable {
            cx.logs_mut().make_durable(at);
        }
        is_durable && self.ring.end() >= end
    }

    /// Appends the live values of a page again. A page from an abandoned read does no harm.
    pub(in crate::shard) fn values_page(
        &mut self,
        from: Offset,
        read: Result<&[Batch], PageLoss>,
        cx: &mut ShardCx<'_>,
    ) {
        let mut cursor = Cursor::new(from..self.ring.end());
        let batches = match cursor.take(read) {
            _ if self.is_writing_state() => return,
            Page::Batches([]) | Page::Failed(_) => return,
            Page::Batches(batches) => batches,
            Page::Removed { .. } | Page::Damaged { .. } => &[],
            Page::Retry => return self.read_page(PageReader::Values, cursor.next_read(), PAGE_BYTES, cx),
        };
        let Some(Requests { state, keeper, .. }) = self.requests.as_deref_mut() else { return };
        let sure_from = state.sure_from();
        let Some(core) = state.in_use(cx.now) else { return };
        // A damaged commit may have replaced any value before it.
        let batches = &batches[batches.partition_point(|batch| batch.head().base < sure_from)..];
        let (mut values, more) =
            core.live_values(batches, self.claimed.iter().filter_map(|claimed| claimed.commit.as_deref()));
        values.retain(|value| value.version >= keeper.purged.0);
        if !values.is_empty() {
            let record = KeptRecord { values, ..KeptRecord::default() }.encode();
            if !self.write_state(record, cx) {
                self.requests.get_or_insert_default().keeper.read_at = cx.now + ROOM_WAIT;
                return;
            }
        }
        if let Some(Requests { state, keeper, .. }) = self.requests.as_deref_mut()
            && let Some(core) = state.in_use(cx.now)
        {
            core.pass_values(more.unwrap_or(cursor.position()));
            keeper.read_at = cx.now;
        }
        self.keep_state(cx);
    }

    /// Deletes the values that the commits below `end` have put, wherever they are kept. Call it until it returns true.
    pub(super) fn purge_state(&mut self, end: Offset, cx: &mut ShardCx<'_>) -> bool {
        if !cx.logs().keeps_state {
            return true;
        }
        let (may_have_state, is_writing) = (self.may_have_state(end, cx.logs()), self.is_writing_state());
        let Requests { state, keeper, .. } = &mut **self.requests.get_or_insert_default();
        if keeper.purged.0 < end {
            let has_none = !is_writing && state.in_use(cx.now).is_some_and(|core| core.kept_bytes() == 0);
            if may_have_state && !has_none {
                let record = KeptRecord { purged_end: end, values: Vec::new() };
                if self.producers.is_loading() || !self.write_state(record.encode(), cx) {
                    return false;
                }
            }
            let keeper = &mut self.requests.get_or_insert_default().keeper;
            keeper.purged = (end, keeper.written_end);
        }
        self.requests.as_ref().is_some_and(|requests| self.make_safe(requests.keeper.purged.1, cx))
    }

    /// Returns whether the state batch was appended.
    fn write_state(&mut self, record: Bytes, cx: &mut ShardCx<'_>) -> bool {
        if self.requests.as_ref().is_some_and(|requests| requests.keeper.is_paused) {
            return false;
        }
        let Some(end) = self.append_state(record, cx) else { return false };
        self.requests.get_or_insert_default().keeper.written_end = end;
        true
    }

    fn is_writing_state(&self) -> bool {
        self.requests.as_ref().is_some_and(|requests| requests.keeper.written_end > self.ring.end())
    }

    /// Whether a commit or a state batch may lie at or after `from`.
    fn may_have_state(&self, from: Offset, logs: &Logs) -> bool {
        let Some(at) = self.log() else { return false };
        let is_offloaded = logs.history(at).is_some_and(|history| {
            history.summary.is_none_or(|summary| summary.has_state && from < summary.end)
        });
        let (local, end) = (from.max(logs.local_start(at)), self.appended_end());
        is_offloaded || !self.plain.next_unknown(local.min(end)..end).is_empty()
    }

    /// Where a snapshot of the producers ends in a log that ends at `log_end`. It leaves out the state batches at the end, so
    /// that the next load reads them, and learns that their offsets have no records.
    pub(in crate::shard) fn snapshot_end(&self, log_end: Offset) -> Offset {
        let records_end = self.appended_records_end().min(log_end);
        if self.plain.next_unknown(records_end..log_end).is_empty() { log_end } else { records_end }
    }

    /// Makes readers wait for the producers' load, if the log may end with state batches of an earlier process. They would
    /// otherwise wait for a record at those offsets.
    pub(crate) fn await_tail(&mut self, cx: &ShardCx<'_>) {
        let end = self.records_end();
        // Only a removal writes state batches.
        let has_removed = self.locally_readable(cx).start > Offset(0);
        let is_earlier = self.stored_log(cx).is_some_and(|log| log.start() < end && end <= log.found_end());
        if has_removed && is_earlier && self.producers.is_loading() && cx.logs().keeps_state {
            self.requests.get_or_insert_default().keeper.tail_deadline = Some(cx.now + PATIENCE);
        }
    }

    /// Takes the end of the records from the holes that the producers' load has found.
    pub(in crate::shard) fn tail_loaded(&mut self, cx: &ShardCx<'_>) {
        self.requests.iter_mut().for_each(|requests| requests.keeper.tail_deadline = None);
        if let Some((log, gap)) = self.stored_log(cx).zip(self.gap.as_mut()) {
            gap.records_end = gap.records_end.min(log.holes().records_end(gap.records_end).max(log.start()));
        }
    }

    /// Whether it does not know yet where its records end.
    pub(crate) fn is_finding_tail(&self) -> bool {
        self.requests.as_ref().is_some_and(|requests| requests.keeper.tail_deadline.is_some())
    }

    /// Whether the sender must try again later, because the reply depends on where the records end.
    pub(crate) fn holds_back(&self, input: &ShardInput) -> bool {
        self.is_finding_tail()
            && match input {
                ShardInput::Request { request: Request::Stream(request), .. } => {
                    !matches!(**request, StreamRequest::Commit { .. } | StreamRequest::PublishIf { .. })
                }
                ShardInput::Request { request: Request::Group(_), .. } | ShardInput::Subscribe { .. } => true,
                _ => false,
            }
    }
}
