//! The brokers behind a ready file: their addresses, processes and actual settings. Scope: read for each trial.
//! Invariants: a cell runs only if every broker has the settings that the cell names.

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;

use felix_wire::input;

use super::cell::{Cell, parse_cores};
use crate::target::{Node, Ready};
use crate::{proc, scrape};

pub struct Brokers {
    /// Empty for a single broker.
    pub cluster: Vec<Node>,
    /// Empty if the ready file has no `metrics_url`.
    pub metrics: Vec<SocketAddr>,
    /// Empty unless every broker is a process on this machine.
    pub pids: Vec<u32>,
}

impl Brokers {
    pub fn of(ready: &Ready) -> io::Result<Brokers> {
        let cluster = if ready.nodes.len() > 1 { ready.nodes.clone() } else { Vec::new() };
        let (urls, mut pids): (Vec<_>, Vec<_>) = if cluster.is_empty() {
            (ready.metrics_url.iter().collect(), vec![ready.pids.broker])
        } else {
            cluster.iter().map(|node| (&node.metrics_url, node.pid)).unzip()
        };
        // A stale or remote pid would charge another process's CPU time to the broker.
        if !pids.iter().all(|pid| is_server(*pid)) {
            pids.clear();
        }
        let metrics = urls.into_iter().map(|url| scrape::parse_url(url)).collect::<Result<_, _>>()?;
        Ok(Brokers { cluster, metrics, pids })
    }

    /// Reads the brokers' settings. A value on which they disagree lists each broker's, separated by ` / `.
    pub fn settings(&self) -> io::Result<BTreeMap<String, String>> {
        if self.metrics.is_empty() {
            return Err(io::Error::other("the ready file has no metrics_url"));
        }
        let mut all: BTreeMap<String, Vec<String>> = BTreeMap::new();
        for address in &self.metrics {
            for (key, value) in scrape::settings(*address)? {
                all.entry(key).or_default().push(value);
            }
        }
        let join = |values: Vec<String>| {
            if values.iter().all(|value| *value == values[0]) {
                values[0].clone()
            } else {
                values.join(" / ")
            }
        };
        Ok(all.into_iter().map(|(key, values)| (key, join(values))).collect())
    }

    /// Checks that running brokers are the ones that `cell` describes.
    pub fn check(&self, cell: &Cell) -> Result<(), String> {
        let (needed, listed) = (cell.topology.nodes as usize, self.cluster.len().max(1));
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
        let ready = serde_json::json!({"broker_addr": "127.0.0.1:1", "ca_file": "", "token_file": "", "tenant": "t",
            "namespace": "n", "pids": {"broker": std::process::id()}});
        assert!(Brokers::of(&serde_json::from_value(ready).unwrap()).unwrap().pids.is_empty());
    }
}
