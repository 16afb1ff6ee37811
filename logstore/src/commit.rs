//! The commit file of a core: slots of rounds. Scope: values and functions over their bytes.
//! Owns: the layouts of slot headers, rounds and marks, each described in its module.
//! Invariants: rounds are block-aligned and have consecutive numbers; each records the durable ends of the shards in
//! the previous round; a piece carries its position, so replaying it is idempotent.
//! Not here: when a round is written or a slot is freed (`engine`), how recovery interprets them (`recovery`).

pub(crate) mod mark;
pub(crate) mod replica_state;
pub mod round;
pub mod slot;

pub use mark::{Mark, MarkKind};
pub use replica_state::{ReplicaState, VoterState};
pub(crate) use round::RoundFault;
pub use round::{PieceHead, Prior, Round};
pub(crate) use slot::SlotFault;
pub use slot::SlotHead;

#[cfg(test)]
mod tests;
