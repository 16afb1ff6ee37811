//! Runs a simulated broker's cores in place of `turn::run`, carrying their datagrams, mail and disk operations.
//! Invariants: mail between two cores keeps its order; a core runs as soon as it has input, unless it is paused.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use felix_runtime::clock::Tick;
use felix_runtime::counters::counters;
use felix_runtime::file::{BufPool, Disk, Full, Op, Token};
use felix_runtime::quic::{KEY_BYTES, Quic, QuicSettings};
use felix_runtime::sim::{Delivery, OpKind, SimNet, SimRng};
use felix_wire::id::CoreId;

use super::{Broker, Machine, UNIX_S};
use crate::plan::Plan;
use crate::storage::Storage;
use crate::trace::{Trace, kind_of};
use felix_datapath::admin_messages::ToCore;
use felix_datapath::count::counters::{CoreCounters, Counter};
use felix_datapath::fixtures::credentials::Credentials;
use felix_datapath::peer::{self, PeerParts, TestCa};
use felix_datapath::turn::core::{Core, CoreParts, Datagram, Mail};

/// A core with mail that found no room tries again after this.
const MAIL_RETRY: Duration = Duration::from_micros(200);
/// The most consecutive runs with a timer still due. More indicate a busy loop that only the passing of time would end.
const SPINS_MAX: u32 = 5_000;
/// How long logs may take to close, as in `turn::run`.
const CLOSE_MAX: Duration = Duration::from_secs(10);
/// Turns at one moment before a core counts as spinning.
const TURNS_MAX: u32 = 20_000;

/// A queued message. It arrives at `at`, but never before those ahead of it.
pub(crate) struct Delayed<T> {
    pub at: Tick,
    pub message: T,
}

/// A core and its pending input.
pub(crate) struct CoreThread {
    pub core: Core,
    pub admin: VecDeque<Delayed<ToCore>>,
    /// Indexed by sending core.
    pub mail: Vec<VecDeque<Delayed<Mail>>>,
    pub paused_until: Tick,
    pub drained: bool,
    pub routes_version: u64,
    datagrams: VecDeque<Delivery>,
    /// When it runs next, if nothing arrives.
    pub wake: Option<Tick>,
    pool: BufPool,
    /// An operation that the disks had no room for.
    held: Option<(Token, Op)>,
    /// Consecutive runs after which a timer was still due.
    spins: u32,
    /// When it began closing its logs.
    ending: Option<Tick>,
}

impl CoreThread {
    pub(crate) fn new(id: u16, plan: &Plan, machine: Machine, restarts: u64, rng: &mut SimRng) -> CoreThread {
        let settings = QuicSettings {
            core: id,
            cores: plan.cores,
            stream_window: u64::from(plan.limits.stream_window),
            conn_window_before_auth: u64::from(plan.limits.conn_window_before_auth),
            send_window: plan.send_window,
            send_window_budget: 32 * plan.send_window,
            idle_timeout: Duration::from_secs(10),
            unix_micros_at_zero: UNIX_S * 1_000_000,
            seed: Some(rng.seed_bytes()),
            ..QuicSettings::new([1 ^ machine.index; KEY_BYTES], [2 ^ machine.index; KEY_BYTES])
        };
        let settings = plan.quic(settings);
        let tls = Arc::clone(&Credentials::get().server);
        let quic = Quic::new(settings.clone(), Some(tls), machine.zero).expect("settings of the plan");
        let (writer, _) = counters(Counter::ALL.len());
        let parts = CoreParts {
            id: CoreId(id),
            cores: plan.cores,
            boot: machine.boot(restarts),
            limits: Arc::new(plan.limits.clone()),
            counters: CoreCounters::new(writer),
            quic,
        };
        let mut core = Core::new(parts);
        if plan.brokers > 1 {
            let tls = TestCa::get().tls(&machine.node_id());
            let settings = peer::quic_settings(QuicSettings { seed: Some(rng.seed_bytes()), ..settings });
            let quic = Quic::new(settings, Some(Arc::clone(&tls.server)), machine.zero)
                .expect("settings of the plan");
            core.enable_peers(PeerParts { quic, tls });
            core.take_replica_steps();
        }
        CoreThread {
            core,
            admin: VecDeque::new(),
            mail: (0..plan.cores).map(|_| VecDeque::new()).collect(),
            datagrams: VecDeque::new(),
            wake: Some(Tick::ZERO),
            paused_until: Tick::ZERO,
            drained: false,
            routes_version: 0,
            pool: Storage::pool(),
            held: None,
            spins: 0,
            ending: None,
        }
    }

    /// Whether its logs are closed, or closing them has timed out.
    pub(crate) fn is_closed(&self, now: Tick) -> bool {
        self.ending.is_some_and(|since| self.core.is_store_closed() || now >= since + CLOSE_MAX)
    }
}

impl Broker {
    /// Takes a datagram, at the core that the socket program would pick or, as a stray, at another.
    pub(crate) fn receive(&mut self, delivery: Delivery) {
        let cores = self.plan.cores;
        let mut core = Quic::core_of_datagram(&delivery.bytes, cores).unwrap_or(0);
        if self.rng.chance(self.plan.stray_ppm) {
            core = self.rng.below(u64::from(cores)) as u16;
        }
        let deaf = core == 0 && self.is_recovering();
        if let Some(thread) =
            self.threads.get_mut(usize::from(core)).filter(|thread| !deaf && thread.ending.is_none())
        {
            thread.datagrams.push_back(delivery);
        }
    }

    /// When the broker next has something to do.
    pub fn next(&self) -> Option<Tick> {
        let due = |(id, thread): (usize, &CoreThread)| {
            let datagram = thread.datagrams.front().map(|_| Tick::ZERO);
            let mail = thread.mail.iter().filter_map(|channel| Some(channel.front()?.at));
            let input = mail.chain(datagram).chain(thread.admin.front().map(|next| next.at));
            // A core that is closing its logs takes only disk completions.
            let input = input.filter(|_| thread.ending.is_none());
            let disk = self.storage.as_ref().filter(|storage| storage.disks.has_completion(id));
            let first = input.chain(thread.wake).chain(disk.map(|_| Tick::ZERO)).min()?;
            Some(first.max(thread.paused_until))
        };
        let threads = self.threads.iter().enumerate().filter(|(id, _)| *id > 0 || !self.is_recovering());
        let ended = !self.threads.is_empty()
            && self.threads.iter().all(|thread| thread.ending.is_some() && thread.core.is_store_closed());
        let ended = ended.then_some(Tick::ZERO);
        threads.filter_map(due).chain(ended).chain(self.storage.as_ref().and_then(Storage::next)).min()
    }

    /// Runs every core that has something to do.
    ///
    /// # Errors
    /// A core keeps running without becoming idle.
    pub fn run(&mut self, now: Tick, net: &mut SimNet, trace: &mut Trace) -> Result<(), String> {
        self.run_process(now, trace)?;
        for id in 0..self.threads.len() {
            if id == 0 && self.is_recovering() {
                continue;
            }
            if self.threads[id].paused_until <= now && self.input(now, id, trace)? {
                self.turns(now, id, net, trace)?;
            }
        }
        Ok(())
    }

    /// Hands a core what has arrived. True when it must run.
    fn input(&mut self, now: Tick, id: usize, trace: &mut Trace) -> Result<bool, String> {
        let completed = self.complete_disk(now, id, trace);
        let thread = &mut self.threads[id];
        let unix_ms = self.wall.track(now, &mut thread.core);
        thread.core.set_time(unix_ms);
        let mut any = completed || thread.wake.is_some_and(|at| at <= now);
        if thread.ending.is_some() {
            return Ok(any);
        }
        while let Some(Delayed { message, .. }) = thread.admin.pop_front_if(|next| next.at <= now) {
            if let ToCore::Routes(routes) = &message {
                thread.routes_version = routes.version;
            }
            match (message, &self.storage) {
                (ToCore::Volumes(volumes), Some(storage)) => {
                    thread.core.open_logs(storage.settings(), &volumes, &thread.pool, now)?;
                }
                (message, _) => {
                    if !thread.core.handle_admin(now, message) {
                        thread.core.close_store();
                        thread.ending = Some(now);
                    }
                }
            }
            trace.note(now, "admin", [id as u64, 0, 0]);
            any = true;
        }
        if thread.ending.is_some() {
            return Ok(any);
        }
        while let Some(Delivery { from, to, bytes, .. }) = thread.datagrams.pop_front() {
            trace.note(now, "net to core", [id as u64, u64::from(from.port()), bytes.len() as u64]);
            let handle =
                if to == self.machine.addr() { Core::handle_datagram } else { Core::handle_peer_datagram };
            handle(
                &mut thread.core,
                now,
                Datagram { remote: from, local_ip: Some(to.ip()), ecn: None, data: bytes },
            );
            any = true;
        }
        for (from, channel) in thread.mail.iter_mut().enumerate() {
            while let Some(Delayed { message: mail, .. }) = channel.pop_front_if(|next| next.at <= now) {
                trace.note(now, "mail", [from as u64, id as u64, kind_of(&mail)]);
                thread.core.handle_mail(now, CoreId(from as u16), mail);
                any = true;
            }
        }
        Ok(any)
    }

    /// Delivers disk completions. Returns whether there were any.
    fn complete_disk(&mut self, now: Tick, id: usize, trace: &mut Trace) -> bool {
        let Some(storage) = &mut self.storage else { return false };
        let mut seat = storage.disks.seat(id);
        let mut any = false;
        while let Some(done) = seat.poll_done() {
            trace.note(now, "disk answers", [id as u64, done.token.0, u64::from(done.result.is_ok())]);
            self.threads[id].core.complete_disk(now, done);
            any = true;
        }
        any
    }

    /// Submits a core's disk operations until the queue is full.
    fn submit_disk(&mut self, now: Tick, id: usize, trace: &mut Trace) {
        let Some(storage) = &mut self.storage else { return };
        let mut seat = storage.disks.seat(id);
        let thread = &mut self.threads[id];
        while let Some((token, op)) = thread.held.take().or_else(|| thread.core.poll_disk()) {
            trace.note(now, "disk is asked", [id as u64, token.0, OpKind::of(&op) as u64]);
            if let Err(Full { token, op }) = seat.submit(token, op) {
                thread.held = Some((token, op));
                return;
            }
        }
    }

    fn turns(&mut self, now: Tick, id: usize, net: &mut SimNet, trace: &mut Trace) -> Result<(), String> {
        let mut more = true;
        let mut count = 0;
        while more {
            count += 1;
            if count > TURNS_MAX {
                return Err(format!("core {id} does not come to rest"));
            }
            let unix_ms = self.wall.track(now, &mut self.threads[id].core);
            more = self.threads[id].core.turn(now, unix_ms);
            if self.plan.brokers > 1 {
                self.member.steps.append(&mut self.threads[id].core.take_replica_steps());
            }
            self.submit_disk(now, id, trace);
            if self.threads[id].ending.is_some_and(|since| since < now) {
                continue;
            }
            self.transmit(now, id, net, trace);
            self.post(now, id);
            self.handle_reports(now, id, trace)?;
        }
        let thread = &mut self.threads[id];
        let due = thread.core.next_timeout().is_some_and(|at| at <= now);
        thread.spins = if due { thread.spins + 1 } else { 0 };
        if thread.spins > SPINS_MAX {
            return Err(format!("core {id} is due again and again and does nothing"));
        }
        let timer = thread.core.next_timeout().map(|at| at.max(now + Duration::from_nanos(1)));
        let close = thread.ending.map(|since| since + CLOSE_MAX).filter(|at| *at > now);
        let retry = (thread.core.has_mail() || thread.held.is_some()).then(|| now + MAIL_RETRY);
        thread.wake = [timer, close, retry].into_iter().flatten().min();
        Ok(())
    }

    fn transmit(&mut self, now: Tick, id: usize, net: &mut SimNet, trace: &mut Trace) {
        let thread = &mut self.threads[id];
        loop {
            thread.core.poll_transmit(now, &mut self.batch);
            let mut from = self.machine.addr();
            if self.batch.is_empty() && self.plan.brokers > 1 {
                thread.core.poll_peer_transmit(now, &mut self.batch);
                from = self.machine.peer_addr();
            }
            if self.batch.is_empty() {
                return;
            }
            for transmit in self.batch.iter() {
                let port = u64::from(transmit.remote.port());
                for datagram in transmit.datagrams() {
                    trace.note(now, "net from core", [id as u64, port, datagram.len() as u64]);
                    net.send(now, from, transmit.remote, datagram);
                }
            }
            self.batch.clear();
        }
    }

    fn post(&mut self, now: Tick, id: usize) {
        let poll = if self.plan.batches_mail { Core::poll_mail_batch } else { Core::poll_mail };
        for to in self.threads[id].core.mail_destinations().map(|to| usize::from(to.0)) {
            while let Some(mail) = poll(&mut self.threads[id].core, CoreId(to as u16)) {
                if self.threads[to].mail[id].len() >= self.plan.mail_slots {
                    self.threads[id].core.give_back(CoreId(to as u16), mail);
                    break;
                }
                let at = now + self.rng.duration(self.plan.mail_delay);
                self.threads[to].mail[id].push_back(Delayed { at, message: mail });
            }
        }
    }
}
