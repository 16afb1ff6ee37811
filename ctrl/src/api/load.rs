//! Brokers' load reports, `/v1/cluster/load`, and moving shards because of their load.

use axum::Json;
use axum::extract::State;
use felix_control::{
    Action, Assignment, AssignmentKey, AutoBalance, BalancePlan, BalanceRequest, BrokerMove, ClusterLoad,
    CoreMove, CorePlan, LOAD_REPORT_ITEMS_MAX, LoadAck, LoadReport, Object, ObjectKind, PinRequest,
    ResourceKind,
};

use super::auth::{Caller, NodeCaller};
use super::error::ApiError;
use super::openapi::Routes;
use super::page::Params;
use super::placement::{ATTEMPTS_MAX, find};
use super::request::Deferred;
use super::{JsonResult, Plane};
use crate::catalog::events;
use crate::clock;
use crate::limits::REPLICA_REPORT_BYTES_MAX;
use crate::placement::load::auto::Round;
use crate::placement::load::balance::{Destination, Move, Rules};
use crate::placement::load::history::{LoadHistory, Subject};
use crate::placement::load::view::Selection;
use crate::placement::{assignment, balancer, failover};
use crate::store::ledger::WriteError;
use crate::store::row;

const TOP_DEFAULT: u64 = 100;

/// Bounds on the volumes of one report.
const VOLUMES_MAX: usize = 1_024;
const PATH_BYTES_MAX: usize = 4_096;

pub(crate) fn routes(routes: &mut Routes) {
    routes.add("POST /v1/nodes/{node_id}/load", "Report the load of a broker's cores and shards", report);
    routes.add(
        "POST /v1/nodes/{node_id}/routes",
        "Report the assignments that a broker routes by",
        super::served::report,
    );
    routes.add(
        "GET /v1/cluster/load?top&tenant&namespace&name",
        "Show the load of brokers, shards, streams and groups",
        view,
    );
    routes.add(
        "GET /v1/cluster/load/history?node&tenant&namespace&name&kind&group",
        "Show the last 15 minutes of the cluster, a broker, a stream, a cache or a group",
        history,
    );
    routes.add("GET /v1/placement/cores?node", "Plan pins that even out the load of the cores", plan);
    routes.add("POST /v1/placement/balance", "Move leaders to the brokers with the least load", balance);
    routes.add("GET /v1/placement/auto-balance", "Show whether shards are balanced by load", auto_balance);
    routes.add("PUT /v1/placement/auto-balance", "Turn balancing by load on or off", set_auto_balance);
    routes.add("POST /v1/shard-pins", "Pin a shard to a core, or remove its pin", pin);
}

async fn report(
    State(plane): Plane,
    NodeCaller { node_id, .. }: NodeCaller,
    body: Deferred<LoadReport>,
) -> JsonResult<LoadAck> {
    let report = body.read(REPLICA_REPORT_BYTES_MAX).await?;
    let items: usize = report.shards.iter().map(|shard| 1 + shard.groups.len()).sum();
    let cores: usize = report.cores.iter().map(|core| 1 + core.full_pools.len()).sum();
    if items.max(cores).max(report.moves.len()) > LOAD_REPORT_ITEMS_MAX {
        return Err(ApiError::invalid("too many cores, shards or groups"));
    }
    if report.volumes.len() > VOLUMES_MAX
        || report.volumes.iter().any(|volume| volume.path.len() > PATH_BYTES_MAX)
    {
        return Err(ApiError::invalid("too many volumes, or a path that is too long"));
    }
    super::growth::note_commits(&plane, &report).await?;
    let reporter = node_id.clone();
    let (ack, storage, steps) = plane
        .with_loads(move |loads, supervisor, now| {
            (
                loads.report(supervisor, &reporter, report, now),
                loads.storage(&reporter),
                loads.growth_steps(supervisor, now),
            )
        })
        .await?;
    let mut ack =
        ack.ok_or_else(|| ApiError::conflict("the report is not from the registered process of this node"))?;
    super::growth::advance(&plane, steps).await?;
    plane.supervise(|supervisor, now| {
        storage.into_iter().for_each(|storage| supervisor.report_storage(&node_id, storage));
        supervisor.order_holds(&node_id, now, &mut ack);
    })?;
    Ok(Json(LoadAck { volumes: Some(super::volumes::advance(&plane, node_id).await?), ..ack }))
}

/// A caller who may view the cluster sees everything. Others see the streams and caches that they manage.
async fn view(State(plane): Plane, caller: Caller, params: Params) -> JsonResult<ClusterLoad> {
    let brokers = caller.allows(Action::NodeView, Object::Cluster);
    if !brokers && !caller.allows_any(Action::CacheManage, ObjectKind::Cache) {
        caller.require_any(Action::StreamManage, ObjectKind::Stream)?;
    }
    let limit = usize::try_from(params.number("top")?.unwrap_or(TOP_DEFAULT)).unwrap_or(usize::MAX);
    let view = plane.with_loads(move |loads, supervisor, now| {
        let streams = |key: &AssignmentKey| {
            let (tenant, namespace, name) = (&*key.tenant_id, &*key.namespace, &*key.stream);
            let filters = [("tenant", tenant), ("namespace", namespace), ("name", name)];
            filters.iter().all(|(filter, value)| params.get(filter).is_none_or(|wanted| wanted == *value))
                && (brokers || manages(&caller, key))
        };
        loads.view(supervisor, &Selection { brokers, streams: &streams, shards: limit, limit }, now)
    });
    Ok(Json(view.await?))
}

fn manages(caller: &Caller, key: &AssignmentKey) -> bool {
    let (tenant, namespace, name) = (&*key.tenant_id, &*key.namespace, &*key.stream);
    caller.tenant.as_deref() == Some(tenant)
        && match key.kind {
            ResourceKind::Stream => {
                caller.allows(Action::StreamManage, Object::Stream { tenant, namespace, stream: name })
            }
            ResourceKind::Cache => {
                caller.allows(Action::CacheManage, Object::Cache { tenant, namespace, cache: name })
            }
        }
}

async fn history(State(plane): Plane, caller: Caller, params: Params) -> JsonResult<LoadHistory> {
    let kind = match params.get("kind") {
        Some("cache") => ResourceKind::Cache,
        Some("stream") | None => ResourceKind::Stream,
        Some(_) => return Err(ApiError::invalid("kind: expected stream or cache")),
    };
    let subject = match ["node", "tenant", "namespace", "name", "group"].map(|name| params.get(name)) {
        [None, None, None, None, None] => Subject::Cluster,
        [Some(node), None, None, None, None] => Subject::Broker(node.to_owned()),
        [None, Some(tenant), Some(namespace), Some(name), group] => {
            let key = Subject::key(tenant, namespace, name, kind);
            group.map_or(Subject::Stream(key.clone()), |group| Subject::Group(key, group.to_owned()))
        }
        _ => return Err(ApiError::invalid("give either `node`, or `tenant`, `namespace` and `name`")),
    };
    if !matches!(&subject, Subject::Stream(key) | Subject::Group(key, _) if manages(&caller, key)) {
        caller.require(Action::NodeView, Object::Cluster)?;
    }
    let items = plane.with_loads(move |loads, _, now| loads.history(&subject, now)).await?;
    Ok(Json(LoadHistory { items }))
}

async fn plan(State(plane): Plane, caller: Caller, params: Params) -> JsonResult<CorePlan> {
    caller.require(Action::NodeView, Object::Cluster)?;
    let plan = plane.with_loads(move |loads, supervisor, now| {
        let node_id = params.get("node");
        node_id
            .is_none_or(|id| supervisor.node(id).is_some())
            .then(|| loads.balance(supervisor, node_id, now))
    });
    plan.await?.map(Json).ok_or_else(|| ApiError::not_found("the node does not exist"))
}

async fn balance(
    State(plane): Plane,
    caller: Caller,
    body: Deferred<BalanceRequest>,
) -> JsonResult<BalancePlan> {
    caller.require(Action::NodeManage, Object::Cluster)?;
    let BalanceRequest { dry_run } = body.raw().await?.parse(&[])?;
    let planned = plane.with_loads(|loads, supervisor, now| {
        (
            supervisor.policy.paused,
            supervisor.is_settled(now).then(|| loads.plan(supervisor, Rules::BROKERS, &|_| true, now)),
        )
    });
    let (paused, moves) = planned.await?;
    let moves = moves.ok_or_else(|| {
        ApiError::conflict(
            "a broker is down, draining or has only just returned; see `felix cluster health` and retry",
        )
    })?;
    let item = |Move { row, to, percent, .. }: &Move| {
        let Destination::Broker(decision) = to else { return None };
        let (from, to, copies) = (row.leader.clone(), decision.to.clone(), !row.has_member(&decision.to));
        Some(BrokerMove { key: row.key.clone(), from, to, copies, busy_percent: *percent })
    };
    let mut items = Vec::from_iter(moves.iter().filter_map(item));
    if !dry_run && !moves.is_empty() {
        let (round, began) = (Round { moves, balanced_by_load: true }, clock::since_boot());
        let written = caller.author.write(&plane, move |tx| balancer::write(tx, &round)).await?;
        failover::announce(&plane, &written, began)?;
        plane.reported.notify_one();
        items.retain(|item| written.iter().any(|decision| decision.row.key == item.key));
    }
    Ok(Json(BalancePlan { paused, items }))
}

async fn auto_balance(State(plane): Plane, caller: Caller) -> JsonResult<AutoBalance> {
    caller.require(Action::NodeView, Object::Cluster)?;
    Ok(Json(AutoBalance { enabled: plane.ledger.view(balancer::is_enabled)? }))
}

async fn set_auto_balance(
    State(plane): Plane,
    caller: Caller,
    body: Deferred<AutoBalance>,
) -> JsonResult<AutoBalance> {
    caller.require(Action::NodeManage, Object::Cluster)?;
    let AutoBalance { enabled } = body.raw().await?.parse(&[])?;
    let written = caller.author.write(&plane, move |tx| {
        if balancer::is_enabled(tx)? != enabled {
            let message = format!("balancing by load was turned {}", if enabled { "on" } else { "off" });
            events::record_now(tx, "auto_balance_set", "cluster", message)?;
        }
        tx.put(row::auto_balance(), &enabled);
        Ok::<_, ApiError>(())
    });
    written.await?;
    Ok(Json(AutoBalance { enabled }))
}

async fn pin(State(plane): Plane, caller: Caller, body: Deferred<PinRequest>) -> JsonResult<CoreMove> {
    caller.require(Action::NodeManage, Object::Cluster)?;
    let document = body.raw().await?;
    // An error in a flattened part would not name its field.
    document.parse::<AssignmentKey>(&["core", "dry_run"])?;
    let PinRequest { key, core, dry_run } = document.parse(&[])?;
    for _ in 0..ATTEMPTS_MAX {
        let row: Assignment = find(&plane, &key)?;
        let shard = row.shard_ref();
        let planned = plane
            .with_loads(move |loads, supervisor, now| loads.check_pin(supervisor, shard, core, now))
            .await??;
        if dry_run || row.pinned_core == core {
            return Ok(Json(planned));
        }
        let written = caller.author.write(&plane, move |tx| {
            let written = assignment::amend(tx, &row, |row| row.pinned_core = core)?;
            if written {
                let place =
                    core.map_or("no longer pinned".to_owned(), |core| format!("pinned to core {core}"));
                events::record_now(tx, "shard_pinned", &row.leader, format!("{} is {place}", row.key))?;
            }
            Ok::<_, WriteError>(written)
        });
        if written.await? {
            return Ok(Json(planned));
        }
    }
    Err(WriteError::Busy.into())
}
