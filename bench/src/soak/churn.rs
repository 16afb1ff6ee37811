//! Short-lived connections that close cleanly or abruptly. Scope: one phase of each cycle.
//! Owns: which kinds there are and how many.
//! Invariants: each kind is as frequent as the others; every well-behaved client is served.
//! Not here: abrupt disconnects (`rude`).

use std::time::Duration;

use felix_sdk::{Error, Start};
use tokio::task::JoinSet;
use tokio::time::Instant;

use super::SoakError;
use super::rude::{self, Until};
use super::site::{self, Site};
use super::steady::record;
use super::tally::{Ledger, Part};

/// The interval between connections.
const PACE: Duration = Duration::from_millis(40);

/// The number of records that a client appended, or why it failed.
type Appended = Result<u64, Box<dyn std::error::Error + Send + Sync>>;

/// What one client does.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Kind {
    /// Gets a value and closes.
    Gets,
    /// Subscribes, and is dropped.
    Subscribes,
    /// Publishes, waits for the ack, and is dropped.
    Publishes,
    /// Presents an invalid token.
    Stranger,
    /// Disappears silently at the given stage.
    BreaksOff(Until),
}

const KINDS: [Kind; 8] = [
    Kind::Gets,
    Kind::BreaksOff(Until::Hello),
    Kind::Subscribes,
    Kind::BreaksOff(Until::Connected),
    Kind::Publishes,
    Kind::BreaksOff(Until::HalfFrame),
    Kind::Stranger,
    Kind::BreaksOff(Until::Subscribed),
];

/// Opens connections until `until`, then waits for those in progress.
///
/// # Errors
/// The test itself failed. Broker errors are counted instead.
pub(crate) async fn run(site: &Site, until: Instant) -> Result<Ledger, SoakError> {
    let mut whole = Ledger::default();
    let mut coming = JoinSet::new();
    let mut ticks = tokio::time::interval(PACE);
    for number in (0_u64..).take_while(|_| Instant::now() < until) {
        ticks.tick().await;
        let (site, kind) = (site.clone(), KINDS[number as usize % KINDS.len()]);
        coming.spawn(async move { (kind, come(&site, kind, number).await) });
        while let Some(gone) = coming.try_join_next() {
            counted(&mut whole, gone?);
        }
    }
    while let Some(gone) = coming.join_next().await {
        counted(&mut whole, gone?);
    }
    Ok(whole)
}

fn counted(whole: &mut Ledger, (kind, outcome): (Kind, Appended)) {
    whole.part(Part::Churn).asked += 1;
    whole.part(Part::Churn).done += 1;
    match outcome {
        Ok(appended) => whole.appended += appended,
        Err(words) => whole.wrong(Part::Churn, || format!("{kind:?}: {words}")),
    }
}

/// Runs one client.
async fn come(site: &Site, kind: Kind, number: u64) -> Appended {
    match kind {
        Kind::Gets => {
            let client = site.client().await?;
            let cache = client.cache(site::CACHE)?;
            cache.get("nobody's").await?;
            client.close().await;
        }
        Kind::Subscribes => {
            drop(site.client().await?.subscribe(site::DURABLE).from(Start::Latest).open().await?)
        }
        Kind::Publishes => {
            let client = site.client().await?;
            client.publisher(site::PROBE).open().await?.send(record(0, 0, number, 64), None).await?.await?;
        }
        Kind::Stranger => match site.stranger().await {
            Err(Error::Auth(_)) => {}
            Err(other) => return Err(format!("an invalid token got {other}").into()),
            Ok(_) => return Err("an invalid token was accepted".into()),
        },
        Kind::BreaksOff(until) => {
            let target = site.target(site::SLOW_DURABLE)?;
            tokio::task::spawn_blocking(move || rude::start(&target, until).map(drop)).await??;
        }
    }
    Ok(u64::from(kind == Kind::Publishes))
}
