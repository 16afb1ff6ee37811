//! The flags of `compare-cluster`. Scope: read once at start.

use std::path::PathBuf;

use clap::ValueEnum;
use felix_bench::compare::cluster::{Case, ClusterPlan};

#[derive(Debug, Clone, clap::Args)]
pub struct CompareClusterArgs {
    /// Run only these cases; may be repeated or comma-separated.
    #[arg(long = "case", value_name = "CASE", value_enum, value_delimiter = ',')]
    cases: Vec<Case>,
    /// Number of rounds, each with fresh servers. A failover round kills one broker.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..=1_000))]
    rounds: u32,
    /// Seconds in each measuring window. Below 1, warm-ups and the waits around a fault shrink too.
    #[arg(long, default_value_t = 2.0, value_parser = super::seconds)]
    seconds: f64,
    /// Shards for failover, stall and idle [default: 1000, idle: 4096].
    #[arg(long, value_parser = clap::value_parser!(u32).range(1..=16_384))]
    shards: Option<u32>,
    /// Directory on the disk under test; up to 10 GiB of temporary files are removed afterwards.
    #[arg(long, default_value = ".")]
    dir: PathBuf,
    /// CPU for the load generator.
    #[arg(long, default_value_t = 1)]
    cpu: usize,
    /// CPU that all brokers share.
    #[arg(long, default_value_t = 0)]
    server_cpu: usize,
    /// Print the result as one line of JSON.
    #[arg(long)]
    pub json: bool,
}

impl CompareClusterArgs {
    pub fn plan(&self) -> std::io::Result<ClusterPlan> {
        Ok(ClusterPlan {
            cases: if self.cases.is_empty() { Case::value_variants() } else { &self.cases }.to_vec(),
            rounds: self.rounds,
            seconds: self.seconds,
            shards: self.shards,
            dir: std::path::absolute(&self.dir)?,
            server_cpu: self.server_cpu,
            client_cpu: self.cpu,
        })
    }
}
