//! Irregular workloads: mixed record sizes, long pauses, idle producers, clock steps and many restarts.
//!
//! Only seeds from [`FIRST_SEED`] on get them, so that lower seeds keep the plans with which they once found bugs.

use std::time::Duration;

use felix_runtime::clock::Tick;
use felix_runtime::sim::SimRng;

use crate::plan::{Plan, ScheduledEvent};
use crate::storage_plan::{End, ScheduledStorageEvent};

/// The first seed with an irregular workload.
pub const FIRST_SEED: u64 = 1_000_000;

const SECOND: Duration = Duration::from_secs(1);
/// Forward steps stay below the remaining lifetime of the clients' tokens.
const CLOCK_ERRORS_MS: [i64; 7] = [-86_400_000, -60_000, -700, 0, 700, 60_000, 300_000];

/// Adds about half of the irregularities to `plan`.
pub fn add(plan: &mut Plan) {
    let mut rng = SimRng::new(plan.seed ^ 0x4006_fe11);
    let busy = plan.heal_at.saturating_since(Tick::ZERO);
    for change in [mixed_sizes, long_pauses, idle_producers, clock_steps, many_restarts] {
        if rng.chance(500_000) {
            change(plan, &mut rng, busy);
        }
    }
    plan.events.sort_by_key(|(at, _)| *at);
}

/// Single records, most of them tiny, fragment a stalled QUIC stream the most.
pub(crate) fn mixed_sizes(plan: &mut Plan, rng: &mut SimRng, _busy: Duration) {
    for publisher in plan.clients.iter_mut().flat_map(|client| &mut client.publishers) {
        (publisher.payload_max, publisher.tiny_ppm) =
            if rng.chance(700_000) { (2_000, 600_000) } else { (50_000, 950_000) };
        publisher.batch_max = 1;
    }
}

/// Subscribers stop reading for longer than the idle timeout, and a core stops for seconds.
pub(crate) fn long_pauses(plan: &mut Plan, rng: &mut SimRng, busy: Duration) {
    plan.heal_at += SECOND * 13;
    for subscriber in plan.clients.iter_mut().flat_map(|client| &mut client.subscribers) {
        if rng.chance(500_000) {
            subscriber.stalled = (Tick::ZERO + rng.duration(busy), plan.heal_at);
        }
    }
    let core = rng.below(u64::from(plan.cores)) as u16;
    let pause = ScheduledEvent::Pause { core, time: SECOND + rng.duration(SECOND * 2) };
    plan.events.push((Tick::ZERO + rng.duration(busy), pause));
}

/// Producers stay quiet for longer than retention keeps their records.
pub(crate) fn idle_producers(plan: &mut Plan, rng: &mut SimRng, _busy: Duration) {
    plan.heal_at += SECOND * 12;
    for publisher in plan.clients.iter_mut().flat_map(|client| &mut client.publishers) {
        if rng.chance(500_000) {
            publisher.pace = SECOND * 4;
        }
    }
}

pub(crate) fn clock_steps(plan: &mut Plan, rng: &mut SimRng, busy: Duration) {
    for _ in 0..1 + rng.below(6) {
        let error_ms = CLOCK_ERRORS_MS[rng.below(CLOCK_ERRORS_MS.len() as u64) as usize];
        plan.clock_errors_ms.push((Tick::ZERO + rng.duration(busy), error_ms));
    }
    plan.clock_errors_ms.sort_unstable();
    if let Some(storage) = plan.storage.as_mut().filter(|_| plan.requests.is_none()) {
        // Longer than a run, but shorter than the largest steps.
        storage.retention.age_ms.get_or_insert(200_000);
        plan.clock_errors_ms.push((plan.heal_at, 300_000));
    }
    for client in &mut plan.clients {
        client.token_ttl_s = 1_000;
    }
}

pub(crate) fn many_restarts(plan: &mut Plan, rng: &mut SimRng, _busy: Duration) {
    let Some(storage) = &mut plan.storage else { return };
    // The checkers of caches and groups rely on their plan having no power loss that may drop acknowledged writes.
    let power = storage.has(|what| matches!(what, ScheduledStorageEvent::Restart { how: End::Power, .. }));
    let ends = [End::Stop, End::Kill, if power { End::Power } else { End::Kill }];
    plan.heal_at += SECOND * 6;
    for _ in 0..10 + rng.below(16) {
        let restart = ScheduledStorageEvent::Restart {
            how: ends[rng.below(3) as usize],
            down: rng.duration(SECOND / 10),
        };
        storage.events.push((Tick(rng.below(plan.heal_at.as_nanos())), restart));
    }
    storage.events.sort_by_key(|(at, _)| *at);
}
