//! Server-sent events. Scope: per event stream.
//! Invariants: data is JSON, so nothing stored can end an event early; the source is read only as fast as the client.

use std::convert::Infallible;
use std::sync::Arc;

use axum::body::Body;
use axum::http::header::CONTENT_TYPE;
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use futures::stream::BoxStream;
use futures::{FutureExt, StreamExt};
use serde::Serialize;
use serde_json::Value;

use super::call::{Admission, EVENT_STREAM};
use super::limits::KEEP_ALIVE;
use super::problem::Problem;

/// Events that are ready are written together, up to about this size.
const CHUNK_BYTES: usize = 16 << 10;

/// Encoded events. The stream ends after the first error.
pub type Source = BoxStream<'static, Result<Vec<u8>, Problem>>;

/// Encodes one event. Records and changes have no name, so they reach `EventSource.onmessage`.
pub fn event(name: Option<&str>, id: Option<&str>, data: &impl Serialize) -> Vec<u8> {
    let mut out = Vec::with_capacity(256);
    for (field, value) in [("event: ", name), ("id: ", id)] {
        out.extend(value.iter().flat_map(|value| [field, value, "\n"]).flat_map(str::as_bytes));
    }
    out.extend_from_slice(b"data: ");
    serde_json::to_writer(&mut out, data).expect("a document has string keys");
    out.extend_from_slice(b"\n\n");
    out
}

/// A large record counts as a read, so that slow readers of such records cannot make the gateway refuse requests.
fn charge(admission: &Arc<Admission>, mut chunk: Vec<u8>) -> Bytes {
    if chunk.len() <= 2 * CHUNK_BYTES {
        return admission.charge(chunk.into());
    }
    chunk.shrink_to_fit();
    admission.charge_to(&admission.gateway.read_memory.queued, chunk.into())
}

/// Sends a `start` event with this id and data, then the source's events, until the client leaves or the gateway shuts down.
pub fn respond(admission: Arc<Admission>, id: Option<&str>, data: &Value, source: Source) -> Response {
    let start = [b"retry: 1000\n", &event(Some("start"), id, data)[..]].concat();
    let rest = futures::stream::unfold((admission, Some(source)), async |(admission, mut source)| {
        let (mut interrupt, events) = (admission.gateway.interrupt.clone(), source.as_mut()?);
        let mut next = tokio::select! {
            biased;
            () = interrupt.wait() => return None,
            next = events.next() => Some(next),
            () = tokio::time::sleep(KEEP_ALIVE) => None,
        };
        let mut chunk = if next.is_none() { b":\n\n".to_vec() } else { Vec::new() };
        while let Some(item) = next {
            match item {
                Some(Ok(event)) if chunk.is_empty() => chunk = event,
                Some(Ok(event)) => chunk.extend(event),
                end => {
                    chunk.extend(
                        end.and_then(Result::err).iter().flat_map(|why| event(Some("failure"), None, why)),
                    );
                    return Some((charge(&admission, chunk), (admission, None)));
                }
            }
            next = if chunk.len() < CHUNK_BYTES { events.next().now_or_never() } else { None };
        }
        Some((charge(&admission, chunk), (admission, source)))
    });
    let body = futures::stream::iter([Bytes::from(start)]).chain(rest).map(Ok::<_, Infallible>);
    // The second header keeps nginx from buffering.
    ([(CONTENT_TYPE.as_str(), EVENT_STREAM), ("x-accel-buffering", "no")], Body::from_stream(body))
        .into_response()
}
