//! Instructions that a publish costs the broker's machines, counted by callgrind in a process of its own for each case.
//! Scope: tests. Invariants: only what happens within `collected` is counted, and of that only what follows the first part of a
//! run: counts are zeroed where the `measured` of the test begins, so handshake, recovery and growing tables are not in them.
//! In the count: everything that runs in a core, with QUIC and with TLS, which seals and opens each packet for real, the
//! allocator, and the simulated network and disks, which take and bring whole pages. Not in it: clients, the judge, the kernel.
//! The build is that of the tests, with its assertions and overflow checks: a figure is for comparing with itself.
//! Not here: what a run is (`super`).

use std::fs;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use super::{measured, warm};

/// Set in a process that is counted: which of the cases of its test it runs.
const CASE: &str = "FELIX_COST_CASE";
/// What such a process says behind this: how much it did.
const SAYS: &str = "measured:";
/// Publishes before anything is counted.
const WARMUP_PUBLISHES: u64 = 600;
/// What is counted, in the time of the simulation.
const TIME: Duration = Duration::from_millis(60);
/// A count below this part of its ceiling: not everything was counted, or the ceiling has become too high to find anything.
pub(crate) const FLOOR: f64 = 0.75;

/// Batch, durable, instructions at most for a publish and for a record: some 7 % above what was counted. Valgrind shows every
/// program the same processor, so that those of OpenSSL's and the C library's functions that are chosen by processor differ little;
/// compilers differ more.
const CEILINGS: [(u32, bool, f64, f64); 4] = [
    // 3,084.
    (1, false, 3_400.0, 3_400.0),
    // 92,019 and 1,446.
    (128, false, 97_000.0, 1_530.0),
    // 74,955, with what the simulated disk takes.
    (1, true, 80_000.0, 80_000.0),
    // 189,411 and 2,950.
    (128, true, 203_000.0, 3_160.0),
];

/// Does `work`, of which callgrind collects the instructions: it finds this function by its name.
#[inline(never)]
pub(super) fn collected<T>(work: impl FnOnce() -> T) -> T {
    let done = work();
    // Else `work` may be jumped to and never come back here.
    std::hint::black_box(&done);
    done
}

/// What one process counted: instructions, and what it said that it did.
#[derive(Debug)]
pub(crate) struct Counted<const FIGURES: usize> {
    pub(crate) instructions: u64,
    pub(crate) figures: [u64; FIGURES],
}

/// The case that this process is to run, if it is counted.
pub(crate) fn case() -> Option<usize> {
    std::env::var_os(CASE).map(|case| case.to_str().unwrap().parse().unwrap())
}

/// Says what the case came to.
pub(crate) fn say(figures: &[u64]) {
    let figures: Vec<String> = figures.iter().map(u64::to_string).collect();
    // The test's name stands before it on its line.
    println!("\n{SAYS} {}", figures.join(" "));
}

/// Runs a case of the test with this name in a process under callgrind.
pub(crate) fn count<const FIGURES: usize>(name: &str, case: usize) -> Counted<FIGURES> {
    let folder = tempfile::tempdir().unwrap();
    let out = folder.path().join("callgrind.out");
    let ran = Command::new("valgrind")
        .args(["--tool=callgrind", "--toggle-collect=*cost::instructions::collected*"])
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
    let figures = says.lines().find_map(|line| line.strip_prefix(SAYS));
    let figures = figures.unwrap_or_else(|| panic!("nothing was run: {says}\n{complains}"));
    let figures: Vec<u64> = figures.split_whitespace().map(|figure| figure.parse().unwrap()).collect();
    Counted { instructions: total(&out), figures: figures.try_into().unwrap() }
}

/// The total of what callgrind wrote.
fn total(out: &Path) -> u64 {
    let text = fs::read_to_string(out).unwrap();
    let line = text.lines().find_map(|line| line.strip_prefix("totals:"));
    let line = line.unwrap_or_else(|| panic!("callgrind wrote no total: {text}"));
    line.trim().parse().unwrap()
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
        let name = "cost::instructions::a_publish_takes_no_more_instructions_than_its_ceiling";
        let Counted { instructions, figures: [publishes, records] } = count(name, case);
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
