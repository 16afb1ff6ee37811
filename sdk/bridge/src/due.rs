//! Keeps a delayed record's due time in its copy. Scope: functions.
//! A delay counts from the append, and a copy is appended later. So the copy has a delivery time instead of the delay.

use std::collections::VecDeque;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use felix_sdk_client::Record;
use felix_wire::client::Entry;
use felix_wire::client::directive::{DELAY_HEADER, DELIVER_AT_HEADER};

use super::link::{End, Found};
use super::{Outcome, unix_ms};

/// The append times of a shard's next records, which subscriptions to older brokers do not deliver.
#[derive(Default)]
pub struct AppendTimes(VecDeque<(u64, Option<u64>)>);

impl AppendTimes {
    /// When the source's record at `offset` is due, if it has a delay. Offsets must rise from call to call.
    pub async fn due_ms(
        &mut self,
        entry: &Entry<'_>,
        appended_at: Option<SystemTime>,
        source: &End,
        shard: u32,
        offset: u64,
    ) -> Outcome<Option<u64>> {
        if !has_delay(entry) {
            return Ok(None);
        } else if let Some(at) = appended_at {
            return Ok(entry.due_ms(unix_ms(at)).ok().flatten());
        }
        while self.0.pop_front_if(|(known, _)| *known < offset).is_some() {}
        if self.0.is_empty() {
            let page = source.read(shard, offset, None).await?.into_iter();
            self.0
                .extend(page.map(|Found { stored, .. }| (stored.offset.0, stored.appended_at.map(unix_ms))));
        }
        // If compaction has just removed the record, this is the time of a later one.
        Ok(self.0.front().and_then(|(_, appended_ms)| entry.due_ms((*appended_ms)?).ok()?))
    }
}

/// Whether a header says when its record is due.
pub fn is_timing(name: &[u8]) -> bool {
    [DELAY_HEADER, DELIVER_AT_HEADER].map(str::as_bytes).contains(&name)
}

/// A source's record as its copy should be.
pub fn with_due_time(Found { stored, mut record }: Found) -> Record {
    let encoded = record.encode(true);
    let delayed = Some(Entry::stored(&encoded, true)).filter(has_delay).zip(stored.appended_at);
    let Some(due_ms) = delayed.and_then(|(entry, at)| entry.due_ms(unix_ms(at)).ok()?) else { return record };
    let Some(due) = UNIX_EPOCH.checked_add(Duration::from_millis(due_ms)) else { return record };
    record.headers.retain(|(name, _)| !is_timing(name));
    record.deliver_at(due)
}

fn has_delay(entry: &Entry<'_>) -> bool {
    entry.headers.iter().any(|(name, _)| name == DELAY_HEADER.as_bytes())
}
