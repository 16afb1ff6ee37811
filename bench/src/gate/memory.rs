//! A broker's peak memory and the budget that its settings give it. Scope: one reading of one process.

use std::{fmt, io};

use felix_process::input;
use felix_runtime::probe::Facts;
use felix_runtime::udp::BufferSizes;
use serde::Serialize;

use crate::proc;
use crate::scrape;
use crate::target::Ready;

const MIB: u64 = 1 << 20;

#[derive(Debug, Clone, Serialize)]
pub(crate) struct PeakMemory {
    pub broker: &'static str,
    /// The kernel's `VmHWM`.
    pub peak_bytes: u64,
    /// The `memory` setting plus the log buffers, which that setting excludes.
    pub budget_bytes: u64,
    pub log_buffer_bytes: u64,
}

impl PeakMemory {
    /// Reads a running broker with one drive and `cores` cores.
    pub(super) fn read(broker: &'static str, ready: &Ready, cores: u64) -> io::Result<PeakMemory> {
        let settings = scrape::settings(ready.metrics_addr()?)?;
        let size =
            |key: &str| input::size(settings.get(key).map_or("", String::as_str)).map_err(io::Error::other);
        let host_bytes = || Facts::read(BufferSizes::default()).memory_bytes;
        let memory = match size("memory")? {
            0 => host_bytes().ok_or_else(|| io::Error::other("cannot read the host's memory size"))? / 4 * 3,
            bytes => bytes,
        };
        let log_buffer_bytes = cores * (2 * size("log_memory")? + 64 * MIB);
        let peak_bytes = proc::peak_resident_bytes(ready.pids.broker)?;
        Ok(PeakMemory { broker, peak_bytes, budget_bytes: memory + log_buffer_bytes, log_buffer_bytes })
    }

    #[must_use]
    pub(crate) fn is_within_budget(&self) -> bool {
        self.peak_bytes <= self.budget_bytes
    }
}

impl fmt::Display for PeakMemory {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let [peak, budget, buffers] =
            [self.peak_bytes, self.budget_bytes, self.log_buffer_bytes].map(|bytes| bytes / MIB);
        let verdict = if self.is_within_budget() { "within budget" } else { "OVER BUDGET" };
        write!(
            f,
            "peak memory of {:<31} {peak:>5} MiB of {budget} MiB ({buffers} for log buffers), {verdict}",
            self.broker
        )
    }
}
