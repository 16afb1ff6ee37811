//! Replies that wait for a commit, and requests that wait for room in the log. Scope: part of [`ShardLog`].
//! Invariants: everything that waits gets exactly one reply, which says whether the write may have happened; parked
//! requests keep their order and are bounded in number and bytes.

use std::collections::VecDeque;
use std::ops::Range;
use std::time::Duration;

use felix_runtime::clock::Tick;
use felix_runtime::planted::{self, Defect};
use felix_wire::client::Duplicates;
use felix_wire::id::{CoreId, Offset};

use super::{Committed, ShardLog};
use crate::id::{JobToken, LogRole, Requester};
use crate::logs::NotWritten;
use crate::shard::instance::Instance;
use crate::shard::mail::{Ending, ShardOutput, UnknownOutcome};
use crate::shard::request::{Parked, Reply, Request, RequestRefused};
use crate::shard::{Outputs, ShardCx};

/// Requests that may wait without having been written, and their bytes.
const PARKED_MAX: usize = 4_096;
const PARKED_BYTES_MAX: usize = 32 << 20;

/// How long a request may wait.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Timeouts {
    pub room: Duration,
    pub commit: Duration,
}

/// Why a wait ends without a commit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Failure {
    TimedOut,
    Stopped,
    Closed(Ending),
}

/// The sender of a write.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Writer {
    Publish(CoreId, JobToken),
    Request(Requester),
}

impl Writer {
    /// Acknowledges a write at `base`.
    pub(crate) fn ack(
        self,
        shard: &Instance,
        base: Offset,
        logged: bool,
        appended_ms: u64,
        out: &mut Outputs,
    ) {
        match self {
            Writer::Publish(to, token) => {
                shard.send(to, ShardOutput::Published { token, base, logged, appended_ms }, out)
            }
            Writer::Request(to) => shard.reply(to, Reply::Placed(base), out),
        }
    }

    /// Reports that nothing was written.
    pub(crate) fn refuse(self, shard: &Instance, why: NotWritten, out: &mut Outputs) {
        match self {
            Writer::Publish(to, token) => shard.send(to, ShardOutput::Refused { token, why }, out),
            Writer::Request(to) => shard.refuse(to, RequestRefused::NotWritten(why), out),
        }
    }

    /// Reports on a write that was accepted but not committed.
    pub(crate) fn fail(self, shard: &Instance, failure: Failure, out: &mut Outputs) {
        let why = match failure {
            Failure::TimedOut => UnknownOutcome::Unconfirmed,
            Failure::Stopped => UnknownOutcome::LogFailed,
            Failure::Closed(Ending::Moved) => UnknownOutcome::Moved,
            Failure::Closed(Ending::Deleted) => return self.refuse(shard, NotWritten::Deleted, out),
        };
        match self {
            Writer::Publish(to, token) => shard.send(to, ShardOutput::Unknown { token, why }, out),
            Writer::Request(to) => shard.refuse(to, RequestRefused::Unknown(why), out),
        }
    }
}

/// A reply that waits until everything below `end` is committed.
#[derive(Debug)]
struct Held {
    end: Offset,
    since: Tick,
    reply: HeldReply,
}

#[derive(Debug)]
enum HeldReply {
    Ack { writer: Writer, base: Offset, appended_ms: u64 },
    Other(Requester, Reply),
    Duplicates(CoreId, JobToken, Box<Duplicates>),
}

impl HeldReply {
    fn writer(&self) -> Writer {
        match self {
            HeldReply::Ack { writer, .. } => *writer,
            HeldReply::Duplicates(to, token, _) => Writer::Publish(*to, *token),
            HeldReply::Other(requester, _) => Writer::Request(*requester),
        }
    }
}

/// A conditional write that expected another offset than `tail`, which is not committed yet.
#[derive(Debug)]
struct Mismatch {
    tail: Offset,
    parked: Parked,
}

#[derive(Debug, Default)]
pub(super) struct Pending {
    held: VecDeque<Held>,
    parked: VecDeque<Parked>,
    mismatches: VecDeque<Mismatch>,
    /// The total size of `parked` and `mismatches`.
    bytes: usize,
}

impl ShardLog {
    /// Sends the replies that the commit releases. The machine applies the records first.
    pub fn commit(&mut self, committed: Committed, out: &mut Outputs) {
        self.committed_end = self.committed_end.max(committed.end);
        while let Some(held) = self.pending.held.pop_front_if(|held| held.end <= committed.end) {
            match held.reply {
                HeldReply::Ack { writer, base, appended_ms } => {
                    writer.ack(&self.shard, base, true, appended_ms, out)
                }
                HeldReply::Other(requester, reply) => self.shard.reply(requester, reply, out),
                HeldReply::Duplicates(to, token, duplicates) => {
                    self.shard.send(to, ShardOutput::Deduplicated { token, duplicates }, out)
                }
            }
        }
        while let Some(Mismatch { tail, parked }) =
            self.pending.mismatches.pop_front_if(|m| m.tail <= committed.end)
        {
            self.pending.bytes -= parked.request.bytes();
            self.shard.reply(parked.requester, Reply::OffsetMismatch { tail }, out);
        }
    }

    /// Since when the oldest reply that a commit releases has waited.
    pub(crate) fn waiting_since(&self, committed: Committed) -> Option<Tick> {
        self.pending.held.front().filter(|held| held.end <= committed.end).map(|held| held.since)
    }

    /// Acknowledges the uncommitted `offsets` when they are committed.
    pub(crate) fn ack_after(&mut self, offsets: Range<Offset>, writer: Writer, cx: &mut ShardCx<'_>) {
        if self.stopped {
            return writer.fail(&self.shard, Failure::Stopped, cx.out);
        }
        debug_assert!(
            offsets.end > self.committed_end,
            "an ack waits only for a commit that is still to come"
        );
        let reply = HeldReply::Ack { writer, base: offsets.start, appended_ms: cx.unix_ms };
        let ack = Held { end: offsets.end, since: cx.now, reply };
        let held = &mut self.pending.held;
        if held.back().is_some_and(|last| last.end > ack.end) {
            // A retry is acknowledged with the original.
            return held.insert(held.partition_point(|other| other.end <= ack.end), ack);
        }
        held.push_back(ack);
    }

    /// Makes the ack that a publish waits for report `duplicates`.
    pub(crate) fn report_duplicates(&mut self, to: CoreId, token: JobToken, duplicates: Box<Duplicates>) {
        let writer = Writer::Publish(to, token);
        if let Some(held) = self.pending.held.iter_mut().rfind(|held| held.reply.writer() == writer) {
            held.reply = HeldReply::Duplicates(to, token, duplicates);
        }
    }

    /// Sends `reply` as soon as everything below `end` is committed.
    pub(crate) fn reply_after(&mut self, end: Offset, to: Requester, reply: Reply, cx: &mut ShardCx<'_>) {
        if end <= self.committed_end || planted::is(Defect::ReplyBeforeSettled) {
            self.shard.reply(to, reply, cx.out);
        } else if self.stopped {
            Writer::Request(to).fail(&self.shard, Failure::Stopped, cx.out);
        } else {
            debug_assert!(
                self.stored(cx).is_none() || end <= self.next(cx.logs()),
                "a reply waits only for offsets that were appended"
            );
            self.pending.held.push_back(Held { end, since: cx.now, reply: HeldReply::Other(to, reply) });
        }
    }

    /// Reports a failed offset condition when the uncommitted `tail` is committed.
    pub(crate) fn mismatch_after(&mut self, tail: Offset, parked: Parked, out: &mut Outputs) {
        debug_assert!(
            self.pending.mismatches.back().is_none_or(|last| last.tail <= tail),
            "the end of a served log never goes back"
        );
        if self.reserve(&parked, out) {
            self.pending.mismatches.push_back(Mismatch { tail, parked });
        }
    }

    /// Whether a new write has to queue.
    pub(crate) fn is_backed_up(&self) -> bool {
        self.full || self.has_parked()
    }

    /// Whether requests wait for room.
    pub(crate) fn has_parked(&self) -> bool {
        !self.pending.parked.is_empty()
    }

    /// Queues a request until there is room, or refuses it if the queue is full.
    pub(crate) fn park(&mut self, requester: Requester, request: Request, cx: &mut ShardCx<'_>) {
        let parked = Parked { requester, request, since: cx.now };
        if self.reserve(&parked, cx.out) {
            self.pending.parked.push_back(parked);
        }
    }

    /// The next request to retry, if there is room.
    pub(crate) fn unpark(&mut self) -> Option<Parked> {
        let parked = self.pending.parked.pop_front_if(|_| !self.full)?;
        self.pending.bytes -= parked.request.bytes();
        Some(parked)
    }

    /// Puts back an unparked request that found no room.
    pub(crate) fn park_first(&mut self, parked: Parked) {
        self.pending.bytes += parked.request.bytes();
        self.pending.parked.push_front(parked);
    }

    /// Removes a parked request without replying.
    pub(crate) fn take_parked_of(&mut self, requester: Requester) -> Option<Parked> {
        let at = self.pending.parked.iter().position(|parked| parked.requester == requester)?;
        self.pending.parked.remove(at).inspect(|parked| self.pending.bytes -= parked.request.bytes())
    }

    /// Fails what has waited too long, and retries a failed replay. A write that timed out may still commit.
    pub(crate) fn handle_timeout(&mut self, timeouts: Timeouts, cx: &mut ShardCx<'_>) {
        self.retry_read(cx);
        self.fail_older(timeouts, Failure::TimedOut, cx);
        let Pending { parked, mismatches, bytes, .. } = &self.pending;
        debug_assert!(
            *bytes == 0 || !parked.is_empty() || !mismatches.is_empty(),
            "a request gives back its bytes when it stops waiting"
        );
    }

    /// Fails everything that waits, and refuses further appends.
    pub fn stop(&mut self, failure: Failure, cx: &mut ShardCx<'_>) {
        self.stopped = true;
        self.fail_older(Timeouts { room: Duration::ZERO, commit: Duration::ZERO }, failure, cx);
        let Pending { held, parked, mismatches, .. } = &self.pending;
        assert!(
            held.is_empty() && parked.is_empty() && mismatches.is_empty(),
            "everything that waits gets a reply"
        );
    }

    /// Whether nothing waits.
    #[cfg(any(test, feature = "sim"))]
    pub fn is_idle(&self) -> bool {
        self.pending.held.is_empty() && self.pending.bytes == 0
    }

    /// Fails a request that had no effect.
    pub fn reject(&self, to: Requester, request: Request, failure: Failure, out: &mut Outputs) {
        let why = match failure {
            Failure::TimedOut => RequestRefused::Overloaded,
            Failure::Stopped => RequestRefused::NotWritten(NotWritten::Stopped { volume: self.at.volume }),
            Failure::Closed(Ending::Deleted) if self.role == LogRole::Records => {
                RequestRefused::NotWritten(NotWritten::Deleted)
            }
            Failure::Closed(_) => return self.shard.give_back(to, request, out),
        };
        self.shard.refuse(to, why, out);
    }

    fn fail_older(&mut self, ages: Timeouts, failure: Failure, cx: &mut ShardCx<'_>) {
        let now = cx.now;
        self.pending.held.retain(|held| {
            let late = now.saturating_since(held.since) >= ages.commit;
            if late {
                held.reply.writer().fail(&self.shard, failure, cx.out);
            }
            !late
        });
        let late = |parked: &mut Parked| now.saturating_since(parked.since) >= ages.room;
        while let Some(parked) = self
            .pending
            .parked
            .pop_front_if(late)
            .or_else(|| Some(self.pending.mismatches.pop_front_if(|m| late(&mut m.parked))?.parked))
        {
            self.pending.bytes -= parked.request.bytes();
            self.reject(parked.requester, parked.request, failure, cx.out);
        }
    }

    /// Counts a request against the bounds, or refuses it and returns false.
    fn reserve(&mut self, parked: &Parked, out: &mut Outputs) -> bool {
        let bytes = self.pending.bytes + parked.request.bytes();
        if self.pending.parked.len() + self.pending.mismatches.len() >= PARKED_MAX || bytes > PARKED_BYTES_MAX
        {
            self.shard.refuse(parked.requester, RequestRefused::Overloaded, out);
            return false;
        }
        self.pending.bytes = bytes;
        true
    }
}
