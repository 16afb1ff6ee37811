//! Extracts the key from a delimited or JSON record.

use std::collections::BTreeMap;

use bytes::Bytes;
use felix_sdk_client::internal::check_id;
use felix_wire::input::excerpt;
use serde_json::value::RawValue;

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum KeySource {
    None,
    /// The field at `index`, counted from 0. Quotes have no special meaning.
    Column {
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
    /// Why the record has no key. An empty column is a valid key.
    pub fn of(&self, record: &Bytes) -> Result<Option<Bytes>, String> {
        match self {
            KeySource::None => Ok(None),
            KeySource::Column { index, separator } => {
                let columns = || record.split(|byte| byte == separator);
                let field = columns()
                    .nth(*index)
                    .ok_or_else(|| too_few_columns(columns().count(), *index, *separator))?;
                Ok(Some(record.slice_ref(field)))
            }
            KeySource::Json { field } => {
                let value = serde_json::from_slice(record).map_err(|error| invalid_json(record, &error))?;
                field.as_deref().map(|path| json_key(value, path, "key")).transpose()
            }
        }
    }

    /// A warning if the record suggests that the columns are not split as the user intends.
    pub fn warning(&self, record: &[u8]) -> Option<&'static str> {
        let KeySource::Column { index, separator } = self else { return None };
        if !record.contains(separator) {
            return Some(NO_SEPARATOR);
        }
        let quoted =
            record.split(|byte| byte == separator).take(index + 1).any(|field| field.starts_with(b"\""));
        quoted.then_some(
            "quotes are read as plain text, which can split one key across shards; use --framing csv",
        )
    }
}

pub const NO_SEPARATOR: &str =
    "the separator does not occur, so the whole record is the key; set --key-separator if it has columns";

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
    // Starting one byte early shows a trailing comma or a stray carriage return.
    let context = String::from_utf8_lossy(record.get(error.column().saturating_sub(2)..).unwrap_or_default());
    format!("invalid JSON near `{}`: {}", excerpt(&context), error.to_string().replace(" at line 1 ", " at "))
}

/// The deduplication id in the field `path` of a JSON record.
///
/// # Errors
/// Why the record has no valid id.
pub fn json_id(record: &[u8], path: &str) -> Result<Bytes, String> {
    let value = serde_json::from_slice(record).map_err(|error| invalid_json(record, &error))?;
    json_key(value, path, "id").and_then(|id| check_id(&id).map(|()| id))
}

/// Numbers keep their digits as written, so `7` and `"7"` are the same key and large ids stay exact.
fn json_key(value: &RawValue, path: &str, role: &str) -> Result<Bytes, String> {
    let members: BTreeMap<String, &RawValue> = serde_json::from_str(value.get()).map_err(|_| {
        let hint =
            if value.get().starts_with('[') { "; `jq -c '.[]'` turns an array into lines" } else { "" };
        format!("expected a JSON object with the field `{path}`, found `{}`{hint}", excerpt(value.get()))
    })?;
    let Some(text) = members.get(path).map(|value| value.get()) else {
        if let Some((outer, inner)) = path.split_once('.')
            && let Some(value) = members.get(outer)
        {
            return json_key(value, inner, role);
        }
        let names: Vec<String> = members.into_keys().collect();
        return Err(format!(
            "no field `{path}` among `{}`; check --{role}-field",
            excerpt(&names.join(", "))
        ));
    };
    if text == "null" || text.starts_with(['{', '[']) {
        return Err(format!(
            "the field `{path}` is `{}`; an id or a key must be a string, number or boolean",
            excerpt(text)
        ));
    }
    Ok(serde_json::from_str::<String>(text).unwrap_or_else(|_| text.to_owned()).into())
}
