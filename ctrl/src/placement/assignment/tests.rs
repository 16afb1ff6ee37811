use std::sync::Arc;

use felix_control::*;

use super::*;
use crate::access::tokens::SigningKeys;
use crate::catalog::{create_namespace, create_stream, create_tenant, delete_stream, feed};
use crate::placement::supervisor::{Cause, Decision};
use crate::store::MemoryStore;
use crate::store::ledger::Ledger;

async fn test_ledger() -> Arc<Ledger> {
    let ledger = Arc::new(Ledger::open(Arc::new(MemoryStore::default()), 1_000, 1).unwrap());
    ledger
        .write(|tx| {
            let tenant = Tenant { tenant_id: "t".into(), display_name: String::new() };
            create_tenant(tx, &tenant, &SigningKeys::generate().unwrap())?;
            let body = NamespaceCreate { namespace: "n".into(), display_name: String::new() };
            create_namespace(tx, "t", &body)
        })
        .await
        .unwrap();
    ledger
}

/// Creates the stream and returns its incarnation.
async fn create(ledger: &Arc<Ledger>) -> u64 {
    let body = StreamCreate { durable: Some(false), ..StreamCreate::new("s") };
    ledger.write(move |tx| create_stream(tx, "t", "n", &body)).await.unwrap();
    ledger.get::<Stream>(row::stream("t", "n", "s")).unwrap().unwrap().incarnation
}

fn placement(leader: &str, incarnation: u64, replaces: Option<u64>) -> PlannedPlacement {
    PlannedPlacement {
        core: None,
        key: crate::placement::tests::shard("s", 0).key,
        incarnation,
        leader: leader.into(),
        replicas: Vec::new(),
        state: AssignmentState::Active,
        quorum: None,
        routing: None,
        replaces,
    }
}

async fn apply_one(
    ledger: &Arc<Ledger>,
    token: PlacementToken,
    placement: PlannedPlacement,
) -> Result<Applied, ApplyError> {
    ledger.write(move |tx| apply(tx, token, std::slice::from_ref(&placement))).await
}

fn now(ledger: &Ledger) -> Option<(String, u64)> {
    let rows: Vec<Assignment> = ledger.list(&row::assignments()).unwrap();
    rows.into_iter().next().map(|a| (a.leader, a.generation))
}

const WRITTEN: Applied = Applied { written: 1, stale: 0 };
const STALE: Applied = Applied { written: 0, stale: 1 };

#[tokio::test]
async fn a_placement_is_written_only_on_the_generation_it_was_planned_on() {
    let ledger = test_ledger().await;
    let incarnation = create(&ledger).await;
    let token = ledger.write(take_over).await.unwrap();
    assert_eq!(apply_one(&ledger, token, placement("a", incarnation, None)).await.unwrap(), WRITTEN);
    assert_eq!(now(&ledger), Some(("a".into(), 1)));
    for planned_on in [None, Some(2), Some(9)] {
        let late = apply_one(&ledger, token, placement("b", incarnation, planned_on)).await.unwrap();
        assert_eq!(late, STALE, "{planned_on:?}");
    }
    assert_eq!(apply_one(&ledger, token, placement("b", incarnation, Some(1))).await.unwrap(), WRITTEN);
    assert_eq!(now(&ledger), Some(("b".into(), 2)));
}

#[tokio::test]
async fn a_stale_decision_writes_nothing() {
    let ledger = test_ledger().await;
    let incarnation = create(&ledger).await;
    let earlier = ledger.write(take_over).await.unwrap();
    let token = ledger.write(take_over).await.unwrap();
    apply_one(&ledger, token, placement("a", incarnation, None)).await.unwrap();
    let current = || ledger.list::<Assignment>(&row::assignments()).unwrap().remove(0);
    let decide = |token, row: Assignment, to: &str| {
        let row = Assignment { leader: to.to_owned(), ..row };
        let decision = Decision { row, cause: Cause::Progress, from: String::new(), to: to.to_owned() };
        let written = ledger.write_now(|tx| {
            crate::placement::failover::apply(tx, Some(token), std::slice::from_ref(&decision))
        });
        written.map(|written| written.len())
    };
    let first = current();
    assert!(matches!(decide(earlier, first.clone(), "b"), Err(ApplyError::Fenced)));
    assert_eq!(decide(token, first.clone(), "b").unwrap(), 1);
    assert_eq!(decide(token, first, "c").unwrap(), 0);
    let last = current();
    assert_eq!(last.leader, "b");
    ledger.write(|tx| delete_stream(tx, "t", "n", "s")).await.unwrap();
    assert_eq!(decide(token, last.clone(), "c").unwrap(), 0);
    apply_one(&ledger, token, placement("a", create(&ledger).await, None)).await.unwrap();
    assert_eq!(decide(token, last, "c").unwrap(), 0);
    assert_eq!(current().leader, "a");
}

#[tokio::test]
async fn a_plan_of_an_earlier_placer_is_refused() {
    let ledger = test_ledger().await;
    let incarnation = create(&ledger).await;
    let earlier = ledger.write(take_over).await.unwrap();
    let later = ledger.write(take_over).await.unwrap();
    let refused = apply_one(&ledger, earlier, placement("a", incarnation, None)).await;
    assert!(matches!(refused, Err(ApplyError::Fenced)));
    assert_eq!(now(&ledger), None);
    assert_eq!(apply_one(&ledger, later, placement("a", incarnation, None)).await.unwrap(), WRITTEN);
}

#[tokio::test]
async fn a_placement_for_an_earlier_incarnation_is_not_written() {
    let ledger = test_ledger().await;
    let token = ledger.write(take_over).await.unwrap();
    let first = create(&ledger).await;
    ledger.write(|tx| delete_stream(tx, "t", "n", "s")).await.unwrap();
    assert_eq!(apply_one(&ledger, token, placement("a", first, None)).await.unwrap(), STALE);
    let second = create(&ledger).await;
    assert_eq!(apply_one(&ledger, token, placement("a", first, None)).await.unwrap(), STALE);
    assert_eq!(apply_one(&ledger, token, placement("a", second, None)).await.unwrap(), WRITTEN);
}

#[tokio::test]
async fn generations_of_one_shard_only_rise_also_over_a_deletion() {
    let ledger = test_ledger().await;
    let token = ledger.write(take_over).await.unwrap();
    let first = create(&ledger).await;
    apply_one(&ledger, token, placement("a", first, None)).await.unwrap();
    apply_one(&ledger, token, placement("b", first, Some(1))).await.unwrap();
    ledger.write(|tx| delete_stream(tx, "t", "n", "s")).await.unwrap();
    assert_eq!(now(&ledger), None);
    let second = create(&ledger).await;
    apply_one(&ledger, token, placement("a", second, None)).await.unwrap();
    assert_eq!(now(&ledger), Some(("a".into(), 3)));
    let changes: Changes<AssignmentChange> = feed::changes(&ledger, Feed::Assignments, 1, 9).unwrap();
    let reported: Vec<_> = changes.items.iter().map(|c| (c.op, c.generation, c.incarnation)).collect();
    use AssignmentOp::{Assigned, Unassigned, Updated};
    assert_eq!(
        reported,
        [(Assigned, 1, first), (Updated, 2, first), (Unassigned, 2, first), (Assigned, 3, second)]
    );
}
