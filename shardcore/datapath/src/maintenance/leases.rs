//! Decides which job may replace or move the files of a log. Scope: one [`Leases`] per core.
//! Invariants: a log has at most one holder; leases are granted in the order of their requests; a revoked lease blocks the
//! log until it is released, so that its holder can clean up; no job is revoked more than [`REVOCATIONS_MAX`] times in a row.
//! Not here: jobs that only read or append, which conflict with nothing and take no lease.

use std::collections::BTreeMap;

use felix_logstore::id::ShardKey;

/// After this many revocations in a row, a job keeps its next lease on the log. Otherwise a move that keeps failing could
/// prevent the repair that it needs.
const REVOCATIONS_MAX: u32 = 3;

/// What a lease is for. Every kind excludes every other on the same log.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Access {
    Compact,
    Repair,
    Move,
}

impl Access {
    /// The table of conflicts: whether a request revokes an earlier lease, rather than waiting for it.
    fn revokes(self, earlier: Access) -> bool {
        match (self, earlier) {
            (Access::Move, Access::Compact | Access::Repair) => true,
            (Access::Move, Access::Move) | (Access::Compact | Access::Repair, _) => false,
        }
    }
}

/// A place in the queue for a log.
#[derive(Debug)]
#[must_use = "a lease that is not released blocks its log for good"]
pub(super) struct LogLease {
    key: ShardKey,
    number: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Status {
    /// An earlier lease has not been released.
    Waiting,
    Held,
    /// Release it. A job that has held it may clean up first.
    Revoked,
}

#[derive(Default)]
pub(super) struct Leases {
    /// The oldest lease of a log is first, and is the one that is held.
    queues: BTreeMap<ShardKey, Vec<Entry>>,
    revocations: BTreeMap<(ShardKey, Access), u32>,
    requested: u64,
}

struct Entry {
    number: u64,
    access: Access,
    is_revoked: bool,
}

impl Leases {
    /// Queues for a log, which need not be open. Check the status before using the lease.
    pub(crate) fn request(&mut self, key: ShardKey, access: Access) -> LogLease {
        let queue = self.queues.entry(key).or_default();
        for earlier in queue.iter_mut().filter(|earlier| access.revokes(earlier.access)) {
            earlier.is_revoked |= self.revocations.get(&(key, earlier.access)) < Some(&REVOCATIONS_MAX);
        }
        self.requested += 1;
        queue.push(Entry { number: self.requested, access, is_revoked: false });
        LogLease { key, number: self.requested }
    }

    pub(crate) fn status(&self, lease: &LogLease) -> Status {
        match self.position(lease) {
            position if self.queues[&lease.key][position].is_revoked => Status::Revoked,
            0 => Status::Held,
            _ => Status::Waiting,
        }
    }

    /// Whether no other job can hold the log. Unlike [`Status::Held`], this stays true after a revocation.
    pub(crate) fn is_first(&self, lease: &LogLease) -> bool {
        self.position(lease) == 0
    }

    /// Ends a lease in any status. Its job must have no write in flight.
    pub(crate) fn release(&mut self, lease: LogLease) {
        let position = self.position(&lease);
        let queue = self.queues.entry(lease.key).or_default();
        let Entry { access, is_revoked, .. } = queue.remove(position);
        if queue.is_empty() {
            self.queues.remove(&lease.key);
        }
        match is_revoked {
            true => *self.revocations.entry((lease.key, access)).or_default() += 1,
            false => _ = self.revocations.remove(&(lease.key, access)),
        }
    }

    /// Whether a move holds the log or waits for it.
    pub(crate) fn is_moving(&self, key: ShardKey) -> bool {
        self.queues.get(&key).is_some_and(|queue| queue.iter().any(|entry| entry.access == Access::Move))
    }

    /// Forgets the revocations of logs that have left this core.
    pub(crate) fn forget_absent(&mut self, is_present: impl Fn(ShardKey) -> bool) {
        self.revocations.retain(|(key, _), _| self.queues.contains_key(key) || is_present(*key));
    }

    /// The leases that have not been released.
    pub(crate) fn count(&self) -> usize {
        self.queues.values().map(Vec::len).sum()
    }

    fn position(&self, lease: &LogLease) -> usize {
        let position = self.queues[&lease.key].iter().position(|entry| entry.number == lease.number);
        position.expect("a lease is queued until it is released")
    }
}

#[cfg(test)]
mod tests {
    use felix_runtime::sim::SimRng;
    use felix_wire::id::Incarnation;

    use super::*;

    /// The most steps for which a job holds a log.
    const WORK_MAX: u64 = 20;

    fn key(name: u128) -> ShardKey {
        ShardKey { name, incarnation: Incarnation(1) }
    }

    #[test]
    fn a_move_revokes_a_rewrite_and_waits_for_its_release() {
        let mut leases = Leases::default();
        let [pass, repair] = [Access::Compact, Access::Repair].map(|access| leases.request(key(1), access));
        let elsewhere = leases.request(key(2), Access::Repair);
        assert_eq!([&pass, &repair].map(|lease| leases.status(lease)), [Status::Held, Status::Waiting]);
        let moving = leases.request(key(1), Access::Move);
        assert_eq!([&pass, &repair].map(|lease| leases.status(lease)), [Status::Revoked; 2]);
        assert_eq!(leases.status(&elsewhere), Status::Held);
        assert!(leases.is_moving(key(1)) && !leases.is_moving(key(2)));
        leases.release(repair);
        assert_eq!(leases.status(&moving), Status::Waiting);
        leases.release(pass);
        assert_eq!(leases.status(&moving), Status::Held);
        [moving, elsewhere].into_iter().for_each(|lease| leases.release(lease));
        leases.forget_absent(|_| false);
        assert!(leases.queues.is_empty() && leases.revocations.is_empty());
    }

    /// A job that wants its log again as soon as it has released it.
    struct Greedy {
        access: Access,
        lease: Option<LogLease>,
        has_held: bool,
        work_left: u64,
        finished_at: u64,
    }

    impl Greedy {
        fn step(&mut self, leases: &mut Leases, rng: &mut SimRng, now: u64) {
            let Some(lease) = self.lease.take() else {
                self.lease = Some(leases.request(key(1), self.access));
                return self.work_left = 1 + rng.below(WORK_MAX);
            };
            let status = leases.status(&lease);
            self.has_held |= status == Status::Held;
            self.work_left -= u64::from(status == Status::Held);
            if self.work_left == 0 {
                self.finished_at = now;
            }
            if self.work_left == 0 || status == Status::Revoked {
                self.has_held = false;
                return leases.release(lease);
            }
            self.lease = Some(lease);
        }
    }

    #[test]
    fn no_job_starves_and_no_two_hold_a_log() {
        // A job loses a round for each revocation. In a round, every job may hold the log once.
        let rounds_max = u64::from(REVOCATIONS_MAX + 2) * 3 * (WORK_MAX + 2);
        for seed in 0..100 {
            let (mut leases, mut rng) = (Leases::default(), SimRng::new(seed));
            let mut jobs = [Access::Compact, Access::Repair, Access::Move].map(|access| Greedy {
                access,
                lease: None,
                has_held: false,
                work_left: 0,
                finished_at: 0,
            });
            for now in 0..5_000 {
                let first = rng.below(3) as usize;
                for index in first..first + 3 {
                    jobs[index % 3].step(&mut leases, &mut rng, now);
                    assert!(jobs.iter().filter(|job| job.has_held).count() <= 1, "seed {seed}: two holders");
                }
                for job in &jobs {
                    assert!(now <= job.finished_at + rounds_max, "seed {seed}: {:?} starves", job.access);
                }
            }
        }
    }
}
