//! What caches, counters and commit state share to save snapshots of their keys. Scope: values.
//! Not here: the parts (`projection::snapshot`), restoring them (`logs::loader`).

use felix_wire::id::Offset;

use crate::projection::snapshot::Keyed;

/// A loaded projection of which a snapshot can be taken.
pub(crate) struct Savable<'a> {
    pub projection: &'a mut dyn Keyed,
    /// A snapshot is kept only once all that it reflects is committed, because a replica may truncate the rest.
    pub committed_end: Offset,
}
