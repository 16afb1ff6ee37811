//! A fast path that decodes key requests by matching them against earlier heads. Scope: one per stream and cache.
//! Owns: copies of a few heads.
//! Invariants: the result equals that of [`KeyRequest::read`], because every byte that guided the parse of the learned
//! head is the same in the new head (`tests/binary_messages.rs` compares the two on damaged heads).
//! Not here: authorization.
#![deny(clippy::unwrap_used, clippy::expect_used, clippy::indexing_slicing)]

use super::key_request::{Met, Reader, read_with};
use super::{HEAD_PREFIX_LEN, apparent_size_max, fb};
use crate::client::key_request::{KeyRequest, KeyWhat};
use crate::id::RequestId;

/// The number of heads remembered. Heads differ by key length, and between puts and gets.
const HEADS: usize = 4;
/// Only one in this many unmatched requests is learned, so that a client whose requests all differ costs little.
const LEARNED_OF: u32 = 16;
/// The longest head that is remembered, in bytes.
const HEAD_BYTES_MAX: usize = 512;
/// Heads are compared in words of this many bytes.
const WORD: usize = size_of::<u64>();

/// The heads of recent gets and puts, kept as templates for decoding later requests.
#[derive(Debug, Default)]
pub struct KeyHeads {
    heads: [Option<Box<KeyHead>>; HEADS],
    unlike: u32,
}

/// A head, and the positions of its numbers and its key.
#[derive(Debug)]
struct KeyHead {
    words: Vec<Word>,
    names: [Box<str>; 3],
    request_id: usize,
    /// `None` for a get, and `Some(None)` for a put without a TTL.
    ttl_ms: Option<Option<usize>>,
    key: usize,
    /// The longest key allowed, in bytes (`Reader::left`).
    key_bytes_max: usize,
}

/// A word of the head, and a mask of the bits that must match because they encode the layout or the kind of request.
#[derive(Debug, Clone, Copy)]
struct Word {
    value: u64,
    fixed: u64,
}

impl KeyHeads {
    /// Decodes the payload of a frame with the flags `BINARY_MESSAGE`, if it is a get or put that matches a learned
    /// head. The names come from the learned head. `None` does not mean that the request is invalid.
    #[must_use]
    #[inline]
    pub fn read<'a>(&'a self, payload: &'a [u8]) -> Option<KeyRequest<'a>> {
        let (head_len, rest) = payload.split_first_chunk::<HEAD_PREFIX_LEN>()?;
        let (head, tail) = rest.split_at_checked(u32::from_be_bytes(*head_len) as usize)?;
        self.heads.iter().flatten().find(|known| known.is_like(head))?.read(head, tail)
    }

    /// Learns the head of a valid get or put that [`KeyHeads::read`] did not match. Only a sample of them is learned.
    pub fn learn(&mut self, payload: &[u8]) {
        let number = self.unlike;
        self.unlike = number.wrapping_add(1);
        if !number.is_multiple_of(LEARNED_OF) {
            return;
        }
        if let Some(slot) = self.heads.get_mut((number / LEARNED_OF) as usize % HEADS)
            && let Some(head) = KeyHead::of(payload)
        {
            *slot = Some(Box::new(head));
        }
    }
}

impl KeyHead {
    fn of(payload: &[u8]) -> Option<KeyHead> {
        let (head_len, rest) = payload.split_first_chunk::<HEAD_PREFIX_LEN>()?;
        let head = rest.get(..u32::from_be_bytes(*head_len) as usize)?;
        if head.len() > HEAD_BYTES_MAX || !head.len().is_multiple_of(WORD) {
            return None;
        }
        let mut reader = Reader { head, left: apparent_size_max(head), met: Counts(vec![0; head.len()]) };
        let request = read_with(&mut reader, rest.get(head.len()..)?)?.ok()?;
        let Reader { left, met: mut counts, .. } = reader;
        let key_bytes_max = left.checked_add(request.key.len())?;
        // Walk the head again to locate the values.
        let mut reader = Reader { head, left: usize::MAX, met: () };
        let root = reader.table_at(0)?;
        let request_id = reader.field(&root, fb::Head::VT_REQUEST_ID)??;
        let body = reader.field(&root, fb::Head::VT_BODY)??;
        let body = reader.table_at(body)?;
        let ttl_ms = match request.what {
            KeyWhat::Get => None,
            KeyWhat::Put { .. } => Some(reader.field(&body, fb::CachePut::VT_TTL_MS)?),
            _ => return None,
        };
        let key = reader.field(&body, fb::CacheGet::VT_KEY)??;
        let key = reader.table_at(key)?;
        let key = reader.field(&key, fb::Key::VT_KEY)??;
        let key = reader.offset(key)?;
        counts.leave_out(request_id, size_of::<u64>())?;
        if let Some(at) = ttl_ms.flatten() {
            counts.leave_out(at, size_of::<u64>())?;
        }
        // The key's length, bytes and trailing NUL.
        counts.leave_out(key, size_of::<u32>() + request.key.len() + 1)?;
        let names = [request.tenant, request.namespace, request.cache].map(Box::from);
        Some(KeyHead { words: counts.words(head), names, request_id, ttl_ms, key, key_bytes_max })
    }

    #[inline]
    fn is_like(&self, head: &[u8]) -> bool {
        let (words, rest) = head.as_chunks::<WORD>();
        let differs =
            |(word, known): (&[u8; WORD], &Word)| (u64::from_ne_bytes(*word) ^ known.value) & known.fixed;
        rest.is_empty()
            && words.len() == self.words.len()
            && words.iter().zip(&self.words).map(differs).fold(0, |all, one| all | one) == 0
    }

    #[inline]
    fn read<'a>(&'a self, head: &'a [u8], tail: &'a [u8]) -> Option<KeyRequest<'a>> {
        let number = |at: usize| Some(u64::from_le_bytes(*head.get(at..)?.first_chunk()?));
        let what = match self.ttl_ms {
            None if !tail.is_empty() => return None,
            None => KeyWhat::Get,
            Some(None) => KeyWhat::Put { ttl_ms: None },
            Some(Some(at)) => KeyWhat::Put { ttl_ms: Some(number(at)?) },
        };
        let (len, key) = head.get(self.key..)?.split_first_chunk()?;
        let (key, behind) = key.split_at_checked(u32::from_le_bytes(*len) as usize)?;
        if behind.first() != Some(&0) || key.len() > self.key_bytes_max {
            return None;
        }
        let [tenant, namespace, cache] = &self.names;
        Some(KeyRequest {
            tenant,
            namespace,
            cache,
            key: std::str::from_utf8(key).ok()?,
            request_id: Some(RequestId(number(self.request_id)?)),
            value: tail,
            what,
        })
    }
}

/// How often each byte of a head was visited.
struct Counts(Vec<u8>);

impl Met for Counts {
    fn met(&mut self, at: usize, len: usize) {
        let bytes = self.0.iter_mut().skip(at).take(len);
        bytes.for_each(|count| *count = count.saturating_add(1));
    }
}

impl Counts {
    /// Excludes a value from the comparison. Bytes visited only for that value may differ; bytes also visited for
    /// something else must still match.
    fn leave_out(&mut self, at: usize, len: usize) -> Option<()> {
        let bytes = self.0.get_mut(at..at.checked_add(len)?)?;
        bytes.iter_mut().for_each(|count| *count = count.saturating_sub(1));
        Some(())
    }

    fn words(&self, head: &[u8]) -> Vec<Word> {
        let (values, counts) = (head.as_chunks::<WORD>().0, self.0.as_chunks::<WORD>().0);
        let word = |(value, counts): (&[u8; WORD], &[u8; WORD])| Word {
            value: u64::from_ne_bytes(*value),
            fixed: u64::from_ne_bytes(counts.map(|count| if count > 0 { u8::MAX } else { 0 })),
        };
        values.iter().zip(counts).map(word).collect()
    }
}
