//! Identifiers that projections keep for their callers. Scope: values.

/// Names a subscription or a watch at its sender; meaningless to the owner.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct SubToken(pub u64);
