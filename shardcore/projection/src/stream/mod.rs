//! The stream projection: cursors of subscribers over a shard. Sans-io.
//! Scope: one `Feed` per core and shard that has subscribers there, one `Subscription` per subscriber.
//! Not here: QUIC streams (`turn`).

pub mod feed;
pub mod frame;
mod parked;
pub mod ring;
mod select;
pub mod subscription;
#[cfg(test)]
mod tests;
pub mod times;
