//! Aliases for released paths. New code uses the paths that they point to.

pub mod mailbox {
    #[doc(hidden)]
    pub use crate::mailbox::{
        ChannelError as LaneError, ChannelSender as LaneSender, channel_from_core as lane_from_core,
        channel_to_core as lane_to_core,
    };
}

#[cfg(any(test, feature = "sim"))]
pub mod sim {
    #[doc(hidden)]
    pub use crate::sim::OpRequest as Asked;
}
