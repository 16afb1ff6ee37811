//! Decides whether the cluster's stores may change. Scope: decisions over rows.
//! Invariants: a store that holds a history stays defined, and gets another place only while no broker writes to the old one.
//! It then keeps its id, so brokers accept the new place only if the objects were copied there.

use std::collections::BTreeSet;

use felix_control::{DEFAULT_STORE, Node, Retention, StoreDefinition, Stream};

use super::Values;
use crate::brokers::tiers::{Holder, takes_default_tier};
use crate::catalog::backup_runs::BackupRuns;
use crate::store::ledger::Tx;
use crate::store::{StoreError, Want, row};

/// A change of the settings, and what the running brokers report.
pub(crate) struct Change<'a> {
    pub old: &'a Values,
    pub new: &'a Values,
    pub holders: &'a [Holder],
    pub force: bool,
    pub now_s: u64,
}

/// The warnings about a change that is allowed, or why it is not.
pub(crate) type Verdict = Result<Vec<String>, String>;

impl Change<'_> {
    /// Judges the change, and forgets the ids of the stores that start over in another place.
    pub(crate) fn prepare(&self, tx: &mut Tx<'_>) -> Result<Verdict, StoreError> {
        let (old, new, mut warnings) = (self.old.stores(), self.new.stores(), Vec::new());
        let streams = tx.list::<Stream>(&row::streams())?;
        for name in BTreeSet::from_iter(old.keys().chain(new.keys())) {
            let (before, after) = (old.get(name), new.get(name));
            let holders = Vec::from_iter(self.holders.iter().filter(|holder| holder.store.name == *name));
            if name == DEFAULT_STORE
                && before.is_none()
                && holders.is_empty()
                && !self.force
                && let Some(why) = lifted_retention(tx, &streams)?
            {
                return Ok(Err(why));
            }
            // Without an id, no broker has ever reached the store.
            if before.zip(after).is_some_and(|(a, b)| a.is_same_place(b))
                || !tx.exists(&row::store_id(name))?
            {
                continue;
            }
            let runs: Option<BackupRuns> = tx.get(&row::backup_runs(name))?;
            if runs.is_some_and(|runs| runs.is_running(self.now_s)) {
                return Ok(Err(format!(
                    "a backup to the store `{name}` is in progress; retry when it has finished"
                )));
            }
            if let Some(user) = user_of(tx, name, &streams)? {
                if let Some(why) = refusal(before, after, &holders) {
                    return Ok(Err(format!("the store `{name}` holds the history of {user}, {why}")));
                }
            } else if holders.iter().all(|holder| holder.inherited) {
                tx.delete(row::store_id(name));
                let place = before.map(StoreDefinition::location);
                warnings.extend(
                    place.map(|at| format!("any backups in {at} stay there, and are no longer listed")),
                );
            }
        }
        Ok(Ok(warnings))
    }
}

/// Why a store that holds a history cannot change from `before` to `after`.
fn refusal(
    before: Option<&StoreDefinition>,
    after: Option<&StoreDefinition>,
    holders: &[&Holder],
) -> Option<String> {
    let place = after.or(before)?.location();
    let elsewhere = holders.iter().find(|holder| holder.inherited || holder.store.location != place);
    match (after, elsewhere) {
        (Some(_), Some(Holder { node_id, store, .. })) => Some(format!(
            "and {node_id} uses it at {}. Define another store and run `felix stream move-history`; or stop every \
             broker, copy the whole store, and repeat this",
            store.location
        )),
        (None, _) if elsewhere.is_some() || holders.is_empty() => Some(
            "so it cannot be removed; first run `felix stream move-history`, or `felix stream abandon-history --stop`"
                .to_owned(),
        ),
        _ => None,
    }
}

/// Names a stream that needs the store.
fn user_of(tx: &mut Tx<'_>, store: &str, streams: &[Stream]) -> Result<Option<String>, StoreError> {
    let uses = |stream: &&Stream| match stream.tier.as_ref().filter(|tier| !tier.stopped) {
        Some(tier) => {
            tier.store == store
                || tier.moving.as_ref().is_some_and(|to| to.store == store)
                || stream.is_restoring() && tier.stores().any(|source| source == store)
        }
        // A broker may be preparing its directory.
        None => store == DEFAULT_STORE && takes_default_tier(stream),
    };
    let deletions = tx.keys(Want::under(&row::tier_deletions(store), 1))?;
    let deleted = (!deletions.is_empty()).then(|| "a deleted stream that is still being removed".to_owned());
    Ok(streams.iter().find(uses).map(path).or(deleted))
}

/// Explains what a new default store would do to the existing streams, if any of them has a retention limit.
fn lifted_retention(tx: &mut Tx<'_>, streams: &[Stream]) -> Result<Option<String>, StoreError> {
    let mut defaults = vec![Retention::default()];
    for node in tx.list::<Node>(&row::nodes())? {
        defaults.extend(tx.get::<Retention>(&row::node_retention(&node.node_id))?);
    }
    let mut limited = Vec::new();
    for stream in streams.iter().filter(|stream| takes_default_tier(stream)) {
        let mut tiered = stream.clone();
        crate::catalog::take_default_tier(tx, &mut tiered)?;
        let kept = tiered.topic_retention().effective(Retention::default());
        let is_lifted = defaults.iter().any(|default| stream.retention.effective(*default) != kept);
        limited.extend((is_lifted && tiered.active_tier().is_some()).then_some(stream));
    }
    Ok(limited.first().map(|first| {
        format!(
            "a default store tiers every durable stream, so the records of {} stream(s) with a retention limit, such as \
             {}, would no longer expire. For backups, set backup_dir instead; to go ahead, pass --force",
            limited.len(),
            path(first)
        )
    }))
}

fn path(stream: &Stream) -> String {
    format!("`{}/{}/{}`", stream.tenant_id, stream.namespace, stream.stream)
}
