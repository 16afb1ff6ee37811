//! Delays, key order, settings and reasserted claims.

use std::sync::Arc;

use ClaimAction::{Ack, Hold, Isolate, Nack};
use ClaimOutcome::{DeadLettered, Held, Lost, Settled, Suspect};
use felix_wire::client::directive::DELIVER_AT_HEADER;
use felix_wire::client::group::claims::{ClaimAction, ClaimOutcome, ClaimReport, ClaimUpdate};
use felix_wire::client::group::details::{BlockingKey, GroupOptions};
use felix_wire::client::group::jobs::Failure;
use felix_wire::client::group::progress::{ENTRIES_MAX, GroupRetry, Progress};
use felix_wire::client::{Entry, Headers};

use super::*;

pub(super) const HOUR: Duration = Duration::from_secs(3_600);

pub(super) fn entry(key: Option<u8>, due: Option<Duration>) -> Vec<u8> {
    let mut headers = Vec::new();
    if let Some(due) = due {
        Headers::push(
            &mut headers,
            DELIVER_AT_HEADER.as_bytes(),
            Some(due.as_millis().to_string().as_bytes()),
        );
    }
    let (key, headers) = (key.as_ref().map(std::slice::from_ref), Headers::decode(&headers).unwrap());
    Entry { key, headers, ..Entry::plain(b"job") }.to_bytes().into()
}

impl Shard {
    /// An ordered group on a record for each letter. `-` has no key.
    pub(super) fn ordered(keys: &str, block_on_dead_letter: bool) -> Shard {
        let mut shard = Shard::new(keys.len() as u64, GroupSettings::default());
        shard.entries = keys.bytes().map(|key| entry((key != b'-').then_some(key), None)).collect();
        shard
            .configure(GroupOptions { ordered: true, block_on_dead_letter, ..GroupOptions::default() })
            .unwrap();
        shard
    }

    pub(super) fn configure(&mut self, options: GroupOptions) -> Result<(), GroupRefused> {
        self.core.configure("g", options, false, self.now, &mut self.out).map(|()| self.append())
    }

    pub(super) fn take(&mut self) -> Vec<u64> {
        offsets(&self.poll(100))
    }

    pub(super) fn work(&mut self, holder: u64, max: u32) -> Vec<(u64, u32)> {
        let poll = Poll { holder: Some(HolderId(holder)), ..self.new_poll(max) };
        self.poll_with(poll).unwrap()
    }

    fn report(&mut self, holder: u64, claims: &[(u64, u32, ClaimAction)]) -> Vec<ClaimOutcome> {
        let claims =
            claims.iter().map(|&(at, attempts, action)| ClaimUpdate { offset: Offset(at), attempts, action });
        let report = ClaimReport {
            holder: HolderId(holder),
            complete: true,
            claims: claims.collect(),
            ..Default::default()
        };
        let from = Report {
            report,
            connection: ConnectionId(1),
            member: None,
            read_only: false,
            retention_ms: None,
        };
        let response = self.core.report("g", &from, self.now, &mut self.out).unwrap();
        self.append();
        response.outcomes
    }

    fn export(&self, from: u64) -> Progress {
        self.core.export("g", from).unwrap().progress.unwrap()
    }

    fn import(&mut self, progress: Progress) -> Result<(), GroupRefused> {
        self.core.import("g", &progress, self.now, &mut self.out).map(|_| self.append())
    }

    pub(super) fn bury(&mut self, at: u64) {
        self.core.dead_letter("g", Offset(at), "", self.now, &mut self.out).unwrap();
        self.append();
    }
}

#[test]
fn nack_delays_survive_a_restart_and_are_not_claims() {
    let mut shard = Shard::new(4, GroupSettings { in_flight_max: 3, ..GroupSettings::default() });
    shard.take().into_iter().for_each(|at| shard.nack(at, 1, HOUR).unwrap());
    assert_eq!(shard.take(), [3]);
    shard.ack(3).unwrap();
    let mut shard = shard.restarted();
    let details = shard.core.details("g").unwrap();
    assert_eq!((details.delayed, details.next_due_ms), (3, Some(3_600_001)));
    shard.pass(HOUR);
    assert_eq!(shard.poll(9), []);
    shard.pass(MS);
    assert_eq!(shard.poll(9), [(0, 2), (1, 2), (2, 2)]);
}

#[test]
fn an_imported_group_owes_exactly_what_the_original_owes() {
    let [mut original, mut copy] = [(); 2].map(|()| Shard::ordered("abcdefgb", true));
    original.take();
    [0, 2, 4, 6].into_iter().for_each(|at| original.ack(at).unwrap());
    [1, 3].into_iter().for_each(|at| original.bury(at));
    original.core.redrive("g", Offset(3), original.now, &mut original.out).unwrap();
    original.nack(5, 1, HOUR).unwrap();
    copy.import(original.export(0)).unwrap();
    let mut copy = copy.restarted();
    assert_eq!(copy.export(0), original.export(0));
    assert_eq!(copy.poll(9), [(3, 1)]);
    copy.ack(3).unwrap();
    copy.pass(HOUR + MS);
    assert_eq!(copy.poll(9), [(5, 2)]);
}

#[test]
fn imports_are_bounded_and_exports_are_paged() {
    let mut shard = Shard::new(200_000, GroupSettings::default());
    let scattered = Vec::from_iter((0..=DEAD_RANGES_MAX as u64).map(|n| 2 * n + 1..2 * n + 2));
    let dead = |ranges: &[std::ops::Range<u64>]| Progress { dead: ranges.to_vec(), ..Progress::default() };
    assert!(matches!(shard.import(dead(&scattered)), Err(GroupRefused::Setting(_))));
    let (fitting, excess) = scattered.split_at(DEAD_RANGES_MAX);
    fitting.chunks(ENTRIES_MAX).for_each(|chunk| shard.import(dead(chunk)).unwrap());
    assert_eq!(shard.import(dead(excess)), Err(GroupRefused::TooManyDeadLetters));
    let retry = |offset| GroupRetry { offset, attempts: u32::MAX, due_ms: Some(u64::MAX) };
    let (acked, retries) = (vec![5..9, 1..u64::MAX], vec![retry(0), retry(u64::MAX)]);
    shard.import(Progress { acked, retries, ..Progress::default() }).unwrap();
    let mut shard = shard.restarted();
    let pages =
        Vec::from_iter(std::iter::successors(Some(shard.export(0)), |page| Some(shard.export(page.next?))));
    assert!(pages.iter().flat_map(|page| &page.dead).eq(fitting));
    assert_eq!(pages[15].acked.last().unwrap().end, 200_000);
    assert_eq!(pages[0].retries, [GroupRetry { due_ms: Some(12 * 3_600_000), ..retry(0) }]);
    assert_eq!((pages[15].retries.len(), shard.export(u64::MAX)), (0, Progress::default()));
    shard.core.set_full(true);
    assert_eq!(shard.import(Progress::default()), Err(GroupRefused::NoRoomForGroups));
}

#[test]
fn a_poll_passes_delayed_records_and_wakes_when_one_is_due() {
    let mut shard = Shard::new(5_001, GroupSettings::default());
    shard.entries = (0..=5_000).rev().map(|seconds| entry(None, Some(seconds * SECOND))).collect();
    assert_eq!(shard.poll(1), [(5_000, 1)]);
    shard.ack(5_000).unwrap();
    assert_eq!((shard.info().lag, shard.core.details("g").unwrap().delayed), (5_000, 5_000));
    let mut shard = shard.restarted();
    let poll = Poll { wait_until: Some(shard.now + HOUR), ..shard.new_poll(9) };
    assert_eq!((shard.poll_with(poll), shard.pass(SECOND - MS)), (None, vec![]));
    assert_eq!(shard.pass(MS)[0].1, [(4_999, 1)]);
    shard.bury(4_998);
    shard.core.shard_starts(Offset(4_000), shard.now, &mut shard.out);
    assert_eq!(shard.core.details("g").unwrap().delayed, 998);
}

#[test]
fn without_memory_a_group_stops_reading_ahead_and_drops_nothing() {
    let mut shard = Shard::new(1_000, GroupSettings::default());
    shard.entries = vec![entry(None, Some(HOUR))];
    shard.core.seek("g", (Seek::Earliest, false), shard.now, &mut shard.out).unwrap();
    shard.core.set_full(true);
    assert_eq!((shard.take(), shard.core.stalled_at()), (vec![], Some(IN_FLIGHT_WHEN_FULL)));
    assert!(shard.core.stalls(shard.now).eq([("g", StallCause::Memory.into())]));
    let counts = shard.core.counts("g");
    assert_eq!((counts.ready, counts.delayed + counts.blocked), (0, 1_000));
    shard.pass(HOUR);
    (0..20).for_each(|_| shard.take().into_iter().for_each(|at| shard.ack(at).unwrap()));
    assert_eq!((shard.info().committed, shard.core.stalled_at()), (Some(Offset(1_000)), None));
}

#[test]
fn the_largest_snapshot_fits_a_batch() {
    let done = (0..BACKLOG_MAX as u64).map(|n| Change::Done { base: n * 10_000 + 1, count: 9_999 });
    let retries = (0..RETRIES_MAX as u64).map(|n| n * 40_000);
    let retries = retries
        .flat_map(|at| [Change::Attempts { at, attempts: 1_000 }, Change::Due { at, due_ms: 1 << 41 }]);
    let failure = Arc::new(Failure { reason: "x".repeat(512).into(), failed_at_ms: 1 << 41, attempts: 5 });
    let failed = (0..failures::FAILURE_BYTES_MAX as u64 / 512)
        .map(|at| Change::Failed { at, failure: failure.clone() });
    let (changes, mut bytes) = (Vec::from_iter(done.chain(retries).chain(failed)), Vec::new());
    Draft::new("g", changes.clone()).encode(&mut bytes);
    assert!(bytes.len() < 12 << 20 && record::decode(&bytes) == Ok(("g", changes)));
}

#[test]
fn an_unsettled_record_holds_back_only_its_key() {
    let mut shard = Shard::ordered("aab-a-b", false);
    assert_eq!(shard.take(), [0, 2, 3, 5]);
    assert_eq!(shard.core.details("g").unwrap().blocking_keys[0], BlockingKey::new(b"a", Offset(0), 2));
    shard.nack(0, 1, SECOND).unwrap();
    [2, 3, 5].into_iter().for_each(|at| shard.ack(at).unwrap());
    let mut shard = shard.restarted();
    assert_eq!(shard.take(), [6]);
    shard.pass(SECOND + MS);
    assert_eq!(shard.take(), [0]);
    shard.bury(0);
    assert_eq!(shard.take(), [1]);
    shard.core.shard_starts(Offset(2), shard.now, &mut shard.out);
    assert_eq!(shard.take(), [4]);
}

#[test]
fn a_dead_letter_can_block_its_key_across_a_restart() {
    let mut shard = Shard::ordered("ababc", true);
    offsets(&shard.poll(2)).into_iter().for_each(|at| shard.bury(at));
    let mut shard = shard.restarted();
    assert_eq!(shard.take(), [4]);
    shard.core.discard("g", Offset(0), shard.now, &mut shard.out).unwrap();
    shard.core.redrive("g", Offset(1), shard.now, &mut shard.out).unwrap();
    shard.append();
    assert_eq!((shard.take(), shard.restarted().take()), (vec![1, 2], vec![1, 2, 4]));
}

#[test]
fn keys_stay_in_order_whatever_happens_to_the_reads() {
    for seed in 0..200 {
        let mut rng = SimRng::new(seed);
        let keys = String::from_iter((0..60).map(|_| char::from(b'a' + rng.below(5) as u8)));
        let mut shard = Shard::ordered(&keys, false);
        let (mut left, mut claimed) = (BTreeSet::from_iter(0..60), Vec::new());
        for _ in 0..5_000 {
            match rng.below(40) {
                _ if left.is_empty() => break,
                0 => (shard, claimed) = (shard.restarted(), Vec::new()),
                1..10 => {
                    shard.start_poll("g", 1 + rng.below(8) as u32).unwrap();
                }
                10..20 if !claimed.is_empty() => {
                    let at = claimed.swap_remove(rng.below(claimed.len() as u64) as usize);
                    let acks = rng.below(4) > 0 && left.remove(&at);
                    if acks { shard.ack(at) } else { shard.give_back((at, 0), (Duration::ZERO, true)) }
                        .unwrap();
                }
                step if !shard.out.is_empty() => {
                    let output = shard.out.swap_remove(rng.below(shard.out.len() as u64) as usize);
                    let GroupOutput::Fetch(Fetch { poll, mut offsets }) = output else { continue };
                    if step > 37 {
                        shard.core.cancel(poll, shard.now, &mut shard.out);
                    }
                    offsets.truncate(1 + rng.below(10) as usize);
                    for (at, _) in shard.read(poll, &offsets).unwrap_or_default() {
                        let first = left
                            .iter()
                            .find(|other| keys.as_bytes()[**other as usize] == keys.as_bytes()[at as usize]);
                        assert!(
                            first == Some(&at) && !claimed.contains(&at),
                            "seed {seed}: {at} before {first:?}"
                        );
                        claimed.push(at);
                    }
                }
                _ => {}
            }
        }
        assert!(left.is_empty(), "seed {seed}: {left:?}");
    }
}

#[test]
fn settings_apply_to_every_consumer_and_survive_a_seek_and_a_snapshot() {
    let mut shard = Shard::new(1, GroupSettings::default());
    let options = GroupOptions {
        max_attempts: Some(3),
        visibility_ms: Some(1_000),
        backoff_ms: Some(5_000),
        ..Default::default()
    };
    assert_eq!(
        shard.configure(GroupOptions { visibility_ms: Some(1), ..options }),
        Err(GroupRefused::TooShort)
    );
    shard.configure(options).unwrap();
    shard.core.seek("g", (Seek::Earliest, false), shard.now, &mut shard.out).unwrap();
    shard.take();
    shard.pass(SECOND);
    assert_eq!(shard.work(1, 1), [(0, 2)]);
    shard.nack(0, 0, Duration::ZERO).unwrap();
    let (durable, mut rebuilt) = (shard.core.durable("g").unwrap(), Durable::default());
    durable.snapshot().into_iter().for_each(|change| rebuilt.apply(change));
    assert_eq!((durable, rebuilt.options(), rebuilt.due_ms(0)), (&rebuilt, options, Some(11_001)));
    shard.pass(11 * SECOND);
    assert_eq!(shard.work(1, 1), [(0, 3)]);
    assert_eq!(shard.report(1, &[(0, 3, Hold), (0, 3, Nack(None))]), [Held, DeadLettered]);
}

#[test]
fn a_new_leader_waits_for_its_workers_and_keeps_their_claims_and_keys() {
    let mut old = Shard::ordered("abcabc", false);
    assert_eq!((old.work(1, 2), old.work(2, 1)), (vec![(0, 1), (1, 1)], vec![(2, 1)]));
    let mut shard = old.restarted();
    assert_eq!(shard.report(1, &[(0, 1, Hold), (1, 1, Ack)]), [Held, Settled]);
    assert_eq!(shard.work(3, 9), []);
    shard.pass(GRACE_MAX);
    assert_eq!(shard.work(3, 9), [(2, 1), (4, 1)]);
    assert_eq!(shard.report(2, &[(2, 1, Ack)]), [Lost]);

    let mut shard = old.restarted();
    shard.report(1, &[(0, 1, Hold)]);
    shard.report(2, &[(2, 1, Hold)]);
    assert_eq!(shard.work(3, 9), [(1, 1)], "the wait ends with the last worker");
}

#[test]
fn a_new_lease_takes_the_claims_of_a_silent_worker_only() {
    for is_alive in [true, false] {
        let mut shard = Shard::new(2, GroupSettings::default());
        let poll = Poll { holder: Some(HolderId(1)), lease: Some(LeaseId(1)), ..shard.new_poll(1) };
        shard.poll_with(poll);
        let poll = Poll { lease: Some(LeaseId(2)), ..shard.new_poll(1) };
        assert_eq!(shard.poll_with(poll), None);
        assert!(!is_alive || shard.report(1, &[(0, 1, Hold)]) == [Held]);
        assert_eq!(shard.pass(GRACE_MIN)[0].1, [if is_alive { (1, 1) } else { (0, 2) }]);
    }
}

#[test]
fn a_crash_dead_letters_only_a_record_that_ran_alone() {
    let mut shard = Shard::new(2, GroupSettings { attempts_max: 2, ..GroupSettings::default() });
    for attempts in [1, 2, 2] {
        shard.pass(30 * SECOND);
        assert_eq!(shard.work(1, 2), [(0, attempts), (1, attempts)]);
    }
    assert_eq!(shard.report(1, &[(0, 2, Isolate), (1, 2, Hold)]), [Suspect, Suspect]);
    shard.pass(30 * SECOND);
    assert_eq!((shard.dead(), shard.work(2, 2)), (vec![0], vec![(1, 2)]));
}

#[test]
fn a_consumer_that_is_no_worker_can_ask_whether_its_claim_is_a_suspect() {
    let mut shard = Shard::new(2, GroupSettings { attempts_max: 2, ..GroupSettings::default() });
    assert_eq!(shard.poll(2), [(0, 1), (1, 1)]);
    shard.nack(0, 1, Duration::ZERO).unwrap();
    shard.pass(30 * SECOND);
    let mut polled = [shard.poll(2), shard.poll(2)].concat();
    polled.sort_unstable();
    assert_eq!(polled, [(0, 2), (1, 2)]);
    shard.pass(20 * SECOND);
    assert_eq!(shard.report(0, &[(0, 2, Hold), (1, 2, Hold), (1, 1, Hold)]), [Held, Suspect, Lost]);
    shard.pass(10 * SECOND);
    assert_eq!(shard.dead(), [0, 1], "asking extends no claim");
}

#[test]
fn creating_a_group_that_has_only_claims_or_delays_does_not_move_it() {
    for due in [None, Some(HOUR)] {
        let mut shard = Shard::new(3, GroupSettings::default());
        shard.entries = vec![entry(None, due)];
        shard.take();
        assert_eq!(
            shard.core.seek("g", (Seek::Latest, true), shard.now, &mut shard.out),
            Ok((Offset(0), false))
        );
        assert_eq!(shard.info().in_flight + shard.info().owed, 3);
    }
}
