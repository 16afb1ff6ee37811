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
use felix_wire::client::RECORD_PREFIX_LEN;
use felix_wire::text::decoded;
use tokio::sync::mpsc;

use super::framing::{Framer, Framing, FramingError};
use super::key::{KeySource, opens_json};
use super::layout::{Layout, Syntax};
use super::table;

pub const READ_BYTES: usize = 128 << 10;
/// Chunks of records read ahead of the publisher.
const CHUNKS_AHEAD: usize = 2;
const RETRY: Duration = Duration::from_millis(2);
const INDENTED_JSON: &str = "the JSON value does not end on this line; `jq -c` writes one value per line, --framing whole \
     publishes the file as one record, and --framing line publishes its lines";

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
pub fn read(files: Vec<PathBuf>, layout: Layout) -> Records {
    let (records, out) = mpsc::channel(CHUNKS_AHEAD);
    // A runtime thread would block the exit while it waits for a terminal.
    std::thread::spawn(move || {
        let files = if files.is_empty() { vec![PathBuf::from("-")] } else { files };
        // Running the command again after a typo would otherwise publish the earlier files twice.
        let missing = files.iter().filter(|path| !path.exists()).try_for_each(|path| open(path).map(drop));
        let read = |path: &PathBuf| {
            let (name, reader) = open(path)?;
            let reader = Box::new(Blocking(reader));
            Source { reader, layout: &layout, records: &records, pending: Vec::new() }
                .run()
                .map_err(|error| Failure::usage(format!("{name}: {error}")))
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
    reader: Box<dyn Read>,
    pub layout: &'a Layout,
    records: &'a mpsc::Sender<Outcome<Vec<Record>>>,
    pending: Vec<Record>,
}

impl Source<'_> {
    pub fn emit(&mut self, payload: Bytes, key: Option<Bytes>, id: Option<Bytes>) {
        self.pending.push(Record { payload, key: key.or_else(|| self.layout.key.clone()), id });
    }

    /// Returns the input up to the end of its first non-blank line, without consuming it.
    ///
    /// # Errors
    /// A read fails.
    pub fn peek_line(&mut self) -> io::Result<Vec<u8>> {
        let mut rest = self.take_reader();
        let mut limited = (&mut rest).take(READ_BYTES as u64);
        let (mut head, mut start) = (Vec::new(), 0);
        while head[start..].trim_ascii().is_empty() {
            start = head.len();
            if limited.read_until(b'\n', &mut head)? == 0 {
                break;
            }
        }
        self.reader = Box::new(io::Cursor::new(head.clone()).chain(rest));
        Ok(head)
    }

    fn run(mut self) -> Result<(), InputError> {
        if matches!(self.layout.syntax, Syntax::Csv { .. } | Syntax::Framed { framing: Framing::Text, .. }) {
            self.decode()?;
        }
        let parsed = match &self.layout.syntax {
            Syntax::Framed { framing, key } => self.read_framed(*framing, key),
            Syntax::Csv { separator, column, id_column } => {
                table::read(&mut self, *separator, column.as_ref(), id_column.as_ref())
            }
        };
        parsed.and(self.flush().map_err(InputError::from))
    }

    /// Reads the input as text from now on.
    fn decode(&mut self) -> io::Result<()> {
        let mut reader = self.take_reader();
        self.reader = match *reader.fill_buf()? {
            [b'P', b'K', 3, 4, ..] => {
                return Err(io::Error::other("the input is a spreadsheet or zip archive; export it as CSV"));
            }
            [0x1f, 0x8b, ..] => {
                return Err(io::Error::other("the input is gzip-compressed; pipe it through `zcat`"));
            }
            [] => return Ok(()),
            // The decoder waits for three bytes, which would hold back a shorter first line of a pipe.
            [0..0x80, ..] => Box::new(reader),
            _ => Box::new(decoded(reader)),
        };
        Ok(())
    }

    fn take_reader(&mut self) -> BufReader<Box<dyn Read>> {
        BufReader::with_capacity(READ_BYTES, std::mem::replace(&mut self.reader, Box::new(io::empty())))
    }

    fn read_framed(&mut self, framing: Framing, keys: &KeySource) -> Result<(), InputError> {
        let (mut number, mut is_first, skip_header) = (0, true, self.layout.skip_header);
        let mut accept = |source: &mut Self, record: Bytes| {
            number += 1;
            let invalid = |why| match framing {
                Framing::Text | Framing::Line => InputError::Line(number, why),
                Framing::Whole | Framing::Length => InputError::Record(number, why),
            };
            if framing == Framing::Text {
                check_text(&record).map_err(invalid)?;
                let is_blank = record.trim_ascii().is_empty();
                if *keys != KeySource::None {
                    if is_blank {
                        return Ok(());
                    }
                } else if !is_blank && std::mem::take(&mut is_first) && opens_json(&record) {
                    return Err(invalid(INDENTED_JSON.to_owned()));
                }
            }
            if !(skip_header && number == 1) {
                let key = keys.of(&record).map_err(invalid)?;
                source.emit(record, key, None);
            }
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
        self.reader.read(buffer)
    }
}

/// Waits for input even if the parent process has left standard input non-blocking.
struct Blocking<R>(R);

impl<R: Read> Read for Blocking<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        loop {
            match self.0.read(buffer) {
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => std::thread::sleep(RETRY),
                result => return result,
            }
        }
    }
}

/// # Errors
/// Why a line or row is not text.
pub fn check_text(line: &[u8]) -> Result<(), String> {
    match str::from_utf8(line) {
        Ok(text) if text.starts_with('\u{feff}') => {
            Err("a byte order mark starts another file here; pass the files as separate arguments".to_owned())
        }
        Ok(_) if memchr::memchr(0, line).is_none() => Ok(()),
        Ok(_) => Err("this has a NUL byte, so it is not UTF-8 text; pass --framing line for raw bytes".to_owned()),
        Err(_) => Err("this is not UTF-8 text; decompress the input or convert it, as with `iconv -f WINDOWS-1252 -t UTF-8`, \
             or pass --framing line for raw bytes"
            .to_owned()),
    }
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
        assert!(read(files.into(), lines()).blocking_recv().unwrap().is_err());
    }

    #[test]
    fn input_that_is_non_blocking_is_waited_for() {
        struct Late(bool);
        impl Read for Late {
            fn read(&mut self, _: &mut [u8]) -> io::Result<usize> {
                if std::mem::take(&mut self.0) { Err(io::ErrorKind::WouldBlock.into()) } else { Ok(0) }
            }
        }
        assert_eq!(io::read_to_string(Blocking(Late(true).chain(&b"x\n"[..]))).unwrap(), "x\n");
    }
}
