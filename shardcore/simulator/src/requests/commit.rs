//! Atomic commits to one shard of a stream, and reads of the resulting state. Scope: one per request stream.
//! Invariants: a commit's event is a record in a lane of its own, so the log checks treat it like any other record; the
//! value that a commit puts identifies the commit.
//! Not here: the stream (`super`), checking the responses (`history::commit`).

use bytes::{Bytes, BytesMut};
use felix_wire::client::directive::ID_HEADER;
use felix_wire::client::{
    AckMode, Change, Commit, Entry, Headers, Message, PublishHead, StateGet, annotated, encode_publish,
};
use felix_wire::id::{RequestId, ShardIndex};

use super::{Refused, Ticket};
use crate::catalog::stream_name;
use crate::check::{Fate, RecordId, ShardKey};
use crate::client::Surroundings;
use crate::filters;
use crate::history::commit::{Changes, StateRead};
use crate::publisher::{RECORD_HEAD, key_of, read_record, record};
use crate::request_plan::CommitPlan;
use felix_datapath::fixtures::credentials::{NAMESPACE, TENANT};

/// The commit workload of one request stream.
#[derive(Debug)]
pub(crate) struct CommitWorkload {
    plan: CommitPlan,
    /// For a workload that reads every key: the keys that it has yet to read. The last one is next.
    unread: Vec<u32>,
    /// The last record that it published with an id.
    published: Option<Bytes>,
}

impl CommitWorkload {
    /// A workload that has committed nothing yet.
    pub(crate) fn new(plan: CommitPlan) -> CommitWorkload {
        CommitWorkload { plan, unread: (0..plan.keys).rev().collect(), published: None }
    }

    fn shard(&self) -> ShardKey {
        (self.plan.stream, self.plan.shard)
    }

    /// The next request.
    pub(crate) fn request(
        &mut self,
        request_id: RequestId,
        around: &mut Surroundings<'_>,
        out: &mut BytesMut,
    ) -> Ticket {
        let reads = self.plan.reads_all || around.rng.chance(400_000);
        if !reads {
            return self.commit(request_id, around, out);
        }
        let key = match self.plan.reads_all {
            true => self.unread.pop().expect("each final read has a key"),
            false => around.rng.below(u64::from(self.plan.keys)) as u32,
        };
        let get = StateGet {
            tenant_id: TENANT.into(),
            namespace: NAMESPACE.into(),
            stream: stream_name(self.plan.stream).into(),
            entity_key: Bytes::from_static(b"entity"),
            key: format!("k{key}").into(),
            request_id,
            shard: Some(ShardIndex(self.plan.shard)),
        };
        Message::StateGet(get).encode_frame(out);
        Ticket::State { key, call: around.now }
    }

    /// Publishes a batch with ids: the previous record again, then a new record twice.
    pub(crate) fn publish(
        &mut self,
        request_id: RequestId,
        around: &mut Surroundings<'_>,
        out: &mut BytesMut,
    ) -> Ticket {
        let (shard, lane) = (self.shard(), around.model.lane());
        let id = RecordId { lane, seq: around.model.send(around.now, shard, lane, true) };
        let (value, mut headers) = (record(id, shard, RECORD_HEAD), Vec::new());
        Headers::push(&mut headers, ID_HEADER.as_bytes(), Some(&value));
        let headers = Headers::decode(&headers).unwrap_or_default();
        let new =
            Entry { key: filters::other_key(shard, id, around), headers, ..Entry::plain(&value) }.to_bytes();
        let previous = self.published.replace(new.clone()).unwrap_or_else(|| new.clone());
        let (stream, key) =
            (stream_name(shard.0), key_of(shard.1, around.catalog.streams[shard.0].shards.len() as u32));
        let (key, acked) = (Some(key.as_bytes()), Some((request_id, AckMode::PerBatch)));
        let head =
            PublishHead { tenant: TENANT, namespace: NAMESPACE, stream: &stream, key, acked, producer: None };
        annotated::wrap(out, 0, |out| encode_publish(&head, [&previous[..], &new, &new], out))
            .expect("the names are short");
        Ticket::Commit(id)
    }

    fn commit(&self, request_id: RequestId, around: &mut Surroundings<'_>, out: &mut BytesMut) -> Ticket {
        let shard = self.shard();
        let lane = around.model.lane();
        let commit_id = RecordId { lane, seq: around.model.send(around.now, shard, lane, true) };
        let first = around.rng.below(u64::from(self.plan.keys)) as u32;
        let count = 1 + around.rng.below(u64::from(self.plan.keys)) as u32;
        let keys = (0..count).map(|next| (first + next) % self.plan.keys);
        let changes: Changes = keys.map(|key| (key, around.rng.chance(800_000))).collect();
        let value = Bytes::from(record(commit_id, shard, RECORD_HEAD + around.rng.below(300) as usize));
        let change = |(key, puts): &(u32, bool)| match puts {
            true => Change::Put { key: format!("k{key}").into(), value: value.clone() },
            false => Change::Delete { key: format!("k{key}").into() },
        };
        let commit = Commit {
            tenant_id: TENANT.into(),
            namespace: NAMESPACE.into(),
            stream: stream_name(self.plan.stream).into(),
            entity_key: Bytes::from_static(b"entity"),
            event: value.clone(),
            changes: changes.iter().map(change).collect(),
            request_id,
            expected_offset: None,
            shard: Some(ShardIndex(self.plan.shard)),
            producer_id: None,
            sequence: None,
            id: None,
            routed_shards: None,
        };
        Message::Commit(commit).encode_frame(out);
        around.histories.commits.commit(shard, commit_id, changes);
        Ticket::Commit(commit_id)
    }

    /// Handles a response.
    ///
    /// # Errors
    /// It is not a valid response, or has a value that was never committed.
    pub(crate) fn handle_reply(
        &mut self,
        ticket: Ticket,
        message: &Message<'_>,
        around: &mut Surroundings<'_>,
    ) -> Result<(), String> {
        let shard = self.shard();
        match (ticket, message) {
            (Ticket::Commit(commit_id), Message::CommitOk(ok)) => {
                around.model.settle(around.now, (shard, commit_id, 1), Fate::Acked, Some(ok.offset.0));
                around.histories.commits.committed(shard, commit_id, ok.offset.0, around.now);
            }
            (Ticket::Commit(id), Message::PublishDuplicates(ack)) => {
                let offset = ack
                    .duplicates
                    .records
                    .last()
                    .and_then(|new| new.offset)
                    .ok_or("a duplicate has no offset")?;
                around.model.settle(around.now, (shard, id, 1), Fate::Acked, Some(offset.0));
            }
            (Ticket::State { key, call }, Message::StateValue(state)) => {
                let value = match (&state.value, state.version) {
                    (Some(value), Some(version)) => Some((read_record(value, shard)?, version)),
                    (None, None) => None,
                    (value, version) => {
                        return Err(format!("a value without its version: {value:?} {version:?}"));
                    }
                };
                around.histories.commits.observe(StateRead { shard, key, call, value, as_of: state.as_of });
            }
            (ticket, other) => return Err(format!("{} is no answer to {ticket:?}", other.type_name())),
        }
        Ok(())
    }

    /// Handles a request that was refused or whose response was lost.
    pub(crate) fn refused(&mut self, ticket: Ticket, refused: &Refused, around: &mut Surroundings<'_>) {
        match ticket {
            Ticket::Commit(commit_id) if !refused.unknown => {
                around.model.settle(around.now, (self.shard(), commit_id, 1), Fate::Refused, None);
            }
            Ticket::State { key, .. } if self.plan.reads_all => self.unread.push(key),
            _ => {}
        }
    }
}
