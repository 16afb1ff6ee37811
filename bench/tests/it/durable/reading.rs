//! Readers of one stream. Scope: one subscription each.
//! Invariants: each event is identified as it arrives, in offset order without a gap; a record once seen stays
//! recorded, so a record lost in a broker crash would show up as a different record at its offset.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Instant;

use felix_sdk::{Client, Start, Subscription};
use tokio::task::JoinHandle;

use super::ledger::{Content, Ledger, Name};
use crate::support::DEADLINE;

/// Reads each shard from its oldest record through its offset in `ends`.
///
/// # Errors
/// A record that is not in the ledger, a gap, or a timeout.
pub async fn read(
    client: &Client,
    stream: &str,
    ledger: &Mutex<Ledger>,
    ends: &BTreeMap<u32, u64>,
) -> Result<Content, String> {
    let opened = client.subscribe(stream).from(Start::Earliest).open().await;
    let mut events = opened.map_err(|error| format!("subscribe: {error}"))?;
    let mut content = Content::new();
    let reading = async {
        while !reaches(&content, ends) {
            let (shard, offset, name) = take(&mut events, ledger).await?;
            content.entry(shard).or_default().insert(offset, name);
        }
        Ok(())
    };
    let ended = tokio::time::timeout(DEADLINE, reading).await;
    ended.unwrap_or_else(|_| Err("no end in time".to_owned())).map_err(|why: String| {
        let got: BTreeMap<_, _> = content.iter().map(|(shard, held)| (shard, held.len())).collect();
        format!("{why}; {got:?} of {ends:?}")
    })?;
    Ok(content)
}

fn reaches(content: &Content, ends: &BTreeMap<u32, u64>) -> bool {
    let held = |shard| content.get(shard).and_then(|held| held.last_key_value()).map(|(offset, _)| *offset);
    ends.iter().all(|(shard, end)| held(shard) >= Some(*end))
}

/// The shard, offset and name of the next record.
async fn take(events: &mut Subscription, ledger: &Mutex<Ledger>) -> Result<(u32, u64, Name), String> {
    let event = events.next().await.ok_or("the subscription ended")?.map_err(|error| error.to_string())?;
    let offset = event.offset.ok_or("an event without an offset")?.get();
    if event.skipped > 0 && !ledger.lock().unwrap().replicated {
        return Err(format!("shard {}: {} offsets skipped before {offset}", event.shard, event.skipped));
    }
    let name = ledger.lock().unwrap().recognize(event.shard, offset, &event.payload)?;
    Ok((event.shard, offset, name))
}

/// A subscription that continues across broker crashes.
pub struct Live {
    seen: Arc<Mutex<Content>>,
    task: JoinHandle<String>,
}

impl Live {
    /// Subscribes to what is published from now on, which is everything when nothing has been published.
    pub async fn open(client: &Client, stream: &str, ledger: Arc<Mutex<Ledger>>) -> Live {
        let mut events = client.subscribe(stream).open().await.unwrap();
        let seen = Arc::new(Mutex::new(Content::new()));
        let holes = ledger.lock().unwrap().replicated;
        let seeing = seen.clone();
        let task = tokio::spawn(async move {
            loop {
                let (shard, offset, name) = match take(&mut events, &ledger).await {
                    Ok(record) => record,
                    Err(why) => return why,
                };
                let mut seen = seeing.lock().unwrap();
                let held = seen.entry(shard).or_default();
                let expected = held.last_key_value().map_or(0, |(last, _)| last + 1);
                held.insert(offset, name);
                if offset < expected || (offset > expected && !holes) {
                    return format!("shard {shard}: offset {offset} came, {expected} was next");
                }
            }
        });
        Live { seen, task }
    }

    /// Waits until it has seen each shard's offset in `ends`, and returns everything it has seen.
    ///
    /// # Errors
    /// The subscription ended or timed out.
    pub async fn reached(&mut self, ends: &BTreeMap<u32, u64>) -> Result<Content, String> {
        let end = Instant::now() + DEADLINE;
        loop {
            if reaches(&self.seen.lock().unwrap(), ends) {
                return Ok(self.seen.lock().unwrap().clone());
            }
            if self.task.is_finished() {
                return Err((&mut self.task).await.unwrap_or_else(|error| error.to_string()));
            }
            if Instant::now() > end {
                let seen = self.seen.lock().unwrap();
                let got: BTreeMap<_, _> = seen.iter().map(|(shard, held)| (shard, held.len())).collect();
                return Err(format!("the live reader is at {got:?} of {ends:?}"));
            }
            tokio::time::sleep(super::LOOK).await;
        }
    }
}

impl Drop for Live {
    fn drop(&mut self) {
        self.task.abort();
    }
}
