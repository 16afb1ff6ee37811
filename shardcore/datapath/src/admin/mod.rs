//! The admin thread's decisions about logs and shards, which the simulator also drives. Sans-io. Scope: per process.

pub mod logs;
pub mod moves;
mod spread;
pub mod transfers;
