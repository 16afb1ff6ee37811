//! `.../streams/{stream}/backups`: the steps of a stream's backup, which brokers carry out, and abandoning its history.
//! Invariants: every name is valid before it reaches a broker, which builds object paths from them; only callers with
//! `node.view` learn where a store is; only operators reach the backups of a deleted tenant.

use std::ops::Range;

use axum::Json;
use axum::extract::{Path, State};
use axum::http::StatusCode;
use felix_control::{
    Action, Assignment, AssignmentKey, BACKUP_FORMAT, Backup, BackupRequest, CopyProgress, DEFAULT_STORE,
    NameKind, OFFLOAD_BACKUP_PREFIX, Object, Page, ResourceKind, RestoreSource, StoreAction, StoreOutcome,
    Stream, StreamKey, VerifyProgress, check_name,
};

use super::auth::{Caller, TenantCaller};
use super::error::ApiError;
use super::openapi::Routes;
use super::page::Params;
use super::request::Deferred;
use super::tiers::Stores;
use super::{JsonResult, Plane};
use crate::access::audit::TenantDeletion;
use crate::catalog::CatalogError;
use crate::catalog::recovery::Hold;
use crate::clock;
use crate::limits::BACKUP_BYTES_MAX;
use crate::process::plane::ControlPlane;
use crate::store::row;

pub(crate) fn routes(routes: &mut Routes) {
    let all = "/v1/tenants/{tenant_id}/namespaces/{namespace}/streams/{stream}/backups";
    routes.add(&format!("GET {all}?store"), "List a stream's backups and offloaded histories", list);
    routes.add(
        &format!("POST {all}/{{backup}}/shards/{{shard}}?store&until"),
        "Copy a shard's next records into a backup",
        copy,
    );
    routes.add(&format!("PUT {all}/{{backup}}?store"), "Complete a backup", finish);
    routes.add(&format!("DELETE {all}/{{backup}}?store&made_by"), "Delete a backup", delete);
    let shard = format!("{all}/{{backup}}/shards/{{shard}}");
    routes.add(&format!("GET {shard}?store&from&until"), "Verify a shard's next records in a backup", verify);
    routes.add(
        &format!("POST {shard}/repair?store&from&until"),
        "Verify a shard's next records in a backup, and copy the damaged ones again",
        repair,
    );
    super::histories::routes(routes);
}

/// A stream name that the caller manages, and a store that a broker has.
struct Target {
    key: StreamKey,
    stream: Option<Stream>,
    store: String,
    stores: Stores,
    sees_locations: bool,
    horizon: Option<TenantDeletion>,
}

impl Target {
    /// Without `store`, it is the cluster's backup store, the stream's tier or else the default store.
    async fn read(
        plane: &ControlPlane,
        caller: &Caller,
        key: StreamKey,
        store: Option<&str>,
    ) -> Result<Target, ApiError> {
        let stream: Option<Stream> =
            plane.ledger.get(row::stream(&key.tenant_id, &key.namespace, &key.stream))?;
        let tier_store = stream.as_ref().and_then(|stream| stream.stores().next());
        let store = store
            .or(plane.cluster_settings()?.backup_store())
            .or(tier_store)
            .unwrap_or(DEFAULT_STORE)
            .to_owned();
        let stores = Stores::read(plane, &[&store]).await?;
        stores.require(&store)?;
        require_confirmed(plane, caller)?;
        let sees_locations = caller.allows(Action::NodeView, Object::Cluster);
        let horizon = caller.horizon(plane, &key.tenant_id)?;
        Ok(Target { key, stream, store, stores, sees_locations, horizon })
    }

    /// The backups and offloaded histories that the caller may see.
    async fn list(&self, plane: &ControlPlane) -> Result<Vec<Backup>, ApiError> {
        let StoreOutcome::Listed(mut all) = self.run(plane, None, StoreAction::List).await? else {
            return Err(wrong_result());
        };
        all.retain(|backup| self.horizon.is_none_or(|deletion| deletion.precedes(backup)));
        Ok(all)
    }

    /// Refuses a backup that an earlier tenant of the same name may have made.
    async fn require_own(&self, plane: &ControlPlane, name: &str) -> Result<(), ApiError> {
        match self.horizon.is_none() || self.list(plane).await?.iter().any(|backup| backup.name == name) {
            true => Ok(()),
            false => Err(ApiError::not_found(format!(
                "the tenant has no complete backup `{name}`; others in the store need tenant.manage on cluster:*"
            ))),
        }
    }

    /// The stream, if its records can be copied to the store.
    fn source(&self) -> Result<&Stream, ApiError> {
        let stream = self.stream.as_ref().ok_or_else(|| ApiError::not_found("the stream does not exist"))?;
        if !stream.durable {
            return Err(ApiError::conflict("an in-memory stream has no log to back up"));
        }
        if stream.is_restoring() {
            return Err(ApiError::conflict("the stream is still being restored"));
        }
        self.stores.require_region(stream, &self.store)?;
        Ok(stream)
    }

    /// The broker that leads a shard of [`Target::source`].
    fn leader(&self, plane: &ControlPlane, shard: u32) -> Result<String, ApiError> {
        let shards = self.source()?.shards;
        if shard >= shards {
            return Err(ApiError::not_found(format!("the stream has shards 0 to {}", shards - 1)));
        }
        let StreamKey { tenant_id, namespace, stream } = self.key.clone();
        let key = AssignmentKey { tenant_id, namespace, kind: ResourceKind::Stream, stream, shard };
        let assignment: Option<Assignment> = plane.ledger.get(row::assignment(&key))?;
        Ok(assignment.ok_or_else(|| ApiError::not_ready("the shard has no leader yet"))?.leader)
    }

    /// Checks that no stream still needs the backup.
    fn require_no_restore(&self, plane: &ControlPlane, backup: &str) -> Result<(), ApiError> {
        let StreamKey { tenant_id, namespace, stream } = &self.key;
        let reads = |other: &Stream| {
            let source = other.tier.as_ref().and_then(|tier| tier.restore.as_ref());
            source.is_some_and(|from| {
                (&from.store, &from.namespace, &from.stream, &*from.backup)
                    == (&self.store, namespace, stream, backup)
            })
        };
        let streams = plane.ledger.list::<Stream>(&row::streams())?;
        match streams
            .iter()
            .find(|other| other.tenant_id == *tenant_id && other.is_restoring() && reads(other))
        {
            Some(Stream { namespace, stream, .. }) => Err(ApiError::conflict(format!(
                "`{namespace}/{stream}` is being restored from this backup; wait for it, or abort it with `felix stream rm`"
            ))),
            None => Ok(()),
        }
    }

    async fn run(
        &self,
        plane: &ControlPlane,
        node_id: Option<String>,
        action: StoreAction,
    ) -> Result<StoreOutcome, ApiError> {
        if !matches!(action, StoreAction::List | StoreAction::Verify { .. })
            && let Some(hold) = plane.ledger.view(Hold::read)?
        {
            return Err(ApiError::conflict(hold.refusal()));
        }
        let mut drain = plane.drain_signal();
        let mut outcome = tokio::select! {
            outcome = plane.relay.run(node_id, &self.store, self.key.clone(), action) => outcome,
            _ = drain.wait_for(|draining| *draining) => return Err(ApiError::stopping()),
        };
        let messages: Vec<&mut String> = match &mut outcome {
            _ if self.sees_locations => Vec::new(),
            Err(failure) => vec![&mut failure.message],
            Ok(StoreOutcome::Listed(all)) => all
                .iter_mut()
                .flat_map(|backup| &mut backup.problem)
                .map(|problem| &mut problem.message)
                .collect(),
            Ok(StoreOutcome::Verified(step)) => {
                step.damage.iter_mut().map(|damage| &mut damage.problem).collect()
            }
            Ok(_) => Vec::new(),
        };
        for message in messages {
            *message = plane.tiers().without_locations(message);
        }
        Ok(outcome?)
    }

    /// Runs a step that changes the store, and adds it to the audit log.
    async fn change(
        &self,
        plane: &ControlPlane,
        caller: &Caller,
        action: StoreAction,
        what: String,
    ) -> Result<(), ApiError> {
        let StoreOutcome::Done = self.run(plane, None, action).await? else { return Err(wrong_result()) };
        let StreamKey { tenant_id, namespace, stream } = &self.key;
        caller
            .author
            .about(format!("{what} of {tenant_id}/{namespace}/{stream} in {}", self.store))
            .record(plane)
            .await
    }
}

async fn list(
    State(plane): Plane,
    TenantCaller(caller): TenantCaller,
    Path((tenant, namespace, stream)): Path<(String, String, String)>,
    params: Params,
) -> JsonResult<Page<Backup>> {
    let key = authorize(&caller, [tenant, namespace, stream], None)?;
    let items = Target::read(&plane, &caller, key, params.get("store")).await?.list(&plane).await?;
    Ok(Json(Page { items, next_cursor: None }))
}

/// An outdated catalog may have a tenant that was deleted since, and the store its successor's backups.
fn require_confirmed(plane: &ControlPlane, caller: &Caller) -> Result<(), ApiError> {
    match !caller.is_operator() && plane.ledger.view(Hold::read)?.is_some() {
        true => Err(ApiError::conflict(
            "the catalog was restored and is not confirmed, so only operators can use backups",
        )),
        false => Ok(()),
    }
}

/// Refuses to restore a backup that an earlier tenant of the same name may have made.
pub(crate) async fn require_own(
    plane: &ControlPlane,
    caller: &Caller,
    tenant: &str,
    source: &RestoreSource,
) -> Result<(), ApiError> {
    require_confirmed(plane, caller)?;
    if caller.horizon(plane, tenant)?.is_none() {
        return Ok(());
    }
    let key = authorize(caller, [tenant.to_owned(), source.namespace.clone(), source.stream.clone()], None)?;
    if let Some(history) = &source.history {
        Target::read(plane, caller, key.clone(), Some(&history.store))
            .await?
            .require_own(plane, &history.name)
            .await?;
    }
    Target::read(plane, caller, key, Some(&source.store)).await?.require_own(plane, &source.backup).await
}

async fn copy(
    State(plane): Plane,
    TenantCaller(caller): TenantCaller,
    Path((tenant, namespace, stream, backup, shard)): Path<(String, String, String, String, u32)>,
    params: Params,
) -> JsonResult<CopyProgress> {
    let key = authorize(&caller, [tenant, namespace, stream], Some(&backup))?;
    let until = params.number("until")?;
    let target = Target::read(&plane, &caller, key, params.get("store")).await?;
    let (leader, incarnation) = (target.leader(&plane, shard)?, target.source()?.incarnation);
    match target.run(&plane, Some(leader), StoreAction::Copy { backup, incarnation, shard, until }).await? {
        StoreOutcome::Copied(progress) => Ok(Json(progress)),
        _ => Err(wrong_result()),
    }
}

async fn finish(
    State(plane): Plane,
    TenantCaller(caller): TenantCaller,
    Path((tenant, namespace, stream, name)): Path<(String, String, String, String)>,
    params: Params,
    body: Deferred<BackupRequest>,
) -> JsonResult<Backup> {
    let key = authorize(&caller, [tenant, namespace, stream], Some(&name))?;
    let BackupRequest { shards, versions, groups, kafka_groups } = body.read(BACKUP_BYTES_MAX).await?;
    let target = Target::read(&plane, &caller, key, params.get("store")).await?;
    let stream = target.source()?.clone();
    if stream.growth.iter().any(|growth| growth.from as usize == shards.len()) {
        return Err(ApiError::invalid(
            "the stream has gained shards during the backup; run the backup again",
        ));
    }
    if shards.len() != stream.shards as usize || shards.iter().any(|shard| shard.start > shard.end) {
        return Err(ApiError::invalid("shards must have the copied range of each shard"));
    }
    if versions.len() > shards.len() {
        return Err(ApiError::invalid("versions must not be longer than shards"));
    }
    if groups.iter().any(|group| group.shard >= stream.shards) {
        return Err(ApiError::invalid("groups names a shard that the stream does not have"));
    }
    let (what, created_at_millis) = (format!("+backup {name}"), clock::wall_millis());
    let backup = Backup {
        format: BACKUP_FORMAT,
        name,
        created_at_millis,
        stream,
        shards,
        groups,
        kafka_groups,
        cluster: Some(plane.ledger.cluster_id().to_owned()),
        foreign: false,
        problem: None,
    };
    let action = StoreAction::Finish { backup: Box::new(backup.clone()), versions };
    target.change(&plane, &caller, action, what).await?;
    Ok(Json(backup))
}

async fn delete(
    State(plane): Plane,
    TenantCaller(caller): TenantCaller,
    Path((tenant, namespace, stream, backup)): Path<(String, String, String, String)>,
    params: Params,
) -> Result<StatusCode, ApiError> {
    let key = authorize(&caller, [tenant, namespace, stream], Some(&backup))?;
    let what = format!("-backup {backup}");
    let made_by = params.get("made_by").map(str::to_owned);
    let target = Target::read(&plane, &caller, key, params.get("store")).await?;
    target.require_own(&plane, &backup).await?;
    target.require_no_restore(&plane, &backup)?;
    target.change(&plane, &caller, StoreAction::Delete { backup, made_by }, what).await?;
    Ok(StatusCode::NO_CONTENT)
}

async fn verify(
    State(plane): Plane,
    TenantCaller(caller): TenantCaller,
    Path((tenant, namespace, stream, backup, shard)): Path<(String, String, String, String, u32)>,
    params: Params,
) -> JsonResult<VerifyProgress> {
    let key = authorize(&caller, [tenant, namespace, stream], None)?;
    check_name(NameKind::Backup, &backup).map_err(CatalogError::from)?;
    let Range { start: from, end: until } = offsets(&params)?;
    let target = Target::read(&plane, &caller, key, params.get("store")).await?;
    target.require_own(&plane, &backup).await?;
    match target.run(&plane, None, StoreAction::Verify { backup, shard, from, until }).await? {
        StoreOutcome::Verified(progress) => Ok(Json(progress)),
        _ => Err(wrong_result()),
    }
}

async fn repair(
    State(plane): Plane,
    TenantCaller(caller): TenantCaller,
    Path((tenant, namespace, stream, backup, shard)): Path<(String, String, String, String, u32)>,
    params: Params,
) -> JsonResult<VerifyProgress> {
    let key = authorize(&caller, [tenant, namespace, stream], Some(&backup))?;
    let Range { start: from, end: until } = offsets(&params)?;
    let target = Target::read(&plane, &caller, key, params.get("store")).await?;
    let (leader, incarnation) = (target.leader(&plane, shard)?, target.source()?.incarnation);
    match target
        .run(&plane, Some(leader), StoreAction::Repair { backup, incarnation, shard, from, until })
        .await?
    {
        StoreOutcome::Verified(progress) => Ok(Json(progress)),
        _ => Err(wrong_result()),
    }
}

fn offsets(params: &Params) -> Result<Range<u64>, ApiError> {
    let until = params.number("until")?;
    let until = until.ok_or_else(|| ApiError::invalid("until must be the shard's end in the backup"))?;
    Ok(params.number("from")?.unwrap_or(0)..until)
}

pub(super) fn authorize(
    caller: &Caller,
    path: [String; 3],
    backup: Option<&str>,
) -> Result<StreamKey, ApiError> {
    let [tenant_id, namespace, stream] = path;
    caller.require(
        Action::StreamManage,
        Object::Stream { tenant: &tenant_id, namespace: &namespace, stream: &stream },
    )?;
    let names = [(NameKind::Namespace, &*namespace), (NameKind::Stream, &*stream)].into_iter();
    for (kind, name) in names.chain(backup.map(|name| (NameKind::Backup, name))) {
        check_name(kind, name).map_err(CatalogError::from)?;
    }
    if backup.is_some_and(|name| name.starts_with(OFFLOAD_BACKUP_PREFIX)) {
        return Err(ApiError::invalid(format!(
            "names that start with `{OFFLOAD_BACKUP_PREFIX}` belong to offloaded histories, which can only be restored"
        )));
    }
    Ok(StreamKey { tenant_id, namespace, stream })
}

fn wrong_result() -> ApiError {
    tracing::error!("a broker returned the wrong kind of result for a backup step");
    ApiError::internal()
}
