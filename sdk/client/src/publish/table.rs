//! Routes records to queues, and replaces the queues when the stream's shards change. Scope: per publisher.
//! Owns: the current route and the change from one route to the next.
//! Invariants: records of one key keep their order across a change: the new queues send nothing before every old
//! queue has ended its flights and handed over what it still had.
//! Not here: handing items over (`inbox`), what a queue does with them (`driver`).

use std::collections::VecDeque;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, PoisonError, RwLock, Weak};

use felix_wire::client::{AckMode as WireAck, ShardKind};
use felix_wire::id::ProducerId;
use felix_wire::routing::shard_for;
use tokio::time::Instant;

use crate::backoff::jitter_seed;
use crate::client::Shared;
use crate::connection::{Granted, Link};
use crate::debug::debug_fields;
use crate::error::{Error, PublishError};
use crate::leaders::Leaders;
use crate::name::StreamName;
use crate::publish::backlog::Backlog;
use crate::publish::driver::{Driver, Paths};
use crate::publish::encode::Encoder;
use crate::publish::inbox::{Inbox, Look, Mode, Pushed};
use crate::publish::item::Item;
use crate::publish::spread::Spreader;
use crate::publish::unreported::Unreported;
use crate::publish::{AckMode, Options, Unkeyed};
use crate::topology::{Route, StreamShards, fetch_producer, unknown_name};

/// What a publisher's handles and queues share.
pub(crate) struct Core {
    shared: Arc<Shared>,
    name: StreamName,
    pub(crate) leaders: Arc<Leaders>,
    options: Options,
    table: RwLock<Arc<Table>>,
    looking: tokio::sync::Mutex<()>,
    closed: AtomicBool,
    lost_frames: AtomicU64,
    pub(crate) unreported: Arc<Unreported>,
    /// The producer that new queues begin with.
    producer: tokio::sync::Mutex<Option<ProducerId>>,
    idempotent: AtomicBool,
    /// The number of callers waiting for accepted sends to settle.
    hurrying: AtomicUsize,
    /// A non-blocking send found the byte budget used up.
    full: AtomicBool,
    spreader: Mutex<Spreader>,
    backlogs: Mutex<Vec<LinkBacklog>>,
}

struct LinkBacklog {
    link: Weak<Link>,
    backlog: Arc<Backlog>,
}

debug_fields!(Core { name });

/// Disables lingering until dropped.
pub struct Hurry(Arc<Core>);

crate::debug::debug_fields!(Hurry {});

impl Drop for Hurry {
    fn drop(&mut self) {
        self.0.hurrying.fetch_sub(1, Ordering::AcqRel);
    }
}

/// One route and its queues.
struct Table {
    version: u64,
    shards: StreamShards,
    durable: Mutex<Option<bool>>,
    queues: Vec<Arc<Inbox>>,
    paths: Arc<Paths>,
}

impl Core {
    /// Looks up the stream, retrying for a while if it is unknown.
    pub(crate) async fn open(
        shared: Arc<Shared>,
        name: StreamName,
        options: Options,
    ) -> Result<Arc<Self>, PublishError> {
        let leaders = Leaders::new(shared.clone(), name.clone(), ShardKind::Stream);
        let route = leaders.route().await?;
        if let Unkeyed::Shard(shard) = options.unkeyed
            && shard >= route.shards.shards
        {
            return Err(no_shard(shard, route.shards.shards));
        }
        let table = RwLock::new(Arc::new(Table::new(0, &route, Mode::Open)));
        let unreported = shared.work.unreported.child(shared.identity.stats.add_publisher(options.acked()));
        Ok(Arc::new(Self {
            shared,
            name,
            leaders,
            options,
            table,
            looking: tokio::sync::Mutex::default(),
            closed: AtomicBool::new(false),
            lost_frames: AtomicU64::new(0),
            unreported,
            producer: tokio::sync::Mutex::default(),
            idempotent: AtomicBool::new(false),
            hurrying: AtomicUsize::new(0),
            full: AtomicBool::new(false),
            backlogs: Mutex::default(),
            spreader: Mutex::new(Spreader::new(jitter_seed() as u32, Instant::now())),
        }))
    }

    pub(crate) fn options(&self) -> &Options {
        &self.options
    }

    pub(crate) fn shared(&self) -> &Arc<Shared> {
        &self.shared
    }

    pub(crate) fn name(&self) -> &StreamName {
        &self.name
    }

    pub(crate) fn tenant(&self) -> &str {
        &self.shared.identity.tenant
    }

    /// Bytes of the names in every frame, and of a key that selects the shard of unkeyed records.
    pub(crate) fn names_len(&self) -> usize {
        let stand_in = if self.options.unkeyed == Unkeyed::Shard(0) { 0 } else { size_of::<u32>() };
        stand_in + self.tenant().len() + self.name.namespace().len() + self.name.stream().len()
    }

    pub(crate) fn shard_count(&self) -> u32 {
        self.table().shards.shards
    }

    /// An encoder for a stream that was `granted` this. Frames without a key get `stand_in`.
    pub(crate) fn encoder(
        &self,
        shards: StreamShards,
        stand_in: Option<[u8; 4]>,
        granted: &Granted,
    ) -> Encoder {
        let ack = match self.options.ack {
            AckMode::None => None,
            AckMode::PerMessage => Some(WireAck::PerMessage),
            AckMode::PerBatch => Some(WireAck::PerBatch),
        };
        Encoder::new(
            self.shared.identity.tenant.clone(),
            self.name.clone(),
            ack,
            shards,
            stand_in,
            granted.features,
        )
    }

    /// The backlog of the core that `link` leads to.
    pub(crate) fn backlog(&self, link: &Arc<Link>) -> Arc<Backlog> {
        let mut backlogs = self.backlogs.lock().unwrap_or_else(PoisonError::into_inner);
        let link = Arc::downgrade(link);
        if let Some(known) = backlogs.iter().find(|known| known.link.ptr_eq(&link)) {
            return known.backlog.clone();
        }
        backlogs.retain(|known| known.link.strong_count() > 0);
        let backlog = Arc::<Backlog>::default();
        backlogs.push(LinkBacklog { link, backlog: backlog.clone() });
        backlog
    }

    /// How many records have been sent through this publisher.
    pub(crate) fn accepted(&self) -> u64 {
        self.unreported.sends.sent.get()
    }

    /// Hands an item to the queue of its key, starting the queue if it is its first.
    pub(crate) fn push(self: &Arc<Self>, item: Item) -> Result<(), PublishError> {
        let mut item = item;
        self.unreported.sends.sent.add(item.records() as u64);
        let rejected = loop {
            if self.closed.load(Ordering::Acquire) {
                break item;
            }
            let table = self.table();
            let shard = self.shard_of(&item, &table);
            let Some(inbox) = table.queues.get(shard as usize) else {
                item.withdraw();
                return Err(no_shard(shard, table.shards.shards));
            };
            match inbox.push(item) {
                Pushed::Taken { start } => {
                    if start {
                        self.start_queue(shard, inbox.clone(), &table);
                    }
                    return Ok(());
                }
                Pushed::Closed(back) => break back,
                // The table has already been replaced; the next iteration finds the new one.
                Pushed::Retired(back) => item = back,
            }
        };
        rejected.withdraw();
        Err(PublishError::Closed)
    }

    /// Waits until every queue has settled the items that it had at the time of the call.
    pub(crate) async fn flush(&self) -> Result<(), PublishError> {
        loop {
            let table = self.table();
            let waits: Vec<_> = table.queues.iter().filter_map(|inbox| inbox.request_flush()).collect();
            for wait in waits {
                // A queue that ends instead of answering has handed its items on or settled them.
                drop(wait.await);
            }
            if Arc::ptr_eq(&table, &self.table()) {
                break;
            }
        }
        match self.lost_frames.swap(0, Ordering::AcqRel) {
            0 => self.unreported.take().map_or(Ok(()), Err),
            frames => Err(PublishError::MayBeLost { frames }),
        }
    }

    /// Counts fire-and-forget frames that may not have arrived, for the next flush to report.
    pub(crate) fn count_lost(&self, frames: u64) {
        self.lost_frames.fetch_add(frames, Ordering::AcqRel);
    }

    /// No new items; queues end when they have settled what they have.
    pub(crate) fn close(&self) {
        self.closed.store(true, Ordering::Release);
        for inbox in &self.table().queues {
            inbox.close();
        }
    }

    /// Disables lingering until the guard is dropped. The caller is waiting for accepted sends, so no more will come to
    /// fill frames. `None` if lingering is off anyway.
    pub(crate) fn hurry(self: &Arc<Self>) -> Option<Hurry> {
        if self.options.batch.linger.is_zero() {
            return None;
        }
        self.hurrying.fetch_add(1, Ordering::AcqRel);
        self.ring_all();
        Some(Hurry(self.clone()))
    }

    /// Disables lingering while `full` is set, meaning that the byte budget had no room for the next send.
    pub(crate) fn set_full(&self, full: bool) {
        if !self.options.batch.linger.is_zero() && self.full.swap(full, Ordering::AcqRel) != full && full {
            self.ring_all();
        }
    }

    /// Whether partial frames are sent without lingering.
    pub(crate) fn is_hurried(&self) -> bool {
        self.hurrying.load(Ordering::Acquire) > 0 || self.full.load(Ordering::Acquire)
    }

    fn ring_all(&self) {
        self.table().queues.iter().for_each(|inbox| inbox.ring());
    }

    /// Whether the stream is durable, if a broker reported it.
    pub(crate) fn durable(&self) -> Option<bool> {
        *self.table().durable()
    }

    /// A producer for a queue whose last one was `spent`. Queues share a producer until they have spent it.
    ///
    /// # Errors The error of the request for a new producer.
    pub(crate) async fn producer(&self, spent: Option<ProducerId>) -> Result<ProducerId, Error> {
        let mut current = self.producer.lock().await;
        if let Some(producer) = current.filter(|producer| Some(*producer) != spent) {
            return Ok(producer);
        }
        let producer = self.shared.query(|link| async move { fetch_producer(&link).await }).await?;
        *current = Some(producer);
        self.idempotent.store(true, Ordering::Release);
        Ok(producer)
    }

    /// Whether a producer has been obtained.
    pub(crate) fn has_producer(&self) -> bool {
        self.idempotent.load(Ordering::Acquire)
    }

    /// Refreshes the route for a queue of table version `seen`. Queues get the result through their inboxes: a new shard
    /// count retires them all, and anything else is a [`Look`].
    pub(crate) async fn look_again(self: Arc<Self>, seen: u64) {
        let since = Instant::now();
        let _one_at_a_time = self.looking.lock().await;
        let old = self.table();
        if old.version != seen {
            return;
        }
        let route = match self.leaders.refresh(since).await {
            Ok(route) => route,
            Err(error) => return old.broadcast(&Look::Failed(error)),
        };
        if route.shards.shards == 0 {
            let unknown = unknown_name(ShardKind::Stream).naming(&self.name);
            return old.broadcast(&Look::Gone(PublishError::Refused(unknown)));
        }
        if route.shards == old.shards {
            *old.durable() = route.durable;
            return old.broadcast(&Look::SameShards);
        }
        self.change_table(&old, &route).await;
    }

    async fn change_table(self: &Arc<Self>, old: &Arc<Table>, route: &Route) {
        // The new queues start at sequence 0, which a shard that they inherit must not have seen.
        *self.producer.lock().await = None;
        let next = Arc::new(Table::new(old.version + 1, route, Mode::Held));
        *self.table.write().unwrap_or_else(PoisonError::into_inner) = next.clone();
        // Retire all queues at once. Each finishes its flights, then returns its remaining items.
        let has_grown = route.has_grown_from(old.shards.shards);
        let leaving: Vec<_> = old.queues.iter().map(|inbox| inbox.retire(has_grown)).collect();
        let mut moved: Vec<VecDeque<Item>> = next.queues.iter().map(|_| VecDeque::new()).collect();
        for wait in leaving {
            for item in wait.await.unwrap_or_default() {
                let shard = self.shard_of(&item, &next);
                match moved.get_mut(shard as usize) {
                    Some(items) => items.push_back(item),
                    None => item.settle(Err(no_shard(shard, next.shards.shards))),
                }
            }
        }
        for ((inbox, items), shard) in next.queues.iter().zip(moved).zip(0..) {
            if inbox.release(items) {
                self.start_queue(shard, inbox.clone(), &next);
            }
        }
        if self.closed.load(Ordering::Acquire) {
            self.close();
        }
    }

    fn shard_of(&self, item: &Item, Table { shards, .. }: &Table) -> u32 {
        match (&item.key, self.options.unkeyed) {
            (Some(key), _) => shard_for(Some(key), shards.shards, shards.mapping).get(),
            (None, Unkeyed::Shard(shard)) => shard,
            (None, Unkeyed::Spread) => self.spreader.lock().unwrap_or_else(PoisonError::into_inner).next(
                item,
                shards.shards,
                &self.options.batch,
            ),
        }
    }

    fn start_queue(self: &Arc<Self>, shard: u32, inbox: Arc<Inbox>, table: &Table) {
        let driver =
            Driver::new(self.clone(), shard, inbox, table.version, table.shards, table.paths.clone());
        tokio::spawn(Box::new(driver).run());
    }

    fn table(&self) -> Arc<Table> {
        self.table.read().unwrap_or_else(PoisonError::into_inner).clone()
    }
}

impl Drop for Core {
    fn drop(&mut self) {
        if let frames @ 1.. = *self.lost_frames.get_mut() {
            self.unreported.keep(PublishError::MayBeLost { frames });
        }
    }
}

impl Table {
    fn new(version: u64, route: &Route, mode: Mode) -> Self {
        let queues = (0..route.shards.shards).map(|_| Arc::new(Inbox::new(mode))).collect();
        Self {
            version,
            shards: route.shards,
            durable: Mutex::new(route.durable),
            queues,
            paths: Arc::default(),
        }
    }

    fn durable(&self) -> std::sync::MutexGuard<'_, Option<bool>> {
        self.durable.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn broadcast(&self, look: &Look) {
        for inbox in &self.queues {
            inbox.set_look(look.clone());
        }
    }
}

fn no_shard(shard: u32, shards: u32) -> PublishError {
    Error::config(format!("there is no shard {shard}; {shards} shards of the stream accept records")).into()
}
