//! Membership requests to the broker that assigns a stream's shards. Scope: per handle.
//! Owns: the join, heartbeat, leave and member-list requests.
//! Invariants: all of them go to the leader of shard 0; joining again with the same instance keeps the membership.
//! Not here: tracking leases (`holdings`), scheduling requests (`keeper`).

use std::borrow::Cow;
use std::time::Duration;

use felix_wire::client::{
    GroupHeartbeat, GroupJoin, GroupLeases, GroupLeave, GroupMemberList, GroupMembers, LeaseView, Message,
    ShardLease,
};
use felix_wire::id::{LeaseId, MembershipId, RequestId};

use crate::group::{Group, done, millis};
use crate::request::{Call, Repeat, RequestError};

/// The leader of this shard assigns all shards.
const DEALER: u32 = 0;

/// A group member that holds shard leases.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct GroupMember {
    /// The member name.
    pub name: String,
    /// The principal that it authenticated as.
    pub principal: String,
    /// Time until its membership expires without another heartbeat.
    pub left: Duration,
    /// Its leases, in shard order.
    pub leases: Vec<MemberLease>,
}

/// A shard that a member holds.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct MemberLease {
    /// The shard.
    pub shard: u32,
    /// The lease number.
    pub lease: LeaseId,
    /// Time until the lease expires without another heartbeat.
    pub left: Duration,
    /// Whether the broker has asked the member to release the shard.
    pub given_back: bool,
}

/// Identifies one membership in a group.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Stay<'a> {
    pub(crate) member: &'a str,
    pub(crate) session: MembershipId,
}

impl Group {
    /// Lists the group's leased members, sorted by name. Consumers without leases are not included.
    ///
    /// ```no_run
    /// # async fn example(group: felix_sdk_client::Group) -> Result<(), Box<dyn std::error::Error>> {
    /// for member in group.members().await? {
    ///     println!("{} has {} shards", member.name, member.leases.len());
    /// }
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// See [`RequestError`].
    pub async fn members(&self) -> Result<Vec<GroupMember>, RequestError> {
        let call = Call::new("group_members", DEALER, Repeat::Read);
        let message = |request_id| {
            let (tenant_id, namespace, stream) = self.place.names();
            let group = Cow::Borrowed(&*self.name);
            Message::GroupMembers(GroupMembers { tenant_id, namespace, stream, group, request_id })
        };
        self.place.send(call, message, members).await
    }

    /// Joins the group. Idempotent for the same `instance`.
    pub(crate) async fn join(
        &self,
        member: &str,
        instance: u64,
        term: Option<Duration>,
    ) -> Result<GroupLeases, RequestError> {
        let call = Call::new("group_join", DEALER, Repeat::Same);
        let message = |request_id| {
            let (tenant_id, namespace, stream) = self.place.names();
            Message::GroupJoin(GroupJoin {
                tenant_id,
                namespace,
                stream,
                group: Cow::Borrowed(&self.name),
                member: Cow::Borrowed(member),
                instance,
                term_ms: term.map(millis),
                request_id,
            })
        };
        self.place.send(call, message, leases).await
    }

    /// Renews the membership and releases the `released` leases. With `seen`, the broker waits for a different version
    /// before it responds.
    pub(crate) async fn heartbeat(
        &self,
        stay: Stay<'_>,
        released: &[ShardLease],
        (seen, wait): (Option<u64>, Duration),
    ) -> Result<GroupLeases, RequestError> {
        let mut call = Call::new("group_heartbeat", DEALER, Repeat::Same);
        call.waits = (!wait.is_zero()).then_some(wait);
        let message = |request_id| {
            let (tenant_id, namespace, stream) = self.place.names();
            Message::GroupHeartbeat(GroupHeartbeat {
                tenant_id,
                namespace,
                stream,
                group: Cow::Borrowed(&self.name),
                member: Cow::Borrowed(stay.member),
                session: stay.session,
                released: released.to_vec(),
                seen,
                wait_ms: millis(wait),
                request_id,
            })
        };
        self.place.send(call, message, leases).await
    }

    /// Ends a membership and frees its leases.
    pub(crate) async fn leave(&self, stay: Stay<'_>) -> Result<(), RequestError> {
        let call = Call::new("group_leave", DEALER, Repeat::Same);
        let message = |request_id| {
            let (tenant_id, namespace, stream) = self.place.names();
            Message::GroupLeave(GroupLeave {
                tenant_id,
                namespace,
                stream,
                group: Cow::Borrowed(&self.name),
                member: Cow::Borrowed(stay.member),
                session: stay.session,
                request_id,
            })
        };
        self.place.send(call, message, done).await
    }
}

fn leases(response: &Message<'_>) -> Option<(Option<RequestId>, GroupLeases)> {
    match response {
        Message::GroupLeases(leases) => Some((Some(leases.request_id), leases.clone())),
        _ => None,
    }
}

fn members(response: &Message<'_>) -> Option<(Option<RequestId>, Vec<GroupMember>)> {
    let Message::GroupMemberList(GroupMemberList { members, request_id }) = response else { return None };
    let lease = |lease: &LeaseView| MemberLease {
        shard: lease.shard.get(),
        lease: lease.lease,
        left: Duration::from_millis(lease.left_ms),
        given_back: lease.give_back,
    };
    let member = |member: &felix_wire::client::MemberView<'_>| GroupMember {
        name: member.member.to_string(),
        principal: member.principal.to_string(),
        left: Duration::from_millis(member.left_ms),
        leases: member.leases.iter().map(lease).collect(),
    };
    Some((Some(*request_id), members.iter().map(member).collect()))
}
