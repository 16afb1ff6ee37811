//! Why an operation on a store failed. Scope: values.

use std::ops::Range;

use felix_control::{StoreFailure, StoreFailureKind};
use felix_datapath::logs::PageLoss;
use felix_wire::id::Offset;

pub(crate) type Result<T> = std::result::Result<T, Error>;

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    /// A retry may succeed.
    #[error("{0}")]
    Unavailable(String),
    #[error("{0}")]
    NotFound(String),
    /// The store holds other records than the shard.
    #[error("{0}")]
    Conflict(String),
    /// The right store lacks a history that the catalog has recorded.
    #[error("{0}")]
    Lost(String),
    /// A manifest or descriptor is unreadable, so the extent of the damage is unknown.
    #[error("{0} is corrupt; put back a copy of it")]
    Corrupt(String),
    #[error("offsets {} to {} cannot be read: {why}", offsets.start, offsets.end)]
    Damaged { offsets: Range<u64>, why: String },
    #[error(
        "offsets {} to {} cannot be read, because the broker's segment {segment} is damaged; `felix-broker repair log` turns \
         them into a gap",
        offsets.start,
        offsets.end
    )]
    LogDamaged { offsets: Range<u64>, segment: String },
    #[error("retention or a trim removed the records below offset {0} before they were copied")]
    TooOld(u64),
    /// Another writer committed first. The archive must be opened again.
    #[error("another broker has changed the manifest")]
    Overtaken,
}

impl From<Error> for PageLoss {
    fn from(error: Error) -> PageLoss {
        match error {
            Error::TooOld(start) => PageLoss::TooOld(Offset(start)),
            Error::Damaged { offsets, .. } => {
                PageLoss::Damaged { from: Offset(offsets.start), next: Offset(offsets.end) }
            }
            _ => PageLoss::Offline,
        }
    }
}

impl From<PageLoss> for Error {
    fn from(loss: PageLoss) -> Error {
        match loss {
            PageLoss::TooOld(start) => Error::TooOld(start.0),
            PageLoss::Damaged { from, next } => Error::Damaged {
                offsets: from.0..next.0,
                why: "the shard's offloaded history is damaged; see `felix cluster health`".into(),
            },
            PageLoss::Unreadable => Error::Unavailable("the broker cannot read the shard's log".into()),
            PageLoss::Repairing => {
                Error::Unavailable("the shard's log is damaged, and waits for a repair".into())
            }
            PageLoss::Offline => {
                Error::Unavailable("the store with the stream's history is unavailable".into())
            }
        }
    }
}

impl From<Error> for StoreFailure {
    fn from(error: Error) -> StoreFailure {
        let kind = match error {
            Error::Unavailable(_) | Error::Overtaken => StoreFailureKind::Unavailable,
            Error::NotFound(_) => StoreFailureKind::NotFound,
            Error::LogDamaged { .. } => StoreFailureKind::LogDamaged,
            Error::Lost(_) => StoreFailureKind::Lost,
            Error::Conflict(_) | Error::TooOld(_) => StoreFailureKind::Conflict,
            Error::Corrupt(_) | Error::Damaged { .. } => StoreFailureKind::Damaged,
        };
        StoreFailure { kind, message: error.to_string() }
    }
}
