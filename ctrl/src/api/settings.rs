//! `/v1/cluster/settings`: the settings that reach every machine, and the machines that override them.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use axum::extract::State;
use axum::{Extension, Json};
use felix_control::{Action, ClusterSetting, ClusterSettings, MemberView, Object, SettingsChange};
use felix_process::input::cluster::{STORE_KEYS, keys};
use tokio::time::Instant;

use super::auth::Caller;
use super::error::ApiError;
use super::openapi::Routes;
use super::request::Deferred;
use super::warnings::Warnings;
use super::{JsonResult, Plane};
use crate::catalog::cluster_settings::guard::Change;
use crate::catalog::cluster_settings::{InstanceSettings, Resolved, Values};
use crate::clock;
use crate::process::plane::ControlPlane;

/// Where an instance's peer listener gives other instances its [`InstanceSettings`].
pub(crate) const INSTANCE_PATH: &str = "/instance/settings";
const INSTANCE_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a change waits for the brokers to check the stores, and how long if a check fails. It may fail at first, while
/// a broker still expects the id of the previous store.
pub(crate) const CHECK_WAIT: Duration = Duration::from_secs(15);
const FAILED_CHECK_WAIT: Duration = Duration::from_secs(3);
const CHECK_POLL: Duration = Duration::from_millis(50);

pub(crate) fn routes(routes: &mut Routes) {
    routes.add("GET /v1/cluster/settings", "List the cluster-wide settings", list);
    routes.add("PATCH /v1/cluster/settings", "Set or unset cluster-wide settings", change);
}

/// The configurations of the instances that respond, by URL.
pub(crate) async fn of_instances(
    plane: &ControlPlane,
    members: &[MemberView],
) -> BTreeMap<String, InstanceSettings> {
    let mut requests = Vec::new();
    for member in members.iter().filter(|member| member.reachable) {
        requests.push(of_instance(plane, member));
    }
    futures::future::join_all(requests).await.into_iter().flatten().collect()
}

async fn of_instance(plane: &ControlPlane, member: &MemberView) -> Option<(String, InstanceSettings)> {
    let url = member.instance.url.clone();
    if member.role == "active" {
        return Some((url, plane.settings.instance.clone()));
    }
    let http = plane.peers.get()?.borrow().clone()?;
    let request = http.get(format!("{}{INSTANCE_PATH}", member.instance.peer_url));
    let response = request.timeout(INSTANCE_TIMEOUT).send().await.ok()?;
    Some((url, serde_json::from_slice(&response.error_for_status().ok()?.bytes().await.ok()?).ok()?))
}

async fn list(State(plane): Plane, caller: Caller) -> JsonResult<ClusterSettings> {
    caller.require(Action::NodeView, Object::Cluster)?;
    let instances = of_instances(&plane, &super::members::all(&plane).await?).await;
    Ok(Json(view(&plane, &*plane.cluster_settings()?, &instances)))
}

async fn change(
    State(plane): Plane,
    caller: Caller,
    Extension(warnings): Extension<Warnings>,
    body: Deferred<SettingsChange>,
) -> JsonResult<ClusterSettings> {
    caller.require_root()?;
    let SettingsChange { settings, force } = body.read_or_default().await?;
    let before = plane.cluster_settings()?;
    before.values.changed(&settings, &plane.settings, 0).map_err(ApiError::invalid)?;
    let instances = of_instances(&plane, &super::members::all(&plane).await?).await;
    let names_stores = STORE_KEYS.iter().any(|key| settings.contains_key(*key));
    if names_stores && !before.stores.is_empty() {
        super::tiers::wait_for_reports(&plane).await?;
    }
    let signed =
        settings.iter().map(|(key, value)| format!("{}{key}", if value.is_null() { '-' } else { '+' }));
    let author = caller.author.about(Vec::from_iter(signed).join(", "));
    let (holders, shared) = (plane.tiers().running_holders(clock::since_boot()), Arc::clone(&plane));
    let must_recheck = names_stores && !plane.tiers().cluster_store_problems(clock::since_boot()).is_empty();
    let written = author.write(&plane, move |tx| {
        let old = Values::read(tx, &shared.settings)?;
        let mut new =
            old.changed(&settings, &shared.settings, clock::wall_millis()).map_err(ApiError::invalid)?;
        if must_recheck {
            new.renew_stores(clock::wall_millis());
        }
        let change =
            Change { old: &old, new: &new, holders: &holders, force, now_s: clock::wall().as_secs() };
        let warnings = change.prepare(tx)?.map_err(ApiError::conflict)?;
        if new != old {
            new.write(tx, &shared.settings)?;
        }
        Ok::<_, ApiError>(warnings)
    });
    written.await?.into_iter().for_each(|warning| warnings.add(warning));
    plane.wake_placement();
    let after = plane.cluster_settings()?;
    if names_stores && after.values.stores_revision > 0 {
        for node_id in wait_for_checks(&plane, after.values.stores_revision).await? {
            warnings.add(format!("{node_id} has not confirmed the stores yet; see `felix cluster health`"));
        }
    }
    Ok(Json(view(&plane, &after, &instances)))
}

/// Waits until the running brokers have checked this revision of the stores. Returns those that have no result.
async fn wait_for_checks(plane: &ControlPlane, revision: u64) -> Result<Vec<String>, ApiError> {
    let began = Instant::now();
    loop {
        let running: Vec<String> = plane.supervise(|supervisor, now| {
            let ids = supervisor.nodes().map(|node| &node.node_id);
            ids.filter(|node_id| supervisor.is_up(node_id, now)).cloned().collect()
        })?;
        let (pending, has_failed) = {
            let tiers = plane.tiers();
            let pending = Vec::from_iter(running.into_iter().filter(|id| !tiers.has_checked(id, revision)));
            (pending, !tiers.cluster_store_problems(clock::since_boot()).is_empty())
        };
        let is_over = pending.is_empty() && (!has_failed || began.elapsed() >= FAILED_CHECK_WAIT);
        if is_over || began.elapsed() >= CHECK_WAIT || plane.is_draining() {
            return Ok(pending);
        }
        tokio::time::sleep(CHECK_POLL).await;
    }
}

fn view(
    plane: &ControlPlane,
    cluster: &Resolved,
    instances: &BTreeMap<String, InstanceSettings>,
) -> ClusterSettings {
    let (tiers, now) = (plane.tiers(), clock::since_boot());
    let holders = tiers.running_holders(now);
    let item = |key: &'static str| {
        let brokers = holders.iter().filter(|holder| {
            let name = &holder.store.name;
            !holder.inherited && cluster.stores.contains_key(name) && cluster.values.key_of_store(name) == key
        });
        let instances = instances.iter().filter(|(_, instance)| instance.overrides.contains(key));
        let names = brokers.map(|holder| &holder.node_id).chain(instances.map(|(url, _)| url));
        let overridden_by = Vec::from_iter(BTreeSet::from_iter(names.cloned()));
        ClusterSetting { key: key.to_owned(), value: cluster.values.show(key), overridden_by }
    };
    let problems = tiers.cluster_store_problems(now).into_values();
    ClusterSettings {
        items: keys().map(item).collect(),
        problems: problems
            .map(|problem| format!("{}: {}", problem.brokers.join(", "), problem.message))
            .collect(),
    }
}
