//! Maps a small, immutable file into memory. Scope: one job on a file thread.
//! Invariants: reading the returned bytes never waits for the disk, which would stall a whole core; no descriptor stays open.
//! Not here: how many mappings to keep.

use std::io::{self, Read};
use std::path::Path;

use bytes::Bytes;
use memmap2::MmapOptions;

use super::volume::open_by_name;
use super::{OpenFlags, OpenMode};

/// Maps and locks up to `bytes_max` bytes of a file. Reads them into the heap if that fails, as it does at `RLIMIT_MEMLOCK`.
pub(super) fn map(path: &Path, bytes_max: usize) -> io::Result<Bytes> {
    let (file, len) = open_by_name(path, OpenFlags::plain(OpenMode::Read))?;
    let len = len.min(bytes_max as u64);
    // SAFETY: the volume is locked against other brokers, and `Op::Map` requires that the file is never changed in place.
    let mapped = unsafe { MmapOptions::new().len(len as usize).populate().map(&file) };
    if let Ok(mapping) = mapped
        && mapping.lock().is_ok()
    {
        return Ok(Bytes::from_owner(mapping));
    }
    let mut bytes = Vec::with_capacity(len as usize);
    file.take(len).read_to_end(&mut bytes)?;
    Ok(bytes.into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_mapping_is_bounded_and_outlives_its_file() {
        let path = std::env::temp_dir().join(format!("felix-map-{}", std::process::id()));
        std::fs::write(&path, b"").unwrap();
        assert!(map(&path, 100).unwrap().is_empty());
        std::fs::write(&path, b"sparse index").unwrap();
        let (whole, part) = (map(&path, 100).unwrap(), map(&path, 6).unwrap());
        std::fs::remove_file(&path).unwrap();
        assert_eq!((&whole[..], &part[..]), (&b"sparse index"[..], &b"sparse"[..]));
        assert_eq!(map(&path, 100).unwrap_err().kind(), io::ErrorKind::NotFound);
    }
}
