//! Where a shard's records begin and end: statistics, counts, relative positions and trims. Scope: part of [`Log`].
//! Invariants: counts never include offsets that hold no record.

use std::ops::Range;
use std::time::SystemTime;

use felix_wire::client::{self, Message, ShardStatsInfo, StreamTrim, TrimState};
use felix_wire::id::{Offset, ShardIndex};

use super::Log;
use crate::request::{Call, Repeat, RequestError};

/// A shard's offsets and size, as its leader reports them.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct ShardStats {
    /// The oldest available offset.
    pub start: Offset,
    /// One past the last record. Some offsets below it may be unused; [`Log::count`] gives the number of records.
    pub tail: Offset,
    /// The available records, counted without reading the log. It can be too high after a repair, and for history that an
    /// older version offloaded; [`Log::count`] is exact.
    pub records: u64,
    /// Bytes stored, including headers and any removed records that share a segment with available ones.
    pub bytes: u64,
    /// What `bytes` would be without compression. It is an estimate for segments from before the leader's last start.
    /// `None` for an in-memory stream.
    pub uncompressed_bytes: Option<u64>,
    /// The size of the leader's segment files, including preallocated space. `None` for an in-memory stream.
    pub disk_bytes: Option<u64>,
    /// Bytes in the object store. `None` without a tier, and until the leader has reached the store.
    pub remote_bytes: Option<u64>,
    /// Local bytes that the object store does not have yet. `None` without a tier.
    pub upload_lag_bytes: Option<u64>,
}

impl Log {
    /// Returns a shard's offsets and size. Also works on in-memory streams. Needs permission to subscribe to the stream or
    /// to manage it, like [`Log::count`], [`Log::offset_of_last`] and [`Log::offset_since`].
    ///
    /// # Errors
    /// See [`RequestError`].
    pub async fn stats(&self, shard: u32) -> Result<ShardStats, RequestError> {
        self.stats_from(shard, Offset(0)).await
    }

    /// Like [`Log::stats`], but counts only the records at or after `from`.
    #[doc(hidden)]
    pub async fn stats_from(&self, shard: u32, from: Offset) -> Result<ShardStats, RequestError> {
        let info = self.request_stats(shard, from..Offset(0), None).await?;
        let ShardStatsInfo { start, tail, bytes, disk_bytes, remote_bytes, upload_lag_bytes, .. } = info;
        let records = info.remaining_records.unwrap_or(tail.0.saturating_sub(from.max(start).0));
        let uncompressed_bytes = info.uncompressed_bytes;
        Ok(ShardStats {
            start,
            tail,
            records,
            bytes,
            uncompressed_bytes,
            disk_bytes,
            remote_bytes,
            upload_lag_bytes,
        })
    }

    /// Counts the available records in a range of offsets. The broker reads that part of its log, but sends no records.
    ///
    /// ```no_run
    /// # use std::time::{Duration, SystemTime};
    /// # async fn example(log: felix_sdk_client::Log) -> Result<(), Box<dyn std::error::Error>> {
    /// let stats = log.stats(0).await?;
    /// let since = log.offset_since(0, SystemTime::now() - Duration::from_secs(3_600)).await?;
    /// let in_the_last_hour = log.count(0, since..stats.tail).await?;
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// As [`Log::stats`].
    pub async fn count(&self, shard: u32, offsets: Range<Offset>) -> Result<u64, RequestError> {
        Ok(self.scan(shard, offsets, u64::MAX).await?.0)
    }

    /// Returns the offset from which exactly `records` records follow, or the shard's start if it has fewer.
    ///
    /// # Errors
    /// As [`Log::stats`].
    pub async fn offset_of_last(&self, shard: u32, records: u64) -> Result<Offset, RequestError> {
        let ShardStats { start, tail, .. } = self.stats(shard).await?;
        let (mut end, mut missing, mut unused) = (tail, records, 0);
        while missing > 0 {
            if missing >= end.0.saturating_sub(start.0) {
                return Ok(start);
            }
            // The step doubles inside a gap, which can span billions of offsets.
            let from = Offset(end.0.saturating_sub(missing.saturating_add(unused))).max(start);
            let found = self.count(shard, from..end).await?;
            if found > missing {
                return Ok(self.scan(shard, from..end, found - missing).await?.1);
            }
            unused += (end.0 - from.0).saturating_sub(found);
            (end, missing) = (from, missing - found);
        }
        Ok(end)
    }

    /// Like [`Log::offset_for_time`], but returns the shard's tail if no record is that recent.
    ///
    /// # Errors
    /// As [`Log::stats`], and [`RequestError::Invalid`] for an in-memory stream.
    pub async fn offset_since(&self, shard: u32, at: SystemTime) -> Result<Offset, RequestError> {
        Ok(self.older_than(shard, at).await?.end)
    }

    /// The offsets that the shard still has from before `at`.
    pub(crate) async fn older_than(&self, shard: u32, at: SystemTime) -> Result<Range<Offset>, RequestError> {
        // The tail comes first, so that a record published between the two requests is not skipped.
        let stats = self.stats(shard).await?;
        if stats.disk_bytes.is_none() {
            return Err(RequestError::invalid("in-memory streams keep no timestamps; use a durable stream"));
        }
        Ok(stats.start..self.offset_for_time(shard, at).await?.unwrap_or(stats.tail))
    }

    /// Permanently removes a shard's records below `before`, and returns its new start: one past the last removed record,
    /// which is lower than `before` if unused offsets follow. Offsets do not change. On a durable stream it returns once a
    /// majority of the replicas has synced the new start. Needs permission to manage the stream.
    /// The values that commits have put stay.
    ///
    /// ```no_run
    /// # async fn example(log: felix_sdk_client::Log) -> Result<(), Box<dyn std::error::Error>> {
    /// // Keeps the last 1,000 records of shard 0.
    /// log.trim(0, log.offset_of_last(0, 1_000).await?).await?;
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// As [`Log::stats`]. The code is `invalid_request` if `before` is past the end. Repeating a trim is safe.
    ///
    /// # Cancellation
    /// If the future is dropped, the records may still be removed.
    pub async fn trim(&self, shard: u32, before: Offset) -> Result<Offset, RequestError> {
        self.remove(shard, before, TrimState::Keep).await
    }

    /// Like [`Log::trim`], with a choice of what happens to the commit state.
    #[doc(hidden)]
    pub async fn remove(&self, shard: u32, before: Offset, state: TrimState) -> Result<Offset, RequestError> {
        let shard = self.place.checked_shard(shard).await?;
        let call = Call::new("stream_trim", shard, Repeat::Same);
        let message = |request_id| {
            let ((tenant_id, namespace, stream), shard) = (self.place.names(), ShardIndex(shard));
            Message::StreamTrim(StreamTrim { tenant_id, namespace, stream, shard, before, state, request_id })
        };
        let read = |response: &Message<'_>| match response {
            Message::StreamTrimmed(trimmed) => Some((Some(trimmed.request_id), trimmed.start)),
            _ => None,
        };
        self.place.send(call, message, read).await
    }

    /// Removes all records and commit state that a shard holds now, and returns its new start. See [`Log::trim`].
    ///
    /// # Errors
    /// As [`Log::trim`].
    ///
    /// # Cancellation
    /// As [`Log::trim`].
    pub async fn purge(&self, shard: u32) -> Result<Offset, RequestError> {
        self.purge_before(shard, self.stats(shard).await?.tail).await
    }

    /// Like [`Log::trim`], but also deletes the values that the commits below `before` have put.
    ///
    /// # Errors
    /// As [`Log::trim`].
    ///
    /// # Cancellation
    /// As [`Log::trim`].
    pub async fn purge_before(&self, shard: u32, before: Offset) -> Result<Offset, RequestError> {
        self.remove(shard, before, TrimState::Purge).await
    }

    /// Counts up to `max` records, and returns the count and the offset after them.
    async fn scan(
        &self,
        shard: u32,
        offsets: Range<Offset>,
        max: u64,
    ) -> Result<(u64, Offset), RequestError> {
        let (mut records, Range { start: mut next, mut end }) = (0, offsets);
        while next < end && records < max {
            let page = self.request_stats(shard, next..end, Some(max - records)).await?;
            records += page.records.min(max - records);
            (next, end) = (page.next_offset, end.min(page.tail));
        }
        Ok((records, next))
    }

    async fn request_stats(
        &self,
        shard: u32,
        Range { start: from, end }: Range<Offset>,
        max_records: Option<u64>,
    ) -> Result<ShardStatsInfo, RequestError> {
        let shard = self.place.checked_shard(shard).await?;
        let call = Call::new("shard_stats", shard, Repeat::Read);
        let message = |request_id| {
            let ((tenant_id, namespace, stream), shard) = (self.place.names(), ShardIndex(shard));
            Message::ShardStats(client::ShardStats {
                tenant_id,
                namespace,
                stream,
                shard,
                from,
                end,
                max_records,
                request_id,
            })
        };
        let read = |response: &Message<'_>| match response {
            Message::ShardStatsInfo(info) => Some((Some(info.request_id), *info)),
            _ => None,
        };
        self.place.send(call, message, read).await
    }
}
