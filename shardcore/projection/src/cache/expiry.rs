//! Expiry times of cached values. Scope: values. An expiry is an absolute steady time
//! (`felix_runtime::clock::Timeline`), so it survives restarts and clock steps.
//! Not here: what happens to an expired value (`super`).

/// When a value expires, in milliseconds since 1970; 0 means never.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, PartialOrd, Ord)]
pub struct Expiry(u64);

/// A TTL that cannot be converted to an expiry.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum TtlError {
    /// The current time plus the TTL overflows 64 bits of milliseconds.
    #[error("a TTL of {ttl_ms} ms is too long")]
    TooLong { ttl_ms: u64 },
}

impl Expiry {
    /// Never expires.
    pub const NEVER: Expiry = Expiry(0);

    /// The expiry with these milliseconds since 1970; 0 is never.
    pub fn from_millis(millis: u64) -> Expiry {
        Expiry(millis)
    }

    /// Milliseconds since 1970; 0 is never.
    pub(crate) fn millis(self) -> u64 {
        self.0
    }

    /// The expiry of a value written at `now_ms` with a TTL of `ttl_ms`. `None` never expires, and 0 expires at once.
    ///
    /// # Errors
    /// `TooLong`.
    pub fn after(now_ms: u64, ttl_ms: Option<u64>) -> Result<Expiry, TtlError> {
        let Some(ttl_ms) = ttl_ms else { return Ok(Expiry::NEVER) };
        let end = now_ms.checked_add(ttl_ms).ok_or(TtlError::TooLong { ttl_ms })?;
        // 0 would mean never.
        Ok(Expiry(end.max(1)))
    }

    /// Whether the expiry has passed at `now_ms`.
    pub fn is_past(self, now_ms: u64) -> bool {
        self.0 != 0 && self.0 <= now_ms.max(1)
    }
}

/// The latest time that a cache has seen, so that jitter cannot revive an expired value.
#[derive(Debug, Clone, Copy, Default)]
pub struct Clock(u64);

impl Clock {
    /// Advances to `now_ms` and returns the time, which is never earlier than the previous result.
    pub fn at(&mut self, now_ms: u64) -> u64 {
        self.0 = self.0.max(now_ms);
        self.0
    }

    /// The latest time returned.
    pub fn last(self) -> u64 {
        self.0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_zero_ttl_expires_at_once_and_no_ttl_never_does() {
        for now in [0, 1, 1_700_000_000_000, u64::MAX] {
            assert!(Expiry::after(now, Some(0)).unwrap().is_past(now), "{now}");
            assert!(!Expiry::after(now, None).unwrap().is_past(u64::MAX));
        }
        let expiry = Expiry::after(1_000, Some(5)).unwrap();
        assert!(!expiry.is_past(1_004) && expiry.is_past(1_005) && expiry.is_past(u64::MAX));
    }

    #[test]
    fn invalid_ttls_are_refused_with_their_reason() {
        assert_eq!(
            Expiry::after(1, Some(u64::MAX)),
            Err(TtlError::TooLong { ttl_ms: u64::MAX }),
            "it does not wrap around to one that is over"
        );
        assert_eq!(Expiry::after(0, Some(u64::MAX)), Ok(Expiry(u64::MAX)));
    }

    #[test]
    fn a_clock_that_is_set_back_brings_nothing_back() {
        let mut clock = Clock::default();
        let expiry = Expiry::after(100, Some(50)).unwrap();
        assert!(expiry.is_past(clock.at(150)));
        assert!(expiry.is_past(clock.at(120)));
    }
}
