//! Adds and gets of counters. Scope: the counters of one cache for one phase.
//! Owns: the range of each counter's possible sums, from phase to phase.
//! Invariants: a counter has one writer, which waits for each response, so every sum follows from those before it.

use std::time::Duration;

use felix_sdk::Counters;
use tokio::time::Instant;

use crate::soak::SoakError;
use crate::soak::site::{self, Site};
use crate::soak::tally::{Ledger, Part, Sum};

const COUNTERS: usize = 8;
const PACE: Duration = Duration::from_millis(5);

/// The sums of both writers.
pub(crate) type Sums = [[Sum; COUNTERS]; 2];

/// Adds and reads until `until`.
///
/// # Errors
/// A client could not be created.
pub(crate) async fn run(
    site: &Site,
    until: Instant,
    [first, second]: &mut Sums,
) -> Result<Ledger, SoakError> {
    let client = site.client().await?;
    let counters = [client.counters(site::CACHE)?, client.counters(site::CACHE)?];
    let (mut whole, other) =
        tokio::join!(work(&counters[0], 0, first, until), work(&counters[1], 1, second, until));
    whole.add(other);
    client.close().await;
    Ok(whole)
}

async fn work(counters: &Counters, writer: usize, known: &mut [Sum; COUNTERS], until: Instant) -> Ledger {
    let mut ledger = Ledger::default();
    let mut ticks = tokio::time::interval(PACE);
    for step in (0_usize..).take_while(|_| Instant::now() < until) {
        ticks.tick().await;
        let at = step % COUNTERS;
        let key = format!("c/{writer}/{at}");
        let delta = [1, 5, -3, 1_000_000_007, -9][step % 5];
        match ledger.count(Part::Counter, counters.add(&key, delta).await) {
            Ok(sum) if known[at].added(delta, sum) => {}
            Ok(sum) => ledger.wrong(Part::Counter, || format!("{key} is {sum} after an add of {delta}")),
            Err(error) if error.is_outcome_unknown() => known[at].may_have_added(delta),
            Err(_) => {}
        }
    }
    for (at, sum) in known.iter_mut().enumerate() {
        let key = format!("c/{writer}/{at}");
        if let Ok(found) = ledger.count(Part::Counter, counters.get(&key).await)
            && !sum.read(found.unwrap_or(0))
        {
            ledger.wrong(Part::Counter, || format!("{key} is read as {found:?}"));
        }
    }
    ledger
}
