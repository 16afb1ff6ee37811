//! Kafka's classic rebalance protocol, with static members. Sans-io. Scope: one per loaded group.
//! Members join; the one chosen as leader computes the assignments; each member then gets its own with SyncGroup.
//! Invariants: every waiting request gets one response; a member that waits does not expire; only a completed generation is
//! stored, so that another coordinator can continue it without a rebalance.

mod member;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::ops::RangeInclusive;
use std::time::Duration;

use bytes::Bytes;
use felix_kafka::messages::describe_groups_response::DescribedGroup;
use felix_kafka::messages::join_group_response::JoinGroupResponseMember;
use felix_kafka::messages::leave_group_response::MemberResponse;
use felix_kafka::messages::{
    JoinGroupRequest, JoinGroupResponse, LeaveGroupRequest, LeaveGroupResponse, SyncGroupRequest,
    SyncGroupResponse,
};
use felix_kafka::{Response, ResponseError};
use felix_runtime::clock::Tick;
use serde::{Deserialize, Serialize};

use super::Waiter;
use crate::kafka::errors::code;
use crate::kafka::text;
pub(super) use member::subscribed_topics;
use member::{Blob, CONSUMER, Member};

const SESSION_MS: RangeInclusive<i32> = 6_000..=1_800_000;
const MEMBERS_MAX: usize = 1_024;
/// The metadata of all members, and their assignments.
const BYTES_MAX: usize = 2 << 20;
/// The version of JoinGroup from which a response can make the leader skip the assignment.
const FIRST_WITH_SKIP_ASSIGNMENT: i16 = 9;

pub(super) type Responses = Vec<(Waiter, Result<Response, ResponseError>)>;

/// How a request names its member.
#[derive(Clone, Copy)]
pub(super) struct Identity<'a> {
    pub id: &'a str,
    pub instance: Option<&'a str>,
}

/// What a JoinGroup request comes with.
pub(super) struct Joining<'a> {
    pub from: Waiter,
    pub version: i16,
    pub client_id: &'a str,
    pub ip: IpAddr,
    /// Makes a new member's id unique.
    pub random: u64,
    /// How long the first rebalance of an empty group waits for a further member.
    pub delay: Duration,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Phase {
    /// Without members, the group is empty.
    #[default]
    Stable,
    /// Members must join again by then.
    Preparing(Tick),
    /// The leader must send the assignments by then.
    Completing(Tick),
}

/// A group's members and rebalance state. The serialized fields are the stored format.
#[derive(Default, Serialize, Deserialize)]
pub(super) struct Membership {
    generation: i32,
    /// That of its latest member.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    kind: Option<String>,
    protocol: String,
    leader: String,
    members: BTreeMap<String, Member>,
    #[serde(skip)]
    phase: Phase,
    /// While a group that was empty waits for further members, the end of that wait.
    #[serde(skip)]
    gathers_until: Option<Tick>,
    /// Ids that were handed out and have not joined yet, with their deadlines.
    #[serde(skip)]
    invited: BTreeMap<String, Tick>,
    /// What the members subscribe to. It shrinks only with a new generation.
    #[serde(skip)]
    topics: BTreeSet<String>,
    /// The last completed generation as it is stored, and whether it must be written.
    #[serde(skip)]
    snapshot: Bytes,
    #[serde(skip)]
    has_changed: bool,
}

impl Membership {
    pub(crate) fn restore(value: &[u8], now: Tick) -> serde_json::Result<Membership> {
        let mut group =
            Membership { snapshot: Bytes::copy_from_slice(value), ..serde_json::from_slice(value)? };
        group.members.values_mut().for_each(|member| member.touch(now));
        group.collect_topics();
        Ok(group)
    }

    pub(crate) fn len(&self) -> usize {
        self.members.len()
    }

    pub(crate) fn exists(&self) -> bool {
        self.generation > 0 || !self.members.is_empty()
    }

    pub(crate) fn is_unused(&self) -> bool {
        self.members.is_empty() && self.invited.is_empty()
    }

    pub(crate) fn topics(&self) -> impl Iterator<Item = &str> {
        self.topics.iter().map(String::as_str)
    }

    pub(crate) fn waiters(&self) -> impl Iterator<Item = Waiter> {
        self.members.values().filter_map(|member| member.waiter)
    }

    pub(crate) fn bytes(&self) -> usize {
        self.member_bytes() + self.snapshot.len() + self.invited.len() * member::OVERHEAD_BYTES
    }

    pub(crate) fn renew(&mut self) {
        self.has_changed = !self.snapshot.is_empty();
    }

    /// The new value to store, if there is one.
    pub(crate) fn take_change(&mut self) -> Option<Bytes> {
        std::mem::take(&mut self.has_changed).then(|| self.snapshot.clone())
    }

    /// Responds through `out`, now or when the rebalance allows.
    pub(crate) fn join(
        &mut self,
        request: &JoinGroupRequest,
        joining: &Joining<'_>,
        now: Tick,
        out: &mut Responses,
    ) -> Result<(), ResponseError> {
        if !SESSION_MS.contains(&request.session_timeout_ms) {
            return Err(ResponseError::InvalidSessionTimeout);
        }
        let (mut member, given) = (Member::new(request, joining, now)?, request.member_id.as_str());
        let instance = request.group_instance_id.as_deref();
        let old_id = match instance.and_then(|instance| self.find_instance(instance)) {
            Some(id) if given.is_empty() => Some(id.to_owned()),
            None if given.is_empty() || self.invited.contains_key(given) => None,
            _ => Some(self.member(Identity { id: given, instance }).map(|_| given.to_owned())?),
        };
        self.check_room(&member, old_id.as_deref())?;
        let id = if given.is_empty() {
            format!("{}-{:016x}", member.id_prefix(), joining.random)
        } else {
            given.to_owned()
        };
        if given.is_empty() && instance.is_none() && joining.version >= 4 {
            // A client that times out and retries would otherwise leave members behind.
            let response =
                JoinGroupResponse::default().with_error_code(ResponseError::MemberIdRequired.code());
            out.push((joining.from, Ok(response.with_member_id(text(&id)).into())));
            self.invited.insert(id, member.expires_at);
            return Ok(());
        }
        self.invited.remove(&id);
        if self.members.is_empty() || self.gathers_until.is_some() && old_id.is_none() {
            self.gathers_until = Some(now + joining.delay);
        }
        self.kind.clone_from(&member.kind);
        self.topics.extend(member.topics().map(str::to_owned));
        let replaces = old_id.as_ref().is_some_and(|old_id| *old_id != id);
        let mut keeps_generation = false;
        if let Some((old_id, mut old)) = old_id.and_then(|old_id| self.members.remove_entry(&old_id)) {
            let superseded =
                if replaces { ResponseError::FencedInstanceId } else { ResponseError::RebalanceInProgress };
            out.extend(old.waiter.take().map(|waiter| (waiter, Err(superseded))));
            keeps_generation = match self.phase {
                Phase::Preparing(_) => false,
                Phase::Completing(_) => !replaces && old.protocols == member.protocols,
                Phase::Stable if replaces => {
                    member.supports(&self.protocol) && old.topics().eq(member.topics())
                }
                // The leader joins again when it wants new assignments, for example for a new topic.
                Phase::Stable => old_id != self.leader && old.protocols == member.protocols,
            };
            member.assignment = old.assignment;
        }
        (member.waiter, member.is_joining) = ((!keeps_generation).then_some(joining.from), !keeps_generation);
        self.members.insert(id.clone(), member);
        if keeps_generation {
            let response = if replaces { self.resume(id, joining.version) } else { self.joined(&id) };
            out.push((joining.from, Ok(response.into())));
        } else {
            self.rebalance(now, out);
        }
        Ok(())
    }

    /// Continues the generation with a static member that has restarted under a new id, and returns its response.
    fn resume(&mut self, id: String, version: i16) -> JoinGroupResponse {
        // An older client that leads is shown its old id as the leader, so that it does not compute assignments.
        let mut response = self.joined(&id);
        if !self.members.contains_key(&self.leader) {
            self.leader = id;
            // Only a client that knows that it leads watches for new partitions.
            if version >= FIRST_WITH_SKIP_ASSIGNMENT {
                response = self.joined(&self.leader).with_skip_assignment(true);
            }
        }
        self.take_snapshot();
        response
    }

    /// Responds through `out`, once the leader has sent the assignments.
    pub(crate) fn sync(
        &mut self,
        request: &SyncGroupRequest,
        from: Waiter,
        now: Tick,
        out: &mut Responses,
    ) -> Result<(), ResponseError> {
        let identity = Identity { id: &request.member_id, instance: request.group_instance_id.as_deref() };
        self.heartbeat(identity, request.generation_id, now)?;
        let kind = self.protocol_type();
        let is_consistent = request.protocol_type.as_ref().is_none_or(|protocol| *protocol == kind)
            && request.protocol_name.as_deref().is_none_or(|name| name == self.protocol);
        if !is_consistent {
            return Err(ResponseError::InconsistentGroupProtocol);
        } else if request.assignments.iter().map(|given| given.assignment.len()).sum::<usize>() > BYTES_MAX {
            return Err(ResponseError::GroupMaxSizeReached);
        }
        let superseded = self.member(identity)?.waiter.replace(from);
        out.extend(superseded.map(|waiter| (waiter, Err(ResponseError::RebalanceInProgress))));
        if self.phase != Phase::Stable && identity.id == self.leader {
            for given in &request.assignments {
                if let Some(member) = self.members.get_mut(given.member_id.as_str()) {
                    member.assignment = Blob::copy(&given.assignment);
                }
            }
            self.phase = Phase::Stable;
            self.take_snapshot();
        }
        for member in self.members.values_mut().filter(|_| self.phase == Phase::Stable) {
            let Some(waiter) = member.waiter.take() else { continue };
            member.touch(now);
            let response = SyncGroupResponse::default().with_protocol_type(Some(kind.clone()));
            let response = response
                .with_protocol_name(Some(text(&self.protocol)))
                .with_assignment(member.assignment.0.clone());
            out.push((waiter, Ok(response.into())));
        }
        Ok(())
    }

    pub(crate) fn heartbeat(
        &mut self,
        identity: Identity<'_>,
        generation: i32,
        now: Tick,
    ) -> Result<(), ResponseError> {
        self.check_generation(identity, generation, now)?;
        if let Phase::Preparing(_) = self.phase { Err(ResponseError::RebalanceInProgress) } else { Ok(()) }
    }

    /// Members may commit until they have joined the next generation. Others may commit while the group is empty.
    pub(crate) fn check_commit(
        &mut self,
        identity: Identity<'_>,
        generation: i32,
        now: Tick,
    ) -> Result<(), ResponseError> {
        if generation < 0 && self.members.is_empty() {
            return Ok(());
        }
        self.check_generation(identity, generation, now)?;
        if let Phase::Completing(_) = self.phase { Err(ResponseError::RebalanceInProgress) } else { Ok(()) }
    }

    pub(crate) fn leave(
        &mut self,
        request: &LeaveGroupRequest,
        version: i16,
        now: Tick,
        out: &mut Responses,
    ) -> Result<LeaveGroupResponse, ResponseError> {
        let (mut response, before) = (LeaveGroupResponse::default(), self.members.len());
        if version < 3 {
            self.remove(Identity { id: &request.member_id, instance: None }, out)?;
        }
        for member in &request.members {
            let instance = member.group_instance_id.as_deref();
            // An administrator names a static member by its instance alone.
            let found = instance
                .filter(|_| member.member_id.is_empty())
                .and_then(|instance| self.find_instance(instance));
            let id = found.unwrap_or(&member.member_id).to_owned();
            let result = MemberResponse::default()
                .with_error_code(code(&self.remove(Identity { id: &id, instance }, out)));
            response.members.push(
                result
                    .with_member_id(member.member_id.clone())
                    .with_group_instance_id(member.group_instance_id.clone()),
            );
        }
        if self.members.len() < before {
            self.rebalance(now, out);
        }
        Ok(response)
    }

    /// Removes the members whose session has expired or who hold up a rebalance.
    pub(crate) fn handle_timeout(&mut self, now: Tick, out: &mut Responses) {
        self.invited.retain(|_, deadline| now < *deadline);
        let (before, phase) = (self.members.len(), self.phase);
        self.members.retain(|_, member| {
            let is_late = match phase {
                Phase::Stable => false,
                Phase::Preparing(deadline) => now >= deadline && member.instance.is_none(),
                Phase::Completing(deadline) => now >= deadline,
            };
            member.waiter.is_some() || now < member.expires_at && !is_late
        });
        if self.members.len() < before || matches!(phase, Phase::Preparing(_)) {
            self.rebalance(now, out);
        }
    }

    pub(crate) fn describe(&self) -> DescribedGroup {
        let (state, protocol) = match self.phase {
            Phase::Stable if self.members.is_empty() => ("Empty", None),
            Phase::Stable => ("Stable", Some(self.protocol.as_str())),
            Phase::Preparing(_) => ("PreparingRebalance", None),
            Phase::Completing(_) => ("CompletingRebalance", None),
        };
        DescribedGroup::default()
            .with_group_state(state.into())
            .with_protocol_type(if self.exists() { self.protocol_type() } else { "".into() })
            .with_protocol_data(text(protocol.unwrap_or_default()))
            .with_members(self.members.iter().map(|(id, member)| member.describe(id, protocol)).collect())
    }

    /// Whether it is a consumer group, so that `topics` knows what its members read.
    pub(crate) fn has_subscriptions(&self) -> bool {
        self.kind.is_none()
    }

    fn protocol_type(&self) -> felix_kafka::StrBytes {
        text(self.kind.as_deref().unwrap_or(CONSUMER))
    }

    fn member_bytes(&self) -> usize {
        self.members.values().map(|member| member.metadata_bytes() + member.assignment.0.len()).sum()
    }

    fn find_instance(&self, instance: &str) -> Option<&str> {
        self.members
            .iter()
            .find(|(_, member)| member.instance.as_deref() == Some(instance))
            .map(|(id, _)| id.as_str())
    }

    fn member(&mut self, identity: Identity<'_>) -> Result<&mut Member, ResponseError> {
        match identity.instance.map(|instance| self.find_instance(instance)) {
            Some(Some(id)) if id != identity.id => Err(ResponseError::FencedInstanceId),
            Some(None) => Err(ResponseError::UnknownMemberId),
            _ => self.members.get_mut(identity.id).ok_or(ResponseError::UnknownMemberId),
        }
    }

    fn check_generation(
        &mut self,
        identity: Identity<'_>,
        generation: i32,
        now: Tick,
    ) -> Result<(), ResponseError> {
        let is_current = generation == self.generation;
        let member = self.member(identity)?;
        is_current.then(|| member.touch(now)).ok_or(ResponseError::IllegalGeneration)
    }

    /// Whether `member` fits the group when it replaces `old_id`.
    fn check_room(&self, member: &Member, old_id: Option<&str>) -> Result<(), ResponseError> {
        let others =
            || self.members.iter().filter(|(id, _)| Some(id.as_str()) != old_id).map(|(_, other)| other);
        let bytes = others().map(Member::metadata_bytes).sum::<usize>() + member.metadata_bytes();
        if others().count() >= MEMBERS_MAX
            || old_id.is_none() && self.invited.len() > 2 * MEMBERS_MAX
            || bytes > BYTES_MAX
        {
            return Err(ResponseError::GroupMaxSizeReached);
        }
        let is_shared = member
            .protocols
            .iter()
            .any(|(name, _)| others().all(|other| other.kind == member.kind && other.supports(name)));
        is_shared.then_some(()).ok_or(ResponseError::InconsistentGroupProtocol)
    }

    fn remove(&mut self, identity: Identity<'_>, out: &mut Responses) -> Result<(), ResponseError> {
        if self.invited.remove(identity.id).is_none() {
            out.extend(
                self.member(identity)?.waiter.map(|waiter| (waiter, Err(ResponseError::UnknownMemberId))),
            );
            self.members.remove(identity.id);
        }
        Ok(())
    }

    /// Starts a rebalance unless one is being prepared, and starts the next generation if it can.
    fn rebalance(&mut self, now: Tick, out: &mut Responses) {
        let timeout = self.members.values().map(Member::rebalance_timeout).max().unwrap_or_default();
        let deadline = if let Phase::Preparing(deadline) = self.phase { deadline } else { now + timeout };
        if let Phase::Completing(_) = self.phase {
            for member in self.members.values_mut().filter(|member| !member.is_joining) {
                out.extend(
                    member.waiter.take().map(|waiter| (waiter, Err(ResponseError::RebalanceInProgress))),
                );
                member.touch(now);
            }
        }
        self.phase = Phase::Preparing(deadline);
        let joined = self.waiters().count();
        let gathers = joined > 0 && self.gathers_until.is_some_and(|until| now < until);
        // Only static members can be missing at the deadline. They keep their place until their session expires.
        if joined == self.members.len() && !gathers || joined > 0 && now >= deadline {
            self.start_generation(now, now + timeout, out);
        }
    }

    fn start_generation(&mut self, now: Tick, deadline: Tick, out: &mut Responses) {
        self.generation = self.generation.checked_add(1).unwrap_or(1);
        self.gathers_until = None;
        self.protocol = self.vote().unwrap_or_default();
        self.collect_topics();
        if self.members.get(&self.leader).is_none_or(|leader| leader.waiter.is_none()) {
            self.leader = self
                .members
                .iter()
                .find(|(_, member)| member.waiter.is_some())
                .map(|(id, _)| id.clone())
                .unwrap_or_default();
        }
        for (id, member) in &self.members {
            out.extend(member.waiter.map(|waiter| (waiter, Ok(self.joined(id).into()))));
        }
        for member in self.members.values_mut() {
            (member.assignment, member.is_joining) = (Blob::default(), false);
            if member.waiter.take().is_some() {
                member.touch(now);
            }
        }
        self.phase = if self.members.is_empty() { Phase::Stable } else { Phase::Completing(deadline) };
        if self.members.is_empty() {
            self.take_snapshot();
        }
    }

    /// Each member votes for its favorite among the protocols that all support.
    fn vote(&self) -> Option<String> {
        let first = self.members.values().next()?;
        let names = first.protocols.iter().map(|(name, _)| name);
        let shared: Vec<&String> =
            names.filter(|name| self.members.values().all(|member| member.supports(name))).collect();
        let favorite = |member: &'_ Member, name: &String| {
            member
                .protocols
                .iter()
                .find(|(protocol, _)| shared.contains(&protocol))
                .is_some_and(|(protocol, _)| protocol == name)
        };
        shared
            .iter()
            .rev()
            .max_by_key(|name| self.members.values().filter(|member| favorite(member, name)).count())
            .map(|name| (*name).clone())
    }

    fn joined(&self, id: &str) -> JoinGroupResponse {
        let describe = |(id, member): (&String, &Member)| {
            let described = JoinGroupResponseMember::default().with_member_id(text(id));
            described
                .with_group_instance_id(member.instance.as_deref().map(text))
                .with_metadata(member.metadata(&self.protocol))
        };
        JoinGroupResponse::default()
            .with_generation_id(self.generation)
            .with_protocol_type(Some(self.protocol_type()))
            .with_protocol_name(Some(text(&self.protocol)))
            .with_leader(text(&self.leader))
            .with_member_id(text(id))
            .with_members(if id == self.leader {
                self.members.iter().map(describe).collect()
            } else {
                Vec::new()
            })
    }

    fn collect_topics(&mut self) {
        let topics: BTreeSet<&str> = self.members.values().flat_map(Member::topics).collect();
        self.topics = topics.into_iter().map(str::to_owned).collect();
    }

    fn take_snapshot(&mut self) {
        self.snapshot = serde_json::to_vec(self).expect("maps of strings and numbers are JSON").into();
        self.has_changed = true;
    }
}
