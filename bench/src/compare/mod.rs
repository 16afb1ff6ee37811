//! The comparison commands, as presets of the engine. Scope: one command.
//! Invariants: each preset is a struct of its flags, whose `run` method returns a report or an error.
//! Not here: the gate (`gate`), comparing saved runs (`judge`).

pub(crate) mod cluster;
pub(crate) mod kafka;
pub(crate) mod peers;
pub(crate) mod queues;
pub(crate) mod restart;
