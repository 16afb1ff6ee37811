//! The record headers that brokers act on. Scope: values.
//! Owns: their names, values and limits. They are ordinary headers in frames and logs, so every reader can decode them and
//! Kafka clients can set them.
//! Invariants: if a header repeats, the last one counts; no input panics.
#![deny(clippy::unwrap_used, clippy::expect_used, clippy::indexing_slicing)]

use super::Entry;

/// The caller's deduplication id.
pub const ID_HEADER: &str = "felix-id";
/// The earliest time at which groups deliver the record, in decimal milliseconds since 1970.
pub const DELIVER_AT_HEADER: &str = "felix-deliver-at";
/// How long after its append groups deliver the record, in decimal milliseconds. The client's clock plays no part.
pub const DELAY_HEADER: &str = "felix-delay";
/// The longest deduplication id, in bytes.
pub const ID_LEN_MAX: usize = 128;

/// The error message for an id that [`is_valid_id`] rejects.
pub const INVALID_ID: &str = "a deduplication id must have 1 to 128 bytes";
/// The start of the name of every header that brokers act on.
pub const HEADER_PREFIX: &[u8] = b"felix-";

/// Whether a deduplication id has an allowed length.
#[must_use]
pub fn is_valid_id(id: &[u8]) -> bool {
    (1..=ID_LEN_MAX).contains(&id.len())
}

/// A delay header whose value is not a decimal number.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct InvalidDelay;

impl<'a> Entry<'a> {
    /// The deduplication id. A null value reads as empty.
    #[must_use]
    #[inline]
    pub fn id(&self) -> Option<&'a [u8]> {
        self.last_header(ID_HEADER)
    }

    /// Whether it has an id or a delay.
    #[must_use]
    pub fn has_directives(&self) -> bool {
        self.id().is_some() || self.due_ms(0) != Ok(None)
    }

    /// When a record that was appended at `appended_ms` is due, if it has a delay. With both headers, the later time counts.
    ///
    /// # Errors
    /// A delay header is malformed.
    #[inline]
    pub fn due_ms(&self, appended_ms: u64) -> Result<Option<u64>, InvalidDelay> {
        if self.headers.is_empty() {
            return Ok(None);
        }
        let number = |name| {
            let parse = |value| str::from_utf8(value).ok()?.parse::<u64>().ok();
            self.last_header(name).map(|value| parse(value).ok_or(InvalidDelay)).transpose()
        };
        // Append times are rounded down, which must not shorten the delay.
        let after =
            number(DELAY_HEADER)?.map(|delay| appended_ms.saturating_add(delay).saturating_add(delay.min(1)));
        Ok(number(DELIVER_AT_HEADER)?.max(after))
    }

    #[inline]
    fn last_header(&self, wanted: &str) -> Option<&'a [u8]> {
        let found = self.headers.iter().filter(|(name, _)| *name == wanted.as_bytes()).last();
        found.map(|(_, value)| value.unwrap_or_default())
    }
}
