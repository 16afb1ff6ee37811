//! What the records of caches, counters, groups and commits have in common. Scope: values.
//! Owns: the first two bytes of such a record (version, kind), and reading fields from untrusted bytes.
//! Invariants: reading past the end is a fault, never a panic; a record has one encoding, and trailing bytes are a
//! fault.
//! Not here: what the records mean (each projection), the batches that hold them (`felix_logstore::record`).
//!
//! Consecutive puts, deletes, and non-idempotent adds and single-record publishes share batches of up to 4 KiB; larger
//! batches would make reading one value more expensive. Small non-idempotent publishes that arrive together also form one
//! batch.
#![deny(clippy::unwrap_used, clippy::expect_used, clippy::indexing_slicing)]

use felix_wire::id::Offset;

/// Version of all record layouts of this build.
pub(crate) const RECORD_VERSION: u8 = 1;

/// The maximum length in bytes of a cache, counter or state key, since the length is stored in 16 bits.
pub const KEY_BYTES_MAX: usize = u16::MAX as usize;

/// Why a record cannot be decoded.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum RecordFault {
    /// It ends inside a field.
    #[error("the record is too short")]
    Short,
    /// Written by a later version of the broker.
    #[error("unsupported record version {0}")]
    Version(u8),
    /// A record kind from a later version.
    #[error("unknown record kind {0}")]
    Kind(u8),
    /// A field has an impossible value.
    #[error("malformed record: {0}")]
    Malformed(&'static str),
}

/// A record of a log that cannot be read, and where it is.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("record {offset}: {fault}")]
pub struct BadRecord {
    pub offset: Offset,
    pub fault: RecordFault,
}

/// Reads fields one after the other.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Fields<'a> {
    left: &'a [u8],
}

impl<'a> Fields<'a> {
    /// Checks a record's version, and returns its kind and the remaining fields.
    ///
    /// # Errors
    /// `Short` and `Version`.
    pub(crate) fn open(payload: &'a [u8]) -> Result<(u8, Fields<'a>), RecordFault> {
        let mut fields = Fields { left: payload };
        match fields.u8()? {
            RECORD_VERSION => Ok((fields.u8()?, fields)),
            later => Err(RecordFault::Version(later)),
        }
    }

    /// Bytes not read yet.
    pub(crate) fn left(&self) -> usize {
        self.left.len()
    }

    /// The next `count` bytes.
    pub(crate) fn bytes(&mut self, count: usize) -> Result<&'a [u8], RecordFault> {
        let (head, left) = self.left.split_at_checked(count).ok_or(RecordFault::Short)?;
        self.left = left;
        Ok(head)
    }

    /// All remaining bytes.
    pub(crate) fn rest(self) -> &'a [u8] {
        self.left
    }

    /// Fails if any bytes remain.
    pub(crate) fn end(self) -> Result<(), RecordFault> {
        if self.left.is_empty() {
            Ok(())
        } else {
            Err(RecordFault::Malformed("trailing bytes after the record"))
        }
    }

    fn array<const N: usize>(&mut self) -> Result<[u8; N], RecordFault> {
        let (head, left) = self.left.split_first_chunk().ok_or(RecordFault::Short)?;
        self.left = left;
        Ok(*head)
    }

    pub(crate) fn u8(&mut self) -> Result<u8, RecordFault> {
        self.array().map(u8::from_le_bytes)
    }

    pub(crate) fn u16(&mut self) -> Result<u16, RecordFault> {
        self.array().map(u16::from_le_bytes)
    }

    pub(crate) fn u32(&mut self) -> Result<u32, RecordFault> {
        self.array().map(u32::from_le_bytes)
    }

    pub(crate) fn u64(&mut self) -> Result<u64, RecordFault> {
        self.array().map(u64::from_le_bytes)
    }

    pub(crate) fn i64(&mut self) -> Result<i64, RecordFault> {
        self.array().map(i64::from_le_bytes)
    }
}
