//! Failing and cancelling jobs, and why dead letters failed. Scope: functions of a group.

use std::time::{Duration, SystemTime};

use felix_wire::client::group::details::{Details, DetailsRequest};
use felix_wire::client::group::jobs::{
    CancelOutcome, DEAD_LETTERS_PAGE_MAX, JobsRequest, JobsResponse, ListedDeadLetter, cut_reason,
};
use felix_wire::client::{GroupOffset, Message};
use felix_wire::error_code::{ErrorCode, RetryClass};
use felix_wire::id::Offset;

use super::{Claim, Group, done, time};
use crate::error::{Error, Refusal};
use crate::request::{Repeat, RequestError};

/// A record that a group has given up on.
///
/// Its details are `None` if it became a dead letter before version 0.1.3, if it was restored from a backup, or if the
/// shard has so many dead letters that it has dropped the details of the first ones.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct DeadLetter {
    /// The shard.
    pub shard: u32,
    /// The record's offset.
    pub offset: Offset,
    /// Why its last attempt failed: the consumer's text, or the broker's, such as "the claim expired".
    pub reason: Option<String>,
    /// When it became a dead letter.
    pub failed_at: Option<SystemTime>,
    /// How often it was delivered.
    pub attempts: Option<u32>,
}

impl DeadLetter {
    fn new(shard: u32, ListedDeadLetter { offset, failure }: ListedDeadLetter) -> Self {
        Self {
            shard,
            offset,
            failed_at: failure.as_ref().and_then(|failure| time(failure.failed_at_ms.saturating_mul(1_000))),
            attempts: failure.as_ref().map(|failure| failure.attempts),
            reason: failure.map(|failure| failure.reason.into_string()).filter(|reason| !reason.is_empty()),
        }
    }
}

impl Group {
    /// Whether the record becomes a dead letter if this attempt fails. It goes by the group's settings at this handle's
    /// first poll or latest [`Group::status`].
    pub fn is_last_attempt(&self, claim: Claim) -> bool {
        self.pinned().iter().any(|pinned| claim.attempts >= pinned.attempts_max)
    }

    /// Like [`Group::nack`]. If this was the record's last attempt, its dead letter keeps the first 512 bytes of `reason`.
    ///
    /// ```no_run
    /// # async fn example(group: felix_sdk_client::Group, delivery: felix_sdk_client::Delivery)
    /// # -> Result<(), Box<dyn std::error::Error>> {
    /// group.nack_with_reason(delivery.claim, None, "the mail server is down").await?;
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// As [`Group::nack`].
    pub async fn nack_with_reason(
        &self,
        claim: Claim,
        delay: impl Into<Option<Duration>>,
        reason: &str,
    ) -> Result<(), RequestError> {
        let delay = self.nack_delay(claim, delay.into());
        self.settled(claim, self.give_back(claim, delay, Some(reason))).await
    }

    /// Dead-letters a claimed record without further attempts, and stores the first 512 bytes of `reason`.
    ///
    /// ```no_run
    /// # async fn example(group: felix_sdk_client::Group, delivery: felix_sdk_client::Delivery)
    /// # -> Result<(), Box<dyn std::error::Error>> {
    /// group.reject(delivery.claim, "the address is invalid").await?;
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// As [`Group::ack`].
    pub async fn reject(&self, claim: Claim, reason: &str) -> Result<(), RequestError> {
        let (stream, token) = (self.claimed_stream(), self.tokens.get(claim));
        let rejected = async {
            let call = self.call("group_dead_letter", claim.shard, Repeat::Same).await?;
            let message = |id| {
                let reason = (!reason.is_empty()).then(|| cut_reason(reason).into());
                Message::GroupDeadLetter(GroupOffset { reason, ..self.claimed(&stream, claim, token, id) })
            };
            self.place.send(call, message, done).await
        };
        self.settled(claim, rejected).await
    }

    /// Lists up to `limit` of a shard's dead letters from the offset `from` on, with why and when they failed.
    ///
    /// ```no_run
    /// # use felix_sdk_client as felix_sdk;
    /// # async fn example(group: felix_sdk::Group) -> Result<(), Box<dyn std::error::Error>> {
    /// use felix_sdk::Offset;
    ///
    /// for dead in group.dead_letter_details(0, Offset(0), 100).await? {
    ///     println!("{} failed: {:?}", dead.offset, dead.reason);
    /// }
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// See [`RequestError`].
    pub async fn dead_letter_details(
        &self,
        shard: u32,
        mut from: Offset,
        limit: usize,
    ) -> Result<Vec<DeadLetter>, RequestError> {
        let mut found = Vec::new();
        while found.len() < limit {
            let left = limit - found.len();
            let request = JobsRequest::DeadLetters { from, limit: left.min(DEAD_LETTERS_PAGE_MAX) };
            let Some(JobsResponse::DeadLetters(page)) = self.jobs(shard, request, Repeat::Read).await?.jobs
            else {
                return Err(Error::protocol("the response lacks the dead letters").into());
            };
            let next =
                page.get(DEAD_LETTERS_PAGE_MAX - 1).map(|last| Offset(last.offset.0.saturating_add(1)));
            found.extend(page.into_iter().map(|listed| DeadLetter::new(shard, listed)));
            let Some(next) = next else { break };
            from = next;
        }
        Ok(found)
    }

    /// Settles a record without delivering it, for example a delayed job that is no longer wanted. Other groups and
    /// subscribers still get the record.
    ///
    /// ```no_run
    /// # use felix_sdk_client as felix_sdk;
    /// # use std::time::Duration;
    /// # async fn example(group: felix_sdk::Group, publisher: felix_sdk::Publisher)
    /// # -> Result<(), Box<dyn std::error::Error>> {
    /// use felix_sdk::Record;
    ///
    /// let reminder = Record::new("remind").delay(Duration::from_secs(3_600));
    /// let stored = publisher.send_record(&reminder).await?.await?;
    /// let outcome = group.cancel(stored.shard, stored.offset.ok_or("the stream is not durable")?).await?;
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// See [`RequestError`]. The code is `not_found` if the group does not [exist](Group::exists), and `invalid_request`
    /// for an offset past the end.
    pub async fn cancel(&self, shard: u32, offset: Offset) -> Result<CancelOutcome, RequestError> {
        // A repeat would report that the record was already finished.
        let cancel = |if_exists| self.jobs(shard, JobsRequest::Cancel { offset, if_exists }, Repeat::Twice);
        let mut response = cancel(true).await?;
        if response.missing {
            // The group may not have reached this shard yet.
            self.require().await?;
            response = cancel(false).await?;
        }
        match response.jobs {
            Some(JobsResponse::Cancel(outcome)) => Ok(outcome),
            _ => Err(Error::protocol("the response lacks the outcome of the cancellation").into()),
        }
    }

    /// Whether any shard has the group. A poll, [`Group::create`], [`Group::configure`] and [`Group::seek`] all create
    /// it.
    ///
    /// ```no_run
    /// # async fn example(group: felix_sdk_client::Group) -> Result<(), Box<dyn std::error::Error>> {
    /// if group.exists().await? {
    ///     group.seek(0, felix_sdk_client::SeekTo::Earliest).await?;
    /// }
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// See [`RequestError`].
    pub async fn exists(&self) -> Result<bool, RequestError> {
        for shard in 0..self.shard_count().await? {
            if !self.details(shard).await?.missing {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Fails with the code `not_found` unless the group exists.
    #[doc(hidden)]
    pub async fn require(&self) -> Result<(), RequestError> {
        if self.exists().await? {
            return Ok(());
        }
        Err(RequestError::Refused(Refusal {
            code: Some(ErrorCode::NotFound),
            retry: RetryClass::Fatal,
            message: format!(
                "the stream has no group `{}`; check the name, or create the group first",
                self.name
            ),
            reason: None,
            retry_after: None,
        }))
    }

    async fn jobs(&self, shard: u32, request: JobsRequest, repeat: Repeat) -> Result<Details, RequestError> {
        self.place.checked_shard(shard).await?;
        let request = DetailsRequest { jobs: Some(request), ..self.details_request(shard) };
        self.send_details(&request, repeat).await
    }
}
