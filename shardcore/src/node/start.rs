//! Probes the machine, binds the client port and starts the cores. Scope: per process, once at start.
//! Owns: the choice of CPU for each core, and the channels and mailboxes between the threads.
//! Invariants: if a core cannot start, startup fails and the cores that have already started are stopped.
//! Not here: the loop afterwards (`admin`).

mod clock_file;
mod descriptors;
mod sizing;

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use felix_datapath::admin_messages::{CoreLimits, FromCore};
use felix_datapath::budgets::Ledger;
use felix_datapath::logs::StoreSettings;
use felix_datapath::turn::{CoreArgs, CoreStorage, KafkaListener, PeerListener, run_core};
use felix_runtime::Clock;
use felix_runtime::counters::{CounterReader, counters};
use felix_runtime::executor::{Background, CoreJoin};
use felix_runtime::mailbox::{AsyncReceiver, channel_from_core, channel_to_core, mesh};
use felix_runtime::probe::{Facts, Finding, Needs, Severity, evaluate, probe_volume, topology};
use felix_runtime::quic::{HomeCounts, QuicSettings};
use felix_runtime::udp::{BufferSizes, ReusePortGroup};
use felix_runtime::waker::CoreWaker;
use felix_wire::id::{CoreId, NodeId};

use self::clock_file::ClockFile;
use super::NodeError;
use super::config::{CORES_MAX, CoreList, Settings};
use super::links::{CHANNEL_SLOTS, Links};
use super::scrub_file::ScrubFile;
use super::spans::SpanExport;
use super::storage::DriveProbes;
use super::tier::TierLink;
use super::transport::{TransportKeys, boot_number};
use super::watchdog::Watchdog;

/// The slots in the channel from each core to the admin thread. A core repeats key requests that do not fit.
const FROM_CORE_SLOTS: u32 = 256;
/// Assumed when the host does not report its memory.
const UNKNOWN_MEMORY_BYTES: u64 = 1 << 30;

/// What the machine offers, measured against the settings.
#[derive(Debug)]
pub(crate) struct Machine {
    /// One CPU per core. A CPU may repeat if more cores than CPUs were requested.
    cpus: Vec<usize>,
    pin: bool,
    /// It has several NUMA nodes.
    has_nodes: bool,
    pub memory_bytes: u64,
    descriptor_limit: u64,
}

impl Machine {
    /// Probes the machine and logs any problems.
    ///
    /// # Errors
    /// `Machine` with everything that keeps the broker from starting.
    pub(crate) fn look(settings: &Settings) -> Result<Machine, NodeError> {
        let (machine, facts, needs) = Machine::plan(settings);
        report(evaluate(&facts, &needs))?;
        Ok(machine)
    }

    /// Raises the open-files limit, chooses the CPUs, and returns what the host has and what the broker will need.
    pub(crate) fn plan(settings: &Settings) -> (Machine, Facts, Needs) {
        let descriptor_limit = felix_runtime::file::raise_descriptor_limit();
        let facts = Facts::read(buffers(settings));
        let allowed = topology::read(Path::new("/sys"), &facts.cpus_allowed);
        let mut cpus = match &settings.cores {
            CoreList::Cpus(cpus) => cpus.clone(),
            _ if allowed.is_empty() => vec![0],
            CoreList::Auto => allowed.iter().map(|cpu| cpu.id).collect(),
            CoreList::Physical => allowed.iter().filter(|cpu| cpu.thread == 0).map(|cpu| cpu.id).collect(),
        };
        cpus.truncate(CORES_MAX);
        let memory_bytes = facts.memory_bytes.unwrap_or(UNKNOWN_MEMORY_BYTES);
        if settings.memory.0 > memory_bytes {
            tracing::warn!(
                memory_bytes,
                "the memory setting exceeds what the host or cgroup provides; lower it"
            );
        }
        let mut pin = settings.pin;
        let cores = sizing::cores_max(settings, facts.cpu_quota, memory_bytes);
        if !matches!(settings.cores, CoreList::Cpus(_)) && cores < cpus.len() {
            tracing::info!(
                cores,
                "the CPU quota or memory limits the number of cores; set `cores` to override"
            );
            cpus.truncate(cores);
            // Otherwise every container on the host would pick the same CPUs.
            pin = false;
        }
        let needs = Needs {
            cores: u16::try_from(cpus.len()).unwrap_or(u16::MAX),
            cpus: if pin { cpus.clone() } else { Vec::new() },
            open_files: descriptors::needed(cpus.len(), settings.storage_dirs().len()),
            udp_buffers: buffers(settings),
            ipv6: settings.quic_bind.is_ipv6(),
            logs: !settings.storage_dirs().is_empty(),
            require_io_uring: settings.require_io_uring,
        };
        let has_nodes = topology::nodes(&allowed).len() > 1;
        (Machine { cpus, pin, has_nodes, memory_bytes, descriptor_limit }, facts, needs)
    }

    /// Cores to run, at least one.
    pub(crate) fn cores(&self) -> u16 {
        u16::try_from(self.cpus.len()).unwrap_or(u16::MAX)
    }

    /// Binds the client port for all cores.
    ///
    /// # Errors
    /// The port is in use, or the address is not local.
    pub(crate) fn bind(&self, settings: &Settings) -> Result<ReusePortGroup, NodeError> {
        let group = ReusePortGroup::bind(settings.quic_bind, self.cores(), buffers(settings))?;
        tracing::debug!(steering = ?group.steering, dual_stack = group.dual_stack, granted = ?group.granted, "bound");
        Ok(group)
    }
}

/// Logs the findings, and fails if any is fatal.
fn report(findings: impl IntoIterator<Item = Finding>) -> Result<(), NodeError> {
    let mut fatal = Vec::new();
    for finding in findings {
        match finding.severity {
            Severity::Fatal => fatal.push(finding.to_string()),
            Severity::Warning => tracing::warn!("{finding}"),
            Severity::Note => tracing::info!("{finding}"),
        }
    }
    if fatal.is_empty() { Ok(()) } else { Err(NodeError::Machine(fatal)) }
}

/// The socket buffers to request.
pub(crate) fn buffers(settings: &Settings) -> BufferSizes {
    BufferSizes { recv_bytes: settings.udp_recv_buffer.get(), send_bytes: settings.udp_send_buffer.get() }
}

/// The inputs for starting the cores.
pub(crate) struct Cores<'a> {
    pub settings: &'a Settings,
    pub machine: &'a Machine,
    pub keys: &'a TransportKeys,
    pub tls: Arc<rustls::ServerConfig>,
    pub clock: Clock,
    /// The volume directories, which must exist, and the boot id of each.
    pub roots: &'a [PathBuf],
    pub boots: Vec<[u8; 16]>,
    pub kernel_boot: [u8; 16],
}

/// The admin thread's ends of the running cores.
pub(crate) struct StartedCores {
    pub links: Links,
    pub from_cores: AsyncReceiver<FromCore>,
    /// In core order.
    pub counters: Vec<CounterReader>,
    pub watchdog: Watchdog,
    pub joins: Vec<CoreJoin<()>>,
    /// The id of this process.
    pub boot: u64,
    pub tier: TierLink,
    pub probes: DriveProbes,
    pub scrub: ScrubFile,
}

impl Cores<'_> {
    /// The limits of each core, and its descriptors for segment files.
    fn limits(&self) -> (Arc<CoreLimits>, usize) {
        let Machine { ref cpus, memory_bytes, descriptor_limit, .. } = *self.machine;
        let mut limits = self.settings.core_limits(self.machine.cores(), memory_bytes);
        limits.ledger = Some(Arc::new(Ledger::new(self.machine.cores())));
        limits.volume_paths = self.roots.iter().map(|root| root.display().to_string()).collect();
        let wanted = self.settings.kafka_listen.map_or(0, |_| limits.kafka.connections_max);
        let shares = descriptors::shares(descriptor_limit, cpus.len(), self.roots.len(), wanted);
        if shares.kafka_connections < wanted {
            tracing::warn!(
                descriptor_limit,
                connections = shares.kafka_connections as usize * cpus.len(),
                "the open-files limit allows fewer connections than kafka_max_connections; raise `ulimit -n`"
            );
            limits.kafka.connections_max = shares.kafka_connections;
        }
        (Arc::new(limits), shares.segments)
    }

    /// Starts the executors of the volumes. Each core needs a copy of the result with its own entropy.
    fn storage(&self, segment_descriptors: usize, scrub: &ScrubFile) -> Option<CoreStorage> {
        let budget_bytes = self.settings.memory_budget(self.machine.memory_bytes);
        let settings = self.settings.store_settings(budget_bytes / u64::from(self.machine.cores().max(1)));
        (!self.roots.is_empty()).then(|| CoreStorage {
            settings: StoreSettings { scrub_marks: Arc::new(scrub.marks.clone()), ..settings },
            backgrounds: (self.machine.cores()..).take(self.roots.len()).map(Background::start).collect(),
            files: self.settings.files_settings(),
            require_io_uring: self.settings.require_io_uring,
            segment_descriptors,
            roots: self.roots.to_vec(),
            boot: self.kernel_boot,
            boots: self.boots.clone(),
            entropy: 0,
        })
    }

    /// Starts one core for each socket.
    ///
    /// # Errors
    /// The first core that does not start.
    pub(crate) fn start(
        self,
        node: NodeId,
        group: ReusePortGroup,
        peers: Vec<PeerListener>,
        kafka: Vec<KafkaListener>,
        spans: &SpanExport,
    ) -> Result<StartedCores, NodeError> {
        report(self.roots.iter().filter_map(|root| probe_volume(root)))?;
        let data_dir = self.settings.data_dir.as_ref().map(PathBuf::from);
        let directories = if self.roots.is_empty() { data_dir.as_slice() } else { self.roots };
        let (timeline, probes) = ClockFile::start(directories, self.kernel_boot, self.clock)
            .map_err(NodeError::io("clock thread"))?;
        let cores = self.machine.cores();
        let slots = sizing::mailbox_slots(cores, self.settings.memory_budget(self.machine.memory_bytes));
        let (limits, segment_descriptors) = self.limits();
        let scrub =
            ScrubFile::open(data_dir.as_ref().or(self.roots.first()).map(PathBuf::as_path), self.clock.now());
        let (storage, boot) = (self.storage(segment_descriptors, &scrub), boot_number());
        let wakers: Vec<CoreWaker> = (0..cores).map(|_| CoreWaker::new()).collect();
        let (to_admin, from_cores) = channel_from_core(FROM_CORE_SLOTS.saturating_mul(u32::from(cores)));
        let (tier, tier_channels) = TierLink::start(self.settings, node, &wakers)?;
        let (mut channels, mut readers, mut joins) = (Vec::new(), Vec::new(), Vec::new());
        let (mut watchdog, homes) = (Watchdog::default(), HomeCounts::default());
        let (mut peers, mut kafka) = (peers.into_iter(), kafka.into_iter());
        let sockets = group.sockets.into_iter().zip(mesh(&wakers, slots)).zip(&wakers);
        for ((core, tier), ((socket, mailboxes), waker)) in (0..cores).zip(tier_channels).zip(sockets) {
            let (to_core, from_admin) = channel_to_core(CHANNEL_SLOTS, waker);
            let (counters, reader) = counters(felix_datapath::count::kafka::CELLS);
            let cpu = self.machine.cpus.get(usize::from(core)).copied().filter(|_| self.machine.pin);
            channels.push(to_core);
            if self.settings.has_peers() {
                watchdog.watch(reader.clone(), waker.clone());
            }
            readers.push(reader);
            let quic = self.keys.settings(self.settings, &limits, self.clock, (core, cores));
            let started = run_core(CoreArgs {
                core: CoreId(core),
                cores,
                cpu,
                local_memory: self.machine.pin && self.machine.has_nodes,
                spin: self.settings.spin(),
                socket,
                quic: QuicSettings { homes: Some(homes.clone()), ..quic },
                tls: Arc::clone(&self.tls),
                limits: Arc::clone(&limits),
                clock: self.clock,
                timeline: timeline.clone(),
                waker: waker.clone(),
                mailboxes,
                from_admin,
                to_admin: to_admin.clone(),
                counters,
                boot,
                storage: storage.clone().map(|storage| CoreStorage { entropy: rand::random(), ..storage }),
                peers: peers.next(),
                kafka: kafka.next(),
                tier,
                spans: spans.queue.clone(),
            });
            match started {
                Ok(join) => joins.push(join),
                Err(error) => {
                    Links::new(channels).stop();
                    return Err(error.into());
                }
            }
        }
        let links = Links::new(channels);
        Ok(StartedCores { links, from_cores, counters: readers, watchdog, joins, boot, tier, probes, scrub })
    }
}

/// Waits up to `budget` for the threads of stopped cores. Slower threads end with the process.
pub(crate) async fn join(joins: Vec<CoreJoin<()>>, budget: Duration) {
    let waiting = tokio::task::spawn_blocking(move || {
        for join in joins {
            let core = join.core();
            if let Err(error) = join.join() {
                tracing::error!(core, %error, "core failed");
            }
        }
    });
    if tokio::time::timeout(budget, waiting).await.is_err() {
        tracing::warn!("a core's thread did not stop in time");
    }
}
