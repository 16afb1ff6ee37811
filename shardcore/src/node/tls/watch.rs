//! Signals when watched files may have changed: on a change in their directories, on SIGHUP, and every half minute.
//! Scope: per process, on the admin thread.
//! Invariants: no change goes unnoticed for longer than the poll interval, even where the system cannot watch files.
//! Not here: what changed; the caller compares contents.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use notify::{RecursiveMode, Watcher};
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::sync::Notify;
use tokio::time::{Instant, sleep_until};

/// Upper bound on how long a change stays unseen where the system reports nothing.
const POLL: Duration = Duration::from_secs(30);
/// Files of a pair are written one after the other; wait for the second.
const SETTLE: Duration = Duration::from_millis(100);

/// Watches directories for changes.
pub(crate) struct FileWatch {
    changed: Arc<Notify>,
    hangup: Option<Signal>,
    /// When to poll next, regardless of notifications.
    look_at: Instant,
    /// Sends notifications until it is dropped. `None` if watching is not possible, which leaves only polling.
    _watcher: Option<notify::RecommendedWatcher>,
}

impl FileWatch {
    /// Starts watching. A directory that cannot be watched is polled.
    pub(crate) fn start(folders: &[PathBuf]) -> FileWatch {
        let changed = Arc::new(Notify::new());
        let notifier = Arc::clone(&changed);
        let watcher = notify::recommended_watcher(move |event: notify::Result<notify::Event>| {
            // Reading the files causes events too, and reacting to those would loop forever.
            if event.map_or(true, |event| !event.kind.is_access()) {
                notifier.notify_one();
            }
        });
        let watcher = watcher.and_then(|mut watcher| {
            for folder in folders {
                watcher.watch(folder, RecursiveMode::NonRecursive)?;
            }
            Ok(watcher)
        });
        if let Err(error) = &watcher {
            tracing::warn!(%error, poll_s = POLL.as_secs(), "cannot watch the certificate directories; polling");
        }
        FileWatch {
            changed,
            hangup: signal(SignalKind::hangup()).ok(),
            look_at: Instant::now() + POLL,
            _watcher: watcher.ok(),
        }
    }

    /// Returns when the files should be checked again. Cancelling it loses nothing.
    pub(crate) async fn wait(&mut self) {
        loop {
            let hangup = async {
                match &mut self.hangup {
                    Some(signal) => signal.recv().await,
                    None => std::future::pending().await,
                }
            };
            tokio::select! {
                () = self.changed.notified() => self.look_at = self.look_at.min(Instant::now() + SETTLE),
                _ = hangup => self.look_at = Instant::now(),
                () = sleep_until(self.look_at) => {
                    self.look_at = Instant::now() + POLL;
                    return;
                }
            }
        }
    }
}
