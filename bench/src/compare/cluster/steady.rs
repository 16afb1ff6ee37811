//! The cases in which every broker stays up. Scope: each function measures one round.

use std::thread::sleep;

use super::brokers::{Brokers, Cost, Layout, NODES};
use super::{CompareCluster, Error, Sample};
use crate::measure::MB;
use crate::proc::resident_bytes;
use crate::shape::Shape;

/// Small enough that bulk loads reuse segments once they are warm.
const KEPT_BYTES: Option<u64> = Some(64 << 20);
const IDLE_SHARDS: u32 = 4_096;

pub(crate) fn latency(plan: &CompareCluster) -> Result<Vec<Sample>, Error> {
    let p50_us = |layout| -> Result<f64, Error> {
        let brokers = Brokers::start(plan, layout)?;
        Ok(brokers.load(brokers.leader()?, plan.small(1))?.ack_latency.p50_us)
    };
    Ok(vec![Sample::new("latency", "us", p50_us(Layout::QUORUM)?).over(p50_us(Layout::SINGLE)?)])
}

pub(crate) fn bulk(plan: &CompareCluster) -> Result<Vec<Sample>, Error> {
    let start = |layout| Brokers::start(plan, Layout { kept_bytes: KEPT_BYTES, ..layout });
    let brokers = start(Layout::QUORUM)?;
    let leader = brokers.leader()?;
    let Cost { mb_per_s, mut s_per_gb } = brokers.cost(leader, plan.bulk())?;
    drop(brokers);
    let alone = start(Layout::SINGLE)?;
    let single = alone.cost(0, plan.bulk())?;
    // A saturated core does more in each turn than any of the replicas, and so spends less on each byte.
    let rate = Some(mb_per_s * MB / plan.bulk().batch_bytes() as f64);
    let paced = alone.cost(0, Shape { rate, ..plan.bulk() })?;
    let total_cpu = s_per_gb.iter().sum();
    let leader_cpu = s_per_gb.remove(leader);
    let follower_cpu = s_per_gb.into_iter().fold(0.0, f64::max);
    Ok(vec![
        Sample::new("bulk-rate", "MB/s", mb_per_s).over(single.mb_per_s).at_least(0.25),
        Sample::new("bulk-total-cpu", "s/GB", total_cpu).over(single.s_per_gb[0]),
        Sample::new("bulk-leader-cpu", "s/GB", leader_cpu).over(single.s_per_gb[0]),
        Sample::new("bulk-follower-cpu", "s/GB", follower_cpu).over(single.s_per_gb[0]),
        Sample::new("bulk-leader-cpu-same-rate", "s/GB", leader_cpu).over(paced.s_per_gb[0]),
        Sample::new("bulk-follower-cpu-same-rate", "s/GB", follower_cpu).over(paced.s_per_gb[0]),
    ])
}

/// Replication hides much of the cost of forwarding, so this also measures a stream without it.
pub(crate) fn forward(plan: &CompareCluster) -> Result<Vec<Sample>, Error> {
    let compare = |replicated, rate_row, cpu_row| -> Result<[Sample; 2], Error> {
        let brokers = Brokers::start(plan, Layout { replicated, kept_bytes: KEPT_BYTES, ..Layout::QUORUM })?;
        let leader = brokers.leader()?;
        let forwarded = brokers.cost((leader + 1) % NODES, plan.bulk())?;
        let direct = brokers.cost(leader, plan.bulk())?;
        let cpu = |cost: &Cost| cost.s_per_gb.iter().sum();
        Ok([
            Sample::new(rate_row, "MB/s", forwarded.mb_per_s).over(direct.mb_per_s),
            Sample::new(cpu_row, "s/GB", cpu(&forwarded)).over(cpu(&direct)),
        ])
    };
    let quorum = compare(true, "forward-rate", "forward-cpu")?;
    Ok([quorum, compare(false, "forward-unreplicated-rate", "forward-unreplicated-cpu")?].concat())
}

/// CPU and memory are those of the broker that uses the most.
pub(crate) fn idle(plan: &CompareCluster) -> Result<Vec<Sample>, Error> {
    let shards = plan.shards.unwrap_or(IDLE_SHARDS);
    let brokers = Brokers::without_stream(plan, Layout { shards, ..Layout::QUORUM })?;
    let memory =
        || brokers.nodes().iter().map(|node| resident_bytes(node.pid)).collect::<Result<Vec<_>, _>>();
    let empty = memory()?;
    brokers.create_stream()?;
    // CPU time has 10 ms ticks, so resolving 1% takes several seconds.
    let window = 3 * plan.window();
    sleep(window);
    let sent_before = brokers.total("peer_sent_bytes_total")?;
    let cpu_before = brokers.cpu()?;
    sleep(window);
    let cpu = brokers.cpu_since(&cpu_before, window)?.into_iter().fold(0.0, f64::max);
    let sent = (brokers.total("peer_sent_bytes_total")? - sent_before) / NODES as f64;
    let grown = memory()?.iter().zip(empty).map(|(now, empty)| now.saturating_sub(empty)).fold(0, u64::max);
    Ok(vec![
        Sample::new("idle-cpu", "% of a core", 100.0 * cpu / window.as_secs_f64()).at_most(1.0),
        Sample::new("idle-memory", "KiB/replica", grown as f64 / 1_024.0 / f64::from(shards)).at_most(32.0),
        // The metric does not count pings.
        Sample::new("idle-traffic", "B/s", sent / window.as_secs_f64()).at_most(0.0),
    ])
}
