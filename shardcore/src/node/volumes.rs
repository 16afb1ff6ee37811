//! The identity of the storage directories. Scope: per process, on the admin thread.
//! Owns: each volume's label (its id and cluster), and the list of volumes in `data_dir`.
//! Invariants: a volume keeps its id wherever it is mounted; a missing or empty volume is never taken for a new one
//! without the control plane's consent; a full drive does not prevent a start.
//! Not here: the control plane's checks, which also cover a lost `data_dir`.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

use felix_control::{NodeIdentity, NodeVolume, UNKNOWN_VOLUME};
use felix_datapath::admin::logs::LogRegistry;
use felix_logstore::names::{LABEL, LOCK, SHARDS, SLOTS};
use felix_wire::text::read_text;
use serde::{Deserialize, Serialize};

use super::config::Settings;
use super::ready_file::write_private;
use super::volume_counter::{self, Stored, VolumeCounter};

/// In `data_dir`: the storage directories, one per line. Older releases read it too.
const PATHS_FILE: &str = "storage-folders";
/// In `data_dir`: the volume id for each of those lines.
const IDS_FILE: &str = "storage-ids.json";
/// Incarnations sent with a registration.
const INCARNATIONS_MAX: usize = 4_096;

#[derive(Debug, Serialize, Deserialize)]
struct Label {
    id: String,
    cluster_id: Option<String>,
    /// The volume was in use before it got this label.
    inherited: bool,
}

/// The broker's volumes, and the operator's orders about them.
#[derive(Debug, Default)]
pub(crate) struct Volumes {
    /// A volume is absent while it has no space for its first label.
    labels: BTreeMap<PathBuf, Label>,
    roots: Vec<PathBuf>,
    data_dir: Option<PathBuf>,
    adopt_cluster: Option<String>,
    pub lost: Vec<String>,
    drives: Vec<felix_control::Drive>,
    /// What each volume had stored at the start.
    counters: BTreeMap<PathBuf, Stored>,
    /// Has no volumes unless the broker replicates.
    pub counter: VolumeCounter,
    /// Mixed into the ids of all replicas. Each new mask is greater than the last.
    pub id_mask: u64,
    /// Drained volumes, which the next start does not require.
    retired: BTreeSet<PathBuf>,
}

impl Volumes {
    /// Reads the labels of `roots` and labels new volumes. Call it before recovery.
    ///
    /// # Errors
    /// A volume of the last run is missing, or a label cannot be read or written.
    pub(crate) fn open(settings: &Settings, roots: &[PathBuf]) -> Result<Volumes, String> {
        let canonical = |dir: &String| std::fs::canonicalize(dir).unwrap_or_else(|_| dir.into());
        let lost = settings.accept_lost_volume.iter().flat_map(|ids| ids.split(','));
        let counters: BTreeMap<_, _> =
            roots.iter().map(|root| (root.clone(), volume_counter::read(root))).collect();
        let mut volumes = Volumes {
            id_mask: counters.values().map(|stored| stored.id_mask).max().unwrap_or(0),
            counters,
            counter: VolumeCounter::new(
                if settings.has_peers() { roots } else { &[] },
                settings.disk_low.0.saturating_mul(2),
            ),
            labels: BTreeMap::new(),
            retired: BTreeSet::new(),
            roots: roots.to_vec(),
            data_dir: settings.data_dir.as_ref().map(canonical),
            adopt_cluster: settings.adopt_cluster.as_ref().map(|id| id.trim().to_owned()),
            drives: super::mounts::Mounts::read(settings)?.drives(settings),
            lost: lost.map(|id| id.trim().to_owned()).collect(),
        };
        for root in roots {
            volumes.labels.extend(read_label(root)?.map(|label| (root.clone(), label)));
        }
        // In a cluster, the control plane knows whether other replicas can fill a new volume.
        if !settings.has_peers() {
            volumes.check_none_missing()?;
        }
        for root in roots {
            if volumes.labels.contains_key(root) {
                continue;
            }
            let id = format!("vol-{:016x}", rand::random::<u64>());
            let label = Label { id, cluster_id: None, inherited: root.join(SHARDS).is_dir() };
            if save_json(&root.join(LABEL), &label)? {
                volumes.labels.insert(root.clone(), label);
            }
        }
        Ok(volumes)
    }

    /// What the broker presents when it registers. Without logs it may join any cluster.
    pub(crate) fn identity(&self, process: u64, logs: &LogRegistry) -> NodeIdentity {
        let incarnations: BTreeSet<u64> = logs.keys().map(|key| key.incarnation.0).collect();
        let clusters = self.labels.values().filter_map(|label| label.cluster_id.clone());
        let volume = |(root, label): (&PathBuf, &Label)| NodeVolume {
            id: label.id.clone(),
            path: root.display().to_string(),
            inherited: label.inherited,
            counter: self.counters.get(root).map_or(0, |stored| stored.counter),
        };
        NodeIdentity {
            process,
            volumes: self.labels.iter().map(volume).collect(),
            clusters: if incarnations.is_empty() { Vec::new() } else { clusters.collect() },
            incarnations: incarnations.into_iter().rev().take(INCARNATIONS_MAX).collect(),
            adopt_cluster: self.adopt_cluster.clone(),
            lost_volumes: self.lost.clone(),
            drives: self.drives.clone(),
            ..NodeIdentity::default()
        }
    }

    /// Records that the control plane accepted these volumes.
    ///
    /// # Errors
    /// A file cannot be written.
    pub(crate) fn join(&mut self, cluster: &str) -> Result<(), String> {
        for (root, label) in &mut self.labels {
            label.cluster_id = Some(cluster.to_owned());
            save_json(&root.join(LABEL), label)?;
        }
        self.save_list()
    }

    /// The id of each volume, in the order of `storage_dir`. It is empty while the volume has no label.
    pub(crate) fn ids(&self) -> impl Iterator<Item = &str> {
        self.roots.iter().map(|root| self.labels.get(root).map_or("", |label| &label.id))
    }

    /// Sets the volumes that have been drained.
    pub(crate) fn set_retired(&mut self, volumes: impl Iterator<Item = u16>) {
        let retired: BTreeSet<PathBuf> =
            volumes.filter_map(|at| self.roots.get(usize::from(at)).cloned()).collect();
        if std::mem::replace(&mut self.retired, retired) != self.retired
            && let Err(error) = self.save_list()
        {
            tracing::warn!(error, "the next start may require a drained volume");
        }
    }

    fn save_list(&self) -> Result<(), String> {
        let Some(data_dir) = &self.data_dir else { return Ok(()) };
        // Relative paths let `data_dir` move as a whole.
        let line = |root: &Path| root.strip_prefix(data_dir).unwrap_or(root).display().to_string();
        let ids: BTreeMap<_, _> = self.labels.iter().map(|(root, label)| (line(root), &label.id)).collect();
        save_json(&data_dir.join(IDS_FILE), &ids)?;
        let required = self.roots.iter().filter(|root| !self.retired.contains(*root));
        let lines: String = required.map(|root| line(root) + "\n").collect();
        save(&data_dir.join(PATHS_FILE), &lines).map(drop)
    }

    fn check_none_missing(&self) -> Result<(), String> {
        let Some(data_dir) = &self.data_dir else { return Ok(()) };
        let lines = read(&data_dir.join(PATHS_FILE))?.unwrap_or_default();
        let ids = read(&data_dir.join(IDS_FILE))?.unwrap_or_default();
        let ids: BTreeMap<String, String> = serde_json::from_str(&ids).unwrap_or_default();
        let (mut problems, mut lost) = (Vec::new(), self.lost.clone());
        for line in lines.lines().filter(|line| !line.is_empty()) {
            let id = ids.get(line).map_or(UNKNOWN_VOLUME, String::as_str);
            let found = self.labels.iter().find(|(_, label)| label.id == id);
            let root = found.map_or_else(|| data_dir.join(line), |(root, _)| root.clone());
            let problem = if !self.roots.contains(&root) {
                "has logs and is not in storage_dir any more."
            } else if !root.join(SHARDS).is_dir() {
                "had logs and is empty now: is its drive mounted?"
            } else {
                continue;
            };
            if !self.lost.iter().any(|accepted| accepted == id) {
                problems.push(format!("{} {problem}", root.display()));
                lost.push(id.to_owned());
            }
        }
        if problems.is_empty() {
            return Ok(());
        }
        Err(format!(
            "{} If the data is lost, start with `--accept-lost-volume {}`: its shards then restart empty",
            problems.join(" "),
            lost.join(",")
        ))
    }
}

/// The `roots` that no broker has used yet. Call it before recovery.
pub(crate) fn unused(roots: &[PathBuf]) -> Vec<&PathBuf> {
    roots.iter().filter(|root| root.join(SLOTS).try_exists().is_ok_and(|exists| !exists)).collect()
}

/// Frees the commit slots that a failed start preallocated on an [`unused`] volume, such as a mistyped directory.
pub(crate) fn release(root: &Path) -> io::Result<()> {
    let lock = std::fs::File::open(root.join(LOCK))?;
    lock.try_lock()?;
    if root.join(SHARDS).read_dir()?.next().is_none() {
        std::fs::remove_dir_all(root.join(SLOTS))?;
    }
    Ok(())
}

fn read_label(root: &Path) -> Result<Option<Label>, String> {
    let path = root.join(LABEL);
    let Some(text) = read(&path)? else { return Ok(None) };
    serde_json::from_str(&text).map(Some).map_err(|error| {
        format!(
            "{} is damaged ({error}). Restore it, or remove it and start with the --accept-lost-volume \
             that the broker then asks for; the logs that are present are kept",
            path.display()
        )
    })
}

fn read(path: &Path) -> Result<Option<String>, String> {
    match read_text(path) {
        Ok(text) => Ok(Some(text)),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        Err(error) => Err(format!("cannot read {}: {error}", path.display())),
    }
}

fn save_json(path: &Path, value: &impl Serialize) -> Result<bool, String> {
    save(path, &(serde_json::to_string(value).map_err(|error| error.to_string())? + "\n"))
}

/// Writes `text` unless it is there already. Returns false if the drive is full.
fn save(path: &Path, text: &str) -> Result<bool, String> {
    if read_text(path).is_ok_and(|there| there == text) {
        return Ok(true);
    }
    let is_full =
        |error: &io::Error| matches!(error.kind(), ErrorKind::StorageFull | ErrorKind::QuotaExceeded);
    match write_private(path, text.as_bytes()) {
        Ok(()) => Ok(true),
        Err(error) if is_full(&error) => {
            tracing::warn!(%error, "cannot write {}; retrying at the next start", path.display());
            Ok(false)
        }
        Err(error) => Err(format!("cannot write {}: {error}", path.display())),
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    fn start(data: &Path, root: &str, lost: Option<&str>) -> Result<String, String> {
        let settings = Settings {
            data_dir: Some(data.display().to_string()),
            accept_lost_volume: lost.map(str::to_owned),
            ..Settings::default()
        };
        let root = data.join(root);
        fs::create_dir_all(&root).unwrap();
        let mut volumes = Volumes::open(&settings, std::slice::from_ref(&root))?;
        fs::create_dir_all(root.join(SHARDS)).unwrap();
        volumes.join("c1")?;
        Ok(volumes.labels[&root].id.clone())
    }

    #[test]
    fn a_folder_that_had_logs_is_not_taken_for_a_new_one() {
        let dir = tempfile::tempdir().unwrap();
        let (first, data) = (dir.path().join("first"), dir.path().join("data"));
        let id = start(&first, "log", None).unwrap();
        fs::rename(&first, &data).unwrap();
        assert_eq!(start(&data, "log", None).unwrap(), id, "data_dir may move");
        fs::rename(data.join("log"), data.join("moved")).unwrap();
        assert_eq!(start(&data, "moved", None).unwrap(), id, "so may a volume");
        let error = start(&data, "other", None).unwrap_err();
        assert!(error.contains("not in storage_dir any more"), "{error}");
        fs::remove_dir_all(data.join("moved")).unwrap();
        let error = start(&data, "moved", None).unwrap_err();
        assert!(error.contains("is its drive mounted?") && error.contains(&id), "{error}");
        assert_ne!(start(&data, "moved", Some(&id)).unwrap(), id);
        fs::remove_dir_all(data.join("moved")).unwrap();
        assert!(start(&data, "moved", Some(&id)).is_err(), "a leftover setting accepts no further loss");
    }

    #[test]
    fn the_file_formats_are_stable() {
        const GOLDEN: &str = "{\"id\":\"vol-1\",\"cluster_id\":\"c1\",\"inherited\":true}\n";
        let data = tempfile::tempdir().unwrap();
        let text = |name: &str| fs::read_to_string(data.path().join(name)).unwrap();
        fs::create_dir(data.path().join("log")).unwrap();
        fs::write(data.path().join("log/volume.json"), GOLDEN.replace("\"c1\"", "null")).unwrap();
        start(data.path(), "log", None).unwrap();
        assert_eq!(text("log/volume.json"), GOLDEN);
        assert_eq!(text("storage-ids.json"), "{\"log\":\"vol-1\"}\n");
        assert_eq!(text("storage-folders"), "log\n");
        fs::write(data.path().join("log/volume.json"), &GOLDEN[..9]).unwrap();
        assert!(start(data.path(), "log", None).unwrap_err().contains("is damaged"));
    }
}
