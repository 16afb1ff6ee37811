//! A core's volumes: the first core recovers them all, and each core runs its log engines' operations on the files.
//! Scope: one per core thread that has volumes.
//! Owns: the open files; on the first core also the volume locks, until all of its files are closed.
//! Invariants: nothing is written before recovery has ended; an operation that did not fit the disk queue is submitted
//! first next time.
//! Not here: which operations to run (`felix_logstore`), and when (`run`).

use std::path::PathBuf;
use std::time::Duration;

use felix_logstore::driver::Driver;
use felix_logstore::recovery::{LOCK_WAIT, Recovery, RecoveryConfig};
use felix_runtime::clock::Tick;
use felix_runtime::executor::{Background, CoreIo};
use felix_runtime::failpoint::{self, Phase};
use felix_runtime::file::{BufPool, Disk, Files, FilesSettings, Full, Op, Token, VolumeId};
use felix_wire::id::CoreId;

use super::core::Core;
use crate::admin_messages::RecoveredVolume;
use crate::logs::{StoreSettings, VolumeStart};

/// Recovery polls at least this often; completions wake it earlier.
const LOOK_AGAIN: Duration = Duration::from_millis(100);

/// Bytes received and discarded per call while the core is not serving.
const DROP_BYTES: usize = 1 << 20;

/// Where a core's logs are.
#[derive(Clone, Debug)]
pub struct CoreStorage {
    pub settings: StoreSettings,
    pub files: FilesSettings,
    /// The core fails to start rather than fall back to helper threads.
    pub require_io_uring: bool,
    /// Descriptors this core may use for the files of its logs.
    pub segment_descriptors: usize,
    /// The volumes, in the same order on every core.
    pub roots: Vec<PathBuf>,
    /// The executor of each volume. Helper threads replace a missing one.
    pub backgrounds: Vec<Option<Background>>,
    /// The kernel's boot id, for volumes that `boots` does not cover.
    pub boot: [u8; 16],
    /// The boot id of each volume.
    pub boots: Vec<[u8; 16]>,
    /// Random, and different for every core and start.
    pub entropy: u64,
}

/// The volumes that the first core recovered, or why they cannot be used.
pub type RecoveryOutcome = Result<Vec<RecoveredVolume>, String>;

/// Runs a core's disk operations and holds its open files.
pub struct Disks {
    pub core: CoreId,
    files: Files,
    settings: StoreSettings,
    held: Option<(Token, Op)>,
}

impl Disks {
    /// Opens the volumes. The first core recovers them too.
    ///
    /// # Errors
    /// A volume does not support direct I/O, or io_uring is required and unavailable.
    pub fn open(
        storage: CoreStorage,
        core: CoreId,
        io: &mut CoreIo,
    ) -> Result<(Disks, Option<RecoveryOutcome>), String> {
        let mut files = match storage.require_io_uring {
            true => Files::new(io, storage.files)
                .map_err(|error| format!("cannot create an io_uring: {error}"))?,
            false => Files::with_fallback(io, storage.files),
        };
        files.limit_descriptors(felix_logstore::names::SHARDS, storage.segment_descriptors);
        for (root, background) in storage.roots.iter().zip(&storage.backgrounds) {
            let volume = files.open_volume(root).map_err(|error| format!("{}: {error}", root.display()))?;
            background.iter().for_each(|background| files.use_background(volume, background.clone()));
        }
        let recovered = match core {
            CoreId(0) => Some(recover_all(&storage, &mut files, io)),
            _ => None,
        };
        Ok((Disks { core, files, settings: storage.settings, held: None }, recovered))
    }

    /// Opens the core's engines over recovered volumes.
    ///
    /// # Errors
    /// As `Core::open_logs`.
    pub fn open_logs(&self, core: &mut Core, volumes: &[VolumeStart], now: Tick) -> Result<(), &'static str> {
        core.open_logs(self.settings.clone(), volumes, self.files.pool(), now)
    }

    /// Passes completed operations to the core. Returns whether there were any.
    pub fn complete(&mut self, core: &mut Core, now: Tick) -> bool {
        let mut any = false;
        while let Some(done) = self.files.poll_done() {
            core.complete_disk(now, done);
            any = true;
        }
        any
    }

    /// Submits the core's operations while there is room. Returns whether the core had any.
    pub fn submit(&mut self, core: &mut Core) -> bool {
        let mut any = false;
        while let Some((token, op)) = self.held.take().or_else(|| core.poll_disk()) {
            any = true;
            if let Err(Full { token, op }) = self.files.submit(token, op) {
                self.held = Some((token, op));
                break;
            }
        }
        self.files.hand_over();
        any
    }

    /// Waits for what is in flight and closes every file.
    pub fn close(self) {
        self.files.close();
    }
}

/// Waits while the core is not serving. Datagrams are dropped, because a datagram left in the socket would end every
/// wait at once and make the core spin.
pub(super) fn wait_unserved(io: &mut CoreIo, until: Tick) {
    // The core's main loop will see any socket error.
    let _ = io.udp.recv(DROP_BYTES, |_| {});
    io.wait(Some(until));
}

fn recover_all(storage: &CoreStorage, files: &mut Files, io: &mut CoreIo) -> RecoveryOutcome {
    failpoint::enter(Phase::Recovery);
    let mut volumes = Vec::with_capacity(storage.roots.len());
    for (index, root) in (0..).zip(&storage.roots) {
        let boot = storage.boots.get(usize::from(index)).unwrap_or(&storage.boot);
        let began = io.now();
        let mut recovery = recovery_of(index, (*boot, storage.entropy), files.pool());
        let mut driver = Driver::default();
        let found = loop {
            if let Some(result) = driver.recover(files, &mut recovery) {
                break result.map_err(|error| format!("{}: {error}", root.display()))?;
            }
            files.hand_over();
            wait_unserved(io, io.now() + LOOK_AGAIN);
        };
        let took = io.now().saturating_since(began);
        tracing::info!(volume = %root.display(),
            logs = found.logs.len(),
            refused = found.refused.len(),
            torn = found.torn.len(),
            took_ms = took.as_millis(),
            "recovered"
        );
        for segment in &found.corrected {
            tracing::warn!(volume = %root.display(), %segment, "corrected a damaged segment header; check the drive");
        }
        if !found.refused.is_empty() {
            let root = root.display();
            tracing::error!(
                "some logs were refused; stop the broker, list their streams with `felix-broker inspect log {root}` \
                 and keep what is readable with `felix-broker repair log {root}`"
            );
        }
        // `found.lock` stays open with the files of this core.
        volumes.push(RecoveredVolume::from(found));
    }
    failpoint::enter(Phase::Run);
    Ok(volumes)
}

/// Starts the recovery of a volume. `start` is the volume's boot id and a random number for this start.
pub fn recovery_of(volume: u16, start: ([u8; 16], u64), pool: &BufPool) -> Recovery {
    let config = RecoveryConfig {
        volume: VolumeId(volume),
        boot: start.0,
        entropy: start.1.wrapping_add(u64::from(volume)),
        first_token: 0,
        lock_wait: LOCK_WAIT,
    };
    Recovery::new(config, pool.clone())
}
