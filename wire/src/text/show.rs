//! Makes user-supplied text safe to print on one line of a terminal.

use std::borrow::Cow;

const EXCERPT_CHARS: usize = 80;

/// Replaces control characters, line separators and bidirectional overrides with escapes such as `\n` and `\u{1b}`.
pub fn escape(text: &str) -> Cow<'_, str> {
    let is_control =
        |c: char| c.is_control() || matches!(c, '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}');
    if !text.contains(is_control) {
        return Cow::Borrowed(text);
    }
    let mut escaped = String::with_capacity(text.len());
    for c in text.chars() {
        if is_control(c) {
            escaped.extend(c.escape_default());
        } else {
            escaped.push(c);
        }
    }
    Cow::Owned(escaped)
}

/// The escaped start of `text`, for quoting in a message.
pub fn excerpt(text: &str) -> String {
    truncate(text, EXCERPT_CHARS)
}

pub fn truncate(text: &str, chars: usize) -> String {
    match text.char_indices().nth(chars) {
        Some((end, _)) => format!("{}...", escape(&text[..end])),
        None => escape(text).into_owned(),
    }
}

/// Quotes `text` as one word for a POSIX shell, if it needs quoting.
pub fn shell_quote(text: &str) -> String {
    let is_plain =
        !text.is_empty() && text.chars().all(|c| c.is_ascii_alphanumeric() || "/._-,:".contains(c));
    if is_plain { text.to_owned() } else { format!("'{}'", text.replace('\'', r"'\''")) }
}

/// A size in decimal units, to one decimal place.
pub fn show_bytes(value: u64) -> String {
    scaled(value, &["B", "kB", "MB", "GB", "TB", "PB"])
}

/// Each unit is 1,000 times the previous one.
pub fn scaled(value: u64, units: &[&str]) -> String {
    let (mut value, mut unit) = (value as f64, 0);
    while value >= 999.95 && unit + 1 < units.len() {
        (value, unit) = (value / 1_000.0, unit + 1);
    }
    format!("{value:.*}{}", usize::from(unit > 0), units.get(unit).unwrap_or(&""))
}
