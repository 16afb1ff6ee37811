//! What the driver of a core needs to run its logs. Scope: part of [`Core`].

use felix_runtime::clock::Tick;
use felix_runtime::file::{BufPool, Done, Op, Token};

use super::Core;
use crate::host::tier::{FromTier, ToTier};
use crate::logs::{Logs, StoreSettings, VolumeStart};

impl Core {
    /// Opens the log engines. Call it once, before the first order about a log.
    ///
    /// # Errors
    /// Names the setting that conflicts with the others.
    pub fn open_logs(
        &mut self,
        settings: StoreSettings,
        volumes: &[VolumeStart],
        pool: &BufPool,
        now: Tick,
    ) -> Result<(), &'static str> {
        let mut logs = Logs::open(settings, self.cx.env.core, volumes, pool, now)?;
        logs.keeps_state = self.cx.env.routes.cluster.formats_0_2;
        self.cx.hosts.open_logs(logs, now);
        Ok(())
    }

    /// Whether the core has routes and has loaded the producers, groups, caches and counters of its shards. Call it after
    /// a turn, which opens every recovered log that the routes name.
    pub fn is_loaded(&self) -> bool {
        self.cx.env.routes.is_known() && self.cx.hosts.is_loaded()
    }

    /// The next disk operation to run.
    pub fn poll_disk(&mut self) -> Option<(Token, Op)> {
        self.cx.hosts.logs_mut()?.poll_op()
    }

    /// Takes the completion of a disk operation. A turn is due afterwards.
    pub fn complete_disk(&mut self, now: Tick, done: Done) {
        if let Some(logs) = self.cx.hosts.logs_mut() {
            logs.complete(now, done);
        }
    }

    /// The next message for the tier thread.
    #[inline]
    pub(crate) fn poll_tier(&mut self) -> Option<ToTier> {
        self.cx.hosts.poll_tier()
    }

    /// Takes a message from the tier thread. A turn is due afterwards.
    pub(crate) fn handle_tier(&mut self, now: Tick, message: FromTier) {
        self.cx.env.now = now;
        self.cx.hosts.handle_tier(message, &self.cx.env);
        self.deliver();
    }

    /// Bytes to receive before the next turn: about one large batch, so that the disk writes it while the next arrives, or
    /// many small ones.
    pub(crate) fn receive_bytes(&self) -> usize {
        match self.cx.hosts.logs() {
            None => 1 << 20,
            Some(logs) if logs.takes_large_batches() => 256 << 10,
            Some(_) => 512 << 10,
        }
    }

    /// Starts closing all logs. Keep running turns until `is_store_closed`.
    pub fn close_store(&mut self) {
        self.cx.hosts.close_store();
    }

    /// Whether all logs are closed.
    pub fn is_store_closed(&self) -> bool {
        self.cx.hosts.logs().is_none_or(Logs::is_closed)
    }
}
