//! The layouts that clients and brokers share. No async, no clock, and no I/O outside `text`.
//!
//! A stream is a run of frames (`frame`); a frame's `flags` choose between one JSON message (`client::Message`) and a
//! binary layout (`client::BinaryPublish`, `client::PublishAck`, `client::EventBatch`). Both ends must agree on ids,
//! limits, feature bits, error codes and on which shard a key belongs to; this crate defines those and nothing else.
//! Input from a peer never causes a panic, or an allocation larger than a small multiple of its size.

pub mod addresses;
pub mod client;
pub mod compression;
mod cursor;
pub mod error_code;
pub mod features;
pub mod flags;
pub mod frame;
pub mod generated;
pub mod id;
#[cfg(feature = "kafka")]
#[doc(hidden)]
pub mod kafka;
pub mod limits;
#[cfg(feature = "peer")]
#[doc(hidden)]
pub mod peer;
#[cfg(feature = "quic")]
pub mod quic;
pub mod routing;
#[doc(hidden)]
pub mod text;
#[doc(hidden)]
pub mod unverified;

pub use error_code::{ErrorCode, ErrorDetail, RetryClass};
pub use features::Features;
pub use flags::Flags;
pub use frame::{DecodeError, Frame, FrameHeader, FrameReader, HEADER_LEN};
pub use id::{
    CoreId, Generation, Incarnation, LeaseId, MembershipId, NodeId, Offset, ProducerId, RequestId, Sequence,
    ShardIndex, SubscriptionId,
};
pub use routing::{KeyMapping, key_hash, shard_for};
