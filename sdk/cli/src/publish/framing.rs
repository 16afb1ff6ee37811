//! Splits bytes into records: lines, whole files, or length-prefixed records. Scope: per source.
//! Owns: the bytes of the record that is not complete yet.
//! Invariants: `Line` and `Length` turn what `felix sub` writes as `text` and `raw` into the same records; never more
//! than one record plus one read is held.
#![cfg_attr(not(test), deny(clippy::unwrap_used, clippy::expect_used, clippy::indexing_slicing))]

use std::io::{self, Read};

use bytes::{Buf, Bytes, BytesMut};
use felix_wire::limits::RECORD_LEN_MAX;

/// The size of a record's length prefix.
const LENGTH_BYTES: usize = 4;

/// Where a record ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Framing {
    /// One record per line, which ends with LF, CRLF or CR
    Text,
    /// One record per line, which ends with LF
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
    /// The last line ended with CR, so an LF may follow that belongs to it.
    after_cr: bool,
    /// Number of the next record, from 1.
    record: u64,
}

impl Framer {
    pub fn new(framing: Framing) -> Framer {
        Framer {
            framing,
            held: BytesMut::new(),
            room: BytesMut::new(),
            searched: 0,
            after_cr: false,
            record: 1,
        }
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
            Framing::Text | Framing::Line => self.next_line(),
            Framing::Whole => None,
            Framing::Length => self.next_counted()?,
        };
        let longest = found.as_ref().map_or(self.held.len().saturating_sub(LENGTH_BYTES), Bytes::len);
        if longest > RECORD_LEN_MAX {
            return Err(FramingError::TooLong { record: self.record });
        }
        self.record += u64::from(found.is_some());
        Ok(found)
    }

    /// The final record, if the end of the source completes one. Call this once `next_record` returns `None`.
    ///
    /// # Errors
    /// [`FramingError::Truncated`] when the source ends inside a record.
    pub fn finish(mut self) -> Result<Option<Bytes>, FramingError> {
        let rest = self.held.split().freeze();
        match self.framing {
            Framing::Text | Framing::Line => Ok((!rest.is_empty()).then_some(rest)),
            Framing::Whole => Ok(Some(rest)),
            Framing::Length if rest.is_empty() => Ok(None),
            Framing::Length => Err(FramingError::Truncated { record: self.record }),
        }
    }

    fn next_line(&mut self) -> Option<Bytes> {
        if self.after_cr {
            let is_lf = *self.held.first()? == b'\n';
            self.held.advance(usize::from(is_lf));
            self.after_cr = false;
        }
        let unsearched = self.held.get(self.searched..)?;
        let end = match self.framing {
            Framing::Text => memchr::memchr2(b'\n', b'\r', unsearched),
            _ => memchr::memchr(b'\n', unsearched),
        };
        let Some(ahead) = end else {
            self.searched = self.held.len();
            return None;
        };
        let line = self.held.split_to(self.searched + ahead).freeze();
        self.after_cr = self.held.get_u8() == b'\r';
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
            let records = cut(Framing::Text, b"one\r\n\ntwo\r\rthree\n\r\n", step).unwrap();
            assert_eq!(records, [&b"one"[..], b"", b"two", b"", b"three", b""], "step {step}");
        }
        assert_eq!(cut(Framing::Line, b"one\n", 9).unwrap(), [b"one"]);
        assert!(cut(Framing::Line, b"", 1).unwrap().is_empty());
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
