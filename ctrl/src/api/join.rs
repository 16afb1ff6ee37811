//! Admitting and evicting brokers, the auth feed that they follow, and rotating the CAs.

use std::time::Duration;

use axum::Json;
use axum::extract::{Path, State};
use axum::http::StatusCode;
use felix_control::{
    Action, AuthSnapshot, Authorities, Enrollment, Invite, InviteRequest, JoinRequest, Lifecycle, Node,
    Object, Rejection, check_node_id,
};
use rcgen::{CertificateSigningRequestParams, PublicKeyData, SanType};
use rustls_pki_types::DnsName;

use super::auth::{Anonymous, Caller};
use super::error::ApiError;
use super::openapi::Routes;
use super::page::Params;
use super::request::Document;
use super::{JsonResult, Plane};
use crate::access::auth_feed;
use crate::access::ca::{Authority, Leaf, Purpose};
use crate::access::join::{self, Enrolled, Invitation};
use crate::access::tokens::SigningError;
use crate::access::vault::fingerprint;
use crate::brokers::registry::RegistryError;
use crate::catalog::{events, feed};
use crate::clock;
use crate::limits::{RULES_MAX, TOKEN_TTL_MAX};
use crate::store::ledger::Tx;
use crate::store::row;

const INVITE_TTL_S: u64 = 3_600;
const NAMES_MAX: usize = 16;
/// Instances and brokers load new certificates within this long.
const ROTATION_GAP_S: u64 = 3;

pub(crate) fn routes(routes: &mut Routes) {
    routes.add(
        "POST /v1/cluster/invites",
        "Create a join token for a machine, a broker or a Raft member",
        invite,
    );
    routes.add("POST /v1/join", "Get or renew a broker's certificates", enroll);
    routes.add("POST /v1/nodes/{node_id}/evict", "Reject a broker's credentials", evict);
    routes.add("GET /v1/auth/snapshot?since&wait_ms&node_id", "Get keys, revocations and quotas", snapshot);
    routes.add("GET /v1/cluster/ca", "Get the CA certificates", authorities);
    routes.add("POST /v1/cluster/ca/rotate?force", "Take the next step of a CA rotation", rotate);
}

async fn invite(
    State(plane): Plane,
    caller: Caller,
    Document(body): Document<InviteRequest>,
) -> JsonResult<Invite> {
    match &body.node_id {
        Some(node_id) => {
            match body.machine {
                true => caller.require_root()?,
                false => caller.require(Action::NodeManage, Object::Cluster)?,
            }
            check_node_id(node_id).map_err(|error| ApiError::invalid(format!("node_id: {error}")))?;
            DnsName::try_from(node_id.as_str())
                .map_err(|_| ApiError::invalid("node_id: it must be a DNS name, such as broker-2"))?;
        }
        None => {
            caller.require_root()?;
            if !plane.settings.takes_members {
                return Err(ApiError::not_enabled(
                    "only a Raft group takes invitations; it needs data_dir, peer_bind and a loopback bootstrap_bind",
                ));
            }
        }
    }
    let expires_in = body.ttl_seconds.unwrap_or(INVITE_TTL_S);
    if !(1..=TOKEN_TTL_MAX.as_secs()).contains(&expires_in) {
        return Err(ApiError::invalid("ttl_seconds must be 1 second to 30 days"));
    }
    let author =
        caller.author.about(format!("+join token for {}", body.node_id.as_deref().unwrap_or("an instance")));
    let tenant = caller.tenant.filter(|_| body.machine && body.node_id.is_some());
    let written = author.write(&plane, move |tx| {
        let (authority, now) = (authority(tx)?, clock::wall().as_secs());
        body.node_id.iter().try_for_each(|node_id| join::check_not_evicted(tx, node_id, now))?;
        if join::instances(tx)?.is_empty() {
            return Err(ApiError::not_enabled(
                "brokers join through the peer listener; start felix-ctrl with --peer-bind",
            ));
        }
        check_room(tx)?;
        let (node_id, tenant) = (body.node_id.clone(), tenant.clone());
        let invitation =
            Invitation { node_id, expires_at: now + expires_in, tenant, ..Invitation::default() };
        Ok(join::invite(tx, &authority, invitation)?)
    });
    Ok(Json(Invite { join_token: written.await?, expires_in }))
}

/// Refuses another join token if there are too many.
pub(crate) fn check_room(tx: &mut Tx<'_>) -> Result<(), ApiError> {
    match tx.is_full(&row::invitations(), RULES_MAX)? {
        true => Err(ApiError::conflict("too many join tokens have not expired yet")),
        false => Ok(()),
    }
}

async fn enroll(
    State(plane): Plane,
    Anonymous(author): Anonymous,
    Document(body): Document<JoinRequest>,
) -> JsonResult<Enrollment> {
    let csr = parse_csr(&body.csr)?;
    let names = csr.params.subject_alt_names;
    if names.len() > NAMES_MAX
        || !names.iter().all(|name| matches!(name, SanType::DnsName(_) | SanType::IpAddress(_)))
    {
        return Err(ApiError::invalid("csr: expected at most 16 names, each a DNS name or an IP address"));
    }
    let (key, issued_at, node_id) =
        (fingerprint(csr.public_key.der_bytes()), clock::wall().as_secs(), body.node_id.clone());
    let author = author.acting_as(format!("node:{node_id:.253}"));
    let admitted = author.write(&plane, move |tx| {
        let node_id = body.node_id.as_str();
        join::check_not_evicted(tx, node_id, issued_at)?;
        let known: Option<Enrolled> = tx.get(&row::enrolled(node_id))?;
        let secret = body.secret.as_deref().unwrap_or_default();
        if known.as_ref().is_none_or(|known| known.key != key) {
            admit_key(tx, node_id, secret, issued_at)?;
        }
        let authority = authority(tx)?;
        let enrolled =
            Enrolled { node_id: node_id.to_owned(), key: key.clone(), ca_version: authority.version };
        if known.as_ref() != Some(&enrolled) {
            tx.put(row::enrolled(node_id), &enrolled);
        }
        Ok::<_, ApiError>((authority, join::instances(tx)?))
    });
    let (authority, instances) = admitted.await?;
    let lifetime_s = plane.settings.certificate_ttl.as_secs();
    let issue = |purpose, names| {
        let leaf =
            Leaf { purpose, common_name: &node_id, names, issued_at, expires_at: issued_at + lifetime_s };
        authority.issue(&plane.settings.vault, leaf, &csr.public_key)
    };
    let own_name = SanType::DnsName(node_id.as_str().try_into().map_err(SigningError::from)?);
    Ok(Json(Enrollment {
        certificate: issue(Purpose::Broker, names)?,
        peer_certificate: issue(Purpose::Peer, vec![own_name])?,
        renew_at: issued_at + lifetime_s / 2,
        expires_at: issued_at + lifetime_s,
        authorities: authority.public(),
        instances,
        fsync: plane.ledger.get(row::fsync())?,
        node_id,
    }))
}

/// Spends a join token on a new key. A broker that repeats its request is known by its key, so the token never works twice.
fn admit_key(tx: &mut Tx<'_>, node_id: &str, secret: &str, now: u64) -> Result<(), ApiError> {
    if !join::redeem(tx, secret, Some(node_id), &hex::encode(rand::random::<[u8; 16]>()), now)? {
        return Err(ApiError::denied(
            "the join token is unknown, expired or used; create one with `felix node invite`",
        ));
    }
    match tx.get::<Node>(&row::node(node_id))?.map(|node| node.status.lifecycle) {
        None | Some(Lifecycle::Down | Lifecycle::Left) => Ok(()),
        Some(_) => Err(RegistryError::Rejected(
            Rejection::NodeInUse,
            format!("{node_id} is live with another key; give each broker its own id, or wait until it is marked down"),
        )
        .into()),
    }
}

async fn evict(
    State(plane): Plane,
    caller: Caller,
    Path(node_id): Path<String>,
) -> Result<StatusCode, ApiError> {
    caller.require(Action::NodeManage, Object::Cluster)?;
    let now = clock::wall().as_secs();
    let until = now + plane.settings.certificate_ttl.as_secs();
    caller.author.write(&plane, move |tx| join::evict(tx, &node_id, until, now)).await?;
    plane.wake_placement();
    Ok(StatusCode::NO_CONTENT)
}

async fn snapshot(State(plane): Plane, caller: Caller, params: Params) -> JsonResult<AuthSnapshot> {
    caller.require(Action::NodeView, Object::Cluster)?;
    let (versions, wait) =
        (plane.ledger.watch_auth(), Duration::from_millis(params.number("wait_ms")?.unwrap_or(0)));
    if let Some(since) = params.number("since")?.filter(|since| *since == *versions.borrow()) {
        if let Some(node_id) = params.get("node_id").filter(|node_id| caller.manages_node(node_id))
            && plane.ledger.view(|tx| tx.exists(&row::node(node_id)))?
        {
            plane.auth_confirmed.send_modify(|seen| _ = seen.insert(node_id.to_owned(), since));
        }
        feed::wait_for_change(versions, since, wait, plane.drain_signal()).await;
    }
    let mut snapshot = auth_feed::snapshot(&plane.ledger)?;
    if let Some(node_id) = params.get("node_id").filter(|node_id| caller.manages_node(node_id)) {
        // A broker may have been evicted while its request waited.
        plane.ledger.view(|tx| join::check_not_evicted(tx, node_id, clock::wall().as_secs()))?;
        snapshot.stores = Some(plane.cluster_settings()?.values.for_brokers());
    }
    Ok(Json(snapshot))
}

async fn authorities(State(plane): Plane, _: Caller) -> JsonResult<Authorities> {
    Ok(Json(plane.ledger.view(authority)?.public()))
}

async fn rotate(State(plane): Plane, caller: Caller, params: Params) -> JsonResult<Authorities> {
    caller.require_root()?;
    let (force, vault) = (params.switch("force")?, plane.settings.vault.clone());
    let lost = super::members::all(&plane).await?.into_iter().filter(|member| !member.reachable);
    let lost: Vec<String> = lost.map(|member| member.instance.url).collect();
    let written = caller.author.write(&plane, move |tx| {
        let (mut authority, now, mut behind) = (authority(tx)?, clock::wall().as_secs(), lost.clone());
        for enrolled in tx.list::<Enrolled>(&row::all_enrolled())? {
            let has_left = tx
                .get::<Node>(&row::node(&enrolled.node_id))?
                .is_some_and(|node| node.status.lifecycle == Lifecycle::Left);
            behind.extend((enrolled.ca_version < authority.version && !has_left).then_some(enrolled.node_id));
        }
        if !behind.is_empty() && !force {
            let names = behind.join(", ");
            return Err(ApiError::conflict(format!(
                "waiting for {names} to get the current CAs; with --force they must join again"
            )));
        }
        if authority.version > 1 && now <= authority.changed_at + ROTATION_GAP_S {
            return Err(ApiError::conflict(
                "the previous step is still taking effect; retry in a few seconds",
            ));
        }
        authority.rotate(&vault, now)?;
        tx.put(row::authority(), &authority);
        let public = authority.public();
        events::record(
            tx,
            now * 1_000,
            "ca_rotation",
            "cluster",
            format!("the CAs are now {}", public.state),
        )?;
        Ok(public)
    });
    written.await.map(Json)
}

/// The cluster's CAs.
pub(crate) fn authority(tx: &mut Tx<'_>) -> Result<Authority, ApiError> {
    tx.get(&row::authority())?
        .ok_or_else(|| ApiError::not_enabled("this cluster has no CA; start felix-ctrl with --peer-bind"))
}

/// Parses a signing request and checks that its sender has the private key.
pub(crate) fn parse_csr(pem: &str) -> Result<CertificateSigningRequestParams, ApiError> {
    CertificateSigningRequestParams::from_pem(pem)
        .map_err(|_| ApiError::invalid("csr: expected a signed certificate request in PEM"))
}
