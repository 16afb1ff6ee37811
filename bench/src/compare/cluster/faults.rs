//! The cases that kill, stop or suspend a broker. Scope: each function measures one round.
//! Invariants: a killed leader stays down until every shard has resumed, so its restart cannot end a pause.

use std::thread::sleep;
use std::time::{Duration, Instant};

use super::brokers::{Brokers, Layout, NODES, Suspended};
use super::writers::{Writers, is_idle};
use super::{CompareCluster, Error, Sample};
use crate::measure::{MB, median};
use crate::shape::Shape;

const SHARDS: u32 = 1_000;
const HANDOVER_SHARDS: u32 = 100;
/// A slowed broker alternately stops and runs for this long, as under a cgroup quota of half a CPU.
const THROTTLE: Duration = Duration::from_millis(50);

fn start_wide(plan: &CompareCluster) -> Result<Brokers, Error> {
    Brokers::start(plan, Layout { shards: plan.shards.unwrap_or(SHARDS), ..Layout::QUORUM })
}

/// The pauses of those of `shards` that are not idle.
fn of_active(shards: &[u32], pauses: &[f64]) -> Vec<f64> {
    shards.iter().filter(|shard| !is_idle(**shard)).map(|shard| pauses[*shard as usize]).collect()
}

pub(crate) fn failover(plan: &CompareCluster) -> Result<Vec<Sample>, Error> {
    let step = plan.step();
    let mut brokers = start_wide(plan)?;
    let mut writers = Writers::start(&brokers)?;
    sleep(2 * step);
    let three_brokers = writers.rate(plan.window());

    let victim = brokers.leader()?;
    let led = brokers.led_by(victim)?;
    let outage = brokers.kill(victim);
    writers.mark_kill();
    sleep(2 * step);
    writers.wake_idle(&brokers);
    sleep(2 * step);
    let fifth_second = writers.rate(step);
    let pauses = writers.pauses()?;
    sleep(step);
    let two_brokers = writers.rate(plan.window());

    let restarted = Instant::now();
    brokers.restart(outage)?;
    sleep((9 * step).saturating_sub(restarted.elapsed()));
    let tenth_second = writers.rate(step);
    writers.verify(&brokers)?;

    let longest = |idle: bool| {
        let selected = (0..).zip(&pauses).filter(|(shard, _)| is_idle(*shard) == idle);
        selected.map(|(_, pause)| *pause).fold(f64::NAN, f64::max)
    };
    // Shards that kept their leader would flatter the median.
    let moved = of_active(&led, &pauses);
    let typical = if moved.is_empty() { f64::NAN } else { median(&moved) };
    Ok(vec![
        Sample::new("failover-median", "s", typical).at_most(0.5),
        Sample::new("failover-longest", "s", longest(false)).at_most(1.0),
        Sample::new("failover-idle", "s", longest(true)).at_most(10.0),
        Sample::new("failover-rate", "records/s", fifth_second).over(two_brokers).at_least(0.9),
        Sample::new("failover-restart-rate", "records/s", tenth_second).over(three_brokers).at_least(0.9),
    ])
}

pub(crate) fn stall(plan: &CompareCluster) -> Result<Vec<Sample>, Error> {
    let brokers = start_wide(plan)?;
    let writers = Writers::start(&brokers)?;
    let pid = brokers.nodes()[brokers.leader()?].pid;
    let promotions = |stop: Duration, times: u128| -> Result<f64, Error> {
        let before = brokers.owners()?;
        for _ in 0..times {
            sleep(THROTTLE);
            let _broker = Suspended::new(pid);
            sleep(stop);
        }
        sleep(plan.step());
        let after = brokers.owners()?;
        Ok(before.iter().zip(&after).filter(|(old, new)| old.generation != new.generation).count() as f64)
    };
    let stopped = promotions(plan.step().mul_f64(1.5), 1)?;
    let slowed = promotions(THROTTLE, plan.window().as_millis() / THROTTLE.as_millis())?;
    writers.verify(&brokers)?;
    Ok(vec![
        Sample::new("stall-stopped", "promotions", stopped).at_most(0.0),
        Sample::new("stall-slowed", "promotions", slowed).at_most(0.0),
    ])
}

/// Restarts a leader gracefully.
pub(crate) fn handover(plan: &CompareCluster) -> Result<Vec<Sample>, Error> {
    let step = plan.step();
    let mut brokers =
        Brokers::start(plan, Layout { shards: plan.shards.unwrap_or(HANDOVER_SHARDS), ..Layout::QUORUM })?;
    let writers = Writers::start(&brokers)?;
    sleep(2 * step);
    let before = writers.rate(plan.window());
    let victim = brokers.leader()?;
    let led = brokers.led_by(victim)?;
    writers.take_slowest();
    let outage = brokers.stop(victim)?;
    sleep(2 * step);
    let mut pauses = of_active(&led, &writers.take_slowest());
    pauses.sort_by(f64::total_cmp);
    let restarted = Instant::now();
    brokers.restart(outage)?;
    sleep((9 * step).saturating_sub(restarted.elapsed()));
    let tenth_second = writers.rate(step);
    writers.verify(&brokers)?;
    Ok(vec![
        Sample::new("handover-p99", "s", pauses.get(pauses.len() * 99 / 100).copied().unwrap_or(f64::NAN))
            .at_most(0.1),
        Sample::new("handover-restart-rate", "records/s", tenth_second).over(before).at_least(0.9),
    ])
}

/// A follower misses a warm-up and a window of bulk load, then returns for the next window, without its files if `wiped`.
pub(crate) fn catch_up(plan: &CompareCluster, wiped: bool) -> Result<Vec<Sample>, Error> {
    let mut brokers = Brokers::start(plan, Layout::QUORUM)?;
    let leader = brokers.leader()?;
    let [follower, other] = [1, 2].map(|next| (leader + next) % NODES);
    let received = |brokers: &Brokers, node| brokers.metric(node, "peer_received_bytes_total");
    let normal = brokers.load(leader, plan.bulk())?;
    let kept = if wiped { 0.0 } else { received(&brokers, other)? };
    let outage = brokers.kill(follower);
    brokers.load(leader, plan.bulk())?;
    if wiped {
        std::fs::remove_dir_all(&brokers.nodes()[follower].data_dir)?;
    }
    brokers.restart(outage)?;
    let (before, started) = (received(&brokers, follower)?, Instant::now());
    let during = brokers.load(leader, Shape { warmup_s: 0.0, ..plan.bulk() })?;
    let copied_mb_per_s = (received(&brokers, follower)? - before) / MB / started.elapsed().as_secs_f64();
    brokers.wait_healthy()?;
    let (copied, gap) = (received(&brokers, follower)?, received(&brokers, other)? - kept);
    let [p99, rate, bytes] = match wiped {
        true => ["rebuild-p99", "rebuild-rate", "rebuild-bytes"],
        false => ["catch-up-p99", "catch-up-rate", "catch-up-bytes"],
    };
    Ok(vec![
        Sample::new(p99, "us", during.ack_latency.p99_us).over(normal.ack_latency.p99_us).at_most(1.5),
        // Above 1, the follower is gaining on the leader.
        Sample::new(rate, "MB/s", copied_mb_per_s).over(during.mb_per_s()),
        Sample::new(bytes, "MB", copied / MB).over(gap / MB).at_most(1.2),
    ])
}
