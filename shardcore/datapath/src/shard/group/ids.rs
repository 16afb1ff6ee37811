//! Writes the deduplication ids of removed records to the group log. Scope: one [`IdWriter`] per [`GroupShard`].
//! Invariants: ids count as saved once they are committed and durable here; compaction removes them only after the
//! unexpired ones have been written again.
//! Not here: which ids must be saved (`shard::saved_ids`), their layout (`projection::dedup`).

use std::collections::VecDeque;

use felix_wire::id::Offset;

use super::GroupShard;
use crate::projection::dedup::{IdWindow, STORED_ID_BYTES, SavedIds};
use crate::shard::ShardCx;

/// Records written in one call.
const PAGES_MAX: usize = 8;

/// Offsets are those of the stream's records, unless they are said to be in the group log.
#[derive(Debug, Default)]
pub(super) struct IdWriter {
    /// The shard has taken the replayed ids.
    is_taken: bool,
    /// The ids below `next` are appended, and those up to `wanted` will be.
    next: Offset,
    wanted: Offset,
    /// For each record in flight, its end in the group log and its `next`.
    in_flight: VecDeque<(Offset, Offset)>,
    saved_end: Offset,
    /// The group log holds needed ids from here on.
    needed_from: Option<Offset>,
    /// Compaction waits for the ids to be written again.
    is_in_the_way: bool,
    /// Where in the group log that began.
    copy_from: Option<Offset>,
}

impl GroupShard {
    /// The ids that the replay has found, once. They are void if the stream's log has since lost records, and ends at `end`.
    pub(in crate::shard) fn take_saved_ids(&mut self, end: Offset) -> Option<SavedIds> {
        if std::mem::replace(&mut self.ids.is_taken, true) {
            return None;
        }
        let saved = Some(std::mem::take(&mut self.groups.saved_ids)).filter(|saved| saved.end <= end);
        let saved = saved.unwrap_or_default();
        (self.ids.next, self.ids.wanted, self.ids.saved_end) = (saved.end, saved.end, saved.end);
        self.ids.needed_from = (saved.end > Offset(0)).then_some(Offset(0));
        Some(saved)
    }

    /// Continues to save the ids below `end`. Returns the offset below which they are safe, and whether a write has ended.
    pub(in crate::shard) fn save_ids(
        &mut self,
        window: &mut IdWindow,
        end: Option<Offset>,
        cx: &mut ShardCx<'_>,
    ) -> (Offset, bool) {
        assert!(self.ids.is_taken, "the replayed ids are taken before newer ones replace them");
        let has_progressed = !self.ids.in_flight.is_empty() && self.confirm_ids(cx);
        let writer = &mut self.ids;
        writer.wanted = writer.wanted.max(end.unwrap_or_default());
        if std::mem::take(&mut writer.is_in_the_way) && writer.copy_from.is_none() {
            (writer.copy_from, writer.next) = (Some(self.groups.claimed_end()), Offset(0));
            writer.in_flight.clear();
        }
        for _ in 0..PAGES_MAX {
            if writer.next >= writer.wanted {
                break;
            }
            let mut record = Vec::new();
            let next = window.save_page(writer.next, writer.wanted, &mut record);
            let Some(base) = self.log.append_copies(&[record], cx) else { break };
            self.groups.claimed(Offset(base.0 + 1));
            writer.needed_from.get_or_insert(base);
            writer.in_flight.push_back((Offset(base.0 + 1), next));
            writer.next = next;
        }
        if !writer.in_flight.is_empty() {
            cx.logs_mut().make_durable(self.log.at());
        }
        self.groups
            .set_id_bytes((window.count_below(writer.next.max(writer.saved_end)) * STORED_ID_BYTES) as u64);
        (writer.saved_end, has_progressed)
    }

    /// Whether its log holds ids.
    pub(crate) fn keeps_ids(&self) -> bool {
        self.groups.saved_ids.end.max(self.ids.wanted) > Offset(0)
    }

    /// Whether compaction may move the log's start to `start`. If not, the ids are written again.
    pub(super) fn frees_ids_below(&mut self, start: Offset) -> bool {
        let is_free = match self.ids.is_taken {
            true => self.ids.needed_from.is_none_or(|needed| start <= needed),
            false => self.groups.saved_ids.end == Offset(0),
        };
        self.ids.is_in_the_way = !is_free && self.ids.is_taken && self.ids.copy_from.is_none();
        is_free
    }

    /// Returns whether any record has become safe.
    fn confirm_ids(&mut self, cx: &ShardCx<'_>) -> bool {
        let log = self.log.stored(cx);
        let safe_end = log.map_or(Offset(0), |log| log.durable_end().min(self.log.committed_end()));
        let (writer, mut has_progressed) = (&mut self.ids, false);
        while let Some((_, next)) = writer.in_flight.pop_front_if(|(end, _)| *end <= safe_end) {
            if next >= writer.saved_end {
                writer.saved_end = next;
                writer.needed_from = writer.copy_from.take().or(writer.needed_from);
            }
            has_progressed = true;
        }
        has_progressed
    }
}
