//! What changed in the groups and is not in their log yet. Scope: one per [`GroupShard`].
//! Invariants: what changed is written in its order; while it waits for room in the log nothing else is taken on; while the
//! log has no space, polls and questions go on until `UNSAVED_MAX` changes wait, and writes are refused with nothing changed.
//! Not here: what changes (`projection::group`).

use felix_logstore::record::BatchKind;

use super::GroupShard;
use crate::projection::group::Draft;
use crate::shard::ShardCx;
use crate::shard::log::{BatchInfo, Failure, NoClaim};
use crate::shard::mail::{Doubt, Ending};
use crate::shard::request::{GroupWhat, Reply, RequestRefused};
use crate::store::NotWritten;

/// Changes that may wait for space while records are handed out: claims that lapse, attempts that count. What is not written
/// when the process ends is forgotten, and happens again.
const UNSAVED_MAX: usize = 4_096;

#[derive(Debug, Default)]
pub(super) struct Unsaved {
    drafts: Vec<Draft>,
    /// The log refused them for want of space, and not for the moment.
    short: bool,
}

impl Unsaved {
    /// Whether nothing else may be taken on.
    pub fn holds_up(&self) -> bool {
        !(self.drafts.is_empty() || self.short && self.drafts.len() < UNSAVED_MAX)
    }

    pub fn is_empty(&self) -> bool {
        self.drafts.is_empty()
    }
}

/// What came of writing what changed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Saved {
    All,
    /// There is no room for the moment: answers wait.
    Waits,
    /// There is no space: answers that tell of no write can leave.
    Short,
}

impl GroupShard {
    /// Why a write would be refused now, before anything of it happens.
    pub(super) fn refuses(&self, what: &GroupWhat, cx: &mut ShardCx<'_>) -> Option<RequestRefused> {
        let writes = match what {
            GroupWhat::Poll { .. }
            | GroupWhat::Extend { .. }
            | GroupWhat::DeadLetters
            | GroupWhat::Describe
            | GroupWhat::Status
            | GroupWhat::Release(_)
            | GroupWhat::List(_) => false,
            // That leaves the log as it is.
            GroupWhat::Nack { unread, .. } => !unread,
            GroupWhat::Ack { .. }
            | GroupWhat::DeadLetter { .. }
            | GroupWhat::Discard { .. }
            | GroupWhat::Redrive { .. }
            | GroupWhat::Seek { .. }
            | GroupWhat::Delete => true,
        };
        (writes && self.has_no_space(cx)).then_some(RequestRefused::NotWritten(NotWritten::NoSpace))
    }

    pub(super) fn has_no_space(&self, cx: &mut ShardCx<'_>) -> bool {
        let engine = cx.store.as_deref_mut().and_then(|store| store.engine(self.log.at()));
        engine.is_some_and(|engine| !engine.has_space())
    }

    /// Writes what changed, if the log takes it.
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
            // What changed is written when the log takes it again, or forgotten with it.
            Err(NoClaim::Gone) => self.fail_answers(Failure::Closed(Ending::Moved), cx),
            Err(NoClaim::Refused(NotWritten::Stopped)) => self.fail_answers(Failure::Stopped, cx),
            Err(NoClaim::Refused(_)) => {
                self.unsaved.short = true;
                return Saved::Short;
            }
        }
        Saved::Waits
    }

    /// Answers of writes that found no space after all: what changed is written when there is some.
    pub(super) fn doubt_writes(&mut self, cx: &mut ShardCx<'_>) {
        let writes =
            |reply: &Reply| matches!(reply, Reply::Written | Reply::Position { .. } | Reply::Existed(_));
        let answers = std::mem::take(&mut self.answers);
        let (doubted, rest): (Vec<_>, Vec<_>) = answers.into_iter().partition(|(_, reply)| writes(reply));
        self.answers = rest;
        for (requester, _) in doubted {
            self.instance.refuse(requester, RequestRefused::Unknown(Doubt::NoSpace), cx.out);
        }
    }
}
