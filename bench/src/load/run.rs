//! A run from the first connection to the report. Scope: one per call of `load::run`, on its thread.
//! Owns: the endpoint, the publishing streams, the readers, the order of phases.
//! Invariants: publishing begins when every stream is authenticated and every reader subscribed, and ends with the
//! steady window; whatever is not acknowledged and delivered by a deadline after that is counted.
//! Not here: what one stream does (`lane`, `reader`), what is counted when (`window`).

use std::collections::{HashMap, VecDeque};
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use felix_runtime::Tick;
use felix_runtime::quic::{ConnKey, Dir, QuicEvent, StreamId};

use super::channel::{Channel, auth_ok};
use super::endpoint::Endpoint;
use super::frames::Frames;
use super::lane::Lane;
use super::layout::{self, Layout};
use super::pace::Schedule;
use super::reader::{Reader, ReaderCounts};
use super::window::{Sent, Window};
use super::{LoadError, LoadPlan, auth_frame};
use crate::measure::LoadReport;
use crate::proc;
use crate::shape::{Keys, Landing, Shape};
use crate::target::Route;

/// Until every stream is authenticated and every reader subscribed.
const SETUP_DEADLINE: Duration = Duration::from_secs(30);
/// Until everything that was sent is answered.
pub(crate) const SETTLE_DEADLINE: Duration = Duration::from_secs(15);
/// Readers that get nothing for this long after publishing ended will get nothing more.
pub(crate) const READ_PATIENCE: Duration = Duration::from_secs(1);

type Map<K, V> = HashMap<K, V, foldhash::fast::RandomState>;

/// The phase of a run.
#[derive(Debug, Clone, Copy)]
enum Phase {
    SettingUp { until: Tick },
    Publishing,
    Settling { until: Tick, quiet_since: Tick, accounted: u64 },
    Done,
}

/// A connection of the run.
enum Conn {
    /// Lanes without a stream yet, and whether one stream has authenticated.
    Publisher {
        unopened: VecDeque<usize>,
        opened: bool,
        authenticated: bool,
    },
    Reader(usize),
    /// It authenticates on one stream and never publishes.
    Idle {
        channel: Option<Channel>,
        authenticated: bool,
    },
}

/// Idle connections that are opened concurrently. Each one that becomes ready makes room for the next.
const IDLE_AT_ONCE: u32 = 32;

/// The state of one load run.
pub(crate) struct Run<'p> {
    plan: &'p LoadPlan,
    /// When to start publishing. The run fails if it is not ready by then.
    start: Option<Tick>,
    endpoint: Endpoint,
    auth: Bytes,
    conns: Map<ConnKey, Conn>,
    lanes: Vec<Lane<'p>>,
    lane_of: Map<(ConnKey, StreamId), usize>,
    readers: Vec<Reader>,
    read: ReaderCounts,
    /// Idle connections started, and those that are ready.
    idle: (u32, u32),
    /// The server's resident memory before the first connection and once all are ready. Measured only with idle
    /// connections.
    memory_bytes: (Option<u64>, Option<u64>),
    /// Lanes with something to write, each once.
    ready: VecDeque<usize>,
    queued: Vec<bool>,
    window: Window,
    schedule: Option<Schedule>,
    phase: Phase,
}

impl<'p> Run<'p> {
    /// Queries the stream's layout and starts every connection. Publishing begins at `start`, or as soon as everything
    /// is ready.
    pub(crate) fn begin(plan: &'p LoadPlan, start: Option<SystemTime>) -> Result<Run<'p>, LoadError> {
        let LoadPlan { target, shape, .. } = plan;
        shape.check()?;
        if shape.ids {
            return Err(shape.breaks("ids need --client sdk").into());
        }
        if !shape.client.is_generator() {
            return Err(shape.breaks("this command has only the load generator; remove `client`").into());
        }
        let mut endpoint = Endpoint::open(target.address, shape.mtu)?;
        let layout = layout::query(&mut endpoint, target)?;
        layout.require(&target.stream, shape.shards)?;
        let now = endpoint.now();
        let start = start.map(|at| now + at.duration_since(SystemTime::now()).unwrap_or_default());
        let mut run = Run {
            plan,
            start,
            endpoint,
            auth: auth_frame(target),
            conns: Map::default(),
            lanes: Vec::new(),
            lane_of: Map::default(),
            readers: Vec::new(),
            read: ReaderCounts::default(),
            idle: (0, 0),
            memory_bytes: (None, None),
            ready: VecDeque::new(),
            queued: vec![false; shape.lanes() as usize],
            window: Window::new(now, shape, target.server_pid),
            schedule: None,
            phase: Phase::SettingUp { until: now + SETUP_DEADLINE },
        };
        run.memory_bytes.0 = run.server_memory();
        run.connect(&layout)?;
        for _ in 0..IDLE_AT_ONCE {
            run.connect_idle()?;
        }
        Ok(run)
    }

    fn server_memory(&self) -> Option<u64> {
        let pid = self.plan.target.server_pid.filter(|_| self.plan.shape.idle > 0)?;
        proc::resident_bytes(pid).ok()
    }

    /// The next idle connection, if one is missing.
    fn connect_idle(&mut self) -> Result<(), LoadError> {
        let target = &self.plan.target;
        if self.idle.0 == self.plan.shape.idle {
            return Ok(());
        }
        self.idle.0 += 1;
        let key = self.endpoint.connect(target, target.address, None)?;
        self.conns.insert(key, Conn::Idle { channel: None, authenticated: false });
        Ok(())
    }

    /// Drives the run to its end.
    pub(crate) fn finish(mut self) -> Result<LoadReport, LoadError> {
        loop {
            let now = self.endpoint.receive()?;
            while let Some((key, event)) = self.endpoint.quic.poll_event() {
                self.handle(now, key, event)?;
            }
            self.advance(now)?;
            self.pump()?;
            self.endpoint.transmit();
            if matches!(self.phase, Phase::Done) {
                let report = self.report();
                self.endpoint.close();
                return report;
            }
            if self.ready.is_empty() {
                let until = self.next_deadline();
                self.endpoint.wait(until)?;
            }
        }
    }

    fn connect(&mut self, layout: &Layout) -> Result<(), LoadError> {
        let target = &self.plan.target;
        let shape = &self.plan.shape;
        let keys = layout.keys(shape.keys);
        let start = |endpoint: &mut Endpoint, core, route, shard, turn| {
            let address = if target.routing.brokers.is_empty() {
                target.address
            } else {
                let unlisted =
                    || LoadError::Connect(format!("the leader of shard {shard} is not in the ready file"));
                layout.broker_for(&target.routing, route, shard, turn).ok_or_else(unlisted)?
            };
            endpoint.connect(target, address, core)
        };
        for index in 0..shape.subscribers {
            let shard = index % shape.shards;
            let key = start(&mut self.endpoint, layout.core_of(shard), Route::Leader, shard, 0)?;
            self.conns.insert(key, Conn::Reader(self.readers.len()));
            self.readers.push(Reader::new(key, shape.shards, shape.subscriptions, shape.lanes()));
        }
        for connection in (target.routing.first_connection..u32::MAX).take(shape.connections as usize) {
            let first = self.lanes.len();
            let (core, shard) = (landing(shape, layout, connection)?, shard_of(shape, connection, 0));
            // Each shard's connections take turns, starting at different brokers.
            let turn = connection / shape.shards + shard;
            let key = start(&mut self.endpoint, core, target.routing.route, shard, turn)?;
            for stream in 0..shape.streams {
                let number = self.lanes.len() as u32;
                let names = [&*target.tenant, &target.namespace, &target.stream];
                let frames = Frames::new(names, &keys_of(shape, &keys, connection, stream), shape, number);
                self.lanes.push(Lane::new(shape, frames.map_err(LoadError::protocol)?));
            }
            let unopened = (first..self.lanes.len()).collect();
            self.conns.insert(key, Conn::Publisher { unopened, opened: false, authenticated: false });
        }
        Ok(())
    }

    fn handle(&mut self, now: Tick, key: ConnKey, event: QuicEvent) -> Result<(), LoadError> {
        let Some(conn) = self.conns.get_mut(&key) else { return Ok(()) };
        let quic = &mut self.endpoint.quic;
        match event {
            QuicEvent::Connected | QuicEvent::StreamsAvailable { dir: Dir::Bi } => match conn {
                Conn::Reader(index) => self.readers[*index].subscribe_next(quic, &self.auth),
                Conn::Publisher { .. } => self.open_lanes(key),
                Conn::Idle { channel: channel @ None, .. } => *channel = Channel::open(quic, key, &self.auth),
                Conn::Idle { .. } => {}
            },
            QuicEvent::Readable { stream } => match conn {
                Conn::Reader(index) if stream.dir() == Dir::Bi => {
                    self.readers[*index].read_replies(stream, quic, &self.plan.target, &self.auth)?;
                }
                Conn::Reader(index) => {
                    self.readers[*index].read_events(stream, quic, now, &mut self.window, &mut self.read)?;
                }
                Conn::Publisher { .. } => self.read_lane(now, key, stream)?,
                Conn::Idle { channel, authenticated } => {
                    while let Some(channel) = channel
                        && let Some(frame) = channel.next_frame(quic)?
                    {
                        if !std::mem::replace(authenticated, true) {
                            auth_ok(&frame)?;
                            self.idle.1 += 1;
                            return self.connect_idle();
                        }
                    }
                }
            },
            QuicEvent::Writable { stream } => {
                if let Some(lane) = self.lane_of.get(&(key, stream)) {
                    enqueue(&mut self.ready, &mut self.queued, *lane);
                }
            }
            QuicEvent::Stopped { .. } => {
                return Err(LoadError::Closed("the server stopped a stream".to_owned()));
            }
            QuicEvent::Closed { reason } => return Err(LoadError::Closed(format!("{reason:?}"))),
            QuicEvent::StreamOpened { .. }
            | QuicEvent::Finished { .. }
            | QuicEvent::StreamsAvailable { dir: Dir::Uni } => {}
        }
        Ok(())
    }

    /// Opens as many streams as the server allows. Until the connection has authenticated it opens only one, because
    /// unauthenticated connections get few.
    fn open_lanes(&mut self, key: ConnKey) {
        let Some(Conn::Publisher { unopened, opened, authenticated }) = self.conns.get_mut(&key) else {
            return;
        };
        while *authenticated || !*opened {
            let Some(lane) = unopened.front().copied() else { return };
            let Some(channel) = Channel::open(&mut self.endpoint.quic, key, &self.auth) else { return };
            unopened.pop_front();
            *opened = true;
            self.lane_of.insert((key, channel.stream), lane);
            self.lanes[lane].channel = Some(channel);
        }
    }

    fn read_lane(&mut self, now: Tick, key: ConnKey, stream: StreamId) -> Result<(), LoadError> {
        let Some(index) = self.lane_of.get(&(key, stream)).copied() else { return Ok(()) };
        let lane = &mut self.lanes[index];
        if lane.read(&mut self.endpoint.quic, now, &mut self.window)? {
            enqueue(&mut self.ready, &mut self.queued, index);
        }
        if lane.is_ready()
            && let Some(Conn::Publisher { authenticated, .. }) = self.conns.get_mut(&key)
            && !std::mem::replace(authenticated, true)
        {
            self.open_lanes(key);
        }
        Ok(())
    }

    /// Goes on to the next phase when it is time.
    fn advance(&mut self, now: Tick) -> Result<(), LoadError> {
        match self.phase {
            Phase::SettingUp { until } => {
                let ready = self.lanes.iter().all(Lane::is_ready)
                    && self.readers.iter().all(Reader::is_subscribed)
                    && self.idle.1 == self.plan.shape.idle;
                let due = self.start.is_none_or(|start| start <= now);
                if ready && due {
                    self.start_publishing(now);
                } else if self.start.is_some() && due {
                    return Err(LoadError::Late);
                } else if !ready && until <= now {
                    let waited_s = SETUP_DEADLINE.as_secs();
                    return Err(LoadError::TimedOut { what: "authenticating and subscribing", waited_s });
                }
            }
            Phase::Publishing => {
                self.offer_due(now);
                if self.window.advance(now) {
                    for index in 0..self.lanes.len() {
                        self.lanes[index].stop();
                        enqueue(&mut self.ready, &mut self.queued, index);
                    }
                    let until = now + self.start.map_or(SETTLE_DEADLINE, |_| super::DRAIN_DEADLINE);
                    self.phase = Phase::Settling { until, quiet_since: now, accounted: 0 };
                }
            }
            Phase::Settling { until, quiet_since, accounted } => {
                let seen = self.read.accounted();
                let quiet_since = if seen > accounted { now } else { quiet_since };
                let settled = self.lanes.iter().all(Lane::is_settled);
                let read = seen >= self.expected() || quiet_since + READ_PATIENCE <= now;
                self.phase = if until <= now || (settled && read) {
                    Phase::Done
                } else {
                    Phase::Settling { until, quiet_since, accounted: seen }
                };
            }
            Phase::Done => {}
        }
        Ok(())
    }

    fn start_publishing(&mut self, now: Tick) {
        let shape = &self.plan.shape;
        self.memory_bytes.1 = self.server_memory();
        self.window = Window::new(now, shape, self.plan.target.server_pid);
        self.schedule = shape.rate.map(|rate| Schedule::new(now, rate));
        self.phase = Phase::Publishing;
        for index in 0..self.lanes.len() {
            enqueue(&mut self.ready, &mut self.queued, index);
        }
    }

    fn offer_due(&mut self, now: Tick) {
        let Some(schedule) = &mut self.schedule else { return };
        while let Some((number, due)) = schedule.take(now) {
            let index = (number % self.lanes.len() as u64) as usize;
            self.lanes[index].offer(due);
            enqueue(&mut self.ready, &mut self.queued, index);
        }
    }

    fn pump(&mut self) -> Result<(), LoadError> {
        if matches!(self.phase, Phase::SettingUp { .. }) {
            return Ok(());
        }
        for _ in 0..self.ready.len() {
            let Some(index) = self.ready.pop_front() else { break };
            self.queued[index] = false;
            let now = self.endpoint.now();
            if self.lanes[index].pump(&mut self.endpoint.quic, now, &mut self.window)? {
                enqueue(&mut self.ready, &mut self.queued, index);
            }
        }
        Ok(())
    }

    fn next_deadline(&self) -> Option<Tick> {
        match self.phase {
            Phase::SettingUp { until } => Some(self.start.map_or(until, |start| start.min(until))),
            Phase::Publishing => {
                let due = self.schedule.as_ref().map(Schedule::next_due);
                self.window.next_change().into_iter().chain(due).min()
            }
            Phase::Settling { until, quiet_since, .. } => Some(until.min(quiet_since + READ_PATIENCE)),
            Phase::Done => None,
        }
    }

    /// Records that all readers together must see.
    fn expected(&self) -> u64 {
        let subscriptions = self.readers.len() as u64 * u64::from(self.plan.shape.subscriptions);
        self.lanes.iter().map(Lane::records).sum::<u64>() * subscriptions
    }

    fn report(&self) -> Result<LoadReport, LoadError> {
        let paths: Vec<_> = self
            .conns
            .iter()
            .filter(|(_, conn)| matches!(conn, Conn::Publisher { .. }))
            .filter_map(|(key, _)| self.endpoint.quic.stats(*key))
            .collect();
        let sum = |of: fn(&Lane<'p>) -> u64| self.lanes.iter().map(of).sum();
        let sent = Sent {
            batches: sum(|lane| lane.counts.sent),
            refused: sum(|lane| lane.counts.refused + lane.counts.forgotten),
            unanswered: sum(Lane::unanswered),
        };
        Ok(LoadReport {
            mtu: paths.iter().map(|path| path.mtu).min().unwrap_or(0),
            packets: paths
                .iter()
                .fold((0, 0), |sum, path| (sum.0 + path.sent_packets, sum.1 + path.lost_packets)),
            read: (!self.readers.is_empty()).then(|| self.read.report(self.expected(), &self.window)),
            idle_connection_bytes: self.idle_connection_bytes(),
            ..self.window.report(&self.plan.name, &self.plan.shape, sent)?
        })
    }

    fn idle_connection_bytes(&self) -> Option<f64> {
        let (before, after) = (self.memory_bytes.0?, self.memory_bytes.1?);
        Some(after.saturating_sub(before) as f64 / f64::from(self.plan.shape.idle))
    }
}

fn enqueue(ready: &mut VecDeque<usize>, queued: &mut [bool], lane: usize) {
    if !std::mem::replace(&mut queued[lane], true) {
        ready.push_back(lane);
    }
}

/// With enough connections, all streams of a connection write to one shard, so that the connection can land on that
/// shard's core.
fn shard_of(shape: &Shape, connection: u32, stream: u32) -> u32 {
    let lane = connection * shape.streams + stream;
    if shape.keys == Keys::Hot && !lane.is_multiple_of(10) {
        return 0;
    }
    let number = match shape.keys {
        Keys::Hot => lane / 10,
        Keys::Spread | Keys::Plain if shape.connections >= shape.shards => connection,
        Keys::Spread | Keys::Plain | Keys::Rotate => lane,
    };
    number % shape.shards
}

/// The keys that a stream's batches take in turn, from `keys`, which has one for each shard.
pub(crate) fn keys_of(
    shape: &Shape,
    keys: &[Option<Bytes>],
    connection: u32,
    stream: u32,
) -> Vec<Option<Bytes>> {
    let count = if shape.keys == Keys::Rotate { shape.shards } else { 1 };
    let first = shard_of(shape, connection, stream);
    (first..first + count).map(|shard| keys[(shard % shape.shards) as usize].clone()).collect()
}

/// The core that a publishing connection should land on, if the server reports cores.
fn landing(shape: &Shape, layout: &Layout, connection: u32) -> Result<Option<u16>, LoadError> {
    let shard = shard_of(shape, connection, 0);
    match shape.landing {
        Landing::Right => Ok(layout.core_of(shard)),
        Landing::Wrong => layout.core_without(shard).map(Some).ok_or(LoadError::OneCore),
    }
}

#[cfg(test)]
mod tests {
    use felix_wire::routing::KeyMapping;

    use super::*;

    #[test]
    fn a_connection_lands_where_its_shard_is_or_where_it_is_not() {
        let layout =
            |cores: &[Option<u16>]| Layout { cores: cores.to_vec(), ..Layout::new(2, KeyMapping::Modulo) };
        let right = Shape { connections: 2, shards: 2, ..Shape::canonical() };
        let wrong = Shape { landing: Landing::Wrong, ..right.clone() };
        let two = layout(&[Some(4), Some(7)]);
        let of = |shape, connection| landing(shape, &two, connection).unwrap();
        assert_eq!((of(&right, 0), of(&right, 1)), (Some(4), Some(7)));
        assert_eq!((of(&wrong, 0), of(&wrong, 1)), (Some(7), Some(4)));
        for cores in [[Some(4), Some(4)], [None, Some(4)]] {
            assert!(matches!(landing(&wrong, &layout(&cores), 0), Err(LoadError::OneCore)));
        }
    }

    #[test]
    fn rotating_keys_take_each_stream_to_every_shard_from_a_start_of_its_own() {
        let [a, b, c] = ["a", "b", "c"].map(|key| Some(Bytes::from(key)));
        let all = [a.clone(), b.clone(), c.clone()];
        let shape = |keys| Shape { keys, connections: 4, shards: 3, ..Shape::canonical() };
        assert_eq!(keys_of(&shape(Keys::Spread), &all, 1, 0), all[1..2]);
        assert_eq!(keys_of(&shape(Keys::Rotate), &all, 1, 0), [b, c, a]);
    }

    #[test]
    fn streams_are_spread_over_shards_or_nine_of_ten_go_to_one() {
        let shape = |keys| Shape { keys, streams: 50, shards: 5, ..Shape::canonical() };
        let counts = |shape: &Shape| {
            let mut counts = [0; 5];
            (0..50).for_each(|stream| counts[shard_of(shape, 0, stream) as usize] += 1);
            counts
        };
        assert_eq!(counts(&shape(Keys::Spread)), [10; 5]);
        assert_eq!(counts(&shape(Keys::Hot)), [46, 1, 1, 1, 1]);
        let many = Shape { connections: 10, streams: 1, ..shape(Keys::Spread) };
        assert_eq!((shard_of(&many, 7, 0), shard_of(&many, 3, 0)), (2, 3), "one connection to one shard");
    }
}
