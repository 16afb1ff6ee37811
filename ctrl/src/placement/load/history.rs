//! The last 15 minutes of load, for the console's charts. Sans-io. Scope: one per active instance; nothing is stored.
//! Invariants: series and their points are bounded; a metric that is not known is absent, never zero.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use felix_control::{AssignmentKey, CoreLoad, ResourceKind, ShardRef, Traffic};
use schemars::JsonSchema;
use serde::Serialize;

use super::view::Selection;
use super::{Loads, Reported, rounded};
use crate::placement::supervisor::Supervisor;

const STEP: Duration = Duration::from_secs(10);
const SPAN: Duration = Duration::from_secs(15 * 60);
/// The busiest streams, and the groups that lag most, that have a series.
const SERIES_MAX: usize = 1_000;

/// What a series is about.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Subject {
    Cluster,
    Broker(String),
    /// A stream or cache, by the key of its first shard.
    Stream(AssignmentKey),
    Group(AssignmentKey, String),
}

/// Response of `GET /v1/cluster/load/history`.
#[derive(Debug, Serialize, JsonSchema)]
pub(crate) struct LoadHistory {
    /// Oldest first.
    pub items: Vec<LoadPoint>,
}

/// Ten seconds of load.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, JsonSchema)]
pub(crate) struct LoadPoint {
    /// How long ago they ended.
    pub age_ms: u64,
    /// The mean.
    pub per_second: Option<Traffic>,
    /// The mean of the cores, for a broker or the cluster.
    pub busy_percent: Option<f64>,
    /// For a stream or cache.
    pub size_bytes: Option<u64>,
    /// For a group.
    pub lag: Option<u64>,
}

#[derive(Debug, Default)]
pub(super) struct History {
    series: BTreeMap<Subject, VecDeque<(Duration, LoadPoint)>>,
    /// When the current step began.
    began: Option<Duration>,
    brokers: BTreeMap<String, Sums>,
}

/// The sums of a broker's reports in the current step.
#[derive(Debug, Default)]
struct Sums {
    reports: u64,
    traffic: Traffic,
    busy_percent: f64,
    shards: BTreeMap<ShardRef, Traffic>,
}

impl Subject {
    pub(crate) fn key(tenant: &str, namespace: &str, name: &str, kind: ResourceKind) -> AssignmentKey {
        let [tenant_id, namespace, stream] = [tenant, namespace, name].map(str::to_owned);
        AssignmentKey { tenant_id, namespace, stream, kind, shard: 0 }
    }
}

impl History {
    pub(super) fn add(&mut self, node_id: &str, reported: &Reported) {
        let Reported { cores, shards, .. } = reported;
        if cores.is_empty() {
            return;
        }
        let sums = self.brokers.entry(node_id.to_owned()).or_default();
        sums.reports += 1;
        cores.iter().for_each(|core| sums.traffic += core.per_second);
        let busy = |core: &CoreLoad| core.busy_percent.clamp(0.0, 100.0);
        sums.busy_percent += cores.iter().map(busy).sum::<f64>() / cores.len() as f64;
        for (shard, measured) in shards.iter().filter(|(_, measured)| measured.sample.leader) {
            if measured.sample.per_second != Traffic::default() {
                *sums.shards.entry(*shard).or_default() += measured.sample.per_second;
            }
        }
    }
}

impl Loads {
    /// A subject's points, oldest first.
    pub(crate) fn history(&self, subject: &Subject, now: Duration) -> Vec<LoadPoint> {
        let points = self.history.series.get(subject).into_iter().flatten();
        let aged = points.map(|(at, point)| (now.saturating_sub(*at), point)).filter(|(age, _)| *age <= SPAN);
        aged.map(|(age, point)| LoadPoint { age_ms: age.as_millis() as u64, ..*point }).collect()
    }

    /// Ends the current step if it is over. A subject without a new point loses its series, unless it is a broker that is down.
    pub(super) fn sample(&mut self, supervisor: &Supervisor, now: Duration) {
        if now < *self.history.began.get_or_insert(now) + STEP {
            return;
        }
        self.history.began = Some(now);
        let mut old = std::mem::take(&mut self.history.series);
        for (subject, point) in self.points(supervisor, now) {
            let mut points = old.remove(&subject).unwrap_or_default();
            points.retain(|(at, _)| *at + SPAN > now);
            points.push_back((now, point));
            self.history.series.insert(subject, points);
        }
    }

    fn points(&mut self, supervisor: &Supervisor, now: Duration) -> Vec<(Subject, LoadPoint)> {
        let sums = std::mem::take(&mut self.history.brokers);
        let load = self.view(
            supervisor,
            &Selection { brokers: true, streams: &|_| true, shards: 0, limit: SERIES_MAX },
            now,
        );
        let (mut points, mut by_stream) = (Vec::new(), BTreeMap::<AssignmentKey, Traffic>::new());
        let (mut total, mut busy) = (Traffic::default(), Vec::new());
        for broker in load.brokers.into_iter().flatten() {
            let mut point = LoadPoint::default();
            if let Some(broker_sums) = sums.get(&broker.node_id) {
                let (traffic, percent) = (
                    mean(broker_sums.traffic, broker_sums.reports),
                    broker_sums.busy_percent / broker_sums.reports as f64,
                );
                (point.per_second, point.busy_percent) = (Some(traffic), Some(rounded(percent)));
                total += traffic;
                busy.push(percent);
                for (row, sum) in
                    broker_sums.shards.iter().filter_map(|(shard, sum)| Some((supervisor.row(*shard)?, sum)))
                {
                    *by_stream.entry(AssignmentKey { shard: 0, ..row.key.clone() }).or_default() +=
                        mean(*sum, broker_sums.reports);
                }
            }
            points.push((Subject::Broker(broker.node_id), point));
        }
        let busy_percent = (!busy.is_empty()).then(|| rounded(busy.iter().sum::<f64>() / busy.len() as f64));
        let per_second = busy_percent.map(|_| total);
        points.push((Subject::Cluster, LoadPoint { per_second, busy_percent, ..LoadPoint::default() }));
        for stream in load.streams {
            let key = Subject::key(&stream.tenant_id, &stream.namespace, &stream.stream, stream.kind);
            let per_second = Some(by_stream.get(&key).copied().unwrap_or_default());
            let point = LoadPoint { per_second, size_bytes: stream.size_bytes, ..LoadPoint::default() };
            points.push((
                Subject::Stream(key),
                if stream.unreachable_shards == 0 { point } else { LoadPoint::default() },
            ));
        }
        for group in load.groups {
            let key = Subject::key(&group.tenant_id, &group.namespace, &group.stream, ResourceKind::Stream);
            points.push((
                Subject::Group(key, group.group),
                LoadPoint { lag: group.lag, ..LoadPoint::default() },
            ));
        }
        points
    }
}

/// Rounds up, so that light traffic does not show as none.
fn mean(sum: Traffic, reports: u64) -> Traffic {
    let Traffic { requests, records, bytes_in, bytes_out } = sum;
    let [requests, records, bytes_in, bytes_out] =
        [requests, records, bytes_in, bytes_out].map(|sum| sum.div_ceil(reports));
    Traffic { requests, records, bytes_in, bytes_out }
}
