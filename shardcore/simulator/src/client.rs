//! A simulated client process: its connections and their streams, frame by frame. Scope: one per client.
//! Owns: its QUIC machine, its tokens, and the role of each stream. Invariants: it behaves like a 0.6.2 client (one
//! awaited `auth` per stream; FIN after `subscribe`; events read only after the response), or like our SDK.
//! Not here: what is published (`publisher`), what subscriptions do (`subscriber`), checking the results (`check`).

mod state;
mod streamless;

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use felix_runtime::clock::Tick;
use felix_runtime::quic::{
    CloseReason, ConnKey, Dir, KEY_BYTES, Quic, QuicEvent, QuicSettings, ReadOutcome, StreamId, Transmits,
    VarInt, WriteState,
};
use felix_runtime::sim::{Delivery, SimNet, SimRng};
use felix_wire::client::{Auth, AuthOk, Message};
use felix_wire::features::Features;
use felix_wire::flags::Flags;
use felix_wire::frame::{Frame, FrameReader};

pub(crate) use self::state::State;
use crate::broker::{Machine, UNIX_S};
use crate::bundles::{self, Joiner};
use crate::catalog::Catalog;
use crate::check::Model;
use crate::history::Histories;
use crate::plan::{ClientPlan, Plan};
use crate::publisher::Publisher;
use crate::requests::Requester;
use crate::scenario::Excuses;
use crate::subscriber::Subscriber;
use crate::trace::Trace;
use crate::watcher::Watcher;
use crate::{compression, filters};
use felix_datapath::fixtures::credentials::{Credentials, TENANT};
use felix_datapath::session::{CLOSE_AUTH, CLOSE_SHUTDOWN};

/// The flags that the 0.6.2 Python client announces.
const PYTHON_FLAGS: u16 = 8_191;
const PYTHON_FEATURES: u32 = 4_218_945_535;
const PYTHON_FEATURES_HI: u32 = 15;
/// Unwritten bytes a stream of ours may hold before its publisher waits.
const OUT_BYTES_MAX: usize = 64 << 10;
/// After a lost connection it dials again this much later.
const REDIAL: Duration = Duration::from_millis(100);

/// The permissions of a client that uses caches and groups.
const REQUEST_PERMISSIONS: [&str; 5] =
    ["stream.publish", "stream.subscribe", "stream.manage", "cache.read", "cache.write"];

/// What a stream is for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Role {
    Publish(usize),
    Request(usize),
    /// Requests about a cache, its counters or a group.
    Requests(usize),
    /// A watch of a cache.
    Watch(usize),
    /// It only presents a newer token.
    Renew,
    /// A unidirectional stream from the broker, with the subscription id once its hello has been read.
    Events(Option<u64>),
}

impl Role {
    fn number(self) -> u64 {
        match self {
            Role::Publish(at) => at as u64,
            Role::Request(at) => 100 + at as u64,
            Role::Requests(at) => 400 + at as u64,
            Role::Watch(at) => 500 + at as u64,
            Role::Renew => 200,
            Role::Events(_) => 300,
        }
    }
}

/// One stream.
#[derive(Debug)]
pub struct Wire {
    pub role: Role,
    pub reader: FrameReader,
    out: BytesMut,
    front: Bytes,
    /// The broker has accepted the token. Event streams need no token.
    pub ready: bool,
    /// The expiry of the token that it was opened with, in seconds since 1970.
    expires_s: u64,
    fin: bool,
    done: bool,
}

/// One connection of the client.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Link {
    Dialing(ConnKey),
    Up(ConnKey),
    Down { redial_at: Tick },
}

type WireKey = (ConnKey, StreamId);

/// A simulated client, with its connections, streams and workloads.
pub struct Client {
    pub index: usize,
    pub addr: SocketAddr,
    pub plan: ClientPlan,
    pub links: Vec<Link>,
    pub wires: BTreeMap<WireKey, Wire>,
    pub publishers: Vec<Publisher>,
    pub subscribers: Vec<Subscriber>,
    pub requesters: Vec<Requester>,
    pub watchers: Vec<Watcher>,
    /// By connection: the watch streams that were reset before their hello was read, so that their watch is unknown.
    resets_unread: BTreeMap<ConnKey, usize>,
    pub dead: bool,
    /// The broker or the client is shutting down, so nothing new is started.
    pub closing: bool,
    pub drained: bool,
    /// This client performs the final checks after healing.
    pub probes: bool,
    quic: Quic,
    /// A cluster gets one connection per broker.
    brokers: Vec<SocketAddr>,
    readable: BTreeSet<WireKey>,
    batch: Transmits,
    token: (u64, Arc<str>),
    renew_at: Option<Tick>,
    /// When it has something to do, as of its last step.
    pub wake: Option<Tick>,
}

/// What a client needs of the world for a step.
pub struct Surroundings<'a> {
    pub now: Tick,
    /// Nothing new is published from here on.
    pub heal_at: Tick,
    pub rng: &'a mut SimRng,
    pub model: &'a mut Model,
    pub histories: &'a mut Histories,
    pub trace: &'a mut Trace,
    pub catalog: &'a Catalog,
    /// Not every core has the newest routes.
    pub moving: bool,
    /// As in the plan.
    pub compresses: bool,
    pub filters: bool,
    /// The faults so far that explain refusals and losses.
    pub excuses: &'a Excuses,
}

impl Surroundings<'_> {
    /// Records an event in the trace.
    pub(crate) fn note(&mut self, what: &'static str, numbers: [u64; 3]) {
        self.trace.note(self.now, what, numbers);
    }
}

impl Client {
    /// A client that has not dialed yet.
    pub fn new(index: usize, plan: &Plan, broker: Machine, rng: &mut SimRng) -> Client {
        let settings = QuicSettings {
            keep_alive: Some(Duration::from_secs(2)),
            idle_timeout: Duration::from_secs(10),
            stream_window: 64 << 10,
            conn_window_before_auth: 1 << 20,
            seed: Some(rng.seed_bytes()),
            ..QuicSettings::new([1; KEY_BYTES], [2; KEY_BYTES])
        };
        let mine = plan.clients[index].clone();
        let links =
            usize::from(if mine.ours && plan.brokers == 1 { plan.cores } else { plan.brokers.into() });
        Client {
            index,
            addr: SocketAddr::from(([10, broker.index, 1, 1], 40_000 + index as u16)),
            links: vec![Link::Down { redial_at: Tick::ZERO }; links],
            wires: BTreeMap::new(),
            publishers: mine.publishers.iter().map(|p| Publisher::new(p.clone())).collect(),
            subscribers: mine
                .subscribers
                .iter()
                .map(|s| Subscriber::new(*s, mine.ours || plan.storage.is_some()))
                .collect(),
            requesters: mine.requesters.iter().map(|plan| Requester::new(*plan)).collect(),
            watchers: mine.watchers.iter().map(|plan| Watcher::new(*plan)).collect(),
            resets_unread: BTreeMap::new(),
            plan: mine,
            dead: false,
            closing: false,
            drained: false,
            probes: false,
            quic: Quic::new(plan.quic(settings), None, broker.zero).expect("settings of a client"),
            brokers: broker.cluster(plan).map(Machine::addr).collect(),
            readable: BTreeSet::new(),
            batch: Transmits::new(16),
            token: (0, Arc::from("")),
            renew_at: None,
            wake: Some(Tick::ZERO),
        }
    }

    /// A datagram for it.
    pub(crate) fn receive(&mut self, now: Tick, delivery: Delivery) {
        if !self.dead {
            self.wake = Some(now);
            let Delivery { from, to, bytes, .. } = delivery;
            self.quic.handle_datagram(now, from, Some(to.ip()), None, bytes);
        }
    }

    /// The next moment at which it does something by itself.
    pub fn next(&mut self, now: Tick) -> Option<Tick> {
        if self.dead {
            return None;
        }
        let redial = self.links.iter().filter_map(|l| match l {
            Link::Down { redial_at } if !self.closing => Some(*redial_at),
            _ => None,
        });
        let renew = self.renew_at.filter(|_| !self.closing);
        let publishers = self.publishers.iter().filter_map(|p| p.next(now));
        let subscribers = self.subscribers.iter().filter_map(|s| s.state.next(now, s.plan.stalled.1));
        let requesters = self.requesters.iter().filter_map(|requester| requester.next(now));
        let watchers = self.watchers.iter().filter_map(|w| w.state.next(now, w.plan.stalled.1));
        let timers =
            redial.chain(renew).chain(publishers).chain(subscribers).chain(requesters).chain(watchers);
        timers.chain(self.quic.next_timeout()).min()
    }

    /// Does everything that can be done now.
    ///
    /// # Errors
    /// The broker's violation.
    pub(crate) fn step(&mut self, net: &mut SimNet, around: &mut Surroundings<'_>) -> Result<(), String> {
        if self.dead {
            return Ok(());
        }
        self.quic.handle_timeouts(around.now);
        self.dial(around);
        for _ in 0..100 {
            self.events(around)?;
            self.read(around)?;
            self.act(around);
            self.write(around);
            self.transmit(around.now, net, around.trace);
            if !self.quic.has_work() {
                return Ok(());
            }
        }
        Err(format!("client {} does not come to rest", self.index))
    }

    /// Ends the client. If `silent`, the broker is not notified.
    pub fn end(&mut self, now: Tick, silent: bool, net: &mut SimNet, around: &mut Surroundings<'_>) {
        if !silent {
            self.quic.close_all(now, VarInt::from_u32(0), &Bytes::new());
            self.transmit(now, net, around.trace);
        }
        self.dead = true;
        for publisher in &mut self.publishers {
            publisher.lost(around.model);
        }
        for subscriber in &mut self.subscribers {
            subscriber.broken(around.model);
        }
        self.requesters.iter_mut().for_each(|requester| requester.lost(around));
        self.watchers.iter_mut().for_each(|watcher| watcher.end(around));
    }

    /// Closes its connections gracefully. It keeps responding until they are gone.
    pub fn close(&mut self, now: Tick) {
        self.closing = true;
        self.quic.close_all(now, VarInt::from_u32(0), &Bytes::new());
    }

    /// Whether one of its publishers can continue only after a broker restart.
    pub(crate) fn is_stuck(&self) -> bool {
        let publishes = self.publishers.iter().any(Publisher::is_stuck);
        !self.dead && (publishes || self.requesters.iter().any(Requester::is_stuck))
    }

    /// Notes that a new broker process has started.
    pub(crate) fn unstick(&mut self) {
        self.publishers.iter_mut().for_each(Publisher::unstick);
        self.requesters.iter_mut().for_each(Requester::unstick);
    }

    fn up(&self) -> Vec<ConnKey> {
        self.links.iter().filter_map(|l| if let Link::Up(key) = l { Some(*key) } else { None }).collect()
    }

    /// Opens a stream for `role` and queues its `auth`. Returns `None` if no connection is up or has stream credit.
    fn open(&mut self, role: Role, around: &mut Surroundings<'_>) -> Option<WireKey> {
        let up = self.up();
        let conn = *up.get(around.rng.below(up.len() as u64) as usize)?;
        let key = self.open_on(conn, role, around)?;
        around.note("opened", [self.index as u64, key.1.index(), role.number()]);
        Some(key)
    }

    fn open_on(&mut self, conn: ConnKey, role: Role, around: &Surroundings<'_>) -> Option<WireKey> {
        let stream = self.quic.open_bi(conn)?;
        let token = self.token(around.now);
        let hi = if self.plan.ours {
            PYTHON_FEATURES_HI | Features::CORE_HINTS.hi | Features::POSITIONS.hi
        } else {
            PYTHON_FEATURES_HI
        };
        let repeats = matches!(role, Role::Requests(at) if self.requesters[at].plan.repeats);
        let hi = if repeats { hi | Features::BINARY_MESSAGES.hi | Features::QUEUES.hi } else { hi };
        let compresses = around.compresses && matches!(role, Role::Publish(_) | Role::Request(_));
        let hi = if compresses { hi | compression::FEATURES[stream.index() as usize % 2].hi } else { hi };
        let bundles = matches!(role, Role::Publish(at) if self.publishers[at].plan.bundles);
        let hi = if bundles { hi | bundles::FEATURES.hi } else { hi };
        let has_entries = around.filters && matches!(role, Role::Publish(_) | Role::Request(_));
        let hi = if has_entries { hi | filters::FEATURES.hi } else { hi };
        let auth = Auth::new(
            TENANT,
            &*token,
            Flags(PYTHON_FLAGS),
            Features::announced(Some(PYTHON_FEATURES), Some(hi)),
        );
        let mut wire = Wire { expires_s: self.token.0, ..Wire::new(role) };
        Message::Auth(auth).encode_frame(&mut wire.out);
        self.wires.insert((conn, stream), wire);
        Some((conn, stream))
    }

    /// Room for more of a publisher's frames.
    pub(crate) fn has_room(&self, key: WireKey) -> bool {
        self.wires.get(&key).is_some_and(|w| w.ready && w.out.len() + w.front.len() < OUT_BYTES_MAX)
    }

    /// Whether everything it wrote was taken by QUIC.
    pub(crate) fn is_written(&self) -> bool {
        self.wires.values().all(|w| w.out.is_empty() && w.front.is_empty())
    }

    /// The token to use now. If the client renews tokens, it does so after two thirds of their lifetime.
    fn token(&mut self, now: Tick) -> Arc<str> {
        let now_s = UNIX_S + now.as_micros() / 1_000_000;
        let lifetime_s = self.plan.token_ttl_s;
        let fresh = self.token.0 > now_s + lifetime_s / 3;
        if self.token.0 == 0 || (self.plan.renews && !fresh) {
            let expires = now_s + lifetime_s;
            let subject = format!("client-{}", self.index);
            self.token = (expires, self.rights(&subject, expires).into());
            self.renew_at = self.plan.renews.then(|| now + Duration::from_millis(lifetime_s * 600));
        }
        Arc::clone(&self.token.1)
    }

    fn rights(&self, subject: &str, expires_s: u64) -> String {
        match self.requesters.is_empty() && self.watchers.is_empty() {
            true => Credentials::get().token(subject, expires_s),
            false => Credentials::get().token_for(subject, expires_s, &REQUEST_PERMISSIONS),
        }
    }

    fn dial(&mut self, around: &mut Surroundings<'_>) {
        for at in 0..self.links.len() {
            let Link::Down { redial_at } = self.links[at] else { continue };
            if self.closing || redial_at > around.now {
                continue;
            }
            let core = self.plan.ours.then_some((at / self.brokers.len()) as u16);
            let tls = Arc::clone(&Credentials::get().client);
            let key =
                self.quic.connect(around.now, tls, self.brokers[at % self.brokers.len()], "localhost", core);
            self.links[at] = Link::Dialing(key.expect("a connection can be begun"));
        }
    }

    fn events(&mut self, around: &mut Surroundings<'_>) -> Result<(), String> {
        while let Some((conn, event)) = self.quic.poll_event() {
            match event {
                QuicEvent::Connected => {
                    for link in self.links.iter_mut().filter(|l| **l == Link::Dialing(conn)) {
                        *link = Link::Up(conn);
                    }
                }
                QuicEvent::StreamOpened { stream, dir: Dir::Uni } => {
                    self.wires.insert((conn, stream), Wire { ready: true, ..Wire::new(Role::Events(None)) });
                }
                QuicEvent::StreamOpened { .. } => {
                    return Err("the broker opened a bidirectional stream".to_owned());
                }
                QuicEvent::Readable { stream } => {
                    self.readable.insert((conn, stream));
                }
                QuicEvent::Closed { reason } => {
                    self.excused(conn, &reason, around.excuses)?;
                    self.lost(conn, around);
                }
                QuicEvent::Writable { .. }
                | QuicEvent::Finished { .. }
                | QuicEvent::Stopped { .. }
                | QuicEvent::StreamsAvailable { .. } => {}
            }
        }
        Ok(())
    }

    /// Whether the connection may have ended for that reason.
    fn excused(&self, conn: ConnKey, reason: &CloseReason, excuses: &Excuses) -> Result<(), String> {
        let ended = self.drained || excuses.restarted;
        // In a cluster, the first stream to a broker may open just as its authentication timeout expires.
        let idle = !self.wires.iter().any(|((c, _), wire)| *c == conn && (wire.ready || !excuses.cluster));
        let fine = match reason {
            CloseReason::Local => true,
            CloseReason::Peer { code, .. } => match u32::try_from(code.into_inner()) {
                Ok(CLOSE_SHUTDOWN) => ended,
                Ok(CLOSE_AUTH) => !self.plan.renews || idle,
                _ => false,
            },
            // If the network loses the close of an idle connection, the next keep-alive gets a stateless reset.
            CloseReason::Reset => ended || idle,
            CloseReason::PeerTransport { .. } | CloseReason::TimedOut => ended,
            _ => false,
        };
        if fine { Ok(()) } else { Err(format!("client {} lost {conn:?}: {reason:?}", self.index)) }
    }

    fn lost(&mut self, conn: ConnKey, around: &mut Surroundings<'_>) {
        around.note("connection lost", [self.index as u64, 0, 0]);
        self.resets_unread.remove(&conn);
        let redial_at = if self.drained { Tick::MAX } else { around.now + REDIAL };
        for link in &mut self.links {
            if matches!(link, Link::Dialing(key) | Link::Up(key) if *key == conn) {
                *link = Link::Down { redial_at };
            }
        }
        self.readable.retain(|(c, _)| *c != conn);
        self.wires.retain(|(c, _), _| *c != conn);
        for publisher in self.publishers.iter_mut().filter(|p| p.wire.is_some_and(|w| w.0 == conn)) {
            publisher.lost(around.model);
        }
        for subscriber in self.subscribers.iter_mut().filter(|s| s.state.is_of(conn)) {
            subscriber.lost(around.now + REDIAL, around.model);
        }
        for requester in
            self.requesters.iter_mut().filter(|requester| requester.wire.is_some_and(|w| w.0 == conn))
        {
            requester.lost(around);
        }
        for watcher in self.watchers.iter_mut().filter(|watcher| watcher.state.is_of(conn)) {
            watcher.lost(around.now + REDIAL, around);
        }
    }

    /// Reads every stream that may be read.
    fn read(&mut self, around: &mut Surroundings<'_>) -> Result<(), String> {
        let keys: Vec<WireKey> = self.readable.iter().copied().collect();
        for key in keys {
            while self.may_read(key, around.now) {
                match self.quic.read(key.0, key.1, 64 << 10) {
                    ReadOutcome::Data(bytes) => {
                        let Some(wire) = self.wires.get_mut(&key) else { break };
                        wire.reader.push(bytes);
                        self.frames(key, around)?;
                    }
                    ReadOutcome::Blocked => {
                        self.readable.remove(&key);
                    }
                    ReadOutcome::Finished => {
                        self.readable.remove(&key);
                        self.finished(key, around)?;
                    }
                    ReadOutcome::Reset(code) => self.reset(key, code.into_inner(), around)?,
                    ReadOutcome::Gone => {
                        self.readable.remove(&key);
                        self.wires.remove(&key);
                    }
                }
            }
        }
        Ok(())
    }

    fn may_read(&self, key: WireKey, now: Tick) -> bool {
        let Some(wire) = self.wires.get(&key).filter(|_| self.readable.contains(&key)) else { return false };
        match wire.role {
            Role::Publish(p) => !wire.ready || self.publishers[p].reads(now),
            Role::Events(Some(id)) => {
                self.subscribers.iter().any(|s| s.state.is_called(key.0, id) && s.reads(now))
                    || self.watchers.iter().any(|w| w.state.is_called(key.0, id) && w.reads(now))
            }
            Role::Request(_) | Role::Watch(_) | Role::Requests(_) | Role::Renew | Role::Events(None) => true,
        }
    }

    fn frames(&mut self, key: WireKey, around: &mut Surroundings<'_>) -> Result<(), String> {
        while let Some(wire) = self.wires.get_mut(&key) {
            let called = |id| {
                self.subscribers.iter().any(|s| s.state.is_called(key.0, id))
                    || self.watchers.iter().any(|w| w.state.is_called(key.0, id))
            };
            if matches!(wire.role, Role::Events(Some(id)) if !called(id)) {
                return Ok(()); // Wait for the response.
            }
            let next = wire.reader.next().map_err(|error| format!("{key:?}: {error}"))?;
            let Some(frame) = next else { return Ok(()) };
            let kind = u64::from(frame.flags);
            around.note("net frame", [self.index as u64, kind, frame.payload.len() as u64]);
            if !wire.ready {
                self.handle_auth_reply(key, &frame, around)?;
                continue;
            }
            match wire.role {
                Role::Publish(p) => self.publishers[p].handle_reply(&frame, around)?,
                Role::Requests(at) => self.requesters[at].handle_reply(&frame, around)?,
                Role::Request(s) => {
                    self.subscribers[s].handle_reply(&frame, around)?;
                    self.early_events(self.subscribers[s].state, around)?;
                }
                Role::Watch(at) => {
                    self.watchers[at].handle_reply(&frame, around)?;
                    self.early_events(self.watchers[at].state, around)?;
                    self.lose_streamless(key.0, around);
                }
                Role::Renew => return Err("an answer nobody asked for".to_owned()),
                Role::Events(None) => {
                    let Ok(Message::EventStreamHello(hello)) = Message::decode(&frame.payload) else {
                        let began = String::from_utf8_lossy(&frame.payload);
                        return Err(format!("an event stream that begins with {began}"));
                    };
                    let id = hello.subscription_id.0;
                    wire.role = Role::Events(Some(id));
                    self.lose_streamless(key.0, around);
                }
                Role::Events(Some(id)) => {
                    if let Some(watcher) = self.watchers.iter_mut().find(|w| w.state.is_called(key.0, id)) {
                        watcher.event(&frame, around)?;
                    } else if let Some(subscriber) =
                        self.subscribers.iter_mut().find(|s| s.state.is_called(key.0, id))
                    {
                        subscriber.event(&frame, around)?;
                    }
                }
            }
        }
        Ok(())
    }

    /// Reads the events that arrived before the response.
    fn early_events(&mut self, state: State, around: &mut Surroundings<'_>) -> Result<(), String> {
        let waits = |key: &WireKey, wire: &Wire| matches!(wire.role, Role::Events(Some(id)) if state.is_called(key.0, id));
        match self.wires.iter().find(|(key, wire)| waits(key, wire)).map(|(key, _)| *key) {
            Some(events) => self.frames(events, around),
            None => Ok(()),
        }
    }

    fn handle_auth_reply(
        &mut self,
        key: WireKey,
        frame: &Frame,
        around: &mut Surroundings<'_>,
    ) -> Result<(), String> {
        let message = Message::decode(&frame.payload).map_err(|error| error.to_string())?;
        let Some(wire) = self.wires.get_mut(&key) else { return Ok(()) };
        match message {
            Message::AuthOk(AuthOk { publish_window, bundle_window, cores, .. }) => {
                wire.ready = true;
                if self.plan.ours != cores.is_some() {
                    return Err("cores are for those who ask".to_owned());
                }
                match wire.role {
                    Role::Publish(p) => {
                        let bundled = bundle_window.map(|window| window.batches);
                        let window = if self.publishers[p].plan.bundles { bundled } else { publish_window };
                        let window = window.ok_or("no publish window")?;
                        self.publishers[p].ready(window as usize, around.model);
                    }
                    Role::Request(s) => {
                        self.subscribers[s].request(&mut wire.out, around);
                        wire.fin = true;
                    }
                    Role::Requests(at) => self.requesters[at].ready(),
                    Role::Watch(at) => {
                        self.watchers[at].request(&mut wire.out, around);
                        wire.fin = true;
                    }
                    Role::Renew => wire.fin = true,
                    Role::Events(_) => {}
                }
                Ok(())
            }
            Message::Error(error) => {
                let code = error.code.map(|c| c.name().into_owned()).unwrap_or_default();
                around.note("auth refused", [self.index as u64, key.1.index(), wire.role.number()]);
                // It may have waited behind the connection's large frames until its token expired.
                let now_s = UNIX_S + around.now.as_micros() / 1_000_000;
                let ran_out = wire.expires_s <= now_s;
                let excused = (code == "unauthenticated" && ran_out)
                    || (code == "draining" && self.drained)
                    || code == "internal";
                if !excused {
                    return Err(format!("auth refused: {code}"));
                }
                wire.done = true;
                let again = code != "unauthenticated" || self.plan.renews;
                let at = again.then(|| around.now + REDIAL * 3);
                match wire.role {
                    Role::Publish(p) => self.publishers[p].refused(at, around.model),
                    Role::Request(s) => self.subscribers[s].refused(at, around.model),
                    Role::Requests(at) => self.requesters[at].lost(around),
                    Role::Watch(w) => self.watchers[w].lost(around.now + REDIAL * 3, around),
                    Role::Renew | Role::Events(_) => {}
                }
                Ok(())
            }
            other => Err(format!("not an answer to auth: {}", other.type_name())),
        }
    }

    /// The broker ended its half.
    fn finished(&mut self, key: WireKey, around: &mut Surroundings<'_>) -> Result<(), String> {
        let watcher = self.watcher_of(key);
        let Some(wire) = self.wires.remove(&key) else { return Ok(()) };
        if wire.reader.is_mid_frame() {
            return Err(format!("{key:?} ends inside a frame"));
        }
        match wire.role {
            Role::Publish(p) if self.publishers[p].wire != Some(key) => Ok(()),
            Role::Publish(p) => self.publishers[p].finished(wire.done),
            Role::Requests(at) if self.requesters[at].wire != Some(key) => Ok(()),
            Role::Requests(at) => self.requesters[at].finished(wire.done),
            Role::Request(s) if self.subscribers[s].state.is_requesting(key) => {
                Err("no answer to a subscribe".to_owned())
            }
            Role::Watch(at) if self.watchers[at].state.is_requesting(key) => {
                Err("no answer to a watch".to_owned())
            }
            Role::Request(_) | Role::Watch(_) | Role::Renew | Role::Events(None) => Ok(()),
            Role::Events(Some(id)) => match watcher {
                Some(at) => self.watchers[at].finished(around),
                None if self.subscribers.iter().any(|s| s.state.is_called(key.0, id)) => {
                    Err("an event stream ends without a last frame".to_owned())
                }
                None => Ok(()),
            },
        }
    }

    /// Publishes, subscribes and renews as far as the plan and the limits allow.
    fn act(&mut self, around: &mut Surroundings<'_>) {
        if self.closing {
            return;
        }
        if self.renew_at.is_some_and(|at| at <= around.now) {
            self.renew_at = Some(around.now + REDIAL);
            // On every connection: each one has its own identities.
            let authed = |c: &ConnKey| self.wires.iter().any(|(key, wire)| key.0 == *c && wire.ready);
            let conns: Vec<ConnKey> = self.up().into_iter().filter(authed).collect();
            for conn in conns {
                self.open_on(conn, Role::Renew, around);
            }
        }
        for at in 0..self.subscribers.len() {
            if self.subscribers[at].state.wants_stream(around.now)
                && let Some(key) = self.open(Role::Request(at), around)
            {
                self.subscribers[at].state.requesting(key);
            }
        }
        for at in 0..self.watchers.len() {
            if self.watchers[at].state.wants_stream(around.now)
                && let Some(key) = self.open(Role::Watch(at), around)
            {
                self.watchers[at].state.requesting(key);
            }
        }
        for at in 0..self.publishers.len() {
            if self.publishers[at].wants_stream(around.now)
                && let Some(key) = self.open(Role::Publish(at), around)
            {
                self.publishers[at].wire = Some(key);
            }
            if let Some(key) = self.publishers[at].wants_end(around)
                && let Some(wire) = self.wires.get_mut(&key)
            {
                wire.fin |= !wire.done;
            }
            let mut joiner = Joiner::default();
            while let Some(key) = self.publishers[at].wants_publish(around).filter(|key| self.has_room(*key))
            {
                let shards = around.catalog.streams[self.publishers[at].plan.stream].shards.len() as u32;
                let frame = self.publishers[at].frames(shards, around);
                if let Some(wire) = self.wires.get_mut(&key) {
                    joiner.push(frame, &mut wire.out);
                }
            }
        }
        self.send_requests(around);
    }

    /// Sends requests as far as the plan and the limits allow.
    fn send_requests(&mut self, around: &mut Surroundings<'_>) {
        for at in 0..self.requesters.len() {
            if self.requesters[at].wants_stream(around.now)
                && let Some(key) = self.open(Role::Requests(at), around)
            {
                self.requesters[at].wire = Some(key);
            }
            if let Some(key) = self.requesters[at].wants_end(around)
                && let Some(wire) = self.wires.get_mut(&key)
            {
                wire.fin |= !wire.done;
            }
            while let Some(key) =
                self.requesters[at].wants_request(around.now).filter(|key| self.has_room(*key))
            {
                let frame = self.requesters[at].request(around);
                if let Some(wire) = self.wires.get_mut(&key) {
                    wire.out.extend_from_slice(&frame);
                }
            }
        }
    }

    fn write(&mut self, around: &mut Surroundings<'_>) {
        for (key, wire) in &mut self.wires {
            while !(wire.front.is_empty() && wire.out.is_empty()) {
                if wire.front.is_empty() {
                    wire.front = wire.out.split().freeze();
                }
                match self.quic.write(key.0, key.1, &mut wire.front).state {
                    WriteState::All => {}
                    WriteState::Blocked => break,
                    WriteState::Stopped(_) | WriteState::Gone => {
                        wire.front = Bytes::new();
                        wire.out.clear();
                        around.note("stopped", [self.index as u64, key.1.index(), 0]);
                    }
                }
            }
            if wire.fin && wire.front.is_empty() && wire.out.is_empty() {
                self.quic.finish(key.0, key.1);
                wire.fin = false;
                wire.done = true;
            }
        }
    }

    fn transmit(&mut self, now: Tick, net: &mut SimNet, trace: &mut Trace) {
        loop {
            self.quic.poll_transmit(now, &mut self.batch);
            if self.batch.is_empty() {
                return;
            }
            for transmit in self.batch.iter() {
                for datagram in transmit.datagrams() {
                    trace.note(now, "net from client", [self.index as u64, datagram.len() as u64, 0]);
                    net.send(now, self.addr, transmit.remote, datagram);
                }
            }
            self.batch.clear();
        }
    }
}

impl Wire {
    fn new(role: Role) -> Wire {
        let mut reader = FrameReader::new(16 << 20);
        reader.take_binary_messages();
        Wire {
            role,
            reader,
            out: BytesMut::new(),
            front: Bytes::new(),
            ready: false,
            expires_s: 0,
            fin: false,
            done: false,
        }
    }
}
