//! One feed of the control plane: a snapshot, then changes. Scope: one per kind, inside `Catalog`.
//! Owns: the items of that kind and the position in the feed.
//! Invariants: an empty, late or failed response removes nothing; only a deletion in the feed does, or a complete
//! snapshot at a higher sequence than any seen before. Only such a snapshot takes a stream or cache back to an older
//! incarnation, as after a restore; an assignment never goes back unless it is frozen.
//! Not here: when to fetch (`catalog`), HTTP (`api`).

use std::collections::BTreeMap;

use felix_control::{
    Assignment, AssignmentChange, AssignmentKey, AssignmentOp, Cache, CacheChange, CacheKey, CatalogOp,
    Changes, Namespace, NamespaceChange, NamespaceKey, Snapshot, Stream, StreamChange, StreamKey, Tenant,
    TenantChange,
};

/// An item that comes through a feed.
pub(crate) trait FeedItem: Clone + PartialEq {
    type Key: Ord + Clone;
    type Change;

    fn key(&self) -> Self::Key;

    /// What the change does to its key.
    fn edit(change: Self::Change) -> Edit<Self>;

    /// Orders items with the same key. An older item never replaces a newer one.
    fn version(&self) -> u64;

    /// Whether any other item replaces it, whatever their versions.
    fn is_placeholder(&self) -> bool {
        false
    }

    /// Whether an item with the same version replaces the stored item. False if every write gets a new version.
    const EQUAL_REPLACES: bool;
}

/// One entry of a change feed.
pub(crate) struct Edit<T: FeedItem> {
    pub seq: u64,
    pub key: T::Key,
    /// The version that the change applies to, or 0 if the control plane does not report it.
    pub version: u64,
    pub what: Written<T>,
}

/// What was done to an item.
pub(crate) enum Written<T> {
    Put(T),
    Removed,
    /// Neither: the entry contradicts itself.
    Nonsense,
}

impl<T> Written<T> {
    fn of(removed: bool, item: Option<T>) -> Written<T> {
        match (removed, item) {
            (true, _) => Written::Removed,
            (false, Some(item)) => Written::Put(item),
            (false, None) => Written::Nonsense,
        }
    }
}

/// The effect of a response.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Taken {
    /// Some item was added, replaced or removed.
    pub changed: bool,
    /// More changes are available now.
    pub more: bool,
}

/// The items of one kind, as of the last response from the feed.
pub(crate) struct Feed<T: FeedItem> {
    items: BTreeMap<T::Key, T>,
    /// The sequence to resume from, or `None` if a snapshot is needed.
    since: Option<u64>,
    /// The highest sequence ever seen. A snapshot must exceed it to remove items.
    highest: u64,
    /// Items whose exact version the feed reported as deleted; never those that were replaced or left out.
    ended: Vec<T>,
    /// A snapshot from below `highest` was merged, so some items may no longer exist in the control plane.
    unconfirmed: bool,
    synced: bool,
}

impl<T: FeedItem> Default for Feed<T> {
    fn default() -> Feed<T> {
        Feed {
            items: BTreeMap::new(),
            since: None,
            highest: 0,
            ended: Vec::new(),
            unconfirmed: false,
            synced: false,
        }
    }
}

impl<T: FeedItem> Feed<T> {
    /// The sequence to request changes from, or `None` if a snapshot must come first.
    pub(crate) fn since(&self) -> Option<u64> {
        self.since
    }

    /// Whether a snapshot was ever taken.
    pub(crate) fn is_synced(&self) -> bool {
        self.synced
    }

    /// The item of that key.
    pub(crate) fn get(&self, key: &T::Key) -> Option<&T> {
        self.items.get(key)
    }

    /// All items in key order.
    pub(crate) fn items(&self) -> impl Iterator<Item = &T> {
        self.items.values()
    }

    /// Lets the caller replace an item until the feed next sends it.
    pub(crate) fn get_mut(&mut self, key: &T::Key) -> Option<&mut T> {
        self.items.get_mut(key)
    }

    /// The highest sequence ever read, if the feed has gone back since.
    pub(crate) fn lost_sequence(&self) -> Option<u64> {
        self.since.filter(|since| *since < self.highest).map(|_| self.highest)
    }

    /// What `take_ended` would return.
    pub(crate) fn ended(&self) -> &[T] {
        &self.ended
    }

    /// The items that were deleted since the last call.
    pub(crate) fn take_ended(&mut self) -> Vec<T> {
        std::mem::take(&mut self.ended)
    }

    /// Takes a snapshot. At or below the highest sequence ever seen, it only adds items: the control plane was reset or
    /// an old instance responded, so the items that it omits may still be valid.
    pub(crate) fn take_snapshot(&mut self, snapshot: Snapshot<T>) -> Taken {
        let mut changed = false;
        let complete = !self.synced || snapshot.next_seq > self.highest;
        if complete {
            let named: BTreeMap<T::Key, u64> =
                snapshot.items.iter().map(|item| (item.key(), item.version())).collect();
            let before = self.items.len();
            self.items.retain(|key, held| {
                named.get(key).is_some_and(|version| !T::EQUAL_REPLACES || *version == held.version())
            });
            changed |= self.items.len() != before;
        }
        for item in snapshot.items {
            changed |= self.put(item);
        }
        self.unconfirmed = !complete;
        self.synced = true;
        self.since = Some(snapshot.next_seq);
        self.highest = self.highest.max(snapshot.next_seq);
        Taken { changed, more: false }
    }

    /// Takes the changes starting at `since`. A response to an older request is ignored. A response with a gap changes
    /// nothing and triggers a snapshot.
    pub(crate) fn take_changes(&mut self, since: u64, changes: Changes<T::Change>) -> Taken {
        if self.since != Some(since) {
            return Taken::default();
        }
        let edits: Vec<Edit<T>> = changes.items.into_iter().map(T::edit).collect();
        let evicted = match edits.first() {
            Some(first) => first.seq > since,
            None => changes.next_seq > since,
        };
        let ascending = edits.windows(2).all(|pair| matches!(pair, [a, b] if a.seq < b.seq));
        let bounded = edits.last().is_none_or(|last| last.seq < changes.next_seq);
        let sound = ascending && bounded && !edits.iter().any(|edit| matches!(edit.what, Written::Nonsense));
        if evicted || changes.next_seq < since || !sound {
            self.since = None;
            return Taken { changed: false, more: true };
        }
        let more = !edits.is_empty();
        let mut changed = false;
        for edit in edits.into_iter().filter(|edit| edit.seq >= since) {
            changed |= self.apply(edit);
        }
        self.since = Some(changes.next_seq);
        if self.unconfirmed && changes.next_seq > self.highest {
            // A snapshot can now show which of the merged items are really gone.
            self.since = None;
        }
        self.highest = self.highest.max(if self.unconfirmed { 0 } else { changes.next_seq });
        Taken { changed, more: more || self.since.is_none() }
    }

    fn apply(&mut self, edit: Edit<T>) -> bool {
        match edit.what {
            Written::Put(item) => self.put(item),
            Written::Nonsense => false,
            Written::Removed => {
                let newer_held = self
                    .items
                    .get(&edit.key)
                    .is_some_and(|held| edit.version != 0 && held.version() > edit.version);
                let gone = if newer_held { None } else { self.items.remove(&edit.key) };
                let removed = gone.is_some();
                self.ended.extend(gone.filter(|gone| gone.version() == edit.version));
                removed
            }
        }
    }

    fn put(&mut self, item: T) -> bool {
        let key = item.key();
        match self.items.get(&key).filter(|held| !held.is_placeholder() || item.is_placeholder()) {
            Some(held) if item.version() < held.version() => false,
            Some(held) if item.version() == held.version() && (!T::EQUAL_REPLACES || *held == item) => false,
            _ => {
                self.items.insert(key, item);
                true
            }
        }
    }
}

impl FeedItem for Tenant {
    type Key = String;
    type Change = TenantChange;
    const EQUAL_REPLACES: bool = true;

    fn key(&self) -> String {
        self.tenant_id.clone()
    }

    fn edit(change: TenantChange) -> Edit<Tenant> {
        let what = Written::of(change.op == CatalogOp::Deleted, change.tenant);
        Edit { seq: change.seq, key: change.tenant_id, version: 0, what }
    }

    fn version(&self) -> u64 {
        0
    }
}

impl FeedItem for Namespace {
    type Key = NamespaceKey;
    type Change = NamespaceChange;
    const EQUAL_REPLACES: bool = true;

    fn key(&self) -> NamespaceKey {
        NamespaceKey { tenant_id: self.tenant_id.clone(), namespace: self.namespace.clone() }
    }

    fn edit(change: NamespaceChange) -> Edit<Namespace> {
        let what = Written::of(change.op == CatalogOp::Deleted, change.namespace);
        Edit { seq: change.seq, key: change.key, version: 0, what }
    }

    fn version(&self) -> u64 {
        0
    }
}

impl FeedItem for Cache {
    type Key = CacheKey;
    type Change = CacheChange;
    const EQUAL_REPLACES: bool = true;

    fn key(&self) -> CacheKey {
        CacheKey {
            tenant_id: self.tenant_id.clone(),
            namespace: self.namespace.clone(),
            cache: self.cache.clone(),
        }
    }

    fn edit(change: CacheChange) -> Edit<Cache> {
        let what = Written::of(change.op == CatalogOp::Deleted, change.cache);
        Edit { seq: change.seq, key: change.key, version: change.incarnation, what }
    }

    fn version(&self) -> u64 {
        self.incarnation
    }
}

impl FeedItem for Stream {
    type Key = StreamKey;
    type Change = StreamChange;
    const EQUAL_REPLACES: bool = true;

    fn key(&self) -> StreamKey {
        Stream::key(self)
    }

    fn edit(change: StreamChange) -> Edit<Stream> {
        let what = Written::of(change.op == CatalogOp::Deleted, change.stream);
        Edit { seq: change.seq, key: change.key, version: change.incarnation, what }
    }

    fn version(&self) -> u64 {
        self.incarnation
    }
}

impl FeedItem for Assignment {
    type Key = AssignmentKey;
    type Change = AssignmentChange;
    /// The store raises the generation with every write, so a generation at or below the current one is stale.
    const EQUAL_REPLACES: bool = false;

    fn key(&self) -> AssignmentKey {
        self.key.clone()
    }

    fn edit(change: AssignmentChange) -> Edit<Assignment> {
        let what = Written::of(change.op == AssignmentOp::Unassigned, change.assignment);
        Edit { seq: change.seq, key: change.key, version: change.generation, what }
    }

    fn version(&self) -> u64 {
        self.generation
    }

    /// A restore raises the generations of the shards that it freezes, but only the original catalog can serve them.
    fn is_placeholder(&self) -> bool {
        self.quorum.as_ref().is_some_and(|quorum| quorum.frozen)
    }
}
