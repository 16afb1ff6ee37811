//! Queues against owners that accept, bounce and move in every order, over FIFO channels of any delay.

use std::collections::VecDeque;

use felix_runtime::clock::Tick;
use felix_wire::client::Records;
use felix_wire::id::{CoreId, Generation};
use proptest::prelude::*;

use super::*;

fn job(number: u64) -> Job {
    Job::new(JobToken(number), Records::from_payloads([&b"x"[..]]), None)
}

fn queue() -> PublishQueue {
    PublishQueue::new(CoreId(0), Generation(1))
}

/// An owner's reply.
enum Said {
    Published,
    Bounced(Job, Bounce),
    Room,
}

/// A model of a core as the queue sees it. A newly opened shard has no state from earlier shards.
#[derive(Default)]
struct Owner {
    to: VecDeque<(Generation, QueuePosition, Job)>,
    back: VecDeque<Said>,
    next: Option<QueuePosition>,
    starved: bool,
}

impl Owner {
    fn take(&mut self, mode: Mode, accepted: &mut Vec<u64>) {
        let Some((generation, at, job)) = self.to.pop_front() else { return };
        let Mode::Serves { full, generation: served } = mode else {
            return self.back.push_back(Said::Bounced(job, Bounce::Moved));
        };
        if served != generation {
            self.back.push_back(Said::Bounced(job, Bounce::Moved));
        } else if full || (at.seq > 0 && self.next != Some(at)) {
            self.next = None;
            self.starved = true;
            self.back.push_back(Said::Bounced(job, Bounce::Full));
        } else {
            self.next = Some(QueuePosition { seq: at.seq + 1, ..at });
            accepted.push(job.token.0);
            self.back.push_back(Said::Published);
        }
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Mode {
    Serves { full: bool, generation: Generation },
    Gone,
}

/// A queue, the owners it may be routed to, and what a model needs to check it.
struct TestPath {
    queue: PublishQueue,
    owners: Vec<Owner>,
    /// The owner that the newest routes name, and the owner that serves the shard, which may not have those routes yet.
    routed: usize,
    generation: u64,
    serving: Option<usize>,
    full: bool,
    now: Tick,
    submitted: u64,
    accepted: Vec<u64>,
    expired: Vec<u64>,
}

impl TestPath {
    fn new() -> TestPath {
        let owners = std::iter::repeat_with(Owner::default).take(3).collect();
        TestPath {
            queue: queue(),
            owners,
            routed: 0,
            generation: 1,
            serving: Some(0),
            full: false,
            now: Tick(0),
            submitted: 0,
            accepted: Vec::new(),
            expired: Vec::new(),
        }
    }

    fn send(&mut self) {
        while let Some((at, job)) = self.queue.send() {
            self.owners[usize::from(self.queue.owner.0)].to.push_back((self.queue.generation, at, job));
        }
    }

    fn at_owner(&mut self, which: usize) {
        let serves = self.serving == Some(which);
        let generation = Generation(self.generation);
        let mode = if serves { Mode::Serves { full: self.full, generation } } else { Mode::Gone };
        self.owners[which].take(mode, &mut self.accepted);
    }

    fn at_queue(&mut self, which: usize) {
        match self.owners[which].back.pop_front() {
            Some(Said::Published) => self.queue.published(self.now),
            Some(Said::Bounced(job, why)) => self.queue.bounced(job, why, self.now),
            Some(Said::Room) => self.queue.room(),
            None => {}
        }
    }

    fn call_for_more(&mut self, which: usize) {
        let owner = &mut self.owners[which];
        if self.serving == Some(which) && !self.full && std::mem::take(&mut owner.starved) {
            owner.back.push_back(Said::Room);
        }
    }

    fn step(&mut self, what: u8, pick: usize) {
        let which = pick % self.owners.len();
        match what {
            0 | 1 => {
                self.queue.submit(job(self.submitted));
                self.submitted += 1;
            }
            2 | 3 => self.at_owner(which),
            4 | 5 => self.at_queue(which),
            6 => self.full = !self.full,
            7 => self.call_for_more(which),
            8 => {
                // The shard moves. Replies that it has already sent remain valid.
                self.routed = which;
                self.generation += 1;
                self.serving = None;
            }
            9 => self.reroute(),
            12 => self.open(),
            10 => {
                self.now += MOVED_RETRY;
                self.queue.handle_timeout(self.now);
            }
            11 => {
                let gone = self.queue.expire(|token| token.0 % 3 == pick as u64 % 3);
                self.expired.extend(gone.iter().map(|job| job.token.0));
            }
            _ => unreachable!("no such step"),
        }
        self.send();
    }

    /// The sender receives the newest routes.
    fn reroute(&mut self) {
        self.queue.reroute(CoreId(self.routed as u16), Generation(self.generation));
    }

    /// The owner receives the newest routes.
    fn open(&mut self) {
        if self.serving.is_none() {
            self.serving = Some(self.routed);
            self.owners[self.routed].starved = false;
            self.owners[self.routed].next = None;
        }
    }

    /// Ends all faults. Afterwards no publish may be held back.
    fn heal(&mut self) {
        self.full = false;
        for _ in 0..10 {
            self.reroute();
            self.open();
            self.now += MOVED_RETRY;
            self.queue.handle_timeout(self.now);
            for which in 0..self.owners.len() {
                self.send();
                while !self.owners[which].to.is_empty() {
                    self.at_owner(which);
                }
                self.call_for_more(which);
                while !self.owners[which].back.is_empty() {
                    self.at_queue(which);
                }
            }
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(2_000))]

    #[test]
    fn every_job_is_appended_once_and_in_submit_order_whatever_bounces(
        steps in proptest::collection::vec((0u8..13, 0usize..6), 0..150),
    ) {
        let mut path = TestPath::new();
        for (what, pick) in steps {
            path.step(what, pick);
        }
        path.heal();
        prop_assert!(path.queue.is_idle(), "{:?}", path.queue);
        prop_assert!(path.accepted.windows(2).all(|w| w[0] < w[1]), "{:?}", path.accepted);
        let mut all = [path.accepted.clone(), path.expired.clone()].concat();
        all.sort_unstable();
        prop_assert_eq!(all, (0..path.submitted).collect::<Vec<_>>());
    }
}

#[test]
fn a_lane_that_waited_for_room_at_an_owner_that_lost_the_shard_goes_on_at_the_new_one() {
    let mut queue = queue();
    queue.submit(job(0));
    queue.submit(job(1));
    let (_, first) = queue.send().unwrap();
    let (_, second) = queue.send().unwrap();
    queue.bounced(first, Bounce::Full, Tick(0));
    queue.reroute(CoreId(2), Generation(2));
    queue.bounced(second, Bounce::Full, Tick(0));
    let next = queue.send().map(|(_, job)| job.token);
    assert_eq!(next, Some(JobToken(0)), "no call for more will ever come from the old owner");
}

#[test]
fn what_came_back_goes_before_what_was_submitted_meanwhile() {
    let mut queue = queue();
    queue.submit(job(0));
    let (at, sent) = queue.send().unwrap();
    queue.submit(job(1));
    queue.bounced(sent, Bounce::Full, Tick(0));
    assert!(queue.send().is_none() && !queue.is_open(), "closed until the owner calls for more");
    queue.room();
    let order: Vec<_> =
        std::iter::from_fn(|| queue.send()).map(|(at, j)| (at.epoch, at.seq, j.token.0)).collect();
    assert_eq!(order, [(at.epoch + 1, 0, 0), (at.epoch + 1, 1, 1)]);
}

#[test]
fn a_lane_retries_by_itself_after_a_moved_bounce() {
    let mut queue = queue();
    queue.submit(job(0));
    let (_, sent) = queue.send().unwrap();
    queue.bounced(sent, Bounce::Moved, Tick(1_000));
    let at = queue.next_timeout().unwrap();
    assert_eq!(at, Tick(1_000) + MOVED_RETRY);
    queue.handle_timeout(Tick(1_000));
    assert!(queue.send().is_none(), "not before it is due");
    queue.handle_timeout(at);
    assert!(queue.send().is_some());
}

#[test]
fn forwards_that_are_handed_back_in_any_order_are_resent_in_submit_order() {
    let mut queue = queue();
    for number in 0..3 {
        queue.submit(job(number));
        queue.forward();
    }
    queue.submit(job(3));
    queue.reroute(CoreId(1), Generation(2));
    for (number, moved) in [(2, true), (0, false), (1, true)] {
        assert!(queue.peek().is_none());
        queue.finish_forward(JobToken(number), moved, Tick::ZERO);
    }
    let resent: Vec<u64> = std::iter::from_fn(|| queue.send()).map(|(_, job)| job.token.0).collect();
    assert_eq!(resent, [1, 2, 3]);
}

#[test]
fn the_queue_depth_counts_each_joined_publish() {
    let mut queue = queue();
    queue.submit(job(0));
    queue.submit(Job { publishes: 3, ..job(1) });
    assert_eq!((queue.queued(), queue.queued_publishes()), (2, 4));
}
