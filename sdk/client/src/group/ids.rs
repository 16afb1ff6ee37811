//! The deduplication ids of a job and of its effects. Scope: values.
//! Invariants: an id's text never changes between releases, because an upgraded worker may repeat a job; a job that is
//! published to its own stream is never a duplicate of itself.

use std::fmt;

use felix_wire::id::Offset;
use felix_wire::routing::key_hash;

use super::{Claim, Group};
use crate::client::Shared;
use crate::name::StreamName;
use crate::record::Record;

/// Longer names are hashed. A job's id has at most 48 bytes, so an effect's id also fits an `Idempotency-Key`.
const EFFECT_LEN_MAX: usize = 64;

/// Where a poll's records came from. The handle cannot be asked later: it follows a stream that is recreated.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Source {
    /// See [`stream_hash`].
    stream: u64,
    /// A hash of the group and its stream's incarnation.
    group: u64,
}

impl Source {
    pub(super) fn new(group: &Group, claimed_stream: &str) -> Self {
        let name = group.place.name();
        let path = [name.namespace(), claimed_stream, &group.name].join("/");
        Self { stream: stream_hash(group.place.shared(), name), group: key_hash(path.as_bytes()) }
    }

    pub(super) fn job(self, Claim { shard, offset, .. }: Claim) -> JobId {
        JobId { source: self, shard, offset }
    }
}

/// One record in one group, whatever the attempt.
#[derive(Debug, Clone, Copy)]
pub(super) struct JobId {
    source: Source,
    shard: u32,
    offset: Offset,
}

impl fmt::Display for JobId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}-{}-{}", self.source.group, self.shard, self.offset)
    }
}

pub fn effect_id(job: impl fmt::Display, effect: &str) -> String {
    if effect.len() <= EFFECT_LEN_MAX {
        format!("{job}:{effect}")
    } else {
        format!("{job}#{:016x}", key_hash(effect.as_bytes()))
    }
}

/// Set in a record that a group delivered with an id. It plays no part in comparing records.
#[derive(Debug, Clone, Default)]
pub(crate) struct InheritedId(Option<Box<Delivered>>);

#[derive(Debug, Clone)]
struct Delivered {
    job: JobId,
    /// The headers are public, so the application may have replaced the id.
    id_hash: u64,
}

impl InheritedId {
    pub(super) fn new(record: &Record, job: JobId) -> Self {
        Self(record.id_header().map(|id| Box::new(Delivered { job, id_hash: key_hash(id) })))
    }
}

impl PartialEq for InheritedId {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}

impl Eq for InheritedId {}

impl Record {
    /// The record to publish instead, if this is a job that returns to its stream with the id that it is stored under.
    /// The new id depends on the contents, so a job can queue several different copies, and repeat them safely.
    pub(crate) fn requeued(&self, client: &Shared, stream: &StreamName) -> Option<Record> {
        let Delivered { job, id_hash } = self.inherited_id.0.as_deref()?;
        (job.source.stream == stream_hash(client, stream) && *id_hash == key_hash(self.id_header()?))
            .then(|| self.clone().id(format!("{job}@{:016x}", key_hash(&self.encode(true)))))
    }
}

/// Identifies a stream among all the clusters and tenants that a process uses.
fn stream_hash(client: &Shared, name: &StreamName) -> u64 {
    let parts: [&str; 4] = [&client.first_seed, &client.identity.tenant, name.namespace(), name.stream()];
    parts.iter().fold(0, |hash: u64, part| hash.rotate_left(1) ^ key_hash(part.as_bytes()))
}
