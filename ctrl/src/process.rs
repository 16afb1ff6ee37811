//! One `felix-ctrl` process: its settings, listeners, loops and metrics, and the commands that run without a listener.
//! Not here: the routes (`api`).

pub mod config;
pub(crate) mod kubernetes;
pub(crate) mod metrics;
pub mod offline;
pub mod plane;
pub mod service;
