//! What the control plane knows about each broker: its registration, lease, fleet features and object stores.
//! Not here: its shards and load (`placement`).

pub(crate) mod client_probes;
pub mod features;
pub mod lease;
pub mod registry;
pub(crate) mod tiers;
