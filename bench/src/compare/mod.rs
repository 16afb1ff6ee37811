//! The comparison commands, as presets of the engine. Scope: one command.
//! Invariants: each preset is the struct of its flags, and its `run` method returns the report or why there is none.
//! Not here: the gate (`gate`), comparing saved runs (`judge`).

pub mod cluster;
pub mod disk;
pub mod drift;
pub mod echo;
pub mod peers;
pub mod requests;
pub mod sink;
