//! Aliases for released paths. New code uses the paths that they point to.

pub use crate::projection::stream::ring;

#[doc(hidden)]
pub mod ask {
    pub use crate::id::{RequestToken as AskToken, Requester as Asker};
    pub use crate::shard::request::{
        GroupRequest as GroupAsk, KeysRequest as KeysAsk, Request as Ask, RequestRefused as AskRefused,
        StreamRequest as StreamAsk, *,
    };
}

#[doc(hidden)]
pub mod journal {
    pub use crate::shard::log::{NoClaim, ShardLog as Journal, compact as shorten};
}

#[doc(hidden)]
pub mod logged {
    pub use crate::shard::durable::{Claimed, Write, page_of};
    pub use crate::shard::log::ShardLog as Logged;
}
