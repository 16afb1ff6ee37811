//! A number that rises on every volume with each heartbeat. The control plane stores it, and so notices a start from an
//! older copy of a disk. Scope: per process.
//! Invariants: it is written only after the control plane has checked the old value, and sent only once it is on disk.

use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use felix_wire::text::read_text;

use super::ready_file::write_private;

/// One line: the counter and the mask of the replica ids, in decimal.
const FILE: &str = ".felix-counter";
/// A disk that takes longer must not delay the heartbeat.
const WRITE_WAIT: Duration = Duration::from_secs(1);

/// The contents of the file. A volume without a readable one has zeros.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Stored {
    pub counter: u64,
    pub id_mask: u64,
}

/// What a heartbeat learns from the volumes.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Probe {
    /// `None` unless every volume has stored it.
    pub counter: Option<u64>,
    /// The free space of the fullest volume.
    pub free_bytes: Option<u64>,
}

/// Advances the counter and writes it to every volume.
#[derive(Clone, Debug, Default)]
pub(crate) struct VolumeCounter {
    roots: Arc<[PathBuf]>,
    reserve_bytes: u64,
    /// Locked during a write, so that a hung disk blocks one thread only.
    last: Arc<Mutex<u64>>,
}

pub(crate) fn read(root: &Path) -> Stored {
    let parse = |text: String| {
        let (counter, id_mask) = text.trim().split_once(' ')?;
        Some(Stored { counter: counter.parse().ok()?, id_mask: id_mask.parse().ok()? })
    };
    read_text(root.join(FILE)).ok().and_then(parse).unwrap_or_default()
}

impl VolumeCounter {
    /// `reserve_bytes` of each volume do not count as free.
    pub(crate) fn new(roots: &[PathBuf], reserve_bytes: u64) -> VolumeCounter {
        let last = roots.iter().map(|root| read(root).counter).max().unwrap_or(0);
        VolumeCounter { roots: roots.into(), reserve_bytes, last: Arc::new(Mutex::new(last)) }
    }

    /// Raises the counter to at least the time, so that two copies of a disk do not count through the same values.
    pub(crate) async fn advance(self, unix_ms: u64, id_mask: u64) -> Probe {
        let write = tokio::task::spawn_blocking(move || {
            let mut last = self.last.try_lock().ok().filter(|_| !self.roots.is_empty())?;
            *last = unix_ms.max(last.saturating_add(1));
            let line = format!("{last} {id_mask}\n");
            let written =
                self.roots.iter().all(|root| write_private(&root.join(FILE), line.as_bytes()).is_ok());
            let spaces = self.roots.iter().filter_map(|root| rustix::fs::statvfs(root).ok());
            let free_bytes = spaces
                .map(|space| (space.f_bavail * space.f_frsize).saturating_sub(self.reserve_bytes))
                .min();
            Some(Probe { counter: written.then_some(*last), free_bytes })
        });
        tokio::time::timeout(WRITE_WAIT, write).await.ok().and_then(|probe| probe.ok()?).unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn the_counter_rises_although_the_clock_goes_back() {
        let dir = tempfile::tempdir().unwrap();
        std::fs::write(dir.path().join(".felix-counter"), "500 7\n").unwrap();
        assert_eq!(read(dir.path()), Stored { counter: 500, id_mask: 7 });
        let counter = VolumeCounter::new(&[dir.path().to_owned()], u64::MAX);
        let probe = loop {
            if let probe @ Probe { counter: Some(_), .. } = counter.clone().advance(100, 7).await {
                break probe;
            }
        };
        assert_eq!((probe.counter, probe.free_bytes), (Some(read(dir.path()).counter), Some(0)));
        assert!(probe.counter > Some(500));
    }
}
