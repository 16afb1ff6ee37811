//! Fits the number of cores and the size of their mailboxes to the CPU quota and the memory limit.

use felix_datapath::turn::core::Mail;
use felix_runtime::mailbox::MAILBOX_SLOTS;

use crate::node::config::Settings;

/// Mailboxes may take one part in this many of the memory budget.
const MAILBOX_SHARE: u64 = 32;
const MAILBOX_SLOTS_MIN: u64 = 16;
/// A message and the ring's sequence stamp.
const SLOT_BYTES: u64 = (size_of::<Mail>() + size_of::<usize>()) as u64;

/// The most cores that `cores = auto` starts; at least one.
pub(crate) fn cores_max(settings: &Settings, cpu_quota: Option<f64>, memory_bytes: u64) -> usize {
    // Rounded down, because a throttled core stalls all its shards.
    let by_quota = cpu_quota.map_or(u64::MAX, |quota| quota as u64);
    usize::try_from(settings.cores_that_fit(memory_bytes).min(by_quota).max(1)).unwrap_or(usize::MAX)
}

/// Slots for each ordered pair of cores. Mail that finds its ring full waits in the sender's outbox.
pub(crate) fn mailbox_slots(cores: u16, budget_bytes: u64) -> u32 {
    let affordable = budget_bytes / MAILBOX_SHARE / u64::from(cores).pow(2) / SLOT_BYTES;
    affordable.clamp(MAILBOX_SLOTS_MIN, MAILBOX_SLOTS.into()) as u32
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_small_container_on_a_large_host_gets_few_cores() {
        let mut settings = Settings::default();
        assert_eq!(cores_max(&settings, Some(2.5), 256 << 30), 2);
        assert_eq!(cores_max(&settings, Some(0.1), 256 << 30), 1);
        assert_eq!(cores_max(&settings, None, 128 << 20), 1);
        assert!(cores_max(&settings, None, 16 << 30) >= 64);
        settings.memory.0 = 512 << 20;
        assert_eq!(cores_max(&settings, None, 256 << 30), 8);
    }

    #[test]
    fn mailboxes_stay_within_their_share_of_memory() {
        for cores in [1, 16, 32, 64] {
            let bytes = u64::from(mailbox_slots(cores, 512 << 20)) * u64::from(cores).pow(2) * SLOT_BYTES;
            assert!(bytes <= 16 << 20, "{cores} cores take {bytes} bytes");
        }
        assert_eq!(mailbox_slots(16, 16 << 30), MAILBOX_SLOTS);
    }
}
