//! Handles Ctrl-C and SIGTERM. Scope: per command that runs until interrupted.
//! Invariants: the command handles the first signal; the process exits on a second signal, or if the command has not
//! finished within `PATIENCE` (as when it is blocked writing to a pipe that is not read).

use std::time::Duration;

#[cfg(unix)]
use tokio::signal::unix::{Signal as Interrupts, Signal as Terminations, SignalKind, signal};
#[cfg(windows)]
use tokio::signal::windows::{CtrlBreak as Terminations, CtrlC as Interrupts, ctrl_break, ctrl_c};
use tokio::sync::watch;

use crate::failure::{Failure, Outcome};

/// How long a command has to finish after the first signal.
const PATIENCE: Duration = Duration::from_secs(15);
/// How long a command that listens for [`Interrupt::overdue`] then has to report its outcome.
const REPORT_TIME: Duration = Duration::from_secs(2);
/// The status of a forced exit (128 + SIGINT).
const FORCED_STATUS: i32 = 130;

/// Reports the first signal.
#[derive(Clone)]
pub struct Interrupt {
    happened: watch::Receiver<bool>,
    overdue: watch::Sender<bool>,
}

impl Interrupt {
    /// Returns once the first signal has arrived.
    pub async fn wait(&mut self) {
        // The sender lives in a task that ends with the process.
        let _ = self.happened.wait_for(|happened| *happened).await;
    }

    /// Returns when the process is about to be ended. Awaiting it delays the end by up to two seconds.
    pub async fn overdue(&self) {
        let _ = self.overdue.subscribe().wait_for(|overdue| *overdue).await;
    }

    pub fn happened(&self) -> bool {
        *self.happened.borrow()
    }
}

/// Starts listening for signals on the caller's runtime.
///
/// # Errors
/// When signals cannot be handled.
pub fn first() -> Outcome<Interrupt> {
    let mut signals = Signals::listen()?;
    let (event, happened) = watch::channel(false);
    let interrupt = Interrupt { happened, overdue: watch::Sender::new(false) };
    let overdue = interrupt.overdue.clone();
    tokio::spawn(async move {
        signals.next().await;
        event.send_replace(true);
        // Wait for a second signal or the timeout.
        let _ = tokio::time::timeout(PATIENCE, signals.next()).await;
        if overdue.send(true).is_ok() {
            tokio::time::sleep(REPORT_TIME).await;
        }
        std::process::exit(FORCED_STATUS);
    });
    Ok(interrupt)
}

/// SIGINT and SIGTERM, or on Windows Ctrl-C and Ctrl-Break.
pub struct Signals {
    interrupt: Interrupts,
    terminate: Terminations,
}

impl Signals {
    /// # Errors
    /// When signals cannot be handled.
    pub fn listen() -> Outcome<Signals> {
        #[cfg(unix)]
        let (interrupt, terminate) = (signal(SignalKind::interrupt()), signal(SignalKind::terminate()));
        #[cfg(windows)]
        let (interrupt, terminate) = (ctrl_c(), ctrl_break());
        let failed = |error| Failure::other(format!("cannot handle signals: {error}"));
        Ok(Signals { interrupt: interrupt.map_err(failed)?, terminate: terminate.map_err(failed)? })
    }

    /// Waits for the next signal. Cancel-safe.
    pub async fn next(&mut self) {
        tokio::select! {
            _ = self.interrupt.recv() => {}
            _ = self.terminate.recv() => {}
        }
    }
}
