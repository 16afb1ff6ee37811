//! Connecting and authenticating against a scripted broker.

use crate::fake;

use std::collections::{HashMap, HashSet};
use std::net::{Ipv6Addr, SocketAddr};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use crate::fake::{DEADLINE, FakeBroker, SHORT_TIMEOUT, TOKEN, soon};
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use felix_sdk::{Client, Deadlines, Error, ErrorCode, KeyMapping, Start, StreamShards};
use tokio::net::UdpSocket;

fn short() -> Deadlines {
    Deadlines { connect: SHORT_TIMEOUT, ..Deadlines::default() }
}

#[tokio::test]
async fn both_address_families_are_reached() {
    let v4 = FakeBroker::start(2).await;
    let shards = v4.connect().await.stream_shards("s").await.unwrap();
    assert_eq!(shards, StreamShards { shards: 2, mapping: KeyMapping::JumpHash });
    let v6 = FakeBroker::start_at(Ipv6Addr::LOCALHOST.into(), 1).await;
    assert_eq!(v6.connect().await.stream_shards("s").await.unwrap().shards, 1);
}

#[tokio::test]
async fn a_name_is_tried_in_both_families() {
    let broker = FakeBroker::start(1).await;
    let by_name = broker.client().broker(format!("localhost:{}", broker.addr.port()));
    assert_eq!(by_name.connect().await.unwrap().connection_count(), 1);
}

#[tokio::test]
async fn a_certificate_for_another_name_is_refused() {
    let broker = FakeBroker::start(1).await;
    let error = broker.client().server_name("elsewhere.example").connect().await.err().unwrap();
    assert!(matches!(error, Error::Unreachable { .. }), "{error:?}");
    assert!(broker.state.lock().auths.is_empty());
}

#[tokio::test]
async fn a_fixed_token_that_is_refused_is_an_authentication_error() {
    let broker = FakeBroker::start(1).await;
    let error = broker.client().token("bad").connect().await.err().unwrap();
    assert!(matches!(error, Error::Auth(_)), "{error:?}");
    assert_eq!(error.code(), Some(&ErrorCode::Unauthenticated));
    assert_eq!(broker.state.lock().auths, ["bad"]);
}

#[tokio::test]
async fn a_provider_is_called_again_once_when_its_token_is_refused() {
    let broker = FakeBroker::start(1).await;
    let calls = Arc::new(AtomicUsize::new(0));
    let counter = calls.clone();
    let client = broker.client().token_provider(move || {
        let call = counter.fetch_add(1, Ordering::SeqCst);
        async move { Ok(if call == 0 { "stale".to_owned() } else { TOKEN.to_owned() }) }
    });
    let client = client.connect().await.unwrap();
    assert_eq!(client.stream_shards("s").await.unwrap().shards, 1);
    assert_eq!(calls.load(Ordering::SeqCst), 2);
    let state = broker.state.lock();
    assert!(
        state.auths[0] == "stale" && state.auths[1..].iter().all(|token| token == TOKEN),
        "{:?}",
        state.auths
    );
    assert_eq!(state.aims.len(), 1, "on the same connection");
}

#[tokio::test]
async fn a_provider_failure_is_reported_as_such() {
    let broker = FakeBroker::start(1).await;
    let client = broker.client().token_provider(|| async { Err("no identity here".into()) });
    let error = client.connect().await.err().unwrap();
    assert!(matches!(&error, Error::Token { message } if message == "no identity here"), "{error:?}");
}

/// A token that expires `seconds` from now.
fn token_for(seconds: u64, tag: usize) -> String {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_secs();
    let claims = URL_SAFE_NO_PAD.encode(format!("{{\"exp\":{},\"jti\":\"{tag}\"}}", now + seconds));
    format!("e30.{claims}.sig")
}

#[tokio::test]
async fn a_token_near_its_end_is_renewed_on_the_live_connection_by_itself() {
    let broker = FakeBroker::start(1).await;
    let tokens = [token_for(3, 0), token_for(1_000, 1)];
    broker.state.change(|s| s.tokens.extend(tokens.iter().cloned()));
    let newer = tokens[1].clone();
    let calls = Arc::new(AtomicUsize::new(0));
    let client = broker.client().token_provider(move || {
        let token = tokens[calls.fetch_add(1, Ordering::SeqCst).min(1)].clone();
        async move { Ok(token) }
    });
    let client = client.connect().await.unwrap();
    let _events = client.subscribe("s").open().await.unwrap();
    broker.state.when("the newer token", |s| s.auths.contains(&newer)).await;
    assert_eq!(broker.state.lock().aims.len(), 1, "presented on the connection that was there");
}

#[tokio::test]
async fn an_expired_subscription_goes_on_with_a_newer_token() {
    let broker = FakeBroker::start(1).await;
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("token");
    std::fs::write(&path, TOKEN).unwrap();
    let client = broker.client().token_file(&path).connect().await.unwrap();
    let mut events = client.subscribe("s").from(Start::Earliest).open().await.unwrap();
    // The broker ends what the old token opened, as when it expires, and takes only the newer one.
    let accepted = broker.state.change(|s| {
        s.tokens = ["newer".to_owned()].into();
        s.ending = Some((s.next_id + 1, fake::Ending::Moved));
        s.records[0].push("after".into());
        s.auths.len()
    });
    broker.state.when("the old token is refused", |s| s.auths.len() > accepted).await;
    std::fs::write(&path, "newer").unwrap();
    let event = soon(events.next()).await.unwrap().unwrap();
    assert_eq!(&event.payload[..], b"after");
}

#[tokio::test]
async fn the_next_broker_is_used_when_the_first_is_away_or_drains() {
    let mut first = FakeBroker::start(1).await;
    let second = first.sibling(7);
    let client = first.client().broker(second.addr.to_string()).deadlines(short()).connect().await.unwrap();
    assert_eq!(client.stream_shards("s").await.unwrap().shards, 1);
    first.state.change(|s| s.draining = true);
    // The refusal names the reason, and the retry goes to the other broker.
    let publisher = client.publisher("s").open().await.unwrap();
    assert_eq!(publisher.shard_count(), 7);
    first.stop().await;
    let late = first.client().broker(second.addr.to_string()).deadlines(short()).connect().await.unwrap();
    assert_eq!(late.stream_shards("s").await.unwrap().shards, 7);
}

#[tokio::test]
async fn settings_that_cannot_work_are_refused_before_anything_is_dialled() {
    let config = |result: Result<Client, Error>| matches!(result, Err(Error::Config { .. }));
    let base = || Client::builder().tenant("t").token("x").broker("localhost:1");
    assert!(config(Client::builder().tenant("t").token("x").connect().await));
    assert!(config(Client::builder().broker("localhost:1").token("x").connect().await));
    assert!(config(Client::builder().broker("localhost:1").tenant("t").connect().await));
    assert!(config(base().broker("no-port").connect().await));
    assert!(config(base().ca_file("/nonexistent").connect().await));
}

#[tokio::test]
async fn a_stream_without_a_namespace_needs_a_default_one() {
    let broker = FakeBroker::start(1).await;
    let with_default = broker.connect().await;
    assert!(with_default.stream_shards("s").await.is_ok());
    let without = broker.client_without_namespace().connect().await.unwrap();
    assert!(matches!(without.stream_shards("s").await, Err(Error::Config { .. })));
    assert!(without.stream_shards(("other", "s")).await.is_ok());
}

#[tokio::test]
async fn closing_a_client_ends_all_its_handles() {
    let (broker, client) = FakeBroker::connected(1).await;
    let publisher = client.publisher("s").open().await.unwrap();
    let mut events = client.subscribe("s").open().await.unwrap();
    client.close().await;
    broker.state.when("the close is seen", |s| s.open_connections == 0).await;
    let ended = soon(events.next()).await.unwrap().unwrap_err();
    assert!(ended.ends_shard(), "{ended:?}");
    let receipt = publisher.send("late", None).await.unwrap();
    let error = soon(receipt).await.unwrap_err();
    assert_eq!(error, felix_sdk::PublishError::Unavailable(Error::Closed));
    assert_eq!(client.topology().await, Err(Error::Closed));
}

#[tokio::test]
async fn a_close_is_over_when_it_was_sent() {
    let broker = FakeBroker::start(1).await;
    // Waiting out the drain period takes at least 75 ms, so one quicker close proves that the client does not.
    let deadline = std::time::Instant::now() + DEADLINE;
    let (mut closes, mut shortest) = (0, Duration::MAX);
    while closes < 8 || shortest >= Duration::from_millis(50) {
        let client = broker.connect().await;
        let began = std::time::Instant::now();
        assert!(began < deadline, "the quickest of {closes} closes took {shortest:?}");
        client.close().await;
        shortest = shortest.min(began.elapsed());
        closes += 1;
        broker.state.when("the close is seen", |s| s.open_connections == 0).await;
    }
}

#[tokio::test]
async fn owners_are_reported_with_their_cores() {
    let broker = FakeBroker::start_with(3, |s| s.cores = Some(2)).await;
    let client = broker.connect().await;
    let owners = client.shard_owners("s").await.unwrap();
    let cores: Vec<_> = owners.iter().map(|owner| owner.core.map(|core| core.get())).collect();
    assert_eq!(cores, [Some(0), Some(1), Some(0)]);
    assert!(client.topology().await.unwrap().is_empty());
}

#[tokio::test]
async fn the_certificate_must_match_the_dialled_host() {
    for (certificate, host, configured, accepted) in [
        ("localhost", "localhost", None, true),
        ("broker.test", "localhost", Some("broker.test"), true),
        ("127.0.0.1", "127.0.0.1", None, true),
        ("localhost", "127.0.0.1", None, true),
        ("127.0.0.2", "127.0.0.1", None, false),
        ("localhost", "127.0.0.1", Some("127.0.0.1"), false),
        ("127.0.0.1", "localhost", None, false),
    ] {
        let broker = FakeBroker::start_named(certificate);
        let mut builder = Client::builder().ca_pem(broker.ca_pem()).tenant(fake::TENANT).token(TOKEN);
        if let Some(name) = configured {
            builder = builder.server_name(name);
        }
        let outcome = builder.broker(format!("{host}:{}", broker.addr.port())).connect().await;
        assert_eq!(outcome.is_ok(), accepted, "{certificate} at {host}: {outcome:?}");
        if let Err(error) = outcome {
            assert!(error.to_string().contains("--server-name"), "{error}");
        }
    }
}

#[tokio::test]
async fn a_localhost_certificate_from_another_authority_is_refused() {
    let (broker, other) = (FakeBroker::start_named("localhost"), FakeBroker::start_named("localhost"));
    let error = broker.client().ca_pem(other.ca_pem()).connect().await.unwrap_err();
    assert!(error.to_string().contains("invalid peer certificate"), "{error}");
}

#[tokio::test]
async fn a_broker_learned_by_address_may_have_a_certificate_for_it_or_for_localhost() {
    for name in ["127.0.0.1", "localhost"] {
        let seed = FakeBroker::start_named(name);
        let owner = seed.sibling(1);
        seed.state.change(|s| s.owner = Some(("owner".to_owned(), owner.addr.to_string())));
        let publisher = seed.connect().await.publisher("s").open().await.unwrap();
        publisher.send("x", None).await.unwrap().await.unwrap();
        assert_eq!(owner.state.lock().record_count(), 1, "{name}");
    }
}

#[tokio::test]
async fn close_reaches_the_broker_when_the_congestion_window_is_full() {
    let (broker, client) = FakeBroker::connected(1).await;
    let publisher = client.publisher("s").open().await.unwrap();
    publisher.send("x", None).await.unwrap().await.unwrap();
    drop(publisher.send(vec![0; 1 << 20], None).await.unwrap());
    tokio::task::yield_now().await;
    client.close().await;
    let reason = broker.state.when("the close", |s| s.last_close.clone()).await;
    assert!(matches!(reason, quinn::ConnectionError::ApplicationClosed(_)), "{reason}");
}

#[tokio::test]
async fn an_expired_token_is_named_as_the_cause() {
    let broker = FakeBroker::start(1).await;
    let token = token_for(0, 0);
    broker.state.change(|s| s.tokens.insert(token.clone()));
    let client = broker.client().token(&token).connect().await.unwrap();
    let publisher = client.publisher("s").open().await.unwrap();
    let mut events = client.subscribe("s").open().await.unwrap();
    assert!(!format!("{client:?} {publisher:?} {events:?}").contains(&token));
    broker.state.change(|s| {
        s.tokens.clear();
        s.ending = Some((s.next_id + 1, fake::Ending::Moved));
    });
    for kind in ["Away", "Failed"] {
        let item = format!("{:?}", tokio::time::timeout(DEADLINE, events.next_item()).await);
        assert!(item.contains(kind) && item.contains("the token expired"), "{item}");
    }
    let error = publisher.send("x", None).await.unwrap().await.unwrap_err();
    assert!(error.to_string().contains("the token expired"), "{error}");
}

#[tokio::test]
async fn a_broker_may_send_datagrams_larger_than_an_ethernet_frame() {
    let (ca_pem, mut config) = fake::certificates(&["127.0.0.1"]);
    let (mut transport, mut discovery) =
        (quinn::TransportConfig::default(), quinn::MtuDiscoveryConfig::default());
    discovery.upper_bound(8_900);
    transport.mtu_discovery_config(Some(discovery));
    config.transport_config(Arc::new(transport));
    let broker = quinn::Endpoint::server(config, ([127, 0, 0, 1], 0).into()).unwrap();
    let client = Client::builder().broker(broker.local_addr().unwrap().to_string()).ca_pem(ca_pem);
    tokio::spawn(client.tenant(fake::TENANT).token(TOKEN).connect());
    let discovered = async {
        let connection = broker.accept().await.unwrap().await.unwrap();
        while connection.stats().path.current_mtu <= 1_472 {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    tokio::time::timeout(DEADLINE, discovered).await.expect("the client accepts only small datagrams");
}

/// Forwards datagrams to `broker`, except those from the `dead` source addresses. Adds every source to `seen`.
async fn relay(front: UdpSocket, broker: SocketAddr, [seen, dead]: [Arc<Mutex<HashSet<SocketAddr>>>; 2]) {
    let (front, mut flows, mut datagram) = (Arc::new(front), HashMap::new(), vec![0; 1 << 16]);
    while let Ok((length, source)) = front.recv_from(&mut datagram).await {
        if seen.lock().unwrap().insert(source) {
            let (front, back) = (front.clone(), Arc::new(UdpSocket::bind("127.0.0.1:0").await.unwrap()));
            flows.insert(source, back.clone());
            tokio::spawn(async move {
                let mut datagram = vec![0; 1 << 16];
                while let Ok(length) = back.recv(&mut datagram).await {
                    drop(front.send_to(&datagram[..length], source).await);
                }
            });
        }
        if !dead.lock().unwrap().contains(&source) {
            drop(flows[&source].send_to(&datagram[..length], broker).await);
        }
    }
}

#[tokio::test]
async fn an_unanswered_handshake_is_repeated_from_a_new_port() {
    let broker = FakeBroker::start(1).await;
    let front = UdpSocket::bind("127.0.0.1:0").await.unwrap();
    let builder = Client::builder().broker(front.local_addr().unwrap().to_string());
    let users = builder.ca_pem(broker.ca_pem()).tenant(fake::TENANT).share_connections();
    let [seen, dead] = [Arc::default(), Arc::default()];
    tokio::spawn(relay(front, broker.addr, [Arc::clone(&seen), Arc::clone(&dead)]));
    // The broker gives each identity its own connection. They end up using every socket that the runtime may open.
    let mut clients = Vec::new();
    while seen.lock().unwrap().len() >= clients.len() {
        clients.push(users.identity().token(TOKEN).connect().await.unwrap());
    }
    // A NAT table keeps a dead entry for as long as packets arrive on it.
    dead.lock().unwrap().clone_from(&seen.lock().unwrap());
    users.identity().token(TOKEN).connect().await.unwrap();
}
