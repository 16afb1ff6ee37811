//! Where the copy of a shard continues, and how far it is behind. Scope: functions.
//! Owns: the `felix-origin` header, `CLUSTER/INCARNATION/OFFSET`. Each bridge that a record crosses appends one.
//! Invariants: an agent appends only directly after its checkpoint, so a foreign record is always the last one.

use felix_sdk_client::Record;
use serde::{Deserialize, Serialize};

use super::due::with_due_time;
use super::link::{End, Found, Link};
use super::state::{Lag, State};
use super::{Failure, Outcome, each, now_ms, stopped, unix_ms};

pub const ORIGIN_HEADER: &[u8] = felix_wire::client::directive::ORIGIN_HEADER;

/// One past the last copied record, in each stream's offsets.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Checkpoint {
    pub source: u64,
    pub destination: u64,
}

/// The end of a destination shard.
#[derive(Clone, Copy)]
enum Last {
    Copy(Checkpoint),
    Foreign { end: u64 },
    Removed { start: u64 },
}

/// The offset in the value of an origin header, if the value names the stream `id`.
pub fn offset_in(origin: &[u8], id: &str) -> Option<u64> {
    str::from_utf8(origin.strip_prefix(id.as_bytes())?.strip_prefix(b"/")?).ok()?.parse().ok()
}

/// The record's offset in the stream `id`, if it was copied directly from there.
pub fn origin(record: &Record, id: &str) -> Option<u64> {
    let (_, value) = record.headers.last().filter(|(name, _)| name == ORIGIN_HEADER)?;
    offset_in(value.as_ref()?, id)
}

pub fn cycle(shard: u32, offset: u64) -> Failure {
    stopped(format!(
        "the bridges form a cycle: the source's record {shard}/{offset} came from the destination; remove one bridge"
    ))
}

impl Checkpoint {
    fn after(copy: &Found, source_id: &str) -> Option<Checkpoint> {
        let source = origin(&copy.record, source_id)?.checked_add(1)?;
        Some(Checkpoint { source, destination: copy.stored.offset.0 + 1 })
    }

    /// Corrects a saved checkpoint by what the destination holds.
    fn confirm(self, shard: u32, last: Last) -> Outcome<Checkpoint> {
        match last {
            // An operator may have moved the checkpoint past lost or foreign records.
            Last::Copy(Checkpoint { destination: end, .. })
            | Last::Foreign { end }
            | Last::Removed { start: end }
                if end == self.destination =>
            {
                Ok(self)
            }
            Last::Copy(after) => Ok(after),
            Last::Foreign { end } => Err(stopped(format!(
                "a foreign writer has added the record {shard}/{} to the destination; stop that writer, then run `felix \
                 bridge resume`",
                end - 1
            ))),
            Last::Removed { .. } => Err(stopped(format!(
                "the last record of the destination's shard {shard} has expired or was lost, so its origin is unknown; \
                 `felix bridge resume` continues at offset {}, which may repeat records",
                self.source
            ))),
        }
    }

    /// Finds where a shard continues.
    ///
    /// # Errors
    /// Continuing would skip or repeat records, or mix them with others.
    pub async fn find(link: &Link, shard: u32, saved: Checkpoint) -> Outcome<Checkpoint> {
        let Link { source, destination, .. } = link;
        let held = destination.stats(shard, 0).await?;
        let copy = destination.last(shard, &held).await?;
        let after = copy.as_ref().and_then(|copy| Checkpoint::after(copy, &source.id));
        let last = copy.as_ref().map_or(Last::Removed { start: held.start.0 }, |copy| {
            after.map_or(Last::Foreign { end: copy.stored.offset.0 + 1 }, Last::Copy)
        });
        let confirmed = saved.confirm(shard, last);
        let next = confirmed.as_ref().unwrap_or(&saved).source;
        let stats = source.stats(shard, 0).await?;
        let (start, end) = (stats.start.0, stats.tail.max(stats.start).0);
        // A cycle also looks like a foreign writer, and is the better explanation.
        if next < end
            && let Some(Found { stored, record }) = source.first(shard, next.max(start)).await?
        {
            let mut origins = record.headers.iter().filter(|(name, _)| name == ORIGIN_HEADER);
            if origins
                .any(|(_, value)| offset_in(value.as_deref().unwrap_or_default(), &destination.id).is_some())
            {
                return Err(cycle(shard, stored.offset.0));
            }
        }
        let checkpoint = confirmed?;
        if next < start {
            return Err(stopped(format!(
                "the source's shard {shard} was trimmed to offset {start}, but was copied only up to {next}; `felix bridge \
                 resume` continues without the records in between"
            )));
        }
        let mut has_diverged = next > end;
        if let Some(Found { mut record, .. }) =
            copy.filter(|_| after == Some(checkpoint) && next > start && next <= end)
        {
            record.headers.pop();
            let original =
                source.first(shard, next - 1).await?.filter(|found| found.stored.offset.0 == next - 1);
            // Agents of earlier releases copied a delay unchanged.
            let copied = record.encode(true);
            has_diverged = original.is_some_and(|original| {
                original.record.encode(true) != copied && with_due_time(original).encode(true) != copied
            });
        }
        if has_diverged {
            return Err(stopped(format!(
                "the source no longer has the record {shard}/{} that the destination ends with, as after a restore or a \
                 lossy failover; promote the destination, or delete it and run `felix bridge resume`",
                next - 1
            )));
        }
        Ok(checkpoint)
    }

    /// Finds the last copied record by reading on from a saved checkpoint. It needs no source, and ignores foreign records.
    pub async fn scan(destination: &End, shard: u32, state: &State) -> Outcome<Checkpoint> {
        let (mut checkpoint, stats) = (state.checkpoint(shard), destination.stats(shard, 0).await?);
        let last = destination.last(shard, &stats).await?;
        if let Some(after) = last.and_then(|last| Checkpoint::after(&last, &state.source_id)) {
            return checkpoint.confirm(shard, Last::Copy(after));
        }
        checkpoint.destination = checkpoint.destination.min(stats.tail.0).max(stats.start.0);
        loop {
            let page = destination.read(shard, checkpoint.destination, None).await?;
            match page.iter().map_while(|found| Checkpoint::after(found, &state.source_id)).last() {
                Some(after) => checkpoint = after,
                None => return Ok(checkpoint),
            }
        }
    }
}

impl State {
    /// Brings the checkpoints up to date; see [`Checkpoint::find`].
    pub async fn find_checkpoints(&mut self, link: &Link) -> Outcome {
        let shards = link.shared_shards();
        let found =
            each(0..shards, async |shard| Checkpoint::find(link, shard, self.checkpoint(shard)).await)
                .await?;
        (0..).zip(found).for_each(|(shard, checkpoint)| self.set_checkpoint(shard, checkpoint));
        self.check_tombstones(&link.source).await
    }

    /// The same with [`Checkpoint::scan`].
    pub async fn scan_checkpoints(&mut self, destination: &End) -> Outcome {
        let scan = async |shard| Checkpoint::scan(destination, shard, self).await;
        let found = each(0..destination.stream.open_shards(), scan).await?;
        (0..).zip(found).for_each(|(shard, checkpoint)| self.set_checkpoint(shard, checkpoint));
        Ok(())
    }

    /// Measures what the source has beyond the checkpoints. Records that it has removed meanwhile count too.
    pub async fn measure(&self, source: &End) -> Outcome<Lag> {
        let mut total = Lag { seen_ms: now_ms(), ..Lag::default() };
        let shards = each(0..source.stream.open_shards(), async |shard| {
            let next = self.missing_from(shard);
            let stats = source.stats(shard, next).await?;
            let from = next.max(stats.start.0);
            let oldest = if from < stats.tail.0 { source.first(shard, from).await? } else { None };
            let records = from - next + oldest.as_ref().map_or(0, |_| stats.records);
            let oldest_ms = oldest.and_then(|oldest| oldest.stored.appended_at).map(unix_ms);
            Ok(Lag { seen_ms: 0, source_ends: vec![stats.tail.0], records, oldest_ms })
        });
        for shard in shards.await? {
            total.source_ends.extend(shard.source_ends);
            total.records += shard.records;
            total.oldest_ms = total.oldest_ms.into_iter().chain(shard.oldest_ms).min();
        }
        Ok(total)
    }

    /// How many shards may be copied. Keys stay in order only if added shards wait for the older records of all others.
    pub async fn open_shards(&self, source: &End) -> Outcome<u32> {
        for growth in &source.stream.growth {
            for (shard, boundary) in (0..).zip(&growth.boundaries) {
                let next = self.checkpoint(shard).source;
                if next < *boundary
                    && source.first(shard, next).await?.is_some_and(|first| first.stored.offset.0 < *boundary)
                {
                    return Ok(growth.from);
                }
            }
        }
        Ok(source.stream.open_shards())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_last_record_decides_unless_the_saved_checkpoint_is_at_the_end() {
        let at = |source, destination| Checkpoint { source, destination };
        for (last, expected) in [
            (Last::Copy(at(25, 15)), Some(at(25, 15))),
            (Last::Copy(at(15, 5)), Some(at(15, 5))),
            (Last::Copy(at(12, 10)), Some(at(20, 10))),
            (Last::Foreign { end: 10 }, Some(at(20, 10))),
            (Last::Removed { start: 10 }, Some(at(20, 10))),
            (Last::Foreign { end: 11 }, None),
            (Last::Removed { start: 11 }, None),
            (Last::Removed { start: 0 }, None),
        ] {
            assert_eq!(at(20, 10).confirm(0, last).ok(), expected);
        }
    }

    #[test]
    fn an_origin_names_one_incarnation() {
        assert_eq!(offset_in(b"ab/1/20", "ab/1"), Some(20));
        for other in ["ab/12/0", "ab/1/", "ab/1/x", "ab/1", ""] {
            assert_eq!(offset_in(other.as_bytes(), "ab/1"), None, "{other}");
        }
    }
}
