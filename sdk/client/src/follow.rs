//! What subscriptions and watches share to follow a shard from broker to broker. Scope: functions.
//! Not here: cursors, notices and the order of retries, which differ (`subscribe::reader`, `cache::watch::reader`).

use felix_wire::client::{Message, NotLeader, ShardMoved, SubscribeCursorError};

use crate::connection::{refusal_of, unexpected};
use crate::error::Error;
use crate::leaders::Leaders;
use crate::limits::REDIRECT_HOPS_MAX;
use crate::request::owner_of;
use crate::topology::ShardOwner;

/// The application has dropped the subscription or watch.
pub(crate) struct Gone;

/// Why reading from an event stream stopped.
pub(crate) enum End<E> {
    Gone,
    /// Register again at once: the shard moved, this reader was too slow, or events are missing.
    Again(Option<Box<ShardOwner>>),
    /// Register again after a while.
    Lost(Error),
    /// The shard ends.
    Over(E),
}

/// A broker's reply to a registration. Success has the response `R` and the source `S` of the events.
pub(crate) enum Reply<R, S> {
    Started(R, Box<S>),
    Cursor(SubscribeCursorError),
    Elsewhere(ShardOwner),
}

impl<R, S> Reply<R, S> {
    /// Interprets any response to the request `what` other than success.
    pub(crate) fn declined(what: &'static str, shard: u32, response: Message<'_>) -> Result<Self, Error> {
        match response {
            Message::SubscribeCursorError(error) => Ok(Self::Cursor(error)),
            Message::NotLeader(leader) => Ok(Self::Elsewhere(owner_of(shard, leader))),
            Message::Error(error) => Err(Error::Refused(refusal_of(&error))),
            other => Err(unexpected(what, &other)),
        }
    }
}

/// One attempt to register: tries the known owner, then follows `not_leader` redirects.
pub(crate) async fn try_brokers<R, S, F: Future<Output = Result<Reply<R, S>, Error>>>(
    leaders: &Leaders,
    shard: u32,
    mut owner: Option<ShardOwner>,
    register: impl Fn(Option<ShardOwner>) -> F,
) -> Result<Reply<R, S>, Error> {
    let mut seen: Vec<String> = Vec::new();
    for _hop in 0..=REDIRECT_HOPS_MAX {
        let leader = leaders.owner(shard, owner);
        let reply = leaders.unless_deposed(leader.as_ref(), Box::pin(register(leader.clone()))).await?;
        let Reply::Elsewhere(next) = reply else { return Ok(reply) };
        let node = next.node_id.clone().unwrap_or_default();
        if next.dialable().is_none() || seen.contains(&node) {
            return Ok(Reply::Elsewhere(next));
        }
        seen.push(node);
        owner = Some(next);
    }
    Err(Error::lost("too many redirects"))
}

/// The shard's new owner, if the broker named one.
pub(crate) fn new_owner(shard: u32, moved: ShardMoved<'_>) -> Option<ShardOwner> {
    let leader = NotLeader { node_id: moved.node_id?, addr: moved.addr, generation: moved.generation };
    Some(owner_of(shard, leader))
}
