//! One simulated broker: its identity, disks and clock, and the processes that start and end on it.
//! Not here: running cores (`cores`), the admin thread (`admin`), recovery (`storage`), when faults happen (`scenario`).

mod admin;
mod cores;
mod member;

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use felix_runtime::clock::Tick;
use felix_runtime::quic::Transmits;
use felix_runtime::sim::SimRng;
use felix_wire::id::NodeId;

use self::cores::CoreThread;
use self::member::Member;
use crate::catalog::Catalog;
use crate::growth::GrowingStream;
use crate::pins::Pins;
use crate::plan::Plan;
use crate::storage::{Phase, Storage};
use crate::storage_plan::End;
use crate::trace::Trace;
use crate::wall::WallClock;
use felix_datapath::admin_messages::ToCore;
use felix_datapath::count::counters::Counter;

/// The first boot id of the first broker. The top byte differs between brokers.
const BOOT: u64 = 0xfe11_0b00_7000_0000;
/// Seconds since 1970 when the simulation begins.
pub(crate) const UNIX_S: u64 = 1_800_000_000;
/// A process that could not start is started again after this.
const START_AGAIN: Duration = Duration::from_millis(200);

/// A broker's position in its world, from which its name, address and secrets follow.
#[derive(Clone, Copy)]
pub struct Machine {
    pub index: u8,
    /// The real instant that stands for `Tick::ZERO`.
    pub zero: Instant,
    /// It shares its name with a running broker, which keeps the usual addresses.
    pub is_clone: bool,
}

impl Machine {
    pub(crate) fn node_id(self) -> NodeId {
        NodeId::new(&format!("broker-{}", self.index)).expect("a valid node id")
    }

    pub(crate) fn addr(self) -> SocketAddr {
        SocketAddr::from(([10, self.index, 0, 1], 5_000))
    }

    pub(crate) fn peer_addr(self) -> SocketAddr {
        SocketAddr::from(([10, self.index, u8::from(self.is_clone), 1], 5_001))
    }

    /// The random id of one of its processes.
    fn boot(self, restarts: u64) -> u64 {
        (BOOT ^ u64::from(self.index) << 56) + (restarts << 8)
    }

    /// This broker and the others of its plan.
    pub fn cluster(self, plan: &Plan) -> impl Iterator<Item = Machine> {
        (0..plan.brokers).map(move |index| Machine { index: self.index + index, ..self })
    }
}

pub struct Broker {
    pub machine: Machine,
    pub catalog: Catalog,
    pub member: Member,
    /// What it last heard of the stream that gains shards.
    pub growing: Option<GrowingStream>,
    /// `None` for an in-memory plan.
    pub storage: Option<Storage>,
    /// Changes whenever its volumes are replaced, as the real control plane sees from their counter.
    pub id_mask: u64,
    plan: Plan,
    pins: Pins,
    wall: WallClock,
    /// Empty while the process is down.
    threads: Vec<CoreThread>,
    /// Counter totals of earlier processes.
    past: Vec<u64>,
    starts: u64,
    rng: SimRng,
    batch: Transmits,
    /// The latest version of routes or keys.
    version: u64,
    routes_version: u64,
    /// The version of the routes that last changed the catalog.
    catalog_version: u64,
}

impl Broker {
    /// A broker that serves every shard of the plan. A durable broker starts its process in its first step.
    pub fn new(plan: &Plan, machine: Machine, mut rng: SimRng) -> Broker {
        let running = if plan.storage.is_some() { 0 } else { plan.cores };
        let mut broker = Broker {
            machine,
            threads: (0..running).map(|id| CoreThread::new(id, plan, machine, 0, &mut rng)).collect(),
            catalog: Catalog::new(plan, &mut rng),
            storage: plan.storage.as_ref().map(|storage| Storage::new(storage, plan.cores)),
            id_mask: 0,
            plan: plan.clone(),
            pins: Pins::default(),
            wall: WallClock::new(&plan.clock_errors_ms),
            past: vec![0; Counter::ALL.len()],
            starts: 0,
            member: Member::default(),
            growing: plan.growth.as_ref().map(GrowingStream::new),
            catalog_version: 0,
            rng,
            batch: Transmits::new(16),
            version: 0,
            routes_version: 0,
        };
        if running > 0 {
            broker.send_routes(Tick::ZERO);
            broker.send_keys(Tick::ZERO);
        }
        broker
    }

    /// Whether a log has failed or was unreadable at startup. It accepts writes again only after a restart.
    pub(crate) fn has_stopped_log(&self) -> bool {
        if self.storage.as_ref().is_some_and(|storage| storage.is_up() && storage.registry.refused() > 0) {
            return true;
        }
        self.threads.iter().any(|thread| thread.core.has_stopped_log())
            || self
                .member
                .reports
                .replicas
                .values()
                .any(|report| matches!(report.phase, felix_replica::Phase::Halted(_)))
    }

    /// Whether the process serves as far as it can.
    pub fn is_up(&self) -> bool {
        self.storage.as_ref().is_none_or(Storage::is_up)
    }

    /// Ends the process, and starts another `down` later. Returns false if it is not up or is already stopping.
    pub fn end(&mut self, now: Tick, how: End, down: Duration) -> bool {
        let Some(storage) = &mut self.storage else { return false };
        match (storage.phase(), how) {
            (Phase::Down { .. }, _) | (Phase::Recovering(_) | Phase::Stopping { .. }, End::Stop) => false,
            (Phase::Up, End::Stop) => {
                storage.stopping(down);
                self.broadcast(now, |_| ToCore::Stop);
                true
            }
            (_, how) => {
                self.exit(how, now + down);
                true
            }
        }
    }

    fn exit(&mut self, how: End, until: Tick) {
        for (counter, past) in Counter::ALL.iter().zip(&mut self.past) {
            *past += self.threads.iter().map(|thread| thread.core.count(*counter)).sum::<u64>();
        }
        self.threads.clear();
        self.pins.moves = Default::default();
        let stored = std::mem::take(&mut self.member.reports.stored);
        self.member = Member { cut_off: self.member.cut_off, ..Member::default() };
        self.member.reports.stored = stored;
        if let Some(storage) = &mut self.storage {
            storage.ended(how, until);
        }
    }

    /// Starts a process, continues recovery, or checks whether the cores have closed their logs.
    fn run_process(&mut self, now: Tick, trace: &mut Trace) -> Result<(), String> {
        let Some(storage) = &mut self.storage else { return Ok(()) };
        storage.volumes.advance(now);
        storage.disks.advance(now);
        match storage.phase() {
            Phase::Down { until } if *until <= now => {
                storage.start();
                self.wall.restart(now);
                trace.note(now, "process starts", [self.starts, 0, 0]);
                let start = |id| CoreThread::new(id, &self.plan, self.machine, self.starts, &mut self.rng);
                self.threads = (0..self.plan.cores).map(start).collect();
                self.starts += 1;
                self.version += 1;
                self.send_keys(now);
            }
            Phase::Stopping { down } if self.threads.iter().all(|thread| thread.is_closed(now)) => {
                let until = now + *down;
                if let Some(thread) = self.threads.iter().position(|thread| !thread.core.is_store_closed()) {
                    trace.note(now, "logs not closed in time", [thread as u64, 0, 0]);
                }
                trace.note(now, "process ended", [0; 3]);
                self.exit(End::Stop, until);
            }
            _ => {}
        }
        let Some(storage) = &mut self.storage else { return Ok(()) };
        let recovered = match storage.poll_recovered() {
            Err(why) if storage.fails() => {
                trace.note(now, "process gives up", [why.len() as u64, 0, 0]);
                self.exit(End::Kill, now + START_AGAIN);
                None
            }
            other => other?,
        };
        if let Some(mut starts) = recovered {
            trace.note(now, "recovered", [self.starts, 0, 0]);
            self.broadcast(now, |id| ToCore::Volumes(std::mem::take(&mut starts[id])));
            self.send_routes(now);
        }
        Ok(())
    }

    /// Whether the first core is still recovering the volumes, and therefore not serving.
    fn is_recovering(&self) -> bool {
        self.storage.as_ref().is_some_and(|storage| matches!(storage.phase(), Phase::Recovering(_)))
    }

    /// Suspends a core.
    pub fn pause(&mut self, core: u16, until: Tick) {
        if let Some(thread) = self.threads.get_mut(usize::from(core)) {
            thread.paused_until = thread.paused_until.max(until);
        }
    }

    /// Whether every core has the newest routes. Until then two cores may both serve a shard that has moved.
    pub(crate) fn agrees(&self) -> bool {
        if self.plan.brokers > 1 {
            // Stale assignments excuse nothing in a cluster; a stale catalog does.
            return self.threads.iter().all(|thread| {
                thread.routes_version >= self.catalog_version
                    || thread.routes_version == 0 && thread.admin.is_empty()
            });
        }
        let heard = self.threads.iter().all(|thread| thread.routes_version >= self.routes_version);
        heard && !self.threads.is_empty() && self.is_up()
    }

    /// Begins a graceful shutdown.
    pub fn drain(&mut self, now: Tick) {
        self.broadcast(now, |_| ToCore::Drain);
    }

    /// Every core has ended its connections after a drain.
    pub(crate) fn is_drained(&self) -> bool {
        self.threads.iter().all(|thread| thread.drained)
    }

    /// A counter or gauge over all cores.
    pub fn count(&self, counter: Counter) -> u64 {
        let past = Counter::ALL.iter().position(|known| *known == counter).map_or(0, |at| self.past[at]);
        past + self.threads.iter().map(|thread| thread.core.count(counter)).sum::<u64>()
    }

    /// Lists the resources that an idle broker would not hold, optionally including connections.
    pub fn held(&self, connections: bool) -> Vec<String> {
        let moves = self.storage.iter().flat_map(|storage| storage.volumes.moves.progress());
        let mut all: Vec<String> = moves.map(|transfer| format!("{transfer:?}")).collect();
        for (id, thread) in self.threads.iter().enumerate() {
            let mail = thread.mail.iter().flatten().count() as u64;
            let held = thread.core.held(connections).into_iter().chain([("mail", mail)]);
            all.extend(held.filter(|(_, n)| *n > 0).map(|(name, n)| format!("core {id}: {n} {name}")));
        }
        all
    }
}

/// Recovers an in-memory shard's generation from the boot id in `subscribed`.
pub(crate) fn generation_of(boot: u64, stream: usize) -> u64 {
    (boot ^ BOOT ^ ((stream as u64 + 1) << 32)) & (u64::MAX >> 8)
}
