//! Consumer groups, as the connection's core sees them: finding a group's coordinator and passing requests to it.
//! A group hashes to a shard of its tenant's groups cache, and the core that leads that shard coordinates it.
//! Not here: the rebalance protocol (`membership`), offsets (`commits`), loading and saving groups (`coordinator`).

mod commits;
mod coordinator;
mod group;
mod membership;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use felix_control::{Action as Right, KAFKA_GROUPS_CACHE, KAFKA_NAMESPACE, KafkaOffsets, ObjectKind};
use felix_kafka::messages::delete_groups_response::DeletableGroupResult;
use felix_kafka::messages::describe_groups_response::DescribedGroup;
use felix_kafka::messages::find_coordinator_response::Coordinator;
use felix_kafka::messages::list_groups_response::ListedGroup;
use felix_kafka::messages::*;
use felix_kafka::{Header, Request, Response, ResponseError, StrBytes};
use felix_wire::id::{CoreId, ShardIndex};
use felix_wire::routing::{KeyMapping, shard_for};

use super::login::Client;
use super::request::{Step, Work};
use super::{Action, CallToken, Cx, Outcome, dedup_by_key, metadata, text};
use crate::admin_messages::{FromCore, StreamRoute};
use crate::route::{Place, Placing, place};
use crate::shard::request::{self as shard, KeysPlace, KeysRequest, Reply};
pub(super) use coordinator::Coordinators;

/// Group ids, instance ids and protocol names.
const ID_BYTES_MAX: usize = 1_024;
/// How long FindCoordinator waits for the groups cache to be created, or for its shard to get a leader.
const COORDINATOR_WAIT: Duration = Duration::from_secs(3);
/// The coordinator has its own deadlines. This one only backs them up.
const TIMEOUT: Duration = Duration::from_secs(3_600);
/// Groups that one request describes or deletes at a time.
const CALLS_MAX: usize = 16;
/// Member metadata or offsets in one response.
const DESCRIBED_BYTES_MAX: usize = 32 << 20;

/// Between a connection's core and a coordinator's.
#[derive(Debug)]
pub enum GroupMail {
    Request(GroupRequest),
    Response(CallToken, Result<Box<Response>, ResponseError>),
}

/// A request about one group.
#[derive(Debug)]
pub struct GroupRequest {
    from: Waiter,
    place: Place,
    group: StrBytes,
    client: Client,
    header: Header,
    request: Box<Request>,
}

/// Where a response goes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Waiter {
    core: CoreId,
    call: CallToken,
}

pub(super) fn find_coordinator(
    request: FindCoordinatorRequest,
    version: i16,
    client: &Client,
    cx: &mut Cx<'_>,
) -> Step {
    let cache = cache_of(client, cx);
    let find = |key: &StrBytes| match request.key_type {
        0 => {
            check(key, client)?;
            let owner =
                cache.as_ref().and_then(|cache| cache.owners.get(shard_of(key, client, cache).0 as usize));
            let leader = owner.and_then(|owner| metadata::leader(owner, &cx.core.env.routes.cluster));
            leader.ok_or(ResponseError::CoordinatorNotAvailable)
        }
        1 => Err(ResponseError::TransactionalIdAuthorizationFailed),
        _ => Err(ResponseError::InvalidRequest),
    };
    let describe = |key: &StrBytes| {
        let found = Coordinator::default().with_key(key.clone()).with_error_message(None);
        match find(key) {
            Ok(at) => found.with_node_id(at.id).with_host(at.host).with_port(at.port),
            Err(error) => found
                .with_error_code(error.code())
                .with_error_message(
                    (request.key_type == 1).then(|| "Felix does not support transactions".into()),
                )
                .with_node_id(BrokerId(-1))
                .with_port(-1),
        }
    };
    let keys = if version >= 4 { &request.coordinator_keys[..] } else { std::slice::from_ref(&request.key) };
    let mut all: Vec<Coordinator> = keys.iter().map(describe).collect();
    if all.iter().any(|found| found.error_code == ResponseError::CoordinatorNotAvailable.code()) {
        if cache.is_none() && cx.current.is_first_run {
            let tenant = Arc::clone(&client.principal.tenant);
            cx.shared.actions.push(Action::Admin(FromCore::NeedGroupsCache { tenant }));
        }
        if cx.polls(COORDINATOR_WAIT) {
            return Step::Start(Box::new(Request::FindCoordinator(request)));
        }
    }
    let response = FindCoordinatorResponse::default();
    Step::respond(match all.pop_if(|_| version < 4) {
        Some(Coordinator { error_code, error_message, node_id, host, port, .. }) => {
            let response = response.with_error_code(error_code).with_error_message(error_message);
            response.with_node_id(node_id).with_host(host).with_port(port)
        }
        None => response.with_coordinators(all),
    })
}

/// Passes a request to the coordinators of its groups.
pub(super) fn forward(request: Request, header: &Header, client: &Client, cx: &mut Cx<'_>) -> Step {
    let group = match &request {
        Request::JoinGroup(request) => &request.group_id,
        Request::SyncGroup(request) => &request.group_id,
        Request::Heartbeat(request) => &request.group_id,
        Request::LeaveGroup(request) => &request.group_id,
        Request::OffsetCommit(request) => &request.group_id,
        Request::OffsetFetch(request) if header.version >= 8 => {
            let groups = request.groups.iter().map(|group| group.group_id.clone()).collect();
            let each = Request::OffsetFetch(OffsetFetchRequest::default());
            let several = Several::new(groups, each, OffsetFetchResponse::default().into(), header, client);
            let requests =
                request.groups.iter().map(|group| (group.group_id.clone(), commits::single_fetch(group)));
            return Step::work(Several { requests: requests.collect(), ..several });
        }
        Request::OffsetFetch(request) => &request.group_id,
        Request::OffsetDelete(request) => &request.group_id,
        Request::DescribeGroups(request) => {
            let each = Request::DescribeGroups(request.clone().with_groups(Vec::new()));
            return Step::work(Several::new(
                request.groups.clone(),
                each,
                DescribeGroupsResponse::default().into(),
                header,
                client,
            ));
        }
        Request::DeleteGroups(request) => {
            let each = Request::DeleteGroups(DeleteGroupsRequest::default());
            return Step::work(Several::new(
                request.groups_names.clone(),
                each,
                DeleteGroupsResponse::default().into(),
                header,
                client,
            ));
        }
        _ => return Step::Close("its request is not supported"),
    };
    let outcome = send(0, group, request.clone(), header, client, cx).err().map(Err);
    Step::work(Single { request, outcome })
}

/// Lists the groups that this broker coordinates. Clients query every broker.
pub(super) fn list(request: ListGroupsRequest, header: &Header, client: &Client, cx: &mut Cx<'_>) -> Step {
    let each = Request::DescribeGroups(DescribeGroupsRequest::default());
    let mut listing = Several::new(Vec::new(), each, ListGroupsResponse::default().into(), header, client);
    listing.states = request.states_filter;
    if let Some(cache) = cache_of(client, cx).filter(|_| uses_groups(client)) {
        listing.shards = (0..cache.shards())
            .filter_map(|index| place(&cache, Placing::Shard(ShardIndex(index))).ok())
            .collect();
    }
    listing.list_keys(None, cx);
    Step::work(listing)
}

fn cache_of(client: &Client, cx: &mut Cx<'_>) -> Option<Arc<StreamRoute>> {
    cx.core
        .env
        .routes
        .cache((&client.principal.tenant, KAFKA_NAMESPACE, KAFKA_GROUPS_CACHE), cx.core.scratch)
        .cloned()
}

fn login_namespace(client: &Client) -> &str {
    client.namespace.as_deref().unwrap_or_default()
}

/// The shard that the offsets' key hashes to, so that native clients can read them.
fn shard_of(group: &str, client: &Client, cache: &StreamRoute) -> ShardIndex {
    shard_for(
        Some(KafkaOffsets::key(login_namespace(client), group).as_bytes()),
        cache.shards(),
        KeyMapping::Modulo,
    )
}

/// Whether the token has a permission on any group at all.
fn uses_groups(client: &Client) -> bool {
    let rights = [Right::StreamSubscribe, Right::StreamManage, Right::GroupConsume, Right::GroupManage];
    let holds = |right| {
        [ObjectKind::Stream, ObjectKind::Group]
            .into_iter()
            .any(|kind| client.principal.grants.holds_any(right, kind))
    };
    rights.into_iter().any(holds)
}

fn check(group: &str, client: &Client) -> Result<(), ResponseError> {
    match group.len() {
        _ if !uses_groups(client) => Err(ResponseError::GroupAuthorizationFailed),
        1..=ID_BYTES_MAX => Ok(()),
        _ => Err(ResponseError::InvalidGroupId),
    }
}

fn send(
    part: usize,
    group: &StrBytes,
    request: Request,
    header: &Header,
    client: &Client,
    cx: &mut Cx<'_>,
) -> Result<(), ResponseError> {
    check(group, client)?;
    let cache = cache_of(client, cx).ok_or(ResponseError::NotCoordinator)?;
    let place = place(&cache, Placing::Shard(shard_of(group, client, &cache)))
        .map_err(|_| ResponseError::NotCoordinator)?;
    let from = Waiter { core: cx.core.env.core, call: cx.call(part, 0) };
    let (group, client, header, request) = (group.clone(), client.clone(), header.clone(), Box::new(request));
    let mail = GroupMail::Request(GroupRequest { from, place, group, client, header, request });
    cx.shared.actions.push(Action::Mail(place.core, Box::new(mail)));
    Ok(())
}

/// A request about one group.
struct Single {
    request: Request,
    outcome: Option<Result<Box<Response>, ResponseError>>,
}

impl Work for Single {
    fn take(&mut self, _: usize, outcome: Outcome, _: &mut Cx<'_>) {
        if let Outcome::Group(outcome) = outcome {
            self.outcome = Some(outcome);
        }
    }

    fn advance(&mut self, cx: &mut Cx<'_>) -> Option<Step> {
        let error = match self.outcome.take() {
            Some(Ok(response)) => return Some(Step::Respond(response)),
            Some(Err(error)) => error,
            None => cx.is_late(TIMEOUT).then_some(ResponseError::NotCoordinator)?,
        };
        let code = error.code();
        Some(match &self.request {
            Request::JoinGroup(request) => Step::respond(
                JoinGroupResponse::default().with_error_code(code).with_member_id(request.member_id.clone()),
            ),
            Request::SyncGroup(_) => Step::respond(SyncGroupResponse::default().with_error_code(code)),
            Request::Heartbeat(_) => Step::respond(HeartbeatResponse::default().with_error_code(code)),
            Request::LeaveGroup(_) => Step::respond(LeaveGroupResponse::default().with_error_code(code)),
            Request::OffsetCommit(request) => {
                Step::respond(commits::commit_response(request, |_, _| Err(error)))
            }
            Request::OffsetFetch(request) => Step::respond(commits::fetch_failure(request, error)),
            _ => Step::respond(OffsetDeleteResponse::default().with_error_code(code)),
        })
    }
}

/// DescribeGroups, DeleteGroups, ListGroups or OffsetFetch: a request to each of several groups.
struct Several {
    groups: Vec<GroupId>,
    /// The next group to send `each` to.
    next: usize,
    each: Request,
    /// Sent instead of `each`.
    requests: BTreeMap<GroupId, OffsetFetchRequest>,
    response: Response,
    bytes: usize,
    header: Header,
    client: Client,
    /// For ListGroups: the shards whose keys remain to be listed, the groups found there, and the wanted states.
    shards: Vec<Place>,
    found: BTreeSet<StrBytes>,
    states: Vec<StrBytes>,
}

impl Several {
    fn new(
        mut groups: Vec<GroupId>,
        each: Request,
        response: Response,
        header: &Header,
        client: &Client,
    ) -> Several {
        dedup_by_key(&mut groups, GroupId::clone);
        let (header, client) = (header.clone(), client.clone());
        Several {
            groups,
            next: 0,
            each,
            response,
            requests: BTreeMap::new(),
            bytes: 0,
            header,
            client,
            shards: Vec::new(),
            found: BTreeSet::new(),
            states: Vec::new(),
        }
    }

    fn list_keys(&mut self, from: Option<KeysPlace>, cx: &mut Cx<'_>) {
        if let Some(place) = self.shards.last() {
            let prefix = format!("{}/", login_namespace(&self.client)).into();
            cx.request(
                0,
                place,
                shard::Request::Keys(Box::new(KeysRequest { counters: false, prefix, from })),
            );
        }
    }

    fn add(&mut self, part: usize, outcome: Result<Box<Response>, ResponseError>) {
        let group_id = self.groups[part].clone();
        let described = |error: ResponseError| {
            DescribedGroup::default().with_group_id(group_id.clone()).with_error_code(error.code())
        };
        match (&mut self.response, outcome.map(|response| *response)) {
            (Response::DescribeGroups(all), Ok(Response::DescribeGroups(one))) => {
                let members = one.groups.iter().flat_map(|group| &group.members);
                self.bytes += members
                    .map(|member| member.member_metadata.len() + member.member_assignment.len())
                    .sum::<usize>();
                match self.bytes <= DESCRIBED_BYTES_MAX {
                    true => all.groups.extend(one.groups),
                    false => all.groups.push(described(ResponseError::MessageTooLarge)),
                }
            }
            (Response::DescribeGroups(all), Err(error)) => all.groups.push(described(error)),
            (Response::OffsetFetch(all), outcome) => {
                let group =
                    offset_fetch_response::OffsetFetchResponseGroup::default().with_group_id(group_id);
                all.groups.push(match outcome {
                    Ok(Response::OffsetFetch(one)) if self.bytes <= DESCRIBED_BYTES_MAX => {
                        group.with_topics(commits::batched_topics(one, &mut self.bytes))
                    }
                    other => {
                        group.with_error_code(other.err().unwrap_or(ResponseError::MessageTooLarge).code())
                    }
                });
            }
            (Response::DeleteGroups(all), outcome) => {
                let result = DeletableGroupResult::default().with_group_id(group_id);
                all.results.push(result.with_error_code(super::errors::code(&outcome)));
            }
            (Response::ListGroups(all), Ok(Response::DescribeGroups(one))) => {
                let wanted = |state: &str| {
                    self.states.is_empty()
                        || self.states.iter().any(|wanted| wanted.eq_ignore_ascii_case(state))
                };
                for group in one
                    .groups
                    .into_iter()
                    .filter(|group| wanted(&group.group_state) && group.group_state.as_str() != group::DEAD)
                {
                    let listed = ListedGroup::default()
                        .with_group_id(group.group_id)
                        .with_protocol_type(group.protocol_type);
                    all.groups.push(listed.with_group_state(group.group_state));
                }
            }
            (Response::ListGroups(all), Err(error)) if error != ResponseError::GroupAuthorizationFailed => {
                all.error_code = ResponseError::CoordinatorLoadInProgress.code();
            }
            _ => {}
        }
    }
}

impl Work for Several {
    fn take(&mut self, part: usize, outcome: Outcome, cx: &mut Cx<'_>) {
        match (outcome, &mut self.response) {
            (Outcome::Group(outcome), _) => self.add(part, outcome),
            (Outcome::Reply(Reply::Keys(page)), _) => {
                let groups =
                    page.keys.iter().filter_map(|(key, _)| str::from_utf8(key).ok()?.splitn(3, '/').nth(2));
                self.found.extend(groups.map(text));
                if page.next.is_none() {
                    self.shards.pop();
                    self.groups.extend(std::mem::take(&mut self.found).into_iter().map(GroupId));
                }
                self.list_keys(page.next, cx);
            }
            (_, Response::ListGroups(all)) => {
                all.error_code = ResponseError::CoordinatorLoadInProgress.code()
            }
            _ => {}
        }
    }

    fn advance(&mut self, cx: &mut Cx<'_>) -> Option<Step> {
        while cx.current.open_calls < CALLS_MAX && self.next < self.groups.len() {
            let group = &self.groups[self.next];
            let request = self.requests.remove(group).map_or_else(|| self.each.clone(), Request::OffsetFetch);
            if let Err(error) = send(self.next, group, request, &self.header, &self.client, cx) {
                self.add(self.next, Err(error));
            }
            self.next += 1;
        }
        (cx.current.open_calls == 0).then(|| {
            Step::respond(std::mem::replace(&mut self.response, ListGroupsResponse::default().into()))
        })
    }

    fn held_bytes(&self) -> usize {
        self.bytes.min(DESCRIBED_BYTES_MAX)
    }
}
