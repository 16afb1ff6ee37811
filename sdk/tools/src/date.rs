//! Formats dates and times for display. Scope: pure functions.

use std::time::{SystemTime, UNIX_EPOCH};

use time::OffsetDateTime;

const DAY: u64 = 86_400;

/// Seconds since 1970, now.
pub fn now_s() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs()
}

/// Formats a Unix time and its distance from `now_s`: `2026-12-23 12:50:04 UTC, in 14m`. For a time after the year
/// 9999, the date is left out.
pub fn show(at_s: u64, now_s: u64) -> String {
    let far = match at_s > now_s {
        true => format!("in {}", about(at_s - now_s)),
        false => format!("{} ago", about(now_s - at_s)),
    };
    utc(at_s).map(|at| format!("{at}, {far}")).unwrap_or(far)
}

/// Formats a Unix time up to the year 9999.
pub fn utc(at_s: u64) -> Option<String> {
    let at = OffsetDateTime::from_unix_timestamp(at_s.try_into().ok()?).ok()?;
    let (hour, minute, second) = at.to_hms();
    Some(format!("{} {hour:02}:{minute:02}:{second:02} UTC", at.date()))
}

/// Formats a duration in the largest unit that fits at least once.
fn about(seconds: u64) -> String {
    let unit = [(DAY, "d"), (3_600, "h"), (60, "m")].into_iter().find(|(each, _)| seconds >= *each);
    let (each, unit) = unit.unwrap_or((1, "s"));
    format!("{}{unit}", seconds / each)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn dates_are_those_of_the_calendar() {
        // The expected values are from `date -u -d @N`.
        assert_eq!(show(0, 0), "1970-01-01 00:00:00 UTC, 0s ago");
        assert_eq!(show(951_782_399, 951_782_400), "2000-02-28 23:59:59 UTC, 1s ago");
        assert_eq!(show(951_868_800, 951_782_400), "2000-03-01 00:00:00 UTC, in 1d");
        assert_eq!(show(1_798_030_204, 1_798_033_804), "2026-12-23 12:50:04 UTC, 1h ago");
        assert_eq!(show(4_107_542_399, 4_107_542_000), "2100-02-28 23:59:59 UTC, in 6m");
        assert_eq!(show(4_107_542_400, 4_107_542_400), "2100-03-01 00:00:00 UTC, 0s ago");
        assert_eq!(show(u64::MAX, 0), "in 213503982334601d");
    }
}
