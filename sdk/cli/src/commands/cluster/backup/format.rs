//! Cluster-backup format 1: the JSON of [`Snapshot`], [`Contents`] and [`Hold`], and the entries of caches.
//!
//! An entry is a kind byte and a key. Kind 0 continues with an expiry (u64 milliseconds since 1970, or 0) and a value, and
//! kind 1 with a counter's sum (i64). Keys and values follow their length (u32). Integers are little-endian.

use std::collections::BTreeMap;

use bytes::{Buf, BufMut, Bytes};
use felix_control::{Backup, Cache, Definitions, Stream};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

pub const FORMAT: u32 = 1;
const VALUE: u8 = 0;
const COUNTER: u8 = 1;

/// Bytes in the store: the SHA-256 of each of their chunks, in order.
pub type Blob = Vec<String>;

/// One backup of a cluster. It is written after everything that it refers to.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Snapshot {
    pub format: u32,
    pub cluster: String,
    pub created_at_millis: u64,
    pub streams: usize,
    pub caches: usize,
    pub bytes: u64,
    /// Some of [`Contents::problems`].
    pub problems: Vec<String>,
    /// [`Contents`], as JSON.
    pub contents: Blob,
}

impl Snapshot {
    pub fn name(&self) -> String {
        self.created_at_millis.to_string()
    }

    /// What `-o json` prints.
    pub fn summary(&self) -> Value {
        json!({
            "backup": self.name(), "cluster": self.cluster, "created_at_millis": self.created_at_millis,
            "streams": self.streams, "caches": self.caches, "bytes": self.bytes, "problems": self.problems,
        })
    }
}

/// Another cluster is restoring a backup.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Hold {
    pub backup: String,
    /// When the restore counts as abandoned, in seconds since 1970.
    pub until_seconds: u64,
}

/// The keys of the maps are `tenant/namespace/name`.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Contents {
    pub definitions: Definitions,
    pub streams: BTreeMap<String, SavedStream>,
    pub caches: BTreeMap<String, SavedCache>,
    /// What is missing, or was taken over from an earlier backup.
    pub problems: Vec<String>,
}

/// The records are in a stream backup, which later snapshots extend.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct SavedStream {
    /// The descriptor at the time of this snapshot.
    pub backup: Backup,
    /// Counts the stream backups of this incarnation.
    pub generation: u32,
    /// Where each shard began. The stream backup may have older records.
    pub starts: Vec<u64>,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct SavedCache {
    pub incarnation: u64,
    /// Each has whole entries.
    pub pieces: Vec<Blob>,
    pub bytes: u64,
}

pub fn stream_path(stream: &Stream) -> String {
    format!("{}/{}/{}", stream.tenant_id, stream.namespace, stream.stream)
}

pub fn cache_path(cache: &Cache) -> String {
    format!("{}/{}/{}", cache.tenant_id, cache.namespace, cache.cache)
}

/// A key of a cache, or one of its counters.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Entry {
    /// An expiry of 0 means none.
    Value {
        key: String,
        value: Bytes,
        expires_at_millis: u64,
    },
    Counter {
        key: String,
        sum: i64,
    },
}

impl Entry {
    pub fn key(&self) -> &str {
        let (Entry::Value { key, .. } | Entry::Counter { key, .. }) = self;
        key
    }

    pub fn write(&self, out: &mut Vec<u8>) {
        let put = |out: &mut Vec<u8>, bytes: &[u8]| {
            out.put_u32_le(bytes.len() as u32);
            out.put_slice(bytes);
        };
        out.put_u8(if matches!(self, Entry::Value { .. }) { VALUE } else { COUNTER });
        put(out, self.key().as_bytes());
        match self {
            Entry::Value { value, expires_at_millis, .. } => {
                out.put_u64_le(*expires_at_millis);
                put(out, value);
            }
            Entry::Counter { sum, .. } => out.put_i64_le(*sum),
        }
    }

    /// The entries of a piece, unless it is malformed.
    pub fn read_all(mut piece: Bytes) -> Option<Vec<Entry>> {
        let take = |piece: &mut Bytes| {
            let length = piece.try_get_u32_le().ok()? as usize;
            (length <= piece.len()).then(|| piece.split_to(length))
        };
        let mut entries = Vec::new();
        while let Ok(kind) = piece.try_get_u8() {
            let key = String::from_utf8(take(&mut piece)?.to_vec()).ok()?;
            entries.push(match kind {
                VALUE => Entry::Value {
                    key,
                    expires_at_millis: piece.try_get_u64_le().ok()?,
                    value: take(&mut piece)?,
                },
                COUNTER => Entry::Counter { key, sum: piece.try_get_i64_le().ok()? },
                _ => return None,
            });
        }
        Some(entries)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_golden_hold_is_read_whole() {
        let hold: Hold =
            serde_json::from_str(r#"{"backup":"1700000000000","until_seconds":1700604800}"#).unwrap();
        assert_eq!((hold.backup.as_str(), hold.until_seconds), ("1700000000000", 1_700_604_800));
    }

    #[test]
    fn entries_are_read_back_and_a_cut_off_one_is_malformed() {
        let value =
            Entry::Value { key: "k".into(), value: Bytes::from_static(b"\0\xff"), expires_at_millis: 7 };
        let (entries, mut piece) = ([Entry::Counter { key: "é".into(), sum: i64::MIN }, value], Vec::new());
        entries.iter().for_each(|entry| entry.write(&mut piece));
        let piece = Bytes::from(piece);
        assert_eq!(Entry::read_all(piece.clone()).unwrap(), entries);
        let readable = (1..piece.len()).filter(|end| Entry::read_all(piece.slice(..*end)).is_some());
        assert_eq!(Vec::from_iter(readable), [15]);
    }
}
