//! Brokers' replica reports, `/v1/cluster/{health,events}` and `/v1/audit`.

use std::sync::Arc;

use axum::Json;
use axum::extract::State;
use felix_control::{
    Action, AuditEntry, BrokerReport, ClusterEvent, ClusterHealth, NODE_ID_BYTES_MAX, Object, Page, Quorum,
    REPORT_REPLICAS_MAX, ReplicaStatus, ReportAck, check_node_id,
};

use super::auth::{Caller, NodeCaller};
use super::error::ApiError;
use super::openapi::Routes;
use super::page::Params;
use super::request::Deferred;
use super::{JsonResult, Plane};
use crate::catalog::events;
use crate::limits::{MEMBERS_MAX, REPLICA_REPORT_BYTES_MAX};
use crate::store::ledger::WriteError;
use crate::store::row;
use crate::{clock, health};

pub(crate) fn routes(routes: &mut Routes) {
    routes.add("POST /v1/nodes/{node_id}/replicas", "Report the state of a broker's replicas", report);
    routes.add("GET /v1/cluster/health", "List what is unavailable or degraded", health);
    routes.add("GET /v1/cluster/events?limit&cursor", "List recent events", events);
    routes.add("GET /v1/audit?limit&cursor", "List changes made through the API, oldest first", audit);
}

async fn report(
    State(plane): Plane,
    NodeCaller { node_id, .. }: NodeCaller,
    body: Deferred<BrokerReport>,
) -> JsonResult<ReportAck> {
    let report = body.read(REPLICA_REPORT_BYTES_MAX).await?;
    let oversized = |status: &ReplicaStatus| {
        status.followers.len() > MEMBERS_MAX
            || status.followers.iter().any(|follower| follower.node_id.len() > NODE_ID_BYTES_MAX)
    };
    if report.replicas.len().max(report.suspects.len()).max(report.memberships.len()) > REPORT_REPLICAS_MAX
        || report.memberships.iter().filter_map(|membership| membership.stored.as_ref()).any(is_malformed)
        || report.replicas.iter().any(oversized)
    {
        return Err(ApiError::invalid(
            "too many replicas, members or suspects, or an invalid node id or generation",
        ));
    }
    let has_news = report.stopping
        || report.leaving
        || !(report.suspects.is_empty() && report.replicas.is_empty() && report.memberships.is_empty());
    let leaving = report.leaving;
    let mut losses = Vec::new();
    let taken = plane.supervise(|supervisor, now| {
        losses = supervisor.new_losses(&node_id, &report.replicas);
        supervisor.report(&node_id, report, now).then(|| leaving && supervisor.is_handing_over(&node_id, now))
    })?;
    let handing_over = taken
        .ok_or_else(|| ApiError::conflict("the report is not from the registered process of this node"))?;
    if has_news {
        plane.reported.notify_one();
    }
    if !losses.is_empty() {
        let recorded = plane.ledger.write(move |tx| {
            for message in &losses {
                events::record_now(tx, "records_lost", &node_id, message.clone())?;
            }
            Ok::<_, WriteError>(())
        });
        if let Err(error) = recorded.await {
            tracing::warn!(%error, "cannot store the event for lost records; see `felix cluster health`");
        }
    }
    Ok(Json(ReportAck { epoch: plane.epoch, handing_over }))
}

/// A stored membership may become an assignment, so it must be one that this control plane could have written.
fn is_malformed(stored: &Quorum) -> bool {
    let sets = [&stored.voters, &stored.next_voters];
    let salted = || stored.salted();
    let mut names =
        sets.into_iter().flatten().map(|voter| &voter.node_id).chain(salted().map(|member| &member.node_id));
    sets.iter().any(|set| set.len() > MEMBERS_MAX || !set.is_sorted_by(|a, b| a.node_id < b.node_id))
        || salted().count() > REPORT_REPLICAS_MAX
        || stored.voters_generation >= 1 << 52
        || names.any(|name| check_node_id(name).is_err())
}

async fn health(State(plane): Plane, caller: Caller) -> JsonResult<ClusterHealth> {
    caller.require(Action::NodeView, Object::Cluster)?;
    plane.wait_for_first_reports().await?;
    let mut facts = plane.ledger.view(health::Facts::read)?;
    facts.orphans = super::orphans::unresolved(&plane, |_| true)?;
    let reading = Arc::clone(&plane);
    let members = super::members::all(&plane).await?;
    let voters = members.iter().filter(|member| member.role != "learner").count();
    let cluster = plane.cluster_settings()?;
    let mismatches =
        health::check_instances(&super::settings::of_instances(&plane, &members).await, &cluster.values);
    let (mut health, facts) = plane
        .with_loads(move |loads, supervisor, now| {
            let mut health = health::check(supervisor, &facts, now);
            health.findings.extend(health::check_cores(supervisor, loads, now));
            health.findings.extend(health::check_pools(supervisor, loads, now));
            health.findings.extend(health::check_stalls(supervisor, loads, now));
            health::check_tiers(
                supervisor,
                &facts,
                &reading.tiers(),
                &cluster,
                (now, clock::wall_millis()),
                &mut health,
            );
            (health, facts)
        })
        .await?;
    health::check_recovery(&super::recovery::view(&plane)?, &mut health);
    let mut warnings = super::members::findings(&members);
    warnings.extend(plane.ledger.view(|tx| health::check_backups(tx, clock::wall().as_secs()))?);
    warnings.extend(health::check_restore(plane.ledger.get(row::cluster_restore())?));
    health.healthy &= warnings.is_empty();
    // Otherwise a rolling restart that changes a setting would wait forever for health.
    warnings.extend(mismatches);
    warnings.extend(health::check_control_plane(&health, voters).filter(|_| !plane.settings.dev));
    warnings.extend(plane.ledger.view(|tx| health::check_safety(tx, &facts.resources, health.brokers))?);
    warnings.extend(plane.ledger.view(|tx| health::check_retention(tx, &facts.resources))?);
    let after_critical = health.findings.partition_point(|finding| finding.severity == "critical");
    health.findings.splice(after_critical..after_critical, warnings);
    Ok(Json(health))
}

async fn events(State(plane): Plane, caller: Caller, params: Params) -> JsonResult<Page<ClusterEvent>> {
    caller.require(Action::NodeView, Object::Cluster)?;
    Ok(Json(params.page()?.read(&plane.ledger, &row::events(), |_| true)?))
}

/// An operator sees every entry, and a tenant's administrator sees those since the tenant was created.
async fn audit(State(plane): Plane, caller: Caller, params: Params) -> JsonResult<Page<AuditEntry>> {
    let tenant = caller.tenant.as_deref().unwrap_or_default();
    caller.require_tenant(&plane, tenant)?;
    let hidden = caller.horizon(&plane, tenant)?.map(|last| last.seq.to_be_bytes().to_vec());
    let visible = |entry: &AuditEntry| caller.is_operator() || entry.tenant_id == caller.tenant;
    Ok(Json(params.page()?.after(hidden).read(&plane.ledger, &row::audit_entries(), visible)?))
}
