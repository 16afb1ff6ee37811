//! What an agent knows about each pair, and its log, metrics and probes. Scope: per process.
//! Invariants: the listener has no authentication, so it changes nothing and reveals no reasons.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use axum::Router;
use axum::http::StatusCode;
use axum::routing::get;
use felix_process::journal::Priority;
use felix_sdk_tools::output::remark_as;
use felix_sdk_tools::{date, probes};
use felix_wire::client::Records;
use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, NoLabelSet};
use prometheus_client::metrics::MetricType;
use prometheus_client::registry::Registry;

use super::Outcome;
use super::checkpoint::Checkpoint;
use super::file::Pair;
use super::state::{Lag, Problem, State};

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Phase {
    #[default]
    Starting,
    Copying,
    Standby,
    Retrying,
    Stopped,
    Promoted,
}

/// One pair, shared by its tasks.
#[derive(Clone, Debug)]
pub struct Live {
    pair: Pair,
    facts: Arc<Mutex<Facts>>,
}

#[derive(Debug, Default)]
pub struct Facts {
    pub phase: Phase,
    reason: Option<String>,
    pub state: State,
    /// Why shards are not being copied.
    pub faults: BTreeMap<u32, String>,
    /// Why the lag cannot be measured. A subscription retries for much longer before it fails.
    source_fault: Option<String>,
    records: u64,
    bytes: u64,
}

struct Metric {
    name: &'static str,
    help: &'static str,
    kind: MetricType,
    value: fn(&Facts) -> f64,
}

const METRICS: [Metric; 8] = [
    Metric {
        name: "records",
        help: "Records copied.",
        kind: MetricType::Counter,
        value: |facts| facts.records as f64,
    },
    Metric {
        name: "bytes",
        help: "Bytes copied.",
        kind: MetricType::Counter,
        value: |facts| facts.bytes as f64,
    },
    gauge("lag_records", "Records that are not copied yet.", |facts| facts.state.lag.records as f64),
    gauge("lag_seconds", "Age of the oldest record that is not copied yet.", |facts| {
        facts.state.lag.seconds()
    }),
    gauge("source_seen_timestamp_seconds", "When the lag was last measured.", |facts| {
        facts.state.lag.seen_ms as f64 / 1e3
    }),
    gauge("group_warnings", "Reasons why group positions are not copied.", |facts| {
        facts.state.warnings.len() as f64
    }),
    gauge("settings_warnings", "1 if the source's settings are not copied.", |facts| {
        facts.state.settings_warning.is_some().into()
    }),
    gauge("lost_records", "Copied records that only the source still holds.", |facts| {
        facts.state.lost_records as f64
    }),
];

const fn gauge(name: &'static str, help: &'static str, value: fn(&Facts) -> f64) -> Metric {
    Metric { name, help, kind: MetricType::Gauge, value }
}

impl Phase {
    const ALL: [Phase; 6] =
        [Phase::Starting, Phase::Copying, Phase::Standby, Phase::Retrying, Phase::Stopped, Phase::Promoted];

    /// The phase of an active agent.
    pub fn of(problem: Option<&Problem>) -> Phase {
        problem
            .map_or(Phase::Copying, |problem| if problem.stopped { Phase::Stopped } else { Phase::Retrying })
    }

    pub fn name(self) -> String {
        format!("{self:?}").to_lowercase()
    }
}

impl Live {
    pub fn new(pair: Pair) -> Live {
        Live { pair, facts: Arc::default() }
    }

    pub fn lock(&self) -> MutexGuard<'_, Facts> {
        self.facts.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub fn state(&self) -> State {
        self.lock().state.clone()
    }

    /// Keeps the more recent lag of the two states, and returns the old state.
    pub fn replace_state(&self, mut state: State) -> State {
        let current = &mut self.lock().state;
        if current.source_id == state.source_id && current.lag.seen_ms > state.lag.seen_ms {
            state.lag = current.lag.clone();
        }
        std::mem::replace(current, state)
    }

    pub fn checkpoint(&self, shard: u32) -> Checkpoint {
        self.lock().state.checkpoint(shard)
    }

    pub fn copied(&self, shard: u32, end: Checkpoint, records: &Records) {
        let mut facts = self.lock();
        facts.state.set_checkpoint(shard, end);
        facts.faults.remove(&shard);
        facts.records += u64::from(records.count());
        facts.bytes += records.encoded_len() as u64;
    }

    pub fn set_fault(&self, shard: u32, reason: Option<String>) {
        match reason {
            Some(reason) => self.lock().faults.insert(shard, reason),
            None => self.lock().faults.remove(&shard),
        };
    }

    pub fn set_lag(&self, measured: Outcome<Lag>) {
        let mut facts = self.lock();
        facts.source_fault = measured.map(|lag| facts.state.lag = lag).err().map(|failure| failure.message);
    }

    /// The first shard's fault, or else the source's.
    pub fn fault(&self) -> Option<Problem> {
        let reason =
            self.lock().faults.first_key_value().map(|(shard, reason)| format!("shard {shard}: {reason}"));
        reason.or(self.lock().source_fault.clone()).map(|reason| Problem { stopped: false, reason })
    }

    /// Logs each change once.
    pub fn enter(&self, phase: Phase, reason: Option<String>) {
        let mut facts = self.lock();
        if facts.phase != phase || facts.reason != reason {
            let priority = match phase {
                Phase::Stopped => Priority::Error,
                Phase::Retrying => Priority::Warning,
                _ => Priority::Info,
            };
            let text = reason.as_ref().map_or(phase.name(), |reason| format!("{}: {reason}", phase.name()));
            self.log(priority, &text);
            (facts.phase, facts.reason) = (phase, reason);
        }
    }

    pub fn warn(&self, message: &str) {
        self.log(Priority::Warning, &format!("warning: {message}"));
    }

    fn log(&self, priority: Priority, message: &str) {
        remark_as(
            priority,
            &format!("{} {}: {message}", date::utc(date::now_s()).unwrap_or_default(), self.pair),
        );
    }

    /// Names need no escaping.
    fn labels(&self) -> Vec<(&str, &str)> {
        vec![("source", self.pair.source.as_str()), ("destination", self.pair.destination.as_str())]
    }
}

#[derive(Debug)]
struct Pairs(Vec<Live>);

impl Collector for Pairs {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> std::fmt::Result {
        let mut family =
            encoder.encode_descriptor("state", "1 for the pair's current state.", None, MetricType::Gauge)?;
        for live in &self.0 {
            let current = live.lock().phase;
            for phase in Phase::ALL {
                let name = phase.name();
                let labels = [live.labels(), vec![("state", &name)]].concat();
                family.encode_family(&labels)?.encode_gauge(&i64::from(phase == current))?;
            }
        }
        for Metric { name, help, kind, value } in METRICS {
            let mut family = encoder.encode_descriptor(name, help, None, kind)?;
            for live in self.0.iter().filter(|live| live.lock().phase != Phase::Promoted) {
                let (labels, value) = (live.labels(), value(&live.lock()));
                let mut sample = family.encode_family(&labels)?;
                match kind {
                    MetricType::Counter => sample.encode_counter::<NoLabelSet, _, f64>(&value, None)?,
                    _ => sample.encode_gauge(&value)?,
                }
            }
        }
        Ok(())
    }
}

/// Serves in the background. The agent is ready while no pair is starting, retrying or stopped.
pub async fn serve(address: SocketAddr, pairs: Vec<Live>) -> Outcome {
    let mut registry = Registry::with_prefix("felix_bridge");
    registry.register_collector(Box::new(Pairs(pairs.clone())));
    let ready = async move || {
        let unready = pairs.iter().find_map(|live| match live.lock().phase {
            Phase::Copying | Phase::Standby | Phase::Promoted => None,
            phase => Some(format!("{}: {}\n", live.pair, phase.name())),
        });
        unready.map_or((StatusCode::OK, "ready\n".to_owned()), |why| (StatusCode::SERVICE_UNAVAILABLE, why))
    };
    probes::serve(address, registry, Router::new().route("/ready", get(ready))).await
}
