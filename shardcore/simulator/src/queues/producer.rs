//! Configures the group, publishes jobs until the faults end, and waits for the group to finish. Scope: one per queue.
//! Invariants: a publish is never repeated, so each job has at most one offset.

use bytes::Bytes;
use felix_runtime::clock::Tick;
use felix_wire::client::directive::{DELAY_HEADER, DELIVER_AT_HEADER};
use felix_wire::client::group::details::{self, DetailsRequest, GroupOptions};
use felix_wire::client::group::status::Body;
use felix_wire::client::{AckMode, Entry, GroupRequest, Headers, Message, PublishHead};
use felix_wire::frame::Frame;
use felix_wire::id::RequestId;

use super::jobs::{Job, Jobs};
use super::link::{Channel, Link, encode};
use super::{MS, QueuePlan};
use crate::broker::UNIX_S;
use crate::check::RecordId;
use crate::client::Surroundings;
use crate::compression;
use crate::plan::{chance, on};
use crate::publisher::record;

/// About how many batches a run publishes.
const BATCHES: u32 = 16;
const KEYS: u64 = 8;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Stage {
    Configuring,
    Publishing,
    Draining,
    ListingDeadLetters,
    Done,
}

pub(crate) struct Producer {
    pub link: Link,
    pub stage: Stage,
    plan: QueuePlan,
    next_at: Tick,
    /// The jobs of the last publish.
    batch: Vec<RecordId>,
}

impl Producer {
    pub(crate) fn new(plan: QueuePlan, link: Link) -> Producer {
        Producer { link, stage: Stage::Configuring, plan, next_at: Tick::ZERO, batch: Vec::new() }
    }

    pub(crate) fn step(&mut self, jobs: &mut Jobs, around: &mut Surroundings<'_>) -> Result<(), String> {
        let now = around.now;
        self.link.maintain(now);
        if let Some(response) = self.link.response(Channel::Requests, now)? {
            self.handle_response(&response.frame, jobs, around)?;
        }
        if !self.link.is_idle(Channel::Requests) || now < self.next_at {
            return Ok(());
        }
        self.next_at = now + MS * 200;
        let request = match self.stage {
            Stage::Configuring => self.configure(),
            Stage::Publishing => self.publish(jobs, around),
            Stage::Draining => encode(&Message::GroupDescribe(group_request(self.plan))),
            Stage::ListingDeadLetters => encode(&Message::GroupDeadLetters(group_request(self.plan))),
            Stage::Done => return Ok(()),
        };
        self.link.send(Channel::Requests, request, now);
        Ok(())
    }

    fn handle_response(
        &mut self,
        frame: &Frame,
        jobs: &mut Jobs,
        around: &Surroundings<'_>,
    ) -> Result<(), String> {
        self.stage = match Message::decode_frame(frame) {
            _ if self.stage == Stage::Publishing => {
                jobs.stored.append(&mut self.batch);
                if around.now >= around.heal_at { Stage::Draining } else { Stage::Publishing }
            }
            Ok(Message::Extension(_)) => Stage::Publishing,
            Ok(Message::GroupInfo(info)) if info.committed == Some(info.tail) => Stage::ListingDeadLetters,
            Ok(Message::GroupInfo(_)) => Stage::Draining,
            Ok(Message::GroupDeadLetterList(list)) => {
                jobs.check(&list.offsets, around.excuses).map(|()| Stage::Done)?
            }
            other => return Err(format!("the producer got {other:?} while {:?}", self.stage)),
        };
        Ok(())
    }

    fn configure(&self) -> Bytes {
        let options = GroupOptions {
            ordered: self.plan.ordered,
            max_attempts: Some(self.plan.max_attempts),
            visibility_ms: Some(self.plan.visibility.as_millis() as u64),
            ..GroupOptions::default()
        };
        let request = DetailsRequest {
            target: self.plan.target(),
            set: Some(options),
            inherit: false,
            progress: None,
            jobs: None,
        };
        encode(&Body::new(&request).named(details::NAME, RequestId(1)))
    }

    fn publish(&mut self, jobs: &mut Jobs, around: &mut Surroundings<'_>) -> Bytes {
        let (now, lane, target) = (around.now, around.model.lane(), self.plan.target());
        self.next_at = now + around.rng.duration(around.heal_at.saturating_since(Tick::ZERO) * 2 / BATCHES);
        self.batch.clear();
        let entries: Vec<_> = (0..=around.rng.below(5)).map(|_| self.draw_job(lane, jobs, around)).collect();
        let head = PublishHead {
            tenant: &target.tenant_id,
            namespace: &target.namespace,
            stream: &target.stream,
            key: None,
            acked: Some((RequestId(lane.into()), AckMode::PerBatch)),
            producer: None,
        };
        let codec = compression::draw(around.compresses, around.rng);
        compression::encode_publish(&head, &compression::entries(entries), codec).freeze()
    }

    /// Adds a job to the batch, and returns its entry.
    fn draw_job(&mut self, lane: u32, jobs: &mut Jobs, around: &mut Surroundings<'_>) -> Bytes {
        let (now, rng) = (around.now, &mut *around.rng);
        let id = RecordId { lane, seq: around.model.send(now, self.plan.shard(), lane, true) };
        let (mut headers, mut due) = (Vec::new(), now);
        if chance(rng, 25) {
            let delay_ms = rng.below(3_000);
            due += MS * delay_ms as u32;
            let due_ms = UNIX_S * 1_000 + due.as_nanos().div_ceil(1_000_000);
            let (name, value) = if on(rng) || !self.plan.absolute_times {
                (DELAY_HEADER, delay_ms)
            } else {
                (DELIVER_AT_HEADER, due_ms)
            };
            Headers::push(&mut headers, name.as_bytes(), Some(value.to_string().as_bytes()));
        }
        let key = chance(rng, 85).then(|| rng.below(KEYS) as u8);
        let poison = self.plan.poison_jobs > 0 && chance(rng, 10);
        self.plan.poison_jobs -= u64::from(poison);
        let retry_delay = chance(rng, 20).then(|| MS * rng.below(2_000).saturating_sub(300) as u32);
        jobs.published.insert(id, Job { id, key, due, poison, retry_delay });
        self.batch.push(id);
        let headers = Headers::decode(&headers).expect("a valid list");
        Entry {
            key: key.as_ref().map(std::slice::from_ref),
            headers,
            ..Entry::plain(&record(id, self.plan.shard(), 0))
        }
        .to_bytes()
    }
}

fn group_request(plan: QueuePlan) -> GroupRequest<'static> {
    let target = plan.target();
    GroupRequest {
        tenant_id: target.tenant_id.into(),
        namespace: target.namespace.into(),
        stream: target.stream.into(),
        shard: target.shard,
        group: target.group.into(),
        request_id: RequestId(1),
    }
}
