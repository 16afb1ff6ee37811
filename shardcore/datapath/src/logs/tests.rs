//! Real engines on a simulated disk with two volumes, for tests that need no core.

use felix_logstore::driver::Driver;
use felix_logstore::recovery::{LOCK_WAIT, Recovery, RecoveryConfig};
use felix_runtime::sim::{DiskFaults, DiskImage, SimDisk, TraceDisk};

use super::*;

const FAULTS: DiskFaults = DiskFaults::slow(Duration::from_micros(100));
pub(crate) const LOW_BYTES: u64 = 4 << 20;

/// Small segments, and no background work.
pub(crate) fn settings(policy: Fsync) -> StoreSettings {
    StoreSettings {
        policy,
        flush_every: Duration::from_millis(250),
        segment_bytes_first: 64 << 10,
        segment_bytes_max: 256 << 10,
        slot_bytes: 1 << 20,
        memory_bytes_max: 32 << 20,
        index_bytes_max: 4 << 20,
        space_low_bytes: LOW_BYTES,
        space_high_bytes: 2 * LOW_BYTES,
        retention: Retention::default(),
        retain_every: Duration::from_secs(1),
        compact_bytes_per_sec: 0,
        compact_keys_max: 64,
        rebuild: RebuildRate::new(None),
        scrub_bytes_per_sec: 0,
        scrub_period: Duration::ZERO,
        scrub_marks: Default::default(),
        offload_after: Duration::from_secs(3_600),
    }
}

/// Recovers the volumes and starts the engines. Also returns the logs that recovery has found.
pub(crate) fn boot(
    image: DiskImage,
    settings: StoreSettings,
    boot: u8,
) -> (TraceDisk<SimDisk>, Logs, Vec<LogState>) {
    let seed = image.files().iter().map(|(_, len)| len + 1).sum::<u64>() + u64::from(boot);
    let mut disk = TraceDisk::new(SimDisk::from_image(seed, image.clone(), FAULTS), image);
    disk.inner().set_ops_max(usize::MAX);
    let (pool, boot, mut recovered) = (BufPool::new(96 << 20), [boot; 16], Vec::new());
    let volumes = [0, 1].map(|volume| {
        let config = RecoveryConfig {
            volume: VolumeId(volume),
            boot,
            entropy: seed,
            first_token: 1 << 40,
            lock_wait: LOCK_WAIT,
        };
        let (mut recovery, mut driver) = (Recovery::new(config, pool.clone()), Driver::default());
        let found = loop {
            if let Some(result) = driver.recover(&mut disk, &mut recovery) {
                break result.unwrap();
            }
            let due = disk.inner().next_due().unwrap();
            disk.inner().advance_to(due);
        };
        assert_eq!(found.refused, []);
        recovered.extend(found.logs);
        VolumeStart { run: found.run, boot, entropy: 77 * found.run.0, reservations: Reservations::default() }
    });
    let logs = Logs::open(settings, CoreId(0), &volumes, &pool, disk.inner().now()).unwrap();
    (disk, logs, recovered)
}
