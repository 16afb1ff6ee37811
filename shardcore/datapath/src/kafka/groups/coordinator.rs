//! Loads groups from the groups cache and saves them to it. Scope: one [`Coordinators`] per core.
//! Invariants: a response leaves only after a majority has stored everything that it reflects, or has confirmed this leader;
//! every write is conditional on the version that was read, so a replaced coordinator cannot overwrite its successor; after
//! any failure the group is dropped and read again.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use felix_control::KafkaOffsets;
use felix_kafka::{Request as KafkaRequest, ResponseError};
use felix_runtime::clock::Tick;
use felix_wire::id::Offset;

use super::group::{Document, Group};
use super::membership::Responses;
use super::{GroupMail, GroupRequest, Waiter, login_namespace};
use crate::count::counters::Counter;
use crate::id::ShardId;
use crate::kafka::calls::Caller;
use crate::kafka::{Action, CallToken, Cx, Name, Outcome};
use crate::projection::cache::Condition;
use crate::route::Place;
use crate::shard::request::{Reply, Request};

/// A group expires this long after its last use.
pub(super) const RETENTION: Duration = Duration::from_secs(7 * 86_400);
/// How often a group with members renews that time.
const RENEWAL: Duration = Duration::from_secs(3_600);
/// How long a group without members stays in memory.
const IDLE_MAX: Duration = Duration::from_secs(10);
/// How often the sessions of members are checked.
const SWEEP: Duration = Duration::from_millis(200);
/// The memory of one shard's groups above which no other group is loaded and no new member joins.
const SHARD_BYTES_MAX: usize = 32 << 20;
const GROUP_OVERHEAD_BYTES: usize = 2 << 10;
/// Requests that wait for one group to load or save.
const WAITING_MAX: usize = 4_096;
/// Reading a key that is never written confirms the leadership.
const NO_KEY: Bytes = Bytes::from_static(b"-");
const DOCUMENTS: [Document; 2] = [Document::Offsets, Document::Members];

/// The groups that this core coordinates.
#[derive(Default)]
pub(in crate::kafka) struct Coordinators {
    shards: BTreeMap<ShardId, Coordinator>,
    next_sweep: Tick,
}

struct Coordinator {
    place: Place,
    /// By the key of their offsets.
    groups: BTreeMap<Name, Slot>,
    bytes: usize,
}

struct Slot {
    place: Place,
    /// The keys and stored versions of the [`DOCUMENTS`].
    keys: [Name; 2],
    versions: [Option<Offset>; 2],
    group: Group,
    /// Requests that wait for the group to load. `None` once it has.
    queued: Option<Vec<GroupRequest>>,
    /// The calls in flight, each with the document that it reads or writes.
    calls: Vec<(CallToken, Option<Document>)>,
    /// Responses that wait for those calls, and for the next ones.
    saving: Responses,
    unsaved: Responses,
    used_at: Tick,
    renew_at: Tick,
    accounted_bytes: usize,
}

impl Coordinators {
    pub(crate) fn is_empty(&self) -> bool {
        self.shards.is_empty()
    }

    pub(crate) fn handle(&mut self, request: GroupRequest, cx: &mut Cx<'_>) {
        let place = request.place;
        if place.core != cx.core.env.core || !cx.is_current(&place) {
            return fail(request.from, ResponseError::NotCoordinator, cx);
        }
        let coordinator = self.shards.entry(place.shard).or_insert_with(|| Coordinator {
            place,
            groups: BTreeMap::new(),
            bytes: 0,
        });
        if coordinator.place != place {
            coordinator.unload(|_| true, cx);
            coordinator.place = place;
        }
        let namespace = login_namespace(&request.client);
        let key = Name::from(KafkaOffsets::key(namespace, &request.group));
        let is_new = matches!(&*request.request, KafkaRequest::JoinGroup(join) if join.member_id.is_empty());
        // Restoring a stream may have added offsets since the group was loaded, and its first member must start from them.
        if is_new && coordinator.groups.get(&key).is_some_and(Slot::is_idle) {
            coordinator.unload(|slot| slot.keys[0] == key, cx);
        }
        if coordinator.bytes > SHARD_BYTES_MAX {
            coordinator.unload(Slot::is_idle, cx);
            if coordinator.bytes > SHARD_BYTES_MAX && (is_new || !coordinator.groups.contains_key(&key)) {
                return fail(request.from, ResponseError::CoordinatorNotAvailable, cx);
            }
        }
        let slot = coordinator.groups.entry(key.clone()).or_insert_with(|| {
            Slot::load(place, [key, format!("{namespace}/members/{}", request.group).into()], cx)
        });
        slot.handle(request, cx);
        slot.save(&mut coordinator.bytes, cx);
    }

    /// Takes the outcome of a group's call.
    pub(crate) fn take(
        &mut self,
        shard: ShardId,
        key: &Name,
        (call, outcome): (CallToken, Outcome),
        cx: &mut Cx<'_>,
    ) {
        let Some(coordinator) = self.shards.get_mut(&shard) else { return };
        let Some(slot) = coordinator.groups.get_mut(key) else { return };
        // Otherwise the call began before the group was last dropped.
        let Some(at) = slot.calls.iter().position(|(waiting, _)| *waiting == call) else { return };
        let (_, document) = slot.calls.swap_remove(at);
        match slot.take(document, outcome, cx) {
            Ok(()) => slot.save(&mut coordinator.bytes, cx),
            Err(error) => {
                coordinator.bytes -= slot.fail(error, cx);
                coordinator.groups.remove(key);
            }
        }
    }

    /// Expires members, and drops the groups that are idle or whose shard has left this core.
    pub(crate) fn sweep(&mut self, cx: &mut Cx<'_>) {
        let now = cx.core.env.now;
        if now < self.next_sweep {
            return;
        }
        self.next_sweep = now + SWEEP;
        self.shards.retain(|_, coordinator| {
            let has_left = !cx.is_current(&coordinator.place);
            coordinator.unload(|slot| has_left || slot.is_idle() && now >= slot.used_at + IDLE_MAX, cx);
            for slot in coordinator.groups.values_mut().filter(|slot| slot.queued.is_none()) {
                slot.group.handle_timeout(now, &mut slot.unsaved);
                if now >= slot.renew_at && slot.group.has_members() {
                    slot.renew_at = now + RENEWAL;
                    slot.group.renew();
                }
                slot.save(&mut coordinator.bytes, cx);
            }
            !coordinator.groups.is_empty()
        });
        let groups = self.shards.values().map(|coordinator| coordinator.groups.len() as u64).sum();
        cx.core.env.counters.set(Counter::KafkaGroups, groups);
    }
}

impl Coordinator {
    fn unload(&mut self, goes: impl Fn(&Slot) -> bool, cx: &mut Cx<'_>) {
        for (_, mut slot) in self.groups.extract_if(.., |_, slot| goes(slot)) {
            self.bytes -= slot.fail(ResponseError::NotCoordinator, cx);
        }
    }
}

impl Slot {
    fn load(place: Place, keys: [Name; 2], cx: &mut Cx<'_>) -> Slot {
        let mut slot = Slot {
            place,
            keys,
            versions: [None; 2],
            group: Group::default(),
            queued: Some(Vec::new()),
            calls: Vec::new(),
            saving: Vec::new(),
            unsaved: Vec::new(),
            used_at: cx.core.env.now,
            renew_at: cx.core.env.now,
            accounted_bytes: 0,
        };
        for document in DOCUMENTS {
            slot.call_cache(Some(document), Request::CacheGet { key: slot.key(document) }, cx);
        }
        slot
    }

    fn is_idle(&self) -> bool {
        self.calls.is_empty() && self.group.is_unused()
    }

    fn key(&self, document: Document) -> Bytes {
        Bytes::copy_from_slice(self.keys[document as usize].as_bytes())
    }

    fn call_cache(&mut self, document: Option<Document>, request: Request, cx: &mut Cx<'_>) {
        let caller = Caller::Group { shard: self.place.shard, key: self.keys[0].clone() };
        self.calls.push((cx.send_as(caller, &self.place, request), document));
    }

    fn handle(&mut self, request: GroupRequest, cx: &mut Cx<'_>) {
        self.used_at = cx.core.env.now;
        match &mut self.queued {
            queued if queued.as_ref().map_or(self.unsaved.len(), Vec::len) >= WAITING_MAX => {
                fail(request.from, ResponseError::CoordinatorLoadInProgress, cx);
            }
            Some(queued) => queued.push(request),
            None => self.group.handle(request, &mut self.unsaved, cx),
        }
    }

    fn take(
        &mut self,
        document: Option<Document>,
        outcome: Outcome,
        cx: &mut Cx<'_>,
    ) -> Result<(), ResponseError> {
        match (outcome, document) {
            (Outcome::Reply(Reply::Value { value: Some(value), version }), Some(document)) => {
                self.versions[document as usize] = version;
                self.group.restore(document, &value, cx.core.env.now).map_err(|error| {
                    // Treating it as empty would reset the group's offsets.
                    tracing::error!(key = ?self.keys[document as usize], %error, "cannot read a stored Kafka group");
                    ResponseError::UnknownServerError
                })?;
            }
            (Outcome::Reply(Reply::Value { .. }), _) => {}
            (Outcome::Reply(Reply::Condition { applied: true, version }), Some(document)) => {
                let stored = &mut self.versions[document as usize];
                // A delete has already cleared it.
                *stored = stored.and(version);
            }
            _ if self.queued.is_some() && cx.is_current(&self.place) => {
                return Err(ResponseError::CoordinatorLoadInProgress);
            }
            _ => return Err(ResponseError::NotCoordinator),
        }
        if self.calls.is_empty() {
            self.saving.drain(..).for_each(|(to, response)| respond(to, response.map(Box::new), cx));
            self.queued
                .take()
                .into_iter()
                .flatten()
                .for_each(|request| self.group.handle(request, &mut self.unsaved, cx));
        }
        Ok(())
    }

    /// Starts the calls that the unsaved responses and changes need, unless some are in flight. Updates `total_bytes`.
    fn save(&mut self, total_bytes: &mut usize, cx: &mut Cx<'_>) {
        if self.calls.is_empty() {
            for document in DOCUMENTS {
                let Some(change) = self.group.take_change(document) else { continue };
                let (key, version) = (self.key(document), &mut self.versions[document as usize]);
                let condition = version.map_or(Condition::Absent, Condition::Version);
                let request = match change {
                    Some(value) => {
                        version.get_or_insert(Offset(0));
                        Request::CachePut {
                            key,
                            value,
                            ttl_ms: Some(RETENTION.as_millis() as u64),
                            condition,
                        }
                    }
                    None if version.take().is_some() => Request::CacheDelete { key, condition },
                    None => continue,
                };
                self.call_cache(Some(document), request, cx);
            }
            if self.calls.is_empty() && !self.unsaved.is_empty() {
                self.call_cache(None, Request::CacheGet { key: NO_KEY }, cx);
            }
            self.saving = std::mem::take(&mut self.unsaved);
        }
        let bytes = GROUP_OVERHEAD_BYTES + self.group.bytes();
        *total_bytes = *total_bytes + bytes - std::mem::replace(&mut self.accounted_bytes, bytes);
    }

    /// Fails every request that waits, before the slot is dropped. Returns the bytes that it was charged.
    fn fail(&mut self, error: ResponseError, cx: &mut Cx<'_>) -> usize {
        let queued = self.queued.iter().flatten().map(|request| request.from);
        let responses = self.saving.iter().chain(&self.unsaved).map(|(to, _)| *to);
        queued.chain(responses).chain(self.group.waiters()).for_each(|to| fail(to, error, cx));
        self.accounted_bytes
    }
}

fn fail(to: Waiter, error: ResponseError, cx: &mut Cx<'_>) {
    respond(to, Err(error), cx);
}

fn respond(to: Waiter, response: Result<Box<felix_kafka::Response>, ResponseError>, cx: &mut Cx<'_>) {
    cx.shared.actions.push(Action::Mail(to.core, Box::new(GroupMail::Response(to.call, response))));
}
