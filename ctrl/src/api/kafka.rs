//! `/v1/nodes/{id}/kafka`: catalog changes that brokers request for their Kafka clients.
//! Invariants: a topic change needs both the broker's credential and the client's token, and is audited as the client;
//! its status is 409 only if the topic exists or cannot grow.

use std::collections::BTreeMap;

use axum::Json;
use axum::extract::{Path, State};
use felix_control::{
    Action, Audience, Cache, Cleanup, Grants, IssuedToken, KAFKA_GROUPS_CACHE, KAFKA_NAMESPACE,
    KafkaGroupsRequest, KeyLogin, Object, Retention, Stream, StreamCreate, StreamPatch, TopicChange,
    TopicChanged, TopicRequest,
};
use felix_wire::compression::Compression;

use super::auth::{self, Caller, TenantCaller};
use super::author::Author;
use super::error::ApiError;
use super::openapi::Routes;
use super::request::Document;
use super::tiers::{Stores, has_default_store};
use super::{JsonResult, Plane};
use crate::catalog::{self, CatalogError, Creation, quota, topic};
use crate::process::plane::ControlPlane;
use crate::store::ledger::Tx;
use crate::store::row;

pub(crate) fn routes(routes: &mut Routes) {
    routes.add("POST /v1/nodes/{node_id}/kafka/groups", "Create a tenant's store for Kafka groups", groups);
    routes.add("POST /v1/nodes/{node_id}/kafka/topics", "Change a topic for a Kafka client", topics);
    routes.add(
        "POST /v1/nodes/{node_id}/kafka/logins",
        "Trade a Kafka client's service key for a token",
        logins,
    );
    routes.add(
        "POST /v1/tenants/{tenant_id}/kafka/groups",
        "Create the store for restored Kafka groups",
        own_groups,
    );
}

async fn own_groups(
    State(plane): Plane,
    TenantCaller(caller): TenantCaller,
    Path(tenant): Path<String>,
) -> JsonResult<Cache> {
    let object = Object::Cache { tenant: &tenant, namespace: KAFKA_NAMESPACE, cache: KAFKA_GROUPS_CACHE };
    caller.require(Action::CacheManage, object)?;
    let cache = caller.author.write(&plane, move |tx| catalog::ensure_kafka_groups(tx, &tenant)).await?;
    plane.wake_placement();
    Ok(Json(cache))
}

async fn groups(
    State(plane): Plane,
    caller: Caller,
    Path(node_id): Path<String>,
    Document(body): Document<KafkaGroupsRequest>,
) -> JsonResult<Cache> {
    caller.require_node(&node_id)?;
    let author = caller.author.in_tenant(&body.tenant_id);
    let cache = author.write(&plane, move |tx| catalog::ensure_kafka_groups(tx, &body.tenant_id)).await?;
    plane.wake_placement();
    Ok(Json(cache))
}

/// Unlike `token/refresh`, it is not limited by address, which all clients of a broker would share.
async fn logins(
    State(plane): Plane,
    caller: Caller,
    Path(node_id): Path<String>,
    Document(body): Document<KeyLogin>,
) -> JsonResult<IssuedToken> {
    caller.require_node(&node_id)?;
    let issued = super::tokens::trade_key(&plane, &body.tenant_id, &body.key, Audience::Broker)?;
    issued
        .map(Json)
        .ok_or_else(|| ApiError::not_found("the service key is unknown to this tenant, or has expired"))
}

async fn topics(
    State(plane): Plane,
    caller: Caller,
    Path(node_id): Path<String>,
    Document(body): Document<TopicRequest>,
) -> JsonResult<TopicChanged> {
    caller.require_node(&node_id)?;
    if !plane.settings.kafka_admin {
        return Err(ApiError::against_policy(
            "not_enabled",
            "Kafka clients may not change topics; use `felix stream`, or set kafka_admin on felix-ctrl",
        ));
    }
    let author = authorize(&plane, &caller.author, &body)?;
    if let TopicChange::Grow { shards } = body.change
        && let Some(stream) = plane.ledger.get(row::stream(&body.tenant_id, &body.namespace, &body.stream))?
    {
        let patch = growth(&stream, shards);
        super::growth::check(&plane, stream, &patch).await?;
    }
    let tiering = Tiering::read(&plane, &body).await?;
    let outcome = if body.validate_only {
        plane.ledger.view(|tx| {
            let stream = apply(tx, &body, &tiering)?;
            quota::check(tx, &body.tenant_id)?;
            Ok(stream)
        })
    } else {
        author.write(&plane, move |tx| apply(tx, &body, &tiering)).await.inspect(|_| plane.wake_placement())
    };
    let Stream { shards, replication_factor, incarnation, .. } =
        outcome.map_err(|error| match error.code {
            "quota_exceeded" => ApiError::against_policy(error.code, error.message),
            _ => error,
        })?;
    Ok(Json(TopicChanged { shards, replication_factor, incarnation }))
}

/// Checks the client's token, and returns the author of its change.
fn authorize(plane: &ControlPlane, broker: &Author, body: &TopicRequest) -> Result<Author, ApiError> {
    let TopicRequest { tenant_id: tenant, namespace, stream, token, .. } = body;
    // A 401 would mean that the broker's own credential is bad.
    let claims = auth::verify(plane, token, tenant, Audience::Broker).map_err(|error| match error.code {
        "unauthorized" => ApiError::denied("the client's token is invalid, expired or revoked"),
        _ => error,
    })?;
    let author = broker.acting_as(format!("{tenant}/{}", claims.sub)).in_tenant(tenant);
    let (action, object) = (Action::StreamManage, Object::Stream { tenant, namespace, stream });
    if !Grants::from_claims(&claims).is_ok_and(|grants| grants.allows(action, object)) {
        let error = ApiError::forbidden(format_args!("{action} on {object}"));
        author.log_denial(&error.message);
        return Err(error);
    }
    Ok(author)
}

/// The stores that a topic's configs may need.
struct Tiering {
    has_default_store: bool,
    stores: Stores,
}

impl Tiering {
    async fn read(plane: &ControlPlane, body: &TopicRequest) -> Result<Tiering, ApiError> {
        let stream = plane.ledger.get(row::stream(&body.tenant_id, &body.namespace, &body.stream))?;
        let wanted = topic::enables_remote_storage(body).then(|| topic::store_of(stream.as_ref()));
        let stores = Stores::read(plane, wanted.as_slice()).await?;
        Ok(Tiering { has_default_store: has_default_store(plane)?, stores })
    }
}

/// Applies the configs of a request to a topic that exists.
fn configure(
    tx: &mut Tx<'_>,
    found: &Stream,
    body: &TopicRequest,
    tiering: &Tiering,
) -> Result<Stream, ApiError> {
    let refusal = |error: ApiError| {
        ApiError::invalid(format!("remote.storage.enable=true needs a store: {}", error.message))
    };
    let patch = topic::alteration(tx, found, body).map_err(|error| match error {
        CatalogError::Conflict(why) => ApiError::invalid(why),
        error => error.into(),
    })?;
    let compression = Some(Compression::of(body.compression(found.compression)));
    let patch = StreamPatch { compression, ..patch };
    let stream = catalog::patch_stream(tx, &body.tenant_id, &body.namespace, &body.stream, &patch)?;
    if found.active_tier().is_none() && stream.active_tier().is_some() {
        tiering.stores.admit(tx, &stream).map_err(refusal)?;
    }
    Ok(if tiering.has_default_store { catalog::stop_default_tier(tx, stream)? } else { stream })
}

fn apply(tx: &mut Tx<'_>, body: &TopicRequest, tiering: &Tiering) -> Result<Stream, ApiError> {
    let TopicRequest { tenant_id: tenant, namespace, stream: name, .. } = body;
    let existing = tx.get::<Stream>(&row::stream(tenant, namespace, name))?;
    match (
        &body.change,
        existing.filter(|stream| body.incarnation.is_none_or(|wanted| wanted == stream.incarnation)),
    ) {
        (TopicChange::Create { .. }, Some(stream)) => Err(ApiError::conflict(match stream.durable {
            true => "the topic already exists",
            false => "an in-memory stream already has this name",
        })),
        (&TopicChange::Create { shards, replication_factor, retention }, None) => {
            let stream = create(tx, body, shards, replication_factor, retention)?;
            configure(tx, &stream, body, tiering)
        }
        (TopicChange::Delete, Some(stream)) if stream.durable => {
            catalog::delete_stream(tx, tenant, namespace, name)?;
            Ok(stream)
        }
        (TopicChange::Alter { .. }, Some(stream)) if stream.durable => configure(tx, &stream, body, tiering),
        (&TopicChange::Grow { shards }, Some(stream)) if stream.durable => match shards > stream.shards {
            true => Ok(catalog::patch_stream(tx, tenant, namespace, name, &growth(&stream, shards))?),
            false => Err(ApiError::conflict(format!("the topic already has {} partitions", stream.shards))),
        },
        _ => Err(ApiError::not_found("the topic does not exist")),
    }
}

/// As in Kafka, a key's records stay in its old partition. A compacted topic would keep the last of them for good, and
/// the request cannot confirm that.
fn growth(stream: &Stream, shards: u32) -> StreamPatch {
    let accept_state_loss = !stream.cleanup.policy.compacts();
    StreamPatch { shards: Some(shards), accept_state_loss, ..StreamPatch::default() }
}

fn create(
    tx: &mut Tx<'_>,
    body: &TopicRequest,
    shards: u32,
    replication_factor: Option<u32>,
    retention: Retention,
) -> Result<Stream, ApiError> {
    let (mut cleanup, mut kafka_configs) = (Cleanup::default(), BTreeMap::new());
    if !body.apply_configs(&mut cleanup, &mut kafka_configs) {
        return Err(ApiError::invalid("a config has an invalid value"));
    }
    let stream = StreamCreate {
        cleanup,
        kafka_configs,
        compression: body.compression(None),
        shards,
        replication_factor,
        retention,
        ..StreamCreate::new(&body.stream)
    };
    match catalog::create_stream(tx, &body.tenant_id, &body.namespace, &stream) {
        Ok(Creation::Created(stream) | Creation::Unchanged(stream)) => Ok(stream),
        Err(CatalogError::NotFound(_)) => Err(ApiError::not_found(format!(
            "the namespace `{}` does not exist; create it with `felix namespace create`",
            felix_wire::text::excerpt(&body.namespace)
        ))),
        Err(error) => Err(error.into()),
    }
}
