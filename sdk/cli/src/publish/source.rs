//! Reads files or standard input on a dedicated thread and turns them into keyed records.
//!
//! Complete records are handed to the publisher before each read, so a slow pipe delays nothing, and before an error,
//! so everything above a bad line is published.

use std::fs::File;
use std::io::{self, BufRead, BufReader, Read};
use std::path::{Path, PathBuf};
use std::time::Duration;

use bytes::Bytes;
use felix_sdk_client::limits::{BATCH_BYTES_MAX, BATCH_RECORDS_MAX};
use felix_sdk_tools::failure::{Failure, Outcome};
use felix_sdk_tools::output::remark;
use felix_wire::client::RECORD_PREFIX_LEN;
use indicatif::ProgressBar;
use tokio::sync::mpsc;

use super::framing::{Framer, Framing, FramingError, has_cr_lines};
use super::key::KeySource;
use super::layout::{Layout, Syntax};
use super::table;

pub const READ_BYTES: usize = 128 << 10;
/// Chunks of records read ahead of the publisher.
const CHUNKS_AHEAD: usize = 2;
const RETRY: Duration = Duration::from_millis(2);
pub const BOM: &[u8] = b"\xef\xbb\xbf";
const UTF_16: &str = "the input is UTF-16; save it as UTF-8 or pipe it through `iconv -f UTF-16 -t UTF-8`";
const LONE_CR: &str =
    "a carriage return alone does not end a line; if it should, pipe the input through `tr '\\r' '\\n'`";

pub struct Record {
    pub payload: Bytes,
    pub key: Option<Bytes>,
    /// From `--id-column`.
    pub id: Option<Bytes>,
}

/// Records in input order. An error is the last item.
pub type Records = mpsc::Receiver<Outcome<Vec<Record>>>;

#[derive(Debug, thiserror::Error)]
pub enum InputError {
    #[error(transparent)]
    Io(#[from] io::Error),
    #[error(transparent)]
    Framing(#[from] FramingError),
    #[error("line {0}: {1}. Nothing from this line on was published")]
    Line(u64, String),
    #[error("record {0}: {1}. Nothing from this record on was published")]
    Record(u64, String),
}

/// Starts reading. No files, or `-`, means standard input.
pub fn read(files: Vec<PathBuf>, layout: Layout, progress: ProgressBar) -> Records {
    let (records, out) = mpsc::channel(CHUNKS_AHEAD);
    // A runtime thread would block the exit while it waits for a terminal.
    std::thread::spawn(move || {
        let files = if files.is_empty() { vec![PathBuf::from("-")] } else { files };
        // Running the command again after a typo would otherwise publish the earlier files twice.
        let missing = files.iter().filter(|path| !path.exists()).try_for_each(|path| open(path).map(drop));
        let read = |path: &PathBuf| {
            let (name, reader) = open(path)?;
            Source {
                name,
                reader,
                layout: &layout,
                records: &records,
                progress: &progress,
                pending: Vec::new(),
                warned: Vec::new(),
            }
            .run()
        };
        if let Err(failure) = missing.and_then(|()| files.iter().try_for_each(read)) {
            // A publisher that has already stopped reports its own error.
            let _ = records.blocking_send(Err(failure));
        }
    });
    out
}

/// How many of the first records have no key and fit one frame. At least 1.
pub fn joinable(records: &[Record]) -> usize {
    let mut bytes = 0;
    let joins = |record: &&Record| {
        bytes += RECORD_PREFIX_LEN + record.payload.len();
        bytes <= BATCH_BYTES_MAX && record.key.is_none()
    };
    records.iter().take(BATCH_RECORDS_MAX).take_while(joins).count().max(1)
}

/// The combined size of the files, if they are all regular files.
pub fn total_bytes(files: &[PathBuf]) -> Option<u64> {
    if files.is_empty() {
        return None;
    }
    files
        .iter()
        .map(|path| std::fs::metadata(path).ok().filter(std::fs::Metadata::is_file).map(|file| file.len()))
        .sum()
}

fn open(path: &Path) -> Outcome<(String, Box<dyn Read>)> {
    if path.as_os_str() == "-" {
        return Ok(("standard input".to_owned(), Box::new(io::stdin())));
    }
    let file = File::open(path).map_err(|error| {
        let hint = match error.kind() {
            io::ErrorKind::NotFound => {
                "; records come from files or standard input, as in `echo hello | felix pub STREAM`"
            }
            _ => "",
        };
        Failure::usage(format!("{}: {error}{hint}", path.display()))
    })?;
    Ok((path.display().to_string(), Box::new(file)))
}

/// One input file, and the records parsed from it since the last read.
pub struct Source<'a> {
    name: String,
    reader: Box<dyn Read>,
    pub layout: &'a Layout,
    records: &'a mpsc::Sender<Outcome<Vec<Record>>>,
    progress: &'a ProgressBar,
    pending: Vec<Record>,
    warned: Vec<&'static str>,
}

impl Source<'_> {
    pub fn emit(&mut self, payload: Bytes, key: Option<Bytes>, id: Option<Bytes>) {
        self.pending.push(Record { payload, key: key.or_else(|| self.layout.key.clone()), id });
    }

    /// Prints each distinct warning once per file.
    pub fn warn(&mut self, line: u64, warning: &'static str) {
        if !self.warned.contains(&warning) {
            self.warned.push(warning);
            self.progress.suspend(|| remark(&format!("warning: {}: line {line}: {warning}", self.name)));
        }
    }

    /// Returns the input up to the end of its first non-blank line, without consuming it.
    ///
    /// # Errors
    /// A read fails, or the file's signature shows that it is not UTF-8 text.
    pub fn peek_text(&mut self) -> io::Result<Vec<u8>> {
        let mut rest = BufReader::new(std::mem::replace(&mut self.reader, Box::new(io::empty())));
        let mut limited = (&mut rest).take(READ_BYTES as u64);
        let (mut head, mut start) = (Vec::new(), 0);
        while without_bom(&head[start..]).trim_ascii().is_empty() {
            start = head.len();
            if limited.read_until(b'\n', &mut head)? == 0 {
                break;
            }
        }
        self.reader = Box::new(io::Cursor::new(head.clone()).chain(rest));
        Err(io::Error::other(match head[..] {
            [0xff, 0xfe, ..] | [0xfe, 0xff, ..] => UTF_16,
            [b'P', b'K', 3, 4, ..] => "the input is a spreadsheet or zip archive; export it as CSV",
            [0x1f, 0x8b, 8, ..] => "the input is gzip-compressed; pipe it through `zcat`",
            _ => return Ok(head),
        }))
    }

    fn run(mut self) -> Outcome {
        let parsed = match &self.layout.syntax {
            Syntax::Framed { framing, key } => self.read_framed(*framing, key),
            Syntax::Csv { separator, column, id_column } => {
                table::read(&mut self, *separator, column.as_ref(), id_column.as_ref())
            }
        };
        let flushed = self.flush().map_err(InputError::from);
        parsed.and(flushed).map_err(|error| Failure::usage(format!("{}: {error}", self.name)))
    }

    fn read_framed(&mut self, framing: Framing, key: &KeySource) -> Result<(), InputError> {
        // Without a key to find, lines are opaque bytes and blank ones are records too.
        let is_text = framing == Framing::Line && *key != KeySource::None;
        if is_text {
            self.peek_text()?;
        }
        let (mut number, mut skip_header) = (0, self.layout.skip_header);
        let mut accept = |source: &mut Self, record: Bytes| {
            number += 1;
            if number == 1 && framing == Framing::Line && !is_text {
                source.check_first_line(&record)?;
            }
            if (is_text && without_bom(&record).trim_ascii().is_empty()) || std::mem::take(&mut skip_header) {
                return Ok(());
            }
            if is_text {
                return source.emit_line(record, number, key);
            }
            let key = key.of(&record).map_err(|why| InputError::Record(number, why))?;
            source.emit(record, key, None);
            Ok(())
        };
        let mut framer = Framer::new(framing);
        while framer.read_from(self, READ_BYTES)? > 0 {
            while let Some(record) = framer.next_record()? {
                accept(self, record)?;
            }
        }
        framer.finish()?.map_or(Ok(()), |record| accept(self, record))
    }

    /// Lines may be binary, so this objects only to what is evidently text in another form.
    fn check_first_line(&mut self, line: &[u8]) -> io::Result<()> {
        if has_cr_lines(line) {
            self.warn(1, LONE_CR);
        }
        if is_utf16_text(line) { Err(io::Error::other(UTF_16)) } else { Ok(()) }
    }

    fn emit_line(&mut self, line: Bytes, number: u64, keys: &KeySource) -> Result<(), InputError> {
        let text = line.slice_ref(without_line_ends(without_bom(&line)));
        let key = keys.of(&text).map_err(|why| InputError::Line(number, why))?;
        if let Some(warning) = keys.warning(&text) {
            self.warn(number, warning);
        }
        if memchr::memchr(b'\r', &text).is_some() {
            self.warn(number, LONE_CR);
        }
        // Plain lines are published byte for byte. JSON parsers would reject a byte order mark.
        self.emit(if matches!(keys, KeySource::Json { .. }) { text } else { line }, key, None);
        Ok(())
    }

    fn flush(&mut self) -> io::Result<()> {
        if self.pending.is_empty() {
            return Ok(());
        }
        self.records
            .blocking_send(Ok(std::mem::take(&mut self.pending)))
            .map_err(|_| io::ErrorKind::BrokenPipe.into())
    }
}

impl Read for Source<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.flush()?;
        loop {
            match self.reader.read(buffer) {
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                // The parent process may have left standard input non-blocking.
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => std::thread::sleep(RETRY),
                result => return result,
            }
        }
    }
}

/// Whether a byte order mark of UTF-16 precedes text that has an ASCII character and no control characters.
fn is_utf16_text(line: &[u8]) -> bool {
    let (decode, text): (fn([u8; 2]) -> u16, _) = match line {
        [0xff, 0xfe, text @ ..] => (u16::from_le_bytes, text),
        [0xfe, 0xff, text @ ..] => (u16::from_be_bytes, text),
        _ => return false,
    };
    let units = Vec::from_iter(text.as_chunks().0.iter().copied().map(decode));
    String::from_utf16(&units).is_ok_and(|text| {
        text.contains(|c: char| c.is_ascii()) && text.chars().all(|c| !c.is_control() || c.is_whitespace())
    })
}

pub fn without_bom(bytes: &[u8]) -> &[u8] {
    bytes.strip_prefix(BOM).unwrap_or(bytes)
}

pub fn without_line_ends(mut bytes: &[u8]) -> &[u8] {
    while let [b'\r' | b'\n', rest @ ..] | [rest @ .., b'\r' | b'\n'] = bytes {
        bytes = rest;
    }
    bytes
}

#[cfg(test)]
mod tests {
    use super::*;

    fn lines() -> Layout {
        let syntax = Syntax::Framed { framing: Framing::Line, key: KeySource::None };
        Layout { syntax, key: None, skip_header: false }
    }

    #[test]
    fn unkeyed_records_are_joined_up_to_one_frame() {
        let plain = |bytes| Record { payload: vec![0; bytes].into(), key: None, id: None };
        let keyed = || Record { key: Some("k".into()), ..plain(1) };
        assert_eq!(joinable(&[plain(1), plain(0), keyed(), plain(1)]), 2);
        assert_eq!(joinable(&[keyed(), keyed()]), 1);
        assert_eq!(joinable(&[plain(1), plain(BATCH_BYTES_MAX)]), 1);
        assert_eq!(joinable(&[plain(BATCH_BYTES_MAX), plain(1)]), 1);
        assert_eq!(joinable(&(0..5_000).map(|_| plain(0)).collect::<Vec<_>>()), BATCH_RECORDS_MAX);
    }

    #[test]
    fn a_missing_file_is_reported_before_anything_is_published() {
        let files = [concat!(env!("CARGO_MANIFEST_DIR"), "/Cargo.toml"), "no such file"].map(PathBuf::from);
        assert!(read(files.into(), lines(), ProgressBar::hidden()).blocking_recv().unwrap().is_err());
    }

    #[test]
    fn input_that_is_non_blocking_is_waited_for() {
        struct Late(bool);
        impl Read for Late {
            fn read(&mut self, _: &mut [u8]) -> io::Result<usize> {
                if std::mem::take(&mut self.0) { Err(io::ErrorKind::WouldBlock.into()) } else { Ok(0) }
            }
        }
        let (records, mut out) = mpsc::channel(1);
        let source = Source {
            name: String::new(),
            reader: Box::new(Late(true).chain(&b"x\n"[..])),
            layout: &lines(),
            records: &records,
            progress: &ProgressBar::hidden(),
            pending: Vec::new(),
            warned: Vec::new(),
        };
        assert!(source.run().is_ok());
        assert!(out.try_recv().unwrap().is_ok_and(|records| records[0].payload == "x"));
    }
}
