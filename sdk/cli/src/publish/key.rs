//! Extracts the key from a raw or JSON record. Tables are parsed in `table`.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::fmt;

use bytes::Bytes;
use felix_sdk_client::internal::check_id;
use felix_wire::text::excerpt;
use serde::de::{IgnoredAny, MapAccess, Visitor};
use serde::{Deserialize, Deserializer};
use serde_json::value::RawValue;

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum KeySource {
    None,
    /// The exact bytes between two separators of a raw record, counted from 0.
    Raw {
        index: usize,
        separator: u8,
    },
    /// The record must be JSON. `field` is a member name or a dotted path.
    Json {
        field: Option<String>,
    },
}

impl KeySource {
    /// # Errors
    /// Why the record has no key.
    pub fn of(&self, record: &Bytes) -> Result<Option<Bytes>, String> {
        match self {
            KeySource::None => Ok(None),
            KeySource::Raw { index, separator } => {
                let columns = || record.split(|byte| byte == separator);
                let field = columns()
                    .nth(*index)
                    .ok_or_else(|| too_few_columns(columns().count(), *index, *separator))?;
                non_empty(record.slice_ref(field))
            }
            KeySource::Json { field: None } => parse(record).map(|_| None),
            KeySource::Json { field: Some(path) } => json_key(record, path, "key").and_then(non_empty),
        }
    }
}

/// A missing cell would otherwise make unrelated records share one key, of which a compacted stream keeps only the last.
pub fn non_empty(key: Bytes) -> Result<Option<Bytes>, String> {
    if key.is_empty() {
        Err("the key is empty; fill it in, or remove the line".to_owned())
    } else {
        Ok(Some(key))
    }
}

/// Whether a line opens a JSON object or array that it does not close.
pub fn opens_json(line: &[u8]) -> bool {
    matches!(line.trim_ascii_start(), [b'{' | b'[', ..])
        && serde_json::from_slice::<IgnoredAny>(line).is_err_and(|error| error.is_eof())
}

pub fn too_few_columns(columns: usize, index: usize, separator: u8) -> String {
    format!(
        "found {columns} column(s) separated by `{}`, but the key is column {}; check --key-column and --key-separator",
        separator.escape_ascii(),
        index + 1
    )
}

fn invalid_json(record: &[u8], error: &serde_json::Error) -> String {
    if error.is_eof() {
        let filter = if record.starts_with(b"[") { "'.[]'" } else { "." };
        return format!(
            "invalid JSON: the value does not end on this line; `jq -c {filter}` writes one value per line"
        );
    }
    // Starting one byte early shows a trailing comma.
    let context = String::from_utf8_lossy(record.get(error.column().saturating_sub(2)..).unwrap_or_default());
    let hint = if record.starts_with(b"{") { "" } else { "; for a table, use --key-column or --id-column" };
    format!(
        "invalid JSON near `{}`: {}{hint}",
        excerpt(&context),
        error.to_string().replace(" at line 1 ", " at ")
    )
}

/// The deduplication id in the field `path` of a JSON record.
///
/// # Errors
/// Why the record has no valid id.
pub fn json_id(record: &[u8], path: &str) -> Result<Bytes, String> {
    json_key(record, path, "id").and_then(|id| check_id(&id).map(|()| id))
}

/// Numbers keep their digits as written, so `7` and `"7"` are the same key and large ids stay exact.
fn json_key(json: &[u8], path: &str, role: &str) -> Result<Bytes, String> {
    let (outer, inner) = path.split_once('.').unwrap_or((path, ""));
    let text = match Members([path, outer]).find(json).unwrap_or_default() {
        [Some(value), _] => value.get(),
        [None, Some(value)] => return json_key(value.get().as_bytes(), inner, role),
        [None, None] => return Err(why_missing(parse(json)?.get(), path, role)),
    };
    if text == "null" || text.starts_with(['{', '[']) {
        return Err(format!(
            "the field `{path}` is `{}`; an id or a key must be a string, number or boolean",
            excerpt(text)
        ));
    }
    Ok(serde_json::from_str::<String>(text).unwrap_or_else(|_| text.to_owned()).into())
}

fn parse(json: &[u8]) -> Result<&RawValue, String> {
    serde_json::from_slice(json).map_err(|error| invalid_json(json, &error))
}

fn why_missing(json: &str, path: &str, role: &str) -> String {
    let Ok(members) = serde_json::from_str::<BTreeMap<String, IgnoredAny>>(json) else {
        let hint = if json.starts_with('[') { "; `jq -c '.[]'` turns an array into lines" } else { "" };
        return format!("expected a JSON object with the field `{path}`, found `{}`{hint}", excerpt(json));
    };
    let names: Vec<String> = members.into_keys().collect();
    format!("no field `{path}` among `{}`; check --{role}-field", excerpt(&names.join(", ")))
}

/// The names of the members to find in one pass over an object.
struct Members<'n>([&'n str; 2]);

#[derive(Deserialize)]
struct Name<'a>(#[serde(borrow)] Cow<'a, str>);

impl Members<'_> {
    /// The last value of each name, or `None` if `json` is not a valid object.
    fn find(self, json: &[u8]) -> Option<[Option<&RawValue>; 2]> {
        let mut parser = serde_json::Deserializer::from_str(str::from_utf8(json).ok()?);
        parser.deserialize_map(self).ok().filter(|_| parser.end().is_ok())
    }
}

impl<'de> Visitor<'de> for Members<'_> {
    type Value = [Option<&'de RawValue>; 2];

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an object")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut object: A) -> Result<Self::Value, A::Error> {
        let mut values = [None; 2];
        while let Some(Name(name)) = object.next_key()? {
            match self.0.iter().position(|wanted| *wanted == name) {
                Some(index) => values[index] = Some(object.next_value()?),
                None => _ = object.next_value::<IgnoredAny>()?,
            }
        }
        Ok(values)
    }
}
