//! Keeps a catalog that may be outdated from destroying anything until an operator confirms it. Scope: decisions over rows.
//! Invariants: while a recovery is open, brokers receive no retention limit and no writable tier for the streams that
//! predate it, and no order to delete a history. A drill never ends. Revisions have their own rows.
//! Not here: replicas, which `supervisor` keeps; the differences that brokers report (`newer`).

pub(crate) mod newer;

use std::collections::BTreeMap;

use felix_control::{
    Assignment, Cache, CatalogOp, Definition, Node, Recovery, RecoveryCause, Revision, Snapshot, Stream,
    TierRef,
};
use serde::de::DeserializeOwned;

use crate::access::credentials::{Credential, Source};
use crate::access::tokens::SigningKeys;
use crate::catalog::events;
use crate::catalog::feed::{self, Feed};
use crate::clock;
use crate::store::ledger::{Counter, Ledger, Tx, parse};
use crate::store::{StoreError, Want, row};

/// The revision of settings that were never changed.
const FIRST_REVISION: u64 = 1;
/// The registration time of the brokers in a backup.
const NOT_REGISTERED: u64 = 0;

/// An open recovery, with what is needed to apply it.
#[derive(Clone, Debug)]
pub(crate) struct Hold {
    pub recovery: Recovery,
    cluster_id: String,
}

impl Hold {
    pub(crate) fn read(tx: &mut Tx<'_>) -> Result<Option<Hold>, StoreError> {
        let Some(recovery) = tx.get(&row::recovery())? else { return Ok(None) };
        Ok(Some(Hold { recovery, cluster_id: tx.get(&row::cluster_id())?.unwrap_or_default() }))
    }

    pub(crate) fn is_drill(&self) -> bool {
        self.recovery.cause == RecoveryCause::Drill
    }

    /// Whether the stream's settings may be outdated, or its history another cluster's.
    pub(crate) fn covers(&self, stream: &Stream) -> bool {
        let id = stream.tier.as_ref().and_then(|tier| tier.id.as_deref().or(tier.next_id.as_deref()));
        self.covers_directory(stream.incarnation, id)
    }

    /// Whether the deletion must wait.
    pub(crate) fn withholds(&self, order: &TierRef) -> bool {
        self.covers_directory(order.incarnation, Some(&order.id))
    }

    fn covers_directory(&self, incarnation: u64, id: Option<&str>) -> bool {
        match self.is_drill() {
            true => id.is_some_and(|id| !id.starts_with(&self.cluster_id)),
            false => incarnation < self.recovery.first_incarnation,
        }
    }

    /// Why backups cannot be written or deleted.
    pub(crate) fn refusal(&self) -> &'static str {
        match self.is_drill() {
            true => "this cluster is a recovery drill, so it does not change backups",
            false => {
                "the catalog is not confirmed, so backups cannot change; ask an operator to run `felix cluster recovery`"
            }
        }
    }
}

/// A stream or cache.
pub(crate) trait Settings: Clone + DeserializeOwned {
    const FEED: Feed;

    fn incarnation(&self) -> u64;

    /// The settings as brokers receive them.
    fn for_brokers(self, revision: u64, hold: Option<&Hold>) -> Self;
}

impl Settings for Stream {
    const FEED: Feed = Feed::Streams;

    fn incarnation(&self) -> u64 {
        self.incarnation
    }

    fn for_brokers(mut self, number: u64, hold: Option<&Hold>) -> Stream {
        self.revision = Revision { number, unconfirmed: false };
        if hold.is_some_and(|hold| hold.covers(&self)) {
            self.suspend_deletions();
        }
        self
    }
}

impl Settings for Cache {
    const FEED: Feed = Feed::Caches;

    fn incarnation(&self) -> u64 {
        self.incarnation
    }

    fn for_brokers(self, number: u64, hold: Option<&Hold>) -> Cache {
        let unconfirmed = hold.is_some_and(|hold| hold.covers_directory(self.incarnation, None));
        Cache { revision: Revision { number, unconfirmed }, ..self }
    }
}

pub(crate) fn revision(tx: &mut Tx<'_>, incarnation: u64) -> Result<u64, StoreError> {
    Ok(tx.get(&row::revision(incarnation))?.unwrap_or(FIRST_REVISION))
}

/// Gives the settings at least this revision.
pub(crate) fn raise_revision(tx: &mut Tx<'_>, incarnation: u64, to: u64) -> Result<(), StoreError> {
    if to > revision(tx, incarnation)? {
        tx.put(row::revision(incarnation), &to);
    }
    Ok(())
}

/// Updates the revision, and returns the item for the change feed. Revisions follow the clock, so that a lost one is not
/// issued again. During a recovery they only count, or changing one setting would hide brokers' newer values of the others.
pub(crate) fn record_change<T: Settings>(
    tx: &mut Tx<'_>,
    op: CatalogOp,
    item: &T,
) -> Result<Option<T>, StoreError> {
    let (incarnation, hold) = (item.incarnation(), Hold::read(tx)?);
    match op {
        CatalogOp::Created => {}
        CatalogOp::Updated => {
            let next = revision(tx, incarnation)? + 1;
            let is_held = hold.as_ref().is_some_and(|hold| hold.covers_directory(incarnation, None));
            raise_revision(tx, incarnation, if is_held { next } else { next.max(clock::wall_micros()) })?;
        }
        CatalogOp::Deleted => {
            tx.delete(row::revision(incarnation));
            return Ok(None);
        }
    }
    Ok(Some(item.clone().for_brokers(revision(tx, incarnation)?, hold.as_ref())))
}

/// [`feed::snapshot`] as brokers receive it.
pub(crate) fn snapshot<T: Settings>(ledger: &Ledger) -> Result<Snapshot<T>, StoreError> {
    let more = vec![Want::one(row::recovery()), Want::under(&row::revisions(), usize::MAX)];
    let (Snapshot { items, next_seq }, more) = feed::snapshot_with::<T>(ledger, T::FEED, more)?;
    let mut more = more.into_iter();
    let recovery = more.next().into_iter().flatten().next().map(|(_, row)| parse(&row)).transpose()?;
    let hold = recovery.map(|recovery| Hold { recovery, cluster_id: ledger.cluster_id().to_owned() });
    let revisions = more.flatten().map(|(key, row)| Ok((key, parse(&row)?)));
    let revisions = revisions.collect::<Result<BTreeMap<_, u64>, StoreError>>()?;
    let present = |item: T| {
        let revision = revisions.get(&row::revision(item.incarnation())).copied();
        item.for_brokers(revision.unwrap_or(FIRST_REVISION), hold.as_ref())
    };
    Ok(Snapshot { items: items.into_iter().map(present).collect(), next_seq })
}

/// Opens a recovery. A drill stays one, even if it is restored again.
pub(crate) fn begin(tx: &mut Tx<'_>, cause: RecoveryCause, now_us: u64) -> Result<(), StoreError> {
    let cause =
        if Hold::read(tx)?.is_some_and(|hold| hold.is_drill()) { RecoveryCause::Drill } else { cause };
    let first_incarnation = tx.counter(Counter::Incarnation)?.max(now_us);
    tx.raise(Counter::Incarnation, first_incarnation)?;
    tx.put(row::recovery(), &Recovery { cause, at_millis: now_us / 1_000, first_incarnation });
    tx.put(row::was_recovered(), &true);
    let (kind, message) = match cause {
        RecoveryCause::Restored => ("catalog_restored", "nothing is deleted until an operator confirms it"),
        RecoveryCause::RolledBack => {
            ("catalog_rolled_back", "a broker has seen changes that the catalog lacks")
        }
        RecoveryCause::Drill => ("drill_started", "the original cluster's histories are read-only"),
    };
    events::record(tx, now_us / 1_000, kind, "cluster", message.to_owned())?;
    resend_settings(tx, now_us)
}

/// Ends the recovery, and gives the streams and caches in `revised` their final settings.
pub(crate) fn confirm(tx: &mut Tx<'_>, revised: &[Definition], now_us: u64) -> Result<(), StoreError> {
    for definition in revised {
        let mut stored = definition.clone();
        let seen = std::mem::take(stored.revision_mut()).number;
        raise_revision(tx, stored.incarnation(), now_us.max(seen + 1))?;
        let [tenant, namespace, name] = stored.path();
        match &stored {
            Definition::Stream(stream) => tx.put(row::stream(tenant, namespace, name), stream),
            Definition::Cache(cache) => tx.put(row::cache(tenant, namespace, name), cache),
        }
    }
    tx.delete(row::recovery());
    let message = "retention, uploads and deletions resume".to_owned();
    events::record(tx, now_us / 1_000, "catalog_confirmed", "cluster", message)?;
    resend_settings(tx, now_us)
}

fn resend_settings(tx: &mut Tx<'_>, now_us: u64) -> Result<(), StoreError> {
    [Feed::Streams, Feed::Caches].into_iter().try_for_each(|feed| tx.restart_feed(feed, now_us))
}

/// Moves sequences and generations past any value that a lost catalog issued, because brokers ignore numbers that go
/// backwards. Freezes replicated shards until brokers confirm their voters, because an outdated list could lose records.
pub(crate) fn advance(tx: &mut Tx<'_>, past_seq: u64) -> Result<(), StoreError> {
    Feed::ALL.into_iter().try_for_each(|feed| tx.restart_feed(feed, past_seq))?;
    // These work only once, and may have been used since.
    tx.delete_under(&row::invitations())?;
    for (key, credential) in tx.entries::<Credential>(&row::all_credentials())? {
        if matches!(credential.source, Source::Exchange(_)) {
            tx.delete(key);
        }
    }
    let floor = tx.counter(Counter::GenerationFloor)?;
    for (key, mut assignment) in tx.entries::<Assignment>(&row::assignments())? {
        assignment.generation = assignment.generation.max(floor) + 1;
        if let Some(quorum) = &mut assignment.quorum {
            quorum.frozen = true;
        }
        tx.put(key, &assignment);
    }
    Ok(())
}

/// Withholds every broker's addresses from the others until it has registered again. If the original cluster is still
/// running, clients would otherwise be redirected or forwarded to its brokers.
pub(crate) fn doubt_addresses(tx: &mut Tx<'_>) -> Result<(), StoreError> {
    for (key, mut node) in tx.entries::<Node>(&row::nodes())? {
        node.status.registered_at_millis = NOT_REGISTERED;
        tx.put(key, &node);
    }
    Ok(())
}

/// Whether the broker has registered with this catalog, rather than with the one that it was restored from.
pub(crate) fn has_registered(node: &Node) -> bool {
    node.status.registered_at_millis != NOT_REGISTERED
}

/// Cuts every tie to the original cluster: a drill has its own id and signing keys, and knows no broker or instance, so
/// neither its brokers nor its tokens can act in the original.
pub(crate) fn isolate(tx: &mut Tx<'_>, cluster_id: &str) -> Result<(), StoreError> {
    tx.put(row::cluster_id(), &cluster_id);
    tx.delete(row::instances());
    for key in tx.keys(Want::under(&row::all_signing_keys(), usize::MAX))? {
        // The first start encrypts them.
        tx.put(key, &SigningKeys::generate().map_err(|error| StoreError::Open(error.0))?);
    }
    for family in [row::assignments(), row::all_tier_deletions(), row::all_enrolled(), row::all_backup_runs()]
    {
        tx.delete_under(&family)?;
    }
    for key in tx.keys(Want::under(&row::nodes(), usize::MAX))? {
        let node_id = row::last_part(&key);
        [key, row::node_identity(&node_id), row::node_retention(&node_id), row::node_volumes(&node_id)]
            .into_iter()
            .for_each(|key| tx.delete(key));
    }
    Ok(())
}
