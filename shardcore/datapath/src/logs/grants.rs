//! Opens the logs that the admin thread has granted to this core. Scope: part of [`Logs`].
//! Invariants: opening a log uses up its grant; a log that cannot be created gets its grant back.
//! Not here: choosing a log's core and volume (`admin::logs`), the shards that use the logs (`host::lifecycle`).

use std::collections::BTreeMap;

use felix_logstore::id::ShardKey;
use felix_logstore::retention::Retention;

use super::{LogAt, LogSource, Logs};
use crate::id::LogRole;

/// The admin thread's permission to open a log.
pub(crate) struct Grant {
    pub volume: u16,
    pub source: LogSource,
}

#[derive(Default)]
pub(super) struct Grants {
    /// Logs that this core may open.
    unused: BTreeMap<ShardKey, Grant>,
    /// New logs whose creation may still fail.
    creating: BTreeMap<LogAt, ShardKey>,
}

impl Logs {
    pub(crate) fn grant(&mut self, key: ShardKey, grant: Grant) {
        self.grants.unused.insert(key, grant);
    }

    /// Where a log comes from, if it is granted and not open yet.
    pub(crate) fn granted(&self, key: ShardKey) -> Option<&LogSource> {
        self.grants.unused.get(&key).map(|grant| &grant.source)
    }

    pub(crate) fn take_grant(&mut self, key: ShardKey) -> Option<Grant> {
        self.grants.unused.remove(&key)
    }

    /// The volume of a log that this core has, or will create.
    pub(crate) fn volume_of(&self, key: ShardKey) -> Option<u16> {
        self.find(key).map(|at| at.volume).or_else(|| Some(self.grants.unused.get(&key)?.volume))
    }

    /// Finds a log, or creates or adopts it if it was granted. `retention` is that of its stream, if that is durable.
    pub(crate) fn open_granted(
        &mut self,
        key: ShardKey,
        role: LogRole,
        retention: Option<Retention>,
    ) -> Option<LogAt> {
        self.find(key).or_else(|| {
            let Grant { volume, source } = self.take_grant(key)?;
            let config =
                if role == LogRole::Records { self.log_config(retention?) } else { self.whole_config() };
            let is_new = matches!(source, LogSource::New);
            let at = self.bring(volume, key, source, config)?;
            self.grants.creating.extend(is_new.then_some((at, key)));
            Some(at)
        })
    }

    /// Whether the creation of a log may still fail.
    pub(crate) fn is_creating(&self, at: LogAt) -> bool {
        self.grants.creating.contains_key(&at)
    }

    /// Notes that a log was created, or is no longer wanted.
    pub(crate) fn end_creation(&mut self, at: LogAt) {
        self.grants.creating.remove(&at);
    }

    /// Lets a log be created again.
    pub(crate) fn create_failed(&mut self, at: LogAt) {
        if let Some(key) = self.grants.creating.remove(&at) {
            self.grant(key, Grant { volume: at.volume, source: LogSource::New });
        }
    }

    /// Applies a stream's current retention to its open log.
    pub(crate) fn set_retention(&mut self, at: LogAt, retention: Option<Retention>) {
        let config = self.log_config(retention.unwrap_or_default());
        if self.log(at).is_some_and(|log| log.config().retention != config.retention)
            && let Some(engine) = self.engine(at)
        {
            engine.configure(at.log, config);
        }
    }
}
