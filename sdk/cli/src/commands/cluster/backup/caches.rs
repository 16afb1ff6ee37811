//! Copies a cache's values and counters into a cluster backup, and back.
//! Invariants: a shard's values are those of one moment; a restore replaces no value and no counter, so it can be repeated.

use std::hash::{DefaultHasher, Hash, Hasher};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use felix_sdk_client::{Cache, Client, Condition, Counters, WatchItem, WatchNotice, WatchStart};
use felix_sdk_tools::failure::{Failure, Kind, Outcome};
use felix_sdk_tools::output::show_bytes;
use futures::{StreamExt, TryStreamExt};
use indicatif::ProgressBar;

use super::format::{Entry, SavedCache};
use super::repository::{Repository, damaged, is_damage};

const PIECE_BYTES_MIN: usize = 128 << 10;
/// Beyond the minimum.
const PIECE_BYTES_MEAN: u64 = 384 << 10;
const PIECE_BYTES_MAX: usize = 1_800 << 10;
const WRITES_AT_ONCE: usize = 256;

/// Cuts entries into pieces where their keys decide, so that a change leaves the other pieces as they were.
#[derive(Default)]
struct Cutter {
    piece: Vec<u8>,
}

impl Cutter {
    /// Returns the piece that this entry completes.
    fn push(&mut self, entry: &Entry) -> Option<Vec<u8>> {
        let (before, mut hasher) = (self.piece.len(), DefaultHasher::new());
        entry.write(&mut self.piece);
        entry.key().hash(&mut hasher);
        let (size, is_boundary) =
            (self.piece.len(), hasher.finish() % PIECE_BYTES_MEAN < (self.piece.len() - before) as u64);
        (size >= PIECE_BYTES_MAX || size >= PIECE_BYTES_MIN && is_boundary)
            .then(|| std::mem::take(&mut self.piece))
    }
}

/// The pieces of one shard's values, or of all counters.
struct Pieces<'a> {
    repository: &'a Repository<'a>,
    bar: &'a ProgressBar,
    cutter: Cutter,
    saved: SavedCache,
}

impl Pieces<'_> {
    fn push(&mut self, entry: &Entry) -> Outcome {
        self.cutter.push(entry).map_or(Ok(()), |piece| self.save(&piece))
    }

    fn save(&mut self, piece: &[u8]) -> Outcome {
        self.saved.pieces.push(self.repository.save(piece)?);
        self.saved.bytes += piece.len() as u64;
        self.bar.set_message(show_bytes(self.saved.bytes));
        Ok(())
    }

    fn finish(mut self, all: &mut SavedCache) -> Outcome {
        let rest = std::mem::take(&mut self.cutter.piece);
        if !rest.is_empty() {
            self.save(&rest)?;
        }
        all.pieces.extend(self.saved.pieces);
        all.bytes += self.saved.bytes;
        self.bar.inc(1);
        Ok(())
    }
}

pub async fn save(
    client: &Client,
    cache: &felix_control::Cache,
    repository: &Repository<'_>,
    bar: &ProgressBar,
) -> Outcome<SavedCache> {
    let mut all = SavedCache { incarnation: cache.incarnation, ..SavedCache::default() };
    let pieces = || Pieces { repository, bar, cutter: Cutter::default(), saved: SavedCache::default() };
    let values = client.cache(cache.cache.as_str())?;
    bar.reset();
    bar.set_length(u64::from(cache.shards) + 1);
    for shard in 0..cache.shards {
        let interrupted = |why: String| Failure::new(Kind::Unreachable, why);
        let mut watch = values.watch_prefix("").from(WatchStart::Current).shard(shard).open().await?;
        let (mut writer, mut left) = (pieces(), None);
        while left != Some(0) {
            match tokio::time::timeout(
                repository.patience.retry_for.max(Duration::from_secs(10)),
                watch.next_item(),
            )
            .await
            {
                Ok(Some(WatchItem::Notice(WatchNotice::Current { values, .. }))) => {
                    (writer, left) = (pieces(), Some(values))
                }
                Ok(Some(WatchItem::Change(change))) if change.current => {
                    left = left.map(|left| left - 1);
                    let Some(value) = change.value else { continue };
                    writer.push(&Entry::Value {
                        key: change.key,
                        value,
                        expires_at_millis: change.expires_at.map_or(0, millis),
                    })?;
                }
                Ok(Some(WatchItem::Error(error))) if error.ends_shard() => {
                    return Err(interrupted(error.to_string()));
                }
                Ok(Some(_)) => {}
                Ok(None) | Err(_) => return Err(interrupted(format!("shard {shard} does not respond"))),
            }
        }
        writer.finish(&mut all)?;
    }
    let (mut writer, mut listing) = (pieces(), client.counters(cache.cache.as_str())?.list(""));
    // A listing fails if a shard restarts, and must then begin again.
    while let Some(counter) =
        listing.next().await.map_err(|error| Failure::new(Kind::Unreachable, error.to_string()))?
    {
        writer.push(&Entry::Counter { key: counter.key, sum: counter.sum })?;
    }
    writer.finish(&mut all).map(|()| all)
}

/// What a restore left out.
#[derive(Default)]
pub struct Omissions {
    /// The problem of each unreadable piece.
    pub damage: Vec<String>,
    /// The keys and counters that already had another value.
    pub kept: u64,
}

pub async fn restore(
    client: &Client,
    name: &str,
    saved: &SavedCache,
    repository: &Repository<'_>,
    bar: &ProgressBar,
) -> Outcome<Omissions> {
    let (values, counters, mut omissions) =
        (client.cache(name)?, client.counters(name)?, Omissions::default());
    bar.reset();
    bar.set_length(saved.bytes);
    for piece in &saved.pieces {
        let read = repository.load(piece).and_then(|bytes| {
            bar.inc(bytes.len() as u64);
            Entry::read_all(bytes.into()).ok_or_else(|| damaged("an entry is malformed"))
        });
        match read {
            Err(failure) if is_damage(&failure) => omissions.damage.push(failure.message),
            entries => {
                let writes = futures::stream::iter(entries?).map(|entry| add(&values, &counters, entry));
                let restored: Vec<bool> = writes.buffer_unordered(WRITES_AT_ONCE).try_collect().await?;
                omissions.kept += restored.iter().filter(|is_restored| !**is_restored).count() as u64;
            }
        }
    }
    Ok(omissions)
}

/// Returns false if the key keeps another value.
async fn add(values: &Cache, counters: &Counters, entry: Entry) -> Outcome<bool> {
    Ok(match entry {
        Entry::Value { key, value, expires_at_millis } => {
            let left =
                (expires_at_millis > 0).then(|| expires_at_millis.saturating_sub(millis(SystemTime::now())));
            let ttl = left.map(Duration::from_millis);
            left == Some(0)
                || values.put_if(&key, value.clone(), ttl, Condition::Absent).await?.applied
                || values.get(&key).await?.is_none_or(|current| current.value == value)
        }
        Entry::Counter { key, sum } => match counters.get(&key).await? {
            Some(current) => current == sum,
            None => counters.add(&key, sum).await.map(|_| true)?,
        },
    })
}

fn millis(time: SystemTime) -> u64 {
    time.duration_since(UNIX_EPOCH).map_or(0, |since| since.as_millis() as u64)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn a_removed_key_changes_few_pieces() {
        let cut = |removed: u32| {
            let (mut cutter, value) = (Cutter::default(), bytes::Bytes::from(vec![0; 1_000]));
            let entry =
                |at: u32| Entry::Value { key: at.to_string(), value: value.clone(), expires_at_millis: 0 };
            BTreeSet::from_iter(
                (0..20_000).filter(|at| *at != removed).filter_map(|at| cutter.push(&entry(at))),
            )
        };
        let (before, after) = (cut(u32::MAX), cut(5));
        assert!(before.len() > 20 && (1..=2).contains(&after.difference(&before).count()));
    }
}
