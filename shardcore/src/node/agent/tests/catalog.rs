use std::time::Duration;

use felix_control::{AssignmentOp, NodePage};
use felix_runtime::Tick;

use super::*;
use crate::node::agent::catalog::{Catalog, FeedReply, Fetch, Kind, LONG_POLL, Reply};

const SYNC: Duration = Duration::from_secs(2);

fn empty_snapshot(kind: Kind) -> Reply {
    match kind {
        Kind::Tenants => Reply::Tenants(FeedReply::Snapshot(snapshot(vec![], 1))),
        Kind::Namespaces => Reply::Namespaces(FeedReply::Snapshot(snapshot(vec![], 1))),
        Kind::Caches => Reply::Caches(FeedReply::Snapshot(snapshot(vec![], 1))),
        Kind::Streams => Reply::Streams(FeedReply::Snapshot(snapshot(vec![], 1))),
        Kind::Assignments => Reply::Assignments(FeedReply::Snapshot(snapshot(vec![], 1))),
        Kind::Nodes => Reply::Nodes(Default::default()),
    }
}

fn no_changes(kind: Kind, since: u64, next_seq: u64) -> Reply {
    match kind {
        Kind::Tenants => Reply::Tenants(FeedReply::Changes { since, changes: changes(vec![], next_seq) }),
        Kind::Streams => Reply::Streams(FeedReply::Changes { since, changes: changes(vec![], next_seq) }),
        _ => Reply::Caches(FeedReply::Changes { since, changes: changes(vec![], next_seq) }),
    }
}

/// The first change of the assignments after their empty snapshot.
fn first_change(op: AssignmentOp, assignment: Assignment) -> Reply {
    Reply::Assignments(FeedReply::Changes { since: 1, changes: changes(vec![written(1, op, assignment)], 2) })
}

fn due(catalog: &mut Catalog, now: Tick) -> Vec<Fetch> {
    std::iter::from_fn(|| catalog.next_fetch(now)).collect()
}

fn synced() -> Catalog {
    let mut catalog = Catalog::new(SYNC);
    while !catalog.is_synced() {
        for fetch in due(&mut catalog, at(0)) {
            catalog.handle_reply(empty_snapshot(fetch.kind()), at(0));
        }
    }
    for fetch in due(&mut catalog, at(0)) {
        catalog.handle_reply(empty_snapshot(fetch.kind()), at(0));
    }
    catalog
}

#[test]
fn first_snapshots_come_one_after_the_other_in_order() {
    let mut catalog = Catalog::new(SYNC);
    let mut order = Vec::new();
    while !catalog.is_synced() {
        let fetches = due(&mut catalog, at(0));
        assert_eq!(fetches.len(), 1, "{fetches:?}");
        assert_eq!(fetches[0], Fetch::Snapshot(fetches[0].kind()));
        order.push(fetches[0].kind());
        catalog.handle_reply(empty_snapshot(fetches[0].kind()), at(0));
    }
    assert_eq!(order, [Kind::Tenants, Kind::Namespaces, Kind::Caches, Kind::Streams, Kind::Assignments]);
}

#[test]
fn a_failure_is_tried_again_later_and_syncs_nothing() {
    let mut catalog = Catalog::new(SYNC);
    assert_eq!(due(&mut catalog, at(0)), [Fetch::Snapshot(Kind::Tenants)]);
    assert_eq!(catalog.next_due(), None);
    catalog.handle_reply(Reply::Failed(Kind::Tenants), at(0));
    assert!(due(&mut catalog, at(99)).is_empty());
    assert_eq!(catalog.next_due(), Some(at(100)));
    assert_eq!(due(&mut catalog, at(100)), [Fetch::Snapshot(Kind::Tenants)]);
    assert!(!catalog.is_synced() && !catalog.take_changed());
}

#[test]
fn after_the_first_read_each_kind_is_fetched_per_interval_and_assignments_and_nodes_long_poll() {
    let mut catalog = synced();
    assert!(due(&mut catalog, at(249)).is_empty());
    let poll = Fetch::Changes { kind: Kind::Assignments, since: 1, wait: LONG_POLL };
    assert_eq!(due(&mut catalog, at(250)), [poll, Fetch::Nodes { since: 0 }]);
    assert_eq!(catalog.next_due(), Some(at(2_000)));
    let fetches: Vec<Kind> = due(&mut catalog, at(2_000)).iter().map(Fetch::kind).collect();
    assert_eq!(fetches, [Kind::Tenants, Kind::Namespaces, Kind::Caches, Kind::Streams]);
    assert!(due(&mut catalog, at(9_000)).is_empty(), "everything is in flight");
}

#[test]
fn a_new_assignment_makes_the_catalog_be_read_at_once() {
    let mut catalog = synced();
    assert_eq!(due(&mut catalog, at(250)).len(), 2);
    catalog.handle_reply(empty_snapshot(Kind::Nodes), at(260));
    catalog.handle_reply(first_change(AssignmentOp::Assigned, assignment("s", 0, "me", 1, 1)), at(300));
    let fetches: Vec<Kind> = due(&mut catalog, at(300)).iter().map(Fetch::kind).collect();
    assert_eq!(
        fetches,
        [Kind::Tenants, Kind::Namespaces, Kind::Caches, Kind::Streams, Kind::Assignments, Kind::Nodes]
    );
}

#[test]
fn a_reply_that_was_in_flight_when_an_assignment_came_is_not_trusted_to_be_new() {
    let mut catalog = synced();
    assert_eq!(due(&mut catalog, at(2_000)).len(), 6);
    catalog.handle_reply(first_change(AssignmentOp::Assigned, assignment("s", 0, "me", 1, 1)), at(2_001));
    catalog.handle_reply(no_changes(Kind::Streams, 1, 1), at(2_002));
    let fetches: Vec<Kind> = due(&mut catalog, at(2_002)).iter().map(Fetch::kind).collect();
    assert_eq!(fetches, [Kind::Streams, Kind::Assignments]);
}

#[test]
fn changed_assignments_count_once_the_streams_were_read_after_them_or_could_not_be() {
    for reply in [Reply::Failed(Kind::Streams), no_changes(Kind::Streams, 1, 1)] {
        let mut catalog = synced();
        catalog.take_changed();
        assert_eq!(due(&mut catalog, at(2_000)).len(), 6);
        catalog.handle_reply(first_change(AssignmentOp::Assigned, assignment("s", 0, "me", 1, 1)), at(2_001));
        catalog.handle_reply(no_changes(Kind::Streams, 1, 1), at(2_002));
        assert!(!catalog.take_changed(), "that answer may be from before");
        assert!(due(&mut catalog, at(2_002)).iter().any(|fetch| fetch.kind() == Kind::Streams));
        catalog.handle_reply(no_changes(Kind::Tenants, 1, 1), at(2_003));
        assert!(!catalog.take_changed());
        catalog.handle_reply(reply, at(2_004));
        assert!(catalog.take_changed());
    }
}

#[test]
fn a_replaced_catalog_counts_once_both_streams_and_caches_come_from_it() {
    let mut catalog = synced();
    assert!(catalog.take_changed() && catalog.is_current());
    due(&mut catalog, at(2_000));
    catalog.handle_reply(no_changes(Kind::Caches, 1, 1), at(2_000));
    // The control plane is replaced here.
    catalog.handle_reply(no_changes(Kind::Streams, 1, 90), at(2_001));
    assert!(!catalog.is_current());
    assert_eq!(due(&mut catalog, at(2_001)), [Fetch::Snapshot(Kind::Streams)]);
    let restored = snapshot(vec![stream("s", 1, 1)], 90);
    catalog.handle_reply(Reply::Streams(FeedReply::Snapshot(restored)), at(2_002));
    assert!(!catalog.take_changed() && !catalog.is_current(), "the caches are from the old catalog");

    let fetches: Vec<Kind> = due(&mut catalog, at(2_002)).iter().map(Fetch::kind).collect();
    assert_eq!(fetches, [Kind::Caches]);
    catalog.handle_reply(no_changes(Kind::Caches, 1, 90), at(2_003));
    assert!(!catalog.take_changed() && !catalog.is_current());
    assert_eq!(due(&mut catalog, at(2_003)), [Fetch::Snapshot(Kind::Caches)]);
    catalog.handle_reply(Reply::Caches(FeedReply::Snapshot(snapshot(vec![], 90))), at(2_004));
    assert_eq!(due(&mut catalog, at(2_004)).len(), 1);
    catalog.handle_reply(no_changes(Kind::Streams, 90, 90), at(2_005));
    assert!(!catalog.is_current(), "the routes lack the change");
    assert!(catalog.take_changed() && catalog.is_current());
}

#[test]
fn the_catalog_is_not_current_while_streams_or_caches_cannot_be_read() {
    for (failed, other) in [(Kind::Streams, Kind::Caches), (Kind::Caches, Kind::Streams)] {
        let mut catalog = synced();
        assert!(catalog.take_changed());
        due(&mut catalog, at(2_000));
        catalog.handle_reply(Reply::Failed(failed), at(2_000));
        catalog.handle_reply(no_changes(other, 1, 1), at(2_000));
        assert!(!catalog.is_current());
        assert_eq!(due(&mut catalog, at(2_100)).len(), 1);
        catalog.handle_reply(no_changes(failed, 1, 1), at(2_100));
        assert!(catalog.is_current());
    }
}

#[test]
fn an_outage_changes_nothing() {
    let mut catalog = synced();
    catalog.take_changed();
    let mut now = at(0);
    for _ in 0..50 {
        now = now.max(catalog.next_due().unwrap_or(now));
        for fetch in due(&mut catalog, now) {
            catalog.handle_reply(Reply::Failed(fetch.kind()), now);
        }
    }
    assert!(catalog.is_synced() && !catalog.take_changed());
}

#[test]
fn new_terms_and_restarted_brokers_wait_for_no_other_request_or_timer() {
    let mut catalog = synced();
    catalog.take_changed();
    due(&mut catalog, at(2_000));
    let new_term = Assignment { quorum: Some(Default::default()), ..assignment("s", 0, "me", 2, 1) };
    catalog.handle_reply(first_change(AssignmentOp::Updated, new_term), at(2_001));
    assert!(catalog.take_changed());
    // First a change, then a long poll that timed out.
    for now in [at(2_002), at(22_002)] {
        catalog.handle_reply(Reply::Nodes(NodePage { version: Some(9), ..NodePage::default() }), now);
        assert!(due(&mut catalog, now).contains(&Fetch::Nodes { since: 9 }));
    }
}
