//! The comparison commands, as presets of the engine. Scope: one command.
//! Invariants: each preset is a struct of its flags, whose `run` method returns a report or an error.
//! Not here: the gate (`gate`), comparing saved runs (`judge`).

pub mod cluster;
pub mod kafka;
pub mod peers;
pub mod queues;
pub mod restart;
