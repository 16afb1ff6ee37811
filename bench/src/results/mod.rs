//! The stored result of a run. Scope: plain values.
//! Owns: the format of `result.json`, the metrics derived from counts, the cells (`cell`), published figures to compare
//! with (`reference`) and the directory of a run (`folder`).
//! Invariants: a result holds its preflight; throughput says where it was counted; a trial's ledger accounts for every
//! record that was sent.
//! Not here: measuring (`campaign`), charts (`report`).

pub(crate) mod cell;
pub(crate) mod folder;
pub(crate) mod reference;

use std::collections::BTreeMap;
use std::path::PathBuf;

use felix_sdk::Compression;
use serde::{Deserialize, Serialize};

pub use cell::Cell;
pub(crate) use cell::{CellError, Topology};
pub(crate) use folder::FolderError;
pub use folder::RunFolder;
use reference::Reference;

use crate::machine::Machine;
use crate::measure::{CpuUse, LatencySummary, Outcome, Spread};
use crate::preflight::{CpuNoise, Host, Preflight, Qualification, Remark, SizeProbe, narrow_path};

/// The format version of `result.json`.
pub(crate) const RESULT_VERSION: u32 = 1;

/// A whole run.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct RunResult {
    pub version: u32,
    pub name: String,
    pub started_unix_s: f64,
    pub ended_unix_s: f64,
    /// Of the first broker host.
    pub preflight: Preflight,
    pub programs: Vec<Program>,
    pub trials: u32,
    pub client_cpu: usize,
    /// Generators on other machines; empty when the load was generated locally.
    pub agents: Vec<AgentFacts>,
    #[serde(default)]
    pub broker_hosts: Vec<HostFacts>,
    #[serde(default)]
    pub load_hosts: Vec<HostFacts>,
    #[serde(default)]
    pub storage_dirs: Vec<PathBuf>,
    /// The broker settings from the command line.
    #[serde(default)]
    pub overrides: Vec<String>,
    /// The argument of `--payloads`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub payload_file: Option<String>,
    pub cells: Vec<CellResult>,
    #[serde(default)]
    pub reference: Option<Reference>,
}

/// A program that took part.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Program {
    pub name: String,
    /// The version that it reports.
    pub version: String,
    pub bytes: u64,
    pub sha256: String,
    /// The commit of its directory, if that is in a repository.
    pub commit: Option<String>,
}

/// A machine in one of its roles.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct HostFacts {
    pub name: String,
    pub machine: Machine,
    /// The CPUs of this role.
    pub cpus: Vec<usize>,
    pub memory_bytes: u64,
    /// Its `felix-bench`.
    pub program: PathBuf,
    pub preflight: Option<Preflight>,
    /// The synced write rate of all its drives.
    pub disk_mb_per_s: Option<f64>,
    /// What all load hosts together can send to one broker host.
    pub network_mb_per_s: Option<f64>,
}

/// A generator on another machine.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct AgentFacts {
    pub address: String,
    /// Its clock minus ours, seconds; starts and windows are corrected by it.
    pub clock_offset_s: f64,
    /// The shortest round trip, from which the offset was taken. The offset is accurate to half of it.
    pub round_trip_s: f64,
    pub host: Host,
    pub noise: CpuNoise,
    /// Probes of the path from the agent to the first broker host and back.
    pub path: Vec<SizeProbe>,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct CellResult {
    pub cell: Cell,
    pub trials: Vec<Trial>,
    /// The settings that the brokers reported. Empty if they reported none.
    #[serde(default)]
    pub broker_settings: BTreeMap<String, String>,
    /// Why the cell's last trial has no result.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub error: Option<String>,
}

/// Where batches were counted.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum CountedAt {
    /// By the broker's own counters, each second.
    #[default]
    Broker,
    /// By the generator, over the window: the server has no counters.
    Generator,
}

/// One run of one cell.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct Trial {
    pub number: u32,
    pub started_unix_s: f64,
    pub counted_at: CountedAt,
    /// The number of intervals behind the median rate.
    pub intervals: usize,
    pub batches_per_s: f64,
    pub messages_per_s: f64,
    /// Payload, 10^6 bytes a second.
    pub mb_per_s: f64,
    /// CPU time of the server.
    pub server: Option<CpuUse>,
    /// The server's CPU seconds per 10^9 payload bytes, and per 10^6 records, appended over the same period.
    pub server_s_per_gb: Option<f64>,
    pub server_s_per_million: Option<f64>,
    pub client_s_per_gb: Option<f64>,
    /// Records that all subscribers together received in the window, and the server's whole CPU time divided by them.
    pub deliveries_per_s: Option<f64>,
    pub server_us_per_delivery: Option<f64>,
    /// Publishes appended, by core of the broker.
    pub appended_by_core: BTreeMap<u32, f64>,
    pub ack: LatencySummary,
    pub service: LatencySummary,
    pub queueing: LatencySummary,
    pub delivery: LatencySummary,
    pub law: Law,
    pub ledger: Ledger,
    /// The disk's performance just before the trial, for durable cells.
    pub disk: Option<Qualification>,
    pub load_average: f64,
    pub generators: Vec<Outcome>,
    #[serde(default)]
    pub usage: Usage,
    #[serde(default)]
    pub counts: Counts,
    /// The stream's compression. An older saved result has no codec here if its baseline ran uncompressed.
    #[serde(default)]
    pub compression: Compression,
}

/// Metrics from the brokers' counters, which a noisy machine hardly changes.
#[derive(Debug, Clone, Copy, Default, PartialEq, Serialize, Deserialize)]
pub struct Counts {
    /// Counting publishes and group requests.
    pub records_per_request: Option<f64>,
    /// Buffers handed to QUIC for each MB of events.
    pub chunks_per_mb: Option<f64>,
    /// Bytes read from segments for each byte of events.
    pub read_amplification: Option<f64>,
    /// The most resident memory of all servers together.
    pub peak_bytes: Option<u64>,
    /// What one replica's log holds for each record of an application cell.
    pub stored_bytes_per_record: Option<f64>,
    /// What all brokers sent each other, and their durable writes and syncs, over the whole trial.
    pub peer_bytes_per_record: Option<f64>,
    pub syncs_per_1000_records: Option<f64>,
    /// Connections to all brokers at the end of the window.
    pub client_connections: Option<f64>,
    /// Frames from clients.
    pub frames_per_record: Option<f64>,
    pub datagrams_in_per_record: Option<f64>,
    pub datagrams_in_per_delivery: Option<f64>,
    /// The bytes of events that the busiest core of a single broker sent, divided by the mean of its cores.
    pub delivery_skew: Option<f64>,
}

/// A broker that ran more cores than it had CPUs.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct SharedCpus {
    pub cores: usize,
    pub cpus: usize,
}

/// How much of each resource a trial used, where that is known.
#[derive(Debug, Clone, Copy, Default, Serialize, Deserialize)]
pub struct Usage {
    /// The CPUs that the servers were given.
    pub cores: Option<f64>,
    pub shared_cpus: Option<SharedCpus>,
    /// The busiest core, or all CPUs together if the server's threads move between them.
    pub core_percent: Option<f64>,
    /// Payload, as a share of the rate that was measured before the campaign.
    pub disk_percent: Option<f64>,
    pub network_percent: Option<f64>,
    /// The busiest agent.
    pub generator_percent: Option<f64>,
}

/// Little's law: the number in flight is the rate times the mean latency.
#[derive(Debug, Clone, Copy, Default, PartialEq, Serialize, Deserialize)]
pub struct Law {
    /// Batches in flight by the law, from the measured rate and the mean service time.
    pub in_flight: f64,
    /// Batches that may be in flight by the shape, all streams together.
    pub allowed: f64,
    /// Open loop: batches in flight and waiting to be sent, from the rate and the mean of the whole wait.
    pub in_system: f64,
}

/// Where the records went.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Ledger {
    pub sent: u64,
    pub refused: u64,
    /// Sent, and neither acknowledged nor refused by the end.
    pub unanswered: u64,
    /// Records appended, by the broker's counters; absent if the server has none.
    pub accepted: Option<u64>,
    /// Records that the broker dropped because the cell sets `shed`.
    #[serde(default)]
    pub shed: u64,
    /// Records written to event streams, by the broker's counters.
    pub broker_delivered: Option<u64>,
    /// Records that all readers together had to see, and what they saw.
    pub expected: u64,
    pub delivered: u64,
    pub missing: u64,
    pub repeated: u64,
}

impl Ledger {
    /// Whether every sent record was appended, refused, shed or unanswered, and every reader saw all records.
    #[must_use]
    pub fn is_balanced(&self) -> bool {
        let (least, most) = self.accepted_bounds();
        let appended = self.accepted.is_none_or(|accepted| (least..=most).contains(&accepted));
        appended && self.delivered == self.expected && self.missing == 0 && self.repeated == 0
    }

    /// The fewest and the most records that the brokers can have appended for this load.
    pub(crate) fn accepted_bounds(&self) -> (u64, u64) {
        let most = self.sent.saturating_sub(self.refused + self.shed);
        (most.saturating_sub(self.unanswered), most)
    }

    /// Balanced, and nothing refused or left unanswered.
    #[must_use]
    pub fn is_clean(&self) -> bool {
        self.is_balanced() && self.refused == 0 && self.unanswered == 0
    }
}

impl AgentFacts {
    #[must_use]
    pub fn largest_datagram(&self) -> Option<u16> {
        self.path.iter().filter(|size| size.arrived).map(|size| size.bytes).max()
    }
}

impl Trial {
    /// The CPUs that the servers kept busy.
    #[must_use]
    pub fn server_cpus(&self) -> Option<f64> {
        Some(self.server_s_per_gb? * self.mb_per_s / 1e3)
    }

    /// Throughput during the outage and after the restart, as percentages of the throughput before the kill.
    #[must_use]
    pub fn failover_percent(&self) -> Option<(f64, f64)> {
        let sum = |third: usize| -> Option<f64> {
            self.generators.iter().map(|outcome| Some(outcome.failover_batches?[third] as f64)).sum()
        };
        let before = sum(0).filter(|batches| *batches > 0.0)?;
        Some((100.0 * sum(1)? / before, 100.0 * sum(2)? / before))
    }
}

impl CellResult {
    #[must_use]
    pub fn new(cell: Cell) -> CellResult {
        CellResult { cell, trials: Vec::new(), broker_settings: BTreeMap::new(), error: None }
    }

    /// The median of one metric.
    #[must_use]
    pub fn median(&self, metric: impl Fn(&Trial) -> Option<f64>) -> Option<f64> {
        self.spread(metric).map(|spread| spread.median)
    }

    /// One metric over the trials that have it.
    #[must_use]
    pub fn spread(&self, metric: impl Fn(&Trial) -> Option<f64>) -> Option<Spread> {
        Spread::of(self.trials.iter().filter_map(metric))
    }

    /// Payload throughput, MB/s.
    #[must_use]
    pub fn throughput(&self) -> Option<Spread> {
        self.spread(|trial| Some(trial.mb_per_s))
    }

    /// Set if its brokers ran more cores than they had CPUs.
    #[must_use]
    pub fn shared_cpus(&self) -> Option<SharedCpus> {
        self.trials.first()?.usage.shared_cpus
    }

    #[must_use]
    pub fn is_clean(&self) -> bool {
        !self.trials.is_empty() && self.trials.iter().all(|trial| trial.ledger.is_clean())
    }
}

impl RunResult {
    #[must_use]
    pub fn is_clean(&self) -> bool {
        self.cells.iter().all(CellResult::is_clean) && self.trials_done() == self.trials_planned()
    }

    #[must_use]
    pub fn trials_done(&self) -> usize {
        self.cells.iter().map(|cell| cell.trials.len()).sum()
    }

    #[must_use]
    pub fn trials_planned(&self) -> usize {
        self.cells.len() * self.trials as usize
    }

    /// What the checks found on each machine.
    #[must_use]
    pub fn warnings(&self) -> Vec<String> {
        let mut found = BTreeMap::<String, Vec<&str>>::new();
        let mut add = |remark: &Remark, host| {
            found.entry(format!("{:?}: {}", remark.weight, remark.line())).or_default().push(host);
        };
        for HostFacts { name, preflight, .. } in &self.broker_hosts {
            preflight.iter().flat_map(|preflight| &preflight.remarks).for_each(|remark| add(remark, name));
        }
        let mtu = self.cells.iter().map(|cell| cell.cell.shape.mtu).max().unwrap_or(0);
        for agent in &self.agents {
            narrow_path(mtu, agent.largest_datagram().unwrap_or(0))
                .inspect(|remark| add(remark, &agent.address));
        }
        found.into_iter().map(|(line, hosts)| format!("{line} ({})", hosts.join(", "))).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_ledger_balances_when_every_record_is_accounted_for() {
        let whole =
            Ledger { sent: 100, accepted: Some(100), expected: 200, delivered: 200, ..Ledger::default() };
        assert!(whole.is_balanced() && whole.is_clean());
        let refused = Ledger { refused: 10, accepted: Some(90), ..whole };
        assert!(refused.is_balanced() && !refused.is_clean());
        assert!(!Ledger { accepted: Some(100), ..refused }.is_balanced(), "refused and appended");
        assert!(Ledger { shed: 10, accepted: Some(90), ..whole }.is_clean());
        let open = Ledger { unanswered: 10, accepted: Some(95), ..whole };
        assert!(open.is_balanced() && !open.is_clean());
        assert!(!Ledger { accepted: Some(89), ..open }.is_balanced(), "acknowledged and not appended");
        assert!(!Ledger { accepted: Some(99), ..whole }.is_balanced());
        assert!(!Ledger { delivered: 199, missing: 1, ..whole }.is_balanced());
        assert!(!Ledger { repeated: 1, ..whole }.is_balanced());
        assert!(Ledger { accepted: None, ..whole }.is_clean(), "a server that does not count");
    }
}
