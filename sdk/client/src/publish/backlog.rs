//! The records that a publisher has in flight to one broker core. Scope: per publisher and core, shared by its queues.
//!
//! A core's cost is mostly per frame. While it has a backlog, queues gather larger frames, and they all send once it has
//! caught up. Batches therefore grow with the load, and a light load never waits.
//! Not here: which frames are held back (`queue`).

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use tokio::sync::watch;

/// With fewer records in flight, a core counts as keeping up.
const BUSY_RECORDS: u64 = 128;

#[derive(Debug, Default)]
pub(crate) struct Backlog {
    records: AtomicU64,
    caught_up: watch::Sender<()>,
}

impl Backlog {
    pub(crate) fn is_busy(&self) -> bool {
        self.records.load(Ordering::Acquire) >= BUSY_RECORDS
    }

    /// Changes whenever the core stops being busy.
    pub(crate) fn watch(&self) -> watch::Receiver<()> {
        self.caught_up.subscribe()
    }

    /// Counts a frame's records until the result is dropped.
    pub(crate) fn add(self: &Arc<Self>, records: u64) -> InFlight {
        self.records.fetch_add(records, Ordering::AcqRel);
        InFlight { backlog: self.clone(), records }
    }
}

/// One frame's part of a backlog.
#[derive(Debug)]
pub(crate) struct InFlight {
    backlog: Arc<Backlog>,
    records: u64,
}

impl Drop for InFlight {
    fn drop(&mut self) {
        let before = self.backlog.records.fetch_sub(self.records, Ordering::AcqRel);
        if before >= BUSY_RECORDS && before - self.records < BUSY_RECORDS {
            self.backlog.caught_up.send_replace(());
        }
    }
}
