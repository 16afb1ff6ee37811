//! Carries a request's W3C trace context into the records that it publishes. Scope: per request.
//! Invariants: a record's own context stays; an invalid context is ignored, as W3C Trace Context requires.

use axum::http::HeaderMap;
use bytes::Bytes;
use felix_sdk_client::Record;
use felix_wire::client::trace_context::{PARENT_HEADER, STATE_HEADER, TraceParent, trace_state};

type Header = (Bytes, Option<Bytes>);

/// The record headers for a request's context; none if it has no valid one.
pub fn context(request: &HeaderMap) -> Vec<Header> {
    let values = |name| Vec::from_iter(request.get_all(name).iter().map(|value| value.as_bytes()));
    let [parent] = values(PARENT_HEADER)[..] else { return Vec::new() };
    let Some(parent) = TraceParent::parse(parent) else { return Vec::new() };
    let state = values(STATE_HEADER).join(&b',');
    let state = trace_state(&state).map(|state| (STATE_HEADER, state.to_owned()));
    let headers = [(PARENT_HEADER, parent.to_string())].into_iter().chain(state);
    headers.map(|(name, value)| (name.into(), Some(value.into()))).collect()
}

/// Gives the context to the records that have none.
pub fn add(context: &[Header], records: &mut [Record]) {
    for record in records {
        let own = record.headers.iter().rfind(|(name, _)| name == PARENT_HEADER);
        if own.and_then(|(_, value)| TraceParent::parse(value.as_deref()?)).is_none() {
            record.headers.extend_from_slice(context);
        }
    }
}
