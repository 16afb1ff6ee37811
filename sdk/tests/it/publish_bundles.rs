//! Publishing against a scripted broker that reads bundles.

use std::collections::HashSet;

use felix_sdk::{AckMode, Bytes, Deadlines, KeyMapping, Publisher, Receipt};
use felix_wire::client::bundle::BundleWindow;
use felix_wire::routing::key_for;

use crate::fake::{BUNDLE_WINDOW, DEADLINE, FakeBroker, SHORT_TIMEOUT, State};
use crate::publish::{all_ok, by_key, key, one_for_each_shard};

/// Each shard's share is 16 batches and 16 KiB.
const WINDOW: BundleWindow = BundleWindow { batches: 256, bytes: 256 << 10 };

/// Repeats tests whose outcome must not depend on whether the broker reads bundles.
macro_rules! with_bundles {
    ($($module:ident::$name:ident)*) => {$(
        #[test]
        fn $name() {
            BUNDLE_WINDOW.set(Some(WINDOW));
            crate::$module::$name();
        }
    )*};
}

with_bundles! {
    publish::records_reach_the_shard_of_their_key_in_order_with_their_offsets
    publish::a_batch_is_one_frame_and_its_receipt_names_the_first_offset
    publish::responses_out_of_order_reach_their_receipts_when_no_pipeline_was_granted
    publish::a_full_budget_fails_a_try_and_makes_a_send_wait
    publish::a_wider_stream_is_noticed_and_nothing_is_lost_doubled_or_reordered
    publish::a_width_refused_once_is_declared_again_for_the_same_shards
    publish::transient_refusals_are_retried_and_final_ones_are_reported
    publish::without_retries_an_overloaded_broker_is_reported_at_once
    publish::a_lost_connection_leaves_publishes_in_flight_unknown_and_later_ones_go_on
    publish::a_partial_batch_lingers_and_a_full_one_does_not
    publish::a_frame_that_cannot_become_full_does_not_linger
    publish::a_flush_reports_the_failures_that_no_receipt_has_reported
    publish::close_prefers_an_unknown_outcome_to_an_earlier_refusal
    publish::what_was_accepted_is_sent_when_the_publisher_is_dropped_and_close_waits_for_it
    publish::an_owner_on_another_broker_is_published_to_directly_and_around_when_it_is_away
    publish_idempotent::only_durable_streams_of_brokers_that_serve_producers_are_idempotent
    publish_idempotent::one_producer_serves_all_shards_and_each_shard_is_numbered_from_zero
    publish_idempotent::idempotence_can_be_disabled_and_requiring_it_reports_why_it_fails
    publish_idempotent::a_stream_that_keeps_no_producers_is_published_to_without_idempotence
    publish_idempotent::responses_lost_with_the_connection_cost_nothing_twice_and_no_order
    publish_idempotent::publishes_go_on_through_restarts_of_the_broker
    publish_idempotent::unsolicited_acks_end_the_stream_and_lose_nothing
    publish_idempotent::a_publish_that_is_never_acked_is_resent
    publish_idempotent::refusals_for_now_and_unknown_outcomes_are_tried_again_in_order
    publish_idempotent::one_record_that_is_refused_for_good_does_not_stop_the_others
    publish_idempotent::a_refused_number_ends_the_producer_and_a_new_publisher_begins_again
    publish_idempotent::a_forgotten_producer_with_nothing_in_doubt_is_replaced_and_order_is_kept
    publish_idempotent::a_producer_forgotten_while_a_response_was_lost_leaves_that_record_unknown
    publish_idempotent::a_producer_that_is_refused_fails_the_sends_that_need_it
    publish_idempotent::a_shard_led_elsewhere_is_published_to_there_with_the_same_sequence_numbers
    publish_idempotent::ids_and_delays_are_never_sent_to_a_broker_that_would_ignore_them
}

async fn start(shards: u32, cores: u32) -> FakeBroker {
    BUNDLE_WINDOW.set(Some(WINDOW));
    let broker = FakeBroker::start(shards).await;
    broker.state.change(|s| s.cores = Some(cores));
    broker
}

async fn send_to(publisher: &Publisher, shard: u32, bytes: usize) -> Receipt {
    let key = key_for(shard, publisher.shard_count(), KeyMapping::JumpHash).unwrap();
    publisher.send(vec![0; bytes], Bytes::copy_from_slice(&key)).await.unwrap()
}

/// The number of streams that carried bundles, and of those that carried other publishes.
fn streams(broker: &FakeBroker) -> [usize; 2] {
    let state = broker.state.lock();
    [&state.bundles, &state.plain_frames].map(|frames| HashSet::<_>::from_iter(frames).len())
}

#[tokio::test]
async fn a_light_publisher_has_one_connection_and_one_stream_for_all_shards_and_cores() {
    let broker = start(1_000, 8).await;
    broker.state.change(State::serve_durable);
    let client = broker.connect().await;
    let publisher = client.publisher("s").open().await.unwrap();
    all_ok(one_for_each_shard(&publisher, 1_000).await).await;
    assert_eq!((client.connection_count(), broker.state.lock().aims.len()), (1, 1));
    assert_eq!(streams(&broker)[1], 0);
    let publisher = client.publisher("s").open().await.unwrap();
    broker.state.change(|s| s.bundles.clear());
    for shard in 0..48 {
        all_ok(vec![send_to(&publisher, shard, 100).await]).await;
    }
    assert_eq!(streams(&broker), [1, 0]);
}

#[tokio::test]
async fn a_light_publisher_without_acks_has_one_connection() {
    let broker = start(16, 8).await;
    let client = broker.connect().await;
    let publisher = client.publisher("s").ack(AckMode::None).open().await.unwrap();
    drop(one_for_each_shard(&publisher, 16).await);
    publisher.flush().await.unwrap();
    let state = broker.state.lock();
    assert_eq!((state.record_count(), state.aims.len()), (16, 1));
}

#[tokio::test]
async fn the_other_shards_of_a_bundle_get_their_acks_while_one_is_stalled() {
    let broker = start(4, 1).await;
    let publisher = broker.connect().await.publisher("s").open().await.unwrap();
    all_ok(one_for_each_shard(&publisher, 4).await).await;
    broker.state.change(|s| s.stalled.insert(0));
    let mut stalled = Vec::new();
    // Far more than the whole window.
    for _ in 0..300 {
        stalled.push(send_to(&publisher, 0, 2_000).await);
        let others = vec![send_to(&publisher, 1, 100).await, send_to(&publisher, 3, 100).await];
        all_ok(others).await;
    }
    assert_eq!(streams(&broker), [1, 0]);
    broker.state.change(|s| s.stalled.clear());
    let offsets = all_ok(stalled).await.into_iter().map(|published| published.offset.unwrap().get());
    assert!(offsets.eq(1..=300));
}

#[tokio::test]
async fn a_shard_gets_another_stream_when_stalled_shards_fill_the_window() {
    let broker = start(40, 1).await;
    broker.state.change(|s| s.stalled.extend(1..40));
    let publisher = broker.connect().await.publisher("s").open().await.unwrap();
    let mut stalled = Vec::new();
    for shard in 1..40 {
        stalled.push(send_to(&publisher, shard, 16_000).await);
        all_ok(vec![send_to(&publisher, 0, 100).await]).await;
    }
    assert!(streams(&broker)[0] >= 3, "the stalled shards hold more than two windows");
    broker.state.change(|s| s.stalled.clear());
    all_ok(stalled).await;
}

#[tokio::test]
async fn a_shard_that_times_out_fails_no_other_shards_records() {
    let broker = start(2, 1).await;
    broker.state.change(|s| s.stalled.insert(0));
    let deadlines = Deadlines { ack: SHORT_TIMEOUT, ..Deadlines::default() };
    let client = broker.client().deadlines(deadlines).connect().await.unwrap();
    let publisher = client.publisher("s").open().await.unwrap();
    let stalled = tokio::spawn(tokio::time::timeout(DEADLINE, send_to(&publisher, 0, 100).await));
    while !stalled.is_finished() {
        all_ok(vec![send_to(&publisher, 1, 10).await]).await;
    }
    let error = stalled.await.unwrap().unwrap().unwrap_err();
    assert!(error.is_outcome_unknown() && error.to_string().contains("publish"), "{error}");
    broker.state.change(|s| s.stalled.clear());
    all_ok(one_for_each_shard(&publisher, 2).await).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn keys_keep_their_order_while_heavy_traffic_moves_to_its_own_streams_and_cores() {
    for ack in [AckMode::PerBatch, AckMode::None] {
        let broker = start(4, 4).await;
        broker.state.change(State::serve_durable);
        let client = broker.connect().await;
        let publisher = client.publisher("s").ack(ack).open().await.unwrap();
        let (mut sent, padding) = (0, "0".repeat(30_000));
        let mut send = async |padding: &str| {
            let name = format!("k{}", sent % 7);
            sent += 1;
            publisher.send(format!("{name}:{padding}{sent}"), key(&name)).await
        };
        for _ in 0..20 {
            send("").await.unwrap().await.unwrap();
        }
        assert_eq!(client.connection_count(), 1);
        let bulk = async {
            while broker.state.lock().plain_frames.windows(2).all(|pair| pair[0].0 == pair[1].0) {
                drop(send(&padding).await.unwrap());
            }
        };
        tokio::time::timeout(DEADLINE, bulk).await.expect("a second connection carries publishes");
        publisher.flush().await.unwrap();
        assert_eq!(broker.state.lock().record_count(), sent);
        assert!(by_key(&broker).values().all(|numbers| numbers.is_sorted_by(|a, b| a < b)));
    }
}
