//! A group's stored settings, and its delayed and blocked records. Scope: functions of a group.
//! Invariants: every shard stores its own copy of the settings, and shard 0 has the reference.

use std::time::{Duration, SystemTime};

use felix_wire::client::Message;
use felix_wire::client::group::details::{self, BlockingKey, Details, DetailsRequest, GroupOptions};
use felix_wire::client::group::progress::{Progress, ProgressRequest};
use felix_wire::client::group::status::{Body, read_response};
use felix_wire::id::Offset;

use super::{Group, millis, time};
use crate::error::Error;
use crate::request::{Call, Repeat, RequestError};

/// Settings that are stored with a group and apply to all of its consumers. `None` uses the broker's default.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct GroupSettings {
    /// Deliver a record only after every earlier record with the same stored key is settled.
    pub ordered: bool,
    /// In an ordered group, a dead letter blocks its key until it is redriven or discarded.
    pub block_on_dead_letter: bool,
    /// How many times a record is delivered before it becomes a dead letter.
    pub max_attempts: Option<u32>,
    /// How long claims last, unless a consumer sets [its own timeout](Group::visibility).
    pub visibility: Option<Duration>,
    /// The delay after the first nack that has none of its own. It doubles with each attempt.
    pub backoff: Option<Duration>,
    /// The longest delay of the backoff.
    pub backoff_max: Option<Duration>,
}

#[expect(missing_docs, reason = "each method sets the field of its name")]
impl GroupSettings {
    #[must_use]
    pub fn ordered(self, ordered: bool) -> Self {
        Self { ordered, ..self }
    }

    #[must_use]
    pub fn block_on_dead_letter(self, block_on_dead_letter: bool) -> Self {
        Self { block_on_dead_letter, ..self }
    }

    #[must_use]
    pub fn max_attempts(self, attempts: u32) -> Self {
        Self { max_attempts: Some(attempts), ..self }
    }

    #[must_use]
    pub fn visibility(self, visibility: Duration) -> Self {
        Self { visibility: Some(visibility), ..self }
    }

    #[must_use]
    pub fn backoff(self, first: Duration, max: Duration) -> Self {
        Self { backoff: Some(first), backoff_max: Some(max), ..self }
    }
}

/// The records that a group holds back on one shard. It knows only those that its polls have reached.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct GroupBacklog {
    /// Records that are not due yet.
    pub delayed: u64,
    /// When the first of them is due.
    pub next_due: Option<SystemTime>,
    /// Records that wait for an earlier record with their key.
    pub blocked: u64,
    /// The keys with the most blocked records, in descending order.
    pub blocking_keys: Vec<BlockingKey>,
    /// The group has as many delayed and blocked records as it can track, so newer records wait.
    pub stalled: bool,
}

impl Group {
    /// Replaces the group's settings on every shard. A new group starts at the oldest record, unless
    /// [`Group::create`] gives it another position. Needs permission to manage the group.
    ///
    /// ```no_run
    /// # use felix_sdk_client as felix_sdk;
    /// # use std::time::Duration;
    /// # async fn example(group: felix_sdk::Group) -> Result<(), Box<dyn std::error::Error>> {
    /// use felix_sdk::GroupSettings;
    ///
    /// let settings = GroupSettings::default().ordered(true).max_attempts(20);
    /// group.configure(settings.backoff(Duration::from_secs(1), Duration::from_secs(300))).await?;
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// See [`RequestError`]. After an error or a cancellation some shards may have the new settings; repeat the call.
    pub async fn configure(&self, settings: GroupSettings) -> Result<(), RequestError> {
        self.set_options(GroupOptions {
            ordered: settings.ordered,
            block_on_dead_letter: settings.block_on_dead_letter,
            max_attempts: settings.max_attempts,
            visibility_ms: settings.visibility.map(millis),
            backoff_ms: settings.backoff.map(millis),
            backoff_max_ms: settings.backoff_max.map(millis),
        })
        .await
    }

    /// Returns the group's settings.
    ///
    /// # Errors
    /// See [`RequestError`].
    pub async fn settings(&self) -> Result<GroupSettings, RequestError> {
        let options = self.details(0).await?.settings;
        Ok(GroupSettings {
            ordered: options.ordered,
            block_on_dead_letter: options.block_on_dead_letter,
            max_attempts: options.max_attempts,
            visibility: options.visibility_ms.map(Duration::from_millis),
            backoff: options.backoff_ms.map(Duration::from_millis),
            backoff_max: options.backoff_max_ms.map(Duration::from_millis),
        })
    }

    /// Reports the delayed and blocked records of one shard.
    ///
    /// ```no_run
    /// # async fn example(group: felix_sdk_client::Group) -> Result<(), Box<dyn std::error::Error>> {
    /// let backlog = group.backlog(0).await?;
    /// println!("{} delayed, {} blocked by their keys", backlog.delayed, backlog.blocked);
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// See [`RequestError`].
    pub async fn backlog(&self, shard: u32) -> Result<GroupBacklog, RequestError> {
        let Details { delayed, next_due_ms, blocked, blocking_keys, stalled, .. } =
            self.details(shard).await?;
        let next_due = next_due_ms.and_then(|ms| time(ms.saturating_mul(1_000)));
        Ok(GroupBacklog { delayed, next_due, blocked, blocking_keys, stalled })
    }

    #[doc(hidden)]
    pub async fn set_options(&self, options: GroupOptions) -> Result<(), RequestError> {
        for shard in 0..self.shard_count().await? {
            self.request_details(shard, Some(options), false).await?;
        }
        Ok(())
    }

    /// Gives a shard these settings, unless it has some.
    #[doc(hidden)]
    pub async fn inherit(&self, shard: u32, options: GroupOptions) -> Result<(), RequestError> {
        if options.is_default() {
            Ok(())
        } else {
            self.request_details(shard, Some(options), true).await.map(drop)
        }
    }

    #[doc(hidden)]
    pub async fn details(&self, shard: u32) -> Result<Details, RequestError> {
        self.request_details(shard, None, false).await
    }

    /// Exports or imports the state of the group's records on one shard.
    #[doc(hidden)]
    pub async fn progress(&self, shard: u32, request: ProgressRequest) -> Result<Progress, RequestError> {
        let repeat = if matches!(request, ProgressRequest::Import(_)) { Repeat::Same } else { Repeat::Read };
        let request = DetailsRequest { progress: Some(request), ..self.details_request(shard) };
        let progress = self.send_details(&request, repeat).await?.progress;
        Ok(progress.ok_or_else(|| Error::protocol("the response lacks the group's progress"))?)
    }

    #[doc(hidden)]
    pub async fn request_details(
        &self,
        shard: u32,
        set: Option<GroupOptions>,
        inherit: bool,
    ) -> Result<Details, RequestError> {
        let request = DetailsRequest { set, inherit, ..self.details_request(shard) };
        self.send_details(&request, if set.is_some() { Repeat::Same } else { Repeat::Read }).await
    }

    pub(super) fn details_request(&self, shard: u32) -> DetailsRequest {
        DetailsRequest { target: self.target(shard), set: None, inherit: false, progress: None, jobs: None }
    }

    /// The first record of a shard that this consumer still has to handle. A broker counts only the claims of the connection
    /// that asks, and a busy consumer may still have some from its home connection.
    pub(super) async fn first_pending(&self, shard: u32) -> Result<Option<Offset>, RequestError> {
        let first = self.details(shard).await?.first_pending;
        if first.is_none() || self.place.is_at_home() {
            return Ok(first);
        }
        let at_home = self.call_details(&self.details_request(shard), Repeat::Read, true).await?;
        Ok(first.min(at_home.first_pending))
    }

    pub(super) async fn send_details(
        &self,
        request: &DetailsRequest,
        repeat: Repeat,
    ) -> Result<Details, RequestError> {
        self.call_details(request, repeat, false).await
    }

    async fn call_details(
        &self,
        request: &DetailsRequest,
        repeat: Repeat,
        stays_home: bool,
    ) -> Result<Details, RequestError> {
        let body = Body::new(request);
        let call = Call::new("group settings", request.target.shard.0, repeat);
        let call = Call { stays_home, ..call };
        let read = |response: &Message<'_>| read_response(details::NAME, response);
        self.place.send(call, |id| body.named(details::NAME, id), read).await
    }
}
