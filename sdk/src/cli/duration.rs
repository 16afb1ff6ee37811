//! The duration parser of the group commands.

pub use felix_wire::input::positive_duration as parse;
