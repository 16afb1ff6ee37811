//! Invalid and expiring tokens against a running broker.

use std::sync::atomic::Ordering;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use crate::support::cluster::{NAMESPACE, TENANT};
use crate::support::issuer::{Issuer, Signer, claims, now_s};
use crate::support::raw::{Event, Line, Raw, application_close, auth, publish_in};
use crate::support::within;
use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use felix_control::Claims;
use jsonwebtoken::{Algorithm, EncodingKey, Header};
use serde_json::{Value, json};

/// The numbers of `unauthenticated` and `forbidden` in binary acks.
const UNAUTHENTICATED: u16 = 1;
const FORBIDDEN: u16 = 2;
/// Leeway of the broker, seconds.
const LEEWAY_S: u64 = 5;

async fn reply_to(client: &Raw, tenant: &str, token: &str) -> Value {
    let mut line = client.open().await;
    let reply = line.call(&auth(tenant, token)).await;
    if reply["type"] == "error" {
        line.ends().await;
    }
    reply
}

fn unsigned(claims: &Claims) -> String {
    let part = |value: &Value| URL_SAFE_NO_PAD.encode(serde_json::to_vec(value).unwrap());
    let header = json!({"alg": "none", "typ": "JWT", "kid": "k1"});
    format!("{}.{}.", part(&header), part(&serde_json::to_value(claims).unwrap()))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_bad_token_gets_the_same_reply() {
    let issuer = Issuer::start().await;
    let good = claims("app");
    let with = |change: fn(&mut Claims)| {
        let mut changed = claims("app");
        change(&mut changed);
        issuer.signer.sign(&changed)
    };
    let header = Header { kid: Some("k1".to_owned()), ..Header::new(Algorithm::HS256) };
    let secret = EncodingKey::from_secret(&issuer.signer.public).unwrap();
    let symmetric = jsonwebtoken::encode(&header, &good, &secret).unwrap();
    let valid = issuer.signer.sign(&good);
    let mut cut = valid.clone();
    cut.truncate(valid.len() - 4);
    let mut two_dots = valid.split('.').map(str::to_owned).collect::<Vec<_>>();
    two_dots.swap(1, 2);
    let bad = [
        ("none", String::new()),
        ("garbage", "garbage".to_owned()),
        ("dots", "a.b.c".to_owned()),
        ("alg none", unsigned(&good)),
        ("the public key as a secret", symmetric),
        ("another key under a known id", Signer::new("k1").sign(&good)),
        ("an unknown key", Signer::new("k9").sign(&good)),
        ("cut short", cut),
        ("parts swapped", two_dots.join(".")),
        ("expired", with(|c| c.exp = now_s() - 60)),
        ("not yet valid", with(|c| c.nbf = Some(now_s() + 600))),
        ("wrong audience", with(|c| c.aud = "felix-controlplane".to_owned())),
        ("wrong issuer", with(|c| c.iss = "somebody".to_owned())),
        ("of another tenant", with(|c| c.tid = "other".to_owned())),
        ("endless", "x".repeat(61 << 10)),
    ];
    let mut replies = Vec::new();
    for (what, token) in &bad {
        let client = issuer.client().await;
        let reply = reply_to(&client, TENANT, token).await;
        assert_eq!(
            (reply["type"].as_str(), reply["code"].as_str()),
            (Some("error"), Some("unauthenticated")),
            "{what}"
        );
        replies.push((*what, reply));
        // The connection is not at fault: a valid token is accepted.
        client.authed(TENANT, &valid).await;
    }
    let client = issuer.client().await;
    replies.push(("for a tenant nobody knows", reply_to(&client, "nobody", &valid).await));
    let first = replies[0].1.clone();
    for (what, reply) in replies {
        assert_eq!(reply, first, "{what}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unknown_key_ids_cost_one_question_in_five_seconds() {
    let issuer = Issuer::start().await;
    let before = issuer.key_fetches.load(Ordering::Relaxed);
    let began = Instant::now();
    let client = issuer.client().await;
    client.authed(TENANT, &issuer.signer.sign(&claims("app"))).await;
    let mut lines = Vec::new();
    for i in 0..60 {
        let mut line = client.open().await;
        line.send(&auth(TENANT, &Signer::new(&format!("unknown-{i}")).sign(&claims("app")))).await;
        lines.push(line);
    }
    for line in &mut lines {
        assert_eq!(line.json().await["code"], "unauthenticated");
    }
    let fetches = issuer.key_fetches.load(Ordering::Relaxed) - before;
    let allowed = 1 + began.elapsed().as_secs() / 5;
    assert!(fetches <= allowed, "{fetches} questions in {:?}", began.elapsed());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_missing_right_is_forbidden_whether_the_stream_exists_or_not() {
    let issuer = Issuer::start().await;
    let perms = vec![format!("stream.publish:stream:{TENANT}/{NAMESPACE}/p")];
    let token = issuer.signer.sign(&Claims { perms, ..claims("narrow") });
    let client = issuer.client().await;
    let mut refusal_texts = Vec::new();
    for (tenant, stream) in [(TENANT, "s"), (TENANT, "missing"), ("other", "s")] {
        let mut texts = Vec::new();
        let mut line = client.authed(TENANT, &token).await;
        line.write(&publish_in(tenant, stream, None, Some(1), &[b"x"])).await;
        let ack = line.ack().await;
        assert_eq!(ack.code, Some(FORBIDDEN), "publish to {tenant}/{stream}");
        texts.push(ack.message);
        let mut line = client.authed(TENANT, &token).await;
        for kind in ["subscribe", "stream_shards"] {
            let mut request =
                json!({"type": kind, "tenant_id": tenant, "namespace": NAMESPACE, "stream": stream});
            if kind == "stream_shards" {
                request["request_id"] = json!(3);
            }
            let reply = line.call(&request).await;
            assert_eq!(reply["code"], "forbidden", "{request}: {reply}");
            texts.push(reply["message"].as_str().unwrap().to_owned());
        }
        // The error names the requested stream.
        let named = format!(" on stream:{tenant}/{NAMESPACE}/{stream}");
        assert!(
            texts.iter().all(|text| text.starts_with("permission denied") && text.ends_with(&named)),
            "{texts:?}"
        );
        refusal_texts.push(texts.iter().map(|text| text.replace(&named, "")).collect::<Vec<_>>());
    }
    refusal_texts.dedup();
    assert_eq!(refusal_texts.len(), 1, "{refusal_texts:?}");
}

/// How a run of publishes ended.
struct Refused {
    acked: u64,
    code: u16,
    /// When each accepted publish was sent.
    accepted: Vec<SystemTime>,
}

async fn publish_until_refused(line: &mut Line) -> Refused {
    let (mut acked, mut accepted) = (0_u64, Vec::new());
    loop {
        let sent = SystemTime::now();
        if let Some(code) = line.publish("s", acked + 1, &[&acked.to_be_bytes()]).await.code {
            return Refused { acked, code, accepted };
        }
        acked += 1;
        accepted.push(sent);
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

fn at(seconds: u64) -> SystemTime {
    UNIX_EPOCH + Duration::from_secs(seconds)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nothing_is_served_five_seconds_after_the_last_token_ran_out() {
    let issuer = Issuer::start().await;
    let exp = now_s() + 2;
    let short = issuer.signer.sign(&Claims { exp, ..claims("short") });
    let reader = issuer.client().await;
    let mut events = reader.events(&short, "s", 0, "latest").await;
    let writer = issuer.client().await;
    let mut line = writer.authed(TENANT, &short).await;
    let other = issuer.client().await;
    let mut steady = other.authed(TENANT, &issuer.signer.sign(&claims("steady"))).await;
    let end = at(exp + LEEWAY_S);
    let reading = tokio::spawn(async move {
        let mut next = 0;
        loop {
            match within("events until the token ran out", events.next()).await {
                Event::Batch(base, records) => {
                    assert_eq!(base, next);
                    next += records.len() as u64;
                }
                Event::Message(message) => {
                    assert!(matches!(events.next().await, Event::End));
                    return (next, message);
                }
                Event::End => panic!("ended without a word after {next}"),
            }
        }
    });
    let Refused { acked, code, accepted } = publish_until_refused(&mut line).await;
    assert_eq!(code, UNAUTHENTICATED);
    assert!(acked > 10 && SystemTime::now() >= end, "served until the leeway ended");
    // The broker checks expiry every 50 ms. If it was descheduled then, it handles one waiting publish first.
    let late = accepted.iter().filter(|sent| **sent > end + Duration::from_millis(50)).count();
    assert!(late <= 1, "{late} publishes were accepted after the expiry");
    // Records published after the expiry must not reach the reader.
    tokio::time::sleep(Duration::from_millis(500)).await;
    for id in 1..=5 {
        assert_eq!(steady.publish("s", id, &[b"later"]).await.code, None);
    }
    let (delivered, last) = reading.await.unwrap();
    assert_eq!(last["type"], "shard_moved", "{last}");
    assert_eq!(last["resume_from"], delivered, "it names the next offset");
    assert!(delivered <= acked, "{} records were delivered after the expiry", delivered - acked);
    for client in [&reader, &writer] {
        let error = client.closed().await;
        assert_eq!(application_close(&error), Some((1, "credentials expired".to_owned())), "{error:?}");
    }
    // With a new token, the subscriber resumes where it stopped.
    let again = issuer.client().await;
    let token = issuer.signer.sign(&claims("short"));
    let start = json!({"offset": delivered});
    let (reply, events) = again.subscribe(&token, "s", 0, start).await;
    assert_eq!(reply["start_offset"], delivered);
    events.unwrap().records(delivered, (acked + 5 - delivered) as usize).await;
    assert_eq!(steady.publish("s", 6, &[b"x"]).await.code, None, "the other identity is not touched");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_newer_token_on_another_stream_extends_the_identity_and_replaces_its_rights() {
    let issuer = Issuer::start().await;
    let exp = now_s() + 1;
    let short = issuer.signer.sign(&Claims { exp, ..claims("app") });
    let client = issuer.client().await;
    let mut events = client.events(&short, "s", 0, "latest").await;
    let mut line = client.authed(TENANT, &short).await;
    client.authed(TENANT, &issuer.signer.sign(&claims("app"))).await;
    let past = at(exp + LEEWAY_S + 2);
    let mut number = 0;
    while SystemTime::now() < past {
        let ack = line.publish("s", number + 1, &[b"x"]).await;
        assert_eq!(ack.code, None, "{ack:?}");
        number += 1;
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    events.records(0, usize::try_from(number).unwrap()).await;
    // A still newer one without permission to publish.
    let narrow = vec![format!("stream.subscribe:stream:{TENANT}/*/*")];
    let narrow = Claims { perms: narrow, exp: now_s() + 7_200, ..claims("app") };
    client.authed(TENANT, &issuer.signer.sign(&narrow)).await;
    assert_eq!(line.publish("s", number + 1, &[b"x"]).await.code, Some(FORBIDDEN));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_token_for_all_time_is_a_token() {
    let issuer = Issuer::start().await;
    let client = issuer.client().await;
    for exp in [u64::MAX, u64::MAX - 4, u64::MAX / 2] {
        let token = issuer.signer.sign(&Claims { exp, ..claims("for ever") });
        for _ in 0..2 {
            let mut line = client.authed(TENANT, &token).await;
            assert_eq!(line.publish("s", 1, &[b"x"]).await.code, None);
        }
    }
    // The broker still serves requests after it has checked its deadlines a few more times.
    let sweeps = issuer.broker.metric("felix_broker_turns_total").unwrap() + 20;
    let mut line = client.authed(TENANT, &issuer.signer.sign(&claims("app"))).await;
    let began = Instant::now();
    let mut number = 0;
    while issuer.broker.metric("felix_broker_turns_total").unwrap() < sweeps
        || began.elapsed().as_millis() < 300
    {
        number += 1;
        assert_eq!(line.publish("s", number, &[b"x"]).await.code, None);
    }
}
