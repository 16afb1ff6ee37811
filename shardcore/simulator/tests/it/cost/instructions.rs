//! Counts the instructions that a publish costs, by running each case in its own process under callgrind.
//! Scope: tests. Invariants: only work inside `collected` is counted, and only after the warm-up: counts are zeroed
//! when the test's `measured` begins, which excludes the handshake, recovery and growing tables. The count includes
//! everything that runs in a core, with QUIC and real TLS encryption of each packet, the allocator, and the simulated
//! network. It excludes clients, the checkers, the kernel and the simulated disk. That disk allocates and copies every
//! page written, including preallocated files, which costs seven times as much as a small durable publish itself.
//! The test build has assertions and overflow checks, so a count is comparable only with earlier values of itself.
//! Not here: what a run is (`super`).
//!
//! When a ceiling fails, profile the failing case under callgrind. `FELIX_COST_CASE` is its index in `CEILINGS`,
//! and `BINARY` is the path that the failure prints:
//!
//! ```text
//! FELIX_COST_CASE=2 valgrind --tool=callgrind --callgrind-out-file=cost.out \
//!   --toggle-collect='*cost::instructions::collected*' --zero-before='*::cost::measured*' \
//!   BINARY a_publish_takes_no_more_instructions
//! callgrind_annotate cost.out
//! ```

use std::fs;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use super::{measured, warm};

/// Set in a measured process to the case that it runs.
const CASE: &str = "FELIX_COST_CASE";
/// The prefix of the line on which a measured process reports how much work it did.
const SAYS: &str = "measured:";
/// Publishes before anything is counted.
const WARMUP_PUBLISHES: u64 = 600;
/// The measured period, in simulated time.
const TIME: Duration = Duration::from_millis(60);
/// A count below this fraction of its ceiling fails: either something was not counted, or the ceiling is too high to
/// catch regressions.
pub(crate) const FLOOR: f64 = 0.75;

/// Each entry: batch size, durable, and the most instructions per publish and per record, about 7 % above the measured
/// counts. Valgrind presents the same CPU everywhere, so the CPU-specific functions of OpenSSL and the C library vary
/// little; compilers vary more.
const CEILINGS: [(u32, bool, f64, f64); 4] = [
    // Measured: 3,143.
    (1, false, 3_360.0, 3_360.0),
    // Measured: 92,019 and 1,446.
    (128, false, 97_000.0, 1_530.0),
    // Measured: 5,414.
    (1, true, 5_800.0, 5_800.0),
    // Measured: 108,946 and 1,697.
    (128, true, 116_500.0, 1_815.0),
];

/// Runs `work` while callgrind collects instructions. Callgrind finds this function by name.
#[inline(never)]
pub(super) fn collected<T>(work: impl FnOnce() -> T) -> T {
    let done = work();
    // Prevents a tail call, which would never return to this function.
    std::hint::black_box(&done);
    done
}

/// The result of one process: its instructions, and the work that it reported.
#[derive(Debug)]
pub(crate) struct Counted<const COUNTS: usize> {
    pub(crate) instructions: u64,
    pub(crate) counts: [u64; COUNTS],
}

/// The case that this process is to run, if it is counted.
pub(crate) fn case() -> Option<usize> {
    std::env::var_os(CASE).map(|case| case.to_str().unwrap().parse().unwrap())
}

/// Prints the case's counts for the parent process.
pub(crate) fn say(counts: &[u64]) {
    let counts: Vec<String> = counts.iter().map(u64::to_string).collect();
    // The test's name is already on the current line.
    println!("\n{SAYS} {}", counts.join(" "));
}

/// Runs a case of the test with this name in a process under callgrind.
pub(crate) fn count<const COUNTS: usize>(name: &str, case: usize) -> Counted<COUNTS> {
    // The last two run inside `collected`, so toggling turns the count off.
    count_in(
        &["*cost::instructions::collected*", "*SimDisk as *Disk>::submit", "*SimDisk::advance_to"],
        name,
        case,
    )
}

/// Like `count`, with the count toggled at the start and the end of these functions.
pub(super) fn count_in<const COUNTS: usize>(functions: &[&str], name: &str, case: usize) -> Counted<COUNTS> {
    let folder = tempfile::tempdir().unwrap();
    let out = folder.path().join("callgrind.out");
    let ran = Command::new("valgrind")
        .arg("--tool=callgrind")
        .args(functions.iter().map(|function| format!("--toggle-collect={function}")))
        .arg("--zero-before=*::cost::measured*")
        .arg(format!("--callgrind-out-file={}", out.display()))
        .arg(std::env::current_exe().unwrap())
        .args(["--exact", name, "--nocapture", "--test-threads", "1"])
        .env(CASE, case.to_string())
        .output();
    let ran = ran.unwrap_or_else(|why| {
        panic!("instructions are counted with valgrind, which cannot be started here ({why}): install it, as .ci/tools does")
    });
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    let (says, complains) = (text(&ran.stdout), text(&ran.stderr));
    assert!(ran.status.success(), "{}\n{says}\n{complains}", ran.status);
    let counts = says.lines().find_map(|line| line.strip_prefix(SAYS));
    let counts = counts.unwrap_or_else(|| panic!("nothing was run: {says}\n{complains}"));
    let counts: Vec<u64> = counts.split_whitespace().map(|count| count.parse().unwrap()).collect();
    Counted { instructions: total(&out), counts: counts.try_into().unwrap() }
}

/// The total in callgrind's output file.
fn total(out: &Path) -> u64 {
    let text = fs::read_to_string(out).unwrap();
    let line = text.lines().find_map(|line| line.strip_prefix("totals:"));
    let line = line.unwrap_or_else(|| panic!("callgrind wrote no total: {text}"));
    line.trim().parse().unwrap()
}

mod slow {
    use super::super::{Plan, plan, warm_up};
    use super::*;

    /// The simulator's driver visits every core in every step, so only the calls into the cores count. The publisher has
    /// one connection and waits for each ack, and its shard is on another core.
    #[test]
    fn a_publish_costs_as_much_with_64_cores_as_with_2() {
        if let Some(case) = case() {
            let mut plan = Plan { cores: [2, 64][case], shards: vec![1], ..plan(1, false) };
            (plan.clients[0].ours, plan.clients[0].publishers[0].depth) = (false, 1);
            let crosses = |seed: &u64| {
                let (world, _) = warm_up(Plan { seed: *seed, ..plan.clone() }, 1);
                world.scenarios[0].brokers[0].count(super::super::Counter::CrossCorePublishes) > 0
            };
            let seed = (1..).find(crosses).unwrap();
            let (mut world, at) = warm_up(Plan { seed, ..plan }, 100);
            return say(&[measured(&mut world, at + 2 * TIME).0]);
        }
        let name = "cost::instructions::slow::a_publish_costs_as_much_with_64_cores_as_with_2";
        let calls = [
            "turn",
            "next_timeout",
            "handle_datagram",
            "handle_mail",
            "poll_mail",
            "has_mail",
            "poll_transmit",
        ];
        let functions = calls.map(|call| format!("felix_datapath::turn::core::*Core*::{call}"));
        let [few, many] = [0, 1].map(|case| {
            let Counted { instructions, counts: [publishes] } =
                count_in(&functions.each_ref().map(String::as_str), name, case);
            assert!(publishes > 200 && instructions > 5_000 * publishes, "{instructions} for {publishes}");
            instructions as f64 / publishes as f64
        });
        println!("{few:.0} instructions for a publish with 2 cores, {many:.0} with 64");
        assert!(many <= 1.1 * few);
    }

    #[test]
    fn a_publish_takes_no_more_instructions_than_its_ceiling() {
        if let Some(case) = case() {
            let (batch_max, durable, ..) = CEILINGS[case];
            let (mut world, at) = warm(batch_max, durable, WARMUP_PUBLISHES);
            let (publishes, records) = measured(&mut world, at + TIME);
            say(&[publishes, records]);
            return;
        }
        let mut wrong = Vec::new();
        for (case, (batch_max, durable, publish_max, record_max)) in CEILINGS.into_iter().enumerate() {
            let name = "cost::instructions::slow::a_publish_takes_no_more_instructions_than_its_ceiling";
            let Counted { instructions, counts: [publishes, records] } = count(name, case);
            assert!(publishes > 200, "{publishes} publishes say little");
            let per = |count: u64| instructions as f64 / count as f64;
            let what = format!("batches of up to {batch_max}, durable {durable}");
            println!(
                "{what}: {instructions} instructions for {publishes} publishes with {records} records, {:.0} for a publish, \
             {:.0} for a record",
                per(publishes),
                per(records)
            );
            for (of, count, max) in [("publish", publishes, publish_max), ("record", records, record_max)] {
                if !(max * FLOOR..=max).contains(&per(count)) {
                    wrong.push(format!(
                        "{what}: {:.0} instructions for a {of}, and not {:.0} to {max:.0}",
                        per(count),
                        max * FLOOR
                    ));
                }
            }
        }
        let exe = std::env::current_exe().unwrap();
        assert!(wrong.is_empty(), "{wrong:#?}; the bounds are those of the profile ci, and this is {exe:?}");
    }
}
