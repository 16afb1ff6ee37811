//! Aliases for released paths. New code uses the paths that they point to.

pub mod engine {
    #[doc(hidden)]
    pub use crate::engine::Metrics as Figures;
}

#[doc(hidden)]
pub mod talk {
    pub use crate::agent::protocol::{Reply as Answer, Request as Ask, *};
}
