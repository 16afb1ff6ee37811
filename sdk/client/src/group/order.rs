//! Decides when a consumer may poll a shard that was added. Scope: one per consumer.
//!
//! Brokers give such a shard the group's settings, and keep each key of an ordered group in order. In an unordered group, a
//! consumer that handles one record at a time still waits for the older records that it would get first from a single shard.
//!
//! Brokers do neither while one of them has no peer port. The consumer then copies the settings, and in an ordered group
//! waits until every older record is settled.

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use felix_wire::client::group::details::Details;
use felix_wire::id::Offset;
use tokio::sync::{Mutex, watch};

use crate::group::Group;
use crate::group::worker::job::WorkerEvent;
use crate::leaders::Finished;
use crate::request::RequestError;

/// How often the group's position in an older shard is read.
const POSITION_POLL: Duration = Duration::from_millis(200);
/// A worker reports a wait of this many reads.
const QUIET_POLLS: u64 = 10;

/// Decides which shards may be polled.
pub struct Order {
    /// The shards below this may.
    open: watch::Sender<u32>,
    /// One of the waiting pollers reads the positions for all.
    reading: Mutex<()>,
    first_added: u32,
    /// Order matters even if the group is not ordered.
    always: bool,
}

impl Order {
    /// For a stream that was created with `shards` shards.
    pub fn new(shards: u32, always: bool) -> Arc<Self> {
        Arc::new(Self {
            open: watch::Sender::new(shards),
            reading: Mutex::default(),
            first_added: shards,
            always,
        })
    }

    /// The first shard that waits for older records, if any does.
    pub(crate) fn first_waiting(&self) -> Option<u32> {
        self.reading.try_lock().is_err().then(|| *self.open.borrow())
    }

    /// Completes once the shard may be polled.
    pub async fn opened(&self, group: &Group, shard: u32) -> Result<(), RequestError> {
        if shard < self.first_added {
            return Ok(());
        }
        let Details { follows_keys, settings, .. } = group.details(shard).await?;
        if follows_keys && (settings.ordered || !self.always) {
            return Ok(());
        }
        let options = group.details(0).await?.settings;
        group.inherit(shard, options).await?;
        let waits = if options.ordered { !follows_keys } else { self.always };
        if !waits {
            return Ok(());
        }
        let mut changes = self.open.subscribe();
        tokio::select! {
            biased;
            _ = changes.wait_for(|open| shard < *open) => {}
            () = self.open_shards(group, options.ordered) => {}
        }
        Ok(())
    }

    async fn open_shards(&self, group: &Group, ordered: bool) {
        let _one = self.reading.lock().await;
        loop {
            let open = *self.open.borrow();
            let Finished { boundaries, to } = group.place.leaders.growth_from(open).await;
            for (shard, boundary) in (0..).zip(boundaries) {
                let mut polls = 0_u64;
                while !has_passed(group, shard, Offset(boundary), ordered).await {
                    polls += 1;
                    if polls == QUIET_POLLS {
                        group.emit(|| WorkerEvent::AddedShardsWait { older_shard: shard });
                    }
                    // Every broker may have a peer port by now.
                    if ordered && polls.is_multiple_of(QUIET_POLLS) && follows_keys(group, open..to).await {
                        break;
                    }
                    tokio::time::sleep(POSITION_POLL).await;
                }
            }
            self.open.send_replace(to);
        }
    }
}

/// Whether the brokers of all these shards keep each key in order by themselves.
async fn follows_keys(group: &Group, shards: Range<u32>) -> bool {
    for shard in shards {
        if !group.details(shard).await.is_ok_and(|details| details.follows_keys) {
            return false;
        }
    }
    true
}

/// A shard that has lost records may end below its boundary, so it also counts if nothing is left.
async fn has_passed(group: &Group, shard: u32, boundary: Offset, ordered: bool) -> bool {
    if !ordered && group.first_pending(shard).await.is_ok_and(|first| first >= Some(boundary)) {
        return true;
    }
    let committed = match group.describe(shard).await {
        Ok(info) => Ok(info.committed),
        // This costs the broker more, but needs no permission to manage the group.
        Err(_) => group.details(shard).await.map(|details| details.committed),
    };
    let has_passed = committed.is_ok_and(|committed| committed.unwrap_or(Offset(0)) >= boundary)
        || group.status(shard).await.is_ok_and(|status| status.lag == Some(0) || status.start >= boundary);
    let frees_keys = |details: Details| details.first_dead_holder.is_none_or(|first| first >= boundary);
    has_passed && (!ordered || group.details(shard).await.is_ok_and(frees_keys))
}

impl Group {
    /// A warning, if the consumers of this ordered group cannot start on shards that were added, because the
    /// brokers do not follow keys.
    #[doc(hidden)]
    pub async fn added_shards_warning(&self) -> Result<Option<String>, RequestError> {
        for step in self.place.leaders.route().await?.growth.iter() {
            if step.boundaries.is_empty() || self.details(step.from).await?.follows_keys {
                continue;
            }
            for (shard, boundary) in (0..).zip(&step.boundaries) {
                if !has_passed(self, shard, Offset(*boundary), true).await {
                    let Details { committed, first_dead_holder, .. } = self.details(shard).await?;
                    let first = first_dead_holder.into_iter().chain(committed).min().unwrap_or_default();
                    return Ok(Some(format!(
                        "warning: the ordered group `{}` reads the shards from {} on only after every older record is \
                         settled, even a delayed one or a blocking dead letter; the first is {shard}/{first}. To hold back only its \
                         key, give every broker a peer port",
                        self.name, step.from
                    )));
                }
            }
        }
        Ok(None)
    }
}
