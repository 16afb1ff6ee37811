//! Checks scans of a compacted stream against its acknowledged updates. Scope: one per table.
//! Invariants: a scan finds each record at its own offset, and the latest value of every key; one that takes less than the
//! tombstone retention finds no deleted key.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use felix_runtime::clock::Tick;
use felix_wire::client::{Entry, StreamRecords};
use felix_wire::id::Offset;

/// A record. Without a value it deletes its key.
#[derive(Clone, Debug)]
pub(crate) struct Update {
    pub key: Bytes,
    pub value: Option<Bytes>,
}

impl Update {
    pub(crate) fn entry(&self) -> Bytes {
        Entry { key: Some(&self.key), value: self.value.as_deref(), ..Entry::default() }.to_bytes()
    }
}

/// One read of the log, from its start to its end.
#[derive(Default)]
pub(crate) struct Scan {
    began: Option<Tick>,
    duration: Duration,
    records: BTreeMap<Offset, Bytes>,
    pub end: Offset,
}

impl Scan {
    /// Adds a page, and returns whether it is the last.
    pub(crate) fn add(&mut self, page: &StreamRecords<'_>, sent_at: Tick, now: Tick) -> Result<bool, String> {
        self.duration = now.saturating_since(*self.began.get_or_insert(sent_at));
        let from = self.end;
        for record in &page.records {
            if record.offset < self.end || record.offset >= page.next_offset {
                return Err(format!("offset {} is out of order in the page at {from}", record.offset));
            }
            self.end = Offset(record.offset.0 + 1);
            self.records.insert(record.offset, record.payload.clone());
        }
        self.end = self.end.max(page.next_offset);
        Ok(self.end == from)
    }
}

#[derive(Default)]
pub(crate) struct History {
    updates: BTreeMap<Offset, Update>,
    /// The records of the last scan that compaction should remove in time.
    pub obsolete: Vec<u64>,
    scans: u64,
    removed: u64,
    purged: u64,
}

impl History {
    pub(crate) fn add(&mut self, base: Offset, updates: &[Update]) {
        self.updates.extend((base.0..).map(Offset).zip(updates.iter().cloned()));
    }

    /// # Errors
    /// The guarantee that the scan violates.
    pub(crate) fn check(&mut self, scan: &Scan, tombstone_retention: Duration) -> Result<(), String> {
        let mut found = BTreeMap::new();
        for (offset, payload) in &scan.records {
            let is_read = |update: &&Update| {
                update.entry() == *payload || update.value.clone().unwrap_or_default() == *payload
            };
            let update = self.updates.get(offset).filter(is_read);
            let update =
                update.ok_or_else(|| format!("offset {offset} holds a record that was not written there"))?;
            found.insert(&update.key, update.value.as_ref().map(|_| *offset));
        }
        let written = self.updates.range(..scan.end);
        let latest = BTreeMap::from_iter(written.clone().map(|(offset, update)| (&update.key, *offset)));
        self.purged = 0;
        for (key, offset) in &latest {
            match (found.get(key).copied().flatten(), self.updates[offset].value.is_some()) {
                (found, true) if found != Some(*offset) => {
                    return Err(format!(
                        "the latest value of {key:?}, at {offset}, is lost: found {found:?}"
                    ));
                }
                (Some(old), false) if scan.duration < tombstone_retention => {
                    return Err(format!("{key:?} was deleted at {offset}, but came back from {old}"));
                }
                _ => self.purged += u64::from(!found.contains_key(key)),
            }
        }
        let is_obsolete = |offset: &&Offset| {
            let Update { key, value } = &self.updates[*offset];
            latest[key] != **offset || value.is_none() && self.updates.keys().next_back() != Some(*offset)
        };
        self.obsolete = scan.records.keys().filter(is_obsolete).map(|offset| offset.0).collect();
        self.removed = (written.count() - scan.records.len()) as u64;
        self.scans += 1;
        Ok(())
    }

    pub(crate) fn met(&self) -> [(&'static str, u64); 3] {
        [
            ("table scans", self.scans),
            ("records compacted", self.removed),
            ("tombstones expired", self.purged),
        ]
    }
}
