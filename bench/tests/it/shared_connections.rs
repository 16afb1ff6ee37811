//! Identities of one `SharedClient`: they share connections, and nothing else.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use felix_sdk::{
    AckMode, Client, ConnectionEvent, ConnectionState, Error, Item, Notice, Refusal, SharedClient,
    SubscribeError, Subscription,
};
use tokio::task::JoinSet;

use crate::client::fill;
use crate::support::cluster::{TENANT, TestCluster};

use crate::support::{until, within};

const BOTH: [&str; 2] = ["stream.publish", "stream.subscribe"];

/// A broker with one core, so that a second connection has only one possible cause.
struct Users {
    cluster: TestCluster,
    client: SharedClient,
}

impl Users {
    fn start(args: &[&str]) -> Users {
        let cluster = TestCluster::start(&[&["--cores=0"], args].concat());
        // No more than the home connection has, so that a busy reader stays there with the others.
        Users { client: cluster.sdk().stream_window(256 << 10).share_connections(), cluster }
    }

    fn token(&self, subject: &str, actions: &[&str], ttl_s: u64) -> String {
        let permissions =
            Vec::from_iter(actions.iter().map(|action| format!("{action}:stream:{TENANT}/*/*")));
        let permissions = Vec::from_iter(permissions.iter().map(String::as_str));
        self.cluster.control_plane.token(TENANT, subject, &permissions, ttl_s, "felix-broker")
    }

    async fn connect(&self, token: &str) -> Client {
        self.client.identity().token(token).connect().await.unwrap()
    }

    async fn user(&self, subject: &str) -> Client {
        self.connect(&self.token(subject, &BOTH, 3_600)).await
    }
}

async fn follow(client: &Client, stream: &str) -> Subscription {
    client.subscribe(stream).open().await.unwrap()
}

/// Publishes to `good`, and expects the record from `events` without any interruption.
async fn round_trip(client: &Client, events: &mut Subscription) {
    let publisher = client.publisher("good").open().await.unwrap();
    within("an ack", publisher.send("ping", None).await.unwrap()).await.unwrap();
    let item = within("the record", events.next_item()).await.unwrap();
    assert!(matches!(&item, felix_sdk::Item::Event(event) if event.payload == "ping"), "{item:?}");
}

async fn failure(events: &mut Subscription) -> SubscribeError {
    let failed = async {
        loop {
            if let Err(error) = events.next().await.expect("an error comes first") {
                return error;
            }
        }
    };
    within("the subscription fails", failed).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn identities_keep_their_own_permissions_whether_or_not_the_broker_lets_them_share() {
    for (args, shared) in [(&[][..], 1), (&["--max-streams-per-conn=512"], 0)] {
        let users = Users::start(args);
        // A broker that took the second token for a renewal of the first would give both its permissions.
        let reader = users.connect(&users.token("same", &["stream.subscribe"], 3_000)).await;
        let mut events = follow(&reader, "good").await;
        let writer = users.connect(&users.token("same", &["stream.publish"], 3_600)).await;
        round_trip(&writer, &mut events).await;
        let publisher = reader.publisher("good").open().await.unwrap();
        let refused = publisher.send("no", None).await.unwrap().await.unwrap_err();
        assert!(refused.to_string().contains("permission denied"), "{refused}");
        let refused = writer.subscribe("good").open().await.unwrap_err();
        assert!(refused.to_string().contains("permission denied"), "{refused}");
        assert_eq!(users.client.connection_count(), shared);

        let token = users.cluster.control_plane.tenant("other");
        let _other = users.client.identity().tenant("other").token(token).connect().await.unwrap();
        assert_eq!(users.client.connection_count(), 2 * shared, "tenants never share");
        let own_ca = users.client.identity().token("x").ca_pem("x").connect().await;
        assert!(matches!(own_ca, Err(Error::Config { .. })));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_revoked_expired_closed_or_malformed_identity_ends_alone() {
    let users = Users::start(&[]);
    let impatient = async |token| {
        users.client.identity().token(token).identity_patience(Duration::ZERO).connect().await.unwrap()
    };
    // The connection and its notices must outlive the identity that opened them.
    let (revoked, expired) =
        (impatient(users.token("gone", &BOTH, 3_600)).await, impatient(users.token("good", &BOTH, 1)).await);
    let (closed, good) = (users.user("closed").await, users.user("good").await);
    let mut ending =
        [follow(&revoked, "good").await, follow(&expired, "good").await, follow(&closed, "good").await];
    let mut events = follow(&good, "good").await;

    users.cluster.control_plane.revoke(TENANT, "gone");
    closed.close().await;
    for _ in 0..20 {
        users.client.identity().token("x".repeat(100_000)).connect().await.unwrap_err();
    }
    for subscription in &mut ending {
        failure(subscription).await;
    }
    for client in [&revoked, &expired] {
        assert!(matches!(client.topology().await, Err(Error::Auth(_))));
    }
    users.cluster.broker.until_metric("felix_sub_active", 1..=1).await;
    round_trip(&good, &mut events).await;
    assert_eq!(users.client.connection_count(), 1);
    good.close().await;
    drop((revoked, expired, ending));
    until("the last identity closes the connection", async || users.client.connection_count() == 0).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_revoked_identity_is_told_why_and_is_disconnected_until_it_has_a_new_token() {
    let users = Users::start(&[]);
    let _keeps_the_connection = users.user("good").await;
    let token = Arc::new(Mutex::new(users.token("gone", &BOTH, 3_600)));
    let (source, (report, mut reported)) = (token.clone(), tokio::sync::mpsc::unbounded_channel());
    let builder = users.client.identity().on_connection_event(move |event| _ = report.send(event.clone()));
    let builder = builder.token_provider(move || std::future::ready(Ok(source.lock().unwrap().clone())));
    // Only knowing of the revocation ends the wait for another token.
    let client = builder.identity_patience(Duration::from_secs(3_600)).connect().await.unwrap();
    let (mut events, publisher) =
        (follow(&client, "good").await, client.publisher("good").open().await.unwrap());
    let is_revoked = |error: &Error| error.refusal().is_some_and(Refusal::is_token_revoked);

    users.cluster.control_plane.revoke(TENANT, "gone");
    let item = within("the notice", events.next_item()).await.unwrap();
    assert!(matches!(&item, Item::Notice(Notice::Away { error, .. }) if is_revoked(error)), "{item:?}");
    let failure = failure(&mut events).await;
    assert!(matches!(&failure, SubscribeError::Failed { error, .. } if is_revoked(error)), "{failure}");
    let refused = publisher.send("no", None).await.unwrap().await.unwrap_err();
    assert!(refused.to_string().contains("the token was revoked"), "{refused}");
    assert_eq!(client.connection_state(), ConnectionState::Disconnected);
    assert_eq!(reported.recv().await, Some(ConnectionEvent::Connected));
    let event = within("the event", reported.recv()).await.unwrap();
    assert!(matches!(&event, ConnectionEvent::Disconnected(error) if is_revoked(error)), "{event:?}");

    *token.lock().unwrap() = users.token("successor", &BOTH, 3_600);
    assert_eq!(within("the recovery", reported.recv()).await, Some(ConnectionEvent::Connected));
    round_trip(&client, &mut follow(&client, "good").await).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_slow_or_greedy_identity_holds_up_no_other() {
    let users = Users::start(&[
        "--sub-queue-policy=block",
        "--replay-ring-max-bytes=1MiB",
        "--subscriber-queue-capacity=16",
    ]);
    let (slow, good) = (users.user("slow").await, users.user("good").await);
    let mut events = follow(&good, "good").await;

    // It reads nothing, so its own publishes fill the flow-control windows in both directions.
    let _unread = slow.subscribe("s").open().await.unwrap();
    let open = async || slow.publisher("s").ack(AckMode::None).open().await.unwrap();
    let stalled = [open().await, open().await];
    tokio::join!(fill(&stalled[0]), fill(&stalled[1]));
    round_trip(&good, &mut events).await;
    round_trip(&users.user("late").await, &mut events).await;
    assert_eq!(users.client.connection_count(), 1);

    // It then takes more streams of each kind than a connection has.
    users.cluster.stream("idle", 1);
    let mut opening = JoinSet::new();
    for _ in 0..1_100 {
        let slow = slow.clone();
        opening.spawn(async move {
            let publisher = slow.publisher("idle").open().await.unwrap();
            publisher.send("x", None).await.unwrap().await.unwrap();
            publisher
        });
    }
    let _publishers = opening.join_all().await;
    let mut subscriptions = Vec::new();
    for _ in 0..1_100 {
        subscriptions.push(follow(&slow, "idle").await);
    }
    round_trip(&good, &mut events).await;
    round_trip(&good, &mut follow(&good, "good").await).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn identities_that_come_and_go_need_no_further_connections() {
    let users = Users::start(&[]);
    let token = users.token("visitor", &BOTH, 3_600);
    let mut crowd = JoinSet::new();
    (0..200).for_each(|_| drop(crowd.spawn(users.client.identity().token(&token).connect())));
    let crowd = Vec::from_iter(crowd.join_all().await.into_iter().map(Result::unwrap));
    assert!((2..20).contains(&users.client.connection_count()), "{}", users.client.connection_count());
    drop(crowd);
    until("the connections close", async || users.client.connection_count() == 0).await;

    // Only its subscription keeps this identity's place on the broker, which has 1,024.
    let first = users.user("first").await;
    let resident = users.user("resident").await;
    let mut events = follow(&resident, "good").await;
    for _ in 0..1_100 {
        users.connect(&token).await;
    }
    users.cluster.control_plane.revoke(TENANT, "visitor");
    until("the revocation", async || users.client.identity().token(&token).connect().await.is_err()).await;
    round_trip(&first, &mut events).await;
    assert_eq!(users.client.connection_count(), 1);
}
