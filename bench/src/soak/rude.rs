//! Clients that vanish at a chosen stage. Scope: one connection each, on the calling thread.
//! Owns: the connection's socket, which is closed silently when it is dropped.
//! Invariants: every wait has a deadline; nothing is sent to the broker at the end.
//! Not here: how many there are, and when (`churn`, `slow`).

use std::time::Duration;

use bytes::Bytes;
use felix_wire::client::{Message, StartPosition, Subscribe};

use crate::endpoint::Endpoint;
use crate::load::LoadError;
use crate::load::dialog::Dialog;
use crate::target::Target;

/// For each step.
const DEADLINE: Duration = Duration::from_secs(20);
const MTU: u16 = 1_452;

/// The stage at which the client stops.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Until {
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
pub fn start(target: &Target, until: Until) -> Result<Endpoint, LoadError> {
    let mut endpoint = Endpoint::open(target.address, MTU)?;
    let mut dialog = Dialog::start(&mut endpoint, target, target.address, DEADLINE)?;
    let subscribe = subscribe_frame(target);
    match until {
        Until::Hello => {}
        Until::Connected => dialog.stream().map(drop)?,
        Until::HalfFrame => {
            dialog.authenticate(target)?;
            dialog.write(subscribe.slice(..subscribe.len() / 2))?;
        }
        Until::Subscribed => {
            dialog.authenticate(target)?;
            dialog.write(subscribe)?;
            dialog.receive("the subscription", |message| {
                matches!(message, Message::Subscribed(_)).then_some(())
            })?;
        }
    }
    Ok(endpoint)
}

fn subscribe_frame(target: &Target) -> Bytes {
    let mut out = bytes::BytesMut::new();
    Message::Subscribe(Subscribe {
        tenant_id: target.tenant.as_str().into(),
        namespace: target.namespace.as_str().into(),
        stream: target.stream.as_str().into(),
        subscription_id: None,
        start: Some(StartPosition::Latest),
        shard: None,
        queue_capacity: None,
    })
    .encode_frame(&mut out);
    out.freeze()
}
