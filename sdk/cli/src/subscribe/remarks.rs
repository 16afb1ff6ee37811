//! The status messages that `felix sub` prints on standard error. Scope: per command.
//! Owns: which shards have no broker now, and whether records are missing.
//! Invariants: an outage of many shards is reported once when it begins, and once when the last shard is back.

use std::collections::BTreeSet;

use felix_sdk_client::{Gap, Notice};
use felix_sdk_tools::output::remark;
use felix_sdk_tools::retries::interruption;
use felix_wire::error_code::ErrorCode;

/// Reports outages and gaps.
#[derive(Debug, Default)]
pub struct Remarks {
    away: BTreeSet<u32>,
    /// The interruption began with a storage error.
    unreadable: bool,
    /// Records are known to be missing.
    pub missing: bool,
}

impl Remarks {
    pub fn note(&mut self, notice: &Notice) {
        if let Some(line) = self.line(notice) {
            remark(&line);
        }
    }

    pub fn gap(&mut self, gap: &Gap) {
        remark(&self.gap_line(gap));
    }

    fn line(&mut self, notice: &Notice) -> Option<String> {
        match notice {
            Notice::Away { shard, error } => {
                let first = self.away.is_empty();
                self.away.insert(*shard);
                if first {
                    self.unreadable = error.is_code(&ErrorCode::Storage);
                }
                first.then(|| interruption(error))
            }
            Notice::Back { shard, away, .. } => {
                self.away.remove(shard);
                let seconds = away.as_secs_f64();
                let back =
                    if self.unreadable { "the records are readable again" } else { "the broker is back" };
                self.away.is_empty().then(|| format!("{back} after {seconds:.1} s; resuming every shard"))
            }
            Notice::Lagged { shard, from } => {
                Some(format!("shard {shard}: fell behind; resuming from offset {from}"))
            }
            Notice::Moved { shard } => Some(format!("shard {shard}: moved; following it")),
            Notice::Added { shard } => Some(format!("shard {shard}: added; reading it too")),
            _ => None,
        }
    }

    fn gap_line(&mut self, gap: &Gap) -> String {
        match (gap.from, gap.to) {
            (Some(from), Some(to)) if to > from => {
                self.missing = true;
                let last = to.get() - 1;
                format!("shard {}: records {from} to {last} are missing", gap.shard)
            }
            _ => format!("shard {}: the connection was lost; records may be missing", gap.shard),
        }
    }
}

/// Warns once if a replay starts after records that no longer exist. They were not missed by this reader.
pub fn warn_of_removed(removed: &[Gap]) {
    if let [Gap { shard, to: Some(start), .. }, others @ ..] = removed {
        let others = match others.len() {
            0 => String::new(),
            count => format!(", and likewise in {count} other shard(s)"),
        };
        remark(&format!(
            "warning: shard {shard} starts at offset {start}, because its older records were removed{others}"
        ));
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use felix_wire::id::Offset;

    use super::*;
    use felix_sdk_client::Error;

    fn away(shard: u32) -> Notice {
        Notice::Away { shard, error: Error::Lost { message: "reset".to_owned() } }
    }

    fn back(shard: u32) -> Notice {
        let (next, away) = (Some(Offset(7)), Duration::from_millis(2_300));
        Notice::Back { shard, next, live: Some(Offset(9)), away }
    }

    #[test]
    fn a_broker_with_many_shards_goes_once_and_comes_back_once() {
        let mut remarks = Remarks::default();
        let gone = "the broker is unreachable (connection lost: reset); reconnecting";
        assert_eq!(remarks.line(&away(0)).as_deref(), Some(gone));
        assert_eq!(remarks.line(&away(1)), None);
        assert_eq!(remarks.line(&back(0)), None);
        let again = "the broker is back after 2.3 s; resuming every shard";
        assert_eq!(remarks.line(&back(1)).as_deref(), Some(again));
        assert!(remarks.line(&away(1)).is_some());
        assert!(remarks.line(&Notice::Lagged { shard: 2, from: Offset(4) }).unwrap().contains("offset 4"));
    }

    #[test]
    fn only_gaps_of_known_size_make_records_missing() {
        let gap =
            |from: Option<u64>, to: Option<u64>| Gap { shard: 1, from: from.map(Offset), to: to.map(Offset) };
        let mut remarks = Remarks::default();
        for unknown in [gap(None, None), gap(Some(8), None), gap(Some(8), Some(8))] {
            assert!(remarks.gap_line(&unknown).contains("may be missing"));
        }
        assert!(!remarks.missing);
        assert_eq!(remarks.gap_line(&gap(Some(3), Some(5))), "shard 1: records 3 to 4 are missing");
        assert!(remarks.missing);
    }
}
