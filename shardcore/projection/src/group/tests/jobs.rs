//! Fencing, handovers, crash isolation, failures, cancelling and counts.

use felix_wire::client::group::details::GroupOptions;
use felix_wire::client::group::jobs::CancelOutcome::{self, Cancelled, Claimed, Finished};
use felix_wire::client::group::jobs::{Failure, REASON_LEN_MAX};

use super::queues::{HOUR, entry};
use super::*;

const VISIBILITY: Duration = Duration::from_secs(30);

impl Shard {
    fn claim_as(&mut self, token: u64, max: u32) -> Vec<(u64, u32)> {
        let poll = Poll { token: Some(ClaimToken(token)), ..self.new_poll(max) };
        self.poll_with(poll).unwrap()
    }

    fn passes(&self, at: u64, attempts: u32, token: Option<u64>) -> bool {
        let fence = Fence { attempts, token: token.map(ClaimToken), tokenless: None };
        self.core.check_fence("g", Offset(at), 1, fence).is_ok()
    }

    /// The next leader after a planned move.
    pub(super) fn moved(&mut self) -> Shard {
        self.core.save_claims(self.now, &mut self.out);
        self.append();
        let mut next = self.restarted();
        next.append();
        next
    }

    pub(super) fn cancel(&mut self, at: u64) -> Result<CancelOutcome, GroupRefused> {
        self.core.cancel_record("g", Offset(at), self.now, &mut self.out).inspect(|_| self.append())
    }

    fn fail(&mut self, at: u64, reason: &str) {
        let nack = Nack { offset: Offset(at), reason: reason.into(), ..Nack::default() };
        self.core.nack("g", &nack, self.now, &mut self.out).unwrap();
        self.append();
    }

    fn failures(&self, from: u64) -> Vec<Option<Failure>> {
        self.core
            .failures("g", Offset(from), usize::MAX)
            .unwrap()
            .into_iter()
            .map(|listed| listed.failure)
            .collect()
    }

    /// Lets time pass on the steady clock too.
    fn wait(&mut self, by: Duration) {
        let now = self.now + by;
        self.core.set_clock(Clock { now, steady_ms: now.as_micros() / 1_000 }, &Timeline::default());
        self.pass(by);
    }

    /// Ready, delayed and blocked records, and the age of the oldest ready one, after the scout has run.
    fn scouted(&mut self) -> (u64, u64, u64, Option<u64>) {
        self.core.scout(self.now, &mut self.out);
        self.serve();
        let counts = self.core.counts("g");
        (counts.ready, counts.delayed, counts.blocked, counts.oldest_ready_age_ms)
    }
}

#[test]
fn a_superseded_claim_is_refused_even_if_its_attempt_number_repeats() {
    let mut shard = Shard::ordered("a", false);
    assert_eq!(shard.claim_as(1, 9), [(0, 1)]);
    assert!(shard.passes(0, 1, Some(1)) && shard.passes(0, 1, None) && !shard.passes(0, 1, Some(2)));
    shard.pass(VISIBILITY);
    assert_eq!(shard.claim_as(2, 9), [(0, 2)]);
    assert!(!shard.passes(0, 1, None) && !shard.passes(0, 0, Some(1)) && shard.passes(0, 0, None));

    let mut shard = shard.restarted();
    assert!(!shard.passes(0, 2, Some(2)), "the claim ended with its leader");
    assert_eq!(shard.claim_as(3, 9), [(0, 2)]);
    assert!(!shard.passes(0, 2, Some(2)));
    shard.bury(0);
    assert!(!shard.passes(0, 2, Some(3)), "an ack must not report success for a dead letter");
    shard.core.redrive("g", Offset(0), shard.now, &mut shard.out).unwrap();
    assert_eq!(shard.claim_as(4, 1), [(0, 1)]);
    assert!(!shard.passes(0, 1, Some(1)));
    shard.ack(0).unwrap();
    assert!(shard.passes(0, 1, Some(4)), "an ack may be repeated");
}

#[test]
fn a_client_without_tokens_cannot_settle_what_another_evidently_holds() {
    let passes = |shard: &Shard, principal, poller: Option<u64>| {
        let fence = Fence::default().sent_by(ClaimToken(principal), poller.map(ConnectionId));
        shard.core.check_fence("g", Offset(0), 1, fence).is_ok()
    };
    let claim = |shard: &mut Shard, connection| {
        let poll =
            Poll { token: Some(ClaimToken(7)), connection: ConnectionId(connection), ..shard.new_poll(1) };
        shard.poll_with(poll).unwrap()
    };
    let mut shard = Shard::ordered("a", false);
    assert_eq!(claim(&mut shard, 1), [(0, 1)]);
    assert!(passes(&shard, 7, Some(1)) && passes(&shard, 7, Some(2)) && !passes(&shard, 8, None));
    shard.pass(VISIBILITY);
    assert_eq!(claim(&mut shard, 2), [(0, 2)]);
    assert!(!passes(&shard, 7, Some(1)) && passes(&shard, 7, Some(2)) && passes(&shard, 7, None));
    let shard = shard.moved();
    assert!(passes(&shard, 7, Some(3)) && !passes(&shard, 8, Some(3)));
}

#[test]
fn claims_keep_their_tokens_keys_and_deadlines_through_moves_but_not_a_later_failover() {
    let mut shard = Shard::ordered("abab", false);
    assert_eq!(shard.claim_as(7, 9), [(0, 1), (1, 1)]);
    shard.pass(10 * SECOND);
    let mut shard = shard.moved().moved();
    assert!(shard.passes(0, 1, Some(7)) && !shard.passes(0, 1, Some(8)));
    assert_eq!((shard.take(), shard.restarted().take()), (vec![], vec![0, 1]));
    shard.ack(0).unwrap();
    assert_eq!(shard.take(), [2]);
    shard.pass(19 * SECOND);
    assert_eq!(shard.take(), [0_u64; 0]);
    shard.pass(2 * SECOND);
    assert_eq!(shard.poll(9), [(1, 2)]);
}

#[test]
fn claims_that_end_or_stay_with_their_leader_are_not_adopted() {
    let paused = || {
        let mut shard = Shard::new(1, GroupSettings::default());
        shard.take();
        shard.moved();
        shard
    };
    let mut shard = paused();
    shard.core.forget_saved_claims(shard.now, &mut shard.out);
    shard.append();
    assert_eq!(shard.restarted().poll(9), [(0, 1)]);
    let mut shard = paused();
    shard.pass(VISIBILITY);
    assert_eq!(shard.restarted().poll(9), [(0, 2)]);
}

#[test]
fn a_new_lease_or_connection_takes_adopted_claims_without_using_an_attempt() {
    for (first, second) in [(Some(LeaseId(1)), Some(LeaseId(2))), (None, None)] {
        let poll = |shard: &mut Shard, lease, reclaim| {
            let poll = Poll { lease, member: Some((*b"m").into()), reclaim, ..shard.new_poll(9) };
            shard.poll_with(poll).unwrap()
        };
        let mut shard = Shard::new(1, GroupSettings::default());
        poll(&mut shard, first, false);
        let mut shard = shard.moved();
        assert_eq!(poll(&mut shard, first, false), []);
        assert_eq!(poll(&mut shard, second, second.is_none()), [(0, 1)]);
    }
}

/// A consumer that polls until it gets nothing, and dies if it then holds record 3.
#[test]
fn a_record_that_crashes_its_consumer_is_the_only_dead_letter() {
    for case in 0..16 {
        let [ordered, reclaims, restarts, one_by_one] = [0, 1, 2, 3].map(|bit| case >> bit & 1 == 1);
        let mut shard = Shard::ordered("abcdefghij", false);
        shard.configure(GroupOptions { ordered, ..GroupOptions::default() }).unwrap();
        let mut crashes = 0;
        while shard.info().committed != Some(Offset(10)) {
            let mut held = Vec::new();
            loop {
                let (connection, member) = (ConnectionId(crashes), Some((*b"m").into()));
                let max = if one_by_one { 1 } else { 10 };
                let poll = Poll { connection, member, reclaim: reclaims, ..shard.new_poll(max) };
                let found = offsets(&shard.poll_with(poll).unwrap());
                if found.is_empty() {
                    break;
                }
                held.extend(found);
            }
            if !held.contains(&3) {
                held.into_iter().for_each(|at| shard.ack(at).unwrap());
                continue;
            }
            crashes += 1;
            shard.pass(if reclaims && !restarts { SECOND } else { VISIBILITY });
            shard = if restarts { shard.restarted() } else { shard };
        }
        assert_eq!((shard.dead(), crashes), (vec![3], 5), "case {case}");
        assert_eq!(&*shard.failures(0)[0].as_ref().unwrap().reason, "the claim expired");
    }
}

#[test]
fn nacked_records_share_their_last_attempt_unless_it_expires() {
    let mut shard = Shard::new(3, GroupSettings { attempts_max: 2, ..GroupSettings::default() });
    offsets(&shard.poll(2)).into_iter().for_each(|at| shard.fail(at, ""));
    assert_eq!(shard.poll(2), [(0, 2), (1, 2)]);
    shard.pass(VISIBILITY);
    assert_eq!((shard.dead(), shard.poll(9)), (vec![], vec![(0, 2)]));
    let mut shard = shard.moved();
    assert_eq!(shard.poll(9), [(2, 1)], "other records pass the waiting suspect");
    assert_eq!(shard.work(1, 9), [(1, 2)], "a worker isolates it itself");
}

#[test]
fn a_nack_backs_off_by_the_group_s_setting_or_else_by_its_default() {
    for (backoff_ms, first) in [(None, SECOND), (Some(200), 200 * MS)] {
        let mut shard = Shard::new(1, GroupSettings::default());
        shard.configure(GroupOptions { backoff_ms, ..GroupOptions::default() }).unwrap();
        shard.take();
        for attempt in 1..4 {
            let nack = Nack { backoff: Some(Backoff::WORKER), ..Nack::default() };
            shard.core.nack("g", &nack, shard.now, &mut shard.out).unwrap();
            shard.pass(first * (1 << (attempt - 1)));
            assert_eq!(shard.poll(1), []);
            shard.pass(MS);
            assert_eq!(shard.poll(1), [(0, attempt + 1)]);
        }
    }
}

#[test]
fn a_dead_letter_keeps_its_failure_until_it_leaves_the_list() {
    let mut shard = Shard::new(3, GroupSettings { attempts_max: 2, ..GroupSettings::default() });
    shard.take().into_iter().for_each(|at| shard.fail(at, "first"));
    shard.wait(SECOND);
    shard.take().into_iter().for_each(|at| shard.fail(at, &"€".repeat(REASON_LEN_MAX)));
    let reason = "€".repeat(REASON_LEN_MAX / 3).into();
    let failure = Some(Failure { reason, failed_at_ms: 1_000, attempts: 2 });
    let mut shard = shard.restarted();
    assert_eq!(shard.failures(1), [failure.clone(), failure]);
    shard.core.shard_starts(Offset(1), shard.now, &mut shard.out);
    shard.core.redrive("g", Offset(1), shard.now, &mut shard.out).unwrap();
    shard.core.discard("g", Offset(2), shard.now, &mut shard.out).unwrap();
    assert_eq!(shard.core.durable("g").unwrap().extra_bytes(), 0);
}

#[test]
fn failures_are_bounded_and_need_the_tenant_s_memory() {
    let mut shard = Shard::new(5_001, GroupSettings { attempts_max: 1, ..GroupSettings::default() });
    for _ in 0..5 {
        offsets(&shard.poll(1_000)).into_iter().for_each(|at| shard.fail(at, &"x".repeat(REASON_LEN_MAX)));
    }
    let bytes = shard.core.durable("g").unwrap().extra_bytes();
    assert!(bytes <= failures::FAILURE_BYTES_MAX && shard.core.memory_bytes() > bytes);
    shard.core.set_full(true);
    shard.take().into_iter().for_each(|at| shard.fail(at, "late"));
    let stored = [0, 4_999, 5_000].map(|from| shard.failures(from)[0].is_some());
    assert_eq!((stored, shard.dead().len()), ([false, true, false], 1_000));
}

#[test]
fn cancelling_works_before_and_after_a_poll_and_frees_the_key() {
    for is_reached in [false, true] {
        let mut shard = Shard::ordered("aaab", false);
        shard.entries[0] = entry(Some(b'a'), Some(HOUR));
        if is_reached {
            assert_eq!((shard.take(), shard.cancel(3)), (vec![3], Ok(Claimed)));
        }
        assert_eq!([1, 0, 0].map(|at| shard.cancel(at).unwrap()), [Cancelled, Cancelled, Finished]);
        assert_eq!(shard.cancel(4), Err(GroupRefused::InFuture { tail: Offset(4) }));
        let counts = shard.core.counts("g");
        assert_eq!((counts.delayed, counts.blocked), (0, 0));
        assert_eq!(shard.poll(1), [(2, 1)]);
        shard.pass(2 * HOUR);
        assert_eq!(shard.restarted().take(), [2, 3]);
    }
}

#[test]
fn a_new_leader_subtracts_a_passed_hole_only_once() {
    let mut shard = Shard::new(7, GroupSettings::default());
    assert_eq!(shard.cancel(3), Ok(Cancelled));
    let mut shard = shard.restarted();
    shard.core.set_holes(&std::iter::once(Offset(3)..Offset(4)).collect());
    assert_eq!(shard.core.counts("g").ready, 6);
}

#[test]
fn a_new_leader_cancels_nothing_that_a_worker_may_be_running() {
    let mut shard = Shard::new(1, GroupSettings::default());
    shard.work(1, 1);
    let mut shard = shard.restarted();
    assert_eq!(shard.cancel(0), Err(GroupRefused::AwaitingWorkers));
    shard.pass(GRACE_MAX);
    assert_eq!(shard.cancel(0), Ok(Cancelled));
}

#[test]
fn delayed_and_blocked_records_are_not_ready_even_if_nobody_polls() {
    let mut shard = Shard::ordered("a", true);
    shard.entries = vec![entry(None, Some(HOUR)); 2_504];
    shard.entries[0] = entry(Some(b'a'), Some(HOUR));
    shard.entries[2_500..].fill(entry(Some(b'a'), None));
    shard.entries[2_503] = entry(Some(b'b'), None);
    shard.core.shard_ends(Offset(2_503), shard.now, &mut shard.out);
    assert_eq!(shard.core.counts("g").oldest_ready_age_ms, None);
    assert_eq!(shard.scouted(), (0, 2_500, 3, Some(0)));
    shard.core.shard_ends(Offset(2_504), shard.now, &mut shard.out);
    shard.wait(5 * SECOND);
    assert_eq!(shard.scouted(), (1, 2_500, 3, Some(5_000)));
    shard.core.scout(shard.now + HOUR, &mut shard.out);
    assert_eq!(shard.out, [], "a record is read once");
    assert_eq!(shard.take(), [2_503]);
    shard.ack(2_503).unwrap();
    shard.wait(HOUR);
    assert_eq!(shard.scouted(), (2_500, 0, 3, Some(5_000)), "the age runs from the due time");
}
