//! One plan in progress: a broker or a cluster, its clients, the faults injected into both, and the checks of what clients saw.
//! Not here: time and the network (`world`), disk faults and restarts (`durable`), the models (`check`, `history`).

mod cluster;
mod durable;

use std::net::SocketAddr;
use std::time::Duration;

use felix_replica::Output;
use felix_runtime::clock::Tick;
use felix_runtime::sim::{Delivery, DiskImage, Faults, SimNet, SimRng};

use self::cluster::Healing;
use self::durable::Durable;
use crate::broker::{Broker, Machine};
use crate::catalog::{Catalog, Change};
use crate::check::Model;
use crate::client::{Client, Surroundings};
use crate::control::Control;
use crate::damage::Damage;
use crate::growth::Grower;
use crate::health::HealthCheck;
use crate::history::Histories;
use crate::plan::{Plan, ScheduledEvent};
use crate::queues::Queue;
use crate::replica_check::ReplicaCheck;
use crate::table::Table;
use crate::trace::Trace;
use crate::world::Report;
use felix_datapath::count::counters::Counter;
use felix_datapath::id::Resource;
use felix_datapath::projection::stream::subscription::SlowSubscriber;

pub(crate) use self::durable::{DOWN, Excuses};

/// State that a scenario's clients share.
pub struct Shared {
    pub rng: SimRng,
    pub model: Model,
    pub trace: Trace,
    histories: Histories,
    heal_at: Tick,
    compresses: bool,
    filters: bool,
    excuses: Excuses,
}

impl Shared {
    /// What a client needs for a step. `probes`: the client starts after healing.
    fn around<'a>(
        &'a mut self,
        now: Tick,
        catalog: &'a Catalog,
        moving: bool,
        probes: bool,
    ) -> Surroundings<'a> {
        Surroundings {
            now,
            heal_at: if probes { Tick::MAX } else { self.heal_at },
            rng: &mut self.rng,
            model: &mut self.model,
            histories: &mut self.histories,
            trace: &mut self.trace,
            catalog,
            moving,
            compresses: self.compresses,
            filters: self.filters,
            excuses: &self.excuses,
        }
    }
}

pub struct Scenario {
    pub plan: Plan,
    /// Set by the world.
    pub now: Tick,
    pub brokers: Vec<Broker>,
    /// A broker whose clone has taken its place in `brokers`.
    original: Option<Broker>,
    snapshot: Option<DiskImage>,
    /// Starts from a snapshot.
    rollbacks: u64,
    /// `None` for a single broker.
    control: Option<Control>,
    grower: Option<Grower>,
    queue: Option<Queue>,
    table: Option<Table>,
    damage: Option<Damage>,
    awaits_repairs: bool,
    /// Since when double faults have left a shard without a majority.
    no_majority_since: Option<Tick>,
    next_control: Option<Tick>,
    replica_check: ReplicaCheck,
    healing: Option<Healing>,
    health: HealthCheck,
    pub clients: Vec<Client>,
    pub shared: Shared,
    /// Wraps each run of a broker, so that the cost tests can count it without the clients.
    pub meter: Meter,
    durable: Durable,
    next_scheduled: usize,
    draining: bool,
}

type Meter = fn(&mut dyn FnMut() -> Result<(), String>) -> Result<(), String>;

impl Scenario {
    pub fn new(plan: Plan, machine: Machine) -> Scenario {
        let mut rng = SimRng::new(plan.seed);
        let start = |(machine, index): (Machine, u64)| {
            // The brokers of a cluster differ in their cores and in their random disk behavior.
            let mut broker_plan = Plan {
                cores: plan.cores + u16::from(index == 1 && plan.seed.is_multiple_of(3)),
                ..plan.clone()
            };
            broker_plan.storage.iter_mut().for_each(|storage| storage.seed ^= index);
            Broker::new(&broker_plan, machine, rng.fork())
        };
        let brokers = machine.cluster(&plan).zip(0..).map(start).collect();
        let members = machine.cluster(&plan).map(Machine::node_id).collect();
        let control = (plan.brokers > 1).then(|| Control::new(members, plan.leased));
        let clients = (0..plan.clients.len()).map(|i| Client::new(i, &plan, machine, &mut rng)).collect();
        let queue = plan.queue.map(|queue| Queue::new(queue, &plan, machine, &mut rng));
        let table = plan.table.map(|table| Table::new(table, &plan, machine, &mut rng));
        let histories =
            plan.requests.as_ref().map(|requests| Histories::new(&requests.caches, requests.keys));
        let shared = Shared {
            rng,
            model: Model::new(plan.storage.is_some()),
            histories: histories.unwrap_or_default(),
            trace: Trace::default(),
            heal_at: plan.heal_at,
            compresses: plan.compresses,
            filters: plan.filters,
            excuses: Excuses::new(&plan),
        };
        let (now, durable) = (Tick::ZERO, Durable::new(&plan));
        let grower = plan.growth.as_ref().map(|growth| Grower::new(growth, plan.brokers));
        Scenario {
            replica_check: ReplicaCheck::new(plan.leased),
            damage: Damage::new(&plan),
            awaits_repairs: false,
            no_majority_since: None,
            plan,
            now,
            brokers,
            meter: |run| run(),
            original: None,
            snapshot: None,
            rollbacks: 0,
            next_control: (control.is_some() || grower.is_some()).then_some(now),
            control,
            grower,
            queue,
            table,
            healing: None,
            health: HealthCheck::default(),
            clients,
            shared,
            durable,
            next_scheduled: 0,
            draining: false,
        }
    }

    pub(crate) fn has_address(&self, addr: SocketAddr) -> bool {
        let has = |broker: &Broker| broker.machine.peer_addr().ip() == addr.ip();
        self.machines().any(has)
            || self.clients.iter().any(|client| client.addr == addr)
            || self.queue.as_ref().is_some_and(|queue| queue.has_address(addr))
            || self.table.as_ref().is_some_and(|table| table.has_address(addr))
    }

    pub(crate) fn receive(&mut self, delivery: Delivery) {
        if let Some(client) = self.clients.iter_mut().find(|client| client.addr == delivery.to) {
            return client.receive(self.now, delivery);
        }
        if let Some(queue) = self.queue.as_mut().filter(|queue| queue.has_address(delivery.to)) {
            return queue.receive(self.now, delivery);
        }
        if let Some(table) = self.table.as_mut().filter(|table| table.has_address(delivery.to)) {
            return table.receive(self.now, delivery);
        }
        let refused = self.broker_at(delivery.to).is_some_and(|to| to.is_down());
        if refused && let Some(from) = self.broker_at(delivery.from) {
            from.unreachable(delivery.to);
        } else if let Some(to) = self.broker_at(delivery.to) {
            to.receive(delivery);
        }
    }

    /// Every running broker.
    fn machines(&self) -> impl Iterator<Item = &Broker> {
        self.brokers.iter().chain(&self.original)
    }

    fn broker_at(&mut self, addr: SocketAddr) -> Option<&mut Broker> {
        let mut all = self.brokers.iter_mut().chain(&mut self.original);
        all.find(|broker| broker.machine.peer_addr().ip() == addr.ip())
    }

    /// Changes the catalog at every broker. Returns false if the change does not apply.
    fn change(&mut self, resource: Resource, index: usize, change: Change) -> bool {
        let mut all = self.brokers.iter_mut().chain(&mut self.original);
        all.all(|broker| broker.change(self.now, resource, index, change))
    }

    fn count(&self, counter: Counter) -> u64 {
        self.brokers.iter().map(|broker| broker.count(counter)).sum()
    }

    fn held(&self, connections: bool) -> Vec<String> {
        self.brokers.iter().flat_map(|broker| broker.held(connections)).collect()
    }

    /// When it must next run if no datagram arrives.
    pub fn next(&mut self) -> Option<Tick> {
        let scheduled = self.plan.events.get(self.next_scheduled).map(|(at, _)| *at);
        let clients = self.clients.iter().filter_map(|client| client.wake).min();
        [
            scheduled,
            clients,
            self.machines().filter_map(Broker::next).min(),
            self.next_control,
            self.queue.as_ref().and_then(|queue| queue.wake),
            self.table.as_ref().and_then(|table| table.wake),
            self.next_storage(),
        ]
        .into_iter()
        .flatten()
        .min()
    }

    /// Applies the planned events that are due.
    pub(crate) fn inject_faults(&mut self, net: &mut SimNet) {
        net.set_faults(self.plan.faults);
        while let Some(&(at, what)) = self.plan.events.get(self.next_scheduled)
            && at <= self.now
        {
            self.next_scheduled += 1;
            self.happen(what, net);
        }
        self.happen_storage();
    }

    /// Ends all network and disk faults.
    pub fn heal(&mut self) {
        self.plan.faults = Faults::none(Duration::from_millis(1));
        for storage in self.brokers.iter_mut().flat_map(|broker| &mut broker.storage) {
            storage.heal();
        }
        self.shared.trace.note(self.now, "healed", [0; 3]);
    }

    /// Runs the broker, then its clients. The datagrams they send suffer this plan's network faults.
    pub(crate) fn step(&mut self, net: &mut SimNet) -> Result<(), String> {
        net.set_faults(self.plan.faults);
        for broker in self.brokers.iter_mut().chain(&mut self.original) {
            (self.meter)(&mut || broker.run(self.now, net, &mut self.shared.trace))?;
            for step in std::mem::take(&mut broker.member.steps) {
                self.replica_check.step(broker, &step)?;
                self.damage.iter_mut().for_each(|damage| damage.observe(broker, &step));
                if self.plan.leased && step.outputs.iter().any(|output| matches!(output, Output::Serving)) {
                    self.durable.losses.push(self.now);
                }
            }
        }
        // Most of a cluster's steps concern no client.
        let step_all = self.next_control.is_none_or(|at| at <= self.now);
        if step_all && self.control.is_some() {
            self.check_cluster()?;
        }
        self.run_control();
        let moving = !self.machines().all(Broker::agrees);
        let (rules, excuses) = (&mut self.shared.histories.rules, &self.shared.excuses);
        rules.attempts_max = self.plan.limits.groups.attempts_max;
        (rules.lossy, rules.unsteady, rules.unreadable) =
            (excuses.lossy, excuses.refused, excuses.unreadable);
        if moving {
            // Claims are gone with their core, or with the process.
            self.shared.histories.void_claims(self.now);
        } else {
            self.shared.model.agreed(self.now);
            self.shared.histories.agreed(self.now);
            self.incarnations_agreed();
        }
        for client in
            self.clients.iter_mut().filter(|client| step_all || client.wake.is_some_and(|at| at <= self.now))
        {
            let mut around = self.shared.around(self.now, &self.brokers[0].catalog, moving, client.probes);
            client.step(net, &mut around)?;
            client.wake = client.next(self.now);
        }
        if let Some(queue) = &mut self.queue {
            queue.step(net, &mut self.shared.around(self.now, &self.brokers[0].catalog, moving, false))?;
        }
        self.step_table(net)
    }

    fn delete(&mut self, stream: usize) {
        self.shared.trace.note(self.now, "delete", [stream as u64, 0, 0]);
        self.shared.excuses.unsettled = true;
        if !self.change(Resource::Stream, stream, Change::Delete) {
            // Cores must also cope with a snapshot that changes nothing.
            self.brokers[0].send_routes(self.now);
        }
    }

    fn happen(&mut self, what: ScheduledEvent, net: &mut SimNet) {
        let now = self.now;
        match what {
            ScheduledEvent::Move { stream, shard, core } => {
                self.shared.trace.note(now, "move", [stream as u64, u64::from(shard), u64::from(core)]);
                self.change(Resource::Stream, stream, Change::Move { shard, core });
                self.shared.histories.void_claims(now);
                self.shared.excuses.unsettled = true;
            }
            ScheduledEvent::MoveCache { cache, shard, core } => {
                self.shared.trace.note(now, "move cache", [cache as u64, u64::from(shard), u64::from(core)]);
                self.change(Resource::Cache, cache, Change::Move { shard, core });
                self.shared.excuses.unsettled = true;
            }
            ScheduledEvent::DeleteCache { cache } => {
                self.shared.trace.note(now, "delete cache", [cache as u64, 0, 0]);
                if self.change(Resource::Cache, cache, Change::Delete) {
                    self.shared.histories.cache_deleted(cache, now);
                    self.shared.excuses.unsettled = true;
                }
            }
            ScheduledEvent::CreateCache { cache } => {
                self.shared.trace.note(now, "create cache", [cache as u64, 0, 0]);
                self.change(Resource::Cache, cache, Change::Recreate);
            }
            ScheduledEvent::Delete { stream } => self.delete(stream),
            ScheduledEvent::Pause { core, time } => {
                self.shared.trace.note(now, "pause", [u64::from(core), time.as_micros() as u64, 0]);
                let victim = self.victim();
                self.brokers[victim].pause(core, now + time);
            }
            ScheduledEvent::Kill { client, silent } => {
                self.shared.trace.note(now, "kill", [client as u64, u64::from(silent), 0]);
                let mut around = self.shared.around(now, &self.brokers[0].catalog, false, false);
                self.clients[client].end(now, silent, net, &mut around);
            }
            ScheduledEvent::Cluster { broker, fault } => self.inject(usize::from(broker), fault, net),
            ScheduledEvent::Pin { broker, pin } => {
                self.shared.trace.note(
                    now,
                    "pin",
                    [
                        broker.into(),
                        (pin.index * 100) as u64 + u64::from(pin.shard),
                        pin.core.map_or(99, u64::from),
                    ],
                );
                self.brokers[usize::from(broker)].pin(now, pin);
            }
            ScheduledEvent::Drain => {
                self.shared.trace.note(now, "drain", [0; 3]);
                self.draining = true;
                self.brokers[0].drain(now);
                for client in &mut self.clients {
                    client.drained = true;
                }
            }
        }
    }

    /// Whether subscriptions are owed everything by policy.
    fn blocks(&self) -> bool {
        if self.shared.excuses.durable {
            // Records that do not fit a queue are read from the log, as long as it has them.
            return !self.shared.excuses.retention;
        }
        self.plan.limits.slow_subscriber == SlowSubscriber::Block
    }

    /// Whether unacked publishes must arrive too.
    fn unacked_count(&self) -> bool {
        let in_memory = !self.shared.excuses.durable;
        in_memory && self.plan.clients.iter().all(|c| c.renews || c.token_ttl_s >= 1_000)
    }

    /// Describes the work that is still outstanding, if any.
    pub(crate) fn unfinished(&self) -> Option<String> {
        if self.draining {
            return (!self.brokers[0].is_drained()).then(|| "a core is not drained".to_owned());
        }
        if !self.brokers.iter().all(Broker::is_up) {
            return Some("the broker is not up".to_owned());
        }
        let unhealed = || self.health.unhealed(&self.shared.excuses);
        if let Some(why) = self.ungrown().or_else(|| self.unconverged()).or_else(unhealed) {
            return Some(why);
        }
        if let Some(why) =
            self.queue.as_ref().and_then(Queue::unfinished).or_else(|| self.table.as_ref()?.unfinished())
        {
            return Some(why);
        }
        if let Some(why) = self
            .damage
            .as_ref()
            .filter(|_| self.awaits_repairs)
            .and_then(|damage| damage.unrepaired(&self.brokers))
        {
            return Some(why);
        }
        for client in self.clients.iter().filter(|c| !c.dead) {
            for publisher in &client.publishers {
                if publisher.wire.is_some() {
                    let wire = publisher.wire.and_then(|key| client.wires.get(&key));
                    let held = self.held(true);
                    return Some(format!("client {}: {publisher:?} on {wire:?}; {held:?}", client.index));
                }
            }
            if let Some(requester) =
                client.requesters.iter().find(|requester| requester.wire.is_some() || requester.is_busy())
            {
                return Some(format!("client {}: {requester:?}", client.index));
            }
            if let Some(at) = client.subscribers.iter().position(|s| s.state.is_pending()) {
                return Some(format!("client {}: subscription {at} is not there", client.index));
            }
            if let Some(at) = client.subscribers.iter().position(|s| s.is_reading(&self.shared.model)) {
                return Some(format!("client {}: subscription {at} is behind", client.index));
            }
            if let Some(watcher) = client.watchers.iter().find(|watcher| watcher.state.is_pending()) {
                return Some(format!("client {}: {watcher:?} is not there", client.index));
            }
            if !client.is_written() {
                return Some(format!("client {}: not everything is written", client.index));
            }
        }
        let silent = self.clients.iter().any(|c| c.dead);
        let held = self.held(false);
        if !held.is_empty() && !silent {
            return Some(format!("the broker holds {held:?}"));
        }
        if self.blocks() {
            return self.first_missing();
        }
        None
    }

    fn first_missing(&self) -> Option<String> {
        self.shared.model.readers().find_map(|(id, reader)| {
            let missing = self.shared.model.missing(id, self.unacked_count());
            let first = missing.first()?;
            let (count, shard) = (missing.len(), reader.shard);
            Some(format!(
                "reader {id} of {shard:?} lacks {count}, first {first:?} (it has {})",
                reader.records
            ))
        })
    }

    /// Checks everything the clients saw, then closes their connections.
    pub(crate) fn check_and_disconnect(&mut self) -> Result<(), String> {
        if self.plan.storage.is_some() {
            self.check_logs()?;
            self.grower.iter().try_for_each(|grower| grower.stream.check(&self.shared.model))?;
            self.shared.histories.check(&self.shared.model)?;
        } else {
            self.check_losses()?;
        }
        self.clients.iter_mut().for_each(|client| client.close(self.now));
        Ok(())
    }

    /// Checks the broker after its last connection has ended.
    pub(crate) fn check_idle(&self) -> Result<(), String> {
        let held = self.held(true);
        if !held.is_empty() {
            return Err(format!("an idle broker holds {held:?}"));
        }
        if self.plan.storage.is_some() { Ok(()) } else { self.check_drops() }
    }

    fn check_losses(&self) -> Result<(), String> {
        if self.blocks()
            && let Some((id, reader)) = self.shared.model.readers().find(|(_, r)| r.gaps > 0)
        {
            return Err(format!(
                "reader {id} lacks records under Block: {:?} in {:?}",
                reader.gap_at, reader.shard
            ));
        }
        if !self.plan.has(|h| matches!(h, ScheduledEvent::Move { .. }))
            && let Some(wrong) = self.shared.model.mistold()
        {
            return Err(wrong);
        }
        Ok(())
    }

    /// Checks, after every subscription has ended, that skipped records were counted, and that nothing is missing if
    /// none were skipped.
    fn check_drops(&self) -> Result<(), String> {
        let dropped = self.count(Counter::SubscribeDropped);
        let gaps: u64 = self.shared.model.readers().map(|(_, r)| r.gaps).sum();
        if gaps > dropped {
            return Err(format!("{gaps} records lack between others and {dropped} are counted"));
        }
        if dropped == 0
            && !self.draining
            && let Some(missing) = self.first_missing()
        {
            return Err(format!("nothing was dropped, but {missing}"));
        }
        Ok(())
    }

    pub(crate) fn add_to(&self, report: &mut Report) {
        let planned = |pick: fn(&ScheduledEvent) -> bool| u64::from(self.plan.has(pick));
        let counted = |counter| self.count(counter);
        report.hash = report.hash.rotate_left(1) ^ self.shared.trace.hash();
        report.happened += self.shared.trace.len();
        report.acked += self.shared.model.acked;
        report.refused += self.shared.model.refused;
        report.core_moves += counted(Counter::CoreMoves);
        report.volume_moves += counted(Counter::VolumeMoves);
        report.growth_steps += self.grower.as_ref().map_or(0, |grower| grower.stream.steps.len() as u64);
        report.proven_unstored += self.shared.model.proven_unstored;
        report.delivered += self.shared.model.readers().map(|(_, r)| r.records).sum::<u64>();
        report.met.extend(self.queue.iter().flat_map(|queue| queue.jobs.met()));
        report.met.extend(self.table.iter().flat_map(Table::met));
        report.met.extend(self.damage.iter().flat_map(Damage::met));
        report.met.extend(
            self.plan
                .double_faults
                .then(|| (if self.needs_operator() { "majority lost" } else { "double faults survived" }, 1)),
        );
        report.met.extend(self.plan.batches_mail.then(|| {
            (
                "publishes sharing a bundle",
                counted(Counter::PublishesBundled) - counted(Counter::PublishBundles),
            )
        }));
        if let Some(met) = self.met_cluster() {
            return report.met.extend(met);
        }
        let met = [
            ("block", u64::from(self.blocks())),
            ("move", planned(|h| matches!(h, ScheduledEvent::Move { .. }))),
            ("delete", planned(|h| matches!(h, ScheduledEvent::Delete { .. }))),
            ("pause", planned(|h| matches!(h, ScheduledEvent::Pause { .. }))),
            ("kill", planned(|h| matches!(h, ScheduledEvent::Kill { .. }))),
            ("drain", planned(|h| matches!(h, ScheduledEvent::Drain))),
            ("cross-core publish", counted(Counter::CrossCorePublishes)),
            ("bounce", counted(Counter::PublishesBounced)),
            ("overloaded", counted(Counter::PublishesExpired)),
            ("stray", counted(Counter::StrayDatagrams)),
            ("dropped for a subscriber", counted(Counter::SubscribeDropped)),
            ("auth refused", counted(Counter::AuthRefused)),
            ("went on where told", self.shared.model.went_on),
            ("started too old", self.shared.model.too_old),
            ("expired", u64::from(!self.unacked_count())),
        ];
        report.met.extend(met.into_iter().filter(|(what, _)| self.may_meet(what)).chain(self.met_durable()));
        report.met.extend(
            self.plan.compresses.then_some(("compressed events", self.shared.model.compressed_events)),
        );
        if self.plan.filters {
            let (left_out, matched) = self.shared.model.filtered;
            report.met.extend([
                ("offsets that filters left out", left_out),
                ("records that filters matched", matched),
            ]);
        }
        let is_short = self.shared.excuses.short_of_memory;
        report
            .met
            .extend(is_short.then(|| ("subscriptions parked", self.count(Counter::SubscriptionsParked))));
    }
}
