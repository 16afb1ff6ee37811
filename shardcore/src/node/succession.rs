//! The evidence that this process succeeds the node's last one, and is not a copy that runs alongside it.
//! Scope: per process. Owns: two files in `data_dir`, or else in the first volume.
//! Invariants: a copy that has met its live original does not start again until an operator allows it. Otherwise a
//! supervisor would retry until the original was down for a moment.
//! Not here: the decision (the control plane's `registry`).

use std::net::SocketAddr;
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;
use std::time::Duration;

use felix_control::{NodeIdentity, Rejection};
use felix_runtime::Tick;
use felix_wire::text::{read_text, write_private};

use super::NodeError;
use super::config::Settings;

/// One line: the id of the last registered process that exited by itself, in decimal.
const STOPPED_FILE: &str = ".felix-stopped";
/// Empty, so that it fits on a full drive.
const DUPLICATE_FILE: &str = ".felix-duplicate";
/// A hung drive must not prevent the exit.
const WRITE_WAIT: Duration = Duration::from_secs(2);

/// What the control plane has decided about this process.
#[derive(Clone, Copy, Debug, Default)]
enum Standing {
    #[default]
    Unknown,
    Waiting {
        since: Tick,
    },
    Admitted,
    Duplicate,
}

/// This process's claim to the node id.
#[derive(Debug, Default)]
pub(crate) struct Succession {
    directory: Option<PathBuf>,
    locks: Vec<String>,
    stopped_process: Option<u64>,
    standing: Standing,
}

/// Fails if the broker's data is known to be a duplicate.
pub(crate) fn check_not_duplicate(settings: &Settings) -> Result<(), NodeError> {
    let marker = directory(settings).map(|directory| directory.join(DUPLICATE_FILE));
    marker.filter(|path| path.exists()).map_or(Ok(()), |path| Err(NodeError::Duplicate(path)))
}

fn directory(settings: &Settings) -> Option<PathBuf> {
    settings.data_dir.as_ref().map(PathBuf::from).or_else(|| settings.storage_dirs().into_iter().next())
}

impl Succession {
    /// For a process that has bound the client address `bound`, and locks its volumes before it registers.
    pub(crate) fn new(
        settings: &Settings,
        kernel_boot: [u8; 16],
        volume_boots: &[[u8; 16]],
        bound: SocketAddr,
    ) -> Succession {
        let hex = |id: &[u8; 16]| format!("{:032x}", u128::from_be_bytes(*id));
        let mut locks: Vec<String> = volume_boots.iter().map(hex).collect();
        if locks.is_empty() {
            // Without storage nothing can be stale, so the newest process on the same machine wins.
            locks.push(hex(&kernel_boot));
        }
        if let Ok(network) = std::fs::metadata("/proc/self/ns/net") {
            locks.push(format!("{}/{}/{bound}", hex(&kernel_boot), network.ino()));
        }
        let directory = directory(settings);
        let stopped = directory.as_ref().and_then(|directory| read_text(directory.join(STOPPED_FILE)).ok());
        let stopped_process = stopped.and_then(|line| line.trim().parse().ok());
        Succession { directory, locks, stopped_process, standing: Standing::Unknown }
    }

    /// Adds the evidence to a registration.
    pub(crate) fn attach(&self, identity: NodeIdentity, now: Tick) -> NodeIdentity {
        let waited_ms = match self.standing {
            Standing::Waiting { since } => now.saturating_since(since).as_millis() as u64,
            _ => 0,
        };
        NodeIdentity {
            locks: self.locks.clone(),
            stopped_process: self.stopped_process,
            waited_ms,
            ..identity
        }
    }

    /// The control plane has accepted a registration.
    pub(crate) fn admitted(&mut self) {
        self.standing = Standing::Admitted;
    }

    /// The control plane has rejected a registration.
    pub(crate) fn rejected(&mut self, rejection: Rejection, now: Tick) {
        self.standing = match (self.standing, rejection) {
            (Standing::Unknown, Rejection::NodeInUse) => Standing::Waiting { since: now },
            (Standing::Waiting { .. }, Rejection::Superseded) => Standing::Duplicate,
            (standing, _) => standing,
        };
    }

    /// Records the outcome for the next start. Call it once the cores have stopped.
    pub(crate) async fn record_exit(&self, process: u64) {
        let (name, text) = match self.standing {
            Standing::Admitted => (STOPPED_FILE, format!("{process}\n")),
            Standing::Duplicate => (DUPLICATE_FILE, String::new()),
            Standing::Unknown | Standing::Waiting { .. } => return,
        };
        let Some(path) = self.directory.as_ref().map(|directory| directory.join(name)) else { return };
        let write = tokio::task::spawn_blocking(move || {
            if let Err(error) = write_private(&path, text.as_bytes()) {
                tracing::warn!(%error, "cannot write {}", path.display());
            }
        });
        let _ = tokio::time::timeout(WRITE_WAIT, write).await;
    }
}
