//! Turns a durable plan into one for a cluster: several brokers that replicate every shard, and the faults between them.
//! Invariants: at most one broker loses its disk; after `keep_majority`, shards recover without an operator;
//! acknowledged writes can be lost only in plans whose histories can judge that.

use std::time::Duration;

use felix_logstore::id::Fsync;
use felix_runtime::clock::Tick;
use felix_runtime::sim::SimRng;

use crate::plan::{Plan, ScheduledEvent, before, chance, on};
use crate::request_plan::{CachePlan, RequesterPlan, WorkloadPlan};
use crate::storage_plan::{End, ScheduledStorageEvent};
use crate::volumes::VolumeEvent;

const MS: Duration = Duration::from_millis(1);
/// Longer than health may take to notice.
const LONG_OUTAGE: Duration = Duration::from_secs(10);
/// Usually long enough for an election, or for the previous change of the replication factor.
const SHRINK_EVERY: Duration = Duration::from_millis(600);

/// What happens to one broker of a cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ClusterFault {
    Restart {
        how: End,
        down: Duration,
    },
    /// It restarts with empty volumes.
    Wipe,
    /// All of its cores stop.
    Pause(Duration),
    /// Its datagrams no longer reach that peer.
    Cut {
        to: u8,
    },
    /// It loses the control plane, but not its clients.
    CutControl,
    /// Undoes every cut to and from it.
    Reconnect,
    /// The control plane makes it the leader of about half of the shards, for no reason.
    Appoint,
    /// Its assignments name no replica until it reconnects or restarts, as if the control plane had lost them.
    Unassign,
    /// For about half of the shards that it follows: it starts over with new files, loses its vote, or is handed the lead.
    Rebuild,
    Demote,
    HandOver,
    /// The shards that it follows lower their replication factor and delete its replicas, and then raise the factor again.
    Shrink,
    /// Its volumes are copied.
    Snapshot,
    /// It restarts from that copy.
    RollBack,
    /// A second machine starts from that copy under the same name. The original keeps running without the control plane.
    Clone,
    /// The original is switched off, and the clone restarts at its address.
    EndOriginal,
    /// The control plane saves its assignments, or goes back to them. The broker does not matter.
    Backup,
    Restore,
}

impl ClusterFault {
    /// Whether the broker's replicas stop being voters, or lose their files.
    fn costs_a_vote(self) -> bool {
        use ClusterFault::{Clone, Demote, Rebuild, RollBack, Wipe};
        matches!(self, Wipe | Rebuild | Demote | RollBack | Clone)
    }
}

/// The parts that only some cluster plans have.
#[derive(Clone, Copy)]
pub(crate) struct Extras {
    pub long_outage: bool,
    pub large_values: bool,
    pub leased: bool,
    pub rollback: bool,
    pub clone: bool,
    /// The most time that is added to the run.
    pub longer_ms_max: u64,
}

/// Adds brokers and their faults, and spreads the workload over a longer run.
pub fn add(plan: &mut Plan) {
    let seed = plan.seed;
    let extras = Extras {
        long_outage: matches!(seed % 16, 13 | 14),
        large_values: seed % 16 == 15,
        leased: seed % 16 == 6 || seed.is_multiple_of(32),
        rollback: matches!(seed % 16, 0 | 1),
        clone: matches!(seed % 16, 2 | 3),
        longer_ms_max: 8_000,
    };
    add_with(plan, extras);
    keep_majority(plan);
}

/// Like [`add`], but keeps double faults. Returns the only broker that may lose its disks.
pub(crate) fn add_with(plan: &mut Plan, extras: Extras) -> u8 {
    let mut rng = SimRng::new(plan.seed ^ 0xc105_fe11);
    let rng = &mut rng;
    plan.brokers = [3, 3, 3, 3, 3, 3, 2, 5][rng.below(8) as usize];
    plan.cores = plan.cores.min(2);
    plan.heal_at += MS * rng.below(extras.longer_ms_max) as u32;
    let outage_at = extras.long_outage.then_some(plan.heal_at);
    plan.heal_at += outage_at.map_or(Duration::ZERO, |_| LONG_OUTAGE);
    plan.events
        .retain(|(_, what)| !matches!(what, ScheduledEvent::Move { .. } | ScheduledEvent::MoveCache { .. }));
    let length = plan.heal_at.saturating_since(Tick::ZERO);
    for client in &mut plan.clients {
        for publisher in &mut client.publishers {
            // Idempotent publishes are not forwarded, so one stream can follow only one leader.
            publisher.only =
                publisher.idempotent.then(|| rng.below(u64::from(plan.shards[publisher.stream])) as u32);
            if chance(rng, 75) {
                publisher.pace = length / publisher.publishes;
            }
        }
        if let Some(&requester @ RequesterPlan { errand: WorkloadPlan::Cache(cache), .. }) =
            client.requesters.first()
        {
            client.requesters.push(RequesterPlan {
                errand: WorkloadPlan::Cache(CachePlan { reads_only: true, ..cache }),
                ..requester
            });
        }
        for requester in &mut client.requesters {
            // Large enough for the leader to compact, and to overtake a follower that was down.
            if let WorkloadPlan::Cache(cache) = &mut requester.errand
                && extras.large_values
                && plan.send_window >= 1 << 20
            {
                cache.value_max = 150_000;
            }
            requester.requests *= 2;
            requester.pace = length / requester.requests;
        }
    }
    let victim = rng.below(u64::from(plan.brokers)) as u8;
    for _ in 0..1 + rng.below(5) {
        add_incident(plan, victim, rng);
    }
    let synced = plan.storage.as_ref().is_some_and(|storage| storage.policy == Fsync::OnCommit);
    for _ in 0..rng.below(5) {
        let (broker, fault) = match rng.below(3) {
            0 if synced && plan.brokers > 2 => (victim, ClusterFault::Rebuild),
            1 if synced => (victim, ClusterFault::Demote),
            _ => (rng.below(u64::from(plan.brokers)) as u8, ClusterFault::HandOver),
        };
        plan.events.push((before(rng, plan.heal_at), ScheduledEvent::Cluster { broker, fault }));
    }
    add_old_copies(plan, victim, synced, extras);
    outage_at.into_iter().for_each(|at| add_long_outage(plan, at, synced));
    plan.leased = extras.leased && plan.tolerates_loss();
    // A damaged replica compacts only after a rebuild, which needs a majority without it.
    if let Some(storage) = plan.storage.as_mut().filter(|_| plan.brokers == 2 && plan.table.is_some()) {
        for (_, what) in &mut storage.events {
            if let ScheduledStorageEvent::Reads(reads) = what {
                reads.flip_ppm = 0;
            }
        }
    }
    plan.events.sort_by_key(|(at, _)| *at);
    victim
}

/// Keeps one broker down, paused or cut off until the faults end. The others may lose power meanwhile.
fn add_long_outage(plan: &mut Plan, at: Tick, synced: bool) {
    let broker = (plan.seed / 64 % u64::from(plan.brokers)) as u8;
    let others = (0..plan.brokers).filter(move |other| *other != broker);
    let dead = (broker, ClusterFault::Restart { how: End::Kill, down: LONG_OUTAGE });
    let faults: Vec<_> = match plan.seed / 16 % 4 {
        0 if synced || plan.tolerates_loss() => {
            let power_cut = ClusterFault::Restart { how: End::Power, down: MS * 100 };
            others.map(|other| (other, power_cut)).chain([dead]).collect()
        }
        1 => others.map(|other| (other, ClusterFault::Cut { to: broker })).collect(),
        2 => vec![(broker, ClusterFault::Pause(LONG_OUTAGE))],
        _ => vec![dead],
    };
    plan.events
        .extend(faults.into_iter().map(|(broker, fault)| (at, ScheduledEvent::Cluster { broker, fault })));
    plan.events.push((plan.heal_at, ScheduledEvent::Cluster { broker, fault: ClusterFault::Reconnect }));
}

/// Brings back an old copy of the victim's volumes, or of the catalog.
fn add_old_copies(plan: &mut Plan, victim: u8, synced: bool, extras: Extras) {
    let rng = &mut SimRng::new(plan.seed ^ 0x01d_c0b1e5);
    let mut times: [Tick; 3] = std::array::from_fn(|_| before(rng, plan.heal_at));
    times.sort();
    let faults: &[ClusterFault] = match extras {
        Extras { rollback: false, clone: false, .. } => &[],
        _ if !synced || plan.brokers == 2 || chance(rng, 25) => {
            &[ClusterFault::Backup, ClusterFault::Restore]
        }
        Extras { rollback: true, .. } => &[ClusterFault::Snapshot, ClusterFault::RollBack],
        _ => &[ClusterFault::Snapshot, ClusterFault::Clone, ClusterFault::EndOriginal],
    };
    let scheduled = |fault: &ClusterFault| ScheduledEvent::Cluster { broker: victim, fault: *fault };
    plan.events.extend(times.into_iter().zip(faults.iter().map(scheduled)));
}

/// Adds changes of the replication factor, unless another fault could take the majority away meanwhile or undo the change.
pub(crate) fn add_shrinks(plan: &mut Plan, rng: &mut SimRng) {
    use ClusterFault::{Backup, Shrink, Snapshot};
    let goes_back = plan.has(|what| matches!(what, ScheduledEvent::Cluster { fault: Backup | Snapshot, .. }));
    if plan.brokers == 1 || goes_back || may_suspend_votes(plan) {
        return;
    }
    let broker = victim(plan).unwrap_or(rng.below(u64::from(plan.brokers)) as u8);
    let busy = plan.heal_at.saturating_since(Tick::ZERO);
    let start = Tick::ZERO + busy / 4 + rng.duration(busy / 4);
    if plan.damage.is_some() {
        // Only batches that have reached their segments can be damaged.
        let fault = ClusterFault::Restart { how: End::Stop, down: MS };
        plan.events
            .extend((0..plan.brokers).map(|broker| (start, ScheduledEvent::Cluster { broker, fault })));
    }
    for at in (1..=3).map(|attempt| start + SHRINK_EVERY * attempt).filter(|at| *at < plan.heal_at) {
        plan.events.push((at, ScheduledEvent::Cluster { broker, fault: Shrink }));
    }
}

/// Removes the faults that cost a vote, if the plan's disk faults may suspend another.
pub(crate) fn keep_majority(plan: &mut Plan) {
    if may_suspend_votes(plan) {
        plan.events.retain(
            |(_, what)| !matches!(*what, ScheduledEvent::Cluster { fault, .. } if fault.costs_a_vote()),
        );
    }
}

/// The broker that loses its vote or its files, if any does.
pub(crate) fn victim(plan: &Plan) -> Option<u8> {
    plan.events.iter().find_map(|(_, what)| match *what {
        ScheduledEvent::Cluster { broker, fault } if fault.costs_a_vote() => Some(broker),
        _ => None,
    })
}

/// A failed sync, or a power loss that tears a slot header, suspends a vote. With a wiped disk, that can leave no majority.
pub(crate) fn may_suspend_votes(plan: &Plan) -> bool {
    let suspends = |what: &ScheduledStorageEvent| match what {
        ScheduledStorageEvent::Faults(faults) => faults.write_error_ppm + faults.sync_error_ppm > 0,
        ScheduledStorageEvent::Volume { event, .. } => *event == VolumeEvent::Fail,
        _ => matches!(what, ScheduledStorageEvent::Restart { how: End::Power, .. }),
    };
    plan.has(|what| {
        matches!(what, ScheduledEvent::Cluster { fault: ClusterFault::Restart { how: End::Power, .. }, .. })
    }) || plan
        .storage
        .as_ref()
        .is_some_and(|storage| storage.has(suspends) || storage.last == Some(End::Power))
}

/// Only `victim` loses data, except in a blackout.
fn add_incident(plan: &mut Plan, victim: u8, rng: &mut SimRng) {
    let (at, broker) = (before(rng, plan.heal_at), rng.below(u64::from(plan.brokers)) as u8);
    let down = (MS * (30 << rng.below(9))).min(plan.heal_at.saturating_since(at));
    let synced = plan.storage.as_ref().is_some_and(|storage| storage.policy == Fsync::OnCommit);
    let others = (0..plan.brokers).filter(move |other| *other != broker);
    let may_black_out = synced || plan.tolerates_loss();
    let mut add = |at, broker, fault| plan.events.push((at, ScheduledEvent::Cluster { broker, fault }));
    match rng.below(10) {
        0 => add(at, victim, ClusterFault::Restart { how: End::Power, down }),
        2 if synced && plan.brokers > 2 => add(at, victim, ClusterFault::Wipe),
        1 | 2 if may_black_out => {
            for lost in others.chain(on(rng).then_some(broker)) {
                add(at, lost, ClusterFault::Restart { how: End::Power, down: rng.duration(down) });
            }
        }

        1..=3 => add(at, broker, ClusterFault::Restart { how: End::Kill, down }),
        4 => add(at, broker, ClusterFault::Pause(down)),
        5 if on(rng) => add(at, broker, ClusterFault::Appoint),
        5 => {
            for other in others {
                add(at, other, ClusterFault::Unassign);
                add(at + down, other, ClusterFault::Reconnect);
            }
        }
        kind => {
            for other in others {
                for (from, to) in [(broker, other), (other, broker)] {
                    if kind > 6 || on(rng) {
                        add(at, from, ClusterFault::Cut { to });
                    }
                }
            }
            if kind > 7 {
                add(at, broker, ClusterFault::CutControl);
                add(at, (broker + 1) % plan.brokers, ClusterFault::Appoint);
            }
            add((at + down * 4).min(plan.heal_at), broker, ClusterFault::Reconnect);
        }
    }
}
