//! The deterministic simulator: brokers, clients and the network in one thread and in virtual time.
//! Scope: a run is one `u64` seed, which decides everything; the same seed has the same history, down to sizes and times.
//! The machines are those of the broker; the driver around them (`broker`) stands in for `turn::run`, the admin thread and
//! the mailboxes, and the clients speak real frames over the real QUIC machine.
//! Not here: sockets, threads, glommio.
//!
//! A power loss drops or tears any unsynced sector or directory entry. In a third of the seeds, reads also fail, come up
//! short or flip a bit. After the faults heal, the simulator checks that:
//!
//! - every shard accepts writes, and every acknowledged record that its `fsync` mode protects is at its offset;
//! - each key's and counter's history is linearizable, including expiry and cache deletion;
//! - watches saw every change in order;
//! - groups never redelivered an acked record or shared a claim, and finished every record;
//! - commit state matches the log.
//!
//! With `--cluster`, it also checks the replication invariants after every step, and that replicas agree within 5 s of healing.

#![warn(unreachable_pub)]
// A workspace build unifies features, so this crate must not enable `sim` in the others unless it was asked to.
#![cfg(feature = "sim")]

mod broker;
mod bundles;
mod catalog;
mod check;
mod client;
pub mod cluster_plan;
mod compression;
mod control;
mod damage;
mod disks;
mod filters;
pub mod growth;
mod health;
mod history;
mod idempotent;
mod log_check;
pub mod mixed;
pub mod pins;
pub mod plan;
mod publisher;
pub mod queues;
mod replica_check;
pub mod request_plan;
mod requests;
pub mod rough;
mod scenario;
mod storage;
pub mod storage_plan;
mod subscriber;
pub mod table;
mod trace;
pub mod volumes;
mod wall;
mod watcher;
mod world;

pub use self::health::{Judge, judge_health_with};
pub use self::history::register;
pub use plan::{Kind, Plan};
pub use requests::repeats;
pub use world::{Failure, Report, World};

/// Seeds that have failed before, and are therefore always run.
pub fn regressions(kind: Kind) -> impl Iterator<Item = u64> {
    let text = match kind {
        Kind::Memory => include_str!("regressions.txt"),
        Kind::Durable => include_str!("regressions_durable.txt"),
        Kind::Cluster => include_str!("regressions_cluster.txt"),
        Kind::Mixed => include_str!("regressions_mixed.txt"),
        Kind::Requests => include_str!("regressions_asks.txt"),
    };
    let words = text.lines().filter_map(|line| line.split_whitespace().next());
    words.filter(|word| !word.starts_with('#')).filter_map(|word| word.parse().ok())
}

/// Runs one seed.
///
/// # Errors
/// The first violated guarantee.
pub fn run(seed: u64, kind: Kind) -> Result<Report, Box<Failure>> {
    World::new(Plan::of(seed, kind)).run().map_err(Box::new)
}

/// Runs one durable seed without read faults.
///
/// # Errors
/// The first violated guarantee.
pub fn run_with_sound_reads(seed: u64) -> Result<Report, Box<Failure>> {
    World::new(Plan::of(seed, Kind::Durable).with_sound_reads()).run().map_err(Box::new)
}

/// Runs one seed. Every 50th seed runs twice to check determinism.
///
/// # Errors
/// As `run`, or that the runs differ.
pub fn check(seed: u64, kind: Kind) -> Result<Report, Box<Failure>> {
    check_brokers(seed, kind, 1)
}

/// Like `check`, with several brokers on one network.
///
/// # Errors
/// As `check`.
pub fn check_brokers(seed: u64, kind: Kind, brokers: u8) -> Result<Report, Box<Failure>> {
    check_plans(&Plan::several(seed, kind, brokers))
}

/// Like `check`, for the given plans.
///
/// # Errors
/// As `check`.
pub fn check_plans(plans: &[Plan]) -> Result<Report, Box<Failure>> {
    let (seed, run) = (plans[0].seed, || World::with_plans(plans.to_vec()).run());
    let report = run()?;
    if seed.is_multiple_of(50) {
        let again = run()?;
        if (again.hash, again.happened) != (report.hash, report.happened) {
            let what = format!("two runs differ: {} and {} things happened", report.happened, again.happened);
            let failure = Failure { seed, at: felix_runtime::clock::Tick::ZERO, what, last: Vec::new() };
            return Err(Box::new(failure));
        }
    }
    Ok(report)
}
