//! The metrics that a core keeps, in total and per tenant.

pub mod counters;
pub mod kafka;
pub mod load;
pub mod tenants;
