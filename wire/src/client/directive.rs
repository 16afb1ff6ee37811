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
/// Marks a bridge's copy of a record.
pub const ORIGIN_HEADER: &[u8] = b"felix-origin";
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

/// Checks a delay for the mistake of passing a point in time.
///
/// # Errors
/// What is wrong with it.
pub fn check_delay(ms: u64) -> Result<(), &'static str> {
    match ms {
        1_000_000_000_000.. => {
            Err("the delay is over 30 years; a delay is milliseconds from now, not a time since 1970")
        }
        _ => Ok(()),
    }
}

/// Checks the unit of a delivery time. Small numbers pass, because applications use them for "now".
///
/// # Errors
/// What is wrong with it.
pub fn check_delivery_time(ms: u64) -> Result<(), &'static str> {
    match ms {
        1_000_000_000..100_000_000_000 => {
            Err("the delivery time is before 1974; give milliseconds since 1970, not seconds")
        }
        100_000_000_000_000.. => Err(
            "the delivery time is after the year 5000; give milliseconds since 1970, not microseconds or nanoseconds",
        ),
        _ => Ok(()),
    }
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
        // Append times are rounded down, which must not shorten the delay.
        let after = self
            .number(DELAY_HEADER)?
            .map(|delay| appended_ms.saturating_add(delay).saturating_add(delay.min(1)));
        Ok(self.number(DELIVER_AT_HEADER)?.max(after))
    }

    /// Checks that its delay and delivery time are plausible. A bridge's copy always passes: its original is already
    /// stored, and refusing it would stop the bridge.
    ///
    /// # Errors
    /// As [`check_delay`] and [`check_delivery_time`].
    pub fn check_times(&self) -> Result<(), &'static str> {
        let ms = |name| self.number(name).ok().flatten().unwrap_or(0);
        let checked = check_delay(ms(DELAY_HEADER)).and(check_delivery_time(ms(DELIVER_AT_HEADER)));
        checked.or_else(|why| {
            self.headers.iter().any(|(name, _)| name == ORIGIN_HEADER).then_some(()).ok_or(why)
        })
    }

    #[inline]
    fn number(&self, name: &str) -> Result<Option<u64>, InvalidDelay> {
        let parse = |value| str::from_utf8(value).ok()?.parse::<u64>().ok();
        self.last_header(name).map(|value| parse(value).ok_or(InvalidDelay)).transpose()
    }

    #[inline]
    fn last_header(&self, wanted: &str) -> Option<&'a [u8]> {
        let found = self.headers.iter().filter(|(name, _)| *name == wanted.as_bytes()).last();
        found.map(|(_, value)| value.unwrap_or_default())
    }
}
