//! `/v1/cluster/recovery`, and brokers' evidence that the catalog was rolled back.

use std::collections::BTreeMap;

use axum::Json;
use axum::extract::State;
use felix_control::{
    Action, Definition, Lifecycle, Node, Object, RecoveryCause, RecoveryConfirmation, RecoveryView,
    Retention, SettingsSource, TierRef, UnlistedShard,
};

use super::auth::Caller;
use super::error::ApiError;
use super::openapi::Routes;
use super::request::Document;
use super::{JsonResult, Plane};
use crate::catalog::feed::{self, Feed};
use crate::catalog::recovery::{self, Hold, newer};
use crate::process::plane::ControlPlane;
use crate::store::ledger::Tx;
use crate::store::{StoreError, row};
use crate::{catalog, clock};

pub(crate) fn routes(routes: &mut Routes) {
    routes.add("GET /v1/cluster/recovery", "Compare a restored catalog with the brokers' settings", get);
    routes.add("POST /v1/cluster/recovery/confirm", "Let a restored catalog delete data again", confirm);
}

async fn get(State(plane): Plane, caller: Caller) -> JsonResult<RecoveryView> {
    caller.require(Action::NodeView, Object::Cluster)?;
    Ok(Json(view(&plane)?))
}

/// The open recovery, if there is one.
pub(crate) fn view(plane: &ControlPlane) -> Result<RecoveryView, StoreError> {
    plane.ledger.view(|tx| {
        let Some(hold) = Hold::read(tx)? else { return Ok(RecoveryView::default()) };
        if hold.is_drill() {
            return Ok(RecoveryView { recovery: Some(hold.recovery), ..RecoveryView::default() });
        }
        let nodes = tx.list::<Node>(&row::nodes())?.into_iter();
        let silent = nodes.filter(|node| {
            node.status.lifecycle != Lifecycle::Left && !plane.newer_settings().contains_key(&node.node_id)
        });
        let orders = tx.list::<TierRef>(&row::all_tier_deletions())?.into_iter();
        let name = |TierRef { key, store, .. }: TierRef| {
            format!("{}/{}/{} in {store}", key.tenant_id, key.namespace, key.stream)
        };
        Ok(RecoveryView {
            silent_brokers: silent.map(|node| node.node_id).collect(),
            pending_deletions: orders.filter(|order| hold.withholds(order)).map(name).collect(),
            differences: newer::find(tx, &reported(plane))?
                .iter()
                .flat_map(|resource| resource.differences())
                .collect(),
            recovery: Some(hold.recovery),
        })
    })
}

fn reported(plane: &ControlPlane) -> Vec<Definition> {
    plane.newer_settings().values().flatten().cloned().collect()
}

async fn confirm(
    State(plane): Plane,
    caller: Caller,
    Document(body): Document<RecoveryConfirmation>,
) -> JsonResult<RecoveryView> {
    caller.require_root()?;
    let complete = view(&plane)?.silent_brokers.is_empty();
    let reports = Reports { newer: reported(&plane), unlisted: plane.unlisted_shards().clone(), complete };
    caller.author.write(&plane, move |tx| confirm_in(tx, &reports, body.settings)).await?;
    plane.wake_placement();
    Ok(Json(view(&plane)?))
}

/// What the brokers know that the catalog does not.
struct Reports {
    newer: Vec<Definition>,
    unlisted: BTreeMap<String, Vec<UnlistedShard>>,
    /// Every broker has reported.
    complete: bool,
}

fn confirm_in(tx: &mut Tx<'_>, reports: &Reports, source: Option<SettingsSource>) -> Result<(), ApiError> {
    let Some(hold) = Hold::read(tx)? else { return Ok(()) };
    if hold.is_drill() {
        return Err(ApiError::conflict(
            "a drill cannot be confirmed; to replace the original cluster, restore the backup without --drill",
        ));
    }
    let newer = newer::find(tx, &reports.newer)?;
    if source.is_none() && newer.iter().any(|resource| !resource.differences().is_empty()) {
        return Err(ApiError::conflict(
            "brokers have newer settings than the catalog; choose whose apply with `--settings brokers` or \
             `--settings catalog`",
        ));
    }
    let revised: Vec<_> =
        newer.iter().map(|resource| resource.resolve(source.unwrap_or(SettingsSource::Brokers))).collect();
    for definition in &revised {
        catalog::check_definition(definition)?;
        if let Definition::Stream(stream) = definition {
            catalog::adopt_shards(tx, stream, &reports.unlisted, reports.complete)?;
        }
    }
    Ok(recovery::confirm(tx, &revised, clock::wall_micros())?)
}

/// Opens a recovery if a broker has `newer` settings than the catalog, or has read a feed past its end.
pub(crate) async fn check_evidence(
    plane: &ControlPlane,
    node_id: &str,
    newer: Vec<Definition>,
    read_to: BTreeMap<String, u64>,
) -> Result<(), ApiError> {
    let mut numbers =
        newer.iter().map(|definition| definition.revision().number).chain(read_to.values().copied());
    if numbers.any(|number| number >= Retention::UNLIMITED) {
        return Err(ApiError::invalid("a revision or sequence is out of range"));
    }
    plane.newer_settings().insert(node_id.to_owned(), newer.clone());
    let decide = move |tx: &mut Tx<'_>| {
        let mut lost_seq = None;
        for feed in Feed::ALL {
            let next: u64 = tx.get(&feed::seq_key(feed))?.unwrap_or(0);
            lost_seq = lost_seq.max(read_to.get(feed.name()).copied().filter(|seq| *seq > next));
        }
        let now_us = clock::wall_micros();
        if let Some(seq) = lost_seq {
            recovery::advance(tx, now_us.max(seq))?;
        }
        let is_news = lost_seq.is_some() || Hold::read(tx)?.is_none() && !newer::find(tx, &newer)?.is_empty();
        if is_news {
            recovery::begin(tx, RecoveryCause::RolledBack, now_us)?;
        }
        Ok::<_, ApiError>(is_news)
    };
    // A dry run first, so that a routine report does not wait for other writes.
    if plane.ledger.view(&decide)? && plane.ledger.write(decide).await? {
        tracing::error!(
            node = node_id,
            "the catalog is older than what this broker has seen; nothing is deleted until you confirm it with \
             `felix cluster recovery`"
        );
    }
    Ok(())
}
