//! The admin thread's loop: control-plane calls, messages from the cores, certificate reloads, signals and shutdown.
//! Scope: per process. Owns: all state that does not belong to a core.
//! Invariants: nothing here blocks the thread; the metrics listener stops last.
//! Not here: starting (`node`), the decisions (`agent`, `shutdown`).

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use felix_datapath::admin::logs::LogRegistry;
use felix_datapath::admin_messages::{FromCore, ToCore};
use felix_datapath::count::load::CoreSample;
use felix_datapath::logs::VolumeStart;
use felix_process::systemd;
use felix_runtime::mailbox::AsyncReceiver;
use felix_runtime::{Clock, Tick};
use felix_wire::routing::PartitionerClaim;
use tokio::signal::unix::{Signal, SignalKind, signal};

use super::NodeError;
use super::agent::{Agent, KafkaCalls, TopicReply};
use super::links::Links;
use super::peers::PeerCertificate;
use super::ready_file::ReadyFile;
use super::scrub_file::ScrubFile;
use super::shutdown::{Shutdown, Step};
use super::status::{NodeStatus, Readiness};
use super::tenants::SharedTenants;
use super::tier::TierLink;
use super::tls::{CertificateFiles, FileWatch};

/// How soon a full channel is retried.
const CHANNEL_RETRY: Duration = Duration::from_millis(2);
/// How often to retry writing the ready file while the disk is full.
const READY_FILE_RETRY: Duration = Duration::from_secs(10);
/// The longest wait before timers and channels are checked.
const IDLE: Duration = Duration::from_secs(1);

/// A certificate that is read again when it changes.
pub(crate) struct Certificate {
    pub files: CertificateFiles,
    pub watch: FileWatch,
}

/// SIGTERM and SIGINT.
pub(crate) struct EndSignals {
    terminate: Signal,
    interrupt: Signal,
}

impl EndSignals {
    /// Installs handlers, so that the signals no longer terminate the process.
    ///
    /// # Errors
    /// When the system refuses a handler.
    pub(crate) fn install() -> std::io::Result<EndSignals> {
        Ok(EndSignals {
            terminate: signal(SignalKind::terminate())?,
            interrupt: signal(SignalKind::interrupt())?,
        })
    }

    /// The name of the next signal.
    pub(crate) async fn next(&mut self) -> &'static str {
        tokio::select! {
            _ = self.terminate.recv() => "SIGTERM",
            _ = self.interrupt.recv() => "SIGINT",
        }
    }
}

/// What the loop owns.
pub(crate) struct Admin<W: FnMut() -> Result<Option<ReadyFile>, NodeError>> {
    pub clock: Clock,
    pub status: Arc<NodeStatus>,
    pub agent: Agent,
    pub kafka: KafkaCalls,
    pub links: Links,
    pub tier: TierLink,
    pub logs: LogRegistry,
    /// What each core needs to open its store, from the end of recovery until the agent's gate opens.
    pub volume_starts: Option<Vec<Vec<VolumeStart>>>,
    pub scrub: ScrubFile,
    pub from_cores: AsyncReceiver<FromCore>,
    pub tenants: SharedTenants,
    pub certificate: Option<Certificate>,
    pub peer_certificate: Option<PeerCertificate>,
    pub signals: EndSignals,
    pub shutdown: Shutdown,
    /// Called when the node first becomes ready, and again while there is no space for the file.
    pub when_ready: W,
}

/// What ended a wait.
enum Event {
    Call(super::agent::Done),
    Topic(TopicReply),
    Core(FromCore),
    /// All cores have dropped their channel.
    CoresGone,
    CatalogChanged,
    CertificateTouched,
    PeerCertificateTouched,
    Signal(&'static str),
    Time,
}

impl<W: FnMut() -> Result<Option<ReadyFile>, NodeError>> Admin<W> {
    /// Runs until shutdown is complete.
    ///
    /// # Errors
    /// A core exited unexpectedly, or the ready file cannot be written.
    pub(crate) async fn run(&mut self) -> Result<(), NodeError> {
        let mut ready_file = None;
        let mut was_ready = false;
        let mut ready_file_due = None;
        let mut count_due = Tick::ZERO;
        let mut entered_step = Step::Run;
        while self.shutdown.step() < Step::Done {
            let now = self.clock.now();
            self.publish_times(now);
            if self.shutdown.step() < Step::Stop {
                self.agent.start_calls(&self.logs);
                if let Some(starts) = self.volume_starts.take_if(|_| self.agent.is_gate_open()) {
                    self.links.volumes(starts);
                }
                self.agent.notify_cores(&mut self.links, &mut self.logs);
                self.tier.follow(&self.agent);
                if now >= count_due {
                    // This scans every log.
                    let unclaimed = self.logs.unclaimed(|key| self.agent.is_orphan(key));
                    self.status.logs_unclaimed.store(unclaimed as u64, Relaxed);
                    count_due = now + IDLE;
                }
            }
            self.links.flush();
            if self.links.any_closed() && self.shutdown.step() < Step::Drain {
                return Err(NodeError::CoreEnded);
            }
            if !was_ready && self.status.readiness() == Readiness::Ready {
                was_ready = true;
                tracing::info!("ready");
                systemd::ready();
                ready_file_due = Some(now);
            }
            if ready_file_due.is_some_and(|due| now >= due) && self.shutdown.step() == Step::Run {
                match (self.when_ready)() {
                    Err(error) if error.is_no_space() => {
                        tracing::warn!(%error, "the ready file will be written once there is space");
                        ready_file_due = Some(now + READY_FILE_RETRY);
                    }
                    written => (ready_file, ready_file_due) = (written?, None),
                }
            }
            let event = self.next_event(now).await;
            if matches!(event, Event::CoresGone) && self.shutdown.step() < Step::Stop {
                return Err(NodeError::CoreEnded);
            }
            self.take(event)?;
            self.shutdown.set_handing_over(self.agent.reporter.is_handing_over(), self.clock.now());
            self.shutdown.advance(self.clock.now());
            if self.shutdown.step() != entered_step {
                entered_step = self.shutdown.step();
                self.enter(entered_step);
                if let Some(file) = ready_file.take() {
                    file.remove();
                }
            }
        }
        Ok(())
    }

    fn publish_times(&self, now: Tick) {
        self.status.now_ms.store(now.as_micros() / 1_000, Relaxed);
        self.status.unix_s.store(self.clock.unix_micros() / 1_000_000, Relaxed);
        if let Some(certificate) = &self.certificate {
            self.status.certificate_expires_at.store(certificate.files.expires_at(), Relaxed);
        }
        let unusable = self.certificate.as_ref().is_some_and(|certificate| certificate.files.is_unusable())
            || self.peer_certificate.as_ref().is_some_and(|certificate| certificate.unusable);
        self.status.certificate_unusable.store(unusable, Relaxed);
    }

    async fn next_event(&mut self, now: Tick) -> Event {
        let mut until = (now + IDLE).min(self.shutdown.deadline());
        if self.links.is_waiting() {
            until = until.min(now + CHANNEL_RETRY);
        }
        if let Some(due) = self.agent.next_due().filter(|_| self.shutdown.step() < Step::Stop) {
            until = until.min(due);
        }
        let touched = async |watch: Option<&mut FileWatch>| match watch {
            Some(watch) => watch.wait().await,
            None => std::future::pending().await,
        };
        tokio::select! {
            signal = self.signals.next() => Event::Signal(signal),
            message = self.from_cores.recv() => message.map_or(Event::CoresGone, Event::Core),
            done = self.agent.done() => Event::Call(done),
            () = self.tier.catalog_changed.notified() => Event::CatalogChanged,
            reply = self.kafka.next_reply() => Event::Topic(reply),
            () = touched(self.certificate.as_mut().map(|c| &mut c.watch)) => Event::CertificateTouched,
            () = touched(self.peer_certificate.as_mut().map(|c| &mut c.watch)) => Event::PeerCertificateTouched,
            () = tokio::time::sleep(until.saturating_since(self.clock.now())) => Event::Time,
        }
    }

    fn take_load(&mut self, mut sample: CoreSample) {
        self.scrub.update(std::mem::take(&mut sample.scrub_marks), self.logs.keys(), self.clock.now());
        self.agent.take_load(sample);
    }

    fn claim_partitioners(&mut self, claim: Box<PartitionerClaim>) {
        if self.kafka.claim_partitioners(self.agent.api(), claim) {
            self.agent.refresh_catalog();
        }
    }

    fn take(&mut self, event: Event) -> Result<(), NodeError> {
        let now = self.clock.now();
        match event {
            Event::Call(done) => self.agent.take(done)?,
            Event::Core(FromCore::Ready { core, addr }) => {
                tracing::debug!(%core, %addr, "core is serving");
                self.status.core_ready();
            }
            Event::Core(FromCore::Routed { core, version }) => self.agent.routed.applied(core, version),
            Event::Core(FromCore::NeedKeys { tenant, kid }) => self.agent.request_keys(&tenant, &kid),
            Event::Core(FromCore::NeedGroupsCache { tenant }) => {
                self.kafka.create_groups_cache(self.agent.api(), tenant);
            }
            Event::Core(FromCore::Partitioners(claim)) => self.claim_partitioners(claim),
            Event::Core(FromCore::Topic { core, token, request }) => {
                self.kafka.change_topic(self.agent.api(), core, token, request);
            }
            Event::Core(FromCore::Login { core, token, login }) => {
                self.kafka.log_in(self.agent.api(), core, token, login)
            }
            Event::Topic(TopicReply { core, reply }) => {
                if matches!(reply, ToCore::Topic { outcome: Ok(_), .. }) {
                    self.agent.refresh_catalog();
                }
                self.links.topic(core, reply);
            }
            Event::Core(FromCore::Replicas(reports)) => self.agent.reporter.replicas_changed(reports),
            Event::Core(FromCore::Peer(report)) => self.agent.reporter.peer_changed(report),
            Event::Core(FromCore::Load(sample)) => self.take_load(*sample),
            Event::Core(FromCore::Boundary(shard, boundary)) => {
                self.agent.load.take_boundary(shard, boundary)
            }
            Event::Core(FromCore::Move(id, report)) => self.agent.take_move(id, report),
            Event::Core(FromCore::Transfer(key, report)) => {
                self.agent.take_transfer(key, report, &mut self.logs)
            }
            Event::Core(FromCore::Tenants(report)) => self.tenants.take(report),
            Event::Core(FromCore::Usage { core, tenants }) => self.agent.auth.take_usage(core, tenants),
            Event::Core(FromCore::Recovered(Ok(volumes))) => {
                self.volume_starts = Some(self.logs.recovered(volumes, self.status.cores(), rand::random));
                self.status.logs_refused.store(self.logs.refused() as u64, Relaxed);
            }
            Event::Core(FromCore::Recovered(Err(why)) | FromCore::StoreFailed { why, .. }) => {
                return Err(NodeError::Storage(why));
            }
            Event::Core(FromCore::LogReleased { key, volume, source }) => {
                self.logs.released(key, volume, source, &mut self.links);
            }
            Event::Core(FromCore::LogDeleted { key }) => {
                self.logs.deleted(key);
                self.agent.log_deleted();
                self.status.logs_refused.store(self.logs.refused() as u64, Relaxed);
            }
            Event::Core(FromCore::Space { core, volume, writes }) => {
                self.logs.space(core, volume, writes);
            }
            Event::Core(FromCore::Drained { core }) => {
                tracing::debug!(%core, "core is drained");
                self.shutdown.core_drained(now);
            }
            Event::CatalogChanged => self.agent.refresh_catalog(),
            Event::CoresGone => self.shutdown.cores_ended(),
            Event::CertificateTouched => self.reload(),
            Event::PeerCertificateTouched => self.reload_peer_certificate(),
            Event::Signal(name) => self.begin_shutdown(name, now),
            Event::Time => {}
        }
        Ok(())
    }

    fn reload_peer_certificate(&mut self) {
        if let Some(tls) = self.peer_certificate.as_mut().and_then(PeerCertificate::reload) {
            self.links.peer_tls(&tls);
        }
    }

    fn begin_shutdown(&mut self, signal: &str, now: Tick) {
        tracing::info!(signal, bound_s = self.shutdown.bound().as_secs(), "shutting down");
        systemd::stopping();
        self.agent.reporter.leave();
        self.shutdown.set_handing_over(self.agent.reporter.is_handing_over(), now);
        self.shutdown.signal(now);
    }

    fn reload(&mut self) {
        let Some(certificate) = &mut self.certificate else { return };
        match certificate.files.reload() {
            Ok(None) => {}
            Ok(Some(tls)) => {
                tracing::info!("certificate replaced; open connections stay");
                self.status.certificate_reloads.fetch_add(1, Relaxed);
                self.links.tls(&tls);
            }
            Err(error) => tracing::warn!(%error, "cannot use the new certificate; the old one stays"),
        }
    }

    fn enter(&mut self, step: Step) {
        match step {
            Step::Run => {}
            Step::Predrain => self.status.set_draining(),
            Step::Drain => {
                self.status.set_draining();
                self.agent.announce_shutdown();
                self.links.drain();
            }
            Step::Stop => {
                let (took, forced) = self.shutdown.outcome(self.clock.now());
                tracing::info!(took_ms = took.as_millis(), forced, "drained");
                self.status.set_draining();
                self.status
                    .drain_duration_ms
                    .store(u64::try_from(took.as_millis()).unwrap_or(u64::MAX), Relaxed);
                self.status.drain_forced.store(u64::from(forced), Relaxed);
                self.agent.stop();
                self.links.stop();
            }
            Step::Done => self.agent.stop(),
        }
    }
}
