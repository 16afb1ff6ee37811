//! The connections and group coordinators of a core, and the order in which they run. Scope: one per core.
//! Invariants: a connection runs only after something has happened to it; a turn reads and converts a bounded number of bytes.

use std::collections::{BTreeSet, VecDeque};
use std::net::SocketAddr;
use std::time::Duration;

use felix_runtime::clock::Tick;
use felix_runtime::tcp::{Flow, Streams, TcpEvent, TcpKey};

use super::calls::{Budget, Call, CallToken, Caller, Calls};
use super::connection::Connection;
use super::fences::Fences;
use super::groups::{Coordinators, GroupMail};
use super::polls::{self, Polls};
use super::{Action, Current, Cx, Interest, Outcome, Services, Shared, errors};
use crate::admin_messages::Keys;
use crate::budgets;
use crate::count::counters::Counter;
use crate::count::kafka::Refused;
use crate::env::Env;
use crate::projection::hash::Map;
use crate::session::acks;
use crate::shard::request::Request;

/// Bytes received in one turn, and from one connection before the next has its turn.
const RECEIVE_BYTES: usize = 2 << 20;
const QUANTUM_BYTES: usize = 512 << 10;
/// The least that a read counts as, because it may run a TLS handshake.
const READ_BYTES_MIN: usize = 32 << 10;
/// Bytes decompressed and converted in one turn.
const CONVERT_BYTES: usize = 1 << 20;
/// How often a listener without connections polls for new ones. A system call in every turn would slow native clients.
const IDLE_POLL: Duration = Duration::from_millis(1);
/// How often calls are resent, and groups and standing polls are checked.
const SWEEP: Duration = Duration::from_millis(50);
const WARNING_EVERY: Duration = Duration::from_secs(10);

/// The Kafka listener of one core.
pub(crate) struct Listener {
    connections: Map<TcpKey, Box<Connection>>,
    coordinators: Coordinators,
    shared: Shared,
    events: Vec<(TcpKey, TcpEvent)>,
    outcomes: VecDeque<(CallToken, Outcome)>,
    mail: VecDeque<Box<GroupMail>>,
    /// Connections to read, to run, to run in the next turn, to write and to close.
    readable: VecDeque<TcpKey>,
    runnable: BTreeSet<TcpKey>,
    converting: VecDeque<TcpKey>,
    writable: BTreeSet<TcpKey>,
    closed: Vec<TcpKey>,
    timers: BTreeSet<(Tick, TcpKey)>,
    next_poll: Tick,
    next_sweep: Tick,
    next_warning: Tick,
}

impl Listener {
    /// A listener without connections.
    pub(crate) fn new(env: &Env) -> Listener {
        let half = env.limits.kafka.buffer_bytes_max / 2;
        let (calls, buffers) = (Calls::new(half), Budget::new(half));
        Listener {
            connections: Map::default(),
            coordinators: Coordinators::default(),
            shared: Shared {
                calls,
                buffers,
                fences: Fences::default(),
                polls: Polls::default(),
                actions: Vec::new(),
                convert_bytes: 0,
                draining: false,
            },
            events: Vec::new(),
            outcomes: VecDeque::new(),
            mail: VecDeque::new(),
            readable: VecDeque::new(),
            runnable: BTreeSet::new(),
            converting: VecDeque::new(),
            writable: BTreeSet::new(),
            closed: Vec::new(),
            timers: BTreeSet::new(),
            next_poll: Tick::ZERO,
            next_sweep: Tick::ZERO,
            next_warning: Tick::ZERO,
        }
    }

    /// Starts a turn: accepts and reads. Returns whether there is more to receive.
    pub(crate) fn receive(&mut self, streams: &mut impl Streams, env: &Env) -> bool {
        self.shared.convert_bytes = CONVERT_BYTES;
        // An event that is not polled keeps the core awake, so this needs no timer.
        if self.connections.is_empty() && env.now < self.next_poll {
            return false;
        }
        let mut events = std::mem::take(&mut self.events);
        let more = streams.poll(&mut events);
        self.next_poll = if more { env.now } else { env.now + IDLE_POLL };
        for (key, event) in events.drain(..) {
            match (event, self.connections.get_mut(&key)) {
                (TcpEvent::Accepted(remote), _) => self.accept(key, remote, env),
                (TcpEvent::Readable, Some(connection)) => {
                    connection.is_readable = true;
                    self.runnable.insert(key);
                    self.readable.extend(connection.queue_for_read().then_some(key));
                }
                (TcpEvent::Writable, Some(_)) => drop(self.writable.insert(key)),
                (_, None) => {}
            }
        }
        self.events = events;
        let mut bytes = 0;
        while bytes < RECEIVE_BYTES
            && let Some(key) = self.readable.pop_front()
        {
            let Some(connection) = self.connections.get_mut(&key) else { continue };
            bytes +=
                connection.read(streams, QUANTUM_BYTES, &mut self.shared.buffers, env).max(READ_BYTES_MIN);
            self.runnable.insert(key);
        }
        more
    }

    /// Runs whatever can continue. Carry out the actions afterwards, and call it again.
    pub(crate) fn run(&mut self, core: Services<'_>) {
        let now = core.env.now;
        let current = Current::new(TcpKey(0), 0, now);
        let mut cx = Cx { core, shared: &mut self.shared, current };
        if now >= self.next_sweep {
            self.next_sweep = now + SWEEP;
            cx.resend(|call, outcome| self.outcomes.push_back((call, outcome)));
            self.coordinators.sweep(&mut cx);
            polls::expire(&mut cx);
            if !cx.shared.buffers.has_room() {
                self.runnable.extend(
                    self.connections
                        .iter_mut()
                        .filter_map(|(key, c)| c.evict_if_stalled(now).then_some(*key)),
                );
            }
        }
        while let Some(mail) = self.mail.pop_front() {
            match *mail {
                GroupMail::Request(request) => self.coordinators.handle(request, &mut cx),
                GroupMail::Response(call, response) => {
                    self.outcomes.push_back((call, Outcome::Group(response)))
                }
            }
        }
        while let Some((call, outcome)) = self.outcomes.pop_front() {
            match cx.shared.calls.complete(call) {
                Some(Caller::Group { shard, key }) => {
                    self.coordinators.take(shard, &key, (call, outcome), &mut cx)
                }
                Some(Caller::Request { connection: key, serial, part }) => {
                    let Some(connection) = self.connections.get_mut(&key) else { continue };
                    connection.take(serial, part, outcome, &mut cx);
                    self.runnable.insert(key);
                }
                None => {}
            }
        }
        let due = self.timers.iter().take_while(|(at, _)| *at <= now);
        self.runnable.extend(due.map(|(_, key)| *key));
        while let Some(key) = (cx.shared.convert_bytes > 0)
            .then(|| self.converting.pop_front())
            .flatten()
            .or_else(|| self.runnable.pop_first())
            .or_else(|| cx.shared.calls.budget.poll_admitted())
            .or_else(|| cx.shared.buffers.poll_admitted())
        {
            let Some(connection) = self.connections.get_mut(&key) else { continue };
            self.timers.remove(&(connection.wake_at, key));
            if let Err(why) = connection.advance(&mut cx) {
                connection.close(why, &mut cx);
                self.connections.remove(&key);
                self.closed.push(key);
                continue;
            }
            self.timers.insert((connection.wake_at, key));
            self.readable.extend(connection.queue_for_read().then_some(key));
            self.writable.extend(connection.has_output().then_some(key));
            if cx.shared.convert_bytes == 0 && connection.is_converting() && !self.converting.contains(&key) {
                self.converting.push_back(key);
            }
        }
        cx.core.env.counters.set(Counter::KafkaConnections, self.connections.len() as u64);
    }

    /// Ends a turn: writes and closes.
    pub(crate) fn send(&mut self, streams: &mut impl Streams, now: Tick) {
        while let Some(key) = self.writable.pop_first() {
            let Some(connection) = self.connections.get_mut(&key) else { continue };
            let flow = connection.write(streams, now);
            connection.account(&mut self.shared.buffers);
            if flow == Flow::Closed || flow == Flow::Open && connection.waits_for_flush() {
                self.runnable.insert(key);
            }
        }
        self.closed.drain(..).for_each(|key| streams.close(key));
    }

    /// Takes the actions that `run` produced for the core.
    pub(crate) fn swap_actions(&mut self, empty: &mut Vec<Action>) {
        std::mem::swap(&mut self.shared.actions, empty);
    }

    /// Takes the outcome of a call.
    pub(crate) fn complete(&mut self, call: CallToken, outcome: Outcome) {
        self.outcomes.push_back((call, outcome));
    }

    /// Takes the outcome of a publish. A failure raises its fence at once, before the publish queue sends the next batch.
    pub(crate) fn published(&mut self, call: CallToken, outcome: acks::Outcome, now: Tick) {
        if let acks::Outcome::Refused(refusal) = &outcome
            && let Some(open @ &Call { batch: Some(batch), .. }) = self.shared.calls.get(call)
            && self.is_awaited(open)
        {
            self.shared.fences.raise(batch, errors::of_refusal(refusal), now);
        }
        self.complete(call, Outcome::Published(outcome));
    }

    /// Whether the batch of a publish should still be stored.
    pub(crate) fn interest(&self, call: CallToken) -> Interest {
        let Some(call) = self.shared.calls.get(call) else { return Interest::Optional };
        let is_awaited = self.is_awaited(call);
        match call.batch {
            Some(batch) if !is_awaited || self.shared.fences.blocks(batch) => Interest::Withdrawn,
            _ if is_awaited && !self.shared.draining => Interest::Awaited,
            _ => Interest::Optional,
        }
    }

    /// Takes back a request that had no effect.
    pub(crate) fn returned(&mut self, call: CallToken, request: Request, now: Tick) {
        if !self.shared.calls.keep_returned(call, request, now) {
            self.complete(call, Outcome::Returned);
        }
    }

    /// Takes a message from the listener of this or another core.
    pub(crate) fn handle_mail(&mut self, mail: Box<GroupMail>) {
        self.mail.push_back(mail);
    }

    /// Closes the connections whose tokens have been revoked.
    pub(crate) fn apply_revocations(&mut self, keys: &Keys) {
        self.runnable.extend(
            self.connections.iter_mut().filter_map(|(key, c)| c.close_if_revoked(keys).then_some(*key)),
        );
    }

    /// Starts no more requests, and closes each connection once it has its responses.
    pub(crate) fn drain(&mut self) {
        self.shared.draining = true;
        self.runnable.extend(self.connections.keys());
    }

    /// Whether `run` has something to do now.
    pub(crate) fn is_runnable(&self, now: Tick) -> bool {
        !(self.runnable.is_empty() && self.outcomes.is_empty() && self.mail.is_empty())
            || self.shared.convert_bytes > 0 && !self.converting.is_empty()
            || self.shared.calls.budget.has_admitted()
            || self.shared.buffers.has_admitted()
            || self.next_timeout().is_some_and(|at| at <= now)
    }

    /// Whether another turn must follow at once.
    pub(crate) fn has_work(&self, now: Tick) -> bool {
        self.is_runnable(now) || !self.readable.is_empty() || !self.converting.is_empty()
    }

    /// When `run` is due if nothing arrives.
    pub(crate) fn next_timeout(&self) -> Option<Tick> {
        let sweeps =
            self.shared.calls.len() > 0 || !self.coordinators.is_empty() || !self.shared.buffers.has_room();
        self.timers.first().map(|(at, _)| *at).into_iter().chain(sweeps.then_some(self.next_sweep)).min()
    }

    /// Open connections.
    pub(crate) fn connections(&self) -> usize {
        self.connections.len()
    }

    #[cfg(any(test, feature = "sim"))]
    pub(crate) fn held(&self) -> [(&'static str, usize); 5] {
        let Shared { calls, buffers, fences, polls, .. } = &self.shared;
        [
            ("kafka calls", calls.len()),
            ("kafka call bytes", calls.budget.held),
            ("kafka buffers", buffers.held),
            ("kafka fences", fences.connections()),
            ("kafka polls", polls.count()),
        ]
    }

    /// How many connections this core may hold, given those of the others.
    pub(crate) fn limit(&self, env: &Env) -> usize {
        env.claim(budgets::Budget::KafkaConnections, self.connections.len())
    }

    fn is_awaited(&self, call: &Call) -> bool {
        let Caller::Request { connection, serial, .. } = call.caller else { return false };
        self.connections.get(&connection).is_some_and(|connection| connection.is_running(serial))
    }

    fn accept(&mut self, key: TcpKey, remote: SocketAddr, env: &Env) {
        let (limits, ip) = (&env.limits.kafka, remote.ip().to_canonical());
        let from_ip = || self.connections.values().filter(|connection| connection.ip() == ip).count();
        let refused = match self.connections.len() {
            _ if self.shared.draining => Some(Refused::Draining),
            open if open >= self.limit(env) => Some(Refused::ConnectionLimit),
            _ => (from_ip() >= limits.connections_per_ip_max as usize).then_some(Refused::PerIpLimit),
        };
        if let Some(why) = refused {
            env.counters.add_kafka(why.cell());
            if !self.shared.draining && env.now >= self.next_warning {
                self.next_warning = env.now + WARNING_EVERY;
                tracing::warn!(client = %ip, "refused a Kafka connection at kafka_max_connections or kafka_max_connections_per_ip");
            }
            return self.closed.push(key);
        }
        self.connections.insert(key, Box::new(Connection::new(key, ip, env.now)));
        self.runnable.insert(key);
    }
}
