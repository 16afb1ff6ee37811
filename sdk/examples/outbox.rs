//! An outbox publisher and an ordered worker whose effects happen exactly once, although both repeat their work.
//!
//! With `felix dev` running: `felix stream create payments`, the same for `notices`,
//! `felix cache create balances`, then `cargo run -p felix-sdk --example outbox`

use std::time::Duration;

use felix_sdk::{Client, Counters, Group, GroupSettings, Job, Publisher, Record};

type Error = Box<dyn std::error::Error + Send + Sync>;

/// A row that the application wrote to its database in the same transaction as the payment.
struct Row {
    id: u64,
    account: &'static str,
    cents: i64,
}

const OUTBOX: [Row; 3] = [
    Row { id: 1, account: "savings", cents: 500 },
    Row { id: 2, account: "checking", cents: 70 },
    Row { id: 3, account: "savings", cents: -200 },
];

/// Publishes the rows. Delete them from the outbox only after this has succeeded.
async fn relay(client: &Client, stream: &str) -> Result<(), Error> {
    let publisher = client.publisher(stream).open().await?;
    for row in OUTBOX {
        // The key orders an account's payments, and the id makes a repeat harmless.
        let record = Record::new(row.cents.to_string()).key(row.account).id(format!("outbox-{}", row.id));
        drop(publisher.send_record(&record).await?);
    }
    Ok(publisher.close().await?)
}

async fn book(job: Job, balances: Counters, notices: Publisher) -> Result<(), Error> {
    let account = str::from_utf8(job.record.key.as_deref().ok_or("a payment needs an account")?)?;
    let cents = str::from_utf8(&job.delivery.payload)?.parse()?;
    // Each write has its own id, which is the same on every attempt.
    let added = balances.add_once(account, cents, job.id_for("balance")).await?;
    for channel in ["email", "sms"] {
        let notice = Record::new(format!("{channel}: {account} {cents:+}")).id(job.id_for(channel));
        notices.send_record(&notice).await?.await?;
    }
    // A copy of the payment itself, for tomorrow's statement.
    let copy = job.forward("statement").delay(Duration::from_secs(24 * 3_600));
    notices.send_record(&copy).await?.await?;
    if job.delivery.claim.attempts == 1 {
        return Err("simulated failure between the effects and the ack".into());
    }
    println!("{account} {cents:+} = {}", added.sum);
    Ok(())
}

/// A service would wait for a shutdown signal instead.
async fn drained(group: &Group) {
    for shard in 0..group.shard_count().await.unwrap_or(0) {
        while group.status(shard).await.is_ok_and(|status| status.lag > Some(0)) {
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    }
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Error> {
    let stream = std::env::args().nth(1).unwrap_or_else(|| "payments".to_owned());
    let client = Client::from_env().await?;
    let group = client.group(stream.as_str(), "ledger")?;
    // All attempts must fall within the deduplication windows, which are 10 minutes by default.
    let settings = GroupSettings::default().backoff(Duration::from_millis(100), Duration::from_secs(30));
    group.configure(settings.ordered(true).max_attempts(10)).await?;

    relay(&client, &stream).await?;
    // As if the relay had crashed before it deleted the rows.
    relay(&client, &stream).await?;

    let balances = client.counters("balances")?;
    let notices = client.publisher("notices").open().await?;
    let worker =
        group.worker().handler_timeout(Duration::from_secs(10)).on_event(|event| eprintln!("{event:?}"));
    worker.run_jobs(move |job| book(job, balances.clone(), notices.clone()), drained(&group)).await?;
    Ok(client.drain().await?)
}
