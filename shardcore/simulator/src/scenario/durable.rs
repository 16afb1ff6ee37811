//! The durable part of a scenario: restarts, recreated streams, disk faults, and the final probes of every log.
//! Invariants: no new fault starts after healing; a failed log is served again after a restart; then every shard
//! accepts writes, and every log is read from its beginning.
//! Not here: what is drawn (`storage_plan`), what a log must hold (`log_check`).

use std::collections::BTreeSet;
use std::time::Duration;

use felix_logstore::id::Fsync;
use felix_runtime::clock::Tick;
use felix_wire::client::Error;
use felix_wire::error_code::RetryClass;

use super::Scenario;
use crate::catalog::Change;
use crate::client::Client;
use crate::log_check::{self, Facts, StreamIncarnation};
use crate::plan::{ClientPlan, Plan, PublisherPlan, SubscriberPlan};
use crate::request_plan::last_requesters;
use crate::storage_plan::{End, ReadFaults, ScheduledStorageEvent};
use crate::volumes::VolumeEvent;
use felix_datapath::count::counters::Counter;
use felix_datapath::id::Resource;

/// The most restarts that failed logs may need after healing.
const RESTARTS_MAX: u32 = 4;
/// Publishes sent to every shard at the end of the run.
const PROBES: u32 = 2;
/// Downtime of a restart after healing.
pub(crate) const DOWN: Duration = Duration::from_millis(5);

/// The faults so far that explain refusals and losses.
#[derive(Clone, Copy, Debug, Default)]
pub struct Excuses {
    /// The streams are durable.
    pub durable: bool,
    /// Brokers may redirect, and lose their peers.
    pub cluster: bool,
    /// Read memory is so small that stalled subscribers are parked.
    pub short_of_memory: bool,
    /// A process has ended.
    pub restarted: bool,
    /// Disks have failed or had no space: logs may refuse writes.
    pub refused: bool,
    /// Opening files has failed: logs may not be readable for a while.
    pub unreadable: bool,
    /// Logs have failed, moved or ended, so some writes may have an unknown outcome.
    pub unsettled: bool,
    /// Acked records may be lost: power failed before a sync, or a leader acknowledges alone.
    pub lossy: bool,
    /// Retention removes records.
    pub retention: bool,
    /// Batches are damaged at rest, so a read may have to wait for another replica.
    pub damage: bool,
}

/// Progress through a storage plan.
#[derive(Debug, Default)]
pub(crate) struct Durable {
    next: usize,
    /// Every incarnation of every stream.
    pub incarnations: Vec<Vec<StreamIncarnation>>,
    /// When acked records may have been lost.
    pub losses: Vec<Tick>,
    lost_power: BTreeSet<usize>,
    /// Restarts because a log had failed.
    pub failure_restarts: u32,
    pub restarts: u64,
    before_probes: Option<Replies>,
}

#[derive(Debug)]
struct Replies {
    acked: u64,
    refused: u64,
}

impl Durable {
    /// Before anything has happened.
    pub(crate) fn new(plan: &Plan) -> Durable {
        let first = StreamIncarnation { number: 1, created: Tick::ZERO, agreed: None };
        Durable { incarnations: vec![vec![first]; plan.shards.len()], ..Durable::default() }
    }
}

impl Excuses {
    /// Whether the error asks for a retry, because the sound copy of a damaged batch is out of reach.
    pub(crate) fn awaits_repair(&self, error: &Error<'_>) -> bool {
        let reason = error.detail.as_ref().and_then(|detail| detail.reason.as_deref());
        self.damage && reason == Some("repair_pending") && error.retry == Some(RetryClass::RetryAfter)
    }

    /// The excuses that the plan provides from the start.
    pub fn new(plan: &Plan) -> Excuses {
        let Some(storage) = &plan.storage else { return Excuses::default() };
        let retention = storage.retention.bytes.is_some() || storage.retention.age_ms.is_some();
        let cluster = plan.brokers > 1;
        Excuses {
            durable: true,
            short_of_memory: plan.limits.read_bytes_max < 1 << 20,
            retention,
            cluster,
            restarted: cluster,
            unsettled: cluster,
            lossy: plan.leased,
            damage: plan.damage.is_some(),
            ..Excuses::default()
        }
    }
}

impl Scenario {
    /// When the storage plan's next event is due.
    pub(super) fn next_storage(&self) -> Option<Tick> {
        let traps = self.brokers.iter().filter_map(|broker| broker.storage.as_ref()?.volumes.sprung);
        traps.map(|(at, _)| at).chain(self.next_planned()).min()
    }

    fn next_planned(&self) -> Option<Tick> {
        self.plan.storage.as_ref()?.events.get(self.durable.next).map(|(at, _)| *at)
    }

    /// Applies the storage plan's events that are due.
    pub(super) fn happen_storage(&mut self) {
        for index in 0..self.brokers.len() {
            let sprung = self.brokers[index].storage.as_mut().map(|storage| &mut storage.volumes.sprung);
            if let Some((_, how)) = sprung.and_then(|sprung| sprung.take_if(|(at, _)| *at <= self.now)) {
                self.restart(index, how, DOWN);
            }
        }
        while self.next_planned().is_some_and(|at| at <= self.now) {
            let Some(storage) = &self.plan.storage else { return };
            let (_, what) = storage.events[self.durable.next];
            self.durable.next += 1;
            self.happen_to_storage(what);
        }
    }

    fn happen_to_storage(&mut self, what: ScheduledStorageEvent) {
        let (victim, now, shared) = (self.victim(), self.now, &mut self.shared);
        let Some(storage) = &mut self.brokers[victim].storage else { return };
        match what {
            ScheduledStorageEvent::Restart { how, down } => self.restart(victim, how, down),
            ScheduledStorageEvent::Delete { stream } => self.delete(stream),
            ScheduledStorageEvent::Create { stream } => {
                if self.change(Resource::Stream, stream, Change::Recreate) {
                    let number = self.brokers[0].catalog.streams[stream].incarnation;
                    self.shared.trace.note(now, "create", [stream as u64, number, 0]);
                    self.durable.incarnations[stream].push(StreamIncarnation {
                        number,
                        created: now,
                        agreed: None,
                    });
                }
            }
            ScheduledStorageEvent::Size { bytes } => {
                shared.trace.note(now, "volume size", [bytes, victim as u64, 0]);
                shared.excuses.refused = true;
                storage.resize(bytes);
            }
            ScheduledStorageEvent::Faults(faults) => {
                let errors = faults.write_error_ppm + faults.sync_error_ppm + faults.other_error_ppm;
                shared.trace.note(now, "disk faults", [u64::from(errors), u64::from(faults.stall_ppm), 0]);
                shared.excuses.refused |= errors > 0;
                shared.excuses.unreadable |= faults.other_error_ppm > 0;
                shared.excuses.unsettled |= errors > 0;
                storage.set_faults(faults);
            }
            ScheduledStorageEvent::Reads(reads) => {
                let of = [reads.error_ppm, reads.short_ppm, reads.flip_ppm].map(u64::from);
                shared.trace.note(now, "read faults", of);
                let wrong = reads.error_ppm + reads.flip_ppm > 0;
                shared.excuses.unreadable |= wrong;
                shared.excuses.refused |= wrong;
                storage.set_reads(reads);
            }
            ScheduledStorageEvent::Volume { volume, event } => {
                shared.trace.note(now, "volume event", [victim as u64, volume.into(), 0]);
                shared.excuses.refused |= matches!(event, VolumeEvent::Fill | VolumeEvent::Fail);
                shared.excuses.unreadable |= event == VolumeEvent::Fail;
                shared.excuses.unsettled |= event == VolumeEvent::Fail;
                storage.happen(volume, event, now);
                self.brokers[victim].send_pins(now);
            }
        }
    }

    pub(super) fn restart(&mut self, index: usize, how: End, down: Duration) {
        if !self.brokers[index].end(self.now, how, down) {
            return;
        }
        self.healing = None;
        let shared = &mut self.shared;
        shared.trace.note(self.now, "process ends", [how as u64, down.as_micros() as u64, index as u64]);
        shared.excuses.restarted = true;
        shared.excuses.unsettled |= how == End::Stop;
        self.durable.restarts += 1;
        self.durable.lost_power.extend((how == End::Power).then_some(index));
        // A loss is excused only once the brokers that never lost power are no majority.
        if how == End::Power && 2 * self.durable.lost_power.len() >= self.brokers.len() {
            self.durable.losses.push(self.now);
            let synced = self.plan.storage.as_ref().is_none_or(|storage| storage.policy == Fsync::OnCommit);
            shared.excuses.lossy |= !synced;
        }
    }

    /// Every core knows of every stream.
    pub(super) fn incarnations_agreed(&mut self) {
        for latest in self.durable.incarnations.iter_mut().filter_map(|incarnations| incarnations.last_mut())
        {
            latest.agreed.get_or_insert(self.now);
        }
    }

    /// Performs the plan's final restart, if it has one.
    pub(crate) fn restart_last(&mut self) -> bool {
        let last = self.plan.storage.as_ref().and_then(|storage| storage.last);
        let victim = self.victim();
        last.inspect(|how| self.restart(victim, *how, DOWN)).is_some()
    }

    /// Restarts a broker whose log has failed, as an operator would.
    pub(crate) fn restart_if_stuck(&mut self) -> Result<(), String> {
        let stuck = self.shared.excuses.unreadable && self.clients.iter().any(Client::is_stuck);
        let failed: Vec<_> =
            (0..self.brokers.len()).filter(|index| stuck || self.brokers[*index].has_stopped_log()).collect();
        if !failed.is_empty() {
            self.durable.failure_restarts += 1;
            if self.durable.failure_restarts > RESTARTS_MAX {
                return Err("a log fails on a sound disk".to_owned());
            }
            self.clients.iter_mut().for_each(Client::unstick);
            failed.into_iter().for_each(|index| self.restart(index, End::Kill, DOWN));
        }
        Ok(())
    }

    /// The shards of the existing streams. A table probes its own.
    fn there(&self) -> Vec<(usize, u32)> {
        let table = self.plan.table.map(|table| table.stream);
        let shards = self.plan.all_shards().filter(|(stream, _)| Some(*stream) != table);
        shards.filter(|(stream, _)| !self.brokers[0].catalog.streams[*stream].gone).collect()
    }

    fn probe(&mut self, plan: ClientPlan) {
        self.plan.clients.push(ClientPlan { ours: true, renews: true, ..plan });
        let index = self.clients.len();
        let mut client = Client::new(index, &self.plan, self.brokers[0].machine, &mut self.shared.rng);
        client.probes = true;
        self.clients.push(client);
    }

    /// Starts a client that publishes to every shard.
    pub(crate) fn write_to_all(&mut self) -> bool {
        let publisher =
            |(stream, shard)| PublisherPlan { stream, only: Some(shard), ..PublisherPlan::plain(PROBES) };
        let publishers = self.there().into_iter().map(publisher).collect();
        self.durable.before_probes =
            Some(Replies { acked: self.shared.model.acked, refused: self.shared.model.refused });
        self.probe(ClientPlan { publishers, ..ClientPlan::idle() });
        true
    }

    /// If `write_to_all` has just run, checks that all its publishes were acked.
    pub(crate) fn check_probe_writes(&mut self) -> Result<(), String> {
        let Some(before) = self.durable.before_probes.take() else { return Ok(()) };
        let acked = self.shared.model.acked - before.acked;
        let refused = self.shared.model.refused - before.refused;
        let owed = u64::from(PROBES) * self.there().len() as u64;
        if (acked, refused) != (owed, 0) {
            return Err(format!(
                "of {owed} publishes to healed shards {acked} were acked, {refused} refused"
            ));
        }
        Ok(())
    }

    /// Starts a client that reads every key and counter and drains every group.
    pub(crate) fn request_all(&mut self) -> bool {
        let Some(request_plan) = &self.plan.requests else { return false };
        let requesters =
            last_requesters(request_plan, &self.brokers[0].catalog.caches, &self.there(), self.now);
        self.probe(ClientPlan { requesters, ..ClientPlan::idle() });
        true
    }

    /// Starts a client that reads every log from its beginning.
    pub fn read_all(&mut self) -> bool {
        self.table.iter_mut().for_each(|table| table.audit_again(self.now));
        let subscriber = |(stream, shard)| SubscriberPlan {
            stream,
            shard,
            begins: self.now,
            earliest: true,
            stalled: (Tick::MAX, Tick::MAX),
            keeps: true,
            filter: None,
        };
        let subscribers = self.there().into_iter().map(subscriber).collect();
        self.probe(ClientPlan { subscribers, ..ClientPlan::idle() });
        true
    }

    /// Whether a run of this plan can exercise `what` at all.
    pub(super) fn may_meet(&self, what: &str) -> bool {
        let in_memory = ["block", "drain", "dropped for a subscriber", "expired"];
        // What a plan of requests leaves out, or has too few publishes to reach.
        let streams = ["delete", "started too old", "stream came back", "retention", "overloaded"];
        let durable = self.plan.storage.is_none() || !in_memory.contains(&what);
        durable && (self.plan.requests.is_none() || !streams.contains(&what))
    }

    /// Named counts of what a durable run exercised.
    pub(super) fn met_durable(&self) -> Vec<(&'static str, u64)> {
        let Some(storage) = &self.plan.storage else { return Vec::new() };
        let ends = |end| {
            let ends = |what: &ScheduledStorageEvent| matches!(what, ScheduledStorageEvent::Restart { how, .. } if *how == end);
            u64::from(storage.has(ends) || storage.last == Some(end))
        };
        let reads = |wrong: fn(&ReadFaults) -> bool| {
            u64::from(storage.has(|what| matches!(what, ScheduledStorageEvent::Reads(reads) if wrong(reads))))
        };
        let idempotent = storage.idempotent.iter().flatten().filter(|idempotent| **idempotent).count();
        let request_counts =
            if self.plan.requests.is_some() { self.shared.histories.met() } else { Vec::new() };
        let met = vec![
            ("stopped", ends(End::Stop)),
            ("killed", ends(End::Kill)),
            ("power lost", ends(End::Power)),
            ("restarts", self.durable.restarts),
            ("acks before the sync", u64::from(storage.policy != Fsync::OnCommit)),
            ("stream came back", self.brokers[0].catalog.streams.iter().map(|s| s.incarnation - 1).sum()),
            (
                "disk too small",
                u64::from(storage.has(|what| matches!(what, ScheduledStorageEvent::Size { .. }))),
            ),
            ("reads failed", reads(|reads| reads.error_ppm > 0)),
            ("reads brought wrong bits", reads(|reads| reads.flip_ppm > 0)),
            ("a log failed", u64::from(self.durable.failure_restarts)),
            ("retention", u64::from(self.shared.excuses.retention)),
            ("numbered publisher", idempotent as u64),
            ("outcome unknown", self.count(Counter::PublishesUnknown)),
            ("offsets without records", self.shared.model.skipped),
        ];
        met.into_iter().chain(request_counts).collect()
    }

    pub(super) fn check_gaps(&self) -> Result<(), String> {
        let model = &self.shared.model;
        if let Some((id, reader)) = model.readers().find(|(_, reader)| reader.gaps > 0) {
            let (gap, shard) = (reader.gap_at, reader.shard);
            return Err(format!("reader {id} of {shard:?} was not given what lies in {gap:?}"));
        }
        model.check_filters()
    }

    pub(super) fn check_logs(&self) -> Result<(), String> {
        self.check_gaps()?;
        let Some(storage) = &self.plan.storage else { return Ok(()) };
        let facts = Facts {
            now: self.now,
            early_acks: storage.policy != Fsync::OnCommit || self.plan.leased,
            retention: storage.retention,
            losses: &self.durable.losses,
            incarnations: &self.durable.incarnations,
        };
        let looked = log_check::check(&self.shared.model, &facts)?;
        let there = self.there().len();
        if looked != there {
            return Err(format!("{looked} logs of {there} were read"));
        }
        Ok(())
    }
}
