//! The cluster part of a scenario: carries reports and assignments, injects faults, and checks that replicas converge.

use std::collections::BTreeMap;
use std::time::Duration;

use felix_replica::{LOGS, Voter};
use felix_runtime::clock::Tick;
use felix_runtime::sim::SimNet;
use felix_wire::id::{Offset, ShardIndex};

use super::Scenario;
use crate::broker::{Broker, Machine};
use crate::cluster_plan::{self, ClusterFault};
use crate::control::Control;
use crate::growth::Leader;
use crate::plan::on;
use crate::storage::Storage;
use crate::storage_plan::End;
use felix_datapath::cluster::{Phase, ReplicaReport};
use felix_datapath::count::counters::Counter;
use felix_datapath::id::{Resource, ShardId};

/// How often brokers may exchange news with the control plane.
const CONTROL_EVERY: Duration = Duration::from_millis(25);
/// How soon after the last fault every replica must know all that was committed before.
const AGREE_WITHIN: Duration = Duration::from_secs(5);

/// A period without faults.
pub(super) struct Healing {
    since: Tick,
    /// The highest commit offsets at its start.
    committed: BTreeMap<ShardId, [Offset; LOGS]>,
}

impl Scenario {
    /// Checks that groups stay within their records, that health is right, and that replicas agree soon after the last fault.
    pub(super) fn check_cluster(&mut self) -> Result<(), String> {
        if self.count(Counter::GroupRewinds) > 0 {
            return Err("a group referred to offsets past the end of its records".to_owned());
        }
        if let Some(control) = &self.control {
            self.health.run(control, &mut self.brokers, self.now)?;
        }
        let faulty = self.brokers.iter().any(|broker| !broker.is_up() || broker.has_stopped_log());
        let lacks_majority =
            self.plan.double_faults && self.now >= self.plan.heal_at && self.lacks_majority();
        self.no_majority_since = lacks_majority.then(|| self.no_majority_since.unwrap_or(self.now));
        if self.now < self.plan.heal_at || faulty || lacks_majority {
            self.healing = None;
            return Ok(());
        }
        let (shards, brokers) = (self.shards(), &self.brokers);
        let reports = |shard| brokers.iter().map(move |broker| broker.member.reports.replicas.get(&shard));
        let highest = |shard| {
            std::array::from_fn(|log| {
                reports(shard).flatten().map(|report| report.committed[log]).max().unwrap_or_default()
            })
        };
        let healing = self.healing.get_or_insert_with(|| Healing {
            since: self.now,
            committed: shards.iter().map(|shard| (*shard, highest(*shard))).collect(),
        });
        healing.committed.retain(|shard, target| {
            let agrees = |report: &ReplicaReport| (0..LOGS).all(|log| report.committed[log] >= target[log]);
            shards.contains(shard) && !reports(*shard).all(|report| report.is_some_and(agrees))
        });
        match healing.committed.first_key_value() {
            Some((shard, target)) if self.now > healing.since + AGREE_WITHIN => Err(format!(
                "replicas have not reached {target:?} {AGREE_WITHIN:?} after healing: {:?}, under {:?}",
                Vec::from_iter(reports(*shard)),
                self.control.as_ref().and_then(|control| control.view.assignments.get(shard))
            )),
            _ => Ok(()),
        }
    }

    /// Whether some shard has lost a voter for good, and too few of its other voters are intact.
    fn lacks_majority(&self) -> bool {
        let Some(control) = &self.control else { return false };
        let lacks = |shard: &ShardId, voters: &[Voter]| {
            let reports = self.brokers.iter().filter_map(|broker| broker.member.reports.replicas.get(shard));
            let present =
                reports.filter(|report| voters.iter().any(|voter| Some(voter.replica) == report.replica));
            present.clone().count() < voters.len()
                && 2 * present.filter(|report| report.intact).count() <= voters.len()
        };
        let shards = self.shards();
        let mut assigned = control.view.assignments.iter().filter(|(shard, _)| shards.contains(shard));
        assigned.any(|(shard, assignment)| lacks(shard, &assignment.voters))
    }

    /// Whether double faults have left a shard that only an operator could bring back.
    pub(crate) fn needs_operator(&self) -> bool {
        self.no_majority_since.is_some_and(|since| self.now > since + AGREE_WITHIN)
    }

    /// Checks what the clients saw, in a run that cannot go on to read the logs.
    pub(crate) fn check_safety(&mut self) -> Result<(), String> {
        self.check_gaps()?;
        self.shared.histories.check_caches()
    }

    /// Starts checking the files that were damaged.
    pub(crate) fn await_repairs(&mut self) -> bool {
        self.awaits_repairs = self.damage.is_some();
        self.awaits_repairs
    }

    /// The broker that a fault of the underlying plan hits.
    pub(super) fn victim(&mut self) -> usize {
        if self.control.is_some() { self.shared.rng.below(self.brokers.len() as u64) as usize } else { 0 }
    }

    pub(super) fn run_control(&mut self) {
        for broker in self.brokers.iter_mut().chain(&mut self.original) {
            if std::mem::take(&mut broker.member.changed_phase) {
                self.shared.histories.void_claims(self.now);
            }
        }
        if self.next_control.take_if(|at| *at <= self.now).is_none() {
            return;
        }
        self.next_control = Some(self.now + CONTROL_EVERY);
        for (index, broker) in self.brokers.iter_mut().enumerate().filter(|_| on(&mut self.shared.rng)) {
            if self.grower.as_ref().is_some_and(|grower| grower.is_late(index, self.now)) {
                continue;
            }
            self.grower.iter_mut().for_each(|grower| broker.exchange_growth(index, grower, self.now));
            self.control.iter_mut().for_each(|control| broker.exchange(control, self.now));
        }
        self.grow();
        if let Some(damage) = self.damage.as_mut().filter(|_| self.now < self.plan.heal_at) {
            damage.strike(&mut self.brokers, self.now, &mut self.shared.trace);
        }
        let (shards, Some(control)) = (self.shards(), &mut self.control) else { return };
        if let Some(damage) = &mut self.damage {
            damage.leaver.take_if(|_| !shards.iter().any(|shard| control.is_shrinking(*shard)));
        }
        control.is_healing = self.now >= self.plan.heal_at;
        shards.into_iter().for_each(|shard| control.decide(shard, self.now, &mut self.shared.rng));
    }

    fn grow(&mut self) {
        let Some(grower) = &mut self.grower else { return };
        let (index, brokers) = (grower.stream.index, &self.brokers);
        let route = brokers[0].catalog.route(Resource::Stream, index);
        let leader_of = |shard| {
            let Some(Control { view, .. }) = &self.control else {
                return Some(Leader { broker: 0, generation: 1 });
            };
            let id = ShardId { stream: route.uid, shard: ShardIndex(shard) };
            let assignment = view.assignments.get(&id).filter(|_| !view.frozen.contains(&id))?;
            let broker = brokers.iter().position(|broker| broker.machine.node_id() == assignment.leader)?;
            Some(Leader { broker, generation: assignment.ballot.term.0 })
        };
        grower.advance(self.now, &mut self.shared.rng, leader_of);
        self.shared.model.routed = grower.stream.routed();
    }

    /// Runs the table's clients. Once the faults have ended, its replicas take turns to lead.
    pub(super) fn step_table(&mut self, net: &mut SimNet) -> Result<(), String> {
        let Some(table) = &mut self.table else { return Ok(()) };
        let shard = ShardId {
            stream: self.brokers[0].catalog.route(Resource::Stream, table.plan.stream).uid,
            shard: ShardIndex(0),
        };
        // A rebuild costs a vote, so it waits while the plan may still take another broker's.
        let victim = cluster_plan::victim(&self.plan).filter(|_| self.now < self.plan.heal_at);
        for (index, broker) in (0..).zip(&self.brokers) {
            let (node, report) = (broker.machine.node_id(), broker.member.reports.replicas.get(&shard));
            if let Some((control, report)) = self.control.as_mut().zip(report.filter(|report| report.damaged))
                && let Some(assignment) = control.view.assignments.get(&shard)
                && assignment.member(&node).is_some_and(|member| member.salt == report.salt)
                && victim.is_none_or(|victim| victim == index)
                && is_spare(report, shard, &assignment.voters, &self.brokers)
            {
                control.operate(shard, &node, ClusterFault::Rebuild);
            }
        }
        let mut leader = (self.now >= self.plan.heal_at).then_some(0);
        if let Some(control) = self.control.as_mut().filter(|_| leader.is_some()) {
            let report =
                |broker: &Broker| broker.member.reports.replicas.get(&shard).map(|report| report.phase);
            leader = self.brokers.iter().position(|broker| report(broker) == Some(Phase::Serving));
            let is_idle =
                control.view.assignments.get(&shard).is_some_and(|assignment| assignment.successor.is_none());
            if let Some(next) = table.unaudited.clone().last().filter(|_| is_idle && leader.is_some()) {
                control.operate(shard, &self.brokers[next].machine.node_id(), ClusterFault::HandOver);
            }
        }
        table.step(net, &mut self.shared.rng, self.now, self.plan.heal_at, leader)
    }

    /// The state of the growing stream, until it has all its shards and every broker knows.
    pub(super) fn ungrown(&self) -> Option<String> {
        let grower = self.grower.as_ref()?;
        let is_known = self.brokers.iter().all(|broker| broker.growing.as_ref() == Some(&grower.stream));
        (!grower.is_done() || !is_known).then(|| format!("{:?} with {:?}", grower.stream, grower.reports))
    }

    pub(super) fn inject(&mut self, index: usize, fault: ClusterFault, net: &mut SimNet) {
        // Cuts apply to the usual addresses, whoever has them.
        let usual = |broker: &Broker| Machine { is_clone: false, ..broker.machine };
        let (now, machine) = (self.now, usual(&self.brokers[index]));
        match fault {
            ClusterFault::Restart { how, down } => self.restart(index, how, down),
            ClusterFault::Wipe => {
                self.brokers[index].replace_disks(now, None);
                self.damage.iter_mut().for_each(|damage| damage.note_wipe(index));
            }
            ClusterFault::Snapshot => {
                self.snapshot = self.brokers[index].storage.as_mut().map(Storage::snapshot)
            }
            ClusterFault::RollBack | ClusterFault::Clone => {
                let (broker, Some(image)) = (&mut self.brokers[index], self.snapshot.take()) else { return };
                self.shared.trace.note(now, "starts from a snapshot", [index as u64, 0, 0]);
                self.rollbacks += 1;
                if fault == ClusterFault::Clone && broker.is_up() {
                    self.original = Some(broker.clone_from_image(image));
                } else {
                    broker.replace_disks(now, Some(image));
                }
            }
            ClusterFault::EndOriginal => {
                if self.original.take().is_some() {
                    self.restart(index, End::Kill, Duration::ZERO);
                    self.brokers[index].machine = machine;
                }
            }
            ClusterFault::Backup => self
                .control
                .iter_mut()
                .for_each(|control| control.backup.clone_from(&control.view.assignments)),
            ClusterFault::Restore => self.control.iter_mut().for_each(Control::restore),
            ClusterFault::Pause(time) => {
                (0..=self.plan.cores).for_each(|core| self.brokers[index].pause(core, now + time))
            }
            ClusterFault::Cut { to } => {
                net.cut(machine.peer_addr(), usual(&self.brokers[usize::from(to)]).peer_addr())
            }
            ClusterFault::CutControl => self.brokers[index].member.cut_off = true,
            ClusterFault::Unassign => self.brokers[index].member.unassigned = true,
            ClusterFault::Reconnect => {
                self.brokers[index].member.unassigned = false;
                self.brokers[index].member.cut_off = false;
                for other in &self.brokers {
                    net.heal(machine.peer_addr(), usual(other).peer_addr());
                    net.heal(usual(other).peer_addr(), machine.peer_addr());
                }
            }
            ClusterFault::Shrink => self.shrink(index),
            ClusterFault::Appoint | ClusterFault::Rebuild | ClusterFault::Demote | ClusterFault::HandOver => {
                let (shards, Some(control)) = (self.shards(), &mut self.control) else { return };
                for shard in shards.into_iter().filter(|_| on(&mut self.shared.rng)) {
                    match fault {
                        ClusterFault::Appoint => control.appoint(shard, &machine.node_id(), now),
                        _ => control.operate(shard, &machine.node_id(), fault),
                    }
                }
            }
        }
    }

    /// Starts to drop the replicas of a broker, which first become the only ones with a sound copy of some batches.
    fn shrink(&mut self, index: usize) {
        let (mut shards, Some(control)) = (self.shards(), &mut self.control) else { return };
        let node = self.brokers[index].machine.node_id();
        shards.retain(|shard| control.can_shrink(*shard, &node));
        if let Some(damage) = self.damage.as_mut().filter(|_| !shards.is_empty()) {
            damage.strike_all_but(index, &shards, &mut self.brokers, self.now, &mut self.shared.trace);
        }
        shards.into_iter().for_each(|shard| _ = control.shrink(shard, &node));
    }

    /// A shard whose leader is not serving, or whose replicas do not all hold and know what it has committed.
    pub(super) fn unconverged(&self) -> Option<String> {
        let view = &self.control.as_ref()?.view;
        self.shards().into_iter().find_map(|shard| {
            let assignment = view.assignments.get(&shard);
            let reports: Vec<_> =
                self.brokers.iter().filter_map(|broker| broker.member.reports.replicas.get(&shard)).collect();
            let converged = reports.len() == self.brokers.len()
                && !self.control.as_ref()?.is_shrinking(shard)
                && reports.iter().filter(|report| report.phase == Phase::Serving).count() == 1
                && reports.iter().all(|report| {
                    Some(report.term) == assignment.map(|assignment| assignment.ballot.term)
                        && matches!(report.phase, Phase::Serving | Phase::Following)
                        && report.intact
                        && !report.repairing
                        && assignment.is_some_and(|assignment| {
                            assignment.voters.iter().any(|voter| Some(voter.replica) == report.replica)
                        })
                        && [report.ends, report.committed] == [reports[0].ends; 2]
                });
            (!converged).then(|| format!("replicas have not converged: {reports:?} under {assignment:?}"))
        })
    }

    pub(super) fn met_cluster(&self) -> Option<Vec<(&'static str, u64)>> {
        Some(vec![
            ("failovers", self.control.as_ref()?.failovers),
            ("handovers", self.control.as_ref()?.handovers),
            ("voter changes", self.control.as_ref()?.voter_changes),
            ("replicas dropped", self.control.as_ref()?.replicas_dropped),
            ("voters recovered", self.control.as_ref()?.recoveries),
            ("rollbacks and clones", self.rollbacks),
            ("outages that health must name", self.health.long_outages),
            ("leases", u64::from(self.plan.leased)),
            ("quorum timeouts", self.count(Counter::QuorumTimeouts)),
            ("a majority lost power", self.count(Counter::QuorumLostPower)),
            ("compacted segments", self.count(Counter::LogCompactedSegments)),
            ("outcome unknown", self.count(Counter::PublishesUnknown)),
            ("resumed subscriptions", self.shared.model.went_on),
        ])
    }

    fn shards(&self) -> Vec<ShardId> {
        let mut routes: Vec<_> = self.brokers[0].catalog.routes().collect();
        self.grower.iter().for_each(|grower| grower.stream.apply(&mut routes));
        routes
            .into_iter()
            .flat_map(|route| {
                (0..route.shards()).map(move |shard| ShardId { stream: route.uid, shard: ShardIndex(shard) })
            })
            .collect()
    }
}

/// Whether the other voters are a majority without this replica, which the real planner requires for a rebuild.
fn is_spare(replica: &ReplicaReport, shard: ShardId, voters: &[Voter], brokers: &[Broker]) -> bool {
    let reports = brokers.iter().filter_map(|broker| broker.member.reports.replicas.get(&shard));
    let others = reports.filter(|report| {
        report.replica != replica.replica && voters.iter().any(|voter| Some(voter.replica) == report.replica)
    });
    2 * others.count() > voters.len()
}
