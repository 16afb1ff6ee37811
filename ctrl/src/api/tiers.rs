//! Brokers' tier reports, `/v1/stores`, and the checks that a request may use a store.

use std::collections::BTreeMap;
use std::time::Duration;

use axum::Json;
use axum::extract::State;
use felix_control::{
    Action, DEFAULT_STORE, NameKind, Node, Object, ObjectKind, Page, RegionBridges, StoreTaskResult,
    StoreView, Stream, StreamCreate, StreamKey, TIER_ITEMS_MAX, Tier, TierOrders, TierRef, TierReport,
    check_name,
};
use serde::Serialize;

use super::auth::{Caller, NodeCaller};
use super::error::ApiError;
use super::openapi::Routes;
use super::request::Deferred;
use super::settings::CHECK_WAIT;
use super::{JsonResult, Plane};
use crate::brokers::registry;
use crate::brokers::tiers::{self, Reported};
use crate::catalog::cluster_settings::Values;
use crate::catalog::recovery::Hold;
use crate::catalog::{self, CatalogError};
use crate::clock;
use crate::limits::REPLICA_REPORT_BYTES_MAX;
use crate::process::plane::ControlPlane;
use crate::store::ledger::Tx;
use crate::store::{StoreError, Want, row};

/// How long a report waits for a task.
const POLL_WAIT: Duration = Duration::from_secs(2);
/// How often a request checks for a broker's first report.
const REPORT_POLL: Duration = Duration::from_millis(20);

#[derive(Serialize, schemars::JsonSchema)]
struct Accepted {}

pub(crate) fn routes(routes: &mut Routes) {
    routes.add("POST /v1/nodes/{node_id}/tiers", "Report on object stores, and wait for tasks", report);
    routes.add("POST /v1/nodes/{node_id}/tiers/results", "Report the result of a backup step", complete);
    routes.add("GET /v1/stores", "List the object stores of the running brokers", list);
}

/// The stores that a request can choose from.
pub(crate) struct Stores {
    known: Vec<StoreView>,
    /// Requested stores that exist, but only on brokers that are not reporting.
    offline: Vec<String>,
    bridges: RegionBridges,
}

impl Stores {
    /// Waits briefly for brokers that have just started, if no other has the `wanted` stores.
    pub(crate) async fn read(plane: &ControlPlane, wanted: &[&str]) -> Result<Stores, ApiError> {
        loop {
            let known = plane.tiers().stores(clock::since_boot());
            let mut missing = wanted.to_vec();
            missing.retain(|name| known.iter().all(|store| store.name != *name));
            if !missing.is_empty() {
                if awaits_reports(plane)? {
                    tokio::time::sleep(REPORT_POLL).await;
                    continue;
                }
                let streams = plane.ledger.list::<Stream>(&row::streams())?;
                let (cluster, tiers) = (plane.cluster_settings()?, plane.tiers());
                let is_used = |name| streams.iter().any(|stream| stream.stores().next() == Some(name));
                let is_defined = |name| !tiers.holders(name).is_empty() || cluster.stores.contains_key(name);
                missing.retain(|name| is_defined(*name) || is_used(*name));
            }
            let offline = missing.into_iter().map(str::to_owned).collect();
            return Ok(Stores { known, offline, bridges: plane.cluster_settings()?.bridges.clone() });
        }
    }

    /// [`Stores::read`] for the tiers of new streams, after checking that the caller may read their backups.
    pub(crate) async fn for_tiers(
        plane: &ControlPlane,
        caller: &Caller,
        [tenant, namespace]: [&str; 2],
        streams: &[StreamCreate],
    ) -> Result<Stores, ApiError> {
        for stream in streams {
            let Some(source) = stream.tier.as_ref().and_then(|tier| tier.restore.as_ref()) else { continue };
            let object = Object::Stream { tenant, namespace: &source.namespace, stream: &source.stream };
            caller.require(Action::StreamManage, object)?;
            // Under another name, other permissions guard the records.
            if source.namespace != namespace || source.stream != stream.stream {
                caller.require(Action::StreamRead, object)?;
            }
            super::stream_backups::require_own(plane, caller, tenant, source).await?;
        }
        let wanted = streams.iter().flat_map(|stream| &stream.tier).flat_map(Tier::stores);
        Stores::read(plane, &wanted.collect::<Vec<_>>()).await
    }

    /// Checks that a running broker has the store.
    pub(crate) fn require(&self, store: &str) -> Result<(), ApiError> {
        check_name(NameKind::Store, store).map_err(CatalogError::from)?;
        let mut names: Vec<&str> = self.known.iter().map(|known| known.name.as_str()).collect();
        if names.contains(&store) {
            return Ok(());
        }
        if self.offline.iter().any(|name| name == store) {
            return Err(ApiError::store_unavailable(format!(
                "no running broker has the store `{store}`; retry later"
            )));
        }
        names.dedup();
        let advice = match names.is_empty() {
            true => {
                "define one with `felix cluster set`, as backup_dir, offload_dir or offload_stores".to_owned()
            }
            false => format!("the stores are: {}", names.join(", ")),
        };
        Err(ApiError::against_policy(
            "unknown_store",
            format!("no running broker has the store `{store}`; {advice}"),
        ))
    }

    /// Checks that every broker with the store `old` also has `new`.
    pub(crate) fn require_beside(&self, new: &str, old: &str) -> Result<(), ApiError> {
        let brokers =
            |name| self.known.iter().filter(move |store| store.name == name).flat_map(|store| &store.brokers);
        if brokers(old).all(|broker| brokers(new).any(|other| other == broker)) {
            return Ok(());
        }
        let why = format!("some brokers lack the store `{new}`; define it on all of them first");
        Err(ApiError::against_policy("unknown_store", why))
    }

    /// Checks that the stream's region allows the store.
    pub(crate) fn require_region(&self, stream: &Stream, store: &str) -> Result<(), ApiError> {
        let refusal = tiers::region_refusal(stream, store, &self.known, &self.bridges);
        refusal.map_or(Ok(()), |why| Err(ApiError::against_policy("store_not_allowed", why)))
    }

    /// Checks that a stream can be stored: on a disk if it is durable, and in its new tier if it has one.
    pub(crate) fn admit(&self, tx: &mut Tx<'_>, stream: &Stream) -> Result<(), ApiError> {
        if stream.durable && registry::are_all_memory_only(tx)? {
            return Err(ApiError::conflict(
                "every running broker is memory_only, so none can serve a durable stream; start a broker with \
                 data_dir, or create the stream in memory (--memory)",
            ));
        }
        if stream.tier.is_none() {
            return Ok(());
        }
        stream.stores().try_for_each(|store| self.require(store))?;
        let admitted = tiers::admit(stream, &self.known, &self.bridges);
        admitted.map_err(|why| ApiError::against_policy("store_not_allowed", why))
    }
}

/// Whether the cluster or a running broker defines the store that tiers every durable stream.
pub(crate) fn has_default_store(plane: &ControlPlane) -> Result<bool, ApiError> {
    Ok(plane.cluster_settings()?.stores.contains_key(DEFAULT_STORE)
        || plane.tiers().stores(clock::since_boot()).iter().any(|store| store.name == DEFAULT_STORE))
}

/// Waits briefly for the brokers that have just started, or for all if this instance has.
pub(crate) async fn wait_for_reports(plane: &ControlPlane) -> Result<(), StoreError> {
    while awaits_reports(plane)? {
        tokio::time::sleep(REPORT_POLL).await;
    }
    Ok(())
}

fn awaits_reports(plane: &ControlPlane) -> Result<bool, StoreError> {
    let nodes = plane.ledger.list::<Node>(&row::nodes())?;
    Ok(nodes.iter().any(|node| plane.tiers().awaits(node, clock::wall_millis())))
}

/// A caller with `stream.manage` sees names and regions. Locations and brokers need `node.view`.
async fn list(State(plane): Plane, caller: Caller) -> JsonResult<Page<StoreView>> {
    let sees_brokers = caller.allows(Action::NodeView, Object::Cluster);
    if !sees_brokers {
        caller.require_any(Action::StreamManage, ObjectKind::Stream)?;
    }
    wait_for_reports(&plane).await?;
    let mut items = plane.tiers().stores(clock::since_boot());
    if !sees_brokers {
        items.iter_mut().for_each(|store| (store.location, store.brokers) = (None, Vec::new()));
        items.dedup();
    }
    Ok(Json(Page { items, next_cursor: None }))
}

async fn report(
    State(plane): Plane,
    NodeCaller { node_id, .. }: NodeCaller,
    body: Deferred<TierReport>,
) -> JsonResult<TierOrders> {
    let report = body.read(REPLICA_REPORT_BYTES_MAX).await?;
    check(&report)?;
    super::nodes::find(&plane, &node_id)?;
    let (applied, refused) = apply(&plane, &report).await?;
    let recorded = record_store_ids(&plane, &report).await?;
    let (stores, now) = (report.stores.clone(), clock::since_boot());
    // A broker that has just started needs the ids before it can use a store.
    let urgent = applied || recorded || plane.tiers().current(now).all(|(other, _)| *other != node_id);
    plane.tiers().insert(&node_id, Reported { at: now, report, refused });
    let mut versions = plane.ledger.watch_auth();
    let revision = plane.cluster_settings()?.values.stores_revision;
    // The request that changed the cluster's stores waits for the broker's next reports.
    let is_awaited = u128::from(clock::wall_millis().abs_diff(revision)) < CHECK_WAIT.as_millis();
    let urgent = urgent || is_awaited && !plane.tiers().has_checked(&node_id, revision);
    let mut drain = plane.drain_signal();
    let tasks = tokio::select! {
        biased;
        tasks = plane.relay.take(&node_id, &stores) => tasks,
        () = std::future::ready(()), if urgent => Vec::new(),
        () = tokio::time::sleep(POLL_WAIT) => Vec::new(),
        _ = versions.changed() => Vec::new(),
        _ = drain.wait_for(|draining| *draining) => Vec::new(),
    };
    let (cluster, mut store_ids) = (plane.cluster_settings()?, BTreeMap::new());
    for name in stores.iter().map(|store| &store.name).chain(cluster.stores.keys()) {
        store_ids.extend(plane.ledger.get(row::store_id(name))?.map(|id| (name.clone(), id)));
    }
    Ok(Json(TierOrders { store_ids, delete: deletions(&plane, &node_id)?, tasks }))
}

/// Returns whether this report was the first to have the id of a store.
async fn record_store_ids(plane: &ControlPlane, report: &TierReport) -> Result<bool, CatalogError> {
    let mut recorded = false;
    for name in report.stores.iter().map(|store| &store.name) {
        if let Some(id) = report.store_ids.get(name).cloned()
            && plane.ledger.get::<String>(row::store_id(name))?.is_none()
        {
            check_name(NameKind::Store, &id)?;
            let is_inherited = report.checks.get(name).is_some_and(|check| check.inherited);
            let (key, revision) = (row::store_id(name), report.stores_revision);
            let write = plane.ledger.write(move |tx| {
                // The id may be from a place that the cluster has just left.
                let current = tx.get::<Values>(&row::settings())?.unwrap_or_default().stores_revision;
                let is_new = !tx.exists(&key)? && (!is_inherited || revision == current);
                if is_new {
                    tx.put(key.clone(), &id);
                }
                Ok::<_, CatalogError>(is_new)
            });
            recorded |= write.await?;
        }
    }
    Ok(recorded)
}

fn check(report: &TierReport) -> Result<(), ApiError> {
    let TierReport { stores, prepared, deleted, restores, problems, checks, .. } = report;
    let counts = [stores.len(), checks.len(), prepared.len(), deleted.len(), restores.len(), problems.len()];
    if counts.iter().any(|count| *count > TIER_ITEMS_MAX) {
        return Err(ApiError::invalid(format!("a list has more than {TIER_ITEMS_MAX} items")));
    }
    if !prepared.iter().all(|directory| catalog::is_directory_id(&directory.id, directory.incarnation)) {
        return Err(ApiError::invalid("a prepared id must be <cluster id>-<incarnation>"));
    }
    Ok(stores
        .iter()
        .try_for_each(|store| check_name(NameKind::Store, &store.name))
        .map_err(CatalogError::from)?)
}

/// Writes the prepared ids and completed deletions. Returns whether an id was new, and the streams that were refused.
async fn apply(
    plane: &ControlPlane,
    report: &TierReport,
) -> Result<(bool, Vec<(StreamKey, String)>), CatalogError> {
    let TierReport { stores, prepared, deleted, .. } = report.clone();
    if prepared.is_empty() && deleted.is_empty() {
        return Ok((false, Vec::new()));
    }
    let stores: Vec<StoreView> = stores.into_iter().map(StoreView::from).collect();
    let bridges = plane.cluster_settings()?.bridges.clone();
    let written = plane.ledger.write(move |tx| {
        let (mut applied, mut refused) = (false, Vec::new());
        for directory in &prepared {
            let Some(stream) = catalog::with_directory(tx, directory)? else { continue };
            match tiers::admit(&stream, &stores, &bridges) {
                Ok(()) => {
                    catalog::attach_directory(tx, &stream)?;
                    applied = true;
                }
                Err(why) => refused.push((directory.key.clone(), why)),
            }
        }
        for key in deleted.iter().map(|done| row::tier_deletion(&done.store, &done.id)) {
            if tx.exists(&key)? {
                tx.delete(key);
            }
        }
        Ok((applied, refused))
    });
    written.await
}

/// The first broker that has a store deletes in it.
fn deletions(plane: &ControlPlane, node_id: &str) -> Result<Vec<TierRef>, StoreError> {
    let stores = plane.tiers().stores(clock::since_boot());
    let mut orders = Vec::new();
    for definitions in stores.chunk_by(|a, b| a.name == b.name) {
        // With two definitions, a broker could report a deletion after looking in the wrong place.
        if let [store] = definitions
            && store.brokers.first().is_some_and(|first| first == node_id)
        {
            let want = Want::under(&row::tier_deletions(&store.name), TIER_ITEMS_MAX);
            orders.extend(plane.ledger.view(|tx| tx.range(want))?.into_iter().map(|(_, order)| order));
        }
    }
    if let Some(hold) = plane.ledger.view(Hold::read)? {
        orders.retain(|order| !hold.withholds(order));
    }
    orders.truncate(TIER_ITEMS_MAX);
    Ok(orders)
}

async fn complete(
    State(plane): Plane,
    NodeCaller { node_id, .. }: NodeCaller,
    body: Deferred<StoreTaskResult>,
) -> JsonResult<Accepted> {
    plane.relay.complete(&node_id, body.read(REPLICA_REPORT_BYTES_MAX).await?);
    Ok(Json(Accepted {}))
}
