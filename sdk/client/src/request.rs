//! Single requests, multiplexed over a connection, each with one response. Scope: per client.
//! Owns: the path of a request from an application's handle to the shard's owner and back.
//! Invariants: a request's result states exactly whether it may have been applied; every wait has a deadline; waiting
//! happens in the caller's task.
//! Not here: the requests themselves (`cache`, `counter`, `group`, `state`, `log`); publishing and subscribing, which
//! have their own streams.

mod error;
mod exchange;
mod pipe;
mod place;
mod plan;
mod pool;
mod producers;
mod stream;
mod writers;

pub use error::{ConditionError, ReadError, RequestError};
pub(crate) use exchange::{Read, Reply, owner_of};
pub(crate) use place::{Call, Place};
pub(crate) use plan::Repeat;
pub(crate) use pool::Pools;
pub(crate) use producers::{Once, Producers, Written};
pub(crate) use writers::Writers;
