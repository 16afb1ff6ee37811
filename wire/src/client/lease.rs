//! Members of a consumer group and the shards that are leased to them: private messages behind
//! `Features::GROUP_LEASES`. One group of one stream per request, sent to the leader of shard 0 of the stream.
//!
//! `group_members` needs permission to manage the group, and the others to consume it. `group_leave` gets `cache_ok`. A term
//! is 1,000 to 600,000 ms. A heartbeat renews the leases, then waits for a new `version`. A lease marked `give_back` is not
//! renewed: the member stops polling, settles its claims and lists it in `released`.
//!
//! Polls and settlements carry `lease`. Rejections have the code `stale_claim` and the reason `stale_lease` (a newer lease
//! has polled, or this one cannot have been issued yet), `unknown_member` (join again) or `member_replaced` (another
//! instance joined).

use std::borrow::Cow;

use serde::{Deserialize, Serialize};

use super::declare::with_names;
use super::json;
use crate::id::{LeaseId, MembershipId, RequestId, ShardIndex};

with_names! {
    /// `group_join`.
    pub struct GroupJoin<'a> [tenant_id, namespace, stream, group] {
        /// Name of the member, 1 to 128 bytes.
        #[serde(borrow)]
        pub member: Cow<'a, str>,
        /// A random id for this run of the member. Joining again with the same id keeps the membership.
        pub instance: u64,
        /// How long leases last without a heartbeat, in milliseconds. Absent means the broker's default.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        pub term_ms: Option<u64>,
        /// The request id, echoed in the response.
        pub request_id: RequestId,
    }

    /// `group_heartbeat`.
    pub struct GroupHeartbeat<'a> [tenant_id, namespace, stream, group] {
        /// Name of the member, 1 to 128 bytes.
        #[serde(borrow)]
        pub member: Cow<'a, str>,
        /// The membership.
        pub session: MembershipId,
        /// Leases that the member releases. It no longer polls their shards.
        #[serde(default, deserialize_with = "json::or_default", skip_serializing_if = "json::is_default")]
        pub released: Vec<ShardLease>,
        /// The version that the member has. If that is current, the response waits for a new version.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        pub seen: Option<u64>,
        /// The longest wait in milliseconds, capped at a third of the term.
        #[serde(default, deserialize_with = "json::or_default", skip_serializing_if = "json::is_default")]
        pub wait_ms: u64,
        /// The request id, echoed in the response.
        pub request_id: RequestId,
    }
}

/// A lease of a shard.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct ShardLease {
    /// Shard.
    pub shard: ShardIndex,
    /// The lease's id.
    pub lease: LeaseId,
}

with_names! {
    /// `group_leave`.
    pub struct GroupLeave<'a> [tenant_id, namespace, stream, group] {
        /// Name of the member, 1 to 128 bytes.
        #[serde(borrow)]
        pub member: Cow<'a, str>,
        /// The membership.
        pub session: MembershipId,
        /// The request id, echoed in the response.
        pub request_id: RequestId,
    }

    /// `group_members`.
    pub struct GroupMembers<'a> [tenant_id, namespace, stream, group] {
        /// The request id, echoed in the response.
        pub request_id: RequestId,
    }
}

/// `group_leases`: the response to `group_join` and `group_heartbeat`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct GroupLeases {
    /// The membership.
    pub session: MembershipId,
    /// Increases whenever a field below changes, other than the remaining time.
    pub version: u64,
    /// How long leases last after a heartbeat, in milliseconds.
    pub term_ms: u64,
    /// Members of the group.
    pub members: u32,
    /// What the member holds, by shard.
    pub leases: Vec<LeaseView>,
    /// The request id, echoed in the response.
    pub request_id: RequestId,
}

/// One lease that a member holds.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct LeaseView {
    /// Shard.
    pub shard: ShardIndex,
    /// The lease's id.
    pub lease: LeaseId,
    /// How long it still holds, milliseconds.
    pub left_ms: u64,
    /// The member should release it; heartbeats do not renew it.
    #[serde(default, deserialize_with = "json::or_default", skip_serializing_if = "json::is_default")]
    pub give_back: bool,
}

/// `group_member_list`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct GroupMemberList<'a> {
    /// The members, by name.
    #[serde(borrow)]
    pub members: Vec<MemberView<'a>>,
    /// The request id, echoed in the response.
    pub request_id: RequestId,
}

/// One member of a group.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemberView<'a> {
    /// Its name.
    #[serde(borrow)]
    pub member: Cow<'a, str>,
    /// The member's principal.
    #[serde(borrow)]
    pub principal: Cow<'a, str>,
    /// The membership.
    pub session: MembershipId,
    /// How long it still counts as alive, milliseconds.
    pub left_ms: u64,
    /// What it holds, by shard.
    pub leases: Vec<LeaseView>,
}
