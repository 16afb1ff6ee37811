//! The client connections of a core. Sans-io. Scope: one per core.
//! Owns: the QUIC endpoint, the sessions, their credentials, and the streams that wait to be read or flushed.
//! Not here: what a frame means (`session`), carrying out a session's actions (`core::dispatch`).

use std::collections::VecDeque;
use std::sync::Arc;

use bytes::Bytes;
use felix_runtime::quic::{ConnKey, Quic, StreamId, VarInt};

use super::ready::Ready;
use crate::access::{Access, TokenClock, Verdict};
use crate::admin_messages::{FromCore, Keys, Routes};
use crate::count::counters::Counter;
use crate::count::tenants::Tenants;
use crate::env::Env;
use crate::host::Hosts;
use crate::kafka::Services;
use crate::projection::group::claims::ConnectionId;
use crate::projection::hash::Map;
use crate::projection::producer::ProducerIds;
use crate::session::memory::ClientMemory;
use crate::session::topology::leaders_changed;
use crate::session::{Action, CLOSE_SHUTDOWN, Cx, Pumped, Session};
use crate::spans::Spans;

/// The QUIC endpoint of a core, and the sessions of its connections.
pub(crate) struct Clients {
    quic: Quic,
    sessions: Map<ConnKey, Session>,
    /// Connections ever accepted.
    accepted: u64,
    draining: bool,
    access: Access,
    keys: Arc<Keys>,
    tenants: Tenants,
    producer_ids: ProducerIds,
    /// Receive windows granted to authenticated connections.
    windows_bytes: usize,
    pub(super) memory: ClientMemory,
    /// Set if traces are exported.
    pub(super) spans: Option<Box<Spans>>,
    ready: Ready,
    /// Streams with replies to write.
    touched: Vec<(ConnKey, StreamId)>,
    scratch: String,
    actions: Vec<Action>,
    admin: VecDeque<FromCore>,
}

/// One read of a stream.
pub(crate) struct Read {
    pub conn: ConnKey,
    stream: StreamId,
    pub pumped: Pumped,
    pub actions: Vec<Action>,
}

impl Clients {
    pub(crate) fn new(quic: Quic, env: &Env) -> Clients {
        Clients {
            quic,
            sessions: Map::default(),
            accepted: 0,
            draining: false,
            access: Access::default(),
            keys: Arc::default(),
            tenants: Tenants::new(env.limits.tenant_labels_max),
            producer_ids: ProducerIds::new(env.boot, env.core),
            windows_bytes: 0,
            memory: ClientMemory::default(),
            spans: None,
            ready: Ready::default(),
            touched: Vec::new(),
            scratch: String::new(),
            actions: Vec::new(),
            admin: VecDeque::new(),
        }
    }

    pub(crate) fn quic(&mut self) -> &mut Quic {
        &mut self.quic
    }

    pub(crate) fn tenants(&mut self) -> &mut Tenants {
        &mut self.tenants
    }

    pub(crate) fn get(&mut self, conn: ConnKey) -> Option<&mut Session> {
        self.sessions.get_mut(&conn)
    }

    pub(crate) fn sessions(&self) -> impl ExactSizeIterator<Item = &Session> {
        self.sessions.values()
    }

    /// Whether a stream waits to be read or flushed.
    pub(crate) fn has_work(&self) -> bool {
        !self.ready.is_empty() || !self.touched.is_empty()
    }

    /// The next message for the admin thread.
    pub(crate) fn poll_admin(&mut self, env: &Env) -> Option<FromCore> {
        self.admin.pop_front().or_else(|| self.tenants.poll_report(env.core).map(FromCore::Tenants))
    }

    /// Starts the session of a new connection.
    pub(crate) fn connected(&mut self, conn: ConnKey, env: &Env) {
        self.accepted += 1;
        let number = ConnectionId(u64::from(env.core.0) << 48 | self.accepted);
        self.sessions.insert(conn, Session::new(conn, number, env.now));
    }

    /// Forgets a closed connection. Returns whether it had a session.
    pub(crate) fn closed(&mut self, conn: ConnKey) -> bool {
        let Some(session) = self.sessions.remove(&conn) else { return false };
        self.windows_bytes -= session.window_bytes;
        session.tenants().into_iter().for_each(|tenant| self.tenants.quotas.connections.remove(tenant, 1));
        true
    }

    /// Queues a stream for reading.
    pub(crate) fn make_ready(&mut self, conn: ConnKey, stream: StreamId) {
        if let Some(session) = self.sessions.get(&conn) {
            self.ready.push(session.tenant_of(stream), (conn, stream));
        }
    }

    /// Queues a stream for flushing.
    pub(crate) fn touch(&mut self, conn: ConnKey, stream: StreamId) {
        if self.touched.last() != Some(&(conn, stream)) {
            self.touched.push((conn, stream));
        }
    }

    /// Reads up to `limit` bytes of the next ready stream. Carry out the actions, then call `finish_read`.
    pub(crate) fn read(&mut self, limit: usize, hosts: &mut Hosts, env: &Env) -> Option<Read> {
        loop {
            let ((conn, stream), budget) = self.ready.pop()?;
            let Some(pumped) = self.enter(conn, hosts, env, |s, cx| s.pump(stream, budget, limit, cx)) else {
                continue;
            };
            self.ready.charge(self.sessions.get(&conn).and_then(|s| s.tenant_of(stream)), pumped.bytes);
            return Some(Read { conn, stream, pumped, actions: std::mem::take(&mut self.actions) });
        }
    }

    /// Writes the replies that a read produced, and queues the streams that can continue.
    pub(crate) fn finish_read(&mut self, read: Read, hosts: &mut Hosts, env: &Env) {
        self.actions = read.actions;
        self.flush_stream(read.conn, read.stream, hosts, env);
        if read.pumped.again {
            self.make_ready(read.conn, read.stream);
        }
        self.resume(read.conn, env);
    }

    /// Leaves the ready streams unread.
    pub(crate) fn skip_reads(&mut self) {
        self.ready = Ready::default();
    }

    /// Writes the replies of all touched streams. Only this writes bundle acks, so a stream gets one in a turn.
    pub(crate) fn flush(&mut self, hosts: &mut Hosts, env: &Env) {
        let mut touched = std::mem::take(&mut self.touched);
        for (conn, stream) in touched.drain(..) {
            if let Some(session) = self.sessions.get_mut(&conn) {
                session.write_bundle_acks(stream);
            }
            self.flush_stream(conn, stream, hosts, env);
        }
        debug_assert!(self.touched.is_empty(), "a flush touches no stream");
        self.touched = touched;
    }

    /// Gives turns to the connections that wait to send large frames, as far as memory allows.
    pub(super) fn admit_writers(&mut self, env: &Env) {
        while let Some((conn, charge)) = self.memory.writes.poll(self.memory.write_capacity(env)) {
            if let Some(session) = self.sessions.get_mut(&conn) {
                session.begin_turn(charge, env.now);
                self.resume(conn, env);
            }
        }
    }

    /// Charges a stream's unsent responses to the read memory.
    pub(super) fn charge_responses(&mut self, conn: ConnKey, stream: StreamId) {
        if let Some(session) = self.sessions.get_mut(&conn) {
            session.charge_responses(stream, &mut self.memory);
        }
    }

    /// Calls a session for anything but a read.
    pub(crate) fn call<R>(
        &mut self,
        conn: ConnKey,
        hosts: &mut Hosts,
        env: &Env,
        call: impl FnOnce(&mut Session, &mut Cx<'_>) -> R,
    ) -> Option<R> {
        let result = self.enter(conn, hosts, env, call);
        while let Some(action) = self.actions.pop() {
            self.control(conn, action, env);
        }
        result
    }

    /// Carries out an action that concerns the connection itself.
    pub(crate) fn control(&mut self, conn: ConnKey, action: Action, env: &Env) {
        match action {
            Action::NeedKeys { tenant, kid } => self.request_keys(tenant, kid),
            Action::Close { code, reason } => {
                self.quic.close(env.now, conn, VarInt::from_u32(code), Bytes::from_static(reason.as_bytes()));
            }
            _ => unreachable!("only a read produces requests"),
        }
    }

    /// Checks a token that another broker has relayed. That broker had its key, so a missing one is worth waiting for.
    pub(crate) fn verify(&mut self, tenant: &str, token: &str, env: &Env) -> Verdict {
        let clock = TokenClock { now_s: env.unix_ms / 1_000, leeway_s: env.limits.token_leeway.as_secs() };
        self.access.verify(tenant, token, clock, &self.keys, false)
    }

    /// Requests a tenant's keys from the admin thread.
    pub(crate) fn request_keys(&mut self, tenant: Arc<str>, kid: Arc<str>) {
        self.admin.push_back(FromCore::NeedKeys { tenant, kid });
    }

    /// Queues a message for the admin thread.
    pub(crate) fn notify_admin(&mut self, message: FromCore) {
        self.admin.push_back(message);
    }

    /// What the Kafka listener shares with the sessions.
    pub(crate) fn services<'a>(&'a mut self, env: &'a Env) -> Services<'a> {
        let Clients { access, keys, tenants, producer_ids, scratch, spans, .. } = self;
        Services { env, access, keys, tenants, producer_ids, scratch, spans: spans.as_deref_mut() }
    }

    pub(crate) fn keys(&self) -> &Keys {
        &self.keys
    }

    /// Replaces the verification keys. Call `retry_auth` next.
    pub(crate) fn set_keys(&mut self, keys: Arc<Keys>) {
        self.sessions.values_mut().for_each(|session| session.apply_revocations(&keys));
        self.keys = keys;
        self.access.forget_all();
    }

    /// Whether the next `sweep` will end a revoked identity.
    pub(crate) fn has_pending_revocation(&self) -> bool {
        self.sessions.values().any(Session::has_pending_revocation)
    }

    /// Authenticates the streams that waited for keys or routes.
    pub(crate) fn retry_auth(&mut self, hosts: &mut Hosts, env: &Env) {
        let waiting: Vec<ConnKey> =
            self.sessions.iter().filter(|(_, s)| s.waits_for_keys()).map(|(conn, _)| *conn).collect();
        for conn in waiting {
            for stream in self.call(conn, hosts, env, Session::keys_changed).unwrap_or_default() {
                self.make_ready(conn, stream);
            }
        }
    }

    /// Notifies the clients that watch for failovers, if the new routes contain one.
    pub(crate) fn announce_leaders(&mut self, old: &Routes, new: &Routes) {
        if leaders_changed(old, new) {
            let watching =
                self.sessions.iter_mut().filter_map(|(conn, s)| Some((*conn, s.announce_leaders()?)));
            self.touched.extend(watching);
        }
    }

    /// Enforces deadlines and budgets. Returns the identities whose tokens have expired.
    pub(crate) fn sweep(&mut self, hosts: &mut Hosts, env: &Env) -> Vec<(ConnKey, usize)> {
        let mut expired = Vec::new();
        for conn in self.sessions.keys().copied().collect::<Vec<_>>() {
            let due = self.sessions[&conn].next_timeout(&env.limits, env.unix_ms / 1_000, env.now);
            if due.is_some_and(|at| at <= env.now) {
                let identities = self.call(conn, hosts, env, Session::handle_timeout).unwrap_or_default();
                expired.extend(identities.into_iter().map(|identity| (conn, identity)));
            }
            self.call(conn, hosts, env, Session::review_memory);
            self.resume(conn, env);
        }
        self.memory.reads.sweep();
        self.memory.writes.sweep();
        self.bound_partial_frames(hosts, env);
        self.meter(hosts, env);
        expired
    }

    /// Refuses new connections and streams.
    pub(crate) fn drain(&mut self) {
        self.draining = true;
        self.quic.refuse_new(true);
    }

    /// Closes every connection, including those that are still handshaking and have no session yet.
    pub(crate) fn close_all(&mut self, env: &Env) {
        self.quic.close_all(env.now, VarInt::from_u32(CLOSE_SHUTDOWN), &Bytes::from_static(b"shutting down"));
    }

    #[cfg(any(test, feature = "sim"))]
    pub(crate) fn held(&self) -> [(&'static str, usize); 6] {
        [
            ("read memory", self.memory.reads.held()),
            ("write memory", self.memory.writes.held() + self.memory.unsettled_bytes),
            ("memory waiters", self.memory.reads.waiting() + self.memory.writes.waiting()),
            ("sessions", self.sessions.len()),
            ("windows", self.windows_bytes),
            ("connections", self.quic.held_count()),
        ]
    }

    fn enter<R>(
        &mut self,
        conn: ConnKey,
        hosts: &mut Hosts,
        env: &Env,
        call: impl FnOnce(&mut Session, &mut Cx<'_>) -> R,
    ) -> Option<R> {
        let session = self.sessions.get_mut(&conn)?;
        let mut cx = Cx {
            now: env.now,
            now_s: env.unix_ms / 1_000,
            core: env.core,
            cores: env.cores,
            draining: self.draining,
            quic: &mut self.quic,
            limits: &env.limits,
            access: &mut self.access,
            keys: &self.keys,
            routes: &env.routes,
            counters: &env.counters,
            tenants: &mut self.tenants,
            windows_bytes: &mut self.windows_bytes,
            memory: &mut self.memory,
            touched: &mut self.touched,
            producer_ids: &mut self.producer_ids,
            scratch: &mut self.scratch,
            actions: &mut self.actions,
            hosts,
            env,
        };
        Some(call(session, &mut cx))
    }

    fn flush_stream(&mut self, conn: ConnKey, stream: StreamId, hosts: &mut Hosts, env: &Env) {
        if self.call(conn, hosts, env, |s, cx| s.flush(stream, cx)) == Some(true) {
            self.make_ready(conn, stream);
        }
    }

    /// Queues the streams that waited for their connection's budgets and can continue.
    fn resume(&mut self, conn: ConnKey, env: &Env) {
        for stream in self.get(conn).map(|s| s.take_waiting(&env.limits, env.now)).unwrap_or_default() {
            self.make_ready(conn, stream);
        }
    }

    /// Resumes the publishers whose tenant is within its quota again, and reports usage.
    fn meter(&mut self, hosts: &Hosts, env: &Env) {
        let (quotas, sessions) = (&mut self.tenants.quotas, &mut self.sessions);
        quotas.refill(env.now);
        let usage = quotas.poll_report(env.now, |tenant| hosts.stored_bytes(tenant));
        self.admin.extend(usage.map(|tenants| FromCore::Usage { core: env.core, tenants }));
        if std::mem::take(&mut quotas.paused) {
            for (conn, session) in sessions {
                self.touched.extend(session.unpause(quotas).into_iter().map(|stream| (*conn, stream)));
            }
        }
    }

    /// Drops the oldest partial frames while they far exceed the core's budget, because turns took more than expected.
    fn bound_partial_frames(&mut self, hosts: &mut Hosts, env: &Env) {
        // One connection alone never reaches this, or its frame would be dropped on every attempt.
        let connection_max = env.limits.partial_frame_bytes_max.max(env.limits.frame_bytes_max as usize);
        let max = 2 * env.limits.write_bytes_max.max(connection_max);
        let mut held: usize = self.sessions().map(Session::partial_bytes).sum();
        if held <= max {
            return;
        }
        let mut partials: Vec<_> =
            self.sessions.iter().flat_map(|(conn, s)| s.partials().map(|p| (*conn, p))).collect();
        partials.sort_unstable_by_key(|(_, (since, ..))| *since);
        for (conn, (_, stream, bytes)) in partials {
            if held <= max {
                break;
            }
            held -= bytes;
            env.counters.add(Counter::FramesGivenUp, 1);
            self.call(conn, hosts, env, |s, cx| s.give_up(stream, cx));
            self.resume(conn, env);
        }
    }
}
