//! Samples a broker's memory, file descriptors, threads and gauges. Scope: one sample, or a thread that tracks a
//! peak.
//! Owns: the reading of `/proc` and of the metrics page, and which gauges must return to their earlier values.
//! Invariants: the only request sent to the broker is for its metrics page.
//! Not here: comparing samples (`judge`).

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::{Duration, Instant};

use serde::Serialize;

use crate::proc::{self, status_number};
use crate::scrape::Page;

/// Gauges of client activity and queued work, which are 0 at rest.
pub(crate) const ZERO_AT_REST: &[&str] = &[
    "connections",
    "sub_active",
    "cache_watches",
    "group_polls_waiting",
    "requests_unanswered",
    "broker_ingress_queue_depth",
    "mailbox_depth",
    "log_disk_unanswered",
    "log_commit_slots_aside",
];
/// Gauges of stored state. Every cycle leaves the same state, so they must return to their earlier values.
pub(crate) const SAME_AT_REST: &[&str] = &["shards", "cache_shards", "cache_keys", "groups", "log_open"];
/// The interval between memory samples.
const EVERY: Duration = Duration::from_millis(50);

/// One sample of a broker's resources.
#[derive(Debug, Clone, Default, PartialEq, Serialize)]
pub(crate) struct Held {
    pub resident_bytes: u64,
    pub threads: u64,
    /// Memory locked by the process, except the indexes of existing segments, which come and go with those segments.
    pub locked_bytes: u64,
    /// Memory pinned by the kernel for the process's rings.
    pub pinned_bytes: u64,
    pub open: OpenFiles,
    pub gauges: BTreeMap<String, f64>,
}

/// Open file descriptors, by kind.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize)]
pub(crate) struct OpenFiles {
    /// All descriptors except those of files in the data directory, by kind: `socket`, `anon_inode:[io_uring]` or a
    /// path.
    pub by_kind: BTreeMap<String, u64>,
    /// Distinct open files in the data directory.
    pub data_files: u64,
    /// Additional descriptors of files that are already open.
    pub data_again: u64,
    /// The most descriptors of one file.
    pub data_each_max: u64,
    /// Descriptors of deleted files.
    pub data_deleted: u64,
}

impl Held {
    /// Samples the broker with id `pid`, whose metrics are at `metrics` and whose files are below `data`.
    ///
    /// # Errors
    /// The process does not exist, or does not serve its metrics.
    pub(crate) fn look(pid: u32, metrics: SocketAddr, data: &Path) -> io::Result<Held> {
        let page = Page::read(metrics)?;
        if page.total("ready_state") < 1.0 {
            return Err(io::Error::other("the broker's metrics do not report it as ready"));
        }
        let status = std::fs::read_to_string(proc::folder(pid).join("status"))?;
        let number = |name: &str| {
            status_number(&status, name)
                .ok_or_else(|| io::Error::other(format!("cannot read the broker's {name}")))
        };
        let mappings = std::fs::read_to_string(proc::folder(pid).join("smaps"))?;
        let names = ZERO_AT_REST.iter().chain(SAME_AT_REST);
        Ok(Held {
            resident_bytes: number("VmRSS")? << 10,
            threads: number("Threads")?,
            locked_bytes: locked_bytes(&mappings, data),
            pinned_bytes: number("VmPin")? << 10,
            open: OpenFiles::of(pid, data)?,
            // A gauge that is not served is absent, not 0.
            gauges: names.filter_map(|name| Some(((*name).to_owned(), *page.totals.get(*name)?))).collect(),
        })
    }

    /// Whether everything but memory equals `other`.
    #[must_use]
    pub(crate) fn is_as(&self, other: &Held) -> bool {
        (self.threads, &self.open, &self.gauges) == (other.threads, &other.open, &other.gauges)
    }

    /// The gauges that must be 0 and are not, each with its value.
    #[must_use]
    pub(crate) fn busy(&self) -> Vec<(String, f64)> {
        let of = |name: &&str| self.gauges.get(*name).copied().unwrap_or(f64::NAN);
        ZERO_AT_REST
            .iter()
            .map(|name| ((*name).to_owned(), of(name)))
            .filter(|(_, value)| *value != 0.0)
            .collect()
    }
}

/// Sums the locked mappings in `smaps`, leaving out one mapping of each file that still exists below `data`.
fn locked_bytes(smaps: &str, data: &Path) -> u64 {
    let (mut file, mut size, mut total) = (None, 0, 0);
    let mut seen = BTreeSet::new();
    for line in smaps.lines() {
        match line.split_whitespace().next() {
            Some("Size:") => size = status_number(line, "Size").unwrap_or(0) << 10,
            Some("VmFlags:") if line.split(' ').any(|flag| flag == "lo") => {
                let is_index =
                    |path: &&str| Path::new(path).starts_with(data) && !path.ends_with(" (deleted)");
                if !file.filter(is_index).is_some_and(|path| seen.insert(path)) {
                    total += size;
                }
            }
            // A mapping starts with its address range, and ends that line with its file.
            Some(first) if !first.ends_with(':') => file = line.find('/').map(|at| &line[at..]),
            _ => {}
        }
    }
    total
}

impl OpenFiles {
    fn of(pid: u32, data: &Path) -> io::Result<OpenFiles> {
        let entries = std::fs::read_dir(proc::folder(pid).join("fd"))?;
        // Skip descriptors that were closed meanwhile.
        let links = entries.flatten().filter_map(|entry| std::fs::read_link(entry.path()).ok());
        Ok(OpenFiles::sorted(links.map(|link| link.to_string_lossy().into_owned()), data))
    }

    fn sorted(links: impl Iterator<Item = String>, data: &Path) -> OpenFiles {
        let mut found = OpenFiles::default();
        let mut seen = BTreeMap::<String, u64>::new();
        for link in links {
            if !Path::new(&link).starts_with(data) {
                // Strip the inode from `socket:[1234]`, since it differs every time.
                let kind =
                    link.split_once(":[").filter(|(kind, _)| *kind != "anon_inode").map(|(kind, _)| kind);
                *found.by_kind.entry(kind.unwrap_or(&link).to_owned()).or_default() += 1;
            } else if link.ends_with(" (deleted)") {
                found.data_deleted += 1;
            } else {
                *seen.entry(link).or_default() += 1;
            }
        }
        found.data_files = seen.len() as u64;
        found.data_again = seen.values().sum::<u64>() - found.data_files;
        found.data_each_max = seen.into_values().max().unwrap_or(0);
        found
    }
}

/// A thread that tracks the largest of repeated samples. It stops when this is dropped.
#[derive(Debug)]
pub(crate) struct Peak(Arc<AtomicU64>);

impl Peak {
    /// Calls `sample` after every sleep of `every`, with the time by which the sleep overran.
    pub(crate) fn start(every: Duration, sample: impl Fn(Duration) -> u64 + Send + 'static) -> Peak {
        let peak = Peak(Arc::default());
        let shared = Arc::downgrade(&peak.0);
        std::thread::spawn(move || {
            while let Some(largest) = shared.upgrade() {
                let begun = Instant::now();
                std::thread::sleep(every);
                largest.fetch_max(sample(begun.elapsed().saturating_sub(every)), Relaxed);
            }
        });
        peak
    }

    /// Tracks a process's resident memory, in bytes.
    pub(crate) fn of_memory(pid: u32) -> Peak {
        Peak::start(EVERY, move |_| proc::resident_bytes(pid).unwrap_or(0))
    }

    /// The peak since the last call.
    #[must_use]
    pub(crate) fn take(&self) -> u64 {
        self.0.swap(0, Relaxed)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn descriptors_are_grouped_by_kind() {
        let links = [
            "socket:[17]",
            "socket:[18]",
            "anon_inode:[io_uring]",
            "/d/data/log/a",
            "/d/data/log/a",
            "/d/data/log/b",
            "/d/data/log/c (deleted)",
            "/dev/null",
        ];
        let found = OpenFiles::sorted(links.into_iter().map(str::to_owned), Path::new("/d/data"));
        assert_eq!((found.data_files, found.data_again, found.data_deleted), (2, 1, 1));
        assert_eq!(found.data_each_max, 2);
        let kinds: Vec<(&str, u64)> =
            found.by_kind.iter().map(|(kind, count)| (kind.as_str(), *count)).collect();
        assert_eq!(kinds, [("/dev/null", 1), ("anon_inode:[io_uring]", 1), ("socket", 2)]);
    }

    #[test]
    fn locked_memory_leaves_out_only_one_mapping_of_each_existing_index() {
        let smaps = [
            (1, "/d/data/1.index", "rd lo"),
            (2, "/d/data/1.index", "rd lo"),
            (4, "/d/data/2.index (deleted)", "rd lo"),
            (8, "", "rd wr lo"),
            (16, "/usr/bin/felix-broker", "rd ex"),
        ]
        .map(|(size, file, flags)| {
            format!("10-20 r--s 00 fe:00 7  {file}\nSize: {size} kB\nVmFlags: {flags} \n")
        });
        assert_eq!(locked_bytes(&smaps.concat(), Path::new("/d/data")), 14 << 10);
    }

    #[test]
    fn what_is_not_at_rest_is_named() {
        let gauges = ZERO_AT_REST.iter().map(|name| ((*name).to_owned(), 0.0)).collect();
        let mut held = Held { gauges, ..Held::default() };
        assert_eq!(held.busy(), []);
        held.gauges.insert("cache_watches".to_owned(), 2.0);
        assert_eq!(held.busy(), [("cache_watches".to_owned(), 2.0)]);
        held.gauges.remove("connections");
        assert_eq!(held.busy().len(), 2, "a gauge that is not there is not 0");
    }

    #[test]
    fn the_memory_of_this_process_has_a_peak() {
        let peak = Peak::of_memory(std::process::id());
        while peak.take() == 0 {
            std::thread::yield_now();
        }
    }
}
