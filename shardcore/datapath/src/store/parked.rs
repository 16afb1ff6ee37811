//! Reads that wait for another replica's copy of a damaged range. Scope: part of [`Store`].
//! Invariants: a parked read holds no read slot, so it delays neither other logs nor the pages that peers borrow.

use felix_logstore::engine::ReadId;
use felix_wire::id::Offset;

use super::history::Filter;
use super::{LogAt, PageFor, PageReader, PageWanted, Store, Wanted};

/// A read of batches that has given up its slot.
#[derive(Clone, Copy)]
pub struct ParkedRead {
    pub page: PageFor,
    pub until: Offset,
    pub bytes_max: usize,
    filter: Filter,
}

impl Store {
    /// What a read in flight is for, unless replication started it.
    pub fn reader_of(&self, read: ReadId) -> Option<PageReader> {
        Some(self.reads.get(read.0 as usize)?.page.reader)
    }

    /// Frees the slot of a read that has failed. Returns `None` if replication started the read.
    pub fn park_read(&mut self, read: ReadId) -> Option<ParkedRead> {
        let Wanted::Batches { until, bytes_max, filter } = self.reads.get(read.0 as usize)?.what else {
            return None;
        };
        Some(ParkedRead { page: self.take_read(read)?, until, bytes_max, filter })
    }

    /// Gives a parked read a new id. The caller must complete it at once.
    pub fn resume_read(&mut self, at: LogAt, parked: ParkedRead) -> ReadId {
        let ParkedRead { page, until, bytes_max, filter } = parked;
        let what = Wanted::Batches { until, bytes_max, filter };
        ReadId(self.reads.insert(PageWanted { at, page, what }) as u64)
    }
}
