//! Keeps a consumer from polling a shard that was added until the group has finished the older records of its keys.
//! Scope: one per consumer that keeps order.

use std::sync::Arc;
use std::time::Duration;

use felix_wire::id::Offset;
use tokio::sync::{Mutex, watch};

use crate::group::Group;
use crate::leaders::Finished;

/// How often the group's position in an older shard is read.
const POSITION_POLL: Duration = Duration::from_millis(200);

/// Decides which shards may be polled.
pub(crate) struct Order {
    /// The shards below this may.
    open: watch::Sender<u32>,
    /// One of the waiting pollers reads the positions for all.
    reading: Mutex<()>,
}

impl Order {
    /// For a stream that was created with `shards` shards.
    pub(crate) fn new(shards: u32) -> Arc<Self> {
        Arc::new(Self { open: watch::Sender::new(shards), reading: Mutex::default() })
    }

    /// How many shards may be polled.
    #[cfg(feature = "cli")]
    pub(crate) fn open_count(&self) -> u32 {
        *self.open.borrow()
    }

    /// Completes once the shard may be polled.
    pub(crate) async fn opened(&self, group: &Group, shard: u32) {
        let mut changes = self.open.subscribe();
        tokio::select! {
            biased;
            _ = changes.wait_for(|open| shard < *open) => {}
            () = self.open_shards(group) => {}
        }
    }

    async fn open_shards(&self, group: &Group) {
        let _one = self.reading.lock().await;
        loop {
            let open = *self.open.borrow();
            let Finished { boundaries, to } = group.place.leaders.growth_from(open).await;
            for (shard, boundary) in (0..).zip(boundaries) {
                while !has_passed(group, shard, Offset(boundary)).await {
                    tokio::time::sleep(POSITION_POLL).await;
                }
            }
            self.open.send_replace(to);
        }
    }
}

/// A shard that has lost records may end below its boundary, so it also counts if nothing is left.
async fn has_passed(group: &Group, shard: u32, boundary: Offset) -> bool {
    group.describe(shard).await.is_ok_and(|info| info.committed.unwrap_or(Offset(0)) >= boundary)
        || group.status(shard).await.is_ok_and(|status| status.lag == Some(0) || status.start >= boundary)
}
