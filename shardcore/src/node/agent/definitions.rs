//! A copy of the catalog entries that this broker has logs for, kept on every volume so that a lost catalog can be rebuilt.
//! Invariants: an entry stays as long as its logs; unconfirmed settings never replace one, and its revision never
//! falls; a slow or full drive delays only this file.

use std::collections::{BTreeMap, BTreeSet};
use std::io::Read;
use std::path::{Path, PathBuf};
use std::time::Duration;

use felix_control::Definition;
use serde::de::DeserializeOwned;
use tokio::sync::watch;

use super::catalog::Catalog;
use crate::node::ready_file::write_private;

/// One JSON document per line.
const FILE: &str = ".stream-settings";
const FILE_BYTES_MAX: u64 = 64 << 20;
const WRITE_RETRY: Duration = Duration::from_secs(10);

/// Entries by id.
pub(crate) struct Definitions {
    entries: BTreeMap<String, Definition>,
    text: watch::Sender<String>,
}

impl Definitions {
    /// Reads the copies on `roots` and starts a writer for each.
    pub(crate) fn open(roots: &[PathBuf]) -> Definitions {
        let text = watch::Sender::default();
        for root in roots {
            tokio::spawn(keep_written(root.join(FILE), text.subscribe()));
        }
        let mut entries: Vec<Definition> =
            roots.iter().flat_map(|root| read_lines(&root.join(FILE))).collect();
        entries.sort_by_key(|entry| entry.revision().number);
        Definitions { entries: entries.into_iter().map(|entry| (entry.id(), entry)).collect(), text }
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = &Definition> {
        self.entries.values()
    }

    /// Keeps the latest entries of the `held` incarnations.
    pub(crate) fn update(&mut self, catalog: &Catalog, held: &BTreeSet<u64>) {
        let streams = catalog.streams().filter(|stream| stream.durable && held.contains(&stream.incarnation));
        let caches = catalog.caches().filter(|cache| held.contains(&cache.incarnation));
        let current = streams.cloned().map(Definition::Stream).chain(caches.cloned().map(Definition::Cache));
        for mut entry in current {
            if let Some(stored) = self.entries.get(&entry.id()) {
                if entry.revision().unconfirmed {
                    continue;
                }
                entry.revision_mut().number = entry.revision().number.max(stored.revision().number);
            }
            self.entries.insert(entry.id(), entry);
        }
        self.entries.retain(|_, entry| held.contains(&entry.incarnation()));
        let lines = self.iter().filter_map(|entry| serde_json::to_string(entry).ok());
        let text: String = lines.map(|line| line + "\n").collect();
        if *self.text.borrow() != text {
            self.text.send_replace(text);
        }
    }
}

async fn keep_written(path: PathBuf, mut text: watch::Receiver<String>) {
    while text.changed().await.is_ok() {
        let (to, latest) = (path.clone(), text.borrow_and_update().clone());
        let written = tokio::task::spawn_blocking(move || write_private(&to, latest.as_bytes())).await;
        if let Ok(Err(error)) = written {
            tracing::debug!(%error, "cannot write {}; retrying", path.display());
            tokio::time::sleep(WRITE_RETRY).await;
            text.mark_changed();
        }
    }
}

/// The readable lines of the file.
pub(super) fn read_lines<T: DeserializeOwned>(path: &Path) -> Vec<T> {
    let mut bytes = Vec::new();
    // After an error, the lines read so far still count.
    let _ = std::fs::File::open(path).and_then(|file| file.take(FILE_BYTES_MAX).read_to_end(&mut bytes));
    bytes.split(|byte| *byte == b'\n').filter_map(|line| serde_json::from_slice(line).ok()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    const GOLDEN: &str = include_str!("tests/stream-settings.jsonl");

    #[tokio::test]
    async fn the_format_is_stable_and_a_damaged_line_is_skipped() {
        let root = tempfile::tempdir().unwrap();
        std::fs::write(root.path().join(".stream-settings"), format!("{{\"str\n{GOLDEN}")).unwrap();
        let mut definitions = Definitions::open(&[root.path().to_owned()]);
        let catalog = Catalog::new(Duration::ZERO);
        definitions.update(&catalog, &[7, 8].into());
        assert_eq!(*definitions.text.borrow(), GOLDEN);
        definitions.update(&catalog, &[7].into());
        assert_eq!(definitions.iter().map(Definition::id).collect::<Vec<_>>(), ["stream:t/n/s@7"]);
    }
}
