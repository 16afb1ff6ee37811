//! Aliases for released paths. New code uses the paths that they point to.

use bytes::BytesMut;
use felix_runtime::clock::Tick;
use felix_runtime::quic::StreamId;
use felix_wire::client::RefusalReason;

use crate::count::tenants::Tenants;
use crate::id::{LogRole, Requester, StreamUid};
use crate::logs::Logs;
use crate::route::RouteError;
use crate::session::Session;
use crate::session::cache::ReplyFormat;
use crate::session::refusal::Refusal;
use crate::session::replies::ReplySlot;
use crate::session::stream::Stream;
use crate::shard::ShardCx;
use crate::shard::cache::CacheShard;
use crate::shard::group::GroupShard;
use crate::shard::log::ShardLog;
use crate::shard::log::compact::{CompactionMetrics, CompactionProgress};
use crate::shard::membership::{LeaseRequest, Leases, MemberReply};
use crate::shard::request::{Reply, RequestRefused};
use crate::turn::core::Core;
use crate::turn::disks::Disks;

#[doc(hidden)]
pub use crate::budgets::shares;

#[doc(hidden)]
pub mod store {
    pub use crate::logs::{Logs as Store, *};
}

#[doc(hidden)]
pub mod snapshot {
    pub use crate::admin_messages::*;
}

/// Defines `old` as a hidden method that calls `new`.
macro_rules! renamed {
    ($type:ty: $(fn $old:ident($($name:ident: $kind:ty),*) $(-> $result:ty)? = $new:ident;)+) => {
        impl $type {$(
            #[doc(hidden)]
            pub fn $old($($name: $kind),*) $(-> $result)? {
                Self::$new($($name),*)
            }
        )+}
    };
}

renamed! { Tenants: fn is_untold(self: &Self) -> bool = has_unreported; }
renamed! { Logs: fn is_asked(self: &Self) -> bool = is_due; }
renamed! { ShardLog: fn take_figures(self: &mut Self) -> CompactionMetrics = take_compaction_metrics; }
renamed! { Stream: fn answers(self: &mut Self) -> &mut BytesMut = responses; }
#[cfg(any(test, feature = "sim"))]
renamed! { Core: fn lane_count(self: &Self) -> usize = publish_queue_count; }

renamed! { CacheShard:
    fn shorten(self: &mut Self, role: LogRole, cx: &mut ShardCx<'_>) -> CompactionProgress = compact;
    fn take_shortened(self: &mut Self, role: LogRole) -> CompactionMetrics = take_compaction_metrics;
    fn tell_watches(self: &mut Self, cx: &mut ShardCx<'_>) = notify_watches;
}

renamed! { GroupShard:
    fn shorten(self: &mut Self, cx: &mut ShardCx<'_>) -> CompactionProgress = compact;
    fn take_shortened(self: &mut Self) -> CompactionMetrics = take_compaction_metrics;
}

renamed! { Leases:
    fn ask(
        self: &mut Self, requester: Requester, request: (StreamUid, LeaseRequest), now: Tick, out: &mut Vec<MemberReply>
    ) = handle_request;
}

renamed! { Refusal:
    fn of_ask(why: &RequestRefused) -> Refusal = of_request;
    fn of_numbered(error: &RouteError<'_>) -> Refusal = of_idempotent;
    fn told_number(self: &Self, reads_reused: bool) -> Option<&RefusalReason<'static>> = sequence_reason;
    fn too_many_asks() -> Refusal = too_many_requests;
    fn unread_answers() -> Refusal = unread_responses;
}

renamed! { Session:
    fn answer_ask(
        self: &mut Self, id: StreamId, slot: ReplySlot, format: &ReplyFormat, result: Result<&Reply, &Refusal>
    ) = answer_request;
}

renamed! { Disks:
    fn answers(self: &mut Self, core: &mut Core, now: Tick) -> bool = complete;
    fn ask(self: &mut Self, core: &mut Core) -> bool = submit;
}
