//! The flags of `felix pub` that describe its input: where records end and where their keys are.

use bytes::Bytes;
use clap::builder::NonEmptyStringValueParser;
use clap::{Args, ValueEnum};
use felix_sdk_tools::failure::{Failure, Outcome};

use super::framing::Framing;
use super::key::KeySource;
use super::metadata::MetadataArgs;

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum FramingArg {
    /// One record per line of UTF-8 or UTF-16 text, stored as UTF-8 without its line ending
    Text,
    /// Raw bytes up to each LF, unchanged and unchecked
    #[value(alias = "lines")]
    Line,
    /// One record per file
    Whole,
    /// Each record follows its length, a 4-byte big-endian integer
    Length,
    /// One record per CSV row; quoted fields may contain separators and newlines
    Csv,
    /// Like csv, separated by tabs
    Tsv,
    /// One JSON value per line, checked before it is published
    #[value(alias = "ndjson")]
    Jsonl,
}

#[derive(Clone, Debug, Args)]
pub struct LayoutArgs {
    /// How to split the input into records. A column implies csv or tsv, and a field jsonl [default: text]
    #[arg(long, value_enum, alias = "format")]
    framing: Option<FramingArg>,
    /// Key for every record. Keys are stored, and records with the same key stay in order
    #[arg(long, value_parser = NonEmptyStringValueParser::new(), conflicts_with_all = ["key_column", "key_field"])]
    key: Option<String>,
    /// Take each key from this column: a number, counted from 1, or a name in the CSV header
    #[arg(long, value_name = "COLUMN", value_parser = column, conflicts_with = "key_field")]
    key_column: Option<Column>,
    /// Take each key from this JSON field, such as `id` or `user.id`
    #[arg(long, value_name = "FIELD")]
    key_field: Option<String>,
    /// Column separator, one byte. [default: detected from the first row; a tab for tsv and raw records]
    #[arg(long, value_name = "BYTE", value_parser = separator, visible_alias = "separator")]
    key_separator: Option<u8>,
    /// Do not publish the first row of each file. A column name implies this
    #[arg(long)]
    skip_header: bool,
}

#[derive(Clone, Debug)]
pub enum Column {
    /// Counted from 0.
    Index(usize),
    Name(String),
}

/// How to read each input file.
#[derive(Clone, Debug)]
pub struct Layout {
    pub syntax: Syntax,
    /// The key of records that have none of their own.
    pub key: Option<Bytes>,
    pub skip_header: bool,
}

#[derive(Clone, Debug)]
pub enum Syntax {
    Framed { framing: Framing, key: KeySource },
    Csv { separator: Separator, column: Option<Column>, id_column: Option<Column> },
}

#[derive(Clone, Copy, Debug)]
pub enum Separator {
    Given(u8),
    Detected,
    /// A tab if the first row has one, since the other columns are often JSON or prose.
    TabOrDetected,
}

impl LayoutArgs {
    /// # Errors
    /// `Usage` for flags that contradict each other.
    pub fn layout(self, metadata: &MetadataArgs) -> Outcome<Layout> {
        use FramingArg::{Csv, Jsonl, Length, Line, Text, Tsv, Whole};
        let (id_column, has_id_field) = (metadata.id_column.clone(), metadata.id_field.is_some());
        let named =
            [&self.key_column, &id_column].iter().any(|column| matches!(column, Some(Column::Name(_))));
        let format = match self.framing {
            None | Some(Text) if named || id_column.is_some() => Csv,
            Some(format) => format,
            None if self.key_field.is_some() || has_id_field => Jsonl,
            None => Text,
        };
        let framing = match format {
            Whole => Framing::Whole,
            Length => Framing::Length,
            Line => Framing::Line,
            Text | Csv | Tsv | Jsonl => Framing::Text,
        };
        let usage = |message| Err(Failure::usage(message));
        if self.key_field.is_some() && format != Jsonl {
            return usage("--key-field needs --framing jsonl; for a table, use --key-column");
        }
        match format {
            Csv | Tsv if has_id_field => return usage("--id-field needs JSON; for a table, use --id-column"),
            Jsonl if id_column.is_some() => return usage("JSON has no columns; use --id-field"),
            Line | Whole | Length if id_column.is_some() => {
                return usage("--id-column needs --framing csv or tsv");
            }
            _ => {}
        }
        if self.skip_header && !matches!(format, Text | Line | Csv | Tsv) {
            return usage("--skip-header needs --framing text, line, csv or tsv");
        }
        let separator = self.key_separator.unwrap_or(b'\t');
        let table = |column, default| Syntax::Csv {
            separator: self.key_separator.map_or(default, Separator::Given),
            column,
            id_column,
        };
        let syntax = match (format, self.key_column) {
            (Csv, column) => table(column, Separator::Detected),
            (Tsv, column) => table(column, Separator::Given(b'\t')),
            (Text, column @ Some(_)) => table(column, Separator::TabOrDetected),
            (_, None) if self.key_separator.is_some() => return usage("--key-separator needs --key-column"),
            (Jsonl, Some(_)) => return usage("JSON has no columns; use --key-field"),
            (_, Some(Column::Name(_))) => return usage("a column name needs --framing csv or tsv"),
            (Jsonl, None) => Syntax::Framed { framing, key: KeySource::Json { field: self.key_field } },
            (_, Some(Column::Index(index))) => {
                Syntax::Framed { framing, key: KeySource::Raw { index, separator } }
            }
            (_, None) => Syntax::Framed { framing, key: KeySource::None },
        };
        Ok(Layout { syntax, key: self.key.map(Bytes::from), skip_header: self.skip_header || named })
    }
}

pub fn column(text: &str) -> Result<Column, &'static str> {
    match text.trim().parse::<usize>() {
        Ok(number) => number.checked_sub(1).map(Column::Index).ok_or("columns are counted from 1"),
        Err(_) if text.trim().is_empty() => Err("expected a column number or name"),
        Err(_) => Ok(Column::Name(text.trim().to_owned())),
    }
}

fn separator(text: &str) -> Result<u8, &'static str> {
    match text.as_bytes() {
        b"\\t" | b"tab" => Ok(b'\t'),
        [byte] => Ok(*byte),
        _ => Err("expected one byte, such as `,` or `\\t`"),
    }
}
