//! Keeps one core's publishes to one shard in order while they bounce and are resent. Sans-io.
//! Scope: one per sending core and shard. Owns: the unsent publishes and those that bounced.
//! Invariants: publishes are sent in submit order; after a bounce, nothing is sent until every publish of that epoch
//! has come back, and the returned publishes then go first, so the shard sees them in submit order.
//! Not here: taking credit, enforcing deadlines (`turn::publishes`).

#[cfg(test)]
mod tests;

use std::collections::VecDeque;
use std::time::Duration;

use felix_runtime::clock::Tick;
use felix_runtime::mailbox::Credit;
use felix_wire::id::{CoreId, Generation};

use crate::id::JobToken;
use crate::shard::mail::{Bounce, Job, QueuePosition};

/// After a `Moved` bounce, a queue retries the same route after this long unless a newer route arrives.
const MOVED_RETRY: Duration = Duration::from_millis(5);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum State {
    Open,
    /// A publish bounced, and the rest of its epoch is still outstanding. `room`: the owner has already signalled room.
    Returning {
        why: Bounce,
        room: bool,
    },
    /// Every publish has come back. The queue waits for room or for a route.
    Waiting {
        why: Bounce,
        retry_at: Tick,
    },
}

/// The ordered queue of one core's publishes to one shard.
#[derive(Debug)]
pub(crate) struct PublishQueue {
    pub owner: CoreId,
    pub generation: Generation,
    /// The position of the next publish to send.
    at: QueuePosition,
    state: State,
    unsent: VecDeque<Job>,
    returned: VecDeque<Job>,
    /// Sent to another broker, which may hand them back in any order.
    forwarded: VecDeque<Job>,
    outstanding: u32,
    /// The queue is in the core's list of blocked queues.
    pub listed: bool,
    /// The queue is in the core's queue for credit at the owner.
    pub queued_for_credit: bool,
    /// Credit at the owner that no other shard can use up.
    pub own_credit: Option<Credit>,
    /// About the deadline of its oldest publish: that of the last one answered, or of the first since it was idle.
    pub deadline_min: Tick,
}

impl PublishQueue {
    /// An open queue to `owner`.
    pub(crate) fn new(owner: CoreId, generation: Generation) -> PublishQueue {
        PublishQueue {
            owner,
            generation,
            at: QueuePosition { epoch: 0, seq: 0 },
            state: State::Open,
            unsent: VecDeque::new(),
            returned: VecDeque::new(),
            forwarded: VecDeque::new(),
            outstanding: 0,
            listed: false,
            queued_for_credit: false,
            own_credit: None,
            deadline_min: Tick::ZERO,
        }
    }

    /// Queues a publish behind all earlier ones.
    pub(crate) fn submit(&mut self, job: Job) {
        self.unsent.push_back(job);
    }

    /// Whether a publish submitted now would be sent at once, credit allowing.
    pub(crate) fn is_open(&self) -> bool {
        self.state == State::Open && self.unsent.is_empty()
    }

    /// The starting position for a run of publishes that are answered synchronously, if nothing is ahead of them. They
    /// never become outstanding. Call `passed` if they were appended.
    pub(crate) fn at_once(&self) -> Option<QueuePosition> {
        self.is_open().then_some(self.at)
    }

    /// Records that `publishes` publishes were appended at the position that `at_once` returned.
    pub(crate) fn passed(&mut self, publishes: u32) {
        self.at = self.at.behind(publishes);
    }

    /// Bytes of the publish that would be sent next, if one may be sent.
    pub(crate) fn next_bytes(&self) -> Option<usize> {
        self.peek().map(|job| job.records.encoded_len())
    }

    /// The publish that `send` would return.
    pub(crate) fn peek(&self) -> Option<&Job> {
        self.unsent.front().filter(|_| self.state == State::Open)
    }

    /// Removes the next publish if it is `unwanted`, without using up a position.
    pub(crate) fn take_next_if(&mut self, unwanted: impl FnOnce(&Job) -> bool) -> Option<Job> {
        self.unsent.pop_front_if(|job| unwanted(job))
    }

    /// Whether the last bounce was because the shard is not served, rather than full.
    pub(crate) fn is_unserved(&self) -> bool {
        matches!(
            self.state,
            State::Returning { why: Bounce::Moved, .. } | State::Waiting { why: Bounce::Moved, .. }
        )
    }

    /// The next publish to send, with its position. Afterwards it is outstanding.
    pub(crate) fn send(&mut self) -> Option<(QueuePosition, Job)> {
        if self.state != State::Open {
            return None;
        }
        let job = self.unsent.pop_front()?;
        self.outstanding += 1;
        let at = self.at;
        self.passed(1);
        Some((at, job))
    }

    /// One outstanding publish was appended.
    pub(crate) fn published(&mut self, now: Tick) {
        self.outstanding = self.outstanding.saturating_sub(1);
        self.settle_epoch(now);
    }

    /// Like `send`, but keeps the publish until `finish_forward`.
    pub(crate) fn forward(&mut self) {
        let job = self.send().map(|(_, job)| job);
        self.forwarded.extend(job);
    }

    /// A forwarded publish was answered. If its shard has `moved`, it is sent again.
    pub(crate) fn finish_forward(&mut self, token: JobToken, moved: bool, now: Tick) {
        if moved {
            return self.close(Bounce::Moved, now);
        }
        if let Some(at) = self.forwarded.iter().position(|job| job.token == token) {
            self.forwarded.remove(at);
        }
        self.published(now);
    }

    /// One outstanding publish came back.
    pub(crate) fn bounced(&mut self, job: Job, why: Bounce, now: Tick) {
        self.returned.push_back(job);
        self.close(why, now);
    }

    fn close(&mut self, why: Bounce, now: Tick) {
        self.outstanding = self.outstanding.saturating_sub(1);
        if self.state == State::Open {
            self.state = State::Returning { why, room: false };
        }
        self.settle_epoch(now);
    }

    /// The owner has room again.
    pub(crate) fn room(&mut self) {
        match self.state {
            State::Returning { why: Bounce::Full, .. } => {
                self.state = State::Returning { why: Bounce::Full, room: true };
            }
            State::Waiting { why: Bounce::Full, .. } => self.state = State::Open,
            _ => {}
        }
    }

    /// Switches to the owner that newer routes name. Publishes outstanding at the old owner bounce or settle there.
    pub(crate) fn reroute(&mut self, owner: CoreId, generation: Generation) {
        if (owner, generation) == (self.owner, self.generation) {
            return;
        }
        self.owner = owner;
        self.generation = generation;
        match self.state {
            State::Waiting { .. } => self.state = State::Open,
            // Whether the old owner had room says nothing about the new owner, so just try it.
            State::Returning { .. } => self.state = State::Returning { why: Bounce::Moved, room: true },
            State::Open if self.outstanding > 0 => {
                self.state = State::Returning { why: Bounce::Moved, room: true };
            }
            State::Open => self.begin_run(),
        }
    }

    /// When to call `handle_timeout` next.
    pub(crate) fn next_timeout(&self) -> Option<Tick> {
        match self.state {
            State::Waiting { why: Bounce::Moved, retry_at } => Some(retry_at),
            _ => None,
        }
    }

    /// Reopens a queue whose wait for a new route has timed out.
    pub(crate) fn handle_timeout(&mut self, now: Tick) {
        if self.next_timeout().is_some_and(|at| at <= now) {
            self.state = State::Open;
        }
    }

    /// Nothing queued, returned or outstanding.
    pub(crate) fn is_idle(&self) -> bool {
        self.unsent.is_empty() && self.returned.is_empty() && self.outstanding == 0
    }

    /// The publishes in the jobs that [`PublishQueue::queued`] counts. Visits each job.
    pub(crate) fn queued_publishes(&self) -> u64 {
        self.unsent.iter().chain(&self.returned).map(|job| u64::from(job.publishes)).sum()
    }

    /// Jobs not sent (returned ones included once the epoch has settled).
    pub(crate) fn queued(&self) -> usize {
        self.unsent.len() + self.returned.len()
    }

    /// Removes the queued publishes for which `expired` is true. No offsets were claimed for them.
    pub(crate) fn expire(&mut self, mut expired: impl FnMut(JobToken) -> bool) -> Vec<Job> {
        let mut out = Vec::new();
        for jobs in [&mut self.returned, &mut self.unsent] {
            let mut keep = VecDeque::with_capacity(jobs.len());
            for job in jobs.drain(..) {
                if expired(job.token) { out.push(job) } else { keep.push_back(job) }
            }
            *jobs = keep;
        }
        out
    }

    /// Starts a run that the owner can distinguish from the previous run. Nothing may be outstanding.
    fn begin_run(&mut self) {
        self.at = QueuePosition { epoch: self.at.epoch.wrapping_add(1), seq: 0 };
    }

    fn settle_epoch(&mut self, now: Tick) {
        let State::Returning { why, room } = self.state else { return };
        if self.outstanding > 0 {
            return;
        }
        self.begin_run();
        for job in self.returned.drain(..).chain(self.forwarded.drain(..)).rev() {
            self.unsent.push_front(job);
        }
        self.state = if room { State::Open } else { State::Waiting { why, retry_at: now + MOVED_RETRY } };
    }
}
