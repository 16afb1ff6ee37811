//! Parses shape and campaign files, accepting the same units, spellings and host names as the command line.

use felix_process::input;
use felix_process::input::settings::from_toml;
use felix_wire::text::{self, excerpt};
use serde::de::DeserializeOwned;
use toml::Value;

/// Enough for serde's list of expected fields.
const MESSAGE_WORDS_MAX: usize = 60;

pub(crate) fn parse<T: DeserializeOwned>(text: &str) -> Result<T, String> {
    let mut document = Value::Table(from_toml(text)?);
    normalize("", &mut document)?;
    document.try_into().map_err(|error: toml::de::Error| {
        error
            .to_string()
            .split_whitespace()
            .take(MESSAGE_WORDS_MAX)
            .map(excerpt)
            .collect::<Vec<_>>()
            .join(" ")
    })
}

fn normalize(key: &str, value: &mut Value) -> Result<(), String> {
    match value {
        // The broker parses its own settings.
        Value::Table(table) if key != "broker" => {
            table.iter_mut().try_for_each(|(key, value)| normalize(key, value))?
        }
        Value::Array(items) => items.iter_mut().try_for_each(|item| normalize(key, item))?,
        Value::String(text) => *value = canonical(key, text).map_err(|why| format!("{key}: {why}"))?,
        _ => {}
    }
    Ok(())
}

fn canonical(key: &str, text: &str) -> Result<Value, String> {
    Ok(match key {
        "record_bytes" | "mtu" => {
            i64::try_from(input::size(text)?).map_err(|error| error.to_string())?.into()
        }
        "warmup_s" | "duration_s" | "lead_s" => crate::values::duration(text.trim())?.into(),
        "agents" => text::socket_addr(text)?.to_string().into(),
        "with_sink" | "with_nats" | "ordered" | "unbatched" | "ids" => input::boolean(text)?.into(),
        "acks" | "client" | "storage" | "keys" | "landing" | "route" | "kind" | "system" => {
            text.trim().to_lowercase().replace('-', "_").into()
        }
        _ => text.into(),
    })
}
