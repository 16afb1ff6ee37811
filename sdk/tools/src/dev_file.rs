//! The ready file of `felix dev`, which is also the context that it saves. Scope: a value.
//! Invariants: every path in it is absolute; the file is complete or absent, mode 0600.
//! Not here: when it is written (`dev`), how commands use it (`settings`).

use std::fs::{File, TryLockError};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use crate::failure::{Failure, Kind, NO_CLUSTER, Outcome};
use crate::private_file;
pub use felix_sdk_client::internal::{DEFAULT_CONTEXT, context_path};

/// A directory next to the saved context with one file per `felix dev`, since the context describes only the latest.
const RUNNING: &str = "running";
/// The file in the data directory that a `felix dev` keeps locked.
pub const LOCK: &str = "lock";

/// Process ids of the control plane, the first broker and the gateway.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Pids {
    pub ctrl: u32,
    pub broker: u32,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub gateway: Option<u32>,
}

/// One broker. `pid` changes once a restarted process is ready.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DevNode {
    pub node_id: String,
    pub pid: u32,
    pub broker_addr: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub kafka_addr: Option<String>,
    pub metrics_url: String,
    pub data_dir: PathBuf,
}

/// The addresses and credentials of a `felix dev`. Unknown fields are ignored.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DevFile {
    /// The first broker's client address, `ip:port`.
    pub broker_addr: String,
    /// The first broker's Kafka address, with `--kafka`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub kafka_addr: Option<String>,
    /// With `--gateway`. Its certificate is from `ca_file`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub gateway_url: Option<String>,
    pub controlplane_url: String,
    /// Base of the broker's `/metrics`, `/live` and `/ready`.
    pub metrics_url: String,
    /// What clients of the broker have to trust (PEM).
    pub ca_file: PathBuf,
    /// Token for brokers, rewritten before it expires.
    pub token_file: PathBuf,
    /// Token for the control plane, rewritten before it expires.
    pub controlplane_token_file: PathBuf,
    pub tenant: String,
    pub namespace: String,
    /// The stream that exists from the start.
    pub stream: String,
    /// Where development tokens are minted, and with what secret.
    pub bootstrap_url: String,
    pub bootstrap_token_file: PathBuf,
    pub data_dir: PathBuf,
    pub pids: Pids,
    #[serde(default)]
    pub nodes: Vec<DevNode>,
}

impl DevFile {
    /// The client address of every broker.
    pub fn brokers(&self) -> Vec<String> {
        let others = self.nodes.iter().skip(1).map(|node| &node.broker_addr);
        [&self.broker_addr].into_iter().chain(others).cloned().collect()
    }

    /// # Errors `Unreachable` if the file is missing, since it exists as long as its cluster does; `Usage` if it is
    /// unreadable or malformed.
    pub fn read(path: &Path) -> Outcome<DevFile> {
        let shown = path.display();
        let text = felix_wire::text::read_text(path).map_err(|error| match error.kind() {
            std::io::ErrorKind::NotFound => Failure::new(
                Kind::Unreachable,
                format!(
                    "{NO_CLUSTER}: {shown} does not exist; start one with `felix dev --ready-file {shown}`"
                ),
            ),
            _ => Failure::usage(format!("{shown}: {error}")),
        })?;
        serde_json::from_str(&text).map_err(|error| {
            Failure::usage(format!(
                "{shown} is not a ready file of `felix dev`: {}",
                felix_wire::text::excerpt(&error.to_string())
            ))
        })
    }

    /// Whether its `felix dev` is running, which is when the data directory is locked. Its servers may be down.
    pub fn runs(&self) -> bool {
        let Ok(lock) = File::open(self.data_dir.join(LOCK)) else { return false };
        matches!(lock.try_lock_shared(), Err(TryLockError::WouldBlock))
    }

    /// Whether its `felix dev` has certainly ended: the lock file exists and is not locked.
    pub fn has_ended(&self) -> bool {
        File::open(self.data_dir.join(LOCK)).is_ok_and(|lock| lock.try_lock_shared().is_ok())
    }

    /// # Errors
    /// Any failure of writing.
    pub fn write(&self, path: &Path) -> std::io::Result<()> {
        let mut text = serde_json::to_vec_pretty(self)?;
        text.push(b'\n');
        private_file::write(path, &text)
    }
}

/// The path, next to `context`, of the running file for the `felix dev` that uses `data_dir`. Creates the directory,
/// and removes the files of killed clusters.
///
/// # Errors The directory cannot be created.
pub fn running_path(context: &Path, data_dir: &Path) -> std::io::Result<PathBuf> {
    let folder = running_folder(context);
    private_file::create_private_dir(&folder)?;
    for (path, _) in files_in(&folder) {
        if DevFile::read(&path).is_ok_and(|file| !file.runs()) {
            // Another process may have removed it.
            let _ = std::fs::remove_file(path);
        }
    }
    let mut hasher = DefaultHasher::new();
    data_dir.hash(&mut hasher);
    Ok(folder.join(format!("{:016x}.json", hasher.finish())))
}

/// The context at `path` if its `felix dev` is running, or else that of the most recently started running cluster.
/// `None` if nothing is saved.
///
/// # Errors As `DevFile::read`, for the context.
pub fn find_context(path: &Path) -> Outcome<Option<DevFile>> {
    let saved = path.exists().then(|| DevFile::read(path)).transpose()?;
    if saved.as_ref().is_some_and(DevFile::runs) {
        return Ok(saved);
    }
    Ok(last_running(path, None).or(saved))
}

/// When the cluster in `data_dir` stops, hands its context at `path` to the most recently started running cluster, or
/// removes the context if there is none.
pub fn pass_on(path: &Path, data_dir: &Path) {
    let heir = last_running(path, Some(data_dir));
    if heir.is_none_or(|file| file.write(path).is_err()) {
        // A missing file is fine.
        let _ = std::fs::remove_file(path);
    }
}

/// The most recently started running cluster registered next to `context`, other than the one in `except`.
fn last_running(context: &Path, except: Option<&Path>) -> Option<DevFile> {
    let mut candidates = files_in(&running_folder(context));
    candidates.sort_by_key(|(_, written)| std::cmp::Reverse(*written));
    let mut candidates = candidates.into_iter().filter_map(|(path, _)| DevFile::read(&path).ok());
    candidates.find(|file| Some(file.data_dir.as_path()) != except && file.runs())
}

fn running_folder(context: &Path) -> PathBuf {
    context.parent().unwrap_or(Path::new("")).join(RUNNING)
}

/// A directory's files with their modification times; empty if the directory is missing.
fn files_in(folder: &Path) -> Vec<(PathBuf, std::time::SystemTime)> {
    let entries = std::fs::read_dir(folder).into_iter().flatten().flatten();
    entries.filter_map(|entry| Some((entry.path(), entry.metadata().ok()?.modified().ok()?))).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use felix_sdk_client::internal::CONTEXT_DIR_ENV;

    #[test]
    fn contexts_are_found_in_the_first_folder_that_is_named() {
        let all = |name: &str| match name {
            CONTEXT_DIR_ENV => Some("/c".to_owned()),
            "XDG_CONFIG_HOME" => Some("/x".to_owned()),
            "HOME" => Some("/h".to_owned()),
            _ => None,
        };
        let path = |variable: &dyn Fn(&str) -> Option<String>| {
            context_path("dev", variable).map(|path| path.display().to_string())
        };
        assert_eq!(path(&all).as_deref(), Some("/c/dev.json"));
        assert_eq!(
            path(&|name| all(name).filter(|_| name != CONTEXT_DIR_ENV)).as_deref(),
            Some("/x/felix/dev.json")
        );
        assert_eq!(
            path(&|name| all(name).filter(|_| name == "HOME")).as_deref(),
            Some("/h/.config/felix/dev.json")
        );
        assert_eq!(path(&|_| None), None);
    }
}
