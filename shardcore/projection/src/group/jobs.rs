//! Fencing, handovers, cancelling and the failures of dead letters. Sans-io. Scope: functions of [`GroupsCore`].

use felix_runtime::clock::Tick;
use felix_wire::client::group::jobs::{CancelOutcome, DEAD_LETTERS_PAGE_MAX, ListedDeadLetter};
use felix_wire::id::Offset;

use super::{Fence, GroupOutput, GroupRefused, GroupsCore, check_group_name};

/// The most bytes of claims that a shard saves at a handover. They share one batch.
const SAVED_CLAIMS_BYTES_MAX: usize = 4 << 20;

impl GroupsCore {
    /// Checks that a request about `count` records from `offset` comes from the consumer that holds them.
    ///
    /// # Errors
    /// `StaleClaim` if a record has another claim, or waits for one.
    pub fn check_fence(
        &self,
        group: &str,
        offset: Offset,
        count: u32,
        fence: Fence,
    ) -> Result<(), GroupRefused> {
        let records = offset.0..offset.0.saturating_add(count.into());
        let Some(at) = self.names.get(group).filter(|_| fence != Fence::default()) else { return Ok(()) };
        let (group, names_claim) = (&self.groups[*at].1, fence.attempts != 0 || fence.token.is_some());
        let is_stale = names_claim && !group.passes(records.clone(), fence)
            || fence.tokenless.is_some_and(|client| group.is_held_by_other(records, client));
        if is_stale { Err(GroupRefused::StaleClaim) } else { Ok(()) }
    }

    /// Whether the record is a dead letter of the group.
    pub fn is_dead(&self, group: &str, offset: Offset) -> bool {
        self.durable(group).is_some_and(|durable| durable.dead().contains(offset.0))
    }

    /// Logs the claims for the next leader. It will not know of later claims, extensions or releases.
    pub fn save_claims(&mut self, now: Tick, out: &mut Vec<GroupOutput>) {
        let mut bytes_left = SAVED_CLAIMS_BYTES_MAX;
        for at in Vec::from_iter(self.names.values().copied()) {
            self.with(at, now, out, |group, extent, _, _| group.save_claims(&mut bytes_left, now, extent));
        }
    }

    /// The handover was called off, so the claims end with this leader again.
    pub fn forget_saved_claims(&mut self, now: Tick, out: &mut Vec<GroupOutput>) {
        for at in Vec::from_iter(self.names.values().copied()) {
            self.with(at, now, out, |group, extent, _, _| group.forget_saved_claims(extent));
        }
    }

    /// Finishes an unclaimed record, and creates the group if necessary. Like an ack, the reply waits for changes to settle.
    ///
    /// # Errors
    /// `InFuture`, `AwaitingWorkers`, `GroupName`, or the group is at a limit.
    pub fn cancel_record(
        &mut self,
        group: &str,
        offset: Offset,
        now: Tick,
        out: &mut Vec<GroupOutput>,
    ) -> Result<CancelOutcome, GroupRefused> {
        if offset.0 >= self.extent.end {
            return Err(GroupRefused::InFuture { tail: Offset(self.extent.end) });
        }
        let at = self.at(group)?;
        self.with(at, now, out, |group, extent, _, _| group.cancel_record(offset.0, extent))
    }

    /// One page of dead letters with their failures.
    ///
    /// # Errors
    /// `GroupName`.
    pub fn failures(
        &self,
        group: &str,
        from: Offset,
        limit: usize,
    ) -> Result<Vec<ListedDeadLetter>, GroupRefused> {
        check_group_name(group)?;
        let Some(durable) = self.durable(group) else { return Ok(Vec::new()) };
        let offsets = durable.dead().within(from.0, u64::MAX).flat_map(|(start, end)| start..end);
        let listed = |at| ListedDeadLetter { offset: Offset(at), failure: durable.failure(at).cloned() };
        Ok(offsets.take(limit.min(DEAD_LETTERS_PAGE_MAX)).map(listed).collect())
    }
}
