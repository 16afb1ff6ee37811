//! What one generator reports to the driver of a campaign. Scope: plain values.

use serde::{Deserialize, Serialize};

use super::{CpuUse, Histograms, LoadReport, ReadReport};

/// The result of a job.
pub struct Load {
    pub outcome: Outcome,
    pub histograms: Histograms,
}

/// What one generator did.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct Outcome {
    /// `here`, a host, or the address of an agent.
    pub generator: String,
    /// By the clock of the machine that started the run.
    pub window_unix_s: (f64, f64),
    pub seconds: f64,
    pub batches: u64,
    pub payload_bytes: u64,
    pub sent_batches: u64,
    pub refused_batches: u64,
    pub unanswered_batches: u64,
    /// CPU time in the window.
    pub client_seconds: f64,
    /// Datagram size that the connections found, bytes.
    pub mtu: u16,
    pub sent_packets: u64,
    pub lost_packets: u64,
    pub read: Option<ReadReport>,
    /// CPU time of the server over the generator's own window, if the server runs on the generator's machine.
    pub server: Option<CpuUse>,
    /// Batches acknowledged before, during and after the outage of a failover cell.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub failover_batches: Option<[u64; 3]>,
    /// Set in an application cell with a fixed rate.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pauses: Option<Pauses>,
    /// The first error that the SDK returned.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub error: Option<String>,
}

impl Outcome {
    #[must_use]
    pub fn of(generator: &str, report: &LoadReport) -> Outcome {
        Outcome {
            generator: generator.to_owned(),
            window_unix_s: report.window_unix_s,
            seconds: report.seconds,
            batches: report.batches,
            payload_bytes: report.payload_bytes,
            sent_batches: report.sent_batches,
            refused_batches: report.refused_batches,
            unanswered_batches: report.unanswered_batches,
            client_seconds: report.client_seconds,
            mtu: report.mtu,
            sent_packets: report.packets.0,
            lost_packets: report.packets.1,
            read: report.read.clone(),
            server: report.server.clone(),
            ..Outcome::default()
        }
    }
}

/// The times that the load's thread could not run, as when the host pauses the VM.
#[derive(Debug, Clone, Copy, Default, PartialEq, Serialize, Deserialize)]
pub struct Pauses {
    pub count: u32,
    pub total_ms: f64,
    pub longest_ms: f64,
}
