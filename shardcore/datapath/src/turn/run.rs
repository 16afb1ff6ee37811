//! The one loop of a core: socket, disks, mailboxes and clock around `Core`. Scope: one per core thread.
//! Invariants: nothing waits inside a turn; each core waits in one place; a message that found its mailbox full is sent
//! first next time; a core with logs exits only once they are closed or closing has timed out.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use felix_runtime::clock::{Clock, Tick, Timeline};
use felix_runtime::counters::CounterWriter;
use felix_runtime::executor::{CoreIo, CoreJoin, CoreSpec, ExecutorError, spawn_core};
use felix_runtime::failpoint::{self, Phase};
use felix_runtime::mailbox::{ChannelError, ChannelSender, CoreReceiver, Full, Mailboxes};
use felix_runtime::probe::topology;
use felix_runtime::quic::{Port, Quic, QuicError, QuicSettings, Transmits};
use felix_runtime::tcp::Tcp;
use felix_runtime::udp::{DEFAULT_PINNED_BYTES, PortSocket, RecvDatagram, SendOutcome, UdpIo};
use felix_runtime::waker::CoreWaker;
use felix_wire::id::CoreId;

use super::core::{Core, CoreParts, Datagram, Mail};
use super::disks::{CoreStorage, Disks, wait_unserved};
use crate::admin_messages::{CoreLimits, FromCore, ToCore};
use crate::count::counters::CoreCounters;
use crate::count::load::Stage;
use crate::host::tier::{FromTier, ToTier};
use crate::peer::{self, PeerParts, PeerTls};
use crate::spans::SpanQueue;

/// Messages taken from other cores before the machines run.
const MAIL_BATCH: usize = 1_024;
/// Bytes read from other brokers before a turn. It exceeds the clients' share, so that replication keeps up with them.
const PEER_RECEIVE_BYTES: usize = 2 << 20;
/// Bytes sent to clients before a core with peers returns to them, so that a large fan-out does not stall replication.
const CLIENT_SEND_BYTES: usize = 1 << 20;
const PORTS: [Port; 2] = [Port::Shared, Port::Own];
/// Datagram trains in one send batch.
const TRANSMITS: usize = 64;
/// How long the logs may take to flush and close when the core exits.
const CLOSE_MAX: Duration = Duration::from_secs(10);
/// How often a full mailbox is retried.
const MAIL_RETRY: Duration = Duration::from_micros(200);

/// Everything a core is started with.
pub struct CoreArgs {
    pub core: CoreId,
    pub cores: u16,
    /// The CPU to pin the thread to.
    pub cpu: Option<usize>,
    /// Keeps its memory on the NUMA node of that CPU.
    pub local_memory: bool,
    pub spin: Duration,
    pub socket: PortSocket,
    pub quic: QuicSettings,
    pub tls: Arc<rustls::ServerConfig>,
    pub limits: Arc<CoreLimits>,
    pub clock: Clock,
    pub timeline: Timeline,
    pub waker: CoreWaker,
    pub mailboxes: Mailboxes<Mail>,
    pub from_admin: CoreReceiver<ToCore>,
    pub to_admin: ChannelSender<FromCore>,
    pub counters: CounterWriter,
    /// Random per process.
    pub boot: u64,
    /// Where the core's logs are, if it has storage.
    pub storage: Option<CoreStorage>,
    pub peers: Option<PeerListener>,
    pub kafka: Option<KafkaListener>,
    pub tier: TierChannels,
    /// Set if traces are exported.
    pub spans: Option<SpanQueue>,
}

/// A core's channels to and from the tier thread.
pub struct TierChannels {
    pub to: ChannelSender<(CoreId, ToTier)>,
    pub from: CoreReceiver<FromTier>,
}

/// A core's socket for Kafka clients.
pub struct KafkaListener {
    pub socket: std::net::TcpListener,
    /// Connections use TLS with the QUIC listener's certificate.
    pub tls: bool,
}

/// A core's sockets for other brokers, which queue ICMP errors, and its certificates.
pub struct PeerListener {
    /// On the port that all cores share.
    pub socket: PortSocket,
    /// On a port of its own, for the links that it dials.
    pub own: PortSocket,
    pub tls: PeerTls,
}

/// Why a core did not start.
#[derive(Debug, thiserror::Error)]
pub enum CoreStart {
    #[error(transparent)]
    Executor(#[from] ExecutorError),
    #[error(transparent)]
    Quic(#[from] QuicError),
    #[error("cannot start the Kafka listener: {0}")]
    Kafka(#[from] std::io::Error),
}

/// Starts the core's thread. It ends after `ToCore::Stop`.
///
/// # Errors
/// The QUIC settings or the certificate are unusable, or the thread or its ring cannot be created.
pub fn run_core(args: CoreArgs) -> Result<CoreJoin<()>, CoreStart> {
    let addr = args.socket.local_addr();
    // Unread data of clients pins its receive buffers, so they need no more than the windows allow.
    let pinned_bytes = args.limits.windows_bytes_max.min(DEFAULT_PINNED_BYTES);
    let spec = CoreSpec {
        index: args.core.0,
        cpu: args.cpu,
        spin: args.spin,
        name: "felix-core".to_owned(),
        pinned_bytes,
        clock: args.clock,
        waker: args.waker,
    };
    let zero = args.clock.instant(Tick::ZERO);
    let mut peers = None;
    if let Some(PeerListener { socket, own, tls }) = args.peers {
        let quic = Quic::new(peer::quic_settings(args.quic.clone()), Some(tls.server.clone()), zero)?;
        peers = Some(([socket, own], PeerParts { quic, tls }));
    }
    let kafka = args.kafka.map(|listener| (listener.socket, listener.tls.then(|| Arc::clone(&args.tls))));
    let kafka = kafka.map(|(socket, tls)| Tcp::new(socket, tls.as_deref())).transpose()?;
    let quic = Quic::new(args.quic, Some(args.tls), zero)?;
    let parts = CoreParts {
        id: args.core,
        cores: args.cores,
        boot: args.boot,
        limits: args.limits,
        counters: CoreCounters::new(args.counters),
        quic,
    };
    let links = Links {
        mailboxes: args.mailboxes,
        has_unread_mail: false,
        from_admin: args.from_admin,
        to_admin: args.to_admin,
        unsent: VecDeque::new(),
        core: args.core,
        tier: args.tier,
        unsent_to_tier: None,
        routed: None,
        ready: Some(FromCore::Ready { core: args.core, addr }),
    };
    let (core, storage) = (args.core, args.storage);
    Ok(spawn_core(spec, args.socket, move |io| async move {
        let (mut links, mut io, mut disks) = (links, io, None);
        if let Some(Err(error)) = args.local_memory.then(topology::keep_memory_local) {
            tracing::info!(%error, "cannot set the memory policy; the kernel's default applies");
        }
        if let Some(storage) = storage {
            match Disks::open(storage, core, &mut io) {
                Ok((open, recovered)) => {
                    disks = Some(open);
                    if let Some(recovered) = recovered {
                        links.notify_admin(FromCore::Recovered(recovered));
                    }
                }
                Err(why) => links.notify_admin(FromCore::StoreFailed { core, why }),
            }
        }
        let mut core = Core::new(parts);
        *core.timeline_mut() = args.timeline;
        args.spans.into_iter().for_each(|queue| core.enable_spans(queue));
        if let Some((sockets, parts)) = peers {
            io.set_peer_udp(Some(sockets.map(|socket| UdpIo::new(socket, pinned_bytes))));
            core.enable_peers(parts);
        }
        if kafka.is_some() {
            io.set_tcp(kafka);
            core.enable_kafka();
        }
        run(core, io, links, disks);
    })?)
}

/// The core's ends of everything that is not a socket.
struct Links {
    mailboxes: Mailboxes<Mail>,
    /// The last `receive` stopped at `MAIL_BATCH`. Nobody wakes the core again for the rest.
    has_unread_mail: bool,
    from_admin: CoreReceiver<ToCore>,
    to_admin: ChannelSender<FromCore>,
    unsent: VecDeque<FromCore>,
    core: CoreId,
    tier: TierChannels,
    unsent_to_tier: Option<ToTier>,
    /// Sent once the core has loaded its shards.
    ready: Option<FromCore>,
    /// The version of the routes in use, until it has been reported.
    routed: Option<u64>,
}

impl Links {
    fn notify_admin(&mut self, message: FromCore) {
        self.unsent.push_back(message);
        self.flush();
    }

    fn flush(&mut self) {
        while let Some(message) = self.unsent.pop_front() {
            if let Err(ChannelError::Full(message)) = self.to_admin.try_send(message) {
                self.unsent.push_front(message);
                return;
            }
        }
    }

    /// Takes messages from other threads. Returns false if the core must stop.
    fn receive(&mut self, core: &mut Core, io: &mut CoreIo, disks: &mut Option<Disks>, now: Tick) -> bool {
        while let Some(message) = self.from_admin.try_recv() {
            if let ToCore::Measure = message {
                let [shared, per_core] =
                    PORTS.map(|port| io.peer_udp(port).map_or(0, |udp| udp.kernel_drops()));
                core.set_udp_drops([io.udp.kernel_drops(), shared, per_core].map(u64::from).iter().sum());
                let [shared, per_core] =
                    PORTS.map(|port| io.peer_udp(port).map_or(0, |udp| udp.counts().trains_refused));
                core.set_segmentation_failures(io.udp.counts().trains_refused + shared + per_core);
            }
            if let (ToCore::Volumes(volumes), Some(disks)) = (&message, disks.as_ref()) {
                if let Err(why) = disks.open_logs(core, volumes, now) {
                    let failed = FromCore::StoreFailed { core: disks.core, why: why.to_owned() };
                    self.notify_admin(failed);
                }
                continue;
            }
            if let (ToCore::Tls(tls), Some(kafka)) = (&message, io.tcp()) {
                kafka.replace_tls(tls);
            }
            if let ToCore::Routes(routes) = &message {
                self.routed = Some(routes.version);
            }
            if !core.handle_admin(now, message) {
                return false;
            }
        }
        while let Some(message) = self.tier.from.try_recv() {
            core.handle_tier(now, message);
        }
        let mut taken = 0;
        while taken < MAIL_BATCH
            && let Some((from, mail)) = self.mailboxes.recv()
        {
            taken += mail.count();
            core.handle_mail(now, CoreId(from), mail);
        }
        self.has_unread_mail = taken >= MAIL_BATCH;
        true
    }

    /// Sends what the core has for other threads.
    fn send(&mut self, core: &mut Core) {
        for to in core.mail_destinations() {
            while let Some(mail) = core.poll_mail_batch(to) {
                if let Err(Full(mail)) = self.mailboxes.try_send(to.0, mail) {
                    core.give_back(to, mail);
                    break;
                }
            }
        }
        self.mailboxes.flush();
        while let Some(message) = self.unsent_to_tier.take().or_else(|| core.poll_tier()) {
            if let Err(ChannelError::Full((_, message))) = self.tier.to.try_send((self.core, message)) {
                self.unsent_to_tier = Some(message);
                break;
            }
        }
        self.unsent.extend(self.ready.take_if(|_| core.is_loaded()));
        if let Some(version) = self.routed.take_if(|_| self.unsent.is_empty()) {
            self.unsent.push_back(FromCore::Routed { core: self.core, version });
        }
        self.flush();
        while self.unsent.is_empty() {
            let Some(message) = core.poll_admin() else { break };
            self.notify_admin(message);
        }
    }
}

fn run(mut core: Core, mut io: CoreIo, mut links: Links, mut disks: Option<Disks>) {
    let mut batch = Unsent { clients: Transmits::new(TRANSMITS), peers: Transmits::new(TRANSMITS) };
    let (mut waiting_since, mut sent) = (None, Sent::All);
    let client_bytes_max = if io.peer_udp(Port::Shared).is_some() { CLIENT_SEND_BYTES } else { usize::MAX };
    io.use_ring();
    loop {
        let now = io.now();
        waiting_since.take().into_iter().for_each(|since| core.count_wait(now.saturating_since(since)));
        let datagrams = io.udp.counts().recv_datagrams;
        // Clients are not read until they have been sent everything, or publishers would outrun their subscribers.
        let reads_clients = sent != Sent::Limit;
        let drained = (reads_clients && receive_clients(&mut core, &mut io, now))
            & receive_peers(&mut core, &mut io, now);
        let unix_ms = io.clock().track(core.timeline_mut());
        core.set_time(unix_ms);
        let timed = io.udp.counts().recv_datagrams > datagrams && core.timings().is_due(Stage::Receive);
        let mut lap = timed.then_some(now);
        time(Stage::Receive, &mut lap, &mut core, &io);
        let goes_on = links.receive(&mut core, &mut io, &mut disks, now);
        let mut more = reads_clients && io.tcp().is_some_and(|kafka| core.receive_kafka(now, kafka));
        more |= turn(&mut core, &mut io, &mut disks);
        time(Stage::Process, &mut lap, &mut core, &io);
        sent = transmit(&mut core, &mut io, &mut batch, client_bytes_max);
        more |= io.tcp().is_some_and(|kafka| core.send_kafka(kafka));
        // The wait would make the same system call, but later.
        more |= io.will_spin() && io.exchange();
        time(Stage::Send, &mut lap, &mut core, &io);
        links.send(&mut core);
        if !goes_on {
            transmit(&mut core, &mut io, &mut batch, usize::MAX);
            io.exchange();
            io.set_peer_udp(None);
            io.set_tcp(None);
            return close(core, io, disks);
        }
        if more || links.has_unread_mail || !drained || sent == Sent::Limit {
            io.exchange();
            continue;
        }
        let mut until = core.next_timeout();
        if core.has_mail() || !links.unsent.is_empty() || links.unsent_to_tier.is_some() || sent != Sent::All
        {
            let retry = io.now() + MAIL_RETRY;
            until = Some(until.map_or(retry, |at| at.min(retry)));
        }
        waiting_since = Some(io.now());
        io.wait(until);
    }
}

/// Records the time since `lap` began and starts the next, if this turn is timed.
#[inline]
fn time(stage: Stage, lap: &mut Option<Tick>, core: &mut Core, io: &CoreIo) {
    if let Some(began) = lap {
        let now = io.now();
        core.timings().add(stage, now.saturating_since(std::mem::replace(began, now)));
    }
}

/// Reads the clients' socket. Returns whether it is empty.
fn receive_clients(core: &mut Core, io: &mut CoreIo, now: Tick) -> bool {
    let received = io.udp.recv(core.receive_bytes(), |RecvDatagram { remote, local_ip, ecn, data }| {
        core.handle_datagram(now, Datagram { remote, local_ip, ecn, data });
    });
    received.map_or(true, |received| received.drained)
}

/// Reads the peer sockets, if there are any. Returns whether they are empty.
fn receive_peers(core: &mut Core, io: &mut CoreIo, now: Tick) -> bool {
    let mut drained = true;
    for port in PORTS {
        let Some(udp) = io.peer_udp(port) else { break };
        let received = udp.recv(PEER_RECEIVE_BYTES, |RecvDatagram { remote, local_ip, ecn, data }| {
            core.handle_peer_datagram(now, Datagram { remote, local_ip, ecn, data });
        });
        if port == Port::Own && udp.counts().recv_datagrams > 0 {
            core.confirm_own_port();
        }
        udp.take_unreachable(|addr| core.handle_peer_unreachable(addr));
        drained &= received.map_or(true, |received| received.drained);
    }
    drained
}

/// Passes disk completions to the core, runs one turn and submits its disk operations. Returns whether there is more to
/// do.
fn turn(core: &mut Core, io: &mut CoreIo, disks: &mut Option<Disks>) -> bool {
    let now = io.now();
    let completed = disks.as_mut().is_some_and(|disks| disks.complete(core, now));
    let unix_ms = io.clock().track(core.timeline_mut());
    let more = core.turn(now, unix_ms);
    if completed {
        // Durable writes are settled, but no reply has been sent yet.
        failpoint::hit("settled");
    }
    let submitted = disks.as_mut().is_some_and(|disks| disks.submit(core));
    more || completed && submitted
}

/// Closes the logs, then the files.
fn close(mut core: Core, mut io: CoreIo, mut disks: Option<Disks>) {
    failpoint::enter(Phase::Stop);
    core.close_store();
    let until = io.now() + CLOSE_MAX;
    while !core.is_store_closed() && io.now() < until {
        turn(&mut core, &mut io, &mut disks);
        if core.is_store_closed() {
            break;
        }
        let timeout = core.next_timeout().map_or(until, |at| at.min(until));
        wait_unserved(&mut io, timeout);
    }
    if !core.is_store_closed() {
        tracing::error!(
            "the logs were not closed in time; the next start will recover them as after a crash"
        );
    }
    if let Some(disks) = disks {
        disks.close();
    }
}

/// The datagrams that each socket has not taken yet.
struct Unsent {
    clients: Transmits,
    peers: Transmits,
}

/// Why sending stopped.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Sent {
    All,
    /// A socket is full.
    Blocked,
    /// The turn has sent its share, and more is ready.
    Limit,
}

/// Sends on every socket. Peers come first, because commits wait for them.
fn transmit(core: &mut Core, io: &mut CoreIo, unsent: &mut Unsent, client_bytes_max: usize) -> Sent {
    let clock = io.clock();
    let fill = |batch: &mut Transmits| core.poll_peer_transmit(clock.now(), batch);
    let peers = send(&mut unsent.peers, usize::MAX, fill, |batch| {
        let (port, run) = batch.next_run();
        let closed = SendOutcome { taken: batch.len(), ..SendOutcome::default() };
        io.peer_udp(port).map_or(closed, |udp| udp.send(run))
    });
    let fill = |batch: &mut Transmits| core.poll_transmit(clock.now(), batch);
    peers.max(send(&mut unsent.clients, client_bytes_max, fill, |batch| io.udp.send(batch.iter())))
}

/// Sends until nothing is left, a socket is full or about `bytes_max` have left.
fn send(
    batch: &mut Transmits,
    bytes_max: usize,
    mut fill: impl FnMut(&mut Transmits) -> usize,
    mut send: impl FnMut(&Transmits) -> SendOutcome,
) -> Sent {
    let mut bytes = 0;
    loop {
        if batch.is_empty() {
            fill(batch);
        }
        if batch.is_empty() {
            return Sent::All;
        }
        if bytes >= bytes_max {
            return Sent::Limit;
        }
        failpoint::hit("before.send");
        let outcome = send(batch);
        failpoint::hit("after.send");
        batch.advance(outcome.taken);
        bytes += outcome.bytes;
        if outcome.blocked {
            return Sent::Blocked;
        }
    }
}
