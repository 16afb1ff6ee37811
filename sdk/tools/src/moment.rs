//! Parses points in time on the command line. Scope: pure functions.
//! Invariants: a time without a zone is UTC; a bare number is never a time, so it can mean an offset.

use std::time::{Duration, SystemTime};

use felix_process::input;
use felix_wire::id::Offset;
use felix_wire::text::excerpt;
use time::{Date, Month, Time, UtcOffset};

use crate::date;

/// How far the clock that a time was read from may be ahead of ours.
const SKEW_MAX: Duration = Duration::from_secs(60);
const EXAMPLES: &str =
    "such as 10m (ago), 2026-03-01, \"2026-03-01 14:30\" (UTC) or 2026-03-01T14:30:00+01:00";

/// An offset or a time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Point {
    Offset(Offset),
    Time(SystemTime),
}

/// Parses a whole number as an offset, and anything else as a time.
///
/// # Errors
/// As [`past`].
pub fn point(text: &str) -> Result<Point, String> {
    match text.trim().parse() {
        Ok(offset) => Ok(Point::Offset(Offset(offset))),
        Err(_) => past(text).map(Point::Time),
    }
}

/// Parses a date, a date and time, `now`, or a duration before now.
///
/// # Errors
/// Anything else, and times in the future.
pub fn past(text: &str) -> Result<SystemTime, String> {
    past_at(text, SystemTime::now())
}

/// Like [`past`], but also accepts the future.
///
/// # Errors
/// Anything that is not a time, and times before 1970.
pub fn since_1970(text: &str) -> Result<SystemTime, String> {
    let at = any_at(text, SystemTime::now())?;
    if at < SystemTime::UNIX_EPOCH { Err("that is before 1970".to_owned()) } else { Ok(at) }
}

/// Shows how a time was understood.
pub fn show(at: SystemTime) -> String {
    date::show(at.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default().as_secs(), date::now_s())
}

fn past_at(text: &str, now: SystemTime) -> Result<SystemTime, String> {
    match any_at(text, now)? {
        at if at > now + SKEW_MAX => {
            Err(format!("that is in the future ({}); a time without a zone is UTC", show(at)))
        }
        at => Ok(at),
    }
}

fn any_at(text: &str, now: SystemTime) -> Result<SystemTime, String> {
    let plain = text.trim().to_ascii_lowercase();
    let at = if plain == "now" {
        Some(now)
    } else if plain.get(4..5) == Some("-") {
        timestamp(&text.trim().to_ascii_uppercase())
    } else {
        let ago = text.trim().trim_start_matches('-').trim_end_matches("ago");
        let ago = input::duration(ago).ok().filter(|_| ago.contains(char::is_alphabetic));
        ago.map(|ago| now.checked_sub(ago).unwrap_or(SystemTime::UNIX_EPOCH))
    };
    at.ok_or_else(|| format!("`{}` is not a time {EXAMPLES}", excerpt(text)))
}

/// RFC 3339 in upper case, where the zone, the seconds or the whole time may be missing.
fn timestamp(text: &str) -> Option<SystemTime> {
    let (day, rest) = text.split_once(['T', ' ']).unwrap_or((text, "0:0"));
    let (clock, zone) = rest.split_at(rest.find(['Z', 'U', '+', '-']).unwrap_or(rest.len()));
    let [year, month, day] = day.split('-').collect::<Vec<_>>()[..] else { return None };
    let month = Month::try_from(month.parse::<u8>().ok()?).ok()?;
    let day = Date::from_calendar_date(year.parse().ok()?, month, day.parse().ok()?).ok()?;
    Some(day.with_time(time_of_day(clock.trim())?).assume_offset(zone_offset(zone)?).into())
}

fn time_of_day(text: &str) -> Option<Time> {
    let (hour, minute, second) = match text.split(':').collect::<Vec<_>>()[..] {
        [hour, minute] => (hour, minute, "0"),
        [hour, minute, second] => (hour, minute, second),
        _ => return None,
    };
    let (second, fraction) = second.split_once(['.', ',']).unwrap_or((second, ""));
    let nanos = format!("{fraction:0<9.9}").parse().ok()?;
    Time::from_hms_nano(hour.parse().ok()?, minute.parse().ok()?, second.parse().ok()?, nanos).ok()
}

fn zone_offset(text: &str) -> Option<UtcOffset> {
    if ["", "Z", "UTC"].contains(&text) {
        return Some(UtcOffset::UTC);
    }
    let (hours, minutes) = text.split_once(':').or_else(|| text.split_at_checked(3))?;
    let minutes = if minutes.is_empty() { 0 } else { i8::try_from(minutes.parse::<u8>().ok()?).ok()? };
    UtcOffset::from_hms(hours.parse().ok()?, if text.starts_with('-') { -minutes } else { minutes }, 0).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_are_read_as_people_type_them() {
        // 2026-12-23 12:50:04 UTC
        let now = SystemTime::UNIX_EPOCH + Duration::from_secs(1_798_030_204);
        let ago_ms = |text| past_at(text, now).map(|at| now.duration_since(at).unwrap().as_millis());
        for (text, ms) in [
            ("now", 0),
            ("10m", 600_000),
            ("1h30m ago", 5_400_000),
            ("2026-12-23", 46_204_000),
            ("2026-12-23 12:50", 4_000),
            ("2026-12-23 12:50:03 UTC", 1_000),
            ("2026-12-23t12:50:03.25z", 750),
            ("2026-12-23T18:20:00+05:30", 4_000),
            ("2026-12-23 12:20:00 -0030", 4_000),
        ] {
            assert_eq!(ago_ms(text), Ok(ms), "{text}");
        }
        for text in ["", "10", "soon", "12:30", "2026-02-30", "2026-12-23 25:00", "2026-12-23 12:00 CET"] {
            assert!(ago_ms(text).unwrap_err().contains("is not a time"), "{text}");
        }
        assert!(ago_ms("2026-12-24").unwrap_err().contains("future"));
    }
}
