//! Watches keys of a cache. Scope: per watch.
//! Owns: the queue between the shards' readers and the application.
//! Invariants: a shard's changes arrive in order and at most once; a slow application pauses the readers, so nothing is
//! dropped here; if changes may be missing, an item reports that and the current values follow; when one shard fails,
//! all of them end.
//! Not here: how a shard's reader recovers from losing its broker (`reader`, `cursor`).

mod cursor;
mod reader;

use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use felix_wire::id::Offset;
use tokio::sync::{Semaphore, mpsc};
use tokio::task::JoinSet;

use crate::debug::debug_fields;
use crate::error::{CursorReason, Error};
use crate::limits::{OPENING_MAX, SUBSCRIPTION_BUFFER_FRAMES};
use crate::read_buffer::{BufferOptions, Room, SharedMemory};
use crate::request::{Place, RequestError};
use cursor::Cursor;
use reader::{Outlet, Reader};

/// The keys that a watch covers.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Watched {
    Key(String),
    Prefix(String),
}

/// Where a watch starts.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum WatchStart {
    /// Only future changes.
    #[default]
    Live,
    /// The current values, then future changes.
    Current,
    /// Changes from this offset, in every watched shard.
    Offset(Offset),
}

/// A put or delete of a key. Expiry is not reported.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Change {
    /// The shard of the key.
    pub shard: u32,
    /// The key.
    pub key: String,
    /// Its value; `None` when it was deleted.
    pub value: Option<Bytes>,
    /// The offset of the write in its shard's log, also the value's version.
    pub offset: Offset,
    /// When the value expires, if it has a TTL.
    pub expires_at: Option<SystemTime>,
    /// Whether this is an existing value, sent because the watch started or restarted, rather than a change.
    pub current: bool,
}

/// An error from a watch or one of its shards.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum WatchError {
    /// The history needed to resume is gone. The watch continues with the current values, so deletes in between are
    /// missed.
    #[error("shard {shard}: the watch restarted from the current values")]
    BeginsAnew {
        /// The shard.
        shard: u32,
    },
    /// The requested offset is out of range. The watch ends.
    #[error("shard {shard}: offset {requested} is {reason} {available}")]
    Cursor {
        /// The shard.
        shard: u32,
        /// Which way it is out of range.
        reason: CursorReason,
        /// The requested offset.
        requested: u64,
        /// The oldest available offset, or the tail.
        available: u64,
    },
    /// The broker does not know the cache. The `tracing` feature logs its name.
    #[error("unknown cache")]
    UnknownCache,
    /// The cache has no such shard.
    #[error("there is no shard {shard}; the cache has {shards} shards")]
    UnknownShard {
        /// The requested shard.
        shard: u32,
        /// The cache's shard count.
        shards: u32,
    },
    /// The broker refused or ended the watch. The watch ends.
    #[error("shard {shard}: {error}")]
    Failed {
        /// The shard.
        shard: u32,
        /// The underlying error.
        #[source]
        error: Error,
    },
    /// The watch could not be opened.
    #[error(transparent)]
    Open(#[from] RequestError),
}

impl WatchError {
    /// The released variant has no field for the name, so it is logged.
    fn unknown_cache(place: &Place) -> Self {
        crate::trace::event!(WARN, cache = place.name().path(), "cannot watch an unknown cache");
        Self::UnknownCache
    }

    /// Whether the cache does not exist.
    pub fn is_not_found(&self) -> bool {
        match self {
            Self::UnknownCache => true,
            Self::Failed { error, .. } => error.is_not_found(),
            Self::Open(error) => error.is_not_found(),
            _ => false,
        }
    }

    /// Whether this error ends delivery from its shard, and with it the whole watch.
    pub fn ends_shard(&self) -> bool {
        !matches!(self, Self::BeginsAnew { .. })
    }
}

/// A change in a watch's status.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum WatchNotice {
    /// Announces the shard's current values, even if there are none. They precede its changes.
    Current {
        /// The shard.
        shard: u32,
        /// The number of values.
        values: u64,
    },
    /// The broker is unreachable, and the client is reconnecting.
    Away {
        /// The shard.
        shard: u32,
        /// The underlying error.
        error: Error,
    },
    /// A broker serves the shard again.
    Back {
        /// The shard.
        shard: u32,
        /// How long the interruption lasted.
        away: Duration,
    },
    /// The watch fell behind and is resuming.
    Lagged {
        /// The shard.
        shard: u32,
        /// The first change that was not delivered.
        from: Offset,
    },
    /// The shard moved, and the client is following it.
    Moved {
        /// The shard.
        shard: u32,
    },
}

/// A change, notice or error from a watch.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum WatchItem {
    /// A change or a current value.
    Change(Change),
    /// A status change.
    Notice(WatchNotice),
    /// Changes were missed, or the watch ended.
    Error(WatchError),
}

/// Options for a watch.
#[must_use = "a builder does nothing until `open`"]
pub struct WatchBuilder {
    place: Arc<Place>,
    watched: Watched,
    start: WatchStart,
    shard: Option<u32>,
    buffer: BufferOptions,
}

debug_fields!(WatchBuilder { place, start, shard });

impl WatchBuilder {
    pub(crate) fn new(place: Arc<Place>, watched: Watched) -> Self {
        let start = WatchStart::default();
        Self { place, watched, start, shard: None, buffer: BufferOptions::default() }
    }

    /// Where to begin; [`WatchStart::Live`] by default.
    pub fn from(mut self, start: WatchStart) -> Self {
        self.start = start;
        self
    }

    /// Limits a prefix watch to one shard. By default all shards are watched and merged.
    pub fn shard(mut self, shard: u32) -> Self {
        self.shard = Some(shard);
        self
    }

    /// Limits the memory for changes that the application has not taken yet; see
    /// [`SubscribeBuilder::buffer_bytes`](crate::SubscribeBuilder::buffer_bytes).
    pub fn buffer_bytes(mut self, bytes: u32) -> Self {
        self.buffer.bytes = Some(bytes);
        self
    }

    /// Takes the buffer from a budget that other readers share.
    #[doc(hidden)]
    pub fn shared_memory(mut self, memory: Arc<dyn SharedMemory>) -> Self {
        self.buffer.shared = Some(memory);
        self
    }

    /// Starts the watch. It succeeds only if every shard accepts it.
    ///
    /// # Errors
    /// [`WatchError::UnknownCache`], [`WatchError::UnknownShard`], [`WatchError::Cursor`] for an offset out of range,
    /// [`RequestError::Invalid`] for a key watch that names a shard, or the broker's error.
    pub async fn open(self) -> Result<Watch, WatchError> {
        let unknown = |error: RequestError| match error.is_not_found() {
            true => WatchError::unknown_cache(&self.place),
            false => WatchError::Open(error),
        };
        let width = self.place.shard_count().await.map_err(unknown)?;
        let shards = match (&self.watched, self.shard) {
            (Watched::Key(_), Some(_)) => {
                return Err(RequestError::invalid("a key watch cannot choose its shard").into());
            }
            (Watched::Key(key), None) => {
                crate::cache::check_key(key)?;
                let shard = self.place.shard_of(key.as_bytes()).await?;
                shard..shard + 1
            }
            (Watched::Prefix(_), None) => 0..width,
            (Watched::Prefix(_), Some(shard)) if shard < width => shard..shard + 1,
            (Watched::Prefix(_), Some(shard)) => {
                return Err(WatchError::UnknownShard { shard, shards: width });
            }
        };
        // Each shard queues a notice before anybody can read the queue.
        let (queue, rx) = mpsc::channel(SUBSCRIPTION_BUFFER_FRAMES.max(shards.len()));
        let buffer = self.buffer.open(self.place.shared(), shards.end - shards.start);
        let is_whole = matches!(self.watched, Watched::Prefix(_)) && self.shard.is_none();
        let gate = Arc::new(Semaphore::new(OPENING_MAX));
        let mut opening = JoinSet::new();
        for shard in shards {
            let outlet =
                Outlet { queue: queue.clone(), buffer: buffer.clone(), shards: is_whole.then_some(width) };
            let cursor = Cursor::new(self.start);
            let reader = Reader::new(self.place.clone(), self.watched.clone(), shard, cursor, outlet);
            let gate = gate.clone();
            opening.spawn(async move {
                let _permit = gate.acquire().await;
                reader.open().await
            });
        }
        drop(queue);
        let mut opened = Vec::new();
        while let Some(joined) = opening.join_next().await {
            let lost = |error| WatchError::Open(Error::lost(error).into());
            opened.push(joined.map_err(lost)??);
        }
        let mut readers = JoinSet::new();
        for (reader, source) in opened {
            readers.spawn(reader.run(source));
        }
        Ok(Watch { rx, readers })
    }
}

/// What a reader hands to the application.
struct Parcel {
    item: WatchItem,
    /// Released when the application takes the item.
    _room: Option<Room>,
}

/// A stream of cache changes. If one shard fails permanently, the whole watch ends after that error; use
/// [`WatchError::ends_shard`] to tell whether an error is final. Dropping it cancels the watch.
///
/// ```no_run
/// # use felix_sdk_client as felix_sdk;
/// # async fn example(cache: felix_sdk::Cache) -> Result<(), Box<dyn std::error::Error>> {
/// use felix_sdk::WatchStart;
///
/// let mut changes = cache.watch_prefix("config/").from(WatchStart::Current).open().await?;
/// while let Some(change) = changes.next().await.transpose()? {
///     match change.value {
///         Some(value) => println!("{} is {value:?}", change.key),
///         None => println!("{} was deleted", change.key),
///     }
/// }
/// # Ok(()) }
/// ```
pub struct Watch {
    rx: mpsc::Receiver<Parcel>,
    /// Aborted when the watch is dropped.
    readers: JoinSet<()>,
}

debug_fields!(Watch { readers });

impl Watch {
    /// Returns the next change or error, or `None` after a final error. Cancel-safe.
    pub async fn next(&mut self) -> Option<Result<Change, WatchError>> {
        poll_fn(|cx| self.poll_result(cx)).await
    }

    /// Like [`Watch::next`], but also returns notices.
    pub async fn next_item(&mut self) -> Option<WatchItem> {
        poll_fn(|cx| self.poll_item(cx)).await
    }

    /// The number of shards that are being watched, which is 0 after a final error.
    pub fn live_shards(&self) -> usize {
        self.readers.len()
    }

    fn poll_item(&mut self, cx: &mut Context<'_>) -> Poll<Option<WatchItem>> {
        while let Poll::Ready(Some(_)) = self.readers.poll_join_next(cx) {}
        let item = ready!(self.rx.poll_recv(cx)).map(|parcel| parcel.item);
        if matches!(&item, Some(WatchItem::Error(error)) if error.ends_shard()) {
            (self.readers, self.rx) = (JoinSet::new(), mpsc::channel(1).1);
        }
        Poll::Ready(item)
    }

    fn poll_result(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<Change, WatchError>>> {
        loop {
            return Poll::Ready(match ready!(self.poll_item(cx)) {
                Some(WatchItem::Change(change)) => Some(Ok(change)),
                Some(WatchItem::Error(error)) => Some(Err(error)),
                Some(WatchItem::Notice(_)) => continue,
                None => None,
            });
        }
    }
}

impl futures_core::Stream for Watch {
    type Item = Result<Change, WatchError>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        self.poll_result(cx)
    }
}
