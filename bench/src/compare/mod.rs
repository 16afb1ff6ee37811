//! The comparison commands. Scope: one command.

pub mod cluster;
pub mod disk;
pub mod drift;
pub mod sink;
