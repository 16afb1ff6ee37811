//! What an instance has observed, and its successor could not learn from the brokers' reports.
//! Invariants: it changes only when a finding appears or ends, so a healthy cluster never writes it.
//! Not here: storing it (`reconcile`), and reading it at the start (`failover`).

use felix_control::ShardRef;
use serde::{Deserialize, Serialize};

use super::Supervisor;
use super::client_addresses::Unreachable;
use super::loss::Gap;

/// The value of one row.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Observations {
    unreachable: Unreachable,
    gaps: Vec<(ShardRef, String, Gap)>,
}

impl Observations {
    /// For an instance that sends no probes, and so could never withdraw their verdicts.
    pub(crate) fn without_probes(self) -> Observations {
        Observations { unreachable: Unreachable::default(), ..self }
    }
}

impl Supervisor {
    pub(crate) fn observations(&self) -> Observations {
        let gaps = self.shards.iter().flat_map(|(key, shard)| {
            let reporters = shard.contents.gap_reporters.iter();
            let current = reporters.filter(|(node_id, gap)| self.process(node_id) == Some(gap.process));
            current.map(|(node_id, gap)| (*key, node_id.clone(), *gap))
        });
        Observations { unreachable: self.unreachable(), gaps: gaps.collect() }
    }

    /// Takes over from an earlier instance. The rows must be set first.
    pub(crate) fn recall(&mut self, Observations { unreachable, gaps }: Observations) {
        self.recall_unreachable(unreachable);
        for (shard, node_id, gap) in gaps {
            self.shards
                .entry(shard)
                .and_modify(|shard| _ = shard.contents.gap_reporters.insert(node_id, gap));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_golden_row_is_read_whole() {
        let golden = include_str!("../../../tests/golden/observations.json").trim_end();
        let observations: Observations = serde_json::from_str(golden).unwrap();
        assert_eq!(serde_json::to_string(&observations).unwrap(), golden);
    }
}
