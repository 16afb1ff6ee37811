//! Recognizes volumes whose drives are not mounted. Scope: per process, before recovery.
//! Owns: the file in `data_dir` that lists each volume's mount point.
//! Invariants: nothing is created in a mount point that has lost its drive.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

use felix_control::Drive;
use felix_logstore::names::LABEL;
use felix_process::systemd;
use felix_wire::text::{mount_point, read_text, write_private};

use super::config::Settings;

/// A JSON object that maps directories of `storage_dir` to mount points. Without it, no drive counts as missing.
const MOUNTS_FILE: &str = "storage-mounts.json";
const MOUNT_POLL: Duration = Duration::from_millis(200);

/// Where the volumes were mounted when the broker last used them.
#[derive(Debug, Default)]
pub(crate) struct Mounts {
    file: Option<PathBuf>,
    mount_points: BTreeMap<PathBuf, PathBuf>,
}

impl Mounts {
    /// # Errors
    /// The file exists, but cannot be read.
    pub(crate) fn read(settings: &Settings) -> Result<Mounts, String> {
        let data_dir = settings.data_dir.as_ref().filter(|_| settings.storage_dir.is_some());
        let Some(file) = data_dir.map(|dir| Path::new(dir).join(MOUNTS_FILE)) else {
            return Ok(Mounts::default());
        };
        let saved: BTreeMap<PathBuf, PathBuf> = match file.try_exists() {
            Ok(true) => {
                read_text(&file).and_then(|text| Ok(serde_json::from_str(&text)?)).map_err(|error| {
                    format!(
                        "cannot read {}: {error}. Check that every drive is mounted, and delete it",
                        file.display()
                    )
                })?
            }
            _ => BTreeMap::new(),
        };
        let entry = |dir: PathBuf| {
            // The directory may be a known one under another name.
            let absolute = std::path::absolute(&dir).ok()?;
            let drives =
                saved.values().filter(|point| point.parent().is_some() && absolute.starts_with(point));
            let mount_point = saved.get(&dir).or(drives.max())?.clone();
            Some((dir, mount_point))
        };
        Ok(Mounts {
            mount_points: settings.storage_dirs().into_iter().filter_map(entry).collect(),
            file: Some(file),
        })
    }

    /// The configured directories. An absent drive keeps the mount point that it had.
    pub(crate) fn drives(&self, settings: &Settings) -> Vec<Drive> {
        let drive = |dir: PathBuf| Drive {
            path: std::path::absolute(&dir).as_ref().unwrap_or(&dir).display().to_string(),
            mount_point: self
                .mount_points
                .get(&dir)
                .cloned()
                .or_else(|| mount_point(&dir))
                .map(|point| point.display().to_string()),
            is_default: settings.storage_dir.is_none(),
        };
        settings.storage_dirs().into_iter().map(drive).collect()
    }

    /// Whether an earlier start has used `dir` or its drive.
    pub(crate) fn knows(&self, dir: &Path) -> bool {
        self.mount_points.contains_key(dir)
    }

    /// Says what is wrong if `dir` holds no volume, and nothing is mounted where its drive was.
    pub(crate) fn problem(&self, dir: &Path) -> Option<String> {
        let expected = self.mount_points.get(dir)?;
        // Other errors come from a drive that is mounted but has failed.
        let is_empty = dir.join(LABEL).try_exists().is_ok_and(|exists| !exists);
        let is_unmounted = mount_point(expected).is_some_and(|actual| actual != *expected);
        (is_empty && is_unmounted).then(|| {
            format!(
                "storage_dir {}: no drive is mounted at {}. Mount it; to keep the volume without a drive of its own, delete {}",
                dir.display(),
                expected.display(),
                self.file.as_deref().unwrap_or(Path::new(MOUNTS_FILE)).display()
            )
        })
    }

    /// Waits up to `limit` for drives that are not mounted yet, because starting without one rebuilds its replicas.
    pub(crate) async fn wait(&self, limit: Duration) {
        let problem = || self.mount_points.keys().find_map(|dir| self.problem(dir));
        let Some(first) = problem() else { return };
        tracing::warn!(problem = first, "waiting up to {} s for a drive", limit.as_secs());
        systemd::starting("waiting for a drive to be mounted");
        let mounted = async {
            while problem().is_some() {
                tokio::time::sleep(MOUNT_POLL).await;
            }
        };
        _ = tokio::time::timeout(limit, mounted).await;
    }

    /// Records where these usable directories are mounted. The entries of the others stay.
    pub(crate) fn save<'a>(mut self, dirs: impl Iterator<Item = &'a PathBuf>) {
        let Some(file) = &self.file else { return };
        self.mount_points.extend(dirs.filter_map(|dir| Some((dir.clone(), mount_point(dir)?))));
        let Ok(text) = serde_json::to_string(&self.mount_points) else { return };
        // A broker must be able to start on a full drive.
        if !read_text(file).is_ok_and(|saved| saved == text)
            && let Err(error) = write_private(file, text.as_bytes())
        {
            tracing::warn!(%error, "cannot write {}; the next start may not notice a missing drive", file.display());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(data_dir: &Path, dir: &Path) -> Mounts {
        try_read(data_dir, dir).unwrap()
    }

    fn try_read(data_dir: &Path, dir: &Path) -> Result<Mounts, String> {
        let [data_dir, storage_dir] = [data_dir, dir].map(|path| Some(path.display().to_string()));
        Mounts::read(&Settings { data_dir, storage_dir, ..Settings::default() })
    }

    #[test]
    fn a_volume_is_missing_only_if_it_is_empty_and_its_mount_point_has_no_drive() {
        let data = tempfile::tempdir().unwrap();
        let drive = data.path().canonicalize().unwrap().join("drive");
        let dir = drive.join("log");
        read(data.path(), &dir).save([&dir].into_iter());
        let mounts = read(data.path(), &dir);
        assert!(mounts.knows(&dir) && mounts.problem(&dir).is_none(), "it never had a drive of its own");

        let golden = format!(r#"{{"{}":"{}"}}"#, dir.display(), drive.display());
        std::fs::write(data.path().join(MOUNTS_FILE), &golden).unwrap();
        read(data.path(), &dir).save([].into_iter());
        assert_eq!(read_text(data.path().join(MOUNTS_FILE)).unwrap(), golden);
        let mounts = read(data.path(), &dir);
        assert!(mounts.problem(&dir).unwrap().contains("no drive is mounted"));
        let renamed = drive.join("other");
        assert!(read(data.path(), &renamed).problem(&renamed).is_some());
        std::fs::create_dir_all(&dir).unwrap();
        assert!(mounts.problem(&dir).is_some());
        std::fs::write(dir.join(LABEL), "").unwrap();
        assert_eq!(mounts.problem(&dir), None, "the volume was copied there");
        std::fs::write(data.path().join(MOUNTS_FILE), &golden[..9]).unwrap();
        assert!(try_read(data.path(), &dir).unwrap_err().contains("every drive is mounted"));
    }
}
