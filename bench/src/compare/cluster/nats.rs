//! One quorum shard against one JetStream stream with three replicas. Scope: one round.
//! Invariants: only one system runs at a time. Both sync before they acknowledge and keep every record.

use super::brokers::{Brokers, Layout};
use super::writers::Writers;
use super::{CompareCluster, Error, Sample};
use crate::peers::nats::NatsCluster;

const SMALL_IN_FLIGHT: u32 = 64;

struct Metrics {
    small_per_s: f64,
    bulk_mb_per_s: f64,
    pause_s: f64,
}

pub(crate) fn compare(plan: &CompareCluster) -> Result<Vec<Sample>, Error> {
    let (nats, felix) = (nats(plan)?, felix(plan)?);
    Ok(vec![
        Sample::new("nats-small", "records/s", felix.small_per_s).over(nats.small_per_s).at_least(3.0),
        Sample::new("nats-bulk", "MB/s", felix.bulk_mb_per_s).over(nats.bulk_mb_per_s).at_least(3.0),
        Sample::new("nats-pause", "s", felix.pause_s).over(nats.pause_s).at_most(1.0),
    ])
}

fn nats(plan: &CompareCluster) -> Result<Metrics, Error> {
    let start = || NatsCluster::start(&plan.rig);
    let pause_s = start()?.failover_pause(plan.step())?.as_secs_f64();
    let cluster = start()?;
    Ok(Metrics {
        small_per_s: cluster.load(plan.small(SMALL_IN_FLIGHT))?.require_clean()?.batches_per_s(),
        bulk_mb_per_s: cluster.load(plan.bulk())?.require_clean()?.mb_per_s(),
        pause_s,
    })
}

fn felix(plan: &CompareCluster) -> Result<Metrics, Error> {
    let pause_s = felix_pause(plan)?;
    let brokers = Brokers::start(plan, Layout::QUORUM)?;
    let leader = brokers.leader()?;
    Ok(Metrics {
        small_per_s: brokers.load(leader, plan.small(SMALL_IN_FLIGHT))?.batches_per_s(),
        bulk_mb_per_s: brokers.load(leader, plan.bulk())?.mb_per_s(),
        pause_s,
    })
}

fn felix_pause(plan: &CompareCluster) -> Result<f64, Error> {
    let brokers = Brokers::start(plan, Layout::QUORUM)?;
    let mut writers = Writers::start(&brokers)?;
    std::thread::sleep(plan.step());
    let _outage = brokers.kill(brokers.leader()?);
    writers.mark_kill();
    let pause = writers.pauses()?[0];
    writers.verify(&brokers)?;
    Ok(pause)
}
