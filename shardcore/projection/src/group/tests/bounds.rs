//! Events that are not the consumer's fault: retention, a truncated log, rejoining.

use felix_wire::client::group::details::GroupOptions;

use super::*;
use crate::group::durable::Lost;

#[test]
fn retention_while_the_groups_were_closed_is_counted_once() {
    let mut shard = Shard::new(10, GroupSettings::default());
    shard.poll(2);
    shard.ack(0).unwrap();
    let mut shard = shard.restarted_with(Extent { start: 8, end: 10 });
    assert_eq!(shard.core.take_notices()["g"].lost, Lost { records: 7, dead_letters: 0 });
    assert_eq!(offsets(&shard.poll(9)), [8, 9]);
    shard.ack_run(8, 2).unwrap();
    assert_eq!(shard.info().committed, Some(Offset(10)));
    let mut shard = shard.restarted();
    assert!(shard.core.take_notices().is_empty());
    assert_eq!(shard.core.status("g").unwrap().lost_records, 7);
}

#[test]
fn a_group_that_finished_nothing_counts_its_losses() {
    let mut shard = Shard::new(10, GroupSettings::default());
    shard.poll(2);
    shard.core.shard_starts(Offset(6), shard.now, &mut shard.out);
    assert_eq!(shard.core.status("g").unwrap().lost_records, 6);
}

#[test]
fn a_truncated_log_clears_acks_attempts_and_dead_letters_past_its_end() {
    let mut shard = Shard::new(8, GroupSettings::default());
    shard.poll(8);
    shard.ack_run(2, 4).unwrap();
    for at in [0, 6] {
        shard.core.dead_letter("g", Offset(at), "", shard.now, &mut shard.out).unwrap();
    }
    shard.nack(7, 1, Duration::ZERO).unwrap();
    let mut shard = shard.restarted_with(Extent { start: 0, end: 4 });
    assert_eq!(shard.core.take_notices()["g"].rewind, Some(Rewind { from: 8, to: 4 }));
    shard.append();
    let mut shard = shard.restarted_with(Extent { start: 0, end: 8 });
    assert_eq!(shard.poll(9), [(1, 1), (4, 1), (5, 1), (6, 1), (7, 1)]);
    assert_eq!(shard.dead(), [0]);
}

#[test]
fn rejoining_after_a_restart_costs_no_attempt() {
    let mut shard = Shard::new(1, GroupSettings::default());
    for old in 1..20 {
        shard = shard.restarted();
        for lease in [old, old + 1] {
            let poll = Poll { lease: Some(LeaseId(lease)), ..shard.new_poll(1) };
            assert_eq!(shard.poll_with(poll), Some(vec![(0, 1)]));
        }
    }
}

#[test]
fn a_gap_is_reported_when_the_next_record_goes_to_a_later_poll() {
    let mut shard = Shard::new(6, GroupSettings::default());
    let mut poll = |taken: &[Offset], gone: &[Offset]| {
        let id = shard.start_poll("g", 2).unwrap();
        // The read takes so long that the poll cannot continue past a gap.
        shard.now += Duration::from_secs(6);
        let handed = shard.core.fetched(id, (taken, gone), shard.now, &mut shard.out).unwrap();
        handed.iter().map(|record| record.skipped_before).collect::<Vec<_>>()
    };
    assert_eq!(poll(&[Offset(0)], &[Offset(1)]), [0]);
    assert!(poll(&[], &[Offset(2), Offset(3)]).is_empty());
    assert_eq!(poll(&[Offset(4), Offset(5)], &[]), [3, 0]);
}

#[test]
fn a_poll_that_finds_only_a_gap_reads_on() {
    let mut shard = Shard::new(4, GroupSettings::default());
    let (id, now) = (shard.start_poll("g", 2).unwrap(), shard.now);
    assert!(shard.core.fetched(id, (&[], &[Offset(0), Offset(1)]), now, &mut shard.out).is_none());
    let handed = shard.core.fetched(id, (&[Offset(2), Offset(3)], &[]), now, &mut shard.out).unwrap();
    assert_eq!(handed.iter().map(|record| record.skipped_before).collect::<Vec<_>>(), [2, 0]);
}

#[test]
fn passing_a_hole_finishes_no_record_that_a_consumer_holds() {
    let mut shard = Shard::new(6, GroupSettings::default());
    assert_eq!(shard.poll(3), [(0, 1), (1, 1), (2, 1)]);
    shard.give_back((0, 1), (Duration::ZERO, true)).unwrap();
    // The group reads its unfinished records again, and finds that compaction has removed them.
    shard.configure(GroupOptions { ordered: true, ..GroupOptions::default() }).unwrap();
    shard.core.pass_hole("g", &(0..5), shard.now, &mut shard.out);
    assert_eq!((shard.info().committed, shard.info().in_flight), (Some(Offset(1)), 2));
    assert_eq!(shard.ack_run(1, 2), Ok(()));
    assert_eq!((shard.info().committed, shard.info().in_flight), (Some(Offset(3)), 0));
}
