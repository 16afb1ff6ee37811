//! Lets the Python tests call the SDK's queue operations: one JSON request and one JSON response per line.
//!
//! Every poll uses a new handle, as if it came from another process.

use std::time::{Duration, UNIX_EPOCH};

use felix_sdk::{CancelOutcome, Claim, Client, Group, Offset, Poll, RequestError};
use serde::Deserialize;
use serde_json::{Value, json};

#[derive(Deserialize)]
struct Request {
    stream: String,
    group: String,
    #[serde(flatten)]
    call: Call,
}

/// A `claim` is an index into the claims that polls have returned. Every stream has one shard.
#[derive(Deserialize)]
#[serde(tag = "call", rename_all = "snake_case")]
enum Call {
    Poll {
        max: u32,
        wait_ms: u64,
    },
    Ack {
        claim: usize,
    },
    Nack {
        claim: usize,
        delay_ms: Option<u64>,
        reason: String,
    },
    Release {
        claim: usize,
    },
    Reject {
        claim: usize,
        reason: String,
    },
    Extend {
        claim: usize,
        visibility_ms: u64,
    },
    /// Ends any client's claim, as if its time were up.
    Expire {
        offset: u64,
        attempt: u32,
    },
    DeadLetters,
    Redrive {
        offset: u64,
    },
    Discard {
        offset: u64,
    },
    Cancel {
        offset: u64,
    },
    Counts,
}

struct Held {
    group: Group,
    claim: Claim,
}

async fn run(group: Group, call: Call, held: &mut Vec<Held>) -> Result<Value, RequestError> {
    let ms = Duration::from_millis;
    Ok(match call {
        Call::Poll { max, wait_ms } => {
            let poll = Poll { max_records: max, wait: ms(wait_ms), reclaim: false };
            Value::from_iter(group.poll(0, poll).await?.into_iter().map(|delivery| {
                held.push(Held { group: group.clone(), claim: delivery.claim });
                let payload = String::from_utf8_lossy(&delivery.payload);
                json!([payload, delivery.claim.offset.get(), delivery.claim.attempts, held.len() - 1])
            }))
        }
        Call::Ack { claim } => json!(held[claim].group.ack(held[claim].claim).await?),
        Call::Nack { claim, delay_ms, reason } => {
            json!(held[claim].group.nack_with_reason(held[claim].claim, delay_ms.map(ms), &reason).await?)
        }
        Call::Release { claim } => json!(held[claim].group.release(held[claim].claim).await?),
        Call::Reject { claim, reason } => json!(held[claim].group.reject(held[claim].claim, &reason).await?),
        Call::Extend { claim, visibility_ms } => {
            json!(held[claim].group.extend(held[claim].claim, ms(visibility_ms)).await?)
        }
        Call::Expire { offset, attempt } => {
            let claim = Claim { shard: 0, offset: Offset(offset), attempts: attempt, lease: None };
            json!(group.extend(claim, ms(1)).await?)
        }
        Call::DeadLetters => {
            Value::from_iter(group.dead_letter_details(0, Offset(0), 100).await?.into_iter().map(|letter| {
                let failed_at_ms = letter.failed_at.and_then(|at| Some(at.duration_since(UNIX_EPOCH).ok()?.as_millis()));
                json!({ "offset": letter.offset.get(), "attempts": letter.attempts, "reason": letter.reason, "failed_at_ms": failed_at_ms })
            }))
        }
        Call::Redrive { offset } => json!(group.redrive(0, Offset(offset)).await?),
        Call::Discard { offset } => json!(group.discard(0, Offset(offset)).await?),
        Call::Cancel { offset } => json!(match group.cancel(0, Offset(offset)).await? {
            CancelOutcome::Cancelled => "cancelled",
            CancelOutcome::Claimed => "claimed",
            _ => "finished",
        }),
        Call::Counts => {
            let status = group.status(0).await?;
            let age_ms = status.oldest_ready_age.map(|age| age.as_millis());
            json!({ "ready": status.ready, "in_flight": status.in_flight, "delayed": status.delayed, "blocked": status.blocked, "oldest_ready_age_ms": age_ms })
        }
    })
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let (client, mut held) = (Client::from_env().await?, Vec::new());
    for line in std::io::stdin().lines() {
        let Request { stream, group, call } = serde_json::from_str(&line?)?;
        let response = match run(client.group(stream, &group)?, call, &mut held).await {
            Ok(result) => json!({ "result": result }),
            Err(error) => {
                json!({ "code": error.code().map(|code| code.name()), "message": error.to_string() })
            }
        };
        println!("{response}");
    }
    client.close().await;
    Ok(())
}
