//! Consumer groups of one stream: claiming records and settling them. Scope: per handle.
//! Owns: building group requests and interpreting their responses.
//! Invariants: a poll that may have claimed records is never resent; an ack may be, because it is idempotent;
//! settlements and extensions name their claim, so that the broker can refuse a superseded one.
//! Not here: continuous polling (`deliveries`), running handlers (`worker`), the group's position (`position`).

mod ack;
mod buffer;
pub(crate) mod deliveries;
mod holdings;
pub(crate) mod ids;
pub(crate) mod jobs;
mod keeper;
pub(crate) mod kept;
pub(crate) mod lease;
mod limit;
pub(crate) mod listing;
pub(crate) mod order;
mod poller;
pub(crate) mod position;
mod prefetch;
mod room;
pub(crate) mod settings;
pub(crate) mod status;
mod tokens;
mod unsettled;
pub(crate) mod worker;

use std::borrow::Cow;
use std::sync::{Arc, Mutex};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use bytes::Bytes;
use felix_wire::client::group::details::Backoff;
use felix_wire::client::group::jobs::cut_reason;
use felix_wire::client::{
    Entry, GroupExtend, GroupNack, GroupOffset, GroupPoll, GroupRequest, Message, ShardKind,
};
use felix_wire::error_code::ErrorCode;
use felix_wire::id::{ClaimToken, LeaseId, Offset, RequestId, ShardIndex};
use felix_wire::limits::{CONSUMER_LEN_MAX, GROUP_POLL_RECORDS_MAX};

use crate::backoff::jitter_seed;
use crate::client::Client;
use crate::debug::debug_fields;
use crate::error::Error;
use crate::group::deliveries::DeliveriesBuilder;
use crate::group::ids::{InheritedId, Source, effect_id};
use crate::group::status::Pinned;
use crate::group::tokens::Tokens;
use crate::group::unsettled::Unsettled;
use crate::group::worker::{Worker, WorkerBuilder};
use crate::limits::GROUP_NAME_LEN_MAX;
use crate::log::Log;
use crate::name::StreamName;
use crate::record::Record;
use crate::request::{Call, Place, Repeat, RequestError};

/// Brokers cut their response to `group_dead_letters` off here.
const DEAD_LETTERS_LISTED_MAX: usize = 65_536;

/// One delivery of one record.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct Claim {
    /// The shard.
    pub shard: u32,
    /// The record's offset.
    pub offset: Offset,
    /// The delivery attempt, counted from 1.
    pub attempts: u32,
    /// The shard lease under which the record was claimed, if any. Once a newer lease begins, the broker rejects
    /// attempts to settle this claim.
    pub lease: Option<LeaseId>,
}

/// A claimed record.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Delivery {
    /// The handle used to ack, nack or extend this delivery.
    pub claim: Claim,
    /// The record's payload.
    pub payload: Bytes,
    /// The number of unused offsets immediately before this record. They are not lost records.
    pub skipped: u64,
    /// When the record was appended, if the broker reported it.
    pub appended_at: Option<SystemTime>,
}

impl Delivery {
    /// Acknowledges the record in the group that delivered it.
    ///
    /// # Errors
    /// As [`Group::ack`].
    pub async fn ack(&self, group: &Group) -> Result<(), RequestError> {
        group.ack(self.claim).await
    }

    /// Reports a failed attempt to the group that delivered the record.
    ///
    /// # Errors
    /// As [`Group::nack`].
    pub async fn nack(&self, group: &Group, delay: impl Into<Option<Duration>>) -> Result<(), RequestError> {
        group.nack(self.claim, delay).await
    }

    /// An id of at most 64 bytes that is the same for every attempt at this record in this group, and differs for other records,
    /// groups and streams. `group` is the handle that polled the record.
    ///
    /// Of several writes with this deduplication id, a shard keeps only the first. Use [`Delivery::id_for`] for writes.
    pub fn id(&self, group: &Group) -> String {
        Source::new(group, &group.claimed_stream()).job(self.claim).to_string()
    }

    /// The deduplication id of one of the job's writes; see [`Job::id_for`](crate::Job::id_for).
    pub fn id_for(&self, group: &Group, effect: &str) -> String {
        effect_id(self.id(group), effect)
    }
}

/// A delivery as it was received.
pub struct Polled {
    pub(crate) delivery: Delivery,
    /// Set if the record has metadata.
    pub(crate) entry: Option<Bytes>,
    pub(crate) source: Source,
}

impl Polled {
    pub fn decode(self) -> (Delivery, Record) {
        let mut record = Record::received(&self.delivery.payload, self.entry.as_ref());
        record.inherited_id = InheritedId::new(&record, self.source.job(self.delivery.claim));
        (self.delivery, record)
    }
}

/// Options for one poll.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Poll {
    /// The maximum number of records, 1 to 1,000.
    pub max_records: u32,
    /// The longest time that the broker waits for the first record.
    pub wait: Duration,
    /// First redeliver the records that this member holds on other connections. Requires a member name.
    pub reclaim: bool,
}

impl Default for Poll {
    fn default() -> Self {
        Self { max_records: 32, wait: Duration::from_secs(5), reclaim: false }
    }
}

/// A handle to a consumer group. Clones share their state. The group is created by [`Group::create`], or at the
/// oldest record by its first poll.
///
/// ```no_run
/// # async fn example(client: felix_sdk_client::Client) -> Result<(), Box<dyn std::error::Error>> {
/// let group = client.group("emails", "senders")?;
/// let mut deliveries = group.deliveries().open().await?;
/// while let Some(delivery) = deliveries.next().await.transpose()? {
///     println!("{:?}", delivery.payload);
///     delivery.ack(&group).await?;
/// }
/// # Ok(()) }
/// ```
///
/// # Cancellation
/// A cancelled write may or may not have been applied. Acks, dead-lettering, `create` and `configure` are safe to repeat.
/// A repeated nack, release, discard or redrive fails if the first was applied, and a repeated seek or delete acts again.
/// A claim that was not settled expires.
#[derive(Clone)]
pub struct Group {
    pub(crate) place: Arc<Place>,
    name: Arc<str>,
    member: Option<Arc<str>>,
    visibility: Option<Duration>,
    backoff: Option<Backoff>,
    /// Set in the handles of a running worker.
    worker: Option<Arc<Worker>>,
    unsettled: Arc<Unsettled>,
    tokens: Arc<Tokens>,
    pinned: Arc<Mutex<Option<Pinned>>>,
}

debug_fields!(Group { place, name, member });

impl Client {
    /// Returns a handle to a consumer group without contacting the broker.
    ///
    /// # Errors
    /// [`Error::Config`] if the group name is not 1 to 255 bytes without control characters, or if neither the stream
    /// nor the client names a namespace.
    pub fn group(&self, stream: impl Into<StreamName>, group: &str) -> Result<Group, Error> {
        if group.is_empty() || group.len() > GROUP_NAME_LEN_MAX || group.chars().any(char::is_control) {
            let most = GROUP_NAME_LEN_MAX;
            return Err(Error::config(format!(
                "a group name must be 1 to {most} bytes without control characters"
            )));
        }
        let place = Place::new(self.shared.clone(), stream.into(), ShardKind::Stream)?;
        let (unsettled, tokens, pinned) = Default::default();
        Ok(Group {
            place,
            name: group.into(),
            member: None,
            visibility: None,
            backoff: None,
            worker: None,
            unsettled,
            tokens,
            pinned,
        })
    }
}

impl Group {
    /// Sets the member name, so that a later process with the same name can take over this one's claims.
    ///
    /// # Errors
    /// [`RequestError::Invalid`] if the name is not 1 to 128 bytes.
    pub fn member(mut self, name: &str) -> Result<Self, RequestError> {
        if name.is_empty() || name.len() > CONSUMER_LEN_MAX {
            return Err(RequestError::invalid(format!(
                "a member name must be 1 to {CONSUMER_LEN_MAX} bytes"
            )));
        }
        self.member = Some(name.into());
        Ok(self)
    }

    /// Sets how long claims last, overriding the group's default. The minimum is a millisecond, and brokers cap it
    /// at 12 hours by default.
    pub fn visibility(mut self, visibility: Duration) -> Self {
        self.visibility = Some(visibility.max(Duration::from_millis(1)));
        self
    }

    /// Delays redelivery after a nack that has no delay of its own: by `first` after the first attempt, then twice as long
    /// each time, up to `max`. Workers use it too, including for handlers that panic. It overrides the group's own
    /// [backoff](crate::GroupSettings::backoff).
    pub fn nack_backoff(mut self, first: Duration, max: Duration) -> Self {
        self.backoff = Some(Backoff { first, max });
        self
    }

    /// Returns the stream's shard count.
    ///
    /// # Errors
    /// See [`RequestError`]. The code is `not_found` if the stream does not exist.
    pub async fn shard_count(&self) -> Result<u32, RequestError> {
        self.place.shard_count().await
    }

    /// Claims records from one shard. Returns an empty list if none arrives within [`Poll::wait`].
    ///
    /// ```no_run
    /// # use felix_sdk_client as felix_sdk;
    /// # use std::time::Duration;
    /// # async fn example(group: felix_sdk::Group) -> Result<(), Box<dyn std::error::Error>> {
    /// use felix_sdk::Poll;
    ///
    /// let poll = Poll { max_records: 10, wait: Duration::from_secs(5), ..Poll::default() };
    /// for delivery in group.poll(0, poll).await? {
    ///     group.ack(delivery.claim).await?;
    /// }
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// See [`RequestError`]. If the outcome is unknown or the call is cancelled, records may stay claimed until the
    /// visibility timeout. After the stream was [recreated](RequestError::is_stream_recreated), one poll fails and
    /// the next reads the new stream.
    pub async fn poll(&self, shard: u32, poll: Poll) -> Result<Vec<Delivery>, RequestError> {
        Ok(self.poll_current(shard, poll).await?.into_iter().map(|polled| polled.delivery).collect())
    }

    /// Like [`Group::poll`], but also returns each record's key, headers and other metadata.
    ///
    /// # Errors
    /// As [`Group::poll`].
    pub async fn poll_records(
        &self,
        shard: u32,
        poll: Poll,
    ) -> Result<Vec<(Delivery, Record)>, RequestError> {
        Ok(self.poll_current(shard, poll).await?.into_iter().map(Polled::decode).collect())
    }

    async fn poll_current(&self, shard: u32, poll: Poll) -> Result<Vec<Polled>, RequestError> {
        if self.pinned().as_ref().is_some_and(|pinned| pinned.outdated) {
            self.follow_recreation().await;
        }
        self.poll_under(None, shard, poll).await
    }

    #[doc(hidden)]
    pub async fn poll_under(
        &self,
        lease: Option<LeaseId>,
        shard: u32,
        poll: Poll,
    ) -> Result<Vec<Polled>, RequestError> {
        if !(1..=GROUP_POLL_RECORDS_MAX).contains(&poll.max_records) {
            let most = GROUP_POLL_RECORDS_MAX;
            return Err(RequestError::invalid(format!("a poll must request 1 to {most} records")));
        }
        if poll.reclaim && self.member.is_none() {
            return Err(RequestError::invalid("reclaiming needs a member name"));
        }
        let mut call = match lease {
            // The broker leased this shard, so it exists even if the cached shard count is out of date.
            Some(_) => Call::with_storage("group_poll", shard, Repeat::Twice),
            None => self.call("group_poll", shard, Repeat::Twice).await?,
        };
        // On another connection, a member would reclaim its own records.
        (call.waits, call.stays_home) = (Some(poll.wait), poll.reclaim);
        self.pin(shard).await?;
        let stream = self.claimed_stream();
        // A worker's claims are fenced by its holder id.
        let token = self.worker.is_none().then(|| ClaimToken(jitter_seed()));
        let message = |request_id| {
            let (tenant_id, namespace, _) = self.place.names();
            Message::GroupPoll(GroupPoll {
                tenant_id,
                namespace,
                stream: Cow::Borrowed(&stream),
                shard: ShardIndex(shard),
                group: Cow::Borrowed(&self.name),
                max_records: poll.max_records,
                wait_ms: millis(poll.wait),
                request_id,
                consumer: self.member.as_deref().map(Cow::Borrowed),
                reclaim: poll.reclaim,
                visibility_ms: self.visibility.map_or(0, millis),
                lease,
                holder: self.worker.as_ref().map(|worker| worker.holder),
                token,
            })
        };
        let mut records = self.place.send(call, message, records).await.inspect_err(|error| {
            if let Some(pinned) = self.pinned().as_mut() {
                pinned.outdated |= error.is_stream_recreated();
            }
        })?;
        self.place.shared().identity.stats.records_received.add(records.len() as u64);
        let polled_from = Source::new(self, &stream);
        for Polled { delivery: Delivery { claim, .. }, source, .. } in &mut records {
            (claim.shard, claim.lease, *source) = (shard, lease, polled_from);
            self.unsettled.claimed(*claim);
        }
        if let Some(token) = token {
            self.tokens.insert(records.iter().map(|polled| polled.delivery.claim), token);
        }
        Ok(records)
    }

    /// Acknowledges a record. Acknowledging twice is harmless.
    ///
    /// ```no_run
    /// # async fn example(group: felix_sdk_client::Group, delivery: felix_sdk_client::Delivery)
    /// # -> Result<(), Box<dyn std::error::Error>> {
    /// group.ack(delivery.claim).await?;
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// See [`RequestError`]. The code is `stale_claim` if the claim expired or the record was redelivered.
    pub async fn ack(&self, claim: Claim) -> Result<(), RequestError> {
        let (stream, token) = (self.claimed_stream(), self.tokens.get(claim));
        let acked = async {
            let call = self.call("group_ack", claim.shard, Repeat::Same).await?;
            self.place.send(call, |id| Message::GroupAck(self.claimed(&stream, claim, token, id)), done).await
        };
        self.settled(claim, acked).await
    }

    /// Reports a failed attempt. The record is redelivered after `delay`, or else after the
    /// [handle's backoff](Group::nack_backoff), or else the group's, or else one second that doubles up to five minutes.
    ///
    /// ```no_run
    /// # use std::time::Duration;
    /// # async fn example(group: felix_sdk_client::Group, delivery: felix_sdk_client::Delivery)
    /// # -> Result<(), Box<dyn std::error::Error>> {
    /// group.nack(delivery.claim, Duration::from_secs(30)).await?;
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// See [`RequestError`]. The code is `stale_claim` if the claim expired or the record was redelivered.
    pub async fn nack(&self, claim: Claim, delay: impl Into<Option<Duration>>) -> Result<(), RequestError> {
        self.nack_with_reason(claim, delay, "").await
    }

    fn nack_delay(&self, claim: Claim, delay: Option<Duration>) -> Option<Duration> {
        delay.or(self.backoff.map(|backoff| backoff.delay(claim.attempts)))
    }

    /// Returns an unprocessed record for immediate redelivery without using an attempt.
    ///
    /// ```no_run
    /// # async fn example(group: felix_sdk_client::Group, delivery: felix_sdk_client::Delivery)
    /// # -> Result<(), Box<dyn std::error::Error>> {
    /// group.release(delivery.claim).await?;
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// As [`Group::nack`].
    pub async fn release(&self, claim: Claim) -> Result<(), RequestError> {
        // The next claim has the same attempt number, so only the token can stop a late ack. It is kept.
        self.ended(claim, self.give_back(claim, None, None).await)
    }

    /// Runs a settlement, then stops tracking the claim whatever the result.
    async fn settled(
        &self,
        claim: Claim,
        settlement: impl Future<Output = Result<(), RequestError>>,
    ) -> Result<(), RequestError> {
        let token = self.tokens.get(claim);
        let result = settlement.await;
        self.tokens.remove(claim, 1, token.filter(|_| result.is_ok()));
        self.ended(claim, result)
    }

    fn ended(&self, claim: Claim, result: Result<(), RequestError>) -> Result<(), RequestError> {
        self.unsettled.settled(claim);
        if result.as_ref().is_err_and(|error| error.code() == Some(&ErrorCode::StaleClaim)) {
            self.unsettled.note_stale();
        }
        result
    }

    /// Nacks a record, or releases it if there is no `reason`.
    async fn give_back(
        &self,
        claim: Claim,
        delay: Option<Duration>,
        reason: Option<&str>,
    ) -> Result<(), RequestError> {
        let (token, backoff) = (self.tokens.get(claim), reason.map(|_| delay.is_none()));
        let delay = delay.filter(|delay| !delay.is_zero());
        let call = self.call("group_nack", claim.shard, Repeat::Twice).await?;
        let stream = self.claimed_stream();
        let message = |request_id| {
            let (tenant_id, namespace, _) = self.place.names();
            Message::GroupNack(GroupNack {
                tenant_id,
                namespace,
                stream: Cow::Borrowed(&stream),
                shard: ShardIndex(claim.shard),
                group: Cow::Borrowed(&self.name),
                offset: claim.offset,
                request_id,
                delay_ms: delay.map_or(0, millis),
                attempts: claim.attempts,
                lease: claim.lease,
                unread: reason.is_none(),
                token,
                backoff,
                reason: reason.filter(|reason| !reason.is_empty()).map(|reason| cut_reason(reason).into()),
            })
        };
        self.place.send(call, message, done).await
    }

    /// Extends a claim to `by` from now. Returns the granted duration, which the broker may cap.
    ///
    /// ```no_run
    /// # use std::time::Duration;
    /// # async fn example(group: felix_sdk_client::Group, delivery: felix_sdk_client::Delivery)
    /// # -> Result<(), Box<dyn std::error::Error>> {
    /// let granted = group.extend(delivery.claim, Duration::from_secs(300)).await?;
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// As [`Group::nack`].
    pub async fn extend(&self, claim: Claim, by: Duration) -> Result<Duration, RequestError> {
        let call = self.call("group_extend", claim.shard, Repeat::Read).await?;
        let (stream, token) = (self.claimed_stream(), self.tokens.get(claim));
        let message = |request_id| {
            let (tenant_id, namespace, _) = self.place.names();
            Message::GroupExtend(GroupExtend {
                tenant_id,
                namespace,
                stream: Cow::Borrowed(&stream),
                shard: ShardIndex(claim.shard),
                group: Cow::Borrowed(&self.name),
                offset: claim.offset,
                attempts: claim.attempts,
                extend_ms: millis(by),
                request_id,
                lease: claim.lease,
                token,
            })
        };
        let read = |response: &Message<'_>| match response {
            Message::GroupExtended(extended) => Some((Some(extended.request_id), extended.visible_ms)),
            _ => None,
        };
        self.place.send(call, message, read).await.map(Duration::from_millis)
    }

    /// Settles a record as a dead letter, even if it is claimed. A consumer should use [`Group::reject`].
    ///
    /// # Errors
    /// See [`RequestError`].
    pub async fn dead_letter(&self, shard: u32, offset: Offset) -> Result<(), RequestError> {
        let call = self.call("group_dead_letter", shard, Repeat::Same).await?;
        self.place.send(call, |id| Message::GroupDeadLetter(self.record(shard, offset, id)), done).await
    }

    /// Lists all of one shard's dead letters, lowest offset first.
    ///
    /// # Errors
    /// See [`RequestError`].
    pub async fn dead_letters(&self, shard: u32) -> Result<Vec<Offset>, RequestError> {
        let mut offsets = self.first_dead_letters(shard).await?;
        if let Some(last) = offsets.last().filter(|_| offsets.len() >= DEAD_LETTERS_LISTED_MAX) {
            let rest = self.dead_letter_details(shard, Offset(last.0.saturating_add(1)), usize::MAX).await?;
            offsets.extend(rest.iter().map(|letter| letter.offset));
        }
        Ok(offsets)
    }

    /// The dead letters that fit one response.
    async fn first_dead_letters(&self, shard: u32) -> Result<Vec<Offset>, RequestError> {
        let call = self.call("group_dead_letters", shard, Repeat::Read).await?;
        let read = |response: &Message<'_>| match response {
            Message::GroupDeadLetterList(list) => Some((Some(list.request_id), list.offsets.clone())),
            _ => None,
        };
        self.place.send(call, |id| Message::GroupDeadLetters(self.request(shard, id)), read).await
    }

    /// Returns the stream's log, for reading the payloads of dead letters. Reading needs permission to subscribe.
    pub fn log(&self) -> Log {
        Log::of(self.place.clone())
    }

    /// Permanently removes a record from the dead-letter list.
    ///
    /// ```no_run
    /// # use felix_sdk_client as felix_sdk;
    /// # async fn example(group: felix_sdk::Group) -> Result<(), Box<dyn std::error::Error>> {
    /// use felix_sdk::Offset;
    ///
    /// group.discard(0, Offset(42)).await?;
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// See [`RequestError`]. The code is `not_found` if the record is not a dead letter.
    pub async fn discard(&self, shard: u32, offset: Offset) -> Result<(), RequestError> {
        let call = self.dead_letter_call("group_discard", shard).await?;
        self.place.send(call, |id| Message::GroupDiscard(self.record(shard, offset, id)), done).await
    }

    /// Redelivers a dead letter with a fresh attempt count.
    ///
    /// ```no_run
    /// # async fn example(group: felix_sdk_client::Group) -> Result<(), Box<dyn std::error::Error>> {
    /// for offset in group.dead_letters(0).await? {
    ///     group.redrive(0, offset).await?;
    /// }
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// As [`Group::discard`].
    pub async fn redrive(&self, shard: u32, offset: Offset) -> Result<(), RequestError> {
        let call = self.dead_letter_call("group_redrive", shard).await?;
        self.place.send(call, |id| Message::GroupRedrive(self.record(shard, offset, id)), done).await
    }

    /// Builds a consumer that polls continuously and yields claimed records.
    pub fn deliveries(&self) -> DeliveriesBuilder {
        DeliveriesBuilder::new(self.clone())
    }

    /// Builds a worker that runs a handler for each record, extending and settling its claim.
    pub fn worker(&self) -> WorkerBuilder {
        WorkerBuilder::new(self.clone())
    }

    async fn call(&self, what: &'static str, shard: u32, repeat: Repeat) -> Result<Call, RequestError> {
        self.place.checked_shard(shard).await?;
        Ok(Call::with_storage(what, shard, repeat))
    }

    /// A call about one dead letter. A stream that is too new to be found has none, so `not_found` is final.
    async fn dead_letter_call(&self, what: &'static str, shard: u32) -> Result<Call, RequestError> {
        let call = self.call(what, shard, Repeat::Twice).await?;
        Ok(Call { awaits_creation: false, ..call })
    }

    fn record(&self, shard: u32, offset: Offset, request_id: RequestId) -> GroupOffset<'_> {
        let (tenant_id, namespace, stream) = self.place.names();
        let (shard, group) = (ShardIndex(shard), Cow::Borrowed(&*self.name));
        GroupOffset {
            tenant_id,
            namespace,
            stream,
            shard,
            group,
            offset,
            request_id,
            lease: None,
            count: None,
            attempts: 0,
            token: None,
            reason: None,
        }
    }

    fn claimed<'a>(
        &'a self,
        stream: &'a str,
        claim: Claim,
        token: Option<ClaimToken>,
        request_id: RequestId,
    ) -> GroupOffset<'a> {
        GroupOffset {
            stream: stream.into(),
            lease: claim.lease,
            attempts: claim.attempts,
            token,
            ..self.record(claim.shard, claim.offset, request_id)
        }
    }

    fn request(&self, shard: u32, request_id: RequestId) -> GroupRequest<'_> {
        let (tenant_id, namespace, stream) = self.place.names();
        let (shard, group) = (ShardIndex(shard), Cow::Borrowed(&*self.name));
        GroupRequest { tenant_id, namespace, stream, shard, group, request_id }
    }
}

fn done(response: &Message<'_>) -> Option<(Option<RequestId>, ())> {
    match response {
        Message::CacheOk(ok) => Some((Some(ok.request_id), ())),
        _ => None,
    }
}

/// The caller fills in the shard and the source.
fn records(response: &Message<'_>) -> Option<(Option<RequestId>, Vec<Polled>)> {
    let Message::GroupRecords(page) = response else { return None };
    let delivery = |record: &felix_wire::client::GroupRecord<'_>| {
        let (payload, entry) = Entry::split(record.payload.clone(), page.annotated);
        let delivery = Delivery {
            claim: Claim { shard: 0, offset: record.offset, attempts: record.attempts, lease: None },
            payload,
            skipped: record.skipped_before.unwrap_or(0),
            appended_at: record.timestamp_micros.and_then(time),
        };
        Polled { delivery, entry, source: Source::default() }
    };
    Some((Some(page.request_id), page.records.iter().map(delivery).collect()))
}

/// `None` for a time that `SystemTime` cannot represent.
pub fn time(micros: u64) -> Option<SystemTime> {
    UNIX_EPOCH.checked_add(Duration::from_micros(micros))
}

/// Converts to milliseconds, rounding up. Saturating is safe because brokers cap durations far lower.
pub fn millis(time: Duration) -> u64 {
    u64::try_from(time.as_nanos().div_ceil(1_000_000)).unwrap_or(u64::MAX)
}
