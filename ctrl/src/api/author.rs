//! Who sent a request, and writing on their behalf: with an audit entry, and within the tenant's quota.

use std::net::IpAddr;
use std::sync::Arc;

use axum::http::StatusCode;
use axum::http::request::Parts;
use felix_control::AuditEntry;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::error::ApiError;
use super::request::RequestId;
use crate::access::audit;
use crate::access::credentials::Presented;
use crate::blocking::Erased;
use crate::catalog::quota;
use crate::clock;
use crate::process::plane::ControlPlane;
use crate::store::ledger::{ErasedDecision, Tx};
use crate::store::{Key, StoreError, row};

/// The longest path in an audit entry.
const PATH_CHARS_MAX: usize = 512;

/// The other end of a connection. A listener adds it to each request, and a standby passes it on.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Origin {
    pub address: Option<IpAddr>,
    pub peer: Peer,
}

/// What a client certificate proved.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Peer {
    #[default]
    Unknown,
    Instance,
    Broker {
        node_id: String,
        key: String,
        expires_at: u64,
    },
}

/// The sender of a request.
#[derive(Clone)]
pub(crate) struct Author {
    /// The audit entry, without its object.
    entry: AuditEntry,
    token: Option<Arc<Presented>>,
}

impl Author {
    pub(crate) fn new(parts: &Parts, actor: String) -> Author {
        let path = parts.uri.path();
        let in_tenant =
            path.strip_prefix("/v1/tenants/").or(path.strip_prefix("/internal/bootstrap/tenants/"));
        let address = parts.extensions.get::<Origin>().and_then(|origin| origin.address);
        let entry = AuditEntry {
            actor,
            action: format!("{} {path:.PATH_CHARS_MAX$}", parts.method),
            tenant_id: in_tenant.and_then(|rest| rest.split('/').next()).map(percent_decode),
            address: address.map(|address| address.to_string()).unwrap_or_default(),
            request_id: parts.extensions.get::<RequestId>().map(|id| id.0.clone()).unwrap_or_default(),
            ..AuditEntry::default()
        };
        Author { entry, token: None }
    }

    /// Writes only while this token has not been revoked. A request's body can arrive long after its token.
    pub(crate) fn presenting(self, token: Presented) -> Author {
        Author { token: Some(Arc::new(token)), ..self }
    }

    /// The `src` claim of its token.
    pub(crate) fn sources(&self) -> &[String] {
        self.token.as_ref().map_or(&[], |token| &token.claims.src)
    }

    /// Refuses if its token has been revoked since the request arrived.
    pub(crate) fn check(&self, tx: &mut Tx<'_>) -> Result<(), ApiError> {
        match &self.token {
            Some(token) if token.is_void(tx)? => Err(ApiError::unauthorized()),
            _ => Ok(()),
        }
    }

    fn with(&self, entry: AuditEntry) -> Author {
        Author { entry, token: self.token.clone() }
    }

    /// Names the actor, once the request has proved who it is.
    pub(crate) fn acting_as(&self, actor: String) -> Author {
        self.with(AuditEntry { actor, ..self.entry.clone() })
    }

    /// Names the tenant, on a route whose path does not.
    pub(crate) fn in_tenant(&self, tenant: &str) -> Author {
        self.with(AuditEntry { tenant_id: Some(tenant.to_owned()), ..self.entry.clone() })
    }

    /// Describes a change that its rows would not.
    pub(crate) fn about(&self, object: String) -> Author {
        self.with(AuditEntry { object, ..self.entry.clone() })
    }

    /// Logs a request that was denied.
    pub(crate) fn log_denial(&self, reason: &str) {
        let AuditEntry { actor, action, address, request_id, .. } = &self.entry;
        tracing::info!(target: "audit", actor, action, address, request_id, reason, "denied");
    }

    /// [`Ledger::write`](crate::store::ledger::Ledger::write), with the audit entry in the same batch.
    pub(crate) async fn write<T: Send + 'static, E: Into<ApiError>>(
        &self,
        plane: &ControlPlane,
        decide: impl Fn(&mut Tx<'_>) -> Result<T, E> + Send + 'static,
    ) -> Result<T, ApiError> {
        let erased: ErasedDecision<ApiError> =
            Box::new(move |tx| decide(tx).map(Erased::new).map_err(Into::into));
        self.write_erased(plane, erased).await.map(Erased::into_inner)
    }

    async fn write_erased(
        &self,
        plane: &ControlPlane,
        decide: ErasedDecision<ApiError>,
    ) -> Result<Erased, ApiError> {
        let author = self.with(AuditEntry { at_millis: clock::wall_millis(), ..self.entry.clone() });
        let written = plane.ledger.write(move |tx| {
            author.check(tx)?;
            let decided = decide(tx)?;
            Ok::<_, ApiError>((decided, author.conclude(tx)?))
        });
        let (decided, entry) = written.await?;
        if let Some(AuditEntry { actor, action, object, address, request_id, .. }) = entry {
            tracing::info!(target: "audit", actor, action, object, address, request_id, "changed");
        }
        Ok(decided)
    }

    /// Checks a decision's writes against the tenant's quota, and adds their audit entry.
    fn conclude(&self, tx: &mut Tx<'_>) -> Result<Option<AuditEntry>, ApiError> {
        let counted = [row::streams(), row::caches()];
        if let Some(tenant) = &self.entry.tenant_id
            && tx
                .written()
                .any(|(key, value)| value.is_some() && counted.iter().any(|family| key.starts_with(family)))
        {
            quota::check(tx, tenant)?;
        }
        Ok(audit::record(tx, self.entry.clone())?)
    }

    /// Records something that changes no row.
    pub(crate) async fn record(&self, plane: &ControlPlane) -> Result<(), ApiError> {
        self.write(plane, |_| Ok::<_, ApiError>(())).await
    }

    /// Deletes one row, and revokes what it granted. `what` names it in the error if it does not exist.
    pub(crate) async fn delete<T: DeserializeOwned>(
        &self,
        plane: &ControlPlane,
        key: Key,
        what: &'static str,
        revoke: impl Fn(&mut Tx<'_>, T, u64) -> Result<(), StoreError> + Send + 'static,
    ) -> Result<StatusCode, ApiError> {
        let delete = move |tx: &mut Tx<'_>| {
            let row = tx.get(&key)?.ok_or_else(|| ApiError::not_found(format!("{what} does not exist")))?;
            tx.delete(key.clone());
            revoke(tx, row, clock::wall().as_secs())?;
            Ok::<_, ApiError>(StatusCode::NO_CONTENT)
        };
        self.write(plane, delete).await
    }
}

/// Decodes a path segment as the router does.
fn percent_decode(segment: &str) -> String {
    percent_encoding::percent_decode_str(segment).decode_utf8_lossy().into_owned()
}
