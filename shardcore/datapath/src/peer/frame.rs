//! The first frame of every link, and the frames of a replication link. Scope: values.
//!
//! Each end first sends `Hello` with its range of versions, the link's purpose, its node id, core and process id, and the
//! process id that it expects. The link uses the newest version that both speak; this release speaks only version 4. The
//! node id must match the certificate, and the process must be the one registered with the control plane. If both ends dial
//! at once, the connection from the lower node id stays.
//!
//! | Close code | Meaning |
//! |---|---|
//! | 0 | The connection is unneeded or a duplicate, or the registration is not known yet |
//! | 1 | No reply to pings, or too large a backlog |
//! | 2 | Wrong certificate, no common version, or a malformed frame; the reason text says which |
//! | 3 | The expected process is stopping or has been replaced |

use felix_logstore::id::ShardKey;
use felix_replica::{Batch, Body, Content, Message, Repair};
use felix_wire::id::{CoreId, Incarnation, NodeId};
use felix_wire::peer_layout;

use super::link::Purpose;

/// The protocol versions that this release speaks.
pub(super) const VERSIONS: Versions = Versions { oldest: 4, newest: 4 };
pub(super) const HELLO_BYTES_MAX: usize = 4 << 10;

/// A range of peer protocol versions, with both ends included.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Versions {
    pub oldest: u16,
    pub newest: u16,
}

impl Versions {
    /// The newest version in both ranges.
    pub(super) fn common(self, other: Versions) -> Option<u16> {
        Some(self.newest.min(other.newest)).filter(|version| *version >= self.oldest.max(other.oldest))
    }
}

/// The dialler's first frame, and the reply that accepts it. Later versions may append fields.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Hello {
    /// Both ends use the newest version that they have in common.
    pub versions: Versions,
    pub purpose: Purpose,
    pub node: NodeId,
    pub core: CoreId,
    pub process: u64,
    /// The process that the sender expects at the other end.
    pub to_process: u64,
}

/// A message between the replicas of one shard.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Replicate {
    pub name: u128,
    pub incarnation: Incarnation,
    pub message: Message,
}

impl Replicate {
    pub(crate) fn shard(&self) -> ShardKey {
        ShardKey { name: self.name, incarnation: self.incarnation }
    }

    /// The bytes of the stored batches that it carries.
    pub(crate) fn batch_bytes(&self) -> usize {
        let bytes = |batch: &Batch| match &batch.content {
            Content::Records(bytes) => bytes.len(),
            Content::Start | Content::Skip => 0,
        };
        match &self.message.body {
            Body::Append { batch, .. } => bytes(batch),
            Body::Page { batches, .. } | Body::Repair { repair: Repair::Lent { batches, .. }, .. } => {
                batches.iter().map(bytes).sum()
            }
            _ => 0,
        }
    }
}

peer_layout!(struct Versions { oldest, newest });
peer_layout!(enum Purpose { 0 => Replication, 1 => ForwardOut, 2 => ForwardIn });
peer_layout!(struct Hello { versions, purpose, node, core, process, to_process });
peer_layout!(struct Replicate { name, incarnation, message });
