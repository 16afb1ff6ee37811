//! Replies to acked publishes, sent in read order if the client requested ordering.
//! Scope: one per stream. Owns: the outstanding publishes of the stream.
//! Invariants: one reply per acked publish; with order, a reply leaves only after all earlier ones.
//! Not here: when a publish is settled (`shard`), the bytes on the stream (`session::stream`).

#[cfg(test)]
mod tests;

use std::collections::VecDeque;
use std::sync::Arc;

use bytes::BytesMut;
use felix_wire::client::{
    AckCode, AckOutcome, AckOwner, Duplicates, Message, PublishAck, PublishDuplicates, PublishError,
    PublishOk, PublishRefused, encode_ok,
};
use felix_wire::flags::Flags;
use felix_wire::id::{Offset, RequestId};

use super::refusal::Refusal;

/// Identifies an outstanding publish on a stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AckSlot {
    /// Its position in the [`AckRing`].
    Ring(u64),
    /// A bundled batch, whose response is unordered and so needs no position.
    Bundled(RequestId),
}

/// How a publish is to be answered.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AckForm {
    Binary,
    Json,
}

/// How a publish ended.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// Appended starting at `base`. `logged` means in a log; a ring offset is sent only to clients that read positions.
    Written {
        base: Offset,
        logged: bool,
        /// As in `ShardOutput::Published`, or 0 if it is unknown.
        appended_ms: u64,
    },
    /// Written by another broker.
    Forwarded {
        base: Offset,
        logged: bool,
        owner: Arc<AckOwner<'static>>,
    },
    Deduplicated(Box<Duplicates>),
    Refused(Box<Refusal>),
}

impl Outcome {
    /// The outcome of a publish that follows `records` records in the same batch.
    pub fn after(&self, records: u64) -> Outcome {
        let mut outcome = self.clone();
        if let Outcome::Written { base, .. } | Outcome::Forwarded { base, .. } = &mut outcome {
            base.0 = base.0.saturating_add(records);
        }
        outcome
    }
}

/// The ack features that the client supports.
#[derive(Clone, Copy, Debug, Default)]
pub struct AckDialect {
    /// Replies in read order.
    pub ordered: bool,
    /// The client reads codes on errors.
    pub codes: bool,
    /// The client's flag mask.
    pub flags: Flags,
    /// The client reads the refusal `sequence_reused`.
    pub reads_reused: bool,
    /// The client receives offsets for in-memory streams.
    pub positions: bool,
}

impl AckDialect {
    /// The offset that the client is sent for a write at `base`.
    pub(super) fn offset(self, base: Offset, logged: bool) -> Option<Offset> {
        ((logged || self.positions) && self.flags.contains(Flags::ACK_OFFSET)).then_some(base)
    }
}

#[derive(Debug)]
struct Outstanding {
    request_id: RequestId,
    form: AckForm,
    outcome: Option<Outcome>,
    replied: bool,
}

/// A stream's outstanding publishes, and the outcomes that have not been sent yet.
#[derive(Debug, Default)]
pub struct AckRing {
    first: u64,
    slots: VecDeque<Outstanding>,
}

impl AckRing {
    /// Reserves a slot for a publish that was just read.
    pub fn open(&mut self, request_id: RequestId, form: AckForm) -> AckSlot {
        let slot = AckSlot::Ring(self.first + self.slots.len() as u64);
        self.slots.push_back(Outstanding { request_id, form, outcome: None, replied: false });
        slot
    }

    /// Publishes not answered yet.
    pub(crate) fn outstanding(&self) -> usize {
        self.slots.len()
    }

    /// Records the outcome of a publish. The next `flush` writes its ack.
    pub fn settle(&mut self, slot: AckSlot, outcome: Outcome) {
        let AckSlot::Ring(position) = slot else { unreachable!("a bundled batch is not in the ring") };
        let at = usize::try_from(position.wrapping_sub(self.first)).unwrap_or(usize::MAX);
        if let Some(entry) = self.slots.get_mut(at) {
            debug_assert!(entry.outcome.is_none() && !entry.replied, "a publish is settled once");
            entry.outcome = Some(outcome);
        }
    }

    /// Writes every ack that is ready to be sent.
    pub fn flush(&mut self, dialect: AckDialect, out: &mut BytesMut) {
        if !dialect.ordered {
            for entry in &mut self.slots {
                if let Some(outcome) = entry.outcome.take() {
                    write_response(entry.request_id, entry.form, &outcome, dialect, out);
                    entry.replied = true;
                }
            }
        }
        while let Some(front) = self.slots.front_mut() {
            match front.outcome.take() {
                Some(outcome) => write_response(front.request_id, front.form, &outcome, dialect, out),
                None if front.replied => {}
                None => break,
            }
            self.slots.pop_front();
            self.first += 1;
        }
    }
}

pub(super) fn write_response(
    request_id: RequestId,
    form: AckForm,
    outcome: &Outcome,
    dialect: AckDialect,
    out: &mut BytesMut,
) {
    if let Outcome::Refused(refusal) = outcome
        && let Some(reason) = refusal.sequence_reason(dialect.reads_reused)
    {
        let message = refusal.message.as_ref().into();
        let refused = PublishRefused { request_id, reason: reason.clone(), message };
        Message::PublishRefused(refused).encode_frame(out);
        return;
    }
    match (outcome, form) {
        (Outcome::Written { base, logged, .. } | Outcome::Forwarded { base, logged, .. }, form) => {
            let offset = dialect.offset(*base, *logged);
            match (form, outcome) {
                (AckForm::Binary, Outcome::Forwarded { owner, .. })
                    if dialect.flags.contains(Flags::ACK_OWNER) =>
                {
                    let (node_id, addr) =
                        (owner.node_id.as_ref().into(), owner.addr.as_deref().map(Into::into));
                    let owner = Some(AckOwner { node_id, addr, generation: owner.generation });
                    PublishAck { request_id, outcome: AckOutcome::Ok { offset }, owner }.encode_frame(out);
                }
                (AckForm::Binary, _) => encode_ok(request_id, offset, out),
                (AckForm::Json, _) => {
                    Message::PublishOk(PublishOk { request_id, offset }).encode_frame(out);
                }
            }
        }
        (Outcome::Deduplicated(duplicates), _) => {
            let ack = PublishDuplicates { request_id, duplicates: (**duplicates).clone() };
            Message::PublishDuplicates(ack).encode_frame(out);
        }
        (Outcome::Refused(refusal), AckForm::Binary) => {
            binary_refusal(request_id, refusal, dialect).encode_frame(out);
        }
        (Outcome::Refused(refusal), AckForm::Json) => {
            let codes = dialect.codes;
            Message::PublishError(PublishError {
                request_id,
                message: refusal.message.as_ref().into(),
                code: codes.then(|| refusal.code.clone()),
                retry: codes.then_some(refusal.retry),
                detail: if codes { refusal.detail() } else { None },
            })
            .encode_frame(out);
        }
    }
}

fn binary_refusal<'a>(request_id: RequestId, refusal: &'a Refusal, dialect: AckDialect) -> PublishAck<'a> {
    let coded = dialect.codes && dialect.flags.contains(Flags::ACK_CODE);
    let detailed = coded && dialect.flags.contains(Flags::ACK_DETAIL);
    let code = coded.then(|| AckCode {
        code: refusal.code.clone(),
        retry: refusal.retry,
        detail: if detailed { refusal.detail() } else { None },
    });
    PublishAck {
        request_id,
        owner: None,
        outcome: AckOutcome::Error { message: refusal.message.as_ref().into(), code },
    }
}
