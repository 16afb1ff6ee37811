//! The portable encoding of rows, shared by the journal and by backups.
//! A file is a sequence of JSON lines. The first holds every row; each later line holds the writes of one commit.
//! Invariants: the checksum covers a line's content rather than its text, so reformatting a backup does not break it.
//!
//! A line has the fields `format` (1 or 2), `full`, `commit`, `rows` and `sha256`. A row has a base64 `key`, a `version`, and a
//! base64 `value` or null for a deletion.

use aws_lc_rs::digest::{Context, SHA256};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde::Deserialize;

use super::memory::{Image, MemoryStore};
use super::{Batch, FORMAT, Key, Row, StoreError};

#[derive(Deserialize)]
struct Line {
    format: u32,
    /// Whether `rows` is the whole store.
    full: bool,
    commit: u64,
    rows: Vec<Write>,
    sha256: String,
}

/// Key and value are base64. A missing value is a deletion.
#[derive(Deserialize)]
struct Write {
    key: String,
    version: u64,
    value: Option<String>,
}

/// Encodes a whole store whose newest commit is `commit`.
pub(crate) fn encode<'a>(commit: u64, rows: impl Iterator<Item = (&'a Key, &'a Row)>) -> Vec<u8> {
    encode_line(true, commit, rows.map(|(key, row)| (key, row.version, Some(&*row.value))))
}

pub(super) fn encode_commit(commit: u64, batch: &Batch) -> Vec<u8> {
    let writes = batch.writes.iter().map(|(key, value)| (key, commit, value.as_deref()));
    encode_line(false, commit, writes)
}

/// Writes the JSON of a [`Line`] row by row, so that a large catalog is not held twice. Base64 needs no escaping.
fn encode_line<'a>(
    full: bool,
    commit: u64,
    rows: impl Iterator<Item = (&'a Key, u64, Option<&'a [u8]>)>,
) -> Vec<u8> {
    let mut sum = begin_checksum(FORMAT, full, commit);
    let mut text = format!(r#"{{"format":{FORMAT},"full":{full},"commit":{commit},"rows":["#);
    for (at, (key, version, value)) in rows.enumerate() {
        let row =
            Write { key: STANDARD.encode(key), version, value: value.map(|value| STANDARD.encode(value)) };
        row.add_to(&mut sum);
        let value = row.value.map_or("null".to_owned(), |value| format!("\"{value}\""));
        text += if at == 0 { "" } else { "," };
        text += &format!(r#"{{"key":"{}","version":{version},"value":{value}}}"#, row.key);
    }
    text += &format!("],\"sha256\":\"{}\"}}\n", hex::encode(sum.finish()));
    text.into_bytes()
}

fn begin_checksum(format: u32, full: bool, commit: u64) -> Context {
    let mut sum = Context::new(&SHA256);
    sum.update(format!("{format} {full} {commit}\n").as_bytes());
    sum
}

/// Applies a line of [`encode_commit`] if it is the next commit, and returns whether it was.
pub(super) fn apply_commit(rows: &MemoryStore, line: &str) -> Result<bool, StoreError> {
    let line: Line = serde_json::from_str(line).map_err(|error| StoreError::Damaged(error.to_string()))?;
    if line.format > FORMAT {
        return Err(StoreError::NewerFormat { found: line.format, known: FORMAT });
    }
    let mut image = rows.image_mut();
    if line.commit == image.version + 1 { line.apply(&mut image).map(|()| true) } else { Ok(false) }
}

/// Decodes a file. A bad last line is a commit torn by a crash and is ignored; any other bad line is damage.
pub(super) fn decode(bytes: &[u8]) -> Result<Image, StoreError> {
    let mut lines = serde_json::Deserializer::from_slice(bytes).into_iter::<Line>();
    let mut image: Option<Image> = None;
    loop {
        let rest = bytes[lines.byte_offset()..].trim_ascii();
        match lines.next() {
            Some(Ok(line)) if line.format > FORMAT && line.is_intact() => {
                return Err(StoreError::NewerFormat { found: line.format, known: FORMAT });
            }
            Some(Ok(line)) if line.is_intact() => {
                if !image.as_ref().map_or(line.full, |image| line.commit == image.version + 1) {
                    return Err(StoreError::Damaged(format!("commits before {} are missing", line.commit)));
                }
                line.apply(image.get_or_insert_default())?;
            }
            _ => {
                return image.filter(|_| !rest.contains(&b'\n')).ok_or_else(|| {
                    StoreError::Damaged(
                        "the file is truncated, corrupt or not a copy of a catalog".to_owned(),
                    )
                });
            }
        }
    }
}

impl Write {
    fn add_to(&self, sum: &mut Context) {
        let Write { key, version, value } = self;
        sum.update(format!("{key} {version} {}\n", value.as_deref().unwrap_or("-")).as_bytes());
    }
}

impl Line {
    fn is_intact(&self) -> bool {
        let mut sum = begin_checksum(self.format, self.full, self.commit);
        self.rows.iter().for_each(|row| row.add_to(&mut sum));
        self.sha256 == hex::encode(sum.finish())
    }

    fn apply(self, image: &mut Image) -> Result<(), StoreError> {
        let bytes = |text: String| STANDARD.decode(text).map_err(|e| StoreError::Damaged(e.to_string()));
        for Write { key, version, value } in self.rows {
            match value {
                Some(value) => image.rows.insert(bytes(key)?, Row { version, value: bytes(value)?.into() }),
                None => image.rows.remove(&bytes(key)?),
            };
        }
        image.version = self.commit;
        Ok(())
    }
}
