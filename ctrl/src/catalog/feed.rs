//! Change feeds: a snapshot followed by changes. Scope: one feed per kind, per process.
//! Owns: the order of changes and how many are kept. Invariants: a snapshot and its `next_seq` are consistent; a reader
//! that follows from there gets every change once, or can detect that some were dropped.
//! Not here: the documents, who may read them (`api`).

use std::time::Duration;

use felix_control::{Changes, Snapshot};
use serde::de::DeserializeOwned;
use tokio::sync::watch::Receiver;

use crate::store::ledger::{Ledger, Tx, parse};
use crate::store::{Key, Row, StoreError, Want, past, row};

/// The longest that a request may wait for a change.
pub(crate) const WAIT_MAX: Duration = Duration::from_secs(25);

/// The kind of resource that a feed reports.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Feed {
    Tenants,
    Namespaces,
    Streams,
    Caches,
    Assignments,
}

impl Feed {
    /// Every feed, indexed by `feed as usize`.
    pub(crate) const ALL: [Feed; 5] =
        [Feed::Tenants, Feed::Namespaces, Feed::Streams, Feed::Caches, Feed::Assignments];

    /// The part of keys that names the feed.
    pub(crate) fn name(self) -> &'static str {
        match self {
            Feed::Tenants => "tenants",
            Feed::Namespaces => "namespaces",
            Feed::Streams => "streams",
            Feed::Caches => "caches",
            Feed::Assignments => "assignments",
        }
    }

    fn rows(self) -> Key {
        match self {
            Feed::Tenants => row::tenants(),
            Feed::Namespaces => row::namespaces(),
            Feed::Streams => row::streams(),
            Feed::Caches => row::caches(),
            Feed::Assignments => row::assignments(),
        }
    }
}

/// The row that holds a feed's next sequence.
pub(crate) fn seq_key(feed: Feed) -> Key {
    row::counter(&format!("seq-{}", feed.name()))
}

/// Everything of one kind, and the sequence from which changes follow.
pub(crate) fn snapshot<T: DeserializeOwned>(ledger: &Ledger, feed: Feed) -> Result<Snapshot<T>, StoreError> {
    Ok(snapshot_with(ledger, feed, Vec::new())?.0)
}

/// The rows of several ranges.
type Ranges = Vec<Vec<(Key, Row)>>;

/// [`snapshot`], and `more` ranges at the same point.
pub(crate) fn snapshot_with<T: DeserializeOwned>(
    ledger: &Ledger,
    feed: Feed,
    more: Vec<Want>,
) -> Result<(Snapshot<T>, Ranges), StoreError> {
    let mut wants = vec![Want::under(&feed.rows(), usize::MAX), Want::one(seq_key(feed))];
    wants.extend(more);
    let mut found = ledger.read(&wants)?;
    let more = found.split_off(found.len().min(2));
    let (items, next_seq) = rows_and_seq(found)?;
    Ok((Snapshot { items, next_seq }, more))
}

/// At most `limit` changes from `since` on. If the page is truncated, `next_seq` is that of the first change left out.
pub(crate) fn changes<T: DeserializeOwned>(
    ledger: &Ledger,
    feed: Feed,
    since: u64,
    limit: usize,
) -> Result<Changes<T>, StoreError> {
    let until = past(&row::changes(feed));
    // One extra row shows where the next page begins.
    let range = Want { from: row::change(feed, since), until, limit: limit.saturating_add(1) };
    let mut found = ledger.read(&[range, Want::one(seq_key(feed))])?;
    let cut = match found.first_mut() {
        Some(rows) if rows.len() > limit => rows.pop().and_then(|(key, _)| seq_of(&key)),
        _ => None,
    };
    let (items, next_seq) = rows_and_seq(found)?;
    Ok(Changes { items, next_seq: cut.unwrap_or(next_seq) })
}

/// Returns once the feed's next sequence is not `since` any more, `wait` is over, or `drain` has become true.
pub(crate) async fn wait_past(
    ledger: &Ledger,
    feed: Feed,
    since: u64,
    wait: Duration,
    drain: Receiver<bool>,
) {
    wait_for_change(ledger.watch(feed), since, wait, drain).await;
}

/// [`wait_past`] for any watched number.
pub(crate) async fn wait_for_change(
    mut next: Receiver<u64>,
    since: u64,
    wait: Duration,
    mut drain: Receiver<bool>,
) {
    let changed = next.wait_for(|next| *next != since);
    tokio::select! {
        _ = tokio::time::timeout(wait.min(WAIT_MAX), changed) => {}
        _ = drain.wait_for(|draining| *draining) => {}
    }
}

/// Trims each feed to its retention limit, which may have been lowered since the entries were written.
pub(crate) fn trim_all(tx: &mut Tx<'_>) -> Result<(), StoreError> {
    for feed in Feed::ALL {
        let next: u64 = tx.get(&seq_key(feed))?.unwrap_or(0);
        let first_kept = next.saturating_sub(tx.retention_rows());
        let evicted =
            Want { from: row::changes(feed), until: row::change(feed, first_kept), limit: usize::MAX };
        for key in tx.keys(evicted)? {
            tx.delete(key);
        }
    }
    Ok(())
}

fn seq_of(key: &Key) -> Option<u64> {
    key.last_chunk::<8>().map(|bytes| u64::from_be_bytes(*bytes))
}

fn rows_and_seq<T: DeserializeOwned>(found: Vec<Vec<(Key, Row)>>) -> Result<(Vec<T>, u64), StoreError> {
    let mut found = found.into_iter();
    let rows = found.next().unwrap_or_default();
    let seq = found.next().unwrap_or_default();
    let (_, seq) =
        seq.first().ok_or_else(|| StoreError::Damaged("a sequence number is missing".to_owned()))?;
    let items = rows.iter().map(|(_, row)| parse(row)).collect::<Result<_, _>>()?;
    Ok((items, parse(seq)?))
}
