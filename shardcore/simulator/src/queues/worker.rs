//! A worker that uses `group_claims` as the SDK does. Scope: one per worker, across its crashes.
//! Invariants: a redelivered job starts only after the broker has said whether it is a suspect; a suspect runs alone until
//! its settlement has an outcome.

use std::collections::BTreeMap;
use std::ops::Range;

use felix_runtime::clock::Tick;
use felix_runtime::sim::SimRng;
use felix_wire::client::group::claims::{
    self, ClaimAction, ClaimOutcome, ClaimReport, ClaimUpdate, ClaimsRequest, ClaimsResponse, HEARTBEAT,
};
use felix_wire::client::group::status::{Body, decode_named};
use felix_wire::client::{GroupPoll, Message};
use felix_wire::id::{HolderId, RequestId};

use super::jobs::{Claim, Jobs};
use super::link::{Channel, Link, Response, encode};
use super::{MS, QueuePlan};
use crate::client::Surroundings;
use crate::plan::chance;
use crate::publisher::read_record;

/// The most jobs that a worker holds.
const CONCURRENCY: usize = 4;

#[derive(Clone, Copy, PartialEq, Eq)]
enum Task {
    /// It waits for the outcome of a `Hold`.
    Unchecked,
    /// It waits until nothing else runs.
    Suspect,
    /// It waits for the outcome of an `Isolate`.
    Isolating,
    Ready,
    Running {
        until: Tick,
    },
    Finished(ClaimAction),
}

pub(crate) struct Worker {
    pub link: Link,
    plan: QueuePlan,
    process: Process,
    /// It is suspended during this period, and then reports claims that may have expired.
    pause: Range<Tick>,
}

/// The state that a crash destroys.
#[derive(Default)]
struct Process {
    holder: HolderId,
    /// It is killed then, unless the faults have ended.
    killed_at: Tick,
    /// By index into [`Jobs::claims`].
    tasks: BTreeMap<usize, Task>,
    /// The task that excludes all others.
    alone: Option<usize>,
    /// The tasks of the last report.
    reported: Vec<usize>,
    /// `None` once it has left.
    heartbeat_at: Option<Tick>,
    awaited: bool,
    /// When it last sent a complete list.
    completed_at: Tick,
}

impl Process {
    fn new(now: Tick, rng: &mut SimRng) -> Process {
        Process {
            holder: HolderId(rng.next_u64()),
            killed_at: now + rng.duration(MS * 30_000),
            ..Process::default()
        }
    }
}

impl Worker {
    pub(crate) fn new(plan: QueuePlan, link: Link, rng: &mut SimRng) -> Worker {
        let paused_at = Tick::ZERO + rng.duration(MS * 8_000);
        let pause = paused_at..paused_at + rng.duration(plan.visibility * 3);
        Worker { link, plan, pause, process: Process::new(Tick::ZERO, rng) }
    }

    pub(crate) fn step(&mut self, jobs: &mut Jobs, around: &mut Surroundings<'_>) -> Result<(), String> {
        let now = around.now;
        if self.pause.contains(&now) {
            return Ok(());
        }
        self.link.maintain(now);
        if let Some(response) = self.link.response(Channel::Polls, now)? {
            self.handle_records(&response, jobs, around)?;
        }
        if let Some(response) = self.link.response(Channel::Requests, now)? {
            self.handle_outcomes(&response, jobs, around)?;
        }
        if !self.run_tasks(jobs, around) || (self.process.killed_at..around.heal_at).contains(&now) {
            around.note("worker crashes", [self.link.addr.port().into(), 0, 0]);
            self.process.tasks.keys().for_each(|index| jobs.claims[*index].protected_until = Tick::ZERO);
            self.process = Process::new(now, around.rng);
            self.link.disconnect(now, now + around.rng.duration(MS * 500));
        }
        if self.link.is_idle(Channel::Requests) {
            self.report(jobs, now);
        }
        if self.link.is_idle(Channel::Polls) && self.process.tasks.len() < CONCURRENCY {
            self.poll(now);
        }
        Ok(())
    }

    /// Starts and finishes jobs. Returns false if one crashes the worker.
    fn run_tasks(&mut self, jobs: &Jobs, around: &mut Surroundings<'_>) -> bool {
        let Process { tasks, alone, .. } = &mut self.process;
        alone.take_if(|index| !tasks.contains_key(index));
        *alone = alone.or_else(|| tasks.keys().copied().find(|index| tasks[index] == Task::Suspect));
        let is_busy = tasks.values().any(|task| matches!(task, Task::Running { .. }));
        for (index, task) in tasks {
            let (Claim { job, attempts, .. }, may_start) =
                (jobs.claims[*index], alone.is_none_or(|isolated| isolated == *index));
            *task = match *task {
                Task::Suspect if may_start && !is_busy => Task::Isolating,
                Task::Ready if may_start => {
                    // Some jobs outlast the visibility timeout.
                    let is_slow = around.now < around.heal_at && chance(around.rng, 25);
                    Task::Running {
                        until: around.now + around.rng.duration(MS * if is_slow { 3_000 } else { 100 }),
                    }
                }
                Task::Running { until } if until <= around.now => match job.retry_delay {
                    _ if job.poison => return false,
                    Some(delay) if attempts == 1 => {
                        Task::Finished(ClaimAction::Nack(Some(delay.as_millis() as u64)))
                    }
                    _ => Task::Finished(ClaimAction::Ack),
                },
                unchanged => unchanged,
            };
        }
        true
    }

    fn name(&self) -> Option<String> {
        self.plan.reclaims.then(|| format!("w{}", self.link.addr.port()))
    }

    fn poll(&mut self, now: Tick) {
        let target = self.plan.target();
        let poll = GroupPoll {
            token: None,
            tenant_id: target.tenant_id.into(),
            namespace: target.namespace.into(),
            stream: target.stream.into(),
            shard: target.shard,
            group: target.group.into(),
            max_records: (CONCURRENCY - self.process.tasks.len()) as u32,
            wait_ms: 400,
            request_id: RequestId(1),
            consumer: self.name().map(Into::into),
            reclaim: self.plan.reclaims,
            visibility_ms: 0,
            lease: None,
            holder: Some(self.process.holder),
        };
        self.link.send(Channel::Polls, encode(&Message::GroupPoll(poll)), now);
    }

    fn handle_records(
        &mut self,
        response: &Response,
        jobs: &mut Jobs,
        around: &mut Surroundings<'_>,
    ) -> Result<(), String> {
        let Ok(Message::GroupRecords(page)) = Message::decode_frame(&response.frame) else {
            return Err(format!("a poll got {:?}", response.frame));
        };
        let (process, now) = (&mut self.process, around.now);
        for record in &page.records {
            let (index, offset, attempts) = (jobs.claims.len(), record.offset, record.attempts);
            around.note("job delivered", [self.link.addr.port().into(), offset.0, attempts.into()]);
            jobs.claims.push(Claim {
                job: jobs.published[&read_record(&record.payload, self.plan.shard())?],
                offset,
                attempts,
                polled_at: response.sent_at,
                received_at: now,
                protected_until: Tick::ZERO,
                isolated: false,
                settlement: None,
            });
            // The worker itself may have ended this claim: with a settlement for an earlier delivery, or with a complete
            // list that overtook this response.
            let earlier =
                process.tasks.extract_if(.., |claim, _| jobs.claims[*claim].offset == offset).last();
            let is_settling = earlier.is_some_and(|(claim, _)| jobs.claims[claim].settlement.is_some());
            if !is_settling && response.sent_at > process.completed_at {
                jobs.protect(index, response.sent_at, now)?;
            }
            process.tasks.insert(index, if attempts >= 2 { Task::Unchecked } else { Task::Ready });
            process.heartbeat_at.get_or_insert(now + HEARTBEAT);
        }
        Ok(())
    }

    /// Sends all claims if a heartbeat is due or the broker awaits them, and otherwise those that need an outcome.
    fn report(&mut self, jobs: &mut Jobs, now: Tick) {
        let (consumer, process) = (self.name(), &mut self.process);
        let lists_all = process.awaited || process.heartbeat_at.is_some_and(|at| at <= now);
        let is_urgent = |task| matches!(task, Task::Unchecked | Task::Isolating | Task::Finished(_));
        process.reported = process
            .tasks
            .keys()
            .copied()
            .filter(|index| lists_all || is_urgent(process.tasks[index]))
            .collect();
        if !lists_all && process.reported.is_empty() {
            return;
        }
        let update = |index: &usize| {
            let action = match process.tasks[index] {
                Task::Finished(action) => action,
                task if task != Task::Suspect && process.alone == Some(*index) => ClaimAction::Isolate,
                _ => ClaimAction::Hold,
            };
            jobs.updating(*index, action, now);
            ClaimUpdate { offset: jobs.claims[*index].offset, attempts: jobs.claims[*index].attempts, action }
        };
        let report = ClaimReport {
            claims: process.reported.iter().map(update).collect(),
            holder: process.holder,
            complete: std::mem::take(&mut process.awaited),
            leave: process.tasks.is_empty(),
            ..ClaimReport::default()
        };
        if report.complete {
            process.completed_at = now;
            jobs.reasserted += report.claims.len() as u64;
        }
        let body = Body::new(&ClaimsRequest { target: self.plan.target(), consumer, report });
        self.link.send(Channel::Requests, encode(&body.named(claims::NAME, RequestId(1))), now);
    }

    fn handle_outcomes(
        &mut self,
        response: &Response,
        jobs: &mut Jobs,
        around: &mut Surroundings<'_>,
    ) -> Result<(), String> {
        let body = match Message::decode_frame(&response.frame) {
            Ok(Message::Extension(message)) => decode_named::<ClaimsResponse>(claims::NAME, &message),
            _ => None,
        };
        let process = &mut self.process;
        let Some((_, body)) = body.filter(|(_, body)| body.outcomes.len() == process.reported.len()) else {
            return Err(format!("a report got {:?}", response.frame));
        };
        process.awaited = body.awaited;
        if process.heartbeat_at.is_some_and(|at| at <= response.sent_at) {
            process.heartbeat_at = (!process.tasks.is_empty()).then(|| response.sent_at + HEARTBEAT);
        }
        for (index, outcome) in process.reported.drain(..).zip(body.outcomes) {
            let Claim { offset, isolated, .. } = jobs.claims[index];
            let is_held = matches!(outcome, ClaimOutcome::Held | ClaimOutcome::Suspect);
            let event = if is_held { "job held" } else { "job settled or lost" };
            around.note(event, [self.link.addr.port().into(), offset.0, body.awaited.into()]);
            let task = match process.tasks.remove(&index) {
                // A later delivery has replaced it.
                None if is_held => continue,
                Some(Task::Unchecked) if outcome == ClaimOutcome::Suspect => Some(Task::Suspect),
                Some(Task::Unchecked) => Some(Task::Ready),
                Some(Task::Isolating) if isolated => Some(Task::Ready),
                unchanged => unchanged,
            };
            // A settlement that a full or failing disk cannot store is repeated.
            if is_held && around.excuses.refused && jobs.claims[index].settlement.is_some() {
                jobs.is_unlogged = true;
            } else {
                jobs.updated(index, outcome, response.sent_at, around.now)?;
            }
            process.tasks.extend(task.filter(|_| is_held).map(|task| (index, task)));
        }
        Ok(())
    }
}
