//! A simulated broker as a member of a cluster: what it reports to the control plane, and what it has heard back.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

use felix_control::Boundary;
use felix_replica::Halt;
use felix_runtime::clock::Tick;
use felix_runtime::sim::DiskImage;

use super::cores::Delayed;
use super::{Broker, Machine};
use crate::control::{Control, Reports, View};
use crate::growth::Grower;
use crate::storage::Storage;
use crate::storage_plan::End;
use crate::trace::Trace;
use felix_datapath::admin_messages::ToCore;
use felix_datapath::cluster::{self, Phase, ReplicaReport};
use felix_datapath::count::load::CoreSample;
use felix_datapath::host::ReplicaStep;

/// Above the bits in which the ids of one broker's replicas differ.
const ID_MASK_STEP: u64 = 1 << 32;

/// A simulated broker's exchanges with the control plane, and its view of the cluster.
#[derive(Default)]
pub struct Member {
    /// `None` until this process has registered.
    pub view: Option<View>,
    pub reports: Reports,
    /// What its replicas have done since the last check.
    pub steps: Vec<ReplicaStep>,
    /// A replica started or stopped serving since this was last cleared.
    pub changed_phase: bool,
    /// It cannot reach the control plane.
    pub cut_off: bool,
    /// The control plane sends it no assignments.
    pub unassigned: bool,
    /// It has reached the control plane since this was last cleared.
    pub exchanged: bool,
    /// By shard of the growing stream.
    pub(super) boundaries: BTreeMap<u32, Boundary>,
    /// The measurement in progress.
    pub(super) samples: Option<Vec<CoreSample>>,
}

impl Broker {
    fn reaches_control(&self, now: Tick) -> bool {
        !self.member.cut_off && self.is_up() && self.threads.iter().any(|thread| thread.paused_until <= now)
    }

    /// Reports its boundaries and takes the growing stream's row, if it can. A new term must never arrive before the row.
    pub(crate) fn exchange_growth(&mut self, index: usize, grower: &mut Grower, now: Tick) {
        if !self.reaches_control(now) {
            return;
        }
        grower.reports.insert(index, self.member.boundaries.clone());
        if self.growing.replace(grower.stream.clone()).as_ref() != Some(&grower.stream) {
            self.send_pins(now);
        }
    }

    /// Registers, reports, and takes the newest assignments, if it can.
    pub fn exchange(&mut self, control: &mut Control, now: Tick) {
        if !self.reaches_control(now) {
            return;
        }
        let registration = cluster::Broker {
            kafka_addr: None,
            client_addr: Some(self.machine.addr().to_string().into()),
            peer_addr: Some(self.machine.peer_addr()),
            cores: self.plan.cores,
            process: self.process(),
            live: true,
            has_left: false,
        };
        control.view.brokers.insert(self.machine.node_id(), registration);
        self.member.exchanged = true;
        control.reports.insert(self.machine.node_id(), self.member.reports.clone());
        self.member.changed_phase |= self.member.unassigned;
        let view = if self.member.unassigned { &control.view.without_shards() } else { &control.view };
        if self.member.view.as_ref() != Some(view) {
            let current = view.assignments.iter().filter(|(shard, _)| !view.frozen.contains(shard));
            self.member.reports.stored.extend(current.map(|(shard, stored)| (*shard, stored.clone())));
            self.member.changed_phase |= !view.frozen.is_empty();
            self.member.view = Some(view.clone());
            self.send_routes(now);
        }
    }

    /// Starts measuring its cores, unless it is doing so.
    pub(crate) fn measure(&mut self, now: Tick) {
        if self.is_up() && self.member.samples.is_none() {
            self.member.samples = Some(Vec::new());
            for thread in &mut self.threads {
                thread.admin.push_back(Delayed { at: now, message: ToCore::Measure });
            }
        }
    }

    /// The measurement, once every core has contributed.
    pub(crate) fn take_samples(&mut self) -> Option<Vec<CoreSample>> {
        self.member.samples.take_if(|samples| samples.len() >= self.threads.len())
    }

    /// Whether any of its cores is suspended.
    pub(crate) fn is_paused(&self, now: Tick) -> bool {
        self.threads.iter().any(|thread| thread.paused_until > now)
    }

    /// The id of its latest process.
    pub fn process(&self) -> u64 {
        self.machine.boot(self.starts - 1)
    }

    /// Whether its ports are closed.
    pub(crate) fn is_down(&self) -> bool {
        self.threads.is_empty()
    }

    /// Takes the ICMP error for a datagram that it sent to a closed port.
    pub(crate) fn unreachable(&mut self, addr: SocketAddr) {
        if let Some(thread) = self.threads.first_mut() {
            thread.core.handle_peer_unreachable(addr);
            thread.wake = Some(Tick::ZERO);
        }
    }

    /// Restarts it with empty volumes, or with an old copy of them.
    pub(crate) fn replace_disks(&mut self, now: Tick, image: Option<DiskImage>) {
        self.end(now, End::Kill, Duration::ZERO);
        self.storage = self.storage.take().map(|old| old.replacement(image));
        self.member.reports.stored.clear();
        self.id_mask += ID_MASK_STEP;
    }

    /// Becomes a second machine that starts from `image`. Returns the original, which loses the control plane.
    pub(crate) fn clone_from_image(&mut self, image: DiskImage) -> Broker {
        let mut clone = Broker {
            catalog: self.catalog.clone(),
            storage: self.storage.as_ref().map(|storage| storage.replacement(Some(image))),
            id_mask: self.id_mask + ID_MASK_STEP,
            wall: self.wall.clone(),
            past: self.past.clone(),
            starts: self.starts,
            version: self.version,
            catalog_version: self.catalog_version,
            ..Broker::new(&self.plan, Machine { is_clone: true, ..self.machine }, self.rng.fork())
        };
        clone.pins.wanted.clone_from(&self.pins.wanted);
        self.member.cut_off = true;
        std::mem::replace(self, clone)
    }

    pub(super) fn take_report(
        &mut self,
        report: ReplicaReport,
        now: Tick,
        trace: &mut Trace,
    ) -> Result<(), String> {
        if report.lost_records > 0 {
            return Err(format!(
                "{} gave up records that have a sound copy: {report:?}",
                self.machine.node_id()
            ));
        }
        let last = self.member.reports.replicas.get(&report.shard);
        if last.is_none_or(|last| (last.term, last.phase) != (report.term, report.phase)) {
            let is_faulty = |storage: &Storage| storage.fails() || report.damaged && storage.has_misread;
            let phase = match report.phase {
                Phase::Following => "replica follows",
                Phase::Fencing => "replica fences",
                Phase::Recovering => "replica recovers",
                Phase::Serving => "replica serves",
                Phase::HandingOver => "replica hands over",
                Phase::Resigned => "replica resigns",
                Phase::Halted(Halt::DiskFailed) if self.storage.as_ref().is_some_and(is_faulty) => {
                    "replica halts"
                }
                Phase::Halted(Halt::DiskFailed) if crate::table::may_be_outdated(&self.plan) => {
                    "replica is outdated"
                }
                Phase::Halted(_) => {
                    return Err(format!("{} halted on a sound disk: {report:?}", self.machine.node_id()));
                }
            };
            trace.note(
                now,
                phase,
                [
                    u64::from(self.machine.index),
                    report.shard.stream.0 * 100 + u64::from(report.shard.shard.0),
                    report.term.0,
                ],
            );
            self.member.changed_phase = true;
        }
        self.member.reports.replicas.insert(report.shard, report);
        Ok(())
    }
}
