//! Reports a core's outstanding work, for tests and the simulator. Everything here is zero once the work is done.
//! Scope: functions of a core.

use felix_runtime::quic::ConnKey;
use felix_wire::id::CoreId;

use super::Core;
use crate::count::counters::Counter;
use crate::count::tenants::Tenants;
use crate::env::Env;
use crate::host::{Hosts, ReplicaStep};
use crate::id::ShardId;
use crate::session::{Action, Publish};
use crate::shard::Shard;
use crate::turn::publish_queue::PublishQueue;

impl Core {
    /// The shards that this core serves.
    pub fn hosts(&self) -> &Hosts {
        &self.cx.hosts
    }

    pub fn hosts_mut(&mut self) -> &mut Hosts {
        &mut self.cx.hosts
    }

    /// Calls the shards directly, with the environment that they would get in a turn.
    pub fn with_hosts<T>(&mut self, call: impl FnOnce(&mut Hosts, &Env) -> T) -> T {
        call(&mut self.cx.hosts, &self.cx.env)
    }

    pub fn env_mut(&mut self) -> &mut Env {
        &mut self.cx.env
    }

    pub fn stream(&self, id: ShardId) -> Option<&Shard> {
        self.cx.hosts.streams().find(|shard| shard.instance().id == id)
    }

    pub fn tenants(&mut self) -> &mut Tenants {
        self.cx.clients.tenants()
    }

    /// Accepts a publish as if a session had read it from `conn`.
    pub fn inject_publish(&mut self, conn: ConnKey, publish: Publish) {
        self.carry_out(conn, Action::Publish(publish));
    }

    /// Publishes that have no outcome yet.
    pub fn pending_publishes(&self) -> usize {
        self.publishes.len()
    }

    pub fn publish_queue_count(&self) -> usize {
        self.publishes.queues().len()
    }

    /// Publishes in flight to `core` on the credit that its shards share.
    pub fn credit_used(&self, core: CoreId) -> u32 {
        self.publishes.credits()[usize::from(core.0)].outstanding()
    }

    /// The steps of its replicas since the last call.
    pub fn take_replica_steps(&mut self) -> Vec<ReplicaStep> {
        self.cx.hosts.take_steps()
    }

    /// The value of one of the core's counters.
    pub fn count(&self, counter: Counter) -> u64 {
        self.cx.env.counters.get(counter)
    }

    /// Bytes queued for watches, at their shards and at their connections.
    pub fn watch_bytes(&self) -> usize {
        self.cx.hosts.caches().map(|cache| cache.watches().1).sum::<usize>() + self.readers.watch_bytes()
    }

    /// Whether a log of this core has failed and takes no writes until the next start.
    pub fn has_stopped_log(&self) -> bool {
        self.cx.hosts.logs().is_some_and(|logs| logs.engines().any(|engine| engine.stopped_logs() > 0))
    }

    /// Named counts of unfinished work. With `connections`, this includes what idle connections hold.
    pub fn held(&self, connections: bool) -> Vec<(&'static str, u64)> {
        let rings: usize = self.cx.hosts.streams().map(|s| s.ring_bytes()).sum();
        let sessions = || self.cx.clients.sessions();
        let queues = || self.publishes.queues().values();
        let mut held = vec![
            ("jobs", self.publishes.len()),
            ("groups at work", self.cx.hosts.groups().filter(|groups| !groups.is_idle()).count()),
            ("caches at work", self.cx.hosts.caches().filter(|cache| !cache.is_idle()).count()),
            ("parked", queues().map(PublishQueue::queued).sum()),
            ("credit", self.publishes.credits().iter().map(|c| c.outstanding() as usize).sum()),
            ("credit bytes", self.publishes.credits().iter().map(|c| c.outstanding_bytes() as usize).sum()),
            (
                "lane credit",
                queues().filter_map(|l| l.own_credit.as_ref()).map(|c| c.outstanding() as usize).sum(),
            ),
            ("starved", self.cx.hosts.streams().filter(|s| s.starved_bytes().is_some()).count()),
            ("forwards", usize::from(!self.cx.inbound.is_idle())),
            ("moves", self.cx.holds.len() + usize::from(!self.moves.is_idle())),
            ("outbox", usize::from(self.has_mail())),
            ("rings not counted", self.cx.hosts.ring_bytes().abs_diff(rings)),
            ("partial bytes", sessions().map(|s| s.partial_bytes()).sum()),
            ("unsettled sessions", sessions().filter(|s| !s.is_settled()).count()),
        ];
        held.extend(self.requests.held());
        if connections {
            held.extend(self.cx.kafka.iter().flat_map(|kafka| kafka.held()));
            held.extend(self.cx.clients.held());
            held.extend(self.readers.held());
            held.extend([
                ("watches of caches", self.cx.hosts.caches().map(|cache| cache.watches().0).sum()),
                ("links", self.cx.hosts.streams().map(|s| s.links()).sum()),
            ]);
        }
        held.into_iter().map(|(name, n)| (name, n as u64)).collect()
    }
}
