//! Copies one shard. Scope: one task per shard of an active pair.
//! Invariants: it claims the destination shard first, and only then checks for a promotion and reads the checkpoint. The
//! broker accepts a write only directly after that claim or the previous write, so neither check can be out of date.

use std::io::Write;
use std::num::NonZeroU64;
use std::sync::Arc;
use std::time::Duration;

use felix_sdk_client::internal::{Backoff, jitter_seed};
use felix_sdk_client::limits::STREAM_WINDOW_BYTES;
use felix_sdk_client::{
    ConditionError, Item, Log, Notice, RequestError, ShardStats, Shards, Start, Subscription,
};
use felix_wire::client::directive::DELIVER_AT_HEADER;
use felix_wire::client::{Entry, Headers, Records, RecordsBuilder};
use felix_wire::compression::{Codec, RUN_BYTES_MIN};
use felix_wire::error_code::ErrorCode;
use felix_wire::id::Offset;
use futures::stream::FuturesOrdered;
use futures::{FutureExt, StreamExt};
use tokio::sync::{Semaphore, SemaphorePermit, mpsc};
use tokio::task::unconstrained;
use tokio::time::{Instant, timeout, timeout_at};

use super::audit::{Event, Intent, Receipt, Trail, sha256};
use super::checkpoint::{Checkpoint, ORIGIN_HEADER, cycle, offset_in};
use super::due::{due_ms, is_timing};
use super::link::Link;
use super::monitor::Live;
use super::side::{DESTINATION, SOURCE};
use super::state::Store;
use super::{Failure, Kind, LOOKUPS_AT_ONCE, Outcome, STEP_TIMEOUT, step, stopped};

const BATCH_BYTES: usize = 1 << 20;
/// The smallest buffer that gives a shard the full receive window, which a distant source needs.
const READ_BUFFER_BYTES: u32 = 3 * STREAM_WINDOW_BYTES;
/// The least time between two batches of a shard that are not full. It limits the growth of the audit stream.
const BATCH_INTERVAL: Duration = Duration::from_millis(20);
/// Per shard, the batches that wait for their intents, and those in flight.
const QUEUED_MAX: usize = 8;
const IN_FLIGHT_MAX: usize = 16;
/// The bytes of those batches in the whole agent.
const MEMORY_BYTES: usize = 48 << 20;
/// The shards that may read a backlog at once. Each fills its subscription's receive window.
const BACKLOG_READERS: usize = 8;
/// How long a shard reads its backlog while others wait.
const TIME_SLICE: Duration = Duration::from_secs(2);
/// The least time between two audit results of a shard.
const TICK: Duration = Duration::from_secs(1);
/// How often a shard looks again whether its source is compressed.
const CODEC_INTERVAL: Duration = Duration::from_secs(10);

/// The limits that all shards of an agent share.
pub struct Budget {
    memory: Semaphore,
    backlog_readers: Semaphore,
    lookups: Semaphore,
}

#[derive(Clone)]
pub struct Copier {
    pub link: Arc<Link>,
    pub store: Store,
    pub trail: Trail,
    pub live: Live,
    pub budget: Arc<Budget>,
    /// The destination, on the connections for records.
    pub bulk: Log,
    pub shard: u32,
}

struct Transfer<'a> {
    records: Records,
    /// For a destination that names no codec.
    codec: Option<Codec>,
    from: Checkpoint,
    end: Checkpoint,
    _memory: SemaphorePermit<'a>,
}

struct Announced<'a> {
    transfer: Transfer<'a>,
    intent: Receipt,
}

/// A subscription whose records are being batched.
struct Reader {
    subscription: Subscription,
    /// An item that did not fit the last batch.
    held: Option<Item>,
    /// When a batch may leave without being full.
    due: Instant,
    capacity: usize,
}

struct Batch {
    records: Records,
    source_end: u64,
}

impl Default for Budget {
    fn default() -> Budget {
        let [memory, backlog_readers, lookups] =
            [MEMORY_BYTES, BACKLOG_READERS, LOOKUPS_AT_ONCE].map(Semaphore::new);
        Budget { memory, backlog_readers, lookups }
    }
}

/// A random id that JSON parsers read exactly.
pub fn new_writer() -> NonZeroU64 {
    NonZeroU64::MIN.saturating_add(rand::random::<u64>() >> 12)
}

impl Copier {
    /// Copies until the pair must stop, and returns the reason.
    pub async fn run(self) -> Failure {
        let mut backoff = Backoff::default();
        loop {
            let before = self.live.checkpoint(self.shard);
            let (Ok(failure) | Err(failure)) = self.copy().await;
            if failure.kind == Kind::Conflict {
                return failure;
            }
            if self.live.checkpoint(self.shard) != before {
                backoff.reset();
            }
            self.live.set_fault(self.shard, Some(failure.message));
            tokio::time::sleep(backoff.next_delay(jitter_seed())).await;
        }
    }

    /// Copies under one claim. If reading fails, it finishes the writes and returns that failure as `Ok`.
    async fn copy(&self) -> Outcome<Failure> {
        let (shard, writer, lookup) = (self.shard, new_writer(), self.budget.lookups.acquire().await);
        let next = step(DESTINATION, self.link.destination.log.claim(shard, writer)).await?;
        let state = self.store.load().await?.unwrap_or_default();
        if state.promotion.is_some() || state.agent.as_ref() != Some(&self.trail.agent) {
            return Err(Failure::other("the pair was promoted, or another agent has taken it over"));
        }
        let at = Checkpoint::find(&self.link, shard, self.live.checkpoint(shard)).await?;
        drop(lookup);
        self.live.lock().state.set_checkpoint(shard, at);
        self.trail.queue(&self.link, Event::Checkpoint { shard, at }).await.written().await?;
        let (queue, announced) = mpsc::channel(QUEUED_MAX);
        let read = async move {
            let mut from = Checkpoint { destination: next.0, ..at };
            loop {
                if let Err(failure) = self.read(writer, &mut from, &queue).await {
                    return Ok(failure);
                }
            }
        };
        Ok(tokio::try_join!(read, self.write(writer, at, announced))?.0)
    }

    /// Reads and announces batches. If the shard is behind and it is not its turn, this returns to free the subscription.
    async fn read<'a>(
        &'a self,
        writer: NonZeroU64,
        from: &mut Checkpoint,
        queue: &mpsc::Sender<Announced<'a>>,
    ) -> Outcome {
        let (Copier { link, budget, .. }, shard) = (self, self.shard);
        let stats = link.source.stats(shard, from.source).await?;
        let (backlog_end, mut codec) = (stats.tail.0, codec_like(&stats));
        // A new shard does not show yet what its publishers do.
        let mut codec_due =
            Instant::now() + if stats.bytes < BATCH_BYTES as u64 { Duration::ZERO } else { CODEC_INTERVAL };
        let mut permit =
            if from.source < backlog_end { budget.backlog_readers.acquire().await.ok() } else { None };
        let (mut reader, mut slice_began) = (self.subscribe(from.source).await?, Instant::now());
        let mut may_continue = |is_behind: bool| {
            if !is_behind || permit.is_none() {
                (permit, slice_began) =
                    (is_behind.then(|| budget.backlog_readers.try_acquire().ok()).flatten(), Instant::now());
            }
            !is_behind
                || permit.is_some()
                    && (slice_began.elapsed() < TIME_SLICE || budget.backlog_readers.available_permits() > 0)
        };
        loop {
            while reader.held.is_none() {
                match timeout(TIME_SLICE, reader.subscription.next_item()).await {
                    Ok(item) => {
                        reader.held = Some(item.ok_or_else(|| Failure::other("the subscription has ended"))?)
                    }
                    Err(_) => _ = may_continue(false),
                }
            }
            let Some(Batch { records, source_end }) = reader.batch(link, shard).await? else { continue };
            let bytes = records.encoded_len();
            if bytes >= RUN_BYTES_MIN && Instant::now() >= codec_due {
                codec = codec_like(&link.source.stats(shard, source_end).await?);
                codec_due = Instant::now() + CODEC_INTERVAL;
            }
            let mut room = std::pin::pin!(async {
                (queue.reserve().await, budget.memory.acquire_many(bytes as u32).await)
            });
            let (place, memory) = loop {
                match timeout(BATCH_INTERVAL, &mut room).await {
                    Ok((Ok(place), Ok(memory))) => break (place, memory),
                    Err(_) if may_continue(true) => {}
                    _ => return Ok(()),
                }
            };
            let end =
                Checkpoint { source: source_end, destination: from.destination + u64::from(records.count()) };
            let (from, sha256, principals) =
                (std::mem::replace(from, end), sha256(records.bytes()), link.principals());
            let intent = Intent {
                shard,
                writer: writer.get(),
                from,
                end,
                records: records.count(),
                bytes,
                sha256,
                principals,
            };
            let intent = self.trail.queue(link, Event::Intent(intent)).await;
            place.send(Announced {
                transfer: Transfer { records, codec, from, end, _memory: memory },
                intent,
            });
            if !may_continue(reader.held.is_some() || source_end < backlog_end) {
                return Ok(());
            }
        }
    }

    async fn subscribe(&self, from: u64) -> Outcome<Reader> {
        let Link { pair, source, .. } = &*self.link;
        let options = source.cluster.bulk.subscribe(&pair.source).shards(Shards::One(self.shard));
        let options = options.from(Start::Offset(Offset(from))).incarnation(Some(source.stream.incarnation));
        let subscription = step(SOURCE, options.buffer_bytes(READ_BUFFER_BYTES).open()).await?;
        Ok(Reader { subscription, held: None, due: Instant::now(), capacity: 0 })
    }

    /// Sends each batch once its intent is stored, without waiting for the previous ack.
    ///
    /// Every write must go through `in_flight`. A write that is not polled can hold a lock of the client that others need.
    async fn write<'a>(
        &self,
        writer: NonZeroU64,
        mut acked: Checkpoint,
        mut announced: mpsc::Receiver<Announced<'a>>,
    ) -> Outcome {
        let shard = self.shard;
        let cleared = futures::stream::poll_fn(|cx| announced.poll_recv(cx)).then(Announced::cleared);
        let (mut cleared, mut in_flight) = (std::pin::pin!(cleared.fuse()), FuturesOrdered::new());
        let (mut reported, mut tick, mut progressed, mut drains) =
            (acked, Instant::now() + TICK, Instant::now(), false);
        let start = |transfer: Transfer<'a>, is_first: bool| {
            let expected = Offset(transfer.from.destination);
            let sent =
                self.bulk.append_with(transfer.codec, shard, writer, transfer.records.clone(), expected);
            // A forced yield could reorder the requests.
            unconstrained(sent).map(move |sent| (sent, transfer, is_first))
        };
        while !cleared.is_done() || !in_flight.is_empty() {
            if in_flight.is_empty() {
                (drains, progressed) = (false, Instant::now());
            }
            tokio::select! {
                biased;
                Some((sent, transfer, is_first)) = in_flight.next() => {
                    let Transfer { records, from, end, .. } = &transfer;
                    // It overtook the previous write on another QUIC stream, and so will have those after it.
                    let overtook = matches!(sent, Err(ConditionError::OffsetMismatch { tail }) if tail.0 < from.destination);
                    if overtook && is_first {
                        drains = true;
                        in_flight.push_front(start(transfer, false));
                        continue;
                    }
                    sent.map_err(|error| self.explain(error, &transfer))?;
                    (acked, progressed) = (*end, Instant::now());
                    self.live.copied(shard, acked, records);
                }
                next = cleared.next(), if !cleared.is_done() && !drains && in_flight.len() < IN_FLIGHT_MAX => {
                    let Some(transfer) = next.transpose()? else { continue };
                    in_flight.push_back(start(transfer, true));
                }
                () = tokio::time::sleep_until(tick) => {
                    tick = Instant::now() + TICK;
                    if std::mem::replace(&mut reported, acked) != acked {
                        self.trail.queue(&self.link, Event::Result { shard, writer: writer.get(), end: acked }).await;
                    } else if in_flight.is_empty() {
                        self.live.set_fault(shard, None);
                    } else if progressed.elapsed() > STEP_TIMEOUT {
                        self.live.set_fault(shard, Some("the destination does not acknowledge writes".to_owned()));
                    }
                }
            }
        }
        Ok(())
    }

    fn explain(&self, error: ConditionError, transfer: &Transfer<'_>) -> Failure {
        let ConditionError::Request(error) = error else {
            return Failure::other("the destination has a new leader or another writer");
        };
        let is_final = matches!(error, RequestError::TooLarge { .. })
            || matches!(error.code(), Some(ErrorCode::InvalidRequest | ErrorCode::LimitExceeded));
        if !is_final {
            return Failure::from(error).while_doing(DESTINATION);
        }
        let (shard, from, last) = (self.shard, transfer.from.source, transfer.end.source - 1);
        stopped(format!(
            "the destination does not accept the records {shard}/{from} to {shard}/{last}: {error}"
        ))
    }
}

/// The codec that keeps a copy about as small as this source, if the source's publishers compress by themselves.
fn codec_like(source: &ShardStats) -> Option<Codec> {
    source.uncompressed_bytes.filter(|plain| source.bytes < plain - plain / 8).map(|_| Codec::Zstd)
}

impl<'a> Announced<'a> {
    async fn cleared(self) -> Outcome<Transfer<'a>> {
        self.intent.written().await.map(|()| self.transfer)
    }
}

impl Reader {
    /// Collects records, and gives each its origin. A failure is held back until the records before it have left.
    async fn batch(&mut self, link: &Link, shard: u32) -> Outcome<Option<Batch>> {
        let (mut run, mut source_end) = (RecordsBuilder::with_capacity(self.capacity), 0);
        let (mut headers, mut origin) = (Vec::new(), format!("{}/", link.source.id).into_bytes());
        while let Some(item) = self.next().await {
            let failure = match &item {
                Item::Event(event) => {
                    let (entry, offset) =
                        (self.subscription.entry_of(event), event.offset.unwrap_or_default().0);
                    let due_ms = due_ms(&entry, self.subscription.appended_at());
                    let mut has_returned = false;
                    headers.clear();
                    for (name, value) in
                        entry.headers.iter().filter(|(name, _)| due_ms.is_none() || !is_timing(name))
                    {
                        has_returned |= name == ORIGIN_HEADER
                            && offset_in(value.unwrap_or_default(), &link.destination.id).is_some();
                        Headers::push(&mut headers, name, value);
                    }
                    if let Some(due_ms) = due_ms {
                        Headers::push(
                            &mut headers,
                            DELIVER_AT_HEADER.as_bytes(),
                            Some(due_ms.to_string().as_bytes()),
                        );
                    }
                    origin.truncate(link.source.id.len() + 1);
                    write!(origin, "{offset}").expect("a vector grows");
                    Headers::push(&mut headers, ORIGIN_HEADER, Some(&origin));
                    let entry = Entry {
                        headers: Headers::decode(&headers).expect("a valid list"),
                        publisher: None,
                        ..entry
                    };
                    if !has_returned
                        && (run.count() == 0 || run.encoded_len() + entry.encoded_len() + 4 <= BATCH_BYTES)
                    {
                        run.push_entry(&entry);
                        source_end = offset + 1;
                        continue;
                    }
                    has_returned.then(|| cycle(shard, offset))
                }
                // The shard may come back with fewer records, so the checkpoint must be checked again.
                Item::Notice(Notice::Away { error, .. }) => {
                    Some(Failure::from(error.clone()).while_doing(SOURCE))
                }
                Item::Notice(_) => continue,
                Item::Error(error) => Some(Failure::from(error.clone()).while_doing(SOURCE)),
            };
            if let Some(failure) = failure.filter(|_| run.count() == 0) {
                return Err(failure);
            }
            self.held = Some(item);
            break;
        }
        self.due = Instant::now() + BATCH_INTERVAL;
        self.capacity = if self.held.is_some() { BATCH_BYTES } else { 0 };
        Ok((run.count() > 0).then(|| Batch { records: run.finish_annotated(), source_end }))
    }

    /// The next item, unless the batch is due first.
    async fn next(&mut self) -> Option<Item> {
        match self.held.take().or_else(|| self.subscription.next_item().now_or_never()?) {
            None => timeout_at(self.due, self.subscription.next_item()).await.ok()?,
            ready => ready,
        }
    }
}
