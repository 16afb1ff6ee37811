//! Keeps a delayed record's due time in its copy. Scope: functions.
//! A delay counts from the append, and a copy is appended later. So the copy has a delivery time instead of the delay.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use felix_sdk_client::Record;
use felix_wire::client::Entry;
use felix_wire::client::directive::{DELAY_HEADER, DELIVER_AT_HEADER};

use super::link::Found;
use super::unix_ms;

/// When a source's record is due, if it has a delay.
pub fn due_ms(entry: &Entry<'_>, appended_at: Option<SystemTime>) -> Option<u64> {
    let has_delay = entry.headers.iter().any(|(name, _)| name == DELAY_HEADER.as_bytes());
    entry.due_ms(unix_ms(appended_at.filter(|_| has_delay)?)).ok()?
}

/// Whether a header says when its record is due.
pub fn is_timing(name: &[u8]) -> bool {
    [DELAY_HEADER, DELIVER_AT_HEADER].map(str::as_bytes).contains(&name)
}

/// A source's record as its copy should be.
pub fn with_due_time(Found { stored, mut record }: Found) -> Record {
    let encoded = record.encode(true);
    let Some(due_ms) = due_ms(&Entry::stored(&encoded, true), stored.appended_at) else { return record };
    let Some(due) = UNIX_EPOCH.checked_add(Duration::from_millis(due_ms)) else { return record };
    record.headers.retain(|(name, _)| !is_timing(name));
    record.deliver_at(due)
}
