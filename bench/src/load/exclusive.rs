//! The load generator against the sinks in the same process. Their counts must agree.

use super::*;
use crate::shape::Acks;
use crate::sink::{Framing, Sink, SinkCounts, SinkOptions};

fn short(change: impl FnOnce(&mut Shape)) -> Shape {
    let mut shape = Shape { warmup_s: 0.1, duration_s: 0.3, ..Shape::canonical() };
    change(&mut shape);
    shape
}

/// Runs `load` against a server, and then stops the server.
pub(crate) fn against<T>(server: Sink, load: impl FnOnce(Target) -> T) -> (T, SinkCounts) {
    let folder = tempfile::tempdir().unwrap();
    let target = Target::from_ready(&server.describe(folder.path()).unwrap(), "discard").unwrap();
    (load(target), server.stop().unwrap())
}

pub(crate) fn publish(server: Sink, shape: Shape) -> (Result<LoadReport, LoadError>, SinkCounts) {
    against(server, |target| run(&LoadPlan { name: "sink".to_owned(), target, shape }))
}

/// The result of a run that must succeed and be clean.
#[track_caller]
pub(crate) fn clean(
    (outcome, counts): (Result<LoadReport, LoadError>, SinkCounts),
) -> (LoadReport, SinkCounts) {
    let report = outcome.unwrap();
    assert!(report.is_clean(), "{report}");
    (report, counts)
}

fn ours() -> Sink {
    Sink::start(&SinkOptions::default()).unwrap()
}

fn relay() -> Sink {
    Sink::start(&SinkOptions { relay: true, ..SinkOptions::default() }).unwrap()
}

/// A sink on each driver of this build.
fn sinks() -> Vec<Sink> {
    vec![
        ours(),
        #[cfg(feature = "peers")]
        crate::peers::quinn_sink::start(&SinkOptions::default()).unwrap(),
    ]
}

#[test]
fn every_acked_batch_is_answered_and_counted_on_both_sides() {
    let whole = Sink::start(&SinkOptions { framing: Framing::Whole, ..SinkOptions::default() }).unwrap();
    for server in sinks().into_iter().chain([whole]) {
        let (report, sink) = clean(publish(server, short(|_| {})));
        assert_eq!((sink.publishes, sink.answered), (report.sent_batches, report.sent_batches));
        assert_eq!((sink.connections, sink.broken_streams), (2, 0));
        assert!(sink.bytes >= report.sent_batches * report.shape.batch_bytes());
        assert!(report.batches > 0 && report.batches <= report.sent_batches);
        assert_eq!(report.payload_bytes, report.batches * report.shape.batch_bytes());
        assert_eq!(report.ack_latency.count, report.batches);
        assert!(report.ack_latency.p50_us > 0.0 && report.mb_per_s() > 0.0);
    }
}

#[test]
fn an_unanswered_publisher_ends_with_one_answer_that_covers_all() {
    for server in sinks() {
        let (report, sink) = clean(publish(server, short(|shape| shape.acks = Acks::None)));
        assert_eq!((sink.publishes, sink.answered), (report.sent_batches, 1));
        assert_eq!(report.ack_latency.count, 0, "there was nothing to measure");
        assert!(report.batches > 0);
    }
}

#[test]
fn many_streams_of_many_connections_all_publish() {
    for server in sinks() {
        let shape = short(|shape| {
            (shape.connections, shape.streams) = (3, 20);
            (shape.record_bytes, shape.batch_records, shape.inflight) = (100, 2, 4);
        });
        let (report, sink) = clean(publish(server, shape));
        assert_eq!((sink.publishes, sink.answered), (report.sent_batches, report.sent_batches));
        assert!(sink.bytes >= report.sent_batches * report.shape.batch_bytes());
        // The load's connections, and the one that queries the layout first.
        assert_eq!((sink.connections, sink.broken_streams), (4, 0));
        assert!(report.sent_batches >= 60, "each stream fills its window at once");
    }
}

#[test]
fn an_open_loop_sends_what_its_schedule_says() {
    let shape = short(|shape| {
        (shape.record_bytes, shape.batch_records, shape.rate) = (100, 1, Some(500.0));
        shape.duration_s = 1.9;
    });
    let (report, sink) = clean(publish(ours(), shape));
    assert_eq!(sink.answered, report.sent_batches);
    // 2 s of 500 a second; the window closes at the first check after its end.
    assert!((750..=1_600).contains(&report.sent_batches), "{} batches", report.sent_batches);
    assert!(report.ack_latency.p50_us >= report.service_latency.p50_us, "waiting to be sent counts");
}

#[test]
fn a_server_that_does_not_answer_subscriptions_fails_the_run() {
    for server in sinks() {
        let (outcome, sink) = publish(server, short(|shape| shape.subscribers = 1));
        let error = outcome.unwrap_err();
        assert!(matches!(error, LoadError::Closed(_)), "{error}");
        assert_eq!(sink.broken_streams, 1, "the sink serves no subscriptions");
    }
}

#[test]
fn every_subscription_of_a_connection_gets_every_record() {
    let shape = short(|shape| {
        (shape.subscribers, shape.subscriptions, shape.inflight) = (2, 5, 4);
        (shape.record_bytes, shape.batch_records, shape.rate) = (4_096, 16, Some(200.0));
    });
    let (report, sink) = clean(publish(relay(), shape));
    let read = report.read.as_ref().unwrap();
    assert_eq!(read.delivered_records, report.sent_batches * 16 * 10);
    assert_eq!((sink.publishes, sink.broken_streams), (report.sent_batches, 0));
    assert_eq!(sink.connections, 1 + 1 + 2);
}

#[test]
fn a_relay_with_slow_readers_takes_no_more_than_it_can_hand_on() {
    // A closed loop at full speed: the subscriptions' backlog slows the publisher.
    let shape = short(|shape| (shape.subscribers, shape.subscriptions, shape.inflight) = (3, 20, 64));
    let (report, sink) = clean(publish(relay(), shape));
    assert_eq!(sink.answered, report.sent_batches);
}

#[test]
fn idle_connections_are_there_before_anything_is_published() {
    let shape = short(|shape| shape.idle = 70);
    let (report, sink) = clean(publish(ours(), shape));
    assert_eq!(sink.connections, 1 + 1 + 70);
    assert!(report.idle_connection_bytes.unwrap() >= 0.0);
    let (report, _) = publish(ours(), short(|_| {}));
    assert_eq!(report.unwrap().idle_connection_bytes, None);
}

#[test]
fn a_certificate_that_is_not_trusted_is_an_error() {
    let (roots, _) = against(ours(), |other| other.roots);
    let plan = |target| LoadPlan { name: "sink".to_owned(), target, shape: short(|_| {}) };
    let (outcome, _) = against(ours(), |target| run(&plan(Target { roots, ..target })));
    assert!(matches!(outcome.unwrap_err(), LoadError::Closed(_)));
}

#[test]
fn the_same_batches_are_the_same_bytes_to_both_sinks() {
    let mut first = None;
    for server in sinks() {
        let (_, sink) = clean(publish(server, short(|shape| shape.record_bytes = 100)));
        assert_eq!(sink.bytes % sink.publishes, 0, "batches are alike");
        let batch_bytes = sink.bytes / sink.publishes;
        assert_eq!(batch_bytes, *first.get_or_insert(batch_bytes));
    }
}

#[test]
fn more_shards_than_the_stream_has_are_refused_before_anything_is_sent() {
    let (outcome, sink) = publish(ours(), short(|shape| shape.shards = 2));
    assert!(matches!(outcome.unwrap_err(), LoadError::TooFewShards { width: 1, wanted: 2, .. }));
    assert_eq!(sink.publishes, 0);
}
