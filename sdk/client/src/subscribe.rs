//! Subscriptions to one or all shards of a stream. Scope: per subscription.
//! Owns: the queue between the shards' readers and the application, and the positions handed out.
//! Invariants: a shard's events arrive in order and at most once; a slow application pauses the readers, so nothing is
//! dropped here; a gap is reported before the events that follow it; when one shard fails, all of them end.
//! Not here: how a shard's reader recovers from losing its broker (`reader`, `cursor`).

mod batch;
mod cursor;
mod filter;
mod growth;
mod positions;
mod progress;
mod reader;
mod source;
mod switch;

use std::collections::BTreeMap;
use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use bytes::Bytes;
use felix_wire::client::{Entry, ShardKind, StartPosition};
use felix_wire::error_code::ErrorCode;
use felix_wire::id::Offset;
use tokio::sync::{Semaphore, mpsc};
use tokio::task::JoinSet;

use crate::client::Shared;
use crate::debug::debug_fields;
use crate::error::{CursorReason, Error, SubscribeError};
use crate::limits::{OPENING_MAX, SUBSCRIPTION_BUFFER_FRAMES};
use crate::log::Log;
use crate::name::StreamName;
use crate::read_buffer::{BufferOptions, SharedMemory};
use crate::record::Record;
use crate::request::{Place, RequestError};
use batch::{Batch, Current, Pending};
use cursor::Cursor;
pub use filter::Filter;
use growth::{Follower, Order};
pub use progress::{Item, Notice, ShardProgress};
use reader::{Outlet, Reader};
use source::Source;

/// Where a subscription starts.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub enum Start {
    /// Only records published from now on.
    #[default]
    Latest,
    /// The oldest available record.
    Earliest,
    /// This offset, in every subscribed shard.
    Offset(Offset),
    /// The saved positions of another subscription. Shards without a position start at the oldest available record.
    Positions(Positions),
}

/// Which shards to read.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Shards {
    /// All shards, merged, including those that are added later. Each key's records stay in order.
    #[default]
    All,
    /// A single shard.
    One(u32),
}

/// The next record of one shard.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Position {
    /// Its offset.
    pub next: Offset,
    /// For an in-memory stream, the broker run that the offset belongs to.
    pub boot: Option<u64>,
}

/// The position of each shard, where known.
///
/// `Display` and `FromStr` use the form `SHARD/OFFSET,...`, such as `0/12,1/7`, or `none`. A position in an in-memory
/// stream ends in `@BOOT`. The `serde` feature serializes the same string.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Positions(pub BTreeMap<u32, Position>);

/// One record.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Event {
    /// The shard it belongs to.
    pub shard: u32,
    /// Its offset. It is always set.
    pub offset: Option<Offset>,
    /// The payload, which shares memory with the other events of its frame.
    pub payload: Bytes,
    /// The number of unused offsets immediately before this record. They are not lost records.
    pub skipped: u64,
}

/// Records of a shard that this subscription will not deliver.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Gap {
    /// The shard.
    pub shard: u32,
    /// The first missing offset, when known.
    pub from: Option<Offset>,
    /// The offset after the last missing record, if known. Unless both ends are known, it is possible that nothing
    /// was missed.
    pub to: Option<Offset>,
}

/// A start that has to be looked up in each shard.
#[derive(Debug, Clone, Copy)]
enum Lookup {
    Since(SystemTime),
    Last(u64),
}

impl Lookup {
    async fn cursor(self, log: &Log, shard: u32) -> Result<Cursor, SubscribeError> {
        let found = match self {
            Lookup::Since(at) => log.older_than(shard, at).await.map(|older| Cursor::after(shard, older)),
            Lookup::Last(records) => log
                .offset_of_last(shard, records)
                .await
                .map(|offset| Cursor::new(shard, StartPosition::Offset(offset))),
        };
        found.map_err(|error| {
            SubscribeError::Open(match error {
                RequestError::Refused(refusal) => Error::Refused(refusal),
                RequestError::Unavailable(error) => error,
                other => Error::config(other.to_string()),
            })
        })
    }
}

/// Options for a subscription.
///
/// ```no_run
/// # use felix_sdk_client as felix_sdk;
/// # async fn example(client: felix_sdk::Client) -> Result<(), Box<dyn std::error::Error>> {
/// use felix_sdk::Shards;
///
/// let events = client.subscribe("orders").shards(Shards::One(0)).last(100).open().await?;
/// # Ok(()) }
/// ```
#[must_use = "a builder does nothing until `open`"]
pub struct SubscribeBuilder {
    shared: Arc<Shared>,
    stream: StreamName,
    start: Start,
    lookup: Option<Lookup>,
    incarnation: Option<u64>,
    shards: Shards,
    buffer: BufferOptions,
    filter: Option<Arc<Filter>>,
}

debug_fields!(SubscribeBuilder { stream, start, shards });

impl SubscribeBuilder {
    pub(crate) fn new(shared: Arc<Shared>, stream: StreamName) -> Self {
        Self {
            shared,
            stream,
            start: Start::default(),
            lookup: None,
            incarnation: None,
            shards: Shards::default(),
            buffer: BufferOptions::default(),
            filter: None,
        }
    }

    /// Where to begin; [`Start::Latest`] by default.
    pub fn from(mut self, start: Start) -> Self {
        (self.start, self.lookup) = (start, None);
        self
    }

    /// Begins each shard at its first record appended at or after a time. Needs a durable stream.
    ///
    /// ```no_run
    /// # use std::time::{Duration, SystemTime};
    /// # async fn example(client: felix_sdk_client::Client) -> Result<(), Box<dyn std::error::Error>> {
    /// let an_hour_ago = SystemTime::now() - Duration::from_secs(3_600);
    /// let events = client.subscribe("orders").since(an_hour_ago).open().await?;
    /// # Ok(()) }
    /// ```
    pub fn since(mut self, at: SystemTime) -> Self {
        self.lookup = Some(Lookup::Since(at));
        self
    }

    /// Begins each shard with its last `records` records, or with all of them if it has fewer.
    pub fn last(mut self, records: u64) -> Self {
        self.lookup = Some(Lookup::Last(records));
        self
    }

    /// Ties the start position to the [`Subscription::incarnation`] it was saved from. If the stream was recreated since,
    /// `open` fails with [`SubscribeError::StreamDeleted`], or with [`SubscribeError::Cursor`] if the offset is out of range.
    pub fn incarnation(mut self, incarnation: Option<u64>) -> Self {
        self.incarnation = incarnation;
        self
    }

    /// Which shards to read; all by default.
    pub fn shards(mut self, shards: Shards) -> Self {
        self.shards = shards;
        self
    }

    /// Delivers only the records that match. The broker applies the filter.
    pub fn filter(mut self, filter: Filter) -> Self {
        self.filter = (!filter.is_empty()).then(|| Arc::new(filter));
        self
    }

    /// Limits the memory for records that the application has not taken yet, including QUIC's receive windows.
    ///
    /// The subscription holds at most this much, or 48 KiB for each shard if that is more, plus two frames that are too
    /// large for the buffer. The default is at most 76 MiB, for up to 2,048 shards. A third of the limit can be in flight,
    /// so a small buffer slows down a distant reader.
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

    /// Starts the subscription. It succeeds only if every shard accepts it.
    ///
    /// # Errors
    /// [`SubscribeError::UnknownStream`], [`SubscribeError::UnknownShard`], [`SubscribeError::Cursor`] for an offset
    /// out of range, or the broker's error.
    pub async fn open(self) -> Result<Subscription, SubscribeError> {
        let filter = self.filter;
        filter.as_deref().map_or(Ok(()), Filter::check)?;
        let place = Place::new(self.shared, self.stream, ShardKind::Stream)?;
        let (leaders, log) = (place.leaders.clone(), Log::of(place));
        let route = leaders.route().await.map_err(|error| {
            if error.is_code(&ErrorCode::NotFound) {
                SubscribeError::unknown_stream(&leaders.name)
            } else {
                SubscribeError::Open(error)
            }
        })?;
        let width = route.shards.shards;
        let wanted = match self.shards {
            Shards::All => (0..width)
                .filter(|shard| filter.as_ref().is_none_or(|filter| filter.needs(*shard, &route)))
                .collect(),
            Shards::One(shard) if shard < width => vec![shard],
            Shards::One(shard) => return Err(SubscribeError::UnknownShard { shard, shards: width }),
        };
        let (queue, rx) = mpsc::channel(SUBSCRIPTION_BUFFER_FRAMES);
        let buffer = self.buffer.open(&leaders.shared, wanted.len() as u32);
        let shards = (self.shards == Shards::All).then_some(width);
        let first = route.growth.first().map_or(width, |growth| growth.from);
        let order = Order::new(if self.shards == Shards::All { first } else { width });
        let mut opening = JoinSet::new();
        // One shard opens first if this may be a replay, so that the others know whether to go to their cores.
        let may_replay =
            route.durable == Some(true) && (self.start != Start::Latest || self.lookup.is_some());
        let gate = Arc::new(Semaphore::new(if may_replay { 1 } else { OPENING_MAX }));
        for shard in wanted {
            let leaders = leaders.clone();
            let outlet = Outlet {
                queue: queue.clone(),
                buffer: buffer.clone(),
                order: order.clone(),
                shards,
                filter: filter.clone(),
            };
            let open = move |mut cursor: Cursor| {
                cursor.enter(self.incarnation);
                Reader::new(leaders.clone(), shard, cursor, outlet.clone()).open()
            };
            let (gate, log, cursor) = (gate.clone(), log.clone(), cursor_for(shard, &self.start));
            opening.spawn(async move {
                let _permit = gate.acquire().await;
                let Some(lookup) = self.lookup else { return open(cursor).await };
                match open(lookup.cursor(&log, shard).await?).await {
                    // The offset was removed after the lookup, so everything that is left is wanted.
                    Err(SubscribeError::Cursor { reason: CursorReason::TooOld, .. }) => {
                        open(Cursor::new(shard, StartPosition::Earliest)).await
                    }
                    opened => opened,
                }
            });
        }
        let open_gate = || gate.add_permits(if may_replay { OPENING_MAX - 1 } else { 0 });
        let mut subscription = Subscription::start(rx, opening, open_gate).await?;
        if self.shards == Shards::All {
            let (queue, incarnation) = (queue.downgrade(), subscription.incarnation);
            let follower = Follower { leaders, log, order, queue, buffer, incarnation, filter };
            subscription.follower.spawn(follower.run(width, subscription.progress.keys().copied().collect()));
        }
        Ok(subscription)
    }
}

fn cursor_for(shard: u32, start: &Start) -> Cursor {
    match start {
        Start::Latest => Cursor::new(shard, StartPosition::Latest),
        Start::Earliest => Cursor::new(shard, StartPosition::Earliest),
        Start::Offset(offset) => Cursor::new(shard, StartPosition::Offset(*offset)),
        Start::Positions(positions) => match positions.0.get(&shard) {
            Some(position) => Cursor::at(shard, *position),
            None => Cursor::new(shard, StartPosition::Earliest),
        },
    }
}

/// What a reader hands to the application.
struct Parcel {
    shard: u32,
    content: Content,
}

enum Content {
    Batch(Batch),
    Notice(Notice),
    Error(SubscribeError),
    /// The reader of a shard that the stream has gained.
    Added(Box<Reader>),
}

/// A stream of events. If one shard fails permanently, the whole subscription ends after that error; use
/// [`SubscribeError::ends_shard`] to tell whether an error is final. Dropping it unsubscribes.
///
/// ```no_run
/// # async fn example(client: felix_sdk_client::Client) -> Result<(), Box<dyn std::error::Error>> {
/// let mut events = client.subscribe("orders").open().await?;
/// while let Some(next) = events.next().await {
///     match next {
///         Ok(event) => println!("{:?}", event.payload),
///         Err(error) if error.ends_shard() => return Err(error.into()),
///         Err(gap) => eprintln!("{gap}"),
///     }
/// }
/// # Ok(()) }
/// ```
pub struct Subscription {
    rx: mpsc::Receiver<Parcel>,
    /// Aborted when the subscription is dropped.
    readers: JoinSet<()>,
    follower: JoinSet<()>,
    current: Option<Current>,
    /// The entry of the event that was returned last, if it has metadata.
    entry: Option<Bytes>,
    /// The append time of that event, or 0.
    appended_ms: u64,
    progress: BTreeMap<u32, ShardProgress>,
    removed: Vec<Gap>,
    incarnation: Option<u64>,
}

// The memory budget is a trait object, which hides these. A panic leaves it consistent, because it only holds counts.
impl std::panic::UnwindSafe for Subscription {}
impl std::panic::RefUnwindSafe for Subscription {}

debug_fields!(Subscription { progress });

impl Subscription {
    /// Waits for every shard to accept, then starts their readers. Calls `after_first` once one has accepted.
    async fn start(
        rx: mpsc::Receiver<Parcel>,
        mut opening: JoinSet<Result<(Reader, Source), SubscribeError>>,
        after_first: impl Fn(),
    ) -> Result<Self, SubscribeError> {
        let mut progress = BTreeMap::new();
        let mut opened = Vec::new();
        while let Some(joined) = opening.join_next().await {
            let (reader, source) = joined.map_err(Error::lost)??;
            if opened.is_empty() {
                after_first();
            }
            let Source { start, live, .. } = source;
            progress
                .insert(reader.shard(), ShardProgress::new(reader.shard(), start, live, reader.position()));
            opened.push((reader, source));
        }
        let incarnation = opened.iter().find_map(|(_, source)| source.incarnation);
        let mut removed = Vec::from_iter(opened.iter().filter_map(|(reader, _)| reader.removed()));
        removed.sort_by_key(|gap| gap.shard);
        let mut readers = JoinSet::new();
        for (reader, source) in opened {
            readers.spawn(reader.run(Some(source)));
        }
        Ok(Self {
            rx,
            readers,
            follower: JoinSet::new(),
            current: None,
            entry: None,
            appended_ms: 0,
            progress,
            removed,
            incarnation,
        })
    }

    /// Returns the next event or error, or `None` after a final error. Cancel-safe.
    pub async fn next(&mut self) -> Option<Result<Event, SubscribeError>> {
        poll_fn(|cx| self.poll_result(cx)).await
    }

    /// Like [`Subscription::next`], but also returns notices, such as a lost connection. [`Subscription::record_of`]
    /// returns an event's key and headers.
    ///
    /// ```no_run
    /// # use felix_sdk_client as felix_sdk;
    /// # async fn example(mut events: felix_sdk::Subscription) -> Result<(), Box<dyn std::error::Error>> {
    /// use felix_sdk::Item;
    ///
    /// while let Some(item) = events.next_item().await {
    ///     match item {
    ///         Item::Event(event) => println!("{:?}", event.payload),
    ///         Item::Notice(notice) => eprintln!("{notice:?}"),
    ///         Item::Error(error) => return Err(error.into()),
    ///     }
    /// }
    /// # Ok(()) }
    /// ```
    pub async fn next_item(&mut self) -> Option<Item> {
        poll_fn(|cx| self.poll_item(cx)).await
    }

    /// Like [`Subscription::next`], but also returns the event's key, headers and other metadata.
    ///
    /// ```no_run
    /// # async fn example(mut events: felix_sdk_client::Subscription) -> Result<(), Box<dyn std::error::Error>> {
    /// while let Some(next) = events.next_record().await {
    ///     let (event, record) = next?;
    ///     println!("{:?} has the key {:?}", event.offset, record.key);
    /// }
    /// # Ok(()) }
    /// ```
    pub async fn next_record(&mut self) -> Option<Result<(Event, Record), SubscribeError>> {
        poll_fn(|cx| self.poll_record(cx)).await
    }

    /// Turns the subscription into a `Stream` of the items of [`Subscription::next_record`].
    pub fn records(self) -> SubscriptionRecords {
        SubscriptionRecords(self)
    }

    /// When the broker appended the event that was returned last, in whole milliseconds.
    ///
    /// ```no_run
    /// # async fn example(mut events: felix_sdk_client::Subscription) -> Result<(), Box<dyn std::error::Error>> {
    /// while let Some(event) = events.next().await {
    ///     println!("{:?} was appended at {:?}", event?.offset, events.appended_at());
    /// }
    /// # Ok(()) }
    /// ```
    pub fn appended_at(&self) -> Option<SystemTime> {
        UNIX_EPOCH.checked_add(Duration::from_millis(self.appended_ms)).filter(|_| self.appended_ms > 0)
    }

    /// The key, headers and other metadata of `event`, which must be the one that was returned last. Use it with
    /// [`Subscription::next_item`], as a filtered reader does to save its positions while nothing matches.
    ///
    /// ```no_run
    /// # use felix_sdk_client as felix_sdk;
    /// # async fn example(mut events: felix_sdk::Subscription) -> Result<(), Box<dyn std::error::Error>> {
    /// use felix_sdk::Item;
    ///
    /// while let Some(item) = events.next_item().await {
    ///     match item {
    ///         Item::Event(event) => println!("{:?}", events.record_of(&event).key),
    ///         Item::Notice(_) => {}
    ///         Item::Error(error) => return Err(error.into()),
    ///     }
    ///     std::fs::write("positions", events.positions().to_string())?;
    /// }
    /// # Ok(()) }
    /// ```
    pub fn record_of(&self, event: &Event) -> Record {
        Record::received(&event.payload, self.entry.as_ref())
    }

    /// Like [`Subscription::record_of`], without copying anything.
    #[doc(hidden)]
    pub fn entry_of<'a>(&'a self, event: &'a Event) -> Entry<'a> {
        Entry::stored(self.entry.as_ref().unwrap_or(&event.payload), self.entry.is_some())
    }

    /// The positions to resume from after the events returned so far.
    ///
    /// ```no_run
    /// # use felix_sdk_client as felix_sdk;
    /// # async fn example(client: felix_sdk::Client, events: felix_sdk::Subscription)
    /// # -> Result<(), Box<dyn std::error::Error>> {
    /// use felix_sdk::Start;
    ///
    /// let (saved, incarnation) = (events.positions().to_string(), events.incarnation());
    /// // After a restart:
    /// let start = Start::Positions(saved.parse()?);
    /// let events = client.subscribe("orders").from(start).incarnation(incarnation).open().await?;
    /// # Ok(()) }
    /// ```
    pub fn positions(&self) -> Positions {
        let known = self.progress.iter().filter_map(|(shard, progress)| Some((*shard, progress.next?)));
        Positions(known.collect())
    }

    /// Distinguishes a durable stream from earlier and later streams of the same name. Save it with
    /// [`Subscription::positions`] and pass it to [`SubscribeBuilder::incarnation`]. `None` for
    /// in-memory streams, whose positions carry [`Position::boot`] instead.
    pub fn incarnation(&self) -> Option<u64> {
        self.incarnation
    }

    /// The records that retention, a trim or a memory limit had removed when a replay from [`Start::Earliest`] opened, in
    /// shard order. With [`SubscribeBuilder::since`], it lists the shards whose oldest record is newer than that time, and
    /// `from` is `None`.
    pub fn removed(&self) -> &[Gap] {
        &self.removed
    }

    /// Each shard's progress as of the items returned so far, in shard order.
    pub fn progress(&self) -> impl Iterator<Item = &ShardProgress> {
        self.progress.values()
    }

    /// The progress of one shard, if it is subscribed.
    pub fn shard_progress(&self, shard: u32) -> Option<&ShardProgress> {
        self.progress.get(&shard)
    }

    /// The number of shards that are being read, which is 0 after a final error.
    pub fn live_shards(&self) -> usize {
        self.readers.len()
    }

    /// Whether an item is waiting for the application.
    #[doc(hidden)]
    pub fn has_waiting_item(&self) -> bool {
        self.current.is_some() || !self.rx.is_empty()
    }

    fn poll_record(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<(Event, Record), SubscribeError>>> {
        self.poll_result(cx).map_ok(|event| {
            let record = self.record_of(&event);
            (event, record)
        })
    }

    fn poll_result(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<Event, SubscribeError>>> {
        loop {
            return Poll::Ready(match ready!(self.poll_item(cx)) {
                Some(Item::Event(event)) => Some(Ok(event)),
                Some(Item::Error(error)) => Some(Err(error)),
                Some(Item::Notice(_)) => continue,
                None => None,
            });
        }
    }

    fn poll_item(&mut self, cx: &mut Context<'_>) -> Poll<Option<Item>> {
        loop {
            if let Some(event) = self.next_of_current() {
                return Poll::Ready(Some(Item::Event(event)));
            }
            while let Poll::Ready(Some(_)) = self.readers.poll_join_next(cx) {}
            let Some(parcel) = ready!(self.rx.poll_recv(cx)) else { return Poll::Ready(None) };
            let progress = self.progress.get_mut(&parcel.shard);
            match parcel.content {
                Content::Batch(batch) => {
                    // The broker has left out what the filter does not match, or what the token may not read.
                    if self.current.insert(Current::new(parcel.shard, batch)).events.as_slice().is_empty() {
                        self.next_of_current();
                        return Poll::Ready(Some(Item::Notice(Notice::Passed { shard: parcel.shard })));
                    }
                }
                Content::Added(reader) => {
                    // The shard had no records when the subscription started.
                    let (shard, start) = (parcel.shard, Some(Offset(0)));
                    self.progress.insert(shard, ShardProgress::new(shard, start, start, None));
                    self.readers.spawn(reader.run(None));
                    return Poll::Ready(Some(Item::Notice(Notice::Added { shard })));
                }
                Content::Notice(notice) => {
                    progress.into_iter().for_each(|progress| progress.note(&notice));
                    return Poll::Ready(Some(Item::Notice(notice)));
                }
                Content::Error(error) => {
                    progress.into_iter().for_each(|progress| progress.failed(&error));
                    if error.ends_shard() {
                        (self.readers, self.follower, self.rx) =
                            (JoinSet::new(), JoinSet::new(), mpsc::channel(1).1);
                    }
                    return Poll::Ready(Some(Item::Error(error)));
                }
            }
        }
    }

    /// The next event of the current batch. When the batch is exhausted, the shard's position is the batch's end.
    fn next_of_current(&mut self) -> Option<Event> {
        let current = self.current.as_mut()?;
        let (shard, annotated, after) = (current.shard, current.annotated, current.after);
        let event = current.events.next();
        let is_last = current.events.as_slice().is_empty();
        if let Some(progress) = self.progress.get_mut(&shard) {
            let offset = event.as_ref().map(|event| event.offset).filter(|_| !is_last);
            let boot = after.and_then(|after| after.boot);
            let next = offset.map(|offset| Position { next: Offset(offset.get().saturating_add(1)), boot });
            progress.next = next.or(after).or(progress.next);
            progress.skipped += event.as_ref().map_or(0, |event| event.skipped);
        }
        if is_last {
            self.current = None;
        }
        let Pending { offset, record, skipped, appended_ms } = event?;
        let (payload, entry) = Entry::split(record, annotated);
        (self.entry, self.appended_ms) = (entry, appended_ms);
        Some(Event { shard, offset: Some(offset), payload, skipped })
    }
}

impl futures_core::Stream for Subscription {
    type Item = Result<Event, SubscribeError>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        self.poll_result(cx)
    }
}

/// A stream of events with their keys, headers and other metadata. See [`Subscription::records`].
#[derive(Debug)]
#[must_use = "dropping it unsubscribes"]
pub struct SubscriptionRecords(Subscription);

impl SubscriptionRecords {
    /// The subscription, for its positions, its progress and the append time of the latest record.
    pub fn subscription(&self) -> &Subscription {
        &self.0
    }
}

impl futures_core::Stream for SubscriptionRecords {
    type Item = Result<(Event, Record), SubscribeError>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        self.0.poll_record(cx)
    }
}
