//! One consumer group: who may do what to it, and which of its two documents have changed. Scope: one per loaded group.
//! Invariants: a member needs `group.consume` on every topic that the group's members subscribe to; deleting needs
//! `group.manage` on all of those and on every topic with offsets.

use bytes::Bytes;
use felix_control::Action as Right;
use felix_kafka::messages::describe_groups_response::DescribedGroup;
use felix_kafka::messages::{DeleteGroupsResponse, DescribeGroupsResponse, GroupId, HeartbeatResponse};
use felix_kafka::{Request, Response, ResponseError};
use felix_runtime::clock::Tick;

use super::commits::Commits;
use super::membership::{Identity, Joining, Membership, Responses, subscribed_topics};
use super::{GroupRequest, Waiter};
use crate::env::Env;
use crate::kafka::login::Client;
use crate::kafka::{Cx, metadata};

/// The state of a group that does not exist.
pub(super) const DEAD: &str = "Dead";

/// A group is stored under two keys, so that a commit does not rewrite the assignments.
#[derive(Clone, Copy, Debug)]
pub(super) enum Document {
    Offsets,
    Members,
}

/// A loaded consumer group: its membership and its committed offsets.
#[derive(Default)]
pub(super) struct Group {
    membership: Membership,
    commits: Commits,
    /// Its stored members must be deleted.
    was_deleted: bool,
}

/// A client's permissions on one group.
pub(super) struct GroupAccess<'a> {
    pub client: &'a Client,
    group: &'a str,
    pub env: &'a Env,
}

impl GroupAccess<'_> {
    pub(crate) fn may(&self, right: Right, namespace: &str, stream: &str) -> bool {
        let principal = &self.client.principal;
        principal.group(right, (&principal.tenant, namespace, stream), self.group, ()).is_ok()
    }

    /// Either permission allows looking at a group and setting its offsets.
    pub(crate) fn may_use(&self, namespace: &str, stream: &str) -> bool {
        self.may(Right::GroupConsume, namespace, stream) || self.may(Right::GroupManage, namespace, stream)
    }

    /// The streams that these topic names refer to. Invalid topic names are skipped.
    fn streams<'t>(
        &'t self,
        topics: impl Iterator<Item = &'t str>,
    ) -> impl Iterator<Item = (&'t str, &'t str)> {
        topics
            .filter_map(|topic| self.client.stream_name(topic, self.env))
            .map(|(_, namespace, stream)| (namespace, stream))
    }
}

impl Group {
    /// Adds the responses that the request leads to, which may be to earlier requests.
    pub(crate) fn handle(&mut self, request: GroupRequest, out: &mut Responses, cx: &mut Cx<'_>) {
        let had_members = self.has_members();
        if let Some(response) = self.serve(&request, out, cx).transpose() {
            out.push((request.from, response));
        }
        if had_members && !self.has_members() {
            self.commits.renew();
        }
    }

    pub(crate) fn handle_timeout(&mut self, now: Tick, out: &mut Responses) {
        let had_members = self.has_members();
        self.membership.handle_timeout(now, out);
        if had_members && !self.has_members() {
            self.commits.renew();
        }
    }

    pub(crate) fn has_members(&self) -> bool {
        self.membership.len() > 0
    }

    pub(crate) fn is_unused(&self) -> bool {
        self.membership.is_unused()
    }

    /// The requests that wait for a rebalance.
    pub(crate) fn waiters(&self) -> impl Iterator<Item = Waiter> {
        self.membership.waiters()
    }

    pub(crate) fn bytes(&self) -> usize {
        self.membership.bytes() + self.commits.bytes()
    }

    /// Has both documents written again, which restarts their TTL.
    pub(crate) fn renew(&mut self) {
        self.membership.renew();
        self.commits.renew();
    }

    pub(crate) fn restore(&mut self, document: Document, value: &[u8], now: Tick) -> serde_json::Result<()> {
        match document {
            Document::Offsets => self.commits = Commits::restore(value)?,
            Document::Members => self.membership = Membership::restore(value, now)?,
        }
        Ok(())
    }

    /// A document's new value if it has changed. `Some(None)` deletes it.
    pub(crate) fn take_change(&mut self, document: Document) -> Option<Option<Bytes>> {
        match document {
            Document::Offsets => self.commits.take_change(),
            Document::Members => {
                let was_deleted = std::mem::take(&mut self.was_deleted);
                self.membership.take_change().map(Some).or(was_deleted.then_some(None))
            }
        }
    }

    /// Returns `None` if the membership responds, now or later.
    fn serve(
        &mut self,
        call: &GroupRequest,
        out: &mut Responses,
        cx: &mut Cx<'_>,
    ) -> Result<Option<Response>, ResponseError> {
        let (env, version) = (cx.core.env, call.header.version);
        let group_access = GroupAccess { client: &call.client, group: &call.group, env };
        let consumes = |(namespace, stream)| group_access.may(Right::GroupConsume, namespace, stream);
        let uses = |(namespace, stream)| group_access.may_use(namespace, stream);
        let manages = |(namespace, stream)| group_access.may(Right::GroupManage, namespace, stream);
        let subscribed = || group_access.streams(self.membership.topics());
        let all = || subscribed().chain(self.commits.streams());
        let is_allowed = match &*call.request {
            Request::JoinGroup(request) => {
                let topics = subscribed_topics(request)?;
                let mut streams = group_access.streams(topics.into_iter()).chain(subscribed());
                streams.all(|(namespace, stream)| group_access.may(Right::GroupConsume, namespace, stream))
            }
            Request::SyncGroup(_) | Request::Heartbeat(_) => subscribed().all(consumes),
            Request::LeaveGroup(_) => subscribed().all(uses),
            Request::DescribeGroups(_) => all().all(uses),
            Request::DeleteGroups(_) => all().all(manages),
            // Offsets are checked topic by topic.
            _ => true,
        };
        if !is_allowed {
            return Err(ResponseError::GroupAuthorizationFailed);
        }
        let operations = matches!(&*call.request, Request::DescribeGroups(request) if request.include_authorized_operations)
            .then(|| metadata::READ | metadata::DESCRIBE | if all().all(manages) { metadata::DELETE } else { 0 });
        let exists = self.membership.exists() || self.commits.streams().next().is_some();
        Ok(Some(match &*call.request {
            Request::JoinGroup(request) => {
                let client_id = call.header.client_id.as_deref().unwrap_or_default();
                let (ip, delay) = (call.client.ip, env.limits.kafka.initial_rebalance_delay);
                let joining = Joining { from: call.from, version, client_id, ip, random: cx.random(), delay };
                return self.membership.join(request, &joining, env.now, out).map(|()| None);
            }
            Request::SyncGroup(request) => {
                return self.membership.sync(request, call.from, env.now, out).map(|()| None);
            }
            Request::Heartbeat(request) => {
                let member =
                    Identity { id: &request.member_id, instance: request.group_instance_id.as_deref() };
                self.membership.heartbeat(member, request.generation_id, env.now)?;
                HeartbeatResponse::default().into()
            }
            Request::LeaveGroup(request) => self.membership.leave(request, version, env.now, out)?.into(),
            Request::OffsetCommit(request) => {
                let member =
                    Identity { id: &request.member_id, instance: request.group_instance_id.as_deref() };
                self.membership.check_commit(member, request.generation_id_or_member_epoch, env.now)?;
                self.commits.commit(request, &group_access, cx.core.scratch).into()
            }
            Request::OffsetFetch(request) => {
                self.commits.fetch(request, &group_access, cx.core.scratch).into()
            }
            Request::OffsetDelete(_) | Request::DeleteGroups(_) if !exists => {
                return Err(ResponseError::GroupIdNotFound);
            }
            Request::OffsetDelete(_) if self.has_members() && !self.membership.has_subscriptions() => {
                return Err(ResponseError::NonEmptyGroup);
            }
            Request::OffsetDelete(request) => {
                let subscribed: Vec<_> = group_access.streams(self.membership.topics()).collect();
                self.commits.delete(request, &group_access, &subscribed).into()
            }
            Request::DeleteGroups(_) if self.has_members() => return Err(ResponseError::NonEmptyGroup),
            Request::DeleteGroups(_) => {
                (self.membership, self.was_deleted) = (Membership::default(), true);
                self.commits.clear();
                DeleteGroupsResponse::default().into()
            }
            _ => self.describe(call, exists, operations).into(),
        }))
    }

    fn describe(&self, call: &GroupRequest, exists: bool, operations: Option<i32>) -> DescribeGroupsResponse {
        let mut group = if exists {
            self.membership.describe()
        } else {
            DescribedGroup::default().with_group_state(DEAD.into())
        };
        group.authorized_operations = operations.unwrap_or(group.authorized_operations);
        DescribeGroupsResponse::default().with_groups(vec![group.with_group_id(GroupId(call.group.clone()))])
    }
}
