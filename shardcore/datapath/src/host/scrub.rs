//! Finds damage in replicas, by reading their logs slowly in the background. Scope: part of [`Hosts`].
//! Invariants: one read is in flight per core.
//! Not here: repairing the damage (`repair`), rebuilding a replica (the control plane).

use std::time::Duration;

use felix_logstore::record::Batch;
use felix_replica::{LOGS, Replica};
use felix_runtime::clock::Tick;
use felix_wire::id::Offset;

use super::Hosts;
use crate::env::Env;
use crate::logging::log;
use crate::store::{LogAt, PageFor, PageReader, Store};

const PAGE_BYTES: usize = 1 << 20;
/// Before the first pass, and between two.
const PASS_PAUSE: Duration = Duration::from_secs(10);

/// The position of the scrub.
#[derive(Default)]
pub(super) struct Scrub {
    /// The slot of a replica times [`LOGS`], plus the index of one of its logs.
    log: usize,
    from: Offset,
    reading: bool,
    due: Option<Tick>,
}

impl Scrub {
    pub fn due(&self) -> Option<Tick> {
        self.due.filter(|_| !self.reading)
    }

    /// Continues after damage that ends at `end`.
    pub fn pass_over(&mut self, end: Offset) {
        (self.reading, self.from) = (false, end);
    }

    /// `batches` is empty if the read failed.
    pub fn page_read(&mut self, batches: &[Batch]) {
        self.reading = false;
        match batches.last() {
            Some(last) => self.from = last.head().end(),
            None => (self.log, self.from) = (self.log + 1, Offset(0)),
        }
    }
}

impl Hosts {
    /// Reads the next page, if one is due.
    pub(super) fn run_scrub(&mut self, env: &Env) {
        let (scrub, all) = (&mut self.replicas.scrub, &self.replicas.all);
        let rate = |store: &&mut Store| store.settings().scrub_bytes_per_sec > 0;
        let Some(store) = self.shared.store.as_mut().filter(rate) else { return };
        if scrub.reading || *scrub.due.get_or_insert(env.now + PASS_PAUSE) > env.now {
            return;
        }
        while scrub.log < all.capacity() * LOGS {
            let log = scrub.log % LOGS;
            if let Some(replica) =
                all.get(scrub.log / LOGS).filter(|replica| !replica.failed && !replica.damaged)
                && let (Some(files), Some(protocol)) = (&replica.files, &replica.protocol)
                && let from = scrub.from.max(protocol.history(log).first().end)
                && from < protocol.committed(log)
            {
                let page = PageFor { shard: replica.id, reader: PageReader::Scrub, from, life: 0 };
                store.read(files.logs[log], page, protocol.committed(log), PAGE_BYTES);
                let pause = PAGE_BYTES as f64 / store.settings().scrub_bytes_per_sec as f64;
                return (scrub.reading, scrub.due) = (true, Some(env.now + Duration::from_secs_f64(pause)));
            }
            scrub.page_read(&[]);
        }
        (scrub.log, scrub.due) = (0, Some(env.now + PASS_PAUSE));
    }

    /// Requests a rebuild, for damage that cannot be repaired. A leader stops at once if it can, so that its readers resume
    /// on a sound replica.
    pub(super) fn replica_damaged(&mut self, at: LogAt, env: &Env) {
        let Some(slot) = self.replicas.by_log.get(&at).map(|log| log.slot) else { return };
        self.update_replica(slot, env, |replica| {
            if !std::mem::replace(&mut replica.damaged, true) {
                log!(
                    WARN,
                    shard = replica.name(),
                    "a replica is damaged, and will be rebuilt from the others"
                );
            }
            if replica.serving && replica.protocol.as_ref().is_some_and(Replica::is_dispensable) {
                replica.fail("its log is damaged");
            }
        });
    }
}
