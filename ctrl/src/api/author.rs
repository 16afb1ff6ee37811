//! Who sent a request, and writing on their behalf: with an audit entry, and within the tenant's quota.

use std::net::IpAddr;

use axum::http::StatusCode;
use axum::http::request::Parts;
use felix_wire::control::AuditEntry;
use serde::{Deserialize, Serialize};

use super::error::ApiError;
use super::request::RequestId;
use crate::ledger::Tx;
use crate::plane::Plane;
use crate::store::Key;
use crate::{audit, clock, quota, row};

/// The longest path in an audit entry.
const PATH_CHARS_MAX: usize = 512;

/// The other end of a connection. A listener adds it to each request, and a standby passes it on.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Origin {
    pub address: Option<IpAddr>,
    pub peer: Peer,
}

/// What a client certificate proved.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Peer {
    #[default]
    Unknown,
    Instance,
    Broker {
        node_id: String,
        key: String,
        expires_at: u64,
    },
}

/// The audit entry of a request, without its object.
#[derive(Clone)]
pub struct Author(AuditEntry);

impl Author {
    pub fn new(parts: &Parts, actor: String) -> Author {
        let path = parts.uri.path();
        let in_tenant =
            path.strip_prefix("/v1/tenants/").or(path.strip_prefix("/internal/bootstrap/tenants/"));
        let address = parts.extensions.get::<Origin>().and_then(|origin| origin.address);
        Author(AuditEntry {
            actor,
            action: format!("{} {path:.PATH_CHARS_MAX$}", parts.method),
            tenant_id: in_tenant.and_then(|rest| rest.split('/').next()).map(percent_decode),
            address: address.map(|address| address.to_string()).unwrap_or_default(),
            request_id: parts.extensions.get::<RequestId>().map(|id| id.0.clone()).unwrap_or_default(),
            ..AuditEntry::default()
        })
    }

    /// Names the actor, once the request has proved who it is.
    pub fn acting_as(&self, actor: String) -> Author {
        Author(AuditEntry { actor, ..self.0.clone() })
    }

    /// Names the tenant, on a route whose path does not.
    pub fn in_tenant(&self, tenant: &str) -> Author {
        Author(AuditEntry { tenant_id: Some(tenant.to_owned()), ..self.0.clone() })
    }

    /// Describes a change that its rows would not.
    pub fn about(&self, object: String) -> Author {
        Author(AuditEntry { object, ..self.0.clone() })
    }

    /// Logs a request that was denied.
    pub fn log_denial(&self, reason: &str) {
        let AuditEntry { actor, action, address, request_id, .. } = &self.0;
        tracing::info!(target: "audit", actor, action, address, request_id, reason, "denied");
    }

    /// [`Ledger::write`](crate::ledger::Ledger::write), with the audit entry in the same batch.
    pub async fn write<T: Send + 'static, E: Into<ApiError>>(
        &self,
        plane: &Plane,
        decide: impl Fn(&mut Tx<'_>) -> Result<T, E> + Send + 'static,
    ) -> Result<T, ApiError> {
        let entry = AuditEntry { at_millis: clock::wall_millis(), ..self.0.clone() };
        let written = plane.ledger.write(move |tx| {
            let decided = decide(tx).map_err(Into::into)?;
            let counted = [row::streams(), row::caches()];
            if let Some(tenant) = &entry.tenant_id
                && tx.written().any(|(key, value)| {
                    value.is_some() && counted.iter().any(|family| key.starts_with(family))
                })
            {
                quota::check(tx, tenant)?;
            }
            Ok::<_, ApiError>((decided, audit::record(tx, entry.clone())?))
        });
        let (decided, entry) = written.await?;
        if let Some(AuditEntry { actor, action, object, address, request_id, .. }) = entry {
            tracing::info!(target: "audit", actor, action, object, address, request_id, "changed");
        }
        Ok(decided)
    }

    /// Records something that changes no row.
    pub async fn record(&self, plane: &Plane) -> Result<(), ApiError> {
        self.write(plane, |_| Ok::<_, ApiError>(())).await
    }

    /// Deletes one row. `what` names it in the error if it does not exist.
    pub async fn delete(&self, plane: &Plane, key: Key, what: &'static str) -> Result<StatusCode, ApiError> {
        let delete = move |tx: &mut Tx<'_>| {
            let deleted = tx.exists(&key)?.then(|| tx.delete(key.clone()));
            deleted
                .map(|()| StatusCode::NO_CONTENT)
                .ok_or_else(|| ApiError::not_found(format!("{what} does not exist")))
        };
        self.write(plane, delete).await
    }
}

/// Decodes a path segment as the router does.
fn percent_decode(segment: &str) -> String {
    percent_encoding::percent_decode_str(segment).decode_utf8_lossy().into_owned()
}
