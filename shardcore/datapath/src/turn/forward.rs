//! Relays publishes and cache requests to the broker that owns their shard. Sans-io. Scope: one per core.
//! Invariants: a publish travels one hop and is resent only if it was handed back, so each shard's order holds; a forward
//! holds credit until its reply; if the link fails first, its outcome is unknown.
//! Not here: the links (`peer`), waiting for a link or for credit (`publishes`, `pending`).
//!
//! If the shard has moved, the old owner hands a publish back, but passes a cache or counter request on to the new owner.
//! A link carries up to 4,096 forwards or 32 MiB at a time, and one shard may use a quarter of that.

mod frame;
mod inbound;
mod outbound;
#[cfg(test)]
mod tests;

use felix_runtime::mailbox::Credit;

pub(crate) use self::frame::{Response, Work};
pub(crate) use self::inbound::{Admitted, Forwarder, Inbound, Ticket};
pub(crate) use self::outbound::{Finished, Outbound, Token};

/// Forwards, and their bytes, in flight on one link. Both ends enforce them.
const FORWARDS_MAX: u32 = 4_096;
const FORWARD_BYTES_MAX: u64 = 32 << 20;
/// Memory for one link's bindings. The sender starts again at number 0 when it is used up.
const BINDING_BYTES_MAX: usize = 4 << 20;

fn link_credit() -> Credit {
    Credit::new(FORWARDS_MAX, FORWARD_BYTES_MAX)
}
