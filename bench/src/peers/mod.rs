//! The servers that the broker is compared with, and their loads: a sink on quinn, NATS and Redis.
//! Scope: one server and one load at a time.
//! Not here: the broker's own load (`load`), our sink (`sink`), the comparisons (`compare`, `gate`).

pub(crate) mod nats;
pub(crate) mod pipeline;
pub(crate) mod programs;
#[cfg(feature = "peers")]
pub(crate) mod quinn_sink;
pub(crate) mod redis;
pub(crate) mod system;

use crate::engine::Error;

/// Fails unless this build has the feature `peers`, which `what` needs.
pub(crate) fn require_feature(what: &'static str) -> Result<(), Error> {
    if cfg!(feature = "peers") { Ok(()) } else { Err(Error::NoFeature(what)) }
}
