//! The part of a shard's groups in adding shards to the stream. Sans-io. Scope: functions of [`GroupsCore`].
//! Invariants: answering an added shard neither creates nor changes a group.
//! Not here: what a group on an added shard waits for (`state::older`).

use std::ops::Range;
use std::sync::Arc;

use felix_runtime::clock::Tick;
use felix_wire::client::group::details::Details;
use felix_wire::id::Offset;

use super::durable::Durable;
use super::ranges::Ranges;
use super::{ConnectionId, GroupOutput, GroupRefused, GroupsCore};
use crate::lineage::{Inquiry, InquiryReply, Lineage};

/// The most ranges of each kind in one reply.
const RANGES_MAX: usize = 4_096;

impl GroupsCore {
    /// Takes where the shard's keys came from. `None` if it was not added, or cannot reach the older shards.
    pub fn set_lineage(&mut self, lineage: Option<&Arc<Lineage>>) {
        if self.lineage.as_ref() != lineage {
            self.lineage = lineage.cloned();
        }
    }

    /// The questions for older shards since the last call.
    pub fn inquiries(&mut self) -> &mut Vec<Inquiry> {
        &mut self.inquiries
    }

    /// Takes an older shard's reply, or `None` if it gave none.
    pub fn handle_reply(
        &mut self,
        inquiry: &Inquiry,
        reply: Option<InquiryReply>,
        now: Tick,
        out: &mut Vec<GroupOutput>,
    ) {
        if let Some(at) = inquiry.group.as_deref().and_then(|name| self.names.get(name)) {
            self.with(*at, now, out, |group, extent, _, _| group.handle_reply(inquiry, reply, now, extent));
        }
    }

    /// Lists the records that still hold their keys. Like an ack, the reply waits for changes to settle.
    pub fn unsettled(&self, group: &str, offsets: Range<u64>) -> InquiryReply {
        let unused = Durable::default();
        let durable = self.durable(group).unwrap_or(&unused);
        let (from, end) = (offsets.start.max(self.extent.start).min(offsets.end), offsets.end);
        let run_from = |at: u64| {
            let start = durable.unfinished_from(at);
            (start < end).then(|| (start, durable.alike_until(start, end)))
        };
        let first = run_from(from.max(durable.position().unwrap_or(0)));
        let kinds: [&mut dyn Iterator<Item = (u64, u64)>; 3] = [
            &mut std::iter::successors(first, |(_, end)| run_from(*end)),
            &mut durable.redriven().range(from..end).map(|at| (*at, at + 1)),
            &mut durable.dead().within(from, end).take_while(|(at, _)| durable.needs_key(*at)),
        ];
        let (mut found, mut next) = (Ranges::default(), end);
        for kind in kinds {
            kind.take(RANGES_MAX).for_each(|(start, end)| found.insert(start, end));
            next = kind.next().map_or(next, |(start, _)| next.min(start));
        }
        let ranges = found.within(from, next).map(|(start, end)| start..end).collect();
        InquiryReply::Unsettled { options: durable.options(), ranges, next }
    }

    /// Keeps the records that have released their keys. Like an ack, the reply waits for changes to settle.
    pub fn settled(&self, group: &str, mut offsets: Vec<u64>) -> InquiryReply {
        let durable = self.durable(group);
        offsets
            .retain(|at| *at < self.extent.start || durable.is_some_and(|durable| !durable.needs_key(*at)));
        InquiryReply::Settled(offsets)
    }

    /// Like [`Self::details`], with what a consumer on `connection` needs to know before it polls an added shard.
    ///
    /// # Errors
    /// `GroupName`.
    pub fn details_for(&self, group: &str, connection: ConnectionId) -> Result<Details, GroupRefused> {
        let known = self.names.get(group).map(|at| &self.groups[*at].1);
        let first_pending =
            known.map_or(self.extent.start, |group| group.first_pending(connection, self.extent));
        Ok(Details {
            follows_keys: self.lineage.is_some(),
            missing: known.is_none(),
            first_pending: Some(Offset(first_pending)),
            ..self.details(group)?
        })
    }
}
