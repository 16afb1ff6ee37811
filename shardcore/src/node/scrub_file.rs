//! Saves how far the scrub has got with each log, so that a restart does not begin again. Scope: per process.
//! Invariants: the file is only a hint, and a log without a readable line counts as new; a hung disk blocks one thread.
//!
//! After the line `felix-scrub 1`, each line has a log's directory name, the time of its last complete pass, the next
//! offset, and the first damaged offset or `-`.

use std::collections::BTreeMap;
use std::fmt::Write;
use std::path::{Path, PathBuf};
use std::time::Duration;

use felix_logstore::engine::ScrubMark;
use felix_logstore::id::ShardKey;
use felix_logstore::names::shard_of;
use felix_runtime::Tick;
use felix_wire::id::Offset;
use tokio::task::JoinHandle;

use super::ready_file::write_private;

const NAME: &str = ".felix-scrub";
const HEADER: &str = "felix-scrub 1\n";
const SAVE_EVERY: Duration = Duration::from_secs(30);
const EXIT_WAIT: Duration = Duration::from_secs(1);

/// The marks of all logs, and their copy on disk.
#[derive(Debug, Default)]
pub(crate) struct ScrubFile {
    path: Option<PathBuf>,
    pub marks: BTreeMap<ShardKey, ScrubMark>,
    is_changed: bool,
    next_save: Tick,
    saving: Option<JoinHandle<()>>,
}

impl ScrubFile {
    /// Reads the file in `directory`.
    pub(crate) fn open(directory: Option<&Path>, now: Tick) -> ScrubFile {
        let path = directory.map(|directory| directory.join(NAME));
        let text = path.as_ref().and_then(|path| std::fs::read_to_string(path).ok());
        let marks = decode(&text.unwrap_or_default());
        ScrubFile { path, marks, next_save: now + SAVE_EVERY, ..ScrubFile::default() }
    }

    /// Takes a core's changes, and starts a save if one is due. The save drops the marks of all but `logs`.
    pub(crate) fn update(
        &mut self,
        changed: BTreeMap<ShardKey, ScrubMark>,
        logs: impl Iterator<Item = ShardKey>,
        now: Tick,
    ) {
        self.is_changed |= !changed.is_empty();
        self.marks.extend(changed);
        if self.is_changed && now >= self.next_save {
            self.marks = logs.filter_map(|key| Some((key, *self.marks.get(&key)?))).collect();
            self.next_save = now + SAVE_EVERY;
            self.save();
        }
    }

    /// Saves the last changes.
    pub(crate) async fn close(mut self) {
        let save = async {
            self.finish_saving().await;
            self.save();
            self.finish_saving().await;
        };
        let _ = tokio::time::timeout(EXIT_WAIT, save).await;
    }

    async fn finish_saving(&mut self) {
        if let Some(saving) = self.saving.take() {
            let _ = saving.await;
        }
    }

    fn save(&mut self) {
        let is_due = self.is_changed && self.saving.as_ref().is_none_or(JoinHandle::is_finished);
        let Some(path) = self.path.clone().filter(|_| is_due) else { return };
        let marks = self.marks.clone();
        self.is_changed = false;
        self.saving = Some(tokio::task::spawn_blocking(move || {
            if let Err(error) = write_private(&path, encode(&marks).as_bytes()) {
                tracing::warn!(%error, path = %path.display(), "cannot save the progress of the scrub");
            }
        }));
    }
}

fn encode(marks: &BTreeMap<ShardKey, ScrubMark>) -> String {
    let mut text = HEADER.to_owned();
    for (key, ScrubMark { verified_ms, next, damaged }) in marks {
        let damaged = damaged.map_or_else(|| "-".to_owned(), |offset| offset.0.to_string());
        let _ = writeln!(text, "{key} {verified_ms} {} {damaged}", next.0);
    }
    text
}

fn decode(text: &str) -> BTreeMap<ShardKey, ScrubMark> {
    let entry = |line: &str| {
        let [key, verified_ms, next, damaged] = line.split(' ').collect::<Vec<_>>().try_into().ok()?;
        let (verified_ms, next) = (verified_ms.parse().ok()?, Offset(next.parse().ok()?));
        Some((shard_of(key)?, ScrubMark { verified_ms, next, damaged: damaged.parse().ok().map(Offset) }))
    };
    text.strip_prefix(HEADER).unwrap_or_default().lines().filter_map(entry).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    const GOLDEN: &str = "felix-scrub 1\n\
        0000000000000000000000000000000a-0000000000000001 1800000000000 0 -\n\
        0000000000000000000000000000000b-0000000000000002 1800000000500 42 7\n";

    #[test]
    fn the_format_is_stable_and_bad_lines_are_ignored() {
        let marks = decode(GOLDEN);
        let last = ScrubMark { verified_ms: 1_800_000_000_500, next: Offset(42), damaged: Some(Offset(7)) };
        assert_eq!((marks.values().last(), encode(&marks).as_str()), (Some(&last), GOLDEN));
        assert_eq!(decode(&format!("{GOLDEN}x 1 2 -\n\u{0}\n")), marks);
        assert!(decode(&GOLDEN.replace("scrub 1", "scrub 2")).is_empty());
    }
}
