//! The directory of a run. Scope: one run.
//! Owns: the names of its files and subdirectories, writing them, and reading the result back.
//! Invariants: the preflight is written before any trial, so every result has one; `result.json` is written last and
//! atomically, so a directory with it is complete, and a directory without it is marked unfinished; a new run never
//! writes into an existing directory.
//! Not here: what is in the report (`report`).

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use time::OffsetDateTime;

use super::{RESULT_VERSION, RunResult};
use crate::measure::{HistogramError, Histograms, Latency};
use crate::watch::Interval;

const RESULT: &str = "result.json";
/// The result so far, which becomes `RESULT` with the last trial.
const PARTIAL: &str = "partial.json";
const PREFLIGHT: &str = "preflight.json";
const REPORT: &str = "report.html";
const CAMPAIGN: &str = "campaign.toml";
/// A marker file that exists until the result is written, so that an interrupted run is recognizable.
const UNFINISHED: &str = "UNFINISHED.txt";
const UNFINISHED_TEXT: &[u8] =
    b"This run is still in progress or was interrupted. To continue it, repeat its command with --resume.\n";

/// Why a run's directory cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum FolderError {
    #[error("{path}: {error}")]
    Io { path: PathBuf, error: io::Error },
    #[error("{parent} has no unfinished run of {name}; check --out, or start one without --resume")]
    NothingToResume { parent: PathBuf, name: String },
    #[error("{path} is still in progress in another process")]
    InUse { path: PathBuf },
    #[error("{path} already exists")]
    Exists { path: PathBuf },
    #[error("{path} is not a valid result: {reason}")]
    Content { path: PathBuf, reason: String },
    #[error("{path} has version {found}, but this build reads version {RESULT_VERSION}")]
    Version { path: PathBuf, found: u64 },
    #[error("{path}: {error}")]
    Histogram { path: PathBuf, error: HistogramError },
}

/// The directory that holds one run's preflight, trials, report and result.
#[derive(Debug, Clone)]
pub struct RunFolder {
    path: PathBuf,
}

impl RunFolder {
    /// Creates `<parent>/<name>-<time>` with the preflight and the campaign's text in it.
    ///
    /// # Errors
    /// The directory already exists, or cannot be written.
    pub fn create(parent: &Path, result: &RunResult, campaign: &str) -> Result<RunFolder, FolderError> {
        let path = parent.join(format!("{}-{}", result.name, stamp(result.started_unix_s)));
        let failed = |error| FolderError::Io { path: path.clone(), error };
        fs::create_dir_all(parent).map_err(failed)?;
        match fs::create_dir(&path) {
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {
                return Err(FolderError::Exists { path });
            }
            created => created.map_err(failed)?,
        }
        let folder = RunFolder { path };
        folder.write(UNFINISHED, UNFINISHED_TEXT)?;
        folder.write(PREFLIGHT, &json(&result.preflight))?;
        folder.write(CAMPAIGN, campaign.as_bytes())?;
        Ok(folder)
    }

    #[must_use]
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Where the report is.
    #[must_use]
    pub fn report(&self) -> PathBuf {
        self.path.join(REPORT)
    }

    /// Writes the raw histograms and per-second samples of one trial.
    ///
    /// # Errors
    /// They cannot be written.
    pub fn write_trial(
        &self,
        cell: &str,
        trial: u32,
        histograms: &Histograms,
        intervals: &[Interval],
    ) -> Result<(), FolderError> {
        let place = trial_place(cell, trial);
        let path = self.path.join(&place);
        fs::create_dir_all(&path).map_err(|error| FolderError::Io { path, error })?;
        for (name, latency) in histograms.named() {
            if latency.summary().count > 0 {
                self.write(&format!("{place}/{name}.hdr"), &latency.encode())?;
            }
        }
        self.write(&format!("{place}/counters.json"), &json(&intervals))
    }

    /// Writes the report, then the result so far.
    ///
    /// # Errors
    /// They cannot be written.
    pub fn save(&self, result: &RunResult, report: &str) -> Result<(), FolderError> {
        self.write(REPORT, report.as_bytes())?;
        self.write(PARTIAL, &json(result))?;
        if result.trials_done() < result.trials_planned() {
            return Ok(());
        }
        let (_, path) = (fs::remove_file(self.path.join(UNFINISHED)), self.path.join(RESULT));
        fs::rename(self.path.join(PARTIAL), &path).map_err(|error| FolderError::Io { path, error })
    }

    /// Writes a file atomically.
    fn write(&self, name: &str, bytes: &[u8]) -> Result<(), FolderError> {
        let path = self.path.join(name);
        let beside = path.with_extension("tmp");
        let synced = fs::write(&beside, bytes).and_then(|()| fs::File::open(&beside)?.sync_data());
        let written = synced.and_then(|()| fs::rename(&beside, &path));
        written.map_err(|error| FolderError::Io { path, error })
    }

    /// The directory of an earlier run and its result.
    ///
    /// # Errors
    /// The directory has no complete result, or the result has another version.
    pub fn open(path: &Path) -> Result<(RunFolder, RunResult), FolderError> {
        RunFolder::read(path, RESULT)
    }

    /// The unfinished runs of the campaign `name`, the latest first.
    ///
    /// # Errors
    /// There is none, or one is unreadable.
    pub fn unfinished(parent: &Path, name: &str) -> Result<Vec<(RunFolder, RunResult)>, FolderError> {
        let entries = fs::read_dir(parent).into_iter().flatten().flatten();
        let named = entries
            .filter(|entry| entry.file_name().to_string_lossy().rsplit_once('-').unzip().0 == Some(name));
        let mut paths =
            Vec::from_iter(named.map(|entry| entry.path()).filter(|path| path.join(PARTIAL).exists()));
        if paths.is_empty() {
            return Err(FolderError::NothingToResume { parent: parent.to_owned(), name: name.to_owned() });
        }
        paths.sort();
        paths.iter().rev().map(|path| RunFolder::read(path, PARTIAL)).collect()
    }

    /// Keeps other processes from resuming the run while the file is open.
    pub(crate) fn lock(&self) -> Result<fs::File, FolderError> {
        let path = self.path.clone();
        match fs::File::open(&path) {
            Ok(file) if matches!(file.try_lock(), Err(fs::TryLockError::WouldBlock)) => {
                Err(FolderError::InUse { path })
            }
            opened => opened.map_err(|error| FolderError::Io { path, error }),
        }
    }

    fn read(path: &Path, name: &str) -> Result<(RunFolder, RunResult), FolderError> {
        let file = path.join(name);
        let text =
            fs::read_to_string(&file).map_err(|error| FolderError::Io { path: file.clone(), error })?;
        let content =
            |error: serde_json::Error| FolderError::Content { path: file.clone(), reason: error.to_string() };
        let value: serde_json::Value = serde_json::from_str(&text).map_err(content)?;
        let found = value["version"].as_u64().unwrap_or(0);
        if found != u64::from(RESULT_VERSION) {
            return Err(FolderError::Version { path: file, found });
        }
        let result = serde_json::from_value(value).map_err(content)?;
        Ok((RunFolder { path: path.to_owned() }, result))
    }

    /// A cell's histograms, merged over all trials. Empty histograms are left out.
    ///
    /// # Errors
    /// A histogram file is invalid. A missing file counts as empty.
    pub fn histograms(&self, cell: &str, trials: u32) -> Result<Histograms, FolderError> {
        let mut sum = Histograms::default();
        for trial in 1..=trials {
            let read = |name: &str| self.read_latency(&format!("{}/{name}.hdr", trial_place(cell, trial)));
            sum.merge(&Histograms {
                ack: read("ack")?,
                service: read("service")?,
                queueing: read("queueing")?,
                delivery: read("delivery")?,
            });
        }
        Ok(sum)
    }

    fn read_latency(&self, name: &str) -> Result<Latency, FolderError> {
        let path = self.path.join(name);
        match fs::read(&path) {
            Ok(bytes) => Latency::decode(&bytes).map_err(|error| FolderError::Histogram { path, error }),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Latency::default()),
            Err(error) => Err(FolderError::Io { path, error }),
        }
    }
}

fn trial_place(cell: &str, trial: u32) -> String {
    format!("cells/{cell}/trial-{trial}")
}

/// Cannot fail: our types have only string keys.
fn json(value: &impl serde::Serialize) -> Vec<u8> {
    serde_json::to_vec_pretty(value).unwrap_or_default()
}

/// `20261130T204455Z` of a moment, for names that sort by time.
#[must_use]
pub(crate) fn stamp(unix_s: f64) -> String {
    let at =
        OffsetDateTime::from_unix_timestamp(unix_s.max(0.0) as i64).unwrap_or(OffsetDateTime::UNIX_EPOCH);
    let (year, month, day) = at.to_calendar_date();
    let (hour, minute, second) = at.to_hms();
    format!("{year:04}{:02}{day:02}T{hour:02}{minute:02}{second:02}Z", u8::from(month))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn moments_are_named_by_their_date() {
        assert_eq!(stamp(0.0), "19700101T000000Z");
        assert_eq!(stamp(951_782_400.9), "20000229T000000Z");
        assert_eq!(stamp(1_796_071_495.0), "20261130T204455Z");
    }

    #[test]
    fn a_directory_without_a_complete_result_is_detected() {
        let folder = tempfile::tempdir().unwrap();
        let open = || RunFolder::open(folder.path()).unwrap_err();
        assert!(matches!(open(), FolderError::Io { .. }));
        fs::write(folder.path().join(RESULT), "{\"version\": 1").unwrap();
        assert!(matches!(open(), FolderError::Content { .. }));
        fs::write(folder.path().join(RESULT), "{\"version\": 99}").unwrap();
        assert!(matches!(open(), FolderError::Version { found: 99, .. }));
        // A result without a preflight is invalid.
        fs::write(folder.path().join(RESULT), "{\"version\": 1, \"name\": \"x\"}").unwrap();
        assert!(matches!(open(), FolderError::Content { .. }));
    }
}
