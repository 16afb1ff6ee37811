//! Converts a setting from a flag, the environment or a TOML file to the canonical form that serde expects.
//! All three sources accept the same spellings.

use std::path::Path;

use serde::de::DeserializeOwned;
use serde_json::Value;

use super::{TimeUnit, boolean, choice, number, size};
use felix_wire::text::truncate;
use felix_wire::text::{excerpt, socket_addr};

/// Long enough for serde's list of expected fields.
const TOML_MESSAGE_CHARS: usize = 400;
/// Crates whose bare name is a log filter rule that enables all their events.
const LOG_TARGETS: &[&str] = &[
    "felix", "axum", "glommio", "hyper", "mio", "notify", "quinn", "reqwest", "rustls", "sled", "tokio",
    "tower",
];

/// The syntax of a setting.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// Kept unchanged, even if it looks like a number.
    Text,
    /// A boolean.
    Switch,
    /// A whole number. If the key ends in `_us`, `_ms` or `_seconds`, a duration with units is accepted too.
    Number,
    /// A size in bytes.
    Size,
    /// `host:port`, resolved once.
    Address,
    /// One of these words.
    Choice(&'static [&'static str]),
    /// Comma-separated text or a TOML array.
    List,
    /// A path, where a leading `~` is the home directory.
    Path,
    /// A list of paths.
    Paths,
    /// A log level or a `tracing` filter.
    LogLevel,
}

impl Kind {
    /// The placeholder for the value of `key` in `--help`.
    pub fn value_name(self, key: &str) -> &'static str {
        match self {
            Kind::Text | Kind::Choice(_) => "VALUE",
            Kind::Switch => "BOOL",
            Kind::Number if time_unit(key).is_some() => "TIME",
            Kind::Number => "NUMBER",
            Kind::Size => "SIZE",
            Kind::Address => "HOST:PORT",
            Kind::List => "LIST",
            Kind::Path => "PATH",
            Kind::Paths => "PATHS",
            Kind::LogLevel => "LEVEL",
        }
    }
}

/// Parses settings and collects warnings about them.
#[derive(Debug)]
pub struct Parser<'a> {
    /// The value of `HOME`.
    pub home: Option<&'a str>,
    pub warnings: Vec<String>,
}

impl Parser<'_> {
    /// Parses the value of `key`. Flags and environment variables are passed as strings.
    ///
    /// # Errors
    /// Why the value is invalid. The caller adds where it came from.
    pub fn parse(&mut self, key: &str, kind: Kind, value: &toml::Value) -> Result<Value, String> {
        let text = match (kind, value) {
            (Kind::List | Kind::Paths, toml::Value::Array(items)) => join(items)?,
            (Kind::Text | Kind::Path | Kind::Paths, _) if !value.is_str() => {
                return Err(format!("expected a quoted string, found a TOML {}", value.type_str()));
            }
            _ => scalar(value)?,
        };
        Ok(match kind {
            Kind::Text | Kind::List => text.into(),
            Kind::Switch => boolean(&text)?.into(),
            Kind::Number => time_unit(key).map_or_else(|| number(&text), |unit| unit.count(&text))?.into(),
            Kind::Size => size(&text)?.into(),
            Kind::Address => socket_addr(&text)?.to_string().into(),
            Kind::Choice(choices) => choice(&text, choices)?.into(),
            Kind::Path => self.path(key, &text)?.into(),
            Kind::Paths => {
                let paths: Result<Vec<_>, _> =
                    text.split(',').map(|path| self.path(key, path.trim())).collect();
                paths?.join(",").into()
            }
            Kind::LogLevel => text.split(',').map(log_rule).collect::<Result<Vec<_>, _>>()?.join(",").into(),
        })
    }

    fn path(&mut self, key: &str, path: &str) -> Result<String, String> {
        let Some(rest) = path.strip_prefix('~').filter(|rest| rest.is_empty() || rest.starts_with('/'))
        else {
            return Ok(path.to_owned());
        };
        // Earlier releases took `~` literally and may have stored data there.
        if Path::new(path).exists() {
            self.warnings.push(format!(
                "{key}: using the existing ./{path}, not the home directory; write `./{path}` to silence this warning"
            ));
            return Ok(path.to_owned());
        }
        match self.home {
            Some(home) if !home.is_empty() => Ok(format!("{home}{rest}")),
            _ => {
                Err(format!("cannot expand `{}` because HOME is not set; give the full path", excerpt(path)))
            }
        }
    }
}

/// Parses a TOML document.
///
/// # Errors
/// One short line with the position and the cause. The source line is left out: it may be huge or secret.
pub fn from_toml<T: DeserializeOwned>(text: &str) -> Result<T, String> {
    toml::from_str(text).map_err(|error| {
        let mut message = truncate(error.message().trim(), TOML_MESSAGE_CHARS);
        let Some(before) = error.span().and_then(|span| text.get(..span.start)) else { return message };
        let line = before.split('\n').count();
        if text.lines().nth(line - 1).is_some_and(|line| line.contains(['\u{a0}', '“', '”'])) {
            message.push_str("; the line contains a non-breaking space or curly quotes");
        }
        match before.rsplit('\n').next().and_then(|start| start.split_once('=')) {
            Some((key, _)) => format!("line {line}, `{}`: {message}", excerpt(key.trim())),
            None => format!("line {line}: {message}"),
        }
    })
}

/// The known name closest to a misspelled one, if any is close.
pub fn nearest<'a>(name: &str, known: impl IntoIterator<Item = &'a str>) -> Option<&'a str> {
    let fold = |text: &str| text.to_ascii_lowercase().replace('-', "_");
    let name = fold(&excerpt(name));
    let scored = known.into_iter().map(|candidate| (strsim::levenshtein(&name, &fold(candidate)), candidate));
    let (edits, closest) = scored.min_by_key(|(edits, _)| *edits)?;
    (edits <= name.len().max(4).div_ceil(3) || fold(closest).starts_with(&name)).then_some(closest)
}

/// Whether `name` is within two edits of a known name.
pub fn is_typo<'a>(name: &str, known: impl IntoIterator<Item = &'a str>) -> bool {
    known.into_iter().any(|candidate| strsim::levenshtein(name, candidate) <= 2)
}

/// A warning if a CPU list is a bare number, which is easily mistaken for a count.
pub fn cores_warning(list: &str) -> Option<String> {
    // 0 cannot be a count, and 1 gives one core either way.
    let cpu = number(list).ok().filter(|cpu| *cpu > 1)?;
    let last = cpu - 1;
    Some(format!(
        "cores = {cpu} selects CPU {cpu} alone; write \"0-{last}\" for {cpu} cores, or [{cpu}] for that CPU"
    ))
}

fn time_unit(key: &str) -> Option<TimeUnit> {
    match key.rsplit('_').next()? {
        "us" => Some(TimeUnit::Microseconds),
        "ms" => Some(TimeUnit::Milliseconds),
        "seconds" => Some(TimeUnit::Seconds),
        _ => None,
    }
}

fn scalar(value: &toml::Value) -> Result<String, String> {
    match value {
        toml::Value::String(text) => Ok(text.clone()),
        toml::Value::Array(_) | toml::Value::Table(_) => {
            Err(format!("expected a single value, found a TOML {}", value.type_str()))
        }
        other => Ok(other.to_string()),
    }
}

fn join(items: &[toml::Value]) -> Result<String, String> {
    let items = items.iter().map(scalar).collect::<Result<Vec<_>, _>>()?;
    match items.iter().find(|item| item.contains(',')) {
        Some(item) => Err(format!("the list item `{}` must not contain a comma", excerpt(item))),
        None => Ok(items.join(",")),
    }
}

/// Checks one rule of a log filter. `tracing` takes any unknown word for a target, so a typo would silence the log.
fn log_rule(rule: &str) -> Result<String, String> {
    let rule = rule.trim();
    if rule.is_empty() || rule.ends_with('=') || rule.contains(['[', ']']) {
        return Ok(rule.to_owned());
    }
    match rule.split_once('=') {
        Some((target, level)) => Ok(format!("{}={}", target.trim(), log_level(level)?)),
        None if rule.contains("::") || LOG_TARGETS.iter().any(|name| rule.starts_with(name)) => {
            Ok(rule.to_owned())
        }
        None => log_level(rule).map(str::to_owned),
    }
}

fn log_level(text: &str) -> Result<&'static str, String> {
    const LEVELS: [&str; 6] = ["off", "error", "warn", "info", "debug", "trace"];
    let text = text.trim();
    match text.parse::<usize>().ok().and_then(|number| LEVELS.get(number)) {
        Some(level) => Ok(level),
        None if text.eq_ignore_ascii_case("warning") => Ok("warn"),
        None => choice(text, &LEVELS).map_err(|error| format!("{error}, or a rule such as `felix=debug`")),
    }
}
