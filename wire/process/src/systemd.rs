//! Reports a server's state to systemd. Without `NOTIFY_SOCKET`, nothing is sent.
//! Errors are ignored: a server must keep running when its service manager does not listen.

use sd_notify::{NotifyState, notify};

/// Shows what the server is waiting for in `systemctl status`.
pub fn starting(reason: &str) {
    _ = notify(&[NotifyState::Status(reason)]);
}

/// Completes `systemctl start`.
pub fn ready() {
    _ = notify(&[NotifyState::Ready, NotifyState::Status("serving")]);
}

/// Completes `systemctl start` after a while even if the server still waits for other machines, because units that are
/// ordered after `multi-user.target` would wait as long. The status keeps its text.
pub async fn limit_start<F: Future>(sleep: impl FnOnce(std::time::Duration) -> F) {
    sleep(std::time::Duration::from_secs(10)).await;
    _ = notify(&[NotifyState::Ready]);
}

/// Reports that a graceful shutdown has begun.
pub fn stopping() {
    _ = notify(&[NotifyState::Stopping, NotifyState::Status("draining")]);
}

/// Pings the watchdog forever, if the unit has one. Spawn it on the runtime whose hang should restart the server.
pub async fn feed_watchdog<F: Future>(sleep: impl Fn(std::time::Duration) -> F) {
    let Some(timeout) = sd_notify::watchdog_enabled() else { return };
    loop {
        _ = notify(&[NotifyState::Watchdog]);
        sleep(timeout / 4).await;
    }
}
