//! Group changes that are not yet in the log. Scope: one per [`GroupShard`].
//! Invariants: changes are written in order; while they wait for room in the log, no other request is handled; while
//! the disk is full, polls and queries continue until `UNSAVED_MAX` changes wait, and writes are refused without
//! effect.
//! Not here: the changes themselves (`projection::group`).

use felix_logstore::record::BatchKind;
use felix_wire::client::group::claims::ClaimOutcome;
use felix_wire::client::group::jobs::JobsRequest;

use super::GroupShard;
use crate::logs::NotWritten;
use crate::projection::group::Draft;
use crate::shard::ShardCx;
use crate::shard::log::{BatchInfo, Failure, NoClaim};
use crate::shard::mail::{Ending, UnknownOutcome};
use crate::shard::request::{GroupWhat, Reply, RequestRefused};

/// How many changes (expired claims, counted attempts) may wait for disk space while delivery continues. Those
/// unwritten when the process exits are lost, and happen again.
const UNSAVED_MAX: usize = 4_096;

#[derive(Debug, Default)]
pub(super) struct Unsaved {
    drafts: Vec<Draft>,
    /// The log refused them for lack of disk space, not because of backpressure.
    short: bool,
}

impl Unsaved {
    /// Whether other requests must wait.
    pub(crate) fn holds_up(&self) -> bool {
        !(self.drafts.is_empty() || self.short && self.drafts.len() < UNSAVED_MAX)
    }

    /// Whether changes wait for a segment or for memory, rather than for disk space.
    pub(crate) fn waits_for_room(&self) -> bool {
        !self.drafts.is_empty() && !self.short
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.drafts.is_empty()
    }
}

/// The result of writing the changes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Saved {
    All,
    /// There is no room for now, so replies wait.
    Waits,
    /// The disk is full. Replies that report no write can still be sent.
    Short,
}

impl GroupShard {
    /// Why a write must be refused before it has any effect, if it must.
    pub(super) fn refuses(&self, what: &GroupWhat, cx: &mut ShardCx<'_>) -> Option<RequestRefused> {
        let writes = match what {
            GroupWhat::Poll { .. }
            | GroupWhat::Extend { .. }
            | GroupWhat::DeadLetters
            | GroupWhat::Describe
            | GroupWhat::Status
            | GroupWhat::Details { .. }
            | GroupWhat::Unsettled(_)
            | GroupWhat::Settled(_)
            | GroupWhat::Export { .. }
            | GroupWhat::Report(_)
            | GroupWhat::Release(..)
            | GroupWhat::List(_) => false,
            // An unread nack does not change the log.
            GroupWhat::Nack(nack) => !nack.unread,
            GroupWhat::Jobs(request) => matches!(request, JobsRequest::Cancel { .. }),
            GroupWhat::Ack { .. }
            | GroupWhat::DeadLetter { .. }
            | GroupWhat::Discard { .. }
            | GroupWhat::Redrive { .. }
            | GroupWhat::Seek { .. }
            | GroupWhat::Configure { .. }
            | GroupWhat::Import(_)
            | GroupWhat::Delete => true,
        };
        (writes && self.has_no_space(cx))
            .then_some(RequestRefused::NotWritten(NotWritten::NoSpace { volume: self.log().volume }))
    }

    pub(super) fn has_no_space(&self, cx: &mut ShardCx<'_>) -> bool {
        cx.logs_mut().engine(self.log.at()).is_some_and(|engine| !engine.has_space())
    }

    /// Makes an unreplicated log open a segment, by writing to it. A shard that starts to move closes at once, so it could
    /// not wait for a segment to save its claims.
    pub(super) fn prepare_for_claims(&mut self, group: &str, cx: &mut ShardCx<'_>) {
        let log = self.log.stored(cx);
        let lacks_segment = log.is_some_and(|log| !log.is_replicated() && log.open().next().is_none());
        if lacks_segment && self.unsaved.is_empty() && !self.has_no_space(cx) {
            self.unsaved.drafts.push(Draft::empty(group));
        }
    }

    /// Writes the pending changes, if the log accepts them.
    pub(super) fn save(&mut self, cx: &mut ShardCx<'_>) -> Saved {
        self.unsaved.drafts.extend(self.groups.take_drafts());
        if self.unsaved.drafts.is_empty() {
            return Saved::All;
        }
        if self.unsaved.short && self.has_no_space(cx) {
            return Saved::Short;
        }
        let records: Vec<Vec<u8>> = self
            .unsaved
            .drafts
            .iter()
            .map(|draft| {
                let mut record = Vec::new();
                draft.encode(&mut record);
                record
            })
            .collect();
        let payload_bytes = records.iter().map(Vec::len).sum();
        let batch = BatchInfo {
            kind: BatchKind::Data,
            count: records.len(),
            payload_bytes,
            producer: None,
            annotated: false,
        };
        self.unsaved.short = false;
        match self.log.append_batch(batch, records.iter().map(Vec::as_slice), cx) {
            Ok(batch) => {
                self.groups.claimed(batch.head().end());
                self.unsaved.drafts.clear();
                return Saved::All;
            }
            Err(NoClaim::Full) => {}
            // The changes are written if the log accepts them later, and otherwise dropped with it.
            Err(NoClaim::Gone) => self.fail_replies(Failure::Closed(Ending::Moved), cx),
            Err(NoClaim::Refused(NotWritten::Stopped { .. })) => self.fail_replies(Failure::Stopped, cx),
            Err(NoClaim::Refused(_)) => {
                self.unsaved.short = true;
                return Saved::Short;
            }
        }
        Saved::Waits
    }

    /// Reports an unknown outcome for writes that found no space after all. Their changes are written once there is
    /// space.
    pub(super) fn doubt_writes(&mut self, cx: &mut ShardCx<'_>) {
        let writes = |reply: &Reply| match reply {
            Reply::Claims(claims) => claims
                .outcomes
                .iter()
                .any(|outcome| matches!(outcome, ClaimOutcome::Settled | ClaimOutcome::DeadLettered)),
            _ => matches!(
                reply,
                Reply::Written | Reply::Position { .. } | Reply::Existed(_) | Reply::Configured(_)
            ),
        };
        let replies = std::mem::take(&mut self.replies);
        let (doubted, rest): (Vec<_>, Vec<_>) = replies.into_iter().partition(|(_, reply)| writes(reply));
        self.replies = rest;
        for (requester, _) in doubted {
            self.instance.refuse(requester, RequestRefused::Unknown(UnknownOutcome::NoSpace), cx.out);
        }
    }
}
