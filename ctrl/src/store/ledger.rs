//! Reading and writing typed rows. Scope: one per process.
//! Owns: the write lock (one writer at a time), the monotonic counters, and change notifications.
//! Invariants: a batch is applied only if the rows that its decision read are unchanged; feed entries are written in
//! the same batch as the rows they describe; waiters are woken only after that batch is durable. A batch is readable
//! before the watches change, so a reader takes sequences from the store, and caches rows only by a settled version.
//! Not here: what a write means (`catalog`, `registry`, `assignment`), how rows are kept (`store`).

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use serde::Serialize;
use serde::de::{DeserializeOwned, IgnoredAny};
use tokio::sync::{Mutex, watch};

use crate::blocking::{self, Erased};
use crate::catalog::feed::{self, Feed};
use crate::store::{Batch, CommitError, Expect, Key, Row, Store, StoreError, Want, row};

/// The longest wait for the write lock. After that the write fails with nothing written.
pub const WRITE_LOCK_WAIT_MAX: Duration = Duration::from_secs(2);
/// Attempts at a decision that conflicts with another writer of the same store.
const ATTEMPTS_MAX: u32 = 5;

/// A decision without its own type and that of its result.
pub(crate) type ErasedDecision<E> = Box<dyn Fn(&mut Tx<'_>) -> Result<Erased, E> + Send>;

/// Counters that survive restarts and never fall.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Counter {
    /// Incarnation of the next stream or cache.
    Incarnation,
    /// New generations exceed this: the highest deleted generation, or the time of the last start in milliseconds.
    GenerationFloor,
    /// Held by the instance that runs placement. A plan under an older token is refused.
    PlacementToken,
}

impl Counter {
    fn key(self) -> Key {
        row::counter(match self {
            Counter::Incarnation => "incarnation",
            Counter::GenerationFloor => "generation-floor",
            Counter::PlacementToken => "placement-token",
        })
    }
}

/// Why a write failed or has an unknown outcome.
#[derive(Debug, thiserror::Error)]
pub enum WriteError {
    /// Nothing was written; safe to try again.
    #[error("timed out waiting for other writes; nothing was written")]
    Busy,
    /// The write may or may not be there after a restart.
    #[error(transparent)]
    Store(#[from] StoreError),
}

/// The store, with its writes serialized.
pub struct Ledger {
    cluster_id: String,
    store: Arc<dyn Store>,
    write_lock: Arc<Mutex<()>>,
    /// Next sequence of each feed, in the order of [`Feed::ALL`].
    next_seqs: [watch::Sender<u64>; Feed::ALL.len()],
    /// Changes with every write of a node, a fleet feature or the cluster's settings.
    nodes_version: Version,
    /// Changes with every write that the auth feed depends on.
    auth_version: Version,
    /// Entries a feed keeps.
    retention_rows: u64,
}

/// Counts the writes to some kinds of row. The count is not stored.
struct Version {
    number: watch::Sender<u64>,
    /// A write that `number` does not count yet may be readable.
    is_changing: AtomicBool,
}

impl Version {
    fn new(first: u64) -> Version {
        Version { number: watch::Sender::new(first), is_changing: AtomicBool::new(false) }
    }

    fn begin(&self, is_changing: bool) {
        self.is_changing.store(is_changing, Ordering::SeqCst);
    }

    /// Also counts a write that failed, because it may have been applied. A conflict writes nothing.
    fn end(&self, committed: &Result<(), CommitError>) {
        if self.is_changing.load(Ordering::SeqCst) && !matches!(committed, Err(CommitError::Conflict)) {
            self.number.send_modify(|number| *number += 1);
        }
        self.is_changing.store(false, Ordering::SeqCst);
    }

    fn settled(&self) -> Option<u64> {
        (!self.is_changing.load(Ordering::SeqCst)).then(|| *self.number.borrow())
    }
}

impl Ledger {
    /// Opens a store. A new store's counters start at `birth` (wall-clock microseconds), so that sequences,
    /// incarnations and generations keep rising even if an earlier store was discarded.
    pub fn open(store: Arc<dyn Store>, retention_rows: u64, birth: u64) -> Result<Ledger, StoreError> {
        let mut tx = Tx::new(&*store, retention_rows);
        if tx.counter(Counter::Incarnation)? == 0 {
            tx.put(row::auto_balance(), &true);
            tx.put(row::automatic_0_2_features(), &true);
        }
        for key in Feed::ALL.map(feed::seq_key) {
            if tx.get::<u64>(&key)?.is_none() {
                tx.put(key, &birth);
            }
        }
        // An older copy of the directory must not reuse incarnations that brokers have logs for.
        let incarnation = tx.counter(Counter::Incarnation)?;
        tx.raise(Counter::Incarnation, incarnation.max(birth))?;
        let floor = tx.counter(Counter::GenerationFloor)?;
        tx.raise(Counter::GenerationFloor, floor.max(birth / 1_000))?;
        let cluster_id = tx.get(&row::cluster_id())?.unwrap_or_else(|| {
            let id = hex::encode(rand::random::<[u8; 16]>());
            tx.put(row::cluster_id(), &id);
            id
        });
        feed::trim_all(&mut tx)?;
        let (batch, _) = tx.finish();
        match store.commit(&batch) {
            Ok(()) => {}
            Err(CommitError::Conflict) => {
                return Err(StoreError::Open("another process is writing to the store".into()));
            }
            Err(CommitError::Store(e)) => return Err(e),
        }
        let seqs = store.read(&Feed::ALL.map(|feed| Want::one(feed::seq_key(feed))))?;
        let mut next_seqs = Feed::ALL.map(|_| watch::Sender::new(birth));
        for (sender, rows) in next_seqs.iter_mut().zip(seqs) {
            if let Some((_, row)) = rows.first() {
                sender.send_replace(parse(row)?);
            }
        }
        Ok(Ledger {
            cluster_id,
            store,
            write_lock: Arc::new(Mutex::new(())),
            next_seqs,
            nodes_version: Version::new(birth),
            auth_version: Version::new(birth),
            retention_rows,
        })
    }

    /// The random id that the store got at its first start. A restore keeps it.
    pub fn cluster_id(&self) -> &str {
        &self.cluster_id
    }

    /// One row, as it is now.
    pub fn get<T: DeserializeOwned>(&self, key: Key) -> Result<Option<T>, StoreError> {
        rows(&*self.store, Want::one(key))?.first().map(|(_, row)| parse(row)).transpose()
    }

    /// Every row under a prefix.
    pub fn list<T: DeserializeOwned>(&self, prefix: &[u8]) -> Result<Vec<T>, StoreError> {
        self.view(|tx| tx.list(prefix))
    }

    /// Reads several ranges from one consistent snapshot.
    pub fn read(&self, wants: &[Want]) -> Result<Vec<Vec<(Key, Row)>>, StoreError> {
        self.store.read(wants)
    }

    /// Runs `decide` on the current rows and commits its writes. `decide` runs on a blocking thread, and runs again
    /// after a conflict with another writer. On `Ok` the write is durable; if `decide` fails, nothing is written.
    pub async fn write<T, E>(
        self: &Arc<Self>,
        decide: impl Fn(&mut Tx<'_>) -> Result<T, E> + Send + 'static,
    ) -> Result<T, E>
    where
        T: Send + 'static,
        E: From<WriteError> + Send + 'static,
    {
        self.write_erased(Box::new(move |tx| decide(tx).map(Erased::new))).await.map(Erased::into_inner)
    }

    /// The part of [`Ledger::write`] that is compiled once for each error type, not for each decision.
    async fn write_erased<E>(self: &Arc<Self>, decide: ErasedDecision<E>) -> Result<Erased, E>
    where
        E: From<WriteError> + Send + 'static,
    {
        let locking = Arc::clone(&self.write_lock).lock_owned();
        let guard = tokio::time::timeout(WRITE_LOCK_WAIT_MAX, locking).await.map_err(|_| WriteError::Busy)?;
        let ledger = Arc::clone(self);
        let written = blocking::run(move || {
            let _guard = guard;
            ledger.write_now(decide)
        });
        written.await
    }

    /// The body of [`Ledger::write`]. The caller must be the only writer.
    pub(crate) fn write_now<T, E: From<WriteError>>(
        &self,
        decide: impl Fn(&mut Tx<'_>) -> Result<T, E>,
    ) -> Result<T, E> {
        for _ in 0..ATTEMPTS_MAX {
            let mut tx = Tx::new(&*self.store, self.retention_rows);
            let decided = decide(&mut tx)?;
            if self.commit(tx)? {
                return Ok(decided);
            }
        }
        Err(WriteError::Busy.into())
    }

    /// Commits a decision's writes and wakes their waiters. Returns false after a conflict, which writes nothing.
    fn commit(&self, tx: Tx<'_>) -> Result<bool, WriteError> {
        let (batch, next_seqs) = tx.finish();
        if batch.writes.is_empty() {
            return Ok(true);
        }
        let keys = || batch.writes.iter().map(|(key, _)| key);
        let watched = [row::nodes(), row::features(), row::settings()];
        self.auth_version.begin(keys().any(|key| row::is_auth(key)));
        self.nodes_version.begin(keys().any(|key| watched.iter().any(|prefix| key.starts_with(prefix))));
        let committed = self.store.commit(&batch);
        self.auth_version.end(&committed);
        self.nodes_version.end(&committed);
        match committed {
            Ok(()) => {
                for (sender, next) in self.next_seqs.iter().zip(next_seqs) {
                    if let Some(next) = next {
                        sender.send_replace(next);
                    }
                }
                Ok(true)
            }
            Err(CommitError::Conflict) => Ok(false),
            Err(CommitError::Store(e)) => Err(WriteError::Store(e)),
        }
    }

    /// Runs a function that only reads, without waiting for writers.
    pub(crate) fn view<T>(&self, read: impl FnOnce(&mut Tx<'_>) -> T) -> T {
        read(&mut Tx::new(&*self.store, self.retention_rows))
    }

    /// A number that changes whenever a node, a fleet feature or a cluster-wide setting does, and at every start.
    pub(crate) fn watch_nodes(&self) -> watch::Receiver<u64> {
        self.nodes_version.number.subscribe()
    }

    /// The same for keys, revocations, quotas, the CAs, the list of instances and the cluster-wide settings.
    pub(crate) fn watch_auth(&self) -> watch::Receiver<u64> {
        self.auth_version.number.subscribe()
    }

    /// The number of [`Ledger::watch_nodes`], or `None` while the store may be ahead of it.
    pub(crate) fn settled_nodes_version(&self) -> Option<u64> {
        self.nodes_version.settled()
    }

    /// The number of [`Ledger::watch_auth`], or `None` while the store may be ahead of it.
    pub(crate) fn settled_auth_version(&self) -> Option<u64> {
        self.auth_version.settled()
    }

    /// A feed's next sequence. It is past every change that has been read from the store.
    pub(crate) fn next_seq(&self, feed: Feed) -> Result<u64, StoreError> {
        Ok(self.get(feed::seq_key(feed))?.expect("opening the store sets every sequence"))
    }

    /// Watches a feed's next sequence. It can trail the store, so use it only to wait.
    pub(crate) fn watch(&self, feed: Feed) -> watch::Receiver<u64> {
        self.next_seqs[feed as usize].subscribe()
    }
}

/// The reads and writes of one decision.
pub struct Tx<'a> {
    store: &'a dyn Store,
    expect: BTreeMap<Key, Expect>,
    writes: BTreeMap<Key, Option<Arc<[u8]>>>,
    next_seqs: [Option<u64>; Feed::ALL.len()],
    retention_rows: u64,
}

impl<'a> Tx<'a> {
    fn new(store: &'a dyn Store, retention_rows: u64) -> Tx<'a> {
        let (expect, writes) = (BTreeMap::new(), BTreeMap::new());
        Tx { store, expect, writes, next_seqs: [None; Feed::ALL.len()], retention_rows }
    }

    /// Reads one row, including this transaction's writes. If the row changes meanwhile, the decision is retried.
    pub fn get<T: DeserializeOwned>(&mut self, key: &Key) -> Result<Option<T>, StoreError> {
        self.value(key)?.map(|value| parse_value(&value)).transpose()
    }

    fn value(&mut self, key: &Key) -> Result<Option<Arc<[u8]>>, StoreError> {
        if let Some(written) = self.writes.get(key) {
            return Ok(written.clone());
        }
        let found = rows(self.store, Want::one(key.clone()))?.into_iter().next().map(|(_, row)| row);
        let expect = found.as_ref().map_or(Expect::Absent, |row| Expect::Version(row.version));
        self.expect.insert(key.clone(), expect);
        Ok(found.map(|row| row.value))
    }

    /// Every committed row under a prefix. Own writes are not seen.
    pub fn list<T: DeserializeOwned>(&self, prefix: &[u8]) -> Result<Vec<T>, StoreError> {
        rows(self.store, Want::under(prefix, usize::MAX))?.iter().map(|(_, row)| parse(row)).collect()
    }

    /// Like [`Tx::list`], with each row's key.
    pub fn entries<T: DeserializeOwned>(&self, prefix: &[u8]) -> Result<Vec<(Key, T)>, StoreError> {
        self.range(Want::under(prefix, usize::MAX))
    }

    /// The committed rows in a range.
    pub fn range<T: DeserializeOwned>(&self, want: Want) -> Result<Vec<(Key, T)>, StoreError> {
        rows(self.store, want)?.into_iter().map(|(key, row)| Ok((key, parse(&row)?))).collect()
    }

    /// Every row under a prefix as this transaction would leave it, in no particular order.
    pub(crate) fn list_with_writes<T: DeserializeOwned>(&self, prefix: &[u8]) -> Result<Vec<T>, StoreError> {
        let kept = self.entries(prefix)?.into_iter().filter(|(key, _)| !self.writes.contains_key(key));
        let new = self.written().filter(|(key, _)| key.starts_with(prefix)).filter_map(|(_, value)| value);
        kept.map(|(_, item)| Ok(item)).chain(new.map(parse_value)).collect()
    }

    /// This transaction's writes so far. A missing value is a deletion.
    pub fn written(&self) -> impl Iterator<Item = (&Key, Option<&[u8]>)> {
        self.writes.iter().map(|(key, value)| (key, value.as_deref()))
    }

    pub fn exists(&mut self, key: &Key) -> Result<bool, StoreError> {
        Ok(self.get::<IgnoredAny>(key)?.is_some())
    }

    /// Whether there are `max` committed rows under a prefix.
    pub(crate) fn is_full(&self, prefix: &[u8], max: usize) -> Result<bool, StoreError> {
        Ok(self.keys(Want::under(prefix, max))?.len() >= max)
    }

    /// Deletes the committed rows under a prefix.
    pub fn delete_under(&mut self, prefix: &[u8]) -> Result<(), StoreError> {
        self.keys(Want::under(prefix, usize::MAX))?.into_iter().for_each(|key| self.delete(key));
        Ok(())
    }

    /// Keys of the committed rows in a range.
    pub fn keys(&self, want: Want) -> Result<Vec<Key>, StoreError> {
        Ok(rows(self.store, want)?.into_iter().map(|(key, _)| key).collect())
    }

    pub fn put<T: Serialize>(&mut self, key: Key, value: &T) {
        let value = serde_json::to_vec(value).expect("documents have string keys only");
        self.writes.insert(key, Some(value.into()));
    }

    pub fn delete(&mut self, key: Key) {
        self.writes.insert(key, None);
    }

    /// The counter's value; 0 if it was never set.
    pub(crate) fn counter(&mut self, counter: Counter) -> Result<u64, StoreError> {
        Ok(self.get(&counter.key())?.unwrap_or(0))
    }

    /// Sets a counter, which may only rise.
    pub(crate) fn raise(&mut self, counter: Counter, to: u64) -> Result<(), StoreError> {
        let now = self.counter(counter)?;
        assert!(to >= now, "a counter never falls");
        if to > now {
            self.put(counter.key(), &to);
        }
        Ok(())
    }

    /// Appends the change that the closure builds from its sequence, and trims the feed to its retention limit.
    pub(crate) fn append<T: Serialize>(
        &mut self,
        feed: Feed,
        build: impl FnOnce(u64) -> T,
    ) -> Result<(), StoreError> {
        let seq: u64 = self.get(&feed::seq_key(feed))?.expect("opening the store sets every sequence");
        self.put(row::change(feed, seq), &build(seq));
        if let Some(evicted) = seq.checked_sub(self.retention_rows) {
            self.delete(row::change(feed, evicted));
        }
        self.put(feed::seq_key(feed), &(seq + 1));
        self.next_seqs[feed as usize] = Some(seq + 1);
        Ok(())
    }

    /// Empties a feed and moves its sequence past `seq`, which makes every reader take a new snapshot.
    pub(crate) fn restart_feed(&mut self, feed: Feed, seq: u64) -> Result<(), StoreError> {
        let next = self.get::<u64>(&feed::seq_key(feed))?.unwrap_or(0).max(seq) + 1;
        self.delete_under(&row::changes(feed))?;
        self.put(feed::seq_key(feed), &next);
        self.next_seqs[feed as usize] = Some(next);
        Ok(())
    }

    /// Entries a feed keeps.
    pub(crate) fn retention_rows(&self) -> u64 {
        self.retention_rows
    }

    fn finish(self) -> (Batch, [Option<u64>; Feed::ALL.len()]) {
        let batch =
            Batch { expect: self.expect.into_iter().collect(), writes: self.writes.into_iter().collect() };
        (batch, self.next_seqs)
    }
}

fn rows(store: &dyn Store, want: Want) -> Result<Vec<(Key, Row)>, StoreError> {
    Ok(store.read(&[want])?.pop().unwrap_or_default())
}

/// The document in a row.
pub(crate) fn parse<T: DeserializeOwned>(row: &Row) -> Result<T, StoreError> {
    parse_value(&row.value)
}

fn parse_value<T: DeserializeOwned>(value: &[u8]) -> Result<T, StoreError> {
    serde_json::from_slice(value).map_err(|e| StoreError::Damaged(format!("cannot parse a row: {e}")))
}

#[cfg(test)]
mod tests;
