//! Warns about parts of a request that have no effect, such as replicas that cannot be placed.
//!
//! Each warning appears in a `Warning` header, as in Kubernetes, and in a `warnings` array in the response body.

use std::sync::{Arc, Mutex, PoisonError};

use axum::body::{Body, to_bytes};
use axum::extract::Request;
use axum::http::HeaderValue;

use crate::catalog::redundancy::Redundancy;
use crate::process::plane::ControlPlane;
use crate::store::StoreError;
use axum::http::header::{CONTENT_LENGTH, WARNING};
use axum::middleware::Next;
use axum::response::Response;
use serde_json::Value;

pub(super) const WARNINGS_MAX: usize = 16;

/// A request extension that carries warnings from a handler back to [`report`].
#[derive(Clone, Default)]
pub(crate) struct Warnings(Arc<Mutex<Vec<String>>>);

impl Warnings {
    /// Warns if a stream or cache gets fewer replicas than it asks for.
    pub(crate) fn check_replicas<'a>(
        &self,
        plane: &ControlPlane,
        resource: impl Into<Redundancy<'a>>,
    ) -> Result<(), StoreError> {
        let cluster = plane.cluster_settings()?;
        let warning = plane.ledger.view(|tx| resource.into().warning(tx, &cluster.bridges))?;
        warning.into_iter().for_each(|warning| self.add(warning));
        Ok(())
    }

    pub(crate) fn add(&self, warning: String) {
        let mut warnings = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        warnings.push(warning);
        warnings.truncate(WARNINGS_MAX);
    }
}

/// Runs the handler and adds the warnings to a successful response.
pub(crate) async fn report(mut request: Request, next: Next) -> Response {
    let added = Warnings::default();
    request.extensions_mut().insert(added.clone());
    let uri = request.uri().clone();
    let response = next.run(request).await;
    let warnings = std::mem::take(&mut *added.0.lock().unwrap_or_else(PoisonError::into_inner));
    if warnings.is_empty() || !response.status().is_success() {
        return response;
    }
    // A newer broker would repeat the same warning every few seconds.
    if !["/heartbeat", "/replicas", "/tiers"].iter().any(|report| uri.path().ends_with(report)) {
        tracing::warn!(path = uri.path(), "{}", warnings.join("; "));
    }
    let (mut parts, body) = response.into_parts();
    for warning in &warnings {
        if let Ok(value) = HeaderValue::try_from(format!("299 - \"{}\"", warning.escape_default())) {
            parts.headers.append(WARNING, value);
        }
    }
    // Handlers build their response in memory, so collecting it cannot fail.
    let mut body = to_bytes(body, usize::MAX).await.unwrap_or_default();
    if let Ok(mut document @ Value::Object(_)) = serde_json::from_slice(&body) {
        document["warnings"] = warnings.into();
        body = document.to_string().into();
        parts.headers.remove(CONTENT_LENGTH);
    }
    Response::from_parts(parts, Body::from(body))
}
