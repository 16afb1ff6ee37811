//! Sizes, durations, numbers, booleans and choices. Case and surrounding whitespace are ignored.

use std::time::Duration;

use felix_wire::text::excerpt;

/// The digits of `u64::MAX`. Longer numbers can overflow inside the parsing libraries.
const DIGITS_MAX: usize = 20;

/// Parses a size in bytes: `4096`, `1.5GiB`, `10 GB`. `KB`, `MB` and `GB` are powers of 1,000; `K`, `Ki`, `KiB` and
/// the like are powers of 1,024.
///
/// # Errors
/// Anything else, including a fraction without a unit.
pub fn size(text: &str) -> Result<u64, String> {
    let invalid = || format!("`{}` is not a size such as 4096, 64MiB or 10GB", excerpt(text));
    let plain = quantity(text).ok_or_else(invalid)?;
    // `1.000` may be a thousand or one.
    if plain.contains('.') && !plain.contains(['k', 'm', 'g', 't', 'p', 'e']) {
        return Err(invalid());
    }
    let units = parse_size::Config::new();
    let units = if plain.ends_with('b') { units.with_decimal() } else { units.with_binary() };
    units.parse_size(plain).map_err(|error| match error {
        parse_size::Error::PosOverflow => format!("`{}` is too large", excerpt(text)),
        _ => invalid(),
    })
}

/// Formats a size in the largest binary unit that represents it exactly, or in decimal units where that is shorter.
pub fn show_size(bytes: u64) -> String {
    const MB: u64 = 1_000_000;
    let units = [
        ("TiB", 1 << 40),
        ("TB", MB * MB),
        ("GiB", 1 << 30),
        ("GB", 1_000 * MB),
        ("MiB", 1 << 20),
        ("MB", MB),
        ("KiB", 1 << 10),
    ];
    in_largest_unit(bytes, &units).unwrap_or_else(|| bytes.to_string())
}

/// The unit of a duration that is written as a bare number.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TimeUnit {
    Microseconds,
    Milliseconds,
    Seconds,
}

impl TimeUnit {
    /// Parses a duration as a whole number of this unit.
    ///
    /// # Errors
    /// As [`duration`], or a duration that would have to be rounded.
    pub fn count(self, text: &str) -> Result<u64, String> {
        if let Ok(count) = number(text) {
            return Ok(count);
        }
        let (suffix, name, unit_nanos) = match self {
            TimeUnit::Microseconds => ("us", "microseconds", 1_000),
            TimeUnit::Milliseconds => ("ms", "milliseconds", 1_000_000),
            TimeUnit::Seconds => ("s", "seconds", 1_000_000_000),
        };
        let nanos = duration_or(text, suffix)?.as_nanos();
        if !nanos.is_multiple_of(unit_nanos) {
            return Err(format!("`{}` is not a whole number of {name}", excerpt(text)));
        }
        u64::try_from(nanos / unit_nanos).map_err(|_| format!("`{}` is too long", excerpt(text)))
    }
}

/// Parses a duration: `250ms`, `1h30m`, `1.5h`, `2 weeks`, `0`.
///
/// # Errors
/// Anything else, including another number without a unit, and `M`, which may mean minutes or months.
pub fn duration(text: &str) -> Result<Duration, String> {
    let (time, bare) = (duration_or(text, "s")?, text.trim());
    match time.is_zero() || text.contains(char::is_alphabetic) {
        true => Ok(time),
        false => Err(format!("add a unit, as in {0}ms, {0}s or {0}d", excerpt(bare))),
    }
}

/// Parses a duration of at least one millisecond.
///
/// # Errors
/// As [`duration`], or a shorter duration.
pub fn positive_duration(text: &str) -> Result<Duration, String> {
    Some(duration(text)?)
        .filter(|time| time.as_millis() > 0)
        .ok_or_else(|| format!("`{}` is too short; the minimum is 1ms", excerpt(text)))
}

/// Parses a duration of one or more whole seconds.
///
/// # Errors
/// As [`duration`], or zero, or a fraction of a second.
pub fn seconds(text: &str) -> Result<Duration, String> {
    Some(duration(text)?)
        .filter(|time| time.subsec_nanos() == 0 && !time.is_zero())
        .ok_or_else(|| format!("`{}` is not a whole number of seconds above 0", excerpt(text)))
}

/// Formats seconds in the largest unit that represents them exactly.
pub fn show_seconds(seconds: u64) -> String {
    in_largest_unit(seconds, &[("d", 86_400), ("h", 3_600), ("m", 60)])
        .unwrap_or_else(|| format!("{seconds}s"))
}

/// Parses a whole number. Underscores may group the digits.
///
/// # Errors
/// Anything else.
pub fn number(text: &str) -> Result<u64, String> {
    text.trim().replace('_', "").parse().map_err(|_| format!("`{}` is not a whole number", excerpt(text)))
}

/// Parses `true`, `yes`, `on` or `1`, and their opposites.
///
/// # Errors
/// Anything else.
pub fn boolean(text: &str) -> Result<bool, String> {
    match text.trim().to_ascii_lowercase().as_str() {
        "true" | "yes" | "y" | "on" | "1" => Ok(true),
        "false" | "no" | "n" | "off" | "0" => Ok(false),
        _ => Err(format!("`{}` is neither true nor false", excerpt(text))),
    }
}

/// Finds `text` among `choices`. `on_commit`, `on-commit` and `OnCommit` are the same word.
///
/// # Errors
/// A message that lists the choices.
pub fn choice<'a>(text: &str, choices: &[&'a str]) -> Result<&'a str, String> {
    let fold = |word: &str| word.trim().replace(['-', '_', ' '], "").to_ascii_lowercase();
    let wanted = fold(text);
    let found = choices.iter().copied().find(|choice| fold(choice) == wanted);
    found.ok_or_else(|| format!("`{}` is not one of {}", excerpt(text), choices.join(", ")))
}

/// Whether `text` is a word for "no limit". Kafka and NATS use `-1`.
pub fn is_unlimited(text: &str) -> bool {
    ["none", "unlimited", "forever", "off", "-1"].iter().any(|word| text.trim().eq_ignore_ascii_case(word))
}

fn duration_or(text: &str, default_unit: &str) -> Result<Duration, String> {
    let invalid = || format!("`{}` is not a duration such as 250ms, 90s, 1h30m or 7d", excerpt(text));
    if text.split(|c: char| !c.is_alphabetic()).any(|unit| unit == "M") {
        return Err(format!("`{}` is ambiguous; write `m` for minutes, or `months`", excerpt(text)));
    }
    let mut plain = quantity(text).ok_or_else(invalid)?;
    if !plain.contains(char::is_alphabetic) {
        plain.push_str(default_unit);
    }
    let time = humantime::parse_duration(&plain).map_err(|_| invalid())?;
    // The protocol carries durations as 64-bit milliseconds.
    u64::try_from(time.as_millis()).map(|_| time).map_err(|_| format!("`{}` is too long", excerpt(text)))
}

/// Rewrites a number with units into the form that the parsing libraries accept.
fn quantity(text: &str) -> Option<String> {
    let mut plain = text.replace(|c: char| c.is_whitespace() || c == '_', "").to_ascii_lowercase();
    if plain.starts_with('+') {
        plain.remove(0);
    }
    if plain.starts_with('.') {
        plain.insert(0, '0');
    }
    let digits = plain.trim_start_matches('0').bytes().filter(u8::is_ascii_digit).count();
    (digits <= DIGITS_MAX && text.contains(|c: char| c.is_ascii_digit())).then_some(plain)
}

fn in_largest_unit(value: u64, units: &[(&str, u64)]) -> Option<String> {
    let (name, unit) = units.iter().find(|(_, unit)| value > 0 && value.is_multiple_of(*unit))?;
    Some(format!("{}{name}", value / unit))
}
