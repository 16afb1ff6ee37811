//! A stream as a log: paged reads, offsets by time, and conditional publishes. Scope: per handle.
//! Owns: building these requests and interpreting their responses.
//! Invariants: a write with an unknown outcome is not resent, because its own records would look like another client's.
//! Not here: unconditional publishes (`publish`), subscriptions (`subscribe`).

mod extent;

use std::num::NonZeroU64;
use std::sync::Arc;
use std::time::{SystemTime, UNIX_EPOCH};

use bytes::Bytes;
use felix_wire::client::{
    Entry, GroupRecords, Message, OffsetForTime, PublishIf, Records, RecordsBuilder, RefusalReason,
    ShardKind, StreamRead, StreamRecords, SubscribeCursorError,
};
use felix_wire::compression::{Codec, Compressed, Format};
use felix_wire::error_code::ErrorCode;
use felix_wire::id::{Offset, ShardIndex};
use felix_wire::limits::BATCH_RECORDS_MAX;

use crate::client::Client;
use crate::debug::debug_fields;
use crate::error::{CursorReason, Error};
use crate::group::time;
use crate::name::StreamName;
use crate::publish::Published;
use crate::record::Record;
use crate::request::{Call, ConditionError, Place, ReadError, Repeat, Reply, RequestError};
use crate::spans::Spans;
use crate::state::check;

pub use extent::ShardStats;

/// A handle for statistics and trims of a stream, and for paged reads and conditional publishes if it is durable. Clones
/// share their state.
///
/// ```no_run
/// # async fn example(client: felix_sdk_client::Client) -> Result<(), Box<dyn std::error::Error>> {
/// let log = client.log("orders")?;
/// for shard in 0..log.shard_count().await? {
///     println!("shard {shard} has {} records", log.stats(shard).await?.records);
/// }
/// # Ok(()) }
/// ```
#[derive(Clone)]
pub struct Log {
    place: Arc<Place>,
}

debug_fields!(Log { place });

/// Limits for one page.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct PageLimits {
    /// Stop before this offset.
    pub end: Option<Offset>,
    /// The maximum number of records; `None` uses the broker's limit.
    pub max_records: Option<u32>,
    /// The maximum payload bytes; `None` uses the broker's limit.
    pub max_bytes: Option<u64>,
}

/// One page of records.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Page {
    /// The records, in order.
    pub records: Vec<LogRecord>,
    /// Where the next page begins.
    pub next: Offset,
}

/// One page of records with their metadata.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct RecordPage {
    /// The records, in order.
    pub records: Vec<(LogRecord, Record)>,
    /// Where the next page begins.
    pub next: Offset,
}

/// One record of a page.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LogRecord {
    /// Its offset.
    pub offset: Offset,
    /// Its bytes.
    pub payload: Bytes,
    /// When it was appended, by its broker's clock.
    pub appended_at: Option<SystemTime>,
}

/// Where a conditional publish goes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Target {
    /// The shard of this key.
    Key(Bytes),
    /// This shard.
    Shard(u32),
}

impl Client {
    /// Returns a handle to a stream's log without contacting the broker.
    ///
    /// # Errors
    /// [`Error::Config`] if neither the name nor the client has a namespace.
    pub fn log(&self, stream: impl Into<StreamName>) -> Result<Log, Error> {
        Ok(Log { place: Place::new(self.shared.clone(), stream.into(), ShardKind::Stream)? })
    }
}

impl Log {
    pub(crate) fn of(place: Arc<Place>) -> Self {
        Self { place }
    }

    /// Returns the stream's shard count.
    ///
    /// # Errors
    /// See [`RequestError`]. The code is `not_found` if the stream does not exist.
    pub async fn shard_count(&self) -> Result<u32, RequestError> {
        self.place.shard_count().await
    }

    /// Reads a page of one shard, starting at an offset. The page is empty at the end of the shard.
    ///
    /// ```no_run
    /// # use felix_sdk_client as felix_sdk;
    /// # async fn example(log: felix_sdk::Log) -> Result<(), Box<dyn std::error::Error>> {
    /// use felix_sdk::PageLimits;
    ///
    /// let stats = log.stats(0).await?;
    /// let mut next = stats.start;
    /// while next < stats.tail {
    ///     let page = log.read(0, next, PageLimits::default()).await?;
    ///     page.records.iter().for_each(|record| println!("{:?}", record.payload));
    ///     next = page.next;
    /// }
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// [`ReadError::Cursor`] for an offset out of range; otherwise see [`RequestError`].
    pub async fn read(&self, shard: u32, from: Offset, limits: PageLimits) -> Result<Page, ReadError> {
        let Stored { records, next } = self.read_stored(shard, from, limits).await?;
        Ok(Page { records: records.into_iter().map(|(record, _)| record).collect(), next })
    }

    /// Like [`Log::read`], but also returns each record's key, headers and other metadata.
    ///
    /// ```no_run
    /// # use felix_sdk_client as felix_sdk;
    /// # async fn example(log: felix_sdk::Log) -> Result<(), Box<dyn std::error::Error>> {
    /// use felix_sdk::PageLimits;
    ///
    /// let from = log.offset_of_last(0, 10).await?;
    /// for (stored, record) in log.read_records(0, from, PageLimits::default()).await?.records {
    ///     println!("{} has the key {:?}", stored.offset, record.key);
    /// }
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// As [`Log::read`].
    pub async fn read_records(
        &self,
        shard: u32,
        from: Offset,
        limits: PageLimits,
    ) -> Result<RecordPage, ReadError> {
        let Stored { records, next } = self.read_stored(shard, from, limits).await?;
        let decode = |(stored, entry): (LogRecord, Option<Bytes>)| {
            let record = Record::received(&stored.payload, entry.as_ref());
            (stored, record)
        };
        Ok(RecordPage { records: records.into_iter().map(decode).collect(), next })
    }

    async fn read_stored(&self, shard: u32, from: Offset, limits: PageLimits) -> Result<Stored, ReadError> {
        let shard = self.place.checked_shard(shard).await?;
        let call = Call::with_storage("stream_read", shard, Repeat::Read);
        let message = |request_id| {
            let (tenant_id, namespace, stream) = self.place.names();
            Message::StreamRead(StreamRead {
                tenant_id,
                namespace,
                stream,
                shard: ShardIndex(shard),
                from,
                end: limits.end,
                max_records: limits.max_records.unwrap_or(0),
                max_bytes: limits.max_bytes.unwrap_or(0),
                request_id,
            })
        };
        let read = |response: &Message<'_>| match response {
            Message::StreamRecords(found) => Some((Some(found.request_id), Ok(page(found)))),
            Message::GroupRecords(found) => Some((Some(found.request_id), Ok(large_page(found)?))),
            Message::SubscribeCursorError(error) => Some((None, Err(*error))),
            _ => None,
        };
        let page =
            self.place.send(call, message, read).await?.map_err(|error| cursor_error(shard, &error))?;
        self.place.shared().identity.stats.records_received.add(page.records.len() as u64);
        Ok(page)
    }

    /// Finds the shard's first record appended at or after a time, or `None` if there is none yet.
    ///
    /// ```no_run
    /// # use std::time::{Duration, SystemTime};
    /// # async fn example(log: felix_sdk_client::Log) -> Result<(), Box<dyn std::error::Error>> {
    /// let first = log.offset_for_time(0, SystemTime::now() - Duration::from_secs(600)).await?;
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// See [`RequestError`].
    pub async fn offset_for_time(&self, shard: u32, at: SystemTime) -> Result<Option<Offset>, RequestError> {
        let shard = self.place.checked_shard(shard).await?;
        let since = at.duration_since(UNIX_EPOCH).unwrap_or_default();
        let at_micros = u64::try_from(since.as_nanos().div_ceil(1_000)).unwrap_or(u64::MAX);
        let call = Call::with_storage("offset_for_time", shard, Repeat::Read);
        let message = |request_id| {
            let (tenant_id, namespace, stream) = self.place.names();
            let shard = ShardIndex(shard);
            Message::OffsetForTime(OffsetForTime {
                tenant_id,
                namespace,
                stream,
                shard,
                at_micros,
                request_id,
            })
        };
        let read = |response: &Message<'_>| match response {
            Message::OffsetValue(value) => Some((Some(value.request_id), value.offset)),
            _ => None,
        };
        self.place.send(call, message, read).await
    }

    /// Publishes 1 to 65,536 records as one batch, if the shard's next offset is `expected`.
    ///
    /// ```no_run
    /// # use felix_sdk_client as felix_sdk;
    /// # async fn example(log: felix_sdk::Log) -> Result<(), Box<dyn std::error::Error>> {
    /// use felix_sdk::{ConditionError, Target};
    ///
    /// let expected = log.stats(0).await?.tail;
    /// match log.publish_if(Target::Shard(0), &["opened".into()], expected).await {
    ///     Err(ConditionError::OffsetMismatch { tail }) => println!("another writer has reached {tail}"),
    ///     published => println!("stored at {:?}", published?.offset),
    /// }
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// [`ConditionError::OffsetMismatch`] if the offset differs; otherwise see [`RequestError`].
    ///
    /// # Cancellation
    /// If the future is dropped, the whole batch may still be stored. A repeat with the same offset cannot store it twice.
    pub async fn publish_if(
        &self,
        target: Target,
        records: &[Bytes],
        expected: Offset,
    ) -> Result<Published, ConditionError> {
        self.publish_traced_if(target, Records::from_payloads(records), expected).await
    }

    /// Like [`Log::publish_if`], for records with metadata. `target` selects the shard, whatever their keys are. Its key
    /// is stored only with the records that have none.
    ///
    /// # Errors
    /// As [`Log::publish_if`]. Records with ids are refused.
    ///
    /// # Cancellation
    /// As [`Log::publish_if`].
    pub async fn publish_records_if(
        &self,
        target: Target,
        records: &[Record],
        expected: Offset,
    ) -> Result<Published, ConditionError> {
        let annotated = !records.iter().all(Record::is_plain);
        let mut run = RecordsBuilder::default();
        records.iter().for_each(|record| run.push(&record.encode(annotated)));
        let run = if annotated { run.finish_annotated() } else { run.finish() };
        self.publish_traced_if(target, run, expected).await
    }

    /// Makes `writer` the shard's exclusive writer in place of any other, and returns the next offset. The claim ends with a
    /// change of leader, or when anyone else publishes.
    #[doc(hidden)]
    pub async fn claim(&self, shard: u32, writer: NonZeroU64) -> Result<Offset, ConditionError> {
        let claimed =
            self.publish_run_if(Target::Shard(shard), Records::from_entries([]), Offset(0), Some(writer));
        Ok(claimed.await?.offset.unwrap_or_default())
    }

    /// Publishes entries directly after the writer's claim or previous batch, with the stream's compression. Several may be
    /// in flight.
    #[doc(hidden)]
    pub async fn append(
        &self,
        shard: u32,
        writer: NonZeroU64,
        entries: Records,
        expected: Offset,
    ) -> Result<(), ConditionError> {
        self.append_with(None, shard, writer, entries, expected).await
    }

    /// Like [`Log::append`], but uses `codec` if the stream has no compression of its own and its leader has that codec.
    #[doc(hidden)]
    pub async fn append_with(
        &self,
        codec: Option<Codec>,
        shard: u32,
        writer: NonZeroU64,
        entries: Records,
        expected: Offset,
    ) -> Result<(), ConditionError> {
        let send = |entries| self.publish_run_if(Target::Shard(shard), entries, expected, Some(writer));
        let codec = self.place.leaders.route().await.map_err(RequestError::from)?.compression.or(codec);
        if let Some(compressed) = codec.and_then(|codec| Compressed::new(codec, entries.bytes())) {
            match send(entries.clone().with_compressed(compressed)).await {
                Err(ConditionError::Request(RequestError::Unavailable(Error::NotServed { .. }))) => {}
                sent => return sent.map(drop),
            }
        }
        send(entries).await.map(drop)
    }

    async fn publish_traced_if(
        &self,
        target: Target,
        mut run: Records,
        expected: Offset,
    ) -> Result<Published, ConditionError> {
        if let Target::Key(key) = &target {
            check(key.len())?;
            run = Records::from_entries(
                run.entries().map(|entry| Entry { key: entry.key.or(Some(&key[..])), ..entry }),
            );
        }
        let (run, mut span) = Spans::of_sends(self.place.shared(), self.place.name()).send_run(run);
        let result = self.publish_run_if(target, run, expected, None).await;
        match &result {
            Ok(published) => span.stored(published.shard, published.offset),
            Err(ConditionError::Request(error)) => span.failed(error.code(), error),
            Err(error) => span.failed(Some(&ErrorCode::from_name("offset_mismatch")), error),
        }
        result
    }

    async fn publish_run_if(
        &self,
        target: Target,
        payloads: Records,
        expected: Offset,
        writer: Option<NonZeroU64>,
    ) -> Result<Published, ConditionError> {
        let count = payloads.count();
        if !(1..=BATCH_RECORDS_MAX).contains(&count) && writer.is_none() {
            let message = format!("a batch must have 1 to {BATCH_RECORDS_MAX} records, not {count}");
            return Err(RequestError::Invalid { message }.into());
        }
        let (shard, key, named) = match target {
            Target::Key(key) => {
                check(key.len())?;
                (self.place.shard_of(&key).await?, Some(key), None)
            }
            Target::Shard(shard) => (self.place.checked_shard(shard).await?, None, Some(ShardIndex(shard))),
        };
        let mut call = Call::with_storage("publish_if", shard, Repeat::Twice);
        if let Some(Compressed { format: Format::Run(codec), .. }) = payloads.compressed() {
            call.needs = call.needs.union(codec.feature());
        }
        let message = |request_id| {
            let (tenant_id, namespace, stream) = self.place.names();
            Message::PublishIf(PublishIf {
                tenant_id,
                namespace,
                stream,
                payloads: payloads.clone(),
                key: key.clone(),
                shard: named,
                expected_offset: expected,
                writer,
                request_id,
            })
        };
        let read = |response: &Message<'_>| match response {
            Message::PublishOk(ok) => Some((Some(ok.request_id), ok.offset)),
            _ => None,
        };
        match self.place.call(call, message, read).await?.result {
            Reply::Success(offset) => Ok(Published { shard, offset }),
            Reply::Number(RefusalReason::OffsetMismatch { tail }) => {
                Err(ConditionError::OffsetMismatch { tail })
            }
            other => {
                let cause = format!("unexpected sequence error in response to publish_if: {other:?}");
                Err(RequestError::OutcomeUnknown { cause, refusal: None }.into())
            }
        }
    }
}

/// A page as it was received. Records with metadata come with their entries.
struct Stored {
    records: Vec<(LogRecord, Option<Bytes>)>,
    next: Offset,
}

fn page(found: &StreamRecords<'_>) -> Stored {
    let record = |record: &felix_wire::client::StreamRecord<'_>| {
        let (payload, entry) = Entry::split(record.payload.clone(), found.annotated);
        (LogRecord { offset: record.offset, payload, appended_at: time(record.timestamp_micros) }, entry)
    };
    Stored { records: found.records.iter().map(record).collect(), next: found.next_offset }
}

/// A record that is too large for JSON arrives alone in a binary page.
fn large_page(found: &GroupRecords<'_>) -> Option<Stored> {
    let [record] = &found.records[..] else { return None };
    let (offset, appended_at) = (record.offset, record.timestamp_micros.and_then(time));
    let (payload, entry) = Entry::split(record.payload.clone(), found.annotated);
    let records = vec![(LogRecord { offset, payload, appended_at }, entry)];
    Some(Stored { records, next: Offset(offset.get().checked_add(1)?) })
}

fn cursor_error(shard: u32, error: &SubscribeCursorError) -> ReadError {
    ReadError::Cursor {
        shard,
        reason: CursorReason::of(error.reason),
        requested: error.requested.get(),
        available: error.available.get(),
    }
}
