//! Aliases for released paths. New code uses the paths that they point to.

pub mod ledger {
    #[doc(hidden)]
    pub use crate::ledger::WRITE_LOCK_WAIT_MAX as TURN_WAIT_MAX;
}

pub mod plane {
    #[doc(hidden)]
    pub use crate::plane::ControlPlane as Plane;
}
