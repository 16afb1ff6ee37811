//! What the control plane knows about each broker: its registration, lease, fleet features and object stores.
//! Not here: its shards and load (`placement`).

pub(crate) mod client_probes;
pub(crate) mod features;
pub(crate) mod lease;
pub(crate) mod registry;
pub(crate) mod tiers;
