//! `.../namespaces/{ns}/streams`.

use axum::extract::{FromRequestParts, Path, State};
use axum::http::StatusCode;
use axum::http::header::USER_AGENT;
use axum::http::request::Parts;
use axum::{Extension, Json};
use felix_control::{
    Action, Namespace, Object, ObjectKind, Page, ResourceKind, Retention, Stream, StreamCreate, StreamPatch,
    StreamView, Tier,
};

use super::auth::{Caller, TenantCaller};
use super::error::ApiError;
use super::page::Params;
use super::request::Document;
use super::retention::BrokerDefaults;
use super::served::Wait;
use super::tiers::Stores;
use super::warnings::Warnings;
use super::{JsonResult, Plane, find};
use crate::brokers::tiers::takes_default_tier;
use crate::catalog::recovery::Hold;
use crate::catalog::{self, Creation};
use crate::clock;
use crate::process::plane::ControlPlane;
use crate::store::ledger::Tx;
use crate::store::row;

type StreamPath = Path<(String, String, String)>;

/// What `retention` limits in a request for a stream that has or gets a tier.
#[derive(Clone, Copy)]
pub(crate) enum Limits {
    WholeLog,
    /// The CLI and the SDK before 0.2.0 tell their users that it deletes nothing from a tier. They send their HTTP library's
    /// name as the user agent.
    LocalRecords,
}

impl super::openapi::Part for (Params, Limits) {}

impl<S: Send + Sync> FromRequestParts<S> for Limits {
    type Rejection = ApiError;

    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<Limits, ApiError> {
        let is_older =
            parts.headers.get(USER_AGENT).is_some_and(|agent| agent.as_bytes().starts_with(b"ureq/"));
        Ok(if is_older { Limits::LocalRecords } else { Limits::WholeLog })
    }
}

pub(crate) async fn list(
    State(plane): Plane,
    TenantCaller(caller): TenantCaller,
    Path((tenant, namespace)): Path<(String, String)>,
    params: Params,
) -> JsonResult<Page<StreamView>> {
    caller.require_any(Action::StreamManage, ObjectKind::Stream)?;
    find::<Namespace>(&plane, row::namespace(&tenant, &namespace), "the namespace")?;
    let visible = |item: &Stream| may_manage(&caller, &tenant, &namespace, &item.stream).is_ok();
    let page = params.page()?.read(&plane.ledger, &row::streams_in(&tenant, &namespace), visible)?;
    let defaults = BrokerDefaults::read(&plane)?;
    let items = page.items.into_iter().map(|stream| defaults.view(stream)).collect::<Result<_, _>>()?;
    Ok(Json(Page { items, next_cursor: page.next_cursor }))
}

pub(crate) async fn create(
    State(plane): Plane,
    TenantCaller(caller): TenantCaller,
    Path((tenant, namespace)): Path<(String, String)>,
    Extension(warnings): Extension<Warnings>,
    (params, limits): (Params, Limits),
    Document(body): Document<StreamCreate>,
) -> Result<(StatusCode, Json<StreamView>), ApiError> {
    may_manage(&caller, &tenant, &namespace, &body.stream)?;
    let wait = Wait::of(&params)?;
    let stores =
        Stores::for_tiers(&plane, &caller, [&tenant, &namespace], std::slice::from_ref(&body)).await?;
    let names_storage = body.durable.is_some();
    let creation = caller
        .author
        .write(&plane, move |tx| create_in(tx, &stores, &tenant, &namespace, &body, limits))
        .await?;
    let (Creation::Created(resource) | Creation::Unchanged(resource)) = &creation;
    warnings.check_replicas(&plane, resource)?;
    if !resource.durable && !names_storage {
        let name = &resource.stream;
        warnings.add(format!(
            "`{name}` already exists in memory; `felix stream set {name} --durable` changes that"
        ));
    }
    let (status, stream) = match creation {
        Creation::Created(stream) => {
            plane.wake_placement();
            (StatusCode::CREATED, stream)
        }
        Creation::Unchanged(stream) => (StatusCode::OK, stream),
    };
    Ok((status, view_when_served(&plane, with_default_tier(&plane, stream)?, wait).await?))
}

/// Creates a stream if it may use the stores that it names.
pub(crate) fn create_in(
    tx: &mut Tx<'_>,
    stores: &Stores,
    tenant: &str,
    namespace: &str,
    body: &StreamCreate,
    limits: Limits,
) -> Result<Creation<Stream>, ApiError> {
    let creation = match limits {
        Limits::WholeLog => catalog::create_limited_stream(tx, tenant, namespace, body)?,
        Limits::LocalRecords => catalog::create_stream(tx, tenant, namespace, body)?,
    };
    if let Creation::Created(stream) = &creation {
        stores.admit(tx, stream)?;
    }
    Ok(creation)
}

pub(crate) async fn get(
    State(plane): Plane,
    TenantCaller(caller): TenantCaller,
    Path((tenant, namespace, name)): StreamPath,
    params: Params,
) -> JsonResult<StreamView> {
    may_manage(&caller, &tenant, &namespace, &name)?;
    let stream = find(&plane, row::stream(&tenant, &namespace, &name), "the stream")?;
    view_when_served(&plane, stream, Wait::of(&params)?).await
}

async fn view_when_served(plane: &ControlPlane, stream: Stream, wait: Wait) -> JsonResult<StreamView> {
    let served = wait.until_served(plane, stream.incarnation, stream.routed_shards()).await;
    let mut view = view(plane, stream)?;
    view.served = served;
    Ok(view)
}

/// The stream without its tier. A bridge must know its shards and region, but should not be able to delete it.
/// Its retention is that of the whole log, so that a copy without a tier keeps the same records.
pub(crate) async fn layout(
    State(plane): Plane,
    TenantCaller(caller): TenantCaller,
    Path((tenant, namespace, name)): StreamPath,
) -> JsonResult<Stream> {
    let mut stream = readable(&plane, &caller, &tenant, &namespace, &name)?;
    if let Some(tier) = stream.tier.take().filter(|tier| !tier.stopped) {
        let limits = tier.retention.effective(Retention::default());
        stream.retention = Retention {
            max_age_seconds: limits.max_age_seconds.or(Some(Retention::UNLIMITED)),
            max_size_bytes: limits.max_size_bytes.or(Some(Retention::UNLIMITED)),
        };
    }
    Ok(Json(stream))
}

/// A stream's settings, and what its earlier settings may have removed.
#[derive(serde::Serialize)]
pub(crate) struct StreamSettings {
    #[serde(flatten)]
    view: StreamView,
    /// Older tombstones may be gone, because their retention was shorter before, or compaction was on.
    #[serde(skip_serializing_if = "Option::is_none")]
    tombstones_kept_for_ms: Option<u64>,
}

/// Extends the schema of `StreamView` instead of replacing it, because generated clients name their types after it.
impl schemars::JsonSchema for StreamSettings {
    fn inline_schema() -> bool {
        true
    }

    fn schema_name() -> std::borrow::Cow<'static, str> {
        "StreamSettings".into()
    }

    fn json_schema(generator: &mut schemars::SchemaGenerator) -> schemars::Schema {
        let kept_for = serde_json::json!({
            "description": "Older tombstones may be gone, because their retention was shorter before, or compaction was on.",
            "type": "integer",
        });
        let mut schema = generator.subschema_for::<StreamView>();
        schema.insert("properties".to_owned(), serde_json::json!({ "tombstones_kept_for_ms": kept_for }));
        schema
    }
}

/// What a bridge gives its copy. Of a tier, it reveals only the store's name and the limits.
pub(crate) async fn settings(
    State(plane): Plane,
    TenantCaller(caller): TenantCaller,
    Path((tenant, namespace, name)): StreamPath,
) -> JsonResult<StreamSettings> {
    let mut stream = readable(&plane, &caller, &tenant, &namespace, &name)?;
    stream.revision.unconfirmed = plane.ledger.view(Hold::read)?.is_some_and(|hold| hold.covers(&stream));
    stream.tier = stream.tier.map(|Tier { store, retention, stopped, .. }| Tier {
        store,
        retention,
        stopped,
        ..Tier::default()
    });
    let horizon: Option<u64> = plane.ledger.get(row::tombstone_horizon(stream.incarnation))?;
    let Json(mut view) = view(&plane, stream)?;
    view.tier_problem = None;
    Ok(Json(StreamSettings {
        view,
        tombstones_kept_for_ms: horizon.map(|horizon| clock::wall_millis().saturating_sub(horizon)),
    }))
}

/// Finds a stream that the caller may manage or read.
fn readable(
    plane: &ControlPlane,
    caller: &Caller,
    tenant: &str,
    namespace: &str,
    name: &str,
) -> Result<Stream, ApiError> {
    let object = Object::Stream { tenant, namespace, stream: name };
    may_manage(caller, tenant, namespace, name).or_else(|_| caller.require(Action::StreamRead, object))?;
    with_default_tier(plane, find(plane, row::stream(tenant, namespace, name), "the stream")?)
}

/// Adds the tier that the stream is about to get, with the limits of its whole log.
fn with_default_tier(plane: &ControlPlane, mut stream: Stream) -> Result<Stream, ApiError> {
    if takes_default_tier(&stream) && super::tiers::has_default_store(plane)? {
        plane.ledger.view(|tx| catalog::take_default_tier(tx, &mut stream))?;
    }
    Ok(stream)
}

pub(crate) async fn patch(
    State(plane): Plane,
    TenantCaller(caller): TenantCaller,
    Path((tenant, namespace, name)): StreamPath,
    Extension(warnings): Extension<Warnings>,
    (params, limits): (Params, Limits),
    Document(body): Document<StreamPatch>,
) -> JsonResult<StreamView> {
    may_manage(&caller, &tenant, &namespace, &name)?;
    let wait = Wait::of(&params)?;
    if let Some(stream) = plane.ledger.get(row::stream(&tenant, &namespace, &name))? {
        super::growth::check(&plane, stream, &body).await?;
    }
    let warns = body.replication_factor.is_some() || body.consistency.is_some() || body.durable.is_some();
    let stores = Stores::read(&plane, body.tier.as_ref().map(|tier| tier.store.as_str()).as_slice()).await?;
    let written = caller.author.write(&plane, move |tx| {
        let before = tx.get::<Stream>(&row::stream(&tenant, &namespace, &name))?;
        let body = match (&before, limits) {
            (Some(found), Limits::WholeLog) => catalog::stored_limits(tx, found, body.clone())?,
            _ => body.clone(),
        };
        let patched = catalog::patch_stream(tx, &tenant, &namespace, &name, &body)?;
        if before
            .is_some_and(|before| before.durable != patched.durable || before.stores().ne(patched.stores()))
        {
            stores.admit(tx, &patched)?;
        }
        Ok::<_, ApiError>(patched)
    });
    let patched = written.await?;
    if patched.growing().is_some() {
        plane.wake_placement();
    }
    if warns {
        warnings.check_replicas(&plane, &patched)?;
    }
    let mut view = view(&plane, patched)?;
    view.served = wait.until_applied(&plane, ResourceKind::Stream).await;
    Ok(view)
}

pub(crate) async fn delete(
    State(plane): Plane,
    TenantCaller(caller): TenantCaller,
    Path((tenant, namespace, name)): StreamPath,
) -> Result<StatusCode, ApiError> {
    may_manage(&caller, &tenant, &namespace, &name)?;
    caller.author.write(&plane, move |tx| catalog::delete_stream(tx, &tenant, &namespace, &name)).await?;
    plane.wake_placement();
    Ok(StatusCode::NO_CONTENT)
}

fn view(plane: &ControlPlane, stream: Stream) -> JsonResult<StreamView> {
    Ok(Json(BrokerDefaults::read(plane)?.view(stream)?))
}

fn may_manage(caller: &Caller, tenant: &str, namespace: &str, stream: &str) -> Result<(), ApiError> {
    caller.require(Action::StreamManage, Object::Stream { tenant, namespace, stream })
}
