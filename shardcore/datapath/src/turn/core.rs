//! One core, and the order of its turn. Sans-io: datagrams, mail and time go in; datagrams, mail and disk operations come
//! out. The real loop (`run`) and the simulator drive the same value. Scope: one per core.
//! Invariants: the parts never call each other back; what a shard sends is queued, and `deliver` hands it out in order.
//! Not here: which part handles what (`dispatch`), the disks (`storage`), shutting down (`drain`).

mod dispatch;
mod drain;
mod forwards;
#[cfg(any(test, feature = "sim"))]
mod held;
mod kafka;
mod load;
mod moves;
mod peers;
mod storage;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use felix_runtime::clock::{Tick, Timeline};
use felix_runtime::overlap::Overlap;
use felix_runtime::quic::Quic;
use felix_wire::id::CoreId;

use super::clients::Clients;
use super::context::Context;
use super::forward::{Inbound, Outbound};
use super::inquiries::Inquiries;
use super::listing::Listings;
use super::outbox::Outbox;
use super::pending::PendingRequests;
use super::publishes::Publishes;
use super::readers::Readers;
use crate::admin_messages::CoreLimits;
use crate::budgets::Budget;
use crate::count::counters::{CoreCounters, Counter};
use crate::env::Env;
use crate::host::Hosts;
use crate::session::memory::{ClientMemory, Waiter};
use crate::shard::Outputs;
use crate::spans::{SpanQueue, Spans};
use drain::Drain;
use load::Meter;
use moves::Moves;

pub use super::context::{Datagram, Mail};

/// Bytes read from streams in one turn, and the least that a read counts as.
const TURN_BYTES: usize = 4 << 20;
const READ_BYTES_MIN: usize = 1_024;
/// How often deadlines and budgets are checked.
const SWEEP: Duration = Duration::from_millis(50);

/// The complete state machine of one core.
pub struct Core {
    cx: Context,
    publishes: Publishes,
    requests: PendingRequests,
    inquiries: Inquiries,
    readers: Readers,
    listings: Listings,
    /// A spare buffer for `deliver`.
    outputs: Outputs,
    next_sweep: Option<Tick>,
    drain: Drain,
    moves: Moves,
    meter: Meter,
    overlap: Overlap,
}

/// The inputs for building a core.
pub struct CoreParts {
    pub id: CoreId,
    pub cores: u16,
    pub boot: u64,
    pub limits: Arc<CoreLimits>,
    pub counters: CoreCounters,
    pub quic: Quic,
}

impl Core {
    /// A core without routes or keys.
    pub fn new(parts: CoreParts) -> Core {
        let CoreParts { id: core, cores, boot, limits, counters, quic } = parts;
        let (routes, now, timeline) = (Arc::default(), Tick::ZERO, Timeline::default());
        let env =
            Env { core, cores, boot, limits, counters, routes, now, unix_ms: 0, steady_ms: 0, timeline };
        let outbox = Outbox::new(cores);
        Core {
            publishes: Publishes::new(&env),
            cx: Context {
                clients: Clients::new(quic, &env),
                hosts: Hosts::default(),
                peers: None,
                kafka: None,
                inbound: Inbound::default(),
                outbound: Outbound::default(),
                env,
                outbox,
                holds: BTreeMap::new(),
                has_moved: false,
            },
            requests: PendingRequests::default(),
            inquiries: Inquiries::default(),
            readers: Readers::default(),
            listings: Listings::default(),
            outputs: Vec::new(),
            next_sweep: None,
            drain: Drain::No,
            moves: Moves::default(),
            meter: Meter::default(),
            overlap: Overlap::default(),
        }
    }

    /// Creates spans for sampled records from now on. Call it before the first turn.
    pub(crate) fn enable_spans(&mut self, queue: SpanQueue) {
        self.cx.clients.spans = Some(Box::new(Spans::new(queue)));
    }

    /// Sets the wall time, in milliseconds since 1970. Call it before handling messages that arrived while the core slept.
    pub fn set_time(&mut self, unix_ms: u64) {
        self.cx.env.unix_ms = unix_ms;
        self.cx.env.steady_ms = self.cx.env.timeline.steady_ms(unix_ms);
    }

    /// The driver updates this with every wall time that it passes in.
    pub fn timeline_mut(&mut self) -> &mut Timeline {
        &mut self.cx.env.timeline
    }

    /// Runs everything that is due, within the turn's budget. Returns whether there is more to do at once.
    pub fn turn(&mut self, now: Tick, unix_ms: u64) -> bool {
        self.cx.env.now = now;
        self.set_time(unix_ms);
        self.cx.hosts.seed_leases(&self.cx.env);
        self.cx.env.counters.add(Counter::Turns, 1);

        // Requests go down.
        self.read_peers();
        self.read_forwards();
        self.handle_quic_events();
        self.publishes.serve_credit(&mut self.cx);
        self.read_clients();
        self.run_kafka();
        while let Some((from, inquiry)) = self.cx.hosts.inquiries().pop() {
            self.inquiries.send(from, inquiry, &mut self.cx);
        }

        // The logs batch this turn's appends and report earlier commits.
        if self.cx.hosts.run(&self.cx.env) {
            self.reroute();
        }

        // Replies and events come up, which frees ring memory for senders that wait.
        self.flush_shards();
        self.cx.clients.flush(&mut self.cx.hosts, &self.cx.env);
        self.readers.write(&mut self.cx);
        self.run_kafka();
        self.deliver();
        self.cx.hosts.retry_starved(&self.cx.env);
        self.flush_shards();

        if !self.cx.holds.is_empty() {
            self.advance_moves();
        }
        if self.next_sweep.is_none_or(|at| at <= now) {
            self.sweep();
        }
        self.grant_memory();
        self.advance_drain();
        self.write_peers()
            || self.cx.hosts.has_work()
            || self.cx.clients.has_work() && !self.drain.is_yielding()
            || self.readers.has_work()
    }

    /// When `turn` must run next if nothing arrives.
    pub fn next_timeout(&mut self) -> Option<Tick> {
        // Pings wake a core often enough for the sweeps that no request waits for.
        let pings = self.cx.peers.as_ref().is_some_and(|peers| peers.is_pinging());
        let busy = self.publishes.len() + self.requests.len() + self.inquiries.len() > 0
            || !pings && (self.cx.clients.sessions().len() > 0 || self.cx.hosts.needs_sweep())
            || !self.cx.inbound.is_idle()
            || !self.moves.is_idle()
            || self.drain != Drain::No
            // Stale metrics count as work, since nothing else may ever wake a core without connections.
            || self.cx.clients.tenants().has_unreported()
            || !self.cx.clients.tenants().quotas.is_empty()
            || self.gauges().into_iter().any(|(gauge, value)| self.cx.env.counters.get(gauge) != value);
        let due = [
            self.cx.clients.quic().next_timeout(),
            self.cx.hosts.next_timeout(),
            self.cx.peers.as_mut().and_then(|peers| peers.next_timeout()),
            self.cx.kafka.as_ref().and_then(|kafka| kafka.next_timeout()),
            self.next_sweep.filter(|_| busy),
        ];
        due.into_iter().flatten().min()
    }

    fn read_clients(&mut self) {
        self.resign_when_quiet();
        if self.drain.is_yielding() {
            return;
        }
        if !self.drain.takes_requests() {
            return self.cx.clients.skip_reads();
        }
        let (mut charged, mut bytes, frames) = (0, 0, self.cx.env.counters.get(Counter::FramesIn));
        let limit = self.overlap.take_limit().unwrap_or(usize::MAX);
        while charged < TURN_BYTES
            && bytes < limit
            && let Some(mut read) = self.cx.clients.read(limit - bytes, &mut self.cx.hosts, &self.cx.env)
        {
            charged += read.pumped.bytes.max(READ_BYTES_MIN);
            bytes += read.pumped.bytes;
            for action in read.actions.drain(..) {
                self.carry_out(read.conn, action);
                self.deliver();
            }
            self.cx.clients.finish_read(read, &mut self.cx.hosts, &self.cx.env);
        }
        let frames = self.cx.env.counters.get(Counter::FramesIn) - frames;
        self.overlap.note_turn(frames, bytes, self.publishes.len() + self.requests.len() == 0);
    }

    /// Serves the clients that wait for memory, as far as this turn and the clients' acknowledgements have freed some.
    fn grant_memory(&mut self) {
        let memory = &self.cx.clients.memory;
        if memory.reads.waiting() + memory.writes.waiting() == 0 {
            return;
        }
        self.cx.clients.admit_writers(&self.cx.env);
        let capacity = ClientMemory::read_capacity(&self.cx.env);
        while let Some((waiter, charge)) = self.cx.clients.memory.reads.poll(capacity) {
            match waiter {
                Waiter::Subscription(token) => self.readers.granted(token, charge, &mut self.cx),
                Waiter::Request(token) => self.requests.granted(token, charge, &mut self.cx),
            }
        }
        self.flush_shards();
    }

    /// Retries everything that waits for a shard to be served.
    fn reroute(&mut self) {
        self.publishes.reroute(&mut self.cx);
        self.requests.retry(&mut self.cx);
        self.readers.retry_watches(&mut self.cx);
        self.readers.retry_subscriptions(&mut self.cx);
        self.retry_forwards();
    }

    fn flush_shards(&mut self) {
        self.deliver();
        while self.cx.hosts.flush_one(&self.cx.env) {
            self.deliver();
        }
    }

    fn sweep(&mut self) {
        let cx = &mut self.cx;
        self.next_sweep = Some(cx.env.now + SWEEP);
        for (conn, identity) in cx.clients.sweep(&mut cx.hosts, &cx.env) {
            self.readers.expire(conn, identity, cx);
        }
        cx.hosts.sweep(&cx.env);
        self.publishes.sweep(cx);
        self.requests.retry(cx);
        self.requests.review_reads(cx);
        self.inquiries.sweep(cx);
        self.readers.sweep(cx);
        self.readers.retry_subscriptions(cx);
        self.retry_forwards();
        self.deliver();
        for (gauge, value) in self.gauges() {
            self.cx.env.counters.set(gauge, value);
        }
        self.cx.clients.tenants().handle_timeout(self.cx.env.now);
        self.cx.env.counters.set(Counter::MailDepth, self.cx.outbox.depth() as u64);
        self.claim_connections();
        self.readers.limit(&self.cx.env);
        self.cx.kafka.iter().for_each(|kafka| _ = kafka.limit(&self.cx.env));
    }

    /// Updates how many connections this core may hold, given those of the others.
    fn claim_connections(&mut self) {
        let quic = self.cx.clients.quic();
        quic.set_max_connections(self.cx.env.claim(Budget::Connections, quic.held_count()));
    }

    fn gauges(&mut self) -> [(Counter, u64); 10] {
        let refused = self.cx.clients.quic().refused();
        let ClientMemory { reads, writes, unsettled_bytes } = &self.cx.clients.memory;
        [
            (Counter::ReadMemoryBytes, reads.held() as u64),
            (Counter::WriteMemoryBytes, (writes.held() + unsettled_bytes) as u64),
            (Counter::MemoryWaiters, (reads.waiting() + writes.waiting()) as u64),
            (Counter::ConnectionsRefused, refused.closing + refused.full + refused.per_ip),
            (Counter::Connections, self.cx.clients.sessions().len() as u64),
            (Counter::RingBytes, self.cx.hosts.ring_bytes() as u64),
            (Counter::Shards, self.cx.hosts.stream_count() as u64),
            (Counter::Subscriptions, self.readers.subscription_count() as u64),
            (Counter::Watches, self.readers.watch_count() as u64),
            (Counter::RequestsWaiting, self.requests.len() as u64),
        ]
    }
}
