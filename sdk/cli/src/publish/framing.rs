//! Splits bytes into records: lines, whole files, or length-prefixed records. Scope: per source.
//! Owns: the bytes of the record that is not complete yet.
//! Invariants: what `felix sub` writes as `text` or `raw` comes out as the same records; never more than one record
//! plus one read is held.
#![cfg_attr(not(test), deny(clippy::unwrap_used, clippy::expect_used, clippy::indexing_slicing))]

use std::io::{self, Read};

use bytes::{Buf, Bytes, BytesMut};
use felix_wire::limits::RECORD_LEN_MAX;

/// The size of a record's length prefix.
const LENGTH_BYTES: usize = 4;

/// Where a record ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Framing {
    /// One record per line, without the newline
    Line,
    /// One record per file
    Whole,
    /// Each record follows its 4-byte big-endian length
    Length,
}

/// Why a source cannot be cut into records.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum FramingError {
    #[error("record {record} is longer than {RECORD_LEN_MAX} bytes")]
    TooLong { record: u64 },
    #[error("the input ends inside record {record}")]
    Truncated { record: u64 },
    #[error(
        "the lines end with a carriage return (CR) alone; pipe the input through `tr '\\r' '\\n'`, or pass --framing whole \
         if it is one record"
    )]
    CarriageReturns,
}

/// Splits one source into records.
#[derive(Debug)]
pub struct Framer {
    framing: Framing,
    held: BytesMut,
    /// The memory after `held`, for the next read.
    room: BytesMut,
    /// Bytes of `held` that hold no newline.
    searched: usize,
    /// Number of the next record, from 1.
    record: u64,
}

impl Framer {
    pub fn new(framing: Framing) -> Framer {
        Framer { framing, held: BytesMut::new(), room: BytesMut::new(), searched: 0, record: 1 }
    }

    /// Reads once, up to `bytes_max`, into the memory that the records will share. Returns 0 at the end of the source.
    ///
    /// # Errors
    /// The source's.
    pub fn read_from(&mut self, source: &mut impl Read, bytes_max: usize) -> io::Result<usize> {
        // What a short read left over is zeroed already.
        if self.room.len() < bytes_max.div_ceil(4) {
            let len = self.held.len();
            self.held.unsplit(std::mem::take(&mut self.room));
            self.held.resize(len + bytes_max, 0);
            self.room = self.held.split_off(len);
        }
        let count = source.read(&mut self.room)?;
        self.held.unsplit(self.room.split_to(count));
        Ok(count)
    }

    /// The next complete record; `None` until more bytes are read.
    ///
    /// # Errors
    /// [`FramingError::TooLong`]; nothing after it can be found.
    pub fn next_record(&mut self) -> Result<Option<Bytes>, FramingError> {
        let found = match self.framing {
            Framing::Line => self.next_line(),
            Framing::Whole => None,
            Framing::Length => self.next_counted()?,
        };
        let longest = found.as_ref().map_or(self.held.len().saturating_sub(LENGTH_BYTES), Bytes::len);
        if longest > RECORD_LEN_MAX {
            self.check_line_ends()?;
            return Err(FramingError::TooLong { record: self.record });
        }
        self.record += u64::from(found.is_some());
        Ok(found)
    }

    /// The final record, if the end of the source completes one. Call this once `next_record` returns `None`.
    ///
    /// # Errors
    /// [`FramingError::Truncated`] when the source ends inside a record, or [`FramingError::CarriageReturns`].
    pub fn finish(mut self) -> Result<Option<Bytes>, FramingError> {
        self.check_line_ends()?;
        let rest = self.held.split().freeze();
        match self.framing {
            Framing::Line => Ok((!rest.is_empty()).then_some(rest)),
            Framing::Whole => Ok(Some(rest)),
            Framing::Length if rest.is_empty() => Ok(None),
            Framing::Length => Err(FramingError::Truncated { record: self.record }),
        }
    }

    /// Text without any newline would otherwise become one record.
    fn check_line_ends(&self) -> Result<(), FramingError> {
        let has_no_newline =
            self.framing == Framing::Line && self.record == 1 && self.searched == self.held.len();
        if has_no_newline && has_cr_lines(&self.held) { Err(FramingError::CarriageReturns) } else { Ok(()) }
    }

    fn next_line(&mut self) -> Option<Bytes> {
        let unsearched = self.held.get(self.searched..)?;
        let Some(ahead) = memchr::memchr(b'\n', unsearched) else {
            self.searched = self.held.len();
            return None;
        };
        let line = self.held.split_to(self.searched + ahead).freeze();
        self.held.advance(1);
        self.searched = 0;
        Some(line)
    }

    fn next_counted(&mut self) -> Result<Option<Bytes>, FramingError> {
        let Some(length) = self.held.first_chunk::<LENGTH_BYTES>() else { return Ok(None) };
        let length = u32::from_be_bytes(*length) as usize;
        if length > RECORD_LEN_MAX {
            return Err(FramingError::TooLong { record: self.record });
        }
        if self.held.len() - LENGTH_BYTES < length {
            return Ok(None);
        }
        self.held.advance(LENGTH_BYTES);
        Ok(Some(self.held.split_to(length).freeze()))
    }
}

/// Whether this is text with a carriage return between two of its parts.
pub fn has_cr_lines(bytes: &[u8]) -> bool {
    // Old editors end a file with Ctrl-Z.
    let is_binary = |byte: &u8| byte.is_ascii_control() && !b"\t\r\x0c\x1a".contains(byte);
    bytes.trim_ascii().contains(&b'\r') && !bytes.iter().any(is_binary)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// All records of `input`, read `step` bytes at a time.
    fn cut(framing: Framing, input: &[u8], step: usize) -> Result<Vec<Vec<u8>>, FramingError> {
        let mut framer = Framer::new(framing);
        let mut records = Vec::new();
        let mut input = input;
        while framer.read_from(&mut Read::take(&mut input, step as u64), step.max(16)).unwrap() > 0 {
            while let Some(record) = framer.next_record()? {
                records.push(record.to_vec());
            }
        }
        records.extend(framer.finish()?.map(|record| record.to_vec()));
        Ok(records)
    }

    #[test]
    fn lines_are_records_however_they_arrive() {
        let input = b"one\n\nthree\r\nlast";
        for step in 1..=input.len() {
            let records = cut(Framing::Line, input, step).unwrap();
            assert_eq!(records, [&b"one"[..], b"", b"three\r", b"last"], "step {step}");
        }
        assert_eq!(cut(Framing::Line, b"one\n", 9).unwrap(), [b"one"]);
        assert!(cut(Framing::Line, b"", 1).unwrap().is_empty());
    }

    #[test]
    fn text_whose_lines_all_end_with_a_carriage_return_is_refused() {
        for input in [&b"one\rtwo\r"[..], b"caf\xe9\rtwo", &b"a line\r".repeat(RECORD_LEN_MAX / 6)] {
            assert_eq!(cut(Framing::Line, input, 1 << 20), Err(FramingError::CarriageReturns));
        }
        for input in [&b"one\r"[..], b"\0binary\rdata"] {
            assert_eq!(cut(Framing::Line, input, 2).unwrap(), [input]);
        }
        assert_eq!(cut(Framing::Line, b"1%\r99%\na\rb", 2).unwrap(), [&b"1%\r99%"[..], b"a\rb"]);
        assert_eq!(cut(Framing::Whole, b"one\rtwo", 2).unwrap(), [b"one\rtwo"]);
    }

    #[test]
    fn counted_records_are_found_however_they_arrive() {
        let input = b"\0\0\0\x02ab\0\0\0\0\0\0\0\x01\n";
        for step in 1..=input.len() {
            let records = cut(Framing::Length, input, step).unwrap();
            assert_eq!(records, [&b"ab"[..], b"", b"\n"], "step {step}");
        }
    }

    #[test]
    fn an_input_that_ends_inside_a_record_is_an_error_that_names_it() {
        let input = b"\0\0\0\x02ab\0\0\0\x02c";
        for end in [7, 9, input.len()] {
            assert_eq!(cut(Framing::Length, &input[..end], 64), Err(FramingError::Truncated { record: 2 }));
        }
    }

    #[test]
    fn a_whole_file_is_one_record_also_an_empty_one() {
        assert_eq!(cut(Framing::Whole, b"a\nb\n", 3).unwrap(), [b"a\nb\n"]);
        assert_eq!(cut(Framing::Whole, b"", 1).unwrap(), [b""]);
    }

    #[test]
    fn what_no_frame_can_hold_is_refused_before_it_is_collected() {
        let huge = (RECORD_LEN_MAX as u32 + 1).to_be_bytes();
        assert_eq!(cut(Framing::Length, &huge, 4), Err(FramingError::TooLong { record: 1 }));
        let line = vec![b'x'; RECORD_LEN_MAX + 64];
        assert_eq!(cut(Framing::Line, &line, 1 << 20), Err(FramingError::TooLong { record: 1 }));
        assert_eq!(cut(Framing::Whole, &line, 1 << 20), Err(FramingError::TooLong { record: 1 }));
    }
}
