//! Clients that vanish at a chosen stage. Scope: one connection each, on the calling thread.
//! Owns: the connection's socket, which is closed silently when it is dropped.
//! Invariants: every wait has a deadline; nothing is sent to the broker at the end.
//! Not here: how many there are, and when (`churn`, `slow`).

use std::time::Duration;

use felix_wire::client::StartPosition;

use crate::load::dialog::Dialog;
use crate::load::endpoint::Endpoint;
use crate::load::{LoadError, auth_frame, subscribe_frame};
use crate::target::Target;

/// For each step.
const DEADLINE: Duration = Duration::from_secs(20);
const MTU: u16 = 1_452;

/// The stage at which the client stops.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Until {
    /// The first datagram is sent.
    Hello,
    /// The handshake is done; nothing authenticates.
    Connected,
    /// The token was accepted, and half a frame was written after it.
    HalfFrame,
    /// It has subscribed, and reads nothing.
    Subscribed,
}

/// Goes as far as `until` with the stream of `target`. The socket stays open until the endpoint is dropped.
///
/// # Errors
/// A step timed out or was refused.
pub(crate) fn start(target: &Target, until: Until) -> Result<Endpoint, LoadError> {
    let mut endpoint = Endpoint::open(target.address, MTU)?;
    let key = endpoint.connect(target, target.address, None)?;
    if until > Until::Hello {
        let mut dialog = Dialog::open(&mut endpoint, key, DEADLINE)?;
        if until > Until::Connected {
            dialog.authenticate(auth_frame(target))?;
            let request = subscribe_frame(target, 0, StartPosition::Latest);
            if until == Until::HalfFrame {
                dialog.write(&mut request.slice(..request.len() / 2))?;
            } else {
                dialog.subscribe(request)?;
            }
        }
    }
    endpoint.transmit();
    Ok(endpoint)
}
