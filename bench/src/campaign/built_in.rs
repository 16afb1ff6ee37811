//! The campaigns that are compiled into the binary. Scope: plain values.
//!
//! The published settings correspond to ours as follows:
//!
//! - The campaigns set `fsync` and `mtu_upper_bound`.
//! - They raise `publish_queue_wait_ms` to a minute. The published load keeps up to a gigabyte in flight, and a broker with
//!   slower drives would otherwise refuse some of it.
//! - `FELIX_ACK_ON_COMMIT=1` and `FELIX_STORAGE_IO_URING=1` are always on, and `FELIX_PUB_INGRESS_WAIT=1` is
//!   `shed = false`.
//! - `cores` replaces `FELIX_QUIC_LISTENERS` and `FELIX_IO_RUNTIME_THREADS`.
//! - `FELIX_PUB_SHARD_STREAMS` has no equivalent; the SDK chooses its own QUIC streams.

use toml::{Table, Value};

/// The campaigns that repeat the published workloads. `all` combines them.
const REFERENCE: [(&str, &str); 9] = [
    ("throughput", include_str!("../../campaigns/throughput.toml")),
    ("latency", include_str!("../../campaigns/latency.toml")),
    ("queueing", include_str!("../../campaigns/queueing.toml")),
    ("settings", include_str!("../../campaigns/settings.toml")),
    ("nats", include_str!("../../campaigns/nats.toml")),
    ("cluster", include_str!("../../campaigns/cluster.toml")),
    ("forwarding", include_str!("../../campaigns/forwarding.toml")),
    ("cache", include_str!("../../campaigns/cache.toml")),
    ("failover", include_str!("../../campaigns/failover.toml")),
];
const OTHERS: [(&str, &str); 5] = [
    ("everyday", include_str!("../../campaigns/everyday.toml")),
    ("cliffs", include_str!("../../campaigns/cliffs.toml")),
    ("smoke", include_str!("../../campaigns/smoke.toml")),
    ("sizing", include_str!("../../campaigns/sizing.toml")),
    ("this-machine", include_str!("../../campaigns/this-machine.toml")),
];

#[must_use]
pub(crate) fn names() -> String {
    REFERENCE.iter().chain(&OTHERS).fold("all".to_owned(), |names, (name, _)| names + ", " + name)
}

/// The file of a built-in campaign.
#[must_use]
pub(crate) fn text(name: &str) -> Option<String> {
    let found = REFERENCE.iter().chain(&OTHERS).find(|(known, _)| *known == name);
    if name == "all" { all() } else { found.map(|(_, text)| (*text).to_owned()) }
}

/// One campaign with the cells of all reference campaigns, each named `CAMPAIGN.CELL`.
fn all() -> Option<String> {
    let (mut cells, mut figures) = (Vec::new(), Table::new());
    for (name, text) in REFERENCE {
        let file: Table = text.parse().ok()?;
        for matrix in file["cells"].as_array()? {
            let inherited = ["warmup_s", "duration_s"].map(|key| (key.to_owned(), file[key].clone()));
            let mut table = Table::from_iter(inherited.into_iter().chain(matrix.as_table()?.clone()));
            table["name"] = format!("{name}.{}", matrix["name"].as_str()?).into();
            cells.push(Value::Table(table));
        }
        let published = file["reference"]["cells"].as_table()?.iter();
        figures.extend(published.map(|(cell, values)| (format!("{name}.{cell}"), values.clone())));
    }
    let mut all: Table = REFERENCE[0].1.parse().ok()?;
    (all["name"], all["cells"], all["reference"]["cells"]) = ("all".into(), cells.into(), figures.into());
    Some(all.to_string())
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;
    use crate::campaign::Campaign;
    use crate::shape::{Client, Keys};
    use crate::shape::{Kind, System};
    use crate::target::Route;

    #[test]
    fn a_cell_with_a_published_figure_spreads_each_publishers_keys_and_is_no_best_case() {
        for name in REFERENCE.map(|(name, _)| name).into_iter().chain(["all"]) {
            let campaign = Campaign::parse(Path::new(name), &text(name).unwrap()).unwrap();
            let published = campaign.reference.unwrap().cells;
            for cell in campaign.cells {
                let (name, shape) = (&cell.name, &cell.shape);
                assert_eq!(cell.is_best_case(), name.contains("best-case"), "{name}");
                assert_eq!(published.contains_key(name), !cell.is_best_case(), "{name}");
                if (cell.system, cell.kind) != (System::Broker, Kind::Publish) || cell.is_best_case() {
                    continue;
                }
                let expected = match cell.topology.route {
                    Route::Leader => (Client::Sdk, Keys::Rotate),
                    Route::Any => (Client::Generator, Keys::Rotate),
                    // Only a publisher of one shard can avoid the leader every time.
                    Route::Forwarded => (Client::Generator, Keys::Spread),
                };
                assert_eq!((shape.client, shape.keys), expected, "{name}");
                let shards = shape.shards * cell.generators.unwrap() as u32;
                assert_eq!(shards, if cell.topology.nodes == 1 { 48 } else { 12 }, "{name}");
            }
        }
    }
}
