//! A group's losses, and the stream incarnation that its claims belong to. Scope: per group handle, shared by its clones.
//! Invariants: from the first poll on, polls and settlements name one incarnation.

use std::sync::{Arc, MutexGuard, PoisonError};
use std::time::Duration;

use felix_wire::client::Message;
use felix_wire::client::group::status::{self, Body, StatusRequest, StatusResponse};
use felix_wire::id::{Incarnation, Offset, ShardIndex};
use tokio::time::Instant;

use super::Group;
use crate::request::{Call, Repeat, RequestError};

/// A group's backlog and losses on one shard.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct GroupStatus {
    /// The shard.
    pub shard: u32,
    /// The oldest available offset. A group without a position starts here.
    pub start: Offset,
    /// Records from the group's position to the tail. Unused offsets do not count. It is always set.
    pub lag: Option<u64>,
    /// Records that retention or a trim removed before the group finished them, since the group was created.
    pub lost_records: u64,
    /// Dead letters that retention or a trim removed, since the group was created.
    pub lost_dead_letters: u64,
    /// Where the broker moved the group after finding it past the end of the log, for example after a restore. Reported
    /// until the broker restarts.
    pub rewound_to: Option<Offset>,
    /// Records that wait only for a consumer. Those after the first count as ready until a poll finds them delayed or
    /// blocked. This and the next four fields are always set.
    pub ready: Option<u64>,
    /// Records that are claimed.
    pub in_flight: Option<u64>,
    /// Records that are not due yet, including nacked ones.
    pub delayed: Option<u64>,
    /// Records that wait for an earlier record with their key.
    pub blocked: Option<u64>,
    /// Records on the dead-letter list.
    pub dead_letters: Option<u64>,
    /// The time since the first ready record was appended or became due, or zero if none is ready. It is also `None` for
    /// about a second, until the broker has read that record.
    pub oldest_ready_age: Option<Duration>,
}

/// What the broker reported before the first poll.
#[derive(Debug, Clone)]
pub(super) struct Pinned {
    incarnation: Incarnation,
    /// The stream's name with its incarnation.
    name: Arc<str>,
    /// A poll has reported that the stream was recreated.
    pub(super) outdated: bool,
    pub(super) visibility: Duration,
    pub(super) attempts_max: u32,
}

impl RequestError {
    /// Whether a group's stream was deleted and recreated. Claims on the old stream are void. Poll again, or open new
    /// [`Deliveries`](crate::Deliveries), to consume the new stream.
    pub fn is_stream_recreated(&self) -> bool {
        self.refusal().and_then(|refusal| refusal.reason.as_deref()) == Some(status::STREAM_RECREATED)
    }
}

impl Group {
    /// Reports the group's backlog and losses on one shard. Needs permission to consume or to manage the group.
    ///
    /// ```no_run
    /// # async fn example(group: felix_sdk_client::Group) -> Result<(), Box<dyn std::error::Error>> {
    /// let status = group.status(0).await?;
    /// println!("lag {:?}, {} records lost", status.lag, status.lost_records);
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// See [`RequestError`].
    pub async fn status(&self, shard: u32) -> Result<GroupStatus, RequestError> {
        let status = self.request_status(shard).await?.shard;
        if let Some(pinned) = self.pinned().as_mut() {
            pinned.attempts_max = status.attempts_max;
        }
        Ok(GroupStatus {
            shard,
            start: status.start,
            lag: status.lag,
            lost_records: status.lost_records,
            lost_dead_letters: status.lost_dead_letters,
            rewound_to: status.rewound_to,
            ready: status.counts.map(|counts| counts.ready),
            in_flight: status.counts.map(|counts| counts.in_flight),
            delayed: status.counts.map(|counts| counts.delayed),
            blocked: status.counts.map(|counts| counts.blocked),
            dead_letters: status.counts.map(|counts| counts.dead_letters),
            oldest_ready_age: status
                .counts
                .and_then(|counts| counts.oldest_ready_age_ms)
                .map(Duration::from_millis),
        })
    }

    /// The stream's current incarnation.
    #[doc(hidden)]
    pub async fn incarnation(&self) -> Result<Incarnation, RequestError> {
        Ok(self.request_status(0).await?.incarnation)
    }

    /// The incarnation that this handle's claims are from.
    #[doc(hidden)]
    pub fn pinned_incarnation(&self) -> Option<Incarnation> {
        self.pinned().as_ref().map(|pinned| pinned.incarnation)
    }

    /// A handle for settling claims that another process made. It knows none of the broker's defaults.
    #[doc(hidden)]
    pub fn pinned_to(&self, incarnation: Option<Incarnation>) -> Group {
        let pinned = incarnation.map(|incarnation| self.pin_for(incarnation, Duration::ZERO, 0));
        Group { pinned: Arc::new(pinned.into()), ..self.clone() }
    }

    fn pin_for(&self, incarnation: Incarnation, visibility: Duration, attempts_max: u32) -> Pinned {
        let name = status::pinned_name(self.place.name().stream(), incarnation).into();
        Pinned { incarnation, name, outdated: false, visibility, attempts_max }
    }

    /// Names the group and a shard in an extension request.
    pub(super) fn target(&self, shard: u32) -> StatusRequest {
        let (tenant_id, namespace, stream) = self.place.names();
        StatusRequest {
            tenant_id: tenant_id.into_owned(),
            namespace: namespace.into_owned(),
            stream: stream.into_owned(),
            shard: ShardIndex(shard),
            group: self.name.to_string(),
        }
    }

    pub(super) async fn request_status(&self, shard: u32) -> Result<StatusResponse, RequestError> {
        let body = Body::new(&self.target(shard));
        let read = |response: &Message<'_>| status::read_response(status::NAME, response);
        let call = Call::new(status::NAME, shard, Repeat::Read);
        self.place.send(call, |id| body.message(id), read).await
    }

    /// Binds the handle to the stream's current incarnation, unless it is already bound.
    pub(super) async fn pin(&self, shard: u32) -> Result<(), RequestError> {
        if self.pinned().is_some() {
            return Ok(());
        }
        let StatusResponse { incarnation, shard: status } = self.request_status(shard).await?;
        let visibility = Duration::from_millis(status.visibility_ms);
        self.pinned().get_or_insert_with(|| self.pin_for(incarnation, visibility, status.attempts_max));
        Ok(())
    }

    /// If the stream was recreated, forgets the old incarnation and its shard count.
    pub(super) async fn follow_recreation(&self) {
        let Some(old) = self.pinned().clone() else { return };
        if old.outdated || self.request_status(0).await.is_ok_and(|now| now.incarnation != old.incarnation) {
            self.place.look_again(Instant::now()).await;
            self.pinned().take_if(|pinned| pinned.incarnation == old.incarnation);
        }
    }

    /// The stream name for polls and settlements. Callers keep it across retries.
    pub(super) fn claimed_stream(&self) -> Arc<str> {
        self.pinned().as_ref().map_or_else(|| self.place.name().stream().into(), |pinned| pinned.name.clone())
    }

    pub(super) fn pinned(&self) -> MutexGuard<'_, Option<Pinned>> {
        self.pinned.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
