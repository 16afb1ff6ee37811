//! Follows a stream that gains shards. Scope: one task per subscription to a whole stream.
//! Invariants: a shard that was added delivers nothing until every older shard has queued its records up to its boundary,
//! so each key's records arrive in order.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{mpsc, watch};
use tokio::time::timeout;

use super::cursor::Cursor;
use super::reader::{Outlet, Reader};
use super::{Content, Filter, Parcel};
use crate::leaders::{Finished, Leaders};
use crate::log::Log;
use crate::read_buffer::ReadBuffer;

/// How long a shard may stay below its boundary before its end is looked up.
const END_CHECK: Duration = Duration::from_secs(1);

/// What the readers of one subscription share to keep each key in order.
pub(crate) struct Order {
    /// By shard, the offset below which its reader has queued everything.
    reached: watch::Sender<Vec<u64>>,
    /// The shards below this may deliver.
    open: watch::Sender<u32>,
}

impl Order {
    pub(crate) fn new(open: u32) -> Arc<Self> {
        Arc::new(Self { reached: watch::Sender::default(), open: watch::Sender::new(open) })
    }

    /// Notes a reader's progress.
    pub(crate) fn reach(&self, shard: u32, offset: u64) {
        self.reached.send_modify(|reached| {
            reached.resize(reached.len().max(shard as usize + 1), 0);
            reached[shard as usize] = reached[shard as usize].max(offset);
        });
    }

    /// Notes that a shard has no reader, so that no other waits for it.
    fn leave_out(&self, shard: u32) {
        self.reach(shard, u64::MAX);
    }

    /// Completes once the shard may deliver.
    pub(crate) async fn opened(&self, shard: u32) {
        drop(self.open.subscribe().wait_for(|open| shard < *open).await);
    }

    fn reached(&self, shard: u32) -> u64 {
        self.reached.borrow().get(shard as usize).copied().unwrap_or(0)
    }
}

/// Starts readers for new shards, and lets them deliver in order.
pub(crate) struct Follower {
    pub(crate) leaders: Arc<Leaders>,
    pub(crate) log: Log,
    pub(crate) order: Arc<Order>,
    /// Weak, so that the subscription ends with its last reader.
    pub(crate) queue: mpsc::WeakSender<Parcel>,
    pub(crate) buffer: Arc<ReadBuffer>,
    pub(crate) incarnation: Option<u64>,
    pub(crate) filter: Option<Arc<Filter>>,
}

impl Follower {
    /// Runs until the subscription is dropped. Of the first `shards`, those in `read` have readers.
    pub(crate) async fn run(self, shards: u32, read: BTreeSet<u32>) {
        (0..shards).filter(|shard| !read.contains(shard)).for_each(|shard| self.order.leave_out(shard));
        tokio::join!(self.add_readers(shards, read.len() as u32), self.open_shards());
    }

    async fn add_readers(&self, mut shards: u32, mut readers: u32) {
        loop {
            let route = self.leaders.grown_from(shards).await;
            let Some(queue) = self.queue.upgrade() else { return };
            let (needed, others): (Vec<_>, _) = (std::mem::replace(&mut shards, route.shards.shards)..shards)
                .partition(|shard| self.filter.as_ref().is_none_or(|filter| filter.needs(*shard, &route)));
            others.into_iter().for_each(|shard| self.order.leave_out(shard));
            readers += needed.len() as u32;
            self.buffer.set_shards(readers);
            for shard in needed {
                let (buffer, order) = (self.buffer.clone(), self.order.clone());
                let outlet = Outlet {
                    queue: queue.clone(),
                    buffer,
                    order,
                    shards: Some(shards),
                    filter: self.filter.clone(),
                };
                let mut cursor = Cursor::added(shard);
                cursor.enter(self.incarnation);
                let reader = Box::new(Reader::new(self.leaders.clone(), shard, cursor, outlet));
                drop(queue.send(Parcel { shard, content: Content::Added(reader) }).await);
            }
        }
    }

    async fn open_shards(&self) {
        loop {
            let open = *self.order.open.borrow();
            let Finished { boundaries, to } = self.leaders.growth_from(open).await;
            for (shard, boundary) in (0..).zip(boundaries) {
                self.pass(shard, boundary).await;
            }
            self.order.open.send_replace(to);
        }
    }

    /// Waits until a shard's reader is at its boundary. The shard may end before that, if it has lost records.
    async fn pass(&self, shard: u32, mut boundary: u64) {
        let mut changes = self.order.reached.subscribe();
        loop {
            let before = self.order.reached(shard);
            let passed = |reached: &Vec<u64>| reached.get(shard as usize).copied().unwrap_or(0) >= boundary;
            if timeout(END_CHECK, changes.wait_for(passed)).await.is_ok() {
                return;
            }
            if self.order.reached(shard) == before
                && let Ok(stats) = Box::pin(self.log.stats(shard)).await
            {
                boundary = boundary.min(stats.tail.get());
            }
        }
    }
}
