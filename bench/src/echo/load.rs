//! Measures an echo's latency with one request in flight. Scope: one run, on the calling thread.
//! Owns: the endpoint, the connection, the request in flight.
//! Invariants: a request is written once the previous response has been read; a response without its request's number
//! fails the run; every wait has a deadline.
//! Not here: answering (`serve`).

use std::time::Duration;

use bytes::Bytes;

use super::requests::{REQUEST_BYTES_MAX, Replies};
use crate::load::dialog::Dialog;
use crate::load::endpoint::Endpoint;
use crate::load::window::{Sent, Window};
use crate::load::{LoadError, noise};
use crate::measure::LoadReport;
use crate::shape::Shape;
use crate::target::Target;

/// The timeout for connecting and for each response.
const DEADLINE: Duration = Duration::from_secs(10);

/// Sends an echo one request at a time, each the size of a record of `shape`, for the warm-up and the window. The
/// calling thread should be pinned to its own CPU.
///
/// # Errors
/// The shape has more than one request in flight or oversized requests, or the echo is unreachable, disconnects or
/// responds wrongly.
pub(crate) fn run(name: &str, target: &Target, shape: &Shape) -> Result<LoadReport, LoadError> {
    shape.check()?;
    if shape.lanes() != 1 || shape.inflight != 1 || shape.batch_records != 1 {
        return Err(shape.breaks("an echo load must use one stream with one request in flight").into());
    }
    if shape.record_bytes > REQUEST_BYTES_MAX {
        return Err(shape.breaks("an echo request must be at most 1 MiB").into());
    }
    let mut endpoint = Endpoint::open(target.address, shape.mtu)?;
    let key = endpoint.connect(target, target.address, None)?;
    let mut dialog = Dialog::open(&mut endpoint, key, DEADLINE)?;
    let length = shape.record_bytes;
    let request = Bytes::from([&length.to_be_bytes()[..], &noise(length as usize)].concat());
    let (mut now, mut replies, mut sent) = (dialog.endpoint.now(), Replies::default(), Sent::default());
    let mut window = Window::new(now, shape, target.server_pid);
    while !window.advance(now) {
        let (begun, mut unsent, mut replied) = (dialog.endpoint.now(), request.clone(), false);
        sent.batches += 1;
        while !replied {
            dialog.write(&mut unsent)?;
            now = dialog.turn("a response", begun, None)?;
            replied = read(&mut dialog, &mut replies, sent.batches)?;
        }
        window.count(length.into(), now.saturating_since(begun));
    }
    dialog.close();
    window.report(name, shape, sent)
}

/// Returns true if the response to request number `expected` has arrived.
fn read(dialog: &mut Dialog<'_>, replies: &mut Replies, expected: u64) -> Result<bool, LoadError> {
    let mut replied = false;
    while let Some(chunk) = dialog.channel.next_chunk(&mut dialog.endpoint.quic)? {
        let mut bytes = &chunk[..];
        while let Some(number) = replies.next(&mut bytes) {
            if replied || number != expected {
                return Err(LoadError::Protocol(format!("got response {number} to request {expected}")));
            }
            replied = true;
        }
    }
    Ok(replied)
}
