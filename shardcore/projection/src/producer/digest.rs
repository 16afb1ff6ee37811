//! Distinguishes a retry from a different batch with the same sequence number. Scope: values.
//! Invariants: the same payloads have the same digest in every build and on every machine. A stored digest is either
//! [`Digest::of_entries`] or [`Digest::of_run`], so a retry is compared with both.
//! Not here: integrity of stored bytes, which is the log's checksum.

use felix_logstore::checksum::extend;
use felix_logstore::record::Batch;
use felix_wire::client::{Entry, Records};

/// 2^64 divided by the golden ratio: odd, with evenly spread bits.
const FACTOR: u64 = 0x9e37_79b9_7f4a_7c15;
/// The first digits of pi. Any nonzero value would do; it makes empty payloads count.
const START: u64 = 0x243f_6a88_85a3_08d3;

/// A 64-bit hash of the lengths and bytes of a batch's payloads, in order.
///
/// The input words are each payload's length and bytes (little-endian groups of 8, the last
/// padded with zeros), then the number of payloads. Each goes through a 64 x 64 -> 128 bit multiplication whose halves
/// are combined.
///
/// Two different batches collide with a probability of about 2^-64. That matters only if a faulty producer sends both
/// under one sequence: the second then gets the first one's offset instead of being refused as reused, and nothing is
/// appended. The hash does not resist deliberate collisions, but an attacker could fool only their own producer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Digest(pub u64);

impl Digest {
    /// The digest of `payloads`; reads each byte once and allocates nothing.
    pub fn of<P: AsRef<[u8]>>(payloads: impl IntoIterator<Item = P>) -> Digest {
        let step = |(state, count), payload: P| (absorb(state, payload.as_ref()), count + 1);
        let (state, count) = payloads.into_iter().fold((START, 0_u64), step);
        Digest(mix(state ^ count))
    }

    /// The digest of what a client sent. It leaves out the publisher, which a broker may add to one attempt and not to
    /// another, and equals [`Digest::of`] if the entries have no other metadata.
    pub fn of_entries<'a>(entries: impl Iterator<Item = Entry<'a>>) -> Digest {
        let step =
            |(state, count), entry| (absorb_entry(state, Entry { publisher: None, ..entry }), count + 1);
        let (state, count) = entries.fold((START, 0_u64), step);
        Digest(mix(state ^ count))
    }

    /// The digest that a packed batch stores. It is derived from the CRC-32C of the run, which the log has usually computed
    /// already, so it misses one in 2^32 changes. Records that name their publisher get [`Digest::of_entries`] instead,
    /// since a checksum cannot leave that out.
    pub fn of_run(records: &Records, checksum: Option<u32>) -> Digest {
        if records.is_annotated() && records.iter().any(Entry::has_publisher) {
            return Digest::of_entries(records.entries());
        }
        let checksum = checksum.unwrap_or_else(|| extend(0, records.bytes()));
        let shape = u64::from(records.count()) << 1 | u64::from(records.is_annotated());
        Digest(mix(mix(!START ^ shape) ^ ((records.encoded_len() as u64) << 32 | u64::from(checksum))))
    }

    /// The digest of a batch in the log. Only a batch that is neither packed nor sparse has to be hashed.
    pub fn of_stored(batch: &Batch) -> Digest {
        let hash = || Digest::of_entries(batch.record_refs().map(|record| batch.entry(&record)));
        batch.digest().map_or_else(hash, Digest)
    }

    /// Whether `retry` repeats the batch that has this digest.
    pub fn matches(self, retry: &Records) -> bool {
        let is_run = |records: &Records| self == Digest::of_run(records, None);
        // A broker may have added the publisher to the retry alone, which also turns bare values into entries.
        let sent = || retry.entries().map(|entry| Entry { publisher: None, ..entry });
        // Likewise the key, if the first attempt reached a broker that did not store it.
        let is_bare = || sent().all(|entry| Entry { key: None, ..entry }.is_plain());
        let values = || sent().map(|entry| entry.payload());
        is_run(retry)
            || self == Digest::of_entries(retry.entries())
            || is_run(&Records::from_entries(sent()))
            || is_bare() && (self == Digest::of(values()) || is_run(&Records::from_payloads(values())))
    }
}

fn absorb_entry(state: u64, entry: Entry<'_>) -> u64 {
    if entry.is_plain() {
        return absorb(state, entry.payload());
    }
    let time = entry.event_time_ms.map(u64::to_le_bytes);
    let headers = entry.headers.iter().flat_map(|(name, value)| [Some(name), value]);
    let parts = [time.as_ref().map(|time| &time[..]), entry.key, entry.value].into_iter().chain(headers);
    // No length is as large as the words that mark an absent part and the end.
    mix(parts.fold(state, |state, part| part.map_or(mix(!state), |part| absorb(state, part)))
        ^ (u64::MAX - 1))
}

#[inline]
fn absorb(mut state: u64, payload: &[u8]) -> u64 {
    state = mix(state ^ payload.len() as u64);
    let (words, rest) = payload.as_chunks::<8>();
    for word in words {
        state = mix(state ^ u64::from_le_bytes(*word));
    }
    if !rest.is_empty() {
        let mut word = [0; 8];
        word[..rest.len()].copy_from_slice(rest);
        state = mix(state ^ u64::from_le_bytes(word));
    }
    state
}

fn mix(word: u64) -> u64 {
    let product = u128::from(word) * u128::from(FACTOR);
    (product as u64) ^ ((product >> 64) as u64)
}
