//! Fenced settlements, handovers, and requests about single records. Scope: part of [`GroupShard`].
//! Invariants: during a handover no request takes effect, so the saved claims are the ones that consumers hold.

use std::time::Duration;

use felix_control::GroupSample;
use felix_runtime::clock::Tick;
use felix_wire::client::group::details::Details;
use felix_wire::client::group::jobs::{JobsRequest, JobsResponse};

use super::GroupShard;
use crate::projection::group::{ConnectionId, GroupRefused, Handed, Nack};
use crate::shard::ShardCx;
use crate::shard::request::{GroupRequest, GroupWhat, Reply};

/// The control plane can complete a handover just after the leader has resumed, so its saved claims stay for this long.
const LATE_HANDOVER: Duration = Duration::from_secs(3);

/// The state of the claims while the leader pauses for a handover.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Handover {
    /// They wait for the replay, or for earlier changes to reach the log.
    Due,
    /// They are in the log, or wait for room in it.
    Saved,
    /// The disk is full, so they end with this leader.
    Skipped,
}

impl GroupShard {
    /// Whether its leader has paused for a handover.
    pub fn is_handing_over(&self) -> bool {
        self.handover.is_some()
    }

    /// Whether the successor must wait, because the log has no room for the claims yet. It need not wait for a replay:
    /// until that ends, the log still has the claims that the previous leader saved.
    pub(crate) fn is_saving_claims(&self) -> bool {
        matches!(self.handover, Some(Handover::Due | Handover::Saved))
            && self.unsaved.waits_for_room()
            && self.broken().is_none()
    }

    /// Saves the claims when the leader pauses for a handover, and takes that back some time after it resumes.
    pub fn set_handing_over(&mut self, handing_over: bool, cx: &mut ShardCx<'_>) {
        self.handover = handing_over.then_some(Handover::Due);
        self.forget_claims_at = (!handing_over).then(|| cx.now + LATE_HANDOVER);
        if handing_over && !self.is_replaying() && self.broken().is_none() {
            self.cancel_all(cx);
            self.save_due_claims(cx);
        }
    }

    /// Saves the claims for the next leader, if a handover waits for that and nothing else has to come first.
    pub(super) fn save_due_claims(&mut self, cx: &mut ShardCx<'_>) {
        if self.handover != Some(Handover::Due) || self.is_replaying() || self.broken().is_some() {
            return;
        }
        if self.has_no_space(cx) {
            self.handover = Some(Handover::Skipped);
        } else if self.unsaved.is_empty() {
            self.handover = Some(Handover::Saved);
            self.groups.forget_saved_claims(cx.now, &mut self.outputs);
            self.groups.save_claims(cx.now, &mut self.outputs);
            self.flush(cx);
        }
    }

    /// Takes back the claims that were saved for a handover which did not happen. Call it periodically.
    pub(super) fn forget_stale_claims(&mut self, cx: &mut ShardCx<'_>) {
        if self.forget_claims_at.take_if(|due| *due <= cx.now).is_some() {
            self.groups.forget_saved_claims(cx.now, &mut self.outputs);
            self.flush(cx);
        }
    }

    /// The metrics of the first groups by name, for the control plane.
    pub(crate) fn samples(&self, most: usize) -> Vec<GroupSample> {
        let samples = self.list(most).groups.into_iter().map(|(name, info)| GroupSample {
            counts: Some(self.groups.counts(&name)),
            group: name.into(),
            lag: info.lag,
            in_flight: info.in_flight,
            dead_letters: info.dead_letters,
        });
        samples.collect()
    }

    /// Checks that neither the request's lease nor its claim has been superseded.
    pub(super) fn check_fences(&self, request: &GroupRequest) -> Result<(), GroupRefused> {
        let GroupRequest { group, lease, fence, what } = request;
        self.groups.check_lease(group, *lease)?;
        let (offset, count) = match *what {
            GroupWhat::Ack { offset, count } => (offset, count),
            GroupWhat::Nack(ref nack) => (nack.offset, 1),
            GroupWhat::Extend { offset, .. } => (offset, 1),
            // It may be repeated.
            GroupWhat::DeadLetter { offset, .. } if !self.groups.is_dead(group, offset) => (offset, 1),
            _ => return Ok(()),
        };
        self.groups.check_fence(group, offset, count, *fence)
    }

    /// Returns records that never reached their consumer.
    pub(super) fn release(
        &mut self,
        group: &str,
        records: &[Handed],
        connection: ConnectionId,
        now: Tick,
    ) -> Reply {
        for record in records {
            // A claim that has already ended needs no release.
            let _ = self.groups.nack(
                group,
                &Nack { claimed_by: Some(connection), ..Nack::release(record.offset, record.attempts) },
                now,
                &mut self.outputs,
            );
        }
        Reply::Written
    }

    pub(super) fn jobs(
        &mut self,
        group: &str,
        request: JobsRequest,
        cx: &ShardCx<'_>,
    ) -> Result<Reply, GroupRefused> {
        let details = |response| Box::new(Details { jobs: Some(response), ..Details::default() });
        Ok(match request {
            JobsRequest::DeadLetters { from, limit } => Reply::GroupDetails(details(
                JobsResponse::DeadLetters(self.groups.failures(group, from, limit)?),
            )),
            // An offset past the end is refused below, whatever the group.
            JobsRequest::Cancel { offset, if_exists: true }
                if self.groups.durable(group).is_none() && offset < self.groups.records_end() =>
            {
                Reply::GroupDetails(Box::new(Details { missing: true, ..Details::default() }))
            }
            JobsRequest::Cancel { offset, .. } => {
                let outcome = self.groups.cancel_record(group, offset, cx.now, &mut self.outputs)?;
                Reply::Configured(details(JobsResponse::Cancel(outcome)))
            }
        })
    }
}
