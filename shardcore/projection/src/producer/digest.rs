//! Distinguishes a retry from a different batch with the same sequence number. Scope: values.
//! Invariants: the same payloads have the same digest in every build and on every machine. Snapshots and compacted
//! batches store digests without their [`DigestKind`], so a retry is compared with every kind.
//! Not here: integrity of stored bytes, which is the log's checksum.

use felix_logstore::record::{Batch, BatchKind, unseeded_checksum};
use felix_wire::client::{Entry, Records};

/// 2^64 divided by the golden ratio: odd, with evenly spread bits.
const FACTOR: u64 = 0x9e37_79b9_7f4a_7c15;
/// The first digits of pi. Any nonzero value would do; it makes empty payloads count.
const START: u64 = 0x243f_6a88_85a3_08d3;

/// What the digests of new batches are computed from.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum DigestKind {
    /// Every payload byte. All releases know this kind.
    #[default]
    Payloads,
    /// Each record's length and the CRC-32C that the log has already computed. Like the log's own check, it misses one in
    /// 2^32 changes to a record. It needs the fleet feature `checksum_digests`. Commits, and records that name their
    /// publisher, keep the other kind.
    Checksums,
}

/// A 64-bit hash of the lengths and bytes of a batch's payloads, in order.
///
/// The input words of [`DigestKind::Payloads`] are each payload's length and bytes (little-endian groups of 8, the last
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

    /// The digest of a batch in the log.
    pub fn of_stored(batch: &Batch, kind: DigestKind) -> Digest {
        let head = batch.head();
        let checksums = match batch.trace() {
            Some(trace) => return Digest(trace.digest),
            None if kind == DigestKind::Payloads || head.kind != BatchKind::Data => None,
            None => of_checksums(batch.unseeded_checksums(), head.annotated),
        };
        checksums
            .unwrap_or_else(|| Digest::of_entries(batch.record_refs().map(|record| batch.entry(&record))))
    }

    /// What [`Digest::of_stored`] returns once these records are stored.
    pub fn of_records(records: &Records, kind: DigestKind) -> Digest {
        let checksums = records.iter().map(|payload| (payload, unseeded_checksum(payload)));
        let digest = (kind == DigestKind::Checksums).then(|| of_checksums(checksums, records.is_annotated()));
        digest.flatten().unwrap_or_else(|| Digest::of_entries(records.entries()))
    }

    /// Whether `retry` repeats the batch that has this digest.
    pub fn matches(self, retry: &Records) -> bool {
        let has_checksums_of = |records: &Records| self == Digest::of_records(records, DigestKind::Checksums);
        // A broker may have added the publisher to the retry alone, which also turns bare values into entries.
        let sent = || retry.entries().map(|entry| Entry { publisher: None, ..entry });
        has_checksums_of(retry)
            || self == Digest::of_records(retry, DigestKind::Payloads)
            || has_checksums_of(&Records::from_entries(sent()))
            || sent().all(|entry| entry.is_plain())
                && has_checksums_of(&Records::from_payloads(sent().map(|entry| entry.payload())))
    }
}

/// `None` if a record names its publisher, which a checksum cannot leave out.
fn of_checksums<'a>(records: impl Iterator<Item = (&'a [u8], u32)>, annotated: bool) -> Option<Digest> {
    let mut state = mix(!START ^ u64::from(annotated));
    for (payload, checksum) in records {
        if annotated && Entry::has_publisher(payload) {
            return None;
        }
        state = mix(state ^ ((payload.len() as u64) << 32 | u64::from(checksum)));
    }
    Some(Digest(state))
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
