//! Waiting for a broker, connection state and draining, against a scripted broker.

use std::pin::pin;
use std::time::Duration;

use felix_harness::until;
use felix_sdk::{
    AckMode, ConnectionEvent, ConnectionState, Deadlines, Error, ErrorCode, PublishError, SubscribeError,
};
use felix_wire::features::Features;
use tokio::sync::mpsc::unbounded_channel;

use crate::fake::{FakeBroker, SHORT_TIMEOUT, soon};

#[tokio::test]
async fn connect_can_wait_for_a_broker() {
    let mut broker = FakeBroker::start(1).await;
    broker.stop().await;
    let builder = || broker.client().deadlines(Deadlines { connect: SHORT_TIMEOUT, ..Deadlines::default() });
    let (report, mut retries) = unbounded_channel();
    let patient =
        builder().retry_connect(Duration::MAX).on_retry(move |retry| drop(report.send(retry.clone())));
    let connecting = tokio::spawn(patient.connect());
    let error = soon(builder().retry_connect(Duration::from_millis(1)).connect()).await.unwrap_err();
    assert!(matches!(error, Error::Unreachable { .. }), "{error}");
    assert_eq!(soon(retries.recv()).await.unwrap().operation, "connect");
    broker.restart().await;
    soon(connecting).await.unwrap().unwrap();
}

#[tokio::test]
async fn connect_does_not_retry_a_rejected_token_or_certificate() {
    let broker = FakeBroker::start(1).await;
    for builder in [broker.client().token("bad"), broker.client().server_name("elsewhere.example")] {
        soon(builder.retry_connect(Duration::MAX).connect()).await.unwrap_err();
    }
}

#[tokio::test]
async fn a_broker_older_than_the_release_is_refused_for_good() {
    let (mut broker, client) = FakeBroker::connected(1).await;
    let (publisher, mut events) =
        (client.publisher("s").open().await.unwrap(), client.subscribe("s").open().await.unwrap());
    broker.stop().await;
    // Version 0.1.2 lacks this bit.
    broker.state.change(|s| s.features = s.features.without(Features::TIMED_EVENTS));
    broker.restart().await;
    let error = soon(broker.client().retry_connect(Duration::MAX).connect()).await.unwrap_err();
    assert!(error.to_string().contains("upgrade the broker to version 0.1.3"), "{error}");
    let ended = soon(events.next()).await.unwrap().unwrap_err();
    assert_eq!(ended, SubscribeError::Failed { shard: 0, error: error.clone() });
    let receipt = publisher.send("x", None).await.unwrap();
    assert_eq!(soon(receipt).await, Err(PublishError::Unavailable(error)));
}

#[tokio::test]
async fn idle_clients_report_an_outage_and_reconnect() {
    let mut broker = FakeBroker::start(1).await;
    let (report, mut events) = unbounded_channel();
    let builder = broker.client().on_connection_event(move |event| drop(report.send(event.clone())));
    let (listening, probed) = (builder.connect().await.unwrap(), broker.connect().await);
    assert_eq!(events.try_recv(), Ok(ConnectionEvent::Connected));

    broker.stop().await;
    assert!(matches!(soon(events.recv()).await, Some(ConnectionEvent::Disconnected(Error::Lost { .. }))));
    until("the client's next state", async || probed.connection_state() == ConnectionState::Disconnected)
        .await;
    broker.restart().await;
    assert_eq!(soon(events.recv()).await, Some(ConnectionEvent::Connected));
    until("the client's next state", async || probed.connection_state() == ConnectionState::Connected).await;

    listening.close().await;
    listening.close().await;
    assert_eq!(listening.connection_state(), ConnectionState::Closed);
    assert_eq!(events.try_recv(), Ok(ConnectionEvent::Closed));
    assert!(events.is_empty());
    drop(probed);
    broker.state.when("no connections", |s| s.open_connections == 0).await;
}

#[tokio::test]
async fn drain_flushes_open_and_dropped_publishers() {
    for ack in [AckMode::PerBatch, AckMode::None] {
        let (broker, client) = FakeBroker::connected(1).await;
        let open = async || client.publisher("s").ack(ack).open().await;
        let (kept, dropped) = (open().await.unwrap(), open().await.unwrap());
        for publisher in [&kept, &dropped].repeat(50) {
            drop(publisher.try_publish(vec![0; 10_000], None).unwrap());
        }
        drop(dropped);
        soon(client.drain()).await.unwrap();
        assert_eq!(broker.state.lock().record_count(), 100, "{ack:?}");
        assert_eq!(kept.send("late", None).await.unwrap_err(), PublishError::Closed);
        assert_eq!(open().await.unwrap_err(), PublishError::Unavailable(Error::Closed));
    }
}

#[tokio::test]
async fn drain_reports_a_failed_send_even_if_its_publisher_has_ended() {
    for ended in [false, true] {
        let (broker, client) = FakeBroker::connected(1).await;
        let publisher = client.publisher("s").open().await.unwrap();
        broker.state.change(|s| s.refuse_next.push_back(ErrorCode::Forbidden));
        drop(publisher.send("refused", None).await.unwrap());
        if ended {
            broker.state.when("the refusal", |s| s.refuse_next.is_empty()).await;
            publisher.send("stored", None).await.unwrap().await.unwrap();
            drop(publisher);
            // The publisher's task ends during this round trip.
            client.stream_shards("s").await.unwrap();
        }
        assert_eq!(soon(client.drain()).await.unwrap_err().code(), Some(&ErrorCode::Forbidden));
        assert_eq!(client.connection_state(), ConnectionState::Closed);
    }
}

#[tokio::test]
async fn drain_waits_for_a_request_that_has_only_just_started() {
    let (broker, client) = FakeBroker::connected(1).await;
    let counters = client.counters("c").unwrap();
    broker.state.change(|s| s.requests.held = true);
    let mut add = pin!(counters.add("k", 3));
    assert!(futures::poll!(&mut add).is_pending());
    let release = async {
        broker.state.when("the request", |s| s.requests.waiting == 1).await;
        assert_eq!(client.connection_state(), ConnectionState::Draining);
        broker.state.change(|s| s.requests.held = false);
    };
    assert_eq!(tokio::join!(soon(client.drain()), add, release), (Ok(()), Ok(3), ()));
}

#[tokio::test]
async fn drain_ends_under_constant_load_and_interrupts_no_write() {
    let broker = FakeBroker::start(1).await;
    let client = broker.connect_with(Deadlines { request: SHORT_TIMEOUT, ..Deadlines::default() }).await;
    let counters = client.counters("c").unwrap();
    let load = async {
        loop {
            if let Err(error) = counters.add("k", 1).await {
                break error;
            }
        }
    };
    assert_eq!(tokio::join!(load, soon(client.drain())), (Error::Closed.into(), Ok(())));
}

#[cfg(feature = "tracing")]
#[tokio::test]
async fn connections_are_traced_without_the_token() {
    let file = tempfile::NamedTempFile::new().unwrap();
    let subscriber =
        tracing_subscriber::fmt().with_env_filter("felix_sdk::=trace").with_writer(file.reopen().unwrap());
    let _guard = tracing::subscriber::set_default(subscriber.finish());
    let log = || std::fs::read_to_string(file.path()).unwrap();
    let mut broker = FakeBroker::start(1).await;
    let _client = broker.connect().await;
    broker.stop().await;
    until("the client's next state", async || log().contains("connection lost")).await;
    assert!(log().contains(&broker.addr.to_string()) && !log().contains(crate::fake::TOKEN), "{}", log());
}
