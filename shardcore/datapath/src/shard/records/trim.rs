//! Trims that an operator requests. Sans-io. Scope: part of [`Shard`].
//! Invariants: no record at or after the requested offset is removed; the reply leaves only when the new start is durable,
//! and on a majority of the replicas. The start stops right after the last removed record, where its readers resume.
//! Not here: retention (`host::timers`), how replicas agree on a start (`felix_replica`).

use std::time::Duration;

use felix_runtime::clock::Tick;
use felix_wire::client::TrimState;
use felix_wire::id::Offset;

use crate::id::Requester;
use crate::logs::NotWritten;
use crate::shard::log::Timeouts;
use crate::shard::mail::UnknownOutcome;
use crate::shard::request::{Reply, RequestRefused};
use crate::shard::{Shard, ShardCx};

/// Trims that may wait at one shard.
const TRIMS_MAX: usize = 64;
/// How long a trim waits for an object store. It is below the SDK's request timeout, so that clients learn the cause.
const STORE_WAIT: Duration = Duration::from_secs(8);
const READ_ONLY: &str = "the stream's history is read-only, because the catalog was restored and another cluster may own it; \
                         see `felix cluster health`";

/// A trim whose new start is not durable yet.
#[derive(Debug)]
pub(super) struct PendingTrim {
    pub requester: Requester,
    before: Offset,
    state: TrimState,
    /// The values of the commits below `before` have been kept or purged.
    is_cleared: bool,
    since: Tick,
}

impl Shard {
    pub(super) fn trim(
        &mut self,
        requester: Requester,
        before: Offset,
        state: TrimState,
        cx: &mut ShardCx<'_>,
    ) {
        let end = self.ring.end();
        if before > end {
            let why = format!("offset {before} is past the end; the next offset is {end}");
            return self.instance.refuse(requester, RequestRefused::Invalid(why.into()), cx.out);
        }
        let Some(log) = &self.log else {
            self.trimmed_to = self.trimmed_to.max(before);
            // Records that a current subscriber still waits for stay in the ring, but no new subscriber sees them.
            while self.ring.evict_oldest(self.pin().min(before)) > 0 {}
            return self.instance.reply(requester, Reply::Trimmed(self.start(None)), cx.out);
        };
        if log.is_stopped() {
            let why = NotWritten::Stopped { volume: log.at().volume };
            return self.instance.refuse(requester, RequestRefused::NotWritten(why), cx.out);
        }
        let before = cx.logs().holes(log.at()).records_end(before).min(self.records_end());
        if self.has_read_only_history(cx) && self.readable(cx).start < before {
            return self.instance.refuse(requester, RequestRefused::Invalid(READ_ONLY.into()), cx.out);
        }
        let trims = &mut self.requests.get_or_insert_default().trims;
        if trims.len() >= TRIMS_MAX {
            return self.instance.refuse(requester, RequestRefused::Overloaded, cx.out);
        }
        trims.push(PendingTrim { requester, before, state, is_cleared: false, since: cx.now });
        self.trimmed_to = self.trimmed_to.max(before);
        self.request_start(cx);
    }

    /// Whether [`Shard::advance_trims`] has work to do.
    pub(crate) fn is_trimming(&self) -> bool {
        self.requests.as_ref().is_some_and(|requests| !requests.trims.is_empty())
    }

    /// Whether a trim, rather than retention, put the start where it is.
    pub(crate) fn starts_at_trim(&self, cx: &ShardCx<'_>) -> bool {
        self.trimmed_to >= self.readable(cx).start
    }

    /// Replies to the trims that are complete or have timed out, and continues the others. `replicated` is the start that a
    /// majority has stored, if the shard has replicas.
    pub(crate) fn advance_trims(
        &mut self,
        replicated: Option<Offset>,
        timeouts: Timeouts,
        cx: &mut ShardCx<'_>,
    ) {
        let start = self.readable(cx).start;
        let stored = replicated.unwrap_or(start).min(self.locally_readable(cx).start);
        let tiered = self.history(cx).is_some();
        let read_only = self.has_read_only_history(cx);
        let Some(requests) = &mut self.requests else { return };
        requests.trims.retain(|trim| {
            let (wait, why) = match tiered && start < trim.before {
                true => (timeouts.commit.min(STORE_WAIT), UnknownOutcome::StoreUnconfirmed),
                false => (timeouts.commit, UnknownOutcome::Unconfirmed),
            };
            if trim.is_cleared && trim.before <= start.min(stored) {
                self.instance.reply(trim.requester, Reply::Trimmed(start), cx.out);
            } else if cx.now.saturating_since(trim.since) >= wait || read_only && start < trim.before {
                self.instance.refuse(trim.requester, RequestRefused::Unknown(why), cx.out);
            } else {
                return true;
            }
            false
        });
        // `Logs` ignores a request while the records are not synced or another trim is in progress.
        self.request_start(cx);
    }

    fn has_read_only_history(&self, cx: &ShardCx<'_>) -> bool {
        self.history(cx).is_some_and(|history| history.read_only)
    }

    fn request_start(&mut self, cx: &mut ShardCx<'_>) {
        let mut trims = std::mem::take(&mut self.requests.get_or_insert_default().trims);
        for trim in trims.iter_mut().filter(|trim| !trim.is_cleared) {
            trim.is_cleared = match trim.state {
                TrimState::Keep => self.state_kept_below(trim.before, cx.logs()) >= trim.before,
                TrimState::Purge => self.purge_state(trim.before, cx),
                TrimState::Remaining => true,
            };
        }
        let start = trims.iter().filter(|trim| trim.is_cleared).map(|trim| trim.before).max();
        self.requests.get_or_insert_default().trims = trims;
        if let Some(start) = start
            && self.removable_end(start, cx.now) == start
            && let Some(at) = self.log()
        {
            assert!(start <= self.ring.end(), "a trim removes only committed records");
            cx.logs_mut().trim(at, start);
        }
    }
}
