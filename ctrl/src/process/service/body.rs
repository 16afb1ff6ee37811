//! Discards the body of a request that was refused before its body was read.
//!
//! Otherwise the server closes the connection, and a client that is still sending sees a network error instead of the
//! response. Invariants: discarding buffers nothing, and is bounded in bytes and time.

use std::future::poll_fn;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use axum::body::{Body, Bytes, HttpBody};
use axum::extract::Request;
use axum::http::header::EXPECT;
use hyper::body::{Frame, Incoming, SizeHint};
use tokio::runtime::Handle;

use crate::limits::BODY_BYTES_MAX;

const DISCARD_TIMEOUT: Duration = Duration::from_secs(5);

/// Makes the request discard what is left of its body when that is dropped.
pub(super) fn discard_unread(request: Request<Incoming>) -> Request {
    // With `Expect: 100-continue`, the client sends nothing until the server reads.
    if request.body().is_end_stream() || request.headers().contains_key(EXPECT) {
        return request.map(Body::new);
    }
    request.map(|body| Body::new(Discarding { body: Body::new(body), runtime: Handle::current() }))
}

struct Discarding {
    body: Body,
    runtime: Handle,
}

impl HttpBody for Discarding {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
        Pin::new(&mut self.body).poll_frame(context)
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

impl Drop for Discarding {
    fn drop(&mut self) {
        if !self.is_end_stream() && self.size_hint().lower() <= BODY_BYTES_MAX as u64 {
            let body = std::mem::take(&mut self.body);
            self.runtime.spawn(async { tokio::time::timeout(DISCARD_TIMEOUT, discard(body)).await });
        }
    }
}

async fn discard(mut body: Body) {
    let mut discarded = 0;
    while discarded <= BODY_BYTES_MAX
        && let Some(Ok(frame)) = poll_fn(|context| Pin::new(&mut body).poll_frame(context)).await
    {
        discarded += frame.data_ref().map_or(0, Bytes::len);
    }
}
