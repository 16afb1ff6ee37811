//! CSV and TSV input. Each row is published as written, without its line ending; fields are parsed to find the key and the id.
//! A row that could yield the wrong key or id, or hide later rows, is an error.

use std::io::{self, Read};

use bytes::{Bytes, BytesMut};
use csv::{ByteRecord, ReaderBuilder};
use felix_sdk_client::internal::check_id;
use felix_wire::limits::RECORD_LEN_MAX;
use felix_wire::text::excerpt;

use super::key::{non_empty, too_few_columns};
use super::layout::{Column, Separator};
use super::source::{InputError, READ_BYTES, Source, check_text};

const SEPARATORS: &[u8] = b",;\t|";
const TITLE_HINT: &str = "remove any title rows, for example with `tail -n +2`";
const RAW_HINT: &str =
    "if the input is not a table, --framing line splits at every separator and checks nothing else";

/// Emits every row of `source`.
///
/// # Errors
/// The first row that is malformed or lacks its key or id.
pub fn read(
    source: &mut Source<'_>,
    separator: Separator,
    column: Option<&Column>,
    id_column: Option<&Column>,
) -> Result<(), InputError> {
    let head = source.peek_line()?;
    let mut lines = head.split(|byte| b"\r\n".contains(byte));
    let first = lines.find(|line| !line.trim_ascii().is_empty()).unwrap_or_default();
    let separator = match (separator, declared_separator(first)) {
        (Separator::Given(separator), _) | (_, Some(separator)) => separator,
        (Separator::TabOrDetected, None) if occurs(b'\t', first) => b'\t',
        _ => detect_separator(first, [column, id_column]).map_err(|why| InputError::Line(1, why))?,
    };
    let mut reader = builder(separator).from_reader(Recorder { source, unparsed: BytesMut::new() });
    let mut table = Table { separator, column, id_column, width: 0, key_index: None, id_index: None };
    let (mut fields, mut line) = (ByteRecord::new(), 1);
    loop {
        let start = reader.position().byte();
        if !reader.read_byte_record(&mut fields).map_err(|error| InputError::Line(line, error.to_string()))? {
            return Ok(());
        }
        let (length, line_before) = (reader.position().byte() - start, line);
        line = reader.position().line();
        let Recorder { source, unparsed } = reader.get_mut();
        let consumed = unparsed.split_to(length as usize).freeze();
        let skipped =
            consumed.iter().take_while(|byte| b"\r\n".contains(byte)).filter(|byte| **byte == b'\n');
        let row = Row {
            line: line_before + skipped.count() as u64,
            text: consumed.slice_ref(without_line_ends(&consumed)),
            fields: &fields,
        };
        table.accept(&row, source).map_err(|why| InputError::Line(row.line, why))?;
    }
}

struct Row<'a> {
    line: u64,
    text: Bytes,
    fields: &'a ByteRecord,
}

struct Table<'a> {
    separator: u8,
    column: Option<&'a Column>,
    id_column: Option<&'a Column>,
    /// Fields in the first row; 0 until it is read.
    width: usize,
    key_index: Option<usize>,
    id_index: Option<usize>,
}

impl Table<'_> {
    fn accept(&mut self, row: &Row<'_>, source: &mut Source<'_>) -> Result<(), String> {
        let is_blank = |field: &[u8]| field.trim_ascii().is_empty();
        check_text(&row.text)?;
        check_quotes(row)?;
        // Spreadsheets export an empty row as a run of separators.
        if row.fields.iter().all(is_blank) || (self.width == 0 && declared_separator(&row.text).is_some()) {
            return Ok(());
        }
        if self.width == 0 {
            self.width = row.fields.len();
            self.key_index = self.column.map(|column| find_column(row.fields, column, "key")).transpose()?;
            self.id_index = self.id_column.map(|column| find_column(row.fields, column, "id")).transpose()?;
            if source.layout.skip_header {
                return Ok(());
            }
        }
        let key = self.key_index.map_or(Ok(None), |index| self.key_of(row, index))?;
        let id = self.id_index.map(|index| id_of(row, index)).transpose()?;
        let columns = row.fields.len();
        let is_ragged = columns < self.width || !row.fields.iter().skip(self.width).all(is_blank);
        if is_ragged && self.key_index.or(self.id_index).is_some() {
            return Err(format!(
                "found {columns} columns, but the first row has {}; quote fields that contain `{}`, and remove any title \
                 or footer rows; {RAW_HINT}",
                self.width,
                self.separator.escape_ascii()
            ));
        }
        source.emit(row.text.clone(), key, id);
        Ok(())
    }

    fn key_of(&self, row: &Row<'_>, index: usize) -> Result<Option<Bytes>, String> {
        let columns = row.fields.len();
        let key = row.fields.get(index).ok_or_else(|| too_few_columns(columns, index, self.separator))?;
        let has_spaces = self.width == 1 && occurs(b' ', row.text.trim_ascii());
        if columns == 1 && (has_spaces || SEPARATORS.iter().any(|separator| occurs(*separator, &row.text))) {
            return Err(format!(
                "the separator `{}` does not occur, so the whole row would be the key; check --key-separator, and \
                 {TITLE_HINT}; {RAW_HINT}",
                self.separator.escape_ascii()
            ));
        }
        non_empty(Bytes::copy_from_slice(key.trim_ascii()))
    }
}

/// The `csv` crate counts the blank lines before a row, and its terminator, as part of the row.
fn without_line_ends(mut bytes: &[u8]) -> &[u8] {
    while let [b'\r' | b'\n', rest @ ..] | [rest @ .., b'\r' | b'\n'] = bytes {
        bytes = rest;
    }
    bytes
}

fn id_of(row: &Row<'_>, index: usize) -> Result<Bytes, String> {
    let missing = || {
        format!("found {} column(s), but the id is column {}; check --id-column", row.fields.len(), index + 1)
    };
    let id = row.fields.get(index).ok_or_else(missing)?.trim_ascii();
    check_id(id).map(|()| Bytes::copy_from_slice(id))
}

/// Keeps the original bytes of the current row, and bounds its length.
struct Recorder<'a, 'b> {
    source: &'a mut Source<'b>,
    unparsed: BytesMut,
}

impl Read for Recorder<'_, '_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if self.unparsed.len() > RECORD_LEN_MAX {
            return Err(io::Error::other(format!(
                "the row is longer than {RECORD_LEN_MAX} bytes; check for an unclosed quote"
            )));
        }
        let count = self.source.read(buffer)?;
        self.unparsed.extend_from_slice(&buffer[..count]);
        Ok(count)
    }
}

fn builder(separator: u8) -> ReaderBuilder {
    let mut builder = ReaderBuilder::new();
    builder.delimiter(separator).has_headers(false).flexible(true).buffer_capacity(READ_BYTES);
    builder
}

/// Excel's `sep=;` line.
fn declared_separator(line: &[u8]) -> Option<u8> {
    match line.strip_prefix(b"sep=")? {
        [separator] => Some(*separator),
        _ => None,
    }
}

/// Whether a separator occurs outside quotes.
fn occurs(separator: u8, line: &[u8]) -> bool {
    line.split(|byte| *byte == b'"').step_by(2).any(|text| text.contains(&separator))
}

/// Picks the separator that occurs outside quotes. If several do, the columns' names may decide.
fn detect_separator(line: &[u8], columns: [Option<&Column>; 2]) -> Result<u8, String> {
    let found: Vec<u8> = SEPARATORS.iter().copied().filter(|separator| occurs(*separator, line)).collect();
    let has_column = |separator: &u8| {
        let header = builder(*separator).from_reader(line).into_byte_records().flatten().next();
        header.is_none_or(|header| {
            columns.iter().flatten().all(|column| find_column(&header, column, "").is_ok())
        })
    };
    let fitting: Vec<u8> = found.iter().copied().filter(has_column).collect();
    match fitting[..] {
        [] => Ok(found.first().copied().unwrap_or(b',')),
        [separator] => Ok(separator),
        [one, other, ..] => Err(format!(
            "the separator could be `{}` or `{}`; choose with --key-separator",
            one.escape_ascii(),
            other.escape_ascii()
        )),
    }
}

/// An exact name wins; otherwise case, spaces, dashes and underscores are ignored.
fn find_column(header: &ByteRecord, column: &Column, role: &str) -> Result<usize, String> {
    let wanted = match column {
        Column::Index(index) => return Ok(*index),
        Column::Name(name) => name,
    };
    let names = || header.iter().map(String::from_utf8_lossy);
    let matching = |fold: fn(&str) -> String| -> Vec<usize> {
        let wanted = fold(wanted);
        names().enumerate().filter(|(_, name)| fold(name) == wanted).map(|(index, _)| index).take(2).collect()
    };
    let mut found = matching(|name| name.trim().to_owned());
    if found.is_empty() {
        found =
            matching(|name| name.to_lowercase().replace(|c: char| c.is_whitespace() || "-_".contains(c), ""));
    }
    match found[..] {
        [index] => Ok(index),
        [] => {
            let names = excerpt(&names().take(20).collect::<Vec<_>>().join("`, `"));
            Err(format!(
                "the header has no column `{wanted}`, only `{names}`; check --{role}-column, and {TITLE_HINT}"
            ))
        }
        [one, other, ..] => Err(format!(
            "columns {} and {} are both named `{wanted}`; pass a number to --{role}-column, with --framing csv --skip-header",
            one + 1,
            other + 1
        )),
    }
}

/// The `csv` crate accepts any input, so an unclosed quote would silently merge the following rows into one field.
fn check_quotes(row: &Row<'_>) -> Result<(), String> {
    let mut rest = &row.text[..];
    for (number, field) in (1_u64..).zip(row.fields) {
        let mut length = field.len();
        if rest.starts_with(b"\"") {
            let doubled =
                field.iter().flat_map(|byte| std::iter::repeat_n(byte, 1 + usize::from(*byte == b'"')));
            let expected = b"\"".iter().chain(doubled).chain(b"\"");
            length = expected.clone().count();
            if !expected.eq(rest.iter().take(length)) {
                return Err(format!(
                    "column {number} has an unclosed quote, or text after its closing quote; write a literal quote as \"\"; {RAW_HINT}"
                ));
            }
        } else if field.trim_ascii_start().starts_with(b"\"") {
            return Err(format!(
                "column {number} has a space before its opening quote; remove the space; {RAW_HINT}"
            ));
        }
        rest = rest.get(length + 1..).unwrap_or_default();
    }
    Ok(())
}
