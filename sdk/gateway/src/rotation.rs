//! The order in which a poll tries a group's shards. Sans-io. Scope: per [`Queue`](super::queue::Queue).
//! Invariants: shards that had records take turns; however busy they are, every other shard is tried within
//! [`CHECK_EVERY`] polls per shard; a poll leaves out only shards whose brokers will report new records.

use tokio::time::Instant;

/// One poll in this many starts with a shard that was empty.
const CHECK_EVERY: u32 = 4;

pub struct ShardRotation {
    shards: Vec<Shard>,
    next_busy: usize,
    next_quiet: usize,
    polls_until_check: u32,
}

#[derive(Clone, Copy, Default)]
struct Shard {
    /// Its last poll found no records.
    is_quiet: bool,
    /// A poll waits at its broker, and should have ended by this time.
    watched_until: Option<Instant>,
}

impl ShardRotation {
    /// `seed` chooses the first shard.
    pub fn new(seed: u16) -> ShardRotation {
        ShardRotation {
            shards: Vec::new(),
            next_busy: seed.into(),
            next_quiet: seed.into(),
            polls_until_check: 0,
        }
    }

    /// The shards that a poll tries until one has records. If the poll `waits` afterwards, it skips the watched shards.
    pub fn order(&mut self, count: u32, waits: bool, now: Instant) -> Vec<u32> {
        self.shards.resize(count as usize, Shard::default());
        let from = |first: usize| (0..count as usize).map(move |step| (first + step) % count as usize);
        let is_watched = |shard: Shard| waits && shard.watched_until.is_some_and(|until| now < until);
        let mut order = Vec::from_iter(from(self.next_busy).filter(|at| !self.shards[*at].is_quiet));
        let busy_count = order.len();
        order.extend(
            from(self.next_quiet).filter(|at| self.shards[*at].is_quiet && !is_watched(self.shards[*at])),
        );
        if busy_count > 0 {
            self.next_busy = order[0] + 1;
        }
        self.polls_until_check = self.polls_until_check.saturating_sub(1);
        if let Some(&quiet) = order.get(busy_count).filter(|_| self.polls_until_check == 0) {
            (self.next_quiet, self.polls_until_check) = (quiet + 1, CHECK_EVERY);
            order[..=busy_count].rotate_right(1);
        }
        order.into_iter().map(|at| at as u32).collect()
    }

    /// Notes whether a shard had records.
    pub fn found(&mut self, shard: u32, has_records: bool) {
        let Some(state) = self.shards.get_mut(shard as usize) else { return };
        if state.is_quiet && has_records {
            // A burst often reaches many shards.
            self.polls_until_check = 0;
        }
        state.is_quiet = !has_records;
    }

    /// Notes that a poll waits at the shard's broker.
    pub fn watched(&mut self, shard: u32, until: Instant) {
        if let Some(state) = self.shards.get_mut(shard as usize) {
            state.watched_until = Some(until);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    const SHARDS: u32 = 32;

    /// The shards that one poll tries.
    fn poll(rotation: &mut ShardRotation, has_records: impl Fn(u32) -> bool) -> Vec<u32> {
        let mut tried = Vec::new();
        for shard in rotation.order(SHARDS, false, Instant::now()) {
            tried.push(shard);
            rotation.found(shard, has_records(shard));
            if has_records(shard) {
                break;
            }
        }
        tried
    }

    fn idle() -> ShardRotation {
        let mut rotation = ShardRotation::new(7);
        assert_eq!(poll(&mut rotation, |_| false).len(), SHARDS as usize);
        rotation
    }

    #[test]
    fn empty_shards_add_little_to_a_poll() {
        let mut rotation = idle();
        let requests: usize = (0..1_000).map(|_| poll(&mut rotation, |shard| shard == 0).len()).sum();
        assert!(requests < 1_300, "{requests}");
    }

    #[test]
    fn a_busy_shard_starves_no_other() {
        for other in 1..SHARDS {
            let mut rotation = idle();
            (0..other).for_each(|_| drop(poll(&mut rotation, |shard| shard == 0)));
            let is_served = |_| poll(&mut rotation, |shard| shard == 0 || shard == other).ends_with(&[other]);
            assert!((0..CHECK_EVERY * SHARDS).any(is_served), "{other}");
        }
    }

    #[test]
    fn busy_shards_get_equal_turns() {
        let (mut rotation, mut served) = (idle(), [0; SHARDS as usize]);
        for _ in 0..10 * SHARDS {
            served[poll(&mut rotation, |_| true)[0] as usize] += 1;
        }
        assert!(served.iter().all(|count| (9..=11).contains(count)), "{served:?}");
    }

    #[test]
    fn only_a_waiting_poll_relies_on_a_watch_and_only_until_it_is_overdue() {
        let (mut rotation, now) = (idle(), Instant::now());
        let until = now + Duration::from_secs(2);
        (1..SHARDS).for_each(|shard| rotation.watched(shard, until));
        assert_eq!(rotation.order(SHARDS, true, now), [0]);
        assert_eq!(rotation.order(SHARDS, false, now).len(), SHARDS as usize);
        assert_eq!(rotation.order(SHARDS, true, until).len(), SHARDS as usize);
    }
}
