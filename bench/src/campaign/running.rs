//! Brokers that were running before the campaign, as a ready file describes them. Scope: one trial.
//! Invariants: a cell runs only if every broker has the settings that the cell names. The trial's streams are deleted,
//! even if this process is killed.

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use felix_process::input;

use super::server::{merge_settings, mismatch};
use super::{Campaign, CampaignError, Distributed};
use crate::agent::protocol::Job;
use crate::cluster::{catalog_cli, catalog_command};
use crate::proc;
use crate::results::Cell;
use crate::results::cell::parse_cores;
use crate::scrape;
use crate::scratch::Cleanup;
use crate::shape::Kind;
use crate::target::{self, Ready};

const RESTART_DEADLINE: Duration = Duration::from_secs(120);

/// Waits for EOF on standard input, which comes when we exit, then runs the command that deletes `$0`.
const CLEANUP: &str = r#"
    read -r _
    why=$("$@" 2>&1) || printf 'felix-bench: cannot delete %s: %s\n' "$0" "$why" >&2"#;

pub(crate) struct Running<'c> {
    distributed: &'c Distributed,
    file: &'c Path,
    cell: &'c Cell,
    pub ready: Ready,
    /// Empty if the ready file has no `metrics_url`.
    pub metrics: Vec<SocketAddr>,
    /// Empty unless every broker is a process on this machine.
    pub pids: Vec<u32>,
    created: Vec<(String, Cleanup)>,
}

impl<'c> Running<'c> {
    /// `None` if the campaign has no ready file.
    pub(crate) fn of(campaign: &'c Campaign, cell: &'c Cell) -> Result<Option<Running<'c>>, CampaignError> {
        let Some((distributed, file)) = campaign.distributed.as_ref().zip(campaign.ready_file()) else {
            return Ok(None);
        };
        let mut ready = Ready::read(file)?;
        let (urls, mut pids): (Vec<_>, Vec<_>) = if ready.nodes.len() < 2 {
            ready.nodes.clear();
            (ready.metrics_url.iter().collect(), vec![ready.pids.broker])
        } else {
            ready.nodes.iter().map(|node| (&node.metrics_url, node.pid)).unzip()
        };
        // A stale or remote pid would charge another process's CPU time to the broker.
        if !pids.iter().all(|pid| is_server(*pid)) {
            pids.clear();
        }
        let metrics = urls.into_iter().map(|url| scrape::parse_url(url)).collect::<Result<_, _>>()?;
        let running = Running { distributed, file, cell, ready, metrics, pids, created: Vec::new() };
        running.check().map_err(|why| mismatch(cell, &why))?;
        Ok(Some(running))
    }

    /// Points `job` at these brokers.
    pub(crate) fn describe(&self, job: &mut Job) -> Result<(), CampaignError> {
        let ready = self.ready.clone();
        (job.roots, job.token) =
            (target::read(&ready.ca_file)?, target::read(&ready.token_file)?.trim().into());
        (job.address, job.tenant, job.namespace) = (ready.broker_addr, ready.tenant, ready.namespace);
        job.routing.brokers = ready.nodes.into_iter().map(|node| (node.node_id, node.broker_addr)).collect();
        job.server_name.clone_from(&self.distributed.server_name);
        Ok(())
    }

    pub(crate) fn create(&mut self, name: &str, args: &[&str]) -> Result<(), CampaignError> {
        let (noun, felix, mut sh) = (self.cell.kind.noun(), catalog_cli(self.file)?, Command::new("sh"));
        sh.args(["-c", CLEANUP, name]).arg(felix.get_program()).args(felix.get_args());
        let cleanup = Cleanup::start(sh.args([noun, "rm", name, "--yes"]))?;
        catalog_command(noun, self.file, args)?;
        self.created.push((name.to_owned(), cleanup));
        Ok(())
    }

    pub(crate) fn settings(&self) -> io::Result<BTreeMap<String, String>> {
        if self.metrics.is_empty() {
            return Err(io::Error::other("the ready file has no metrics_url"));
        }
        Ok(merge_settings(
            &self.metrics.iter().copied().map(scrape::settings).collect::<Result<Vec<_>, _>>()?,
        ))
    }

    pub(crate) fn warn(&self) {
        if let Err(error) = self.settings() {
            eprintln!("Warning: the report will not have the broker's settings: {error}");
        }
        if self.pids.is_empty() {
            eprintln!("Warning: server CPU is not measured, because the ready file names no local broker");
        }
    }

    pub(crate) fn outage(&self, wait: impl FnOnce()) -> Result<(), String> {
        let is_down = || self.metrics.iter().any(|address| scrape::get(*address, "/ready").is_err());
        shell(self.distributed.kill_command.as_deref().unwrap_or_default())?;
        wait();
        let (was_down, deadline) = (is_down(), Instant::now() + RESTART_DEADLINE);
        shell(self.distributed.restart_command.as_deref().unwrap_or_default())?;
        while is_down() {
            if Instant::now() > deadline {
                return Err(format!("the broker was not ready {RESTART_DEADLINE:?} after its restart"));
            }
            std::thread::sleep(Duration::from_millis(20));
        }
        if was_down { Ok(()) } else { Err("every broker was still up after kill_command".to_owned()) }
    }

    fn check(&self) -> Result<(), String> {
        let (cell, Distributed { kill_command, restart_command, .. }) = (self.cell, self.distributed);
        if cell.kind == Kind::Failover && (kill_command.is_none() || restart_command.is_none()) {
            return Err("[distributed] needs kill_command and restart_command".to_owned());
        }
        if cell.broker_cores.is_some() {
            return Err(
                "broker_cores needs brokers that the campaign starts; choose other cells with --cell".into(),
            );
        }
        let (needed, listed) = (cell.topology.nodes as usize, self.ready.nodes.len().max(1));
        if needed != listed {
            return Err(format!("it has nodes = {needed}, but the ready file lists {listed}"));
        }
        let mut wanted = cell.broker.clone();
        wanted.extend(cell.shape.storage.fsync().map(|mode| ("fsync".to_owned(), mode.to_owned())));
        wanted.extend(cell.sets_cores.then(|| ("cores".to_owned(), cell.server_cores.clone())));
        if wanted.is_empty() {
            return Ok(());
        }
        let actual =
            self.settings().map_err(|error| format!("cannot read the broker's settings: {error}"))?;
        for (key, value) in &wanted {
            let found =
                actual.get(key).ok_or_else(|| format!("the broker does not report a setting {key}"))?;
            let same =
                if key == "cores" { parse_cores(found) == Some(cell.cores()) } else { is_same(value, found) };
            if !same {
                return Err(format!(
                    "it needs {key}={value}, but the broker runs with {key}={found}; restart the broker with that \
                     setting, or choose other cells with --cell"
                ));
            }
        }
        Ok(())
    }
}

impl Drop for Running<'_> {
    fn drop(&mut self) {
        for (name, _cleanup) in self.created.drain(..) {
            if let Err(error) = catalog_command(self.cell.kind.noun(), self.file, &["rm", &name, "--yes"]) {
                eprintln!("felix-bench: cannot delete {name}: {error}");
            }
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

/// Whether `pid` is a local broker or sink.
fn is_server(pid: u32) -> bool {
    let name = std::fs::read_to_string(proc::folder(pid).join("comm")).unwrap_or_default();
    name.starts_with("felix-b")
}

/// Compares two spellings of a size, number, boolean or choice.
fn is_same(wanted: &str, found: &str) -> bool {
    input::choice(wanted, &[found]).is_ok()
        || input::size(wanted).is_ok_and(|bytes| input::size(found) == Ok(bytes))
        || input::boolean(wanted).is_ok_and(|on| on.to_string() == found)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn settings_are_compared_by_value() {
        assert!(is_same("33554432", "32MiB") && is_same("yes", "true") && is_same("Drop-New", "drop_new"));
        assert!(!is_same("32MB", "32MiB") && !is_same("on", "false") && !is_same("none", "none / periodic"));
    }

    #[test]
    fn a_pid_that_is_not_a_broker_is_not_measured() {
        assert!(!is_server(std::process::id()));
    }
}
