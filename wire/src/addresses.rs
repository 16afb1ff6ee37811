//! The addresses of a cluster that clients learn and keep.

use serde::{Deserialize, Serialize};

/// Entries of each list in [`Addresses`].
pub const ADDRESSES_MAX: usize = 16;

/// Where clients reach a cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(default)]
pub struct Addresses {
    /// The URLs of the control plane's instances.
    pub instances: Vec<String>,
    pub brokers: Vec<String>,
}
