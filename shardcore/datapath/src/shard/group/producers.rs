//! Writes the producers' removed batches to the group log. Scope: one [`ProducerWriter`] per [`GroupShard`].
//! Invariants: one record is in flight at a time, and counts once it is committed and durable here; compaction removes the
//! newest record only after another has replaced it.
//! Not here: when they must be saved (`shard::producers::removed`), their layout (`projection::producer`).

use felix_wire::id::Offset;

use super::GroupShard;
use crate::projection::producer::{ProducerCore, SavedProducers};
use crate::shard::ShardCx;

#[derive(Debug, Default)]
pub(super) struct ProducerWriter {
    in_flight: Option<InFlight>,
    /// Compaction waits for the producers to be written again.
    is_in_the_way: bool,
}

#[derive(Debug)]
struct InFlight {
    /// Its offset in the group log.
    at: Offset,
    bytes: usize,
    /// The offset of the stream up to which it covers the batches.
    end: Offset,
    is_empty: bool,
}

impl GroupShard {
    /// Whether its log holds producers.
    pub(in crate::shard) fn keeps_producers(&self) -> bool {
        self.groups.saved_producers.at.is_some()
    }

    /// See [`SavedProducers::take`].
    pub(in crate::shard) fn take_saved_producers(&mut self) -> Option<(ProducerCore, Offset)> {
        self.groups.saved_producers.take()
    }

    /// Whether the saved producers must be replaced, even if no batch is unsaved.
    pub(in crate::shard) fn needs_producers_again(&self, is_outdated: bool) -> bool {
        self.keeps_producers() && (is_outdated || self.producers.is_in_the_way)
    }

    /// Starts saving the batches below `end`. Returns false if it has to be called again later.
    pub(in crate::shard) fn save_producers(
        &mut self,
        core: &ProducerCore,
        end: Offset,
        cx: &mut ShardCx<'_>,
    ) -> bool {
        if self.producers.in_flight.is_some() || self.log.is_backed_up() {
            return false;
        }
        let mut record = Vec::new();
        let end = core.save_below(end, &mut record);
        let (bytes, is_empty) = (record.len(), core.oldest().is_none_or(|oldest| oldest >= end));
        let Some(at) = self.log.append_copies(&[record], cx) else { return false };
        self.groups.claimed(Offset(at.0 + 1));
        self.producers.in_flight = Some(InFlight { at, bytes, end, is_empty });
        cx.logs_mut().make_durable(self.log.at());
        true
    }

    /// The offset below which the batches are saved, if the record in flight has just become safe.
    pub(in crate::shard) fn confirm_producers(&mut self, cx: &mut ShardCx<'_>) -> Option<Offset> {
        let at = self.producers.in_flight.as_ref()?.at;
        if at >= self.log.stored(cx)?.durable_end().min(self.log.committed_end()) {
            cx.logs_mut().make_durable(self.log.at());
            return None;
        }
        let InFlight { bytes, end, is_empty, .. } = std::mem::take(&mut self.producers).in_flight?;
        self.groups.saved_producers = SavedProducers::written((!is_empty).then_some(at), bytes);
        Some(end)
    }

    /// Whether compaction may move the log's start to `start`. If not, the producers are written again.
    pub(super) fn frees_producers_below(&mut self, start: Offset) -> bool {
        let in_flight = self.producers.in_flight.as_ref().map(|record| record.at);
        let needed = self.groups.saved_producers.at.or(in_flight);
        self.producers.is_in_the_way = needed.is_some_and(|at| at < start);
        !self.producers.is_in_the_way
    }
}
