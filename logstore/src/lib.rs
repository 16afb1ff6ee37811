//! One append-only log per shard, on disk. Deals in offsets and bytes, not streams, queues or caches.
//! Scope: an engine per core and volume, a log per shard, a recovery per volume and start.
//! Owns: the on-disk format (`docs/reference/log-format.md`), and the order in which data is written and made durable.
//! Invariants: an acknowledgement follows only from a completed disk operation; a batch is stored entirely or not at
//! all; an offset that was acknowledged or seen is never reused; damage is reported, never silently truncated.
//! Not here: executing disk operations (`felix_runtime::file`), access control, replication.

#![warn(unreachable_pub)]

pub mod checksum;
pub mod commit;
pub mod driver;
pub mod engine;
mod field;
pub mod holes;
pub mod id;
pub mod inspect;
pub mod limits;
pub mod log;
pub mod names;
pub mod record;
pub mod recovery;
pub mod repair;
pub mod retention;
pub mod script;
pub mod segment;
pub mod sidecar;
pub mod transfer;
