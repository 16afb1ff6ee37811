//! Keeps one broker down for the middle third of a failover cell's window. Scope: one trial.
//! Invariants: a broker that was killed is restarted, even if the load ends early.

use std::process::{Command, Stdio};
use std::sync::mpsc::{Receiver, RecvTimeoutError};
use std::time::{Duration, Instant};

use rustix::process::Signal;

use super::brokers::Brokers;
use crate::cluster::{end_by_id, signal};
use crate::scrape::{self, Page};
use crate::shape::Shape;
use crate::watch::APPENDED;

const POLL: Duration = Duration::from_millis(20);
const RESTART_DEADLINE: Duration = Duration::from_secs(120);

/// How to take the broker down.
pub enum Outage<'c> {
    /// `felix dev` would restart the broker at once, so it is suspended for the outage.
    Dev {
        supervisor: u32,
        broker: u32,
    },
    Commands {
        kill: &'c str,
        restart: &'c str,
    },
}

impl Outage<'_> {
    /// Returns once every broker is ready again. The sender of `load` is dropped when the load ends.
    pub fn run(&self, brokers: &Brokers, shape: &Shape, load: &Receiver<()>) -> Result<(), String> {
        let wait = |time| load.recv_timeout(time) == Err(RecvTimeoutError::Timeout);
        let appended = || Page::read_all(&brokers.metrics).map(|page| page.total(APPENDED));
        let before = appended().ok_or("cannot read the metrics of every broker")?;
        // The first append marks the start of the warm-up.
        while appended().is_none_or(|now| now <= before) && wait(POLL) {}
        let third = shape.duration() / 3;
        if !wait(shape.warmup() + third) {
            return Err("the load ended before the kill".to_owned());
        }
        let restart_at = Instant::now() + third;
        self.kill()?;
        wait(restart_at.saturating_duration_since(Instant::now()));
        let is_down = || brokers.metrics.iter().any(|address| scrape::get(*address, "/ready").is_err());
        let was_down = is_down();
        self.restart()?;
        if !was_down {
            return Err("every broker was still up after kill_command".to_owned());
        }
        while is_down() {
            if restart_at.elapsed() > RESTART_DEADLINE {
                return Err(format!(
                    "the broker was not ready {} s after its restart",
                    RESTART_DEADLINE.as_secs()
                ));
            }
            std::thread::sleep(POLL);
        }
        Ok(())
    }

    fn kill(&self) -> Result<(), String> {
        match *self {
            Outage::Dev { supervisor, broker } => {
                signal(supervisor, Signal::STOP);
                end_by_id(broker, "felix-broker");
                Ok(())
            }
            Outage::Commands { kill, .. } => shell(kill),
        }
    }

    fn restart(&self) -> Result<(), String> {
        match *self {
            Outage::Dev { supervisor, .. } => {
                signal(supervisor, Signal::CONT);
                Ok(())
            }
            Outage::Commands { restart, .. } => shell(restart),
        }
    }
}

fn shell(command: &str) -> Result<(), String> {
    match Command::new("sh").args(["-c", command]).stdin(Stdio::null()).stdout(Stdio::null()).status() {
        Ok(status) if status.success() => Ok(()),
        Ok(status) => Err(format!("`{command}` failed with {status}")),
        Err(error) => Err(format!("cannot run `{command}`: {error}")),
    }
}
