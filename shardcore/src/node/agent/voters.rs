//! Stores the voters of this broker's shards, so that a restored catalog can recover them, and carries out deletion
//! orders. Scope: per process, on the admin thread.
//! Invariants: a membership is reported only once it is on disk; it outlives the replica, so the broker never serves a
//! shard that an outdated catalog gives back to it; a replica is deleted only on an order with its salt.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::{Arc, Mutex, mpsc};
use std::time::Duration;

use felix_control::{Assignment, Membership, Quorum, ResourceKind, ShardRef};
use felix_datapath::admin::logs::{CarriesOrders, LogRegistry};
use felix_datapath::admin_messages::{log_key, salted};
use felix_datapath::id::{LogRole, Resource};
use felix_runtime::Tick;
use felix_wire::id::{Incarnation, NodeId, ShardIndex};

use super::definitions::read_lines;
use super::stream_name;
use crate::node::ready_file::write_private;

/// One JSON document per line, on every volume.
const FILE: &str = ".replica-voters";
const WRITE_RETRY: Duration = Duration::from_secs(1);

/// The `voters_generation` of each shard in one version of the file.
type Generations = BTreeMap<ShardRef, u64>;

/// The latest known voters of this broker's shards, and how much of that is on disk.
#[derive(Default)]
pub(crate) struct Memberships {
    /// The file on each volume. A write that hangs keeps its lock, so later writes skip that volume. No core uses it.
    files: Vec<Arc<Mutex<PathBuf>>>,
    latest: BTreeMap<ShardRef, Quorum>,
    durable: Generations,
    writing: Option<Generations>,
    /// When `latest` is to be written.
    due: Option<Tick>,
    failing: bool,
    /// The incarnations whose settings may be outdated, so that none of their replicas is deleted.
    pub unconfirmed: BTreeSet<u64>,
}

impl Memberships {
    pub(crate) fn open(roots: &[PathBuf]) -> Memberships {
        let files = roots.iter().map(|root| Arc::new(Mutex::new(root.join(FILE)))).collect();
        let mut all = Memberships { files, ..Memberships::default() };
        for Membership { shard, stored, .. } in roots.iter().flat_map(|root| read_lines(&root.join(FILE))) {
            stored.into_iter().for_each(|stored| all.remember(shard, &stored));
        }
        (all.durable, all.due) = (all.generations(), None);
        all
    }

    /// Whether this broker has seen a later membership than the row's.
    pub(crate) fn is_outdated(&self, row: &Assignment) -> bool {
        let generation = row.quorum.as_ref().map_or(0, |quorum| quorum.voters_generation);
        self.latest.get(&row.shard_ref()).is_some_and(|latest| latest.voters_generation > generation)
    }

    /// Takes the current rows. `kept` are the incarnations that exist or have logs here.
    pub(crate) fn update<'a>(
        &mut self,
        node: &NodeId,
        rows: impl Iterator<Item = &'a Assignment>,
        kept: &BTreeSet<u64>,
    ) {
        for row in rows {
            let Some(quorum) = row.quorum.as_ref().filter(|quorum| !quorum.frozen) else { continue };
            if row.has_member(node.as_str())
                || quorum.deletions.iter().any(|order| order.node_id == node.as_str())
            {
                self.remember(row.shard_ref(), quorum);
            }
        }
        if self.latest.extract_if(.., |shard, _| !kept.contains(&shard.incarnation)).count() > 0 {
            self.due.get_or_insert(Tick::ZERO);
        }
    }

    /// Starts the deletions that `rows` order, and returns what the control plane is waiting to hear.
    pub(crate) fn obey<'a>(
        &self,
        node: &NodeId,
        rows: impl Iterator<Item = &'a Assignment>,
        logs: &mut LogRegistry,
        orders: &mut impl CarriesOrders,
    ) -> Vec<Membership> {
        let mut reports = Vec::new();
        for row in rows {
            let (shard, quorum) = (row.shard_ref(), row.quorum.as_ref());
            let latest = self.latest.get(&shard);
            let stored = latest.filter(|latest| self.durable.get(&shard) == Some(&latest.voters_generation));
            let in_doubt = quorum.is_some_and(|quorum| quorum.frozen) || self.is_outdated(row);
            let mut deleted = Vec::new();
            // A full disk must not keep the deletion from freeing it.
            let is_current = !in_doubt && !self.unconfirmed.contains(&row.incarnation);
            if let Some(quorum) = quorum.filter(|_| is_current && (stored.is_some() || self.failing)) {
                let local = quorum.deletions.iter().filter(|order| order.node_id == node.as_str());
                deleted.extend(local.map(|order| order.salt).filter(|salt| delete(row, *salt, logs, orders)));
            }
            let wanted = in_doubt || quorum.is_some_and(|quorum| !quorum.next_voters.is_empty());
            let stored = stored.filter(|_| wanted).cloned();
            if stored.is_some() || !deleted.is_empty() {
                reports.push(Membership { shard, stored, deleted });
            }
        }
        reports
    }

    pub(crate) fn next_due(&self) -> Option<Tick> {
        self.due.filter(|_| self.writing.is_none() && !self.files.is_empty())
    }

    /// The write that is due, to run on a blocking thread. Pass its result to `written`.
    pub(crate) fn next_write(&mut self, now: Tick) -> Option<impl FnOnce() -> std::io::Result<()> + use<>> {
        self.next_due().filter(|due| *due <= now)?;
        (self.writing, self.due) = (Some(self.generations()), None);
        let (files, latest) = (self.files.clone(), self.latest.clone());
        Some(move || {
            let mut text = Vec::new();
            for (shard, stored) in latest {
                serde_json::to_writer(
                    &mut text,
                    &Membership { shard, stored: Some(stored), deleted: Vec::new() },
                )?;
                text.push(b'\n');
            }
            write_all(files, text.into())
        })
    }

    pub(crate) fn written(&mut self, result: std::io::Result<()>, now: Tick) {
        let was_failing = std::mem::replace(&mut self.failing, result.is_err());
        match (result, self.writing.take()) {
            (Ok(()), Some(written)) => self.durable = written,
            (result, _) => {
                self.due = Some(now + WRITE_RETRY);
                if let (Err(error), false) = (result, was_failing) {
                    tracing::warn!(%error, "cannot write {FILE}; moves of this broker's shards may wait for it");
                }
            }
        }
    }

    fn remember(&mut self, shard: ShardRef, quorum: &Quorum) {
        if quorum.voters_generation > self.latest.get(&shard).map_or(0, |latest| latest.voters_generation) {
            self.latest.insert(shard, quorum.clone());
            self.due.get_or_insert(Tick::ZERO);
        }
    }

    fn generations(&self) -> Generations {
        self.latest.iter().map(|(shard, quorum)| (*shard, quorum.voters_generation)).collect()
    }
}

/// Succeeds if any file was written. A volume that has failed or hangs must not keep its replicas from being rebuilt.
fn write_all(files: Vec<Arc<Mutex<PathBuf>>>, text: Arc<[u8]>) -> std::io::Result<()> {
    let (sender, results) = mpsc::channel();
    for file in files {
        let (sender, text) = (sender.clone(), Arc::clone(&text));
        std::thread::Builder::new().spawn(move || {
            let path = file.try_lock().map_err(|_| std::io::ErrorKind::TimedOut.into());
            let _ = sender.send(path.and_then(|path| write_private(&path, &text)));
        })?;
    }
    drop(sender);
    let mut outcome = Err(std::io::ErrorKind::TimedOut.into());
    while let Ok(result) = if outcome.is_ok() {
        results.recv_timeout(WRITE_RETRY).map_err(drop)
    } else {
        results.recv().map_err(drop)
    } {
        outcome = outcome.or(result);
    }
    outcome
}

/// Deletes a replica's logs, and returns whether they are gone.
fn delete(row: &Assignment, salt: u64, logs: &mut LogRegistry, orders: &mut impl CarriesOrders) -> bool {
    let name = stream_name([&row.key.tenant_id, &row.key.namespace, &row.key.stream]);
    let resource = if row.key.kind == ResourceKind::Cache { Resource::Cache } else { Resource::Stream };
    let key = |role: &LogRole| log_key(*role, &name, Incarnation(row.incarnation), ShardIndex(row.key.shard));
    LogRole::of(resource).iter().filter(|role| !logs.discard(salted(key(role), salt), orders)).count() == 0
}

#[cfg(test)]
mod tests {
    use felix_wire::id::CoreId;

    use super::*;
    use felix_datapath::admin_messages::LogOrder;

    const GOLDEN: &str = include_str!("tests/replica-voters.jsonl");

    struct NoOrders;

    impl CarriesOrders for NoOrders {
        fn order(&mut self, _: CoreId, order: LogOrder) {
            panic!("{order:?}");
        }
    }

    #[test]
    fn a_membership_is_reported_once_stored_and_outlives_a_restart_and_a_restore() {
        let stored = serde_json::from_str::<Membership>(GOLDEN).unwrap().stored;
        let row = serde_json::json!({"tenant_id": "t", "namespace": "n", "stream": "s", "shard": 1, "leader": "a",
            "generation": 9, "state": "active", "incarnation": 7, "quorum": stored});
        let row: Assignment = serde_json::from_value(row).unwrap();
        let (dir, node) = (tempfile::tempdir().unwrap(), "a".parse().unwrap());
        let (roots, mut logs) = ([dir.path().to_owned()], LogRegistry::for_volumes(Vec::new()));
        let mut all = Memberships::open(&roots);
        all.update(&node, [&row].into_iter(), &[7].into());
        assert_eq!(all.obey(&node, [&row].into_iter(), &mut logs, &mut NoOrders), []);
        let write = all.next_write(Tick::ZERO).unwrap();
        all.written(write(), Tick::ZERO);
        assert_eq!(all.obey(&node, [&row].into_iter(), &mut logs, &mut NoOrders)[0].stored, stored);
        assert_eq!(std::fs::read_to_string(roots[0].join(FILE)).unwrap(), GOLDEN);

        let (all, restored) = (Memberships::open(&roots), Assignment { quorum: None, ..row.clone() });
        assert!(all.is_outdated(&restored) && !all.is_outdated(&row));
        assert_eq!(all.obey(&node, [&restored].into_iter(), &mut logs, &mut NoOrders)[0].stored, stored);
    }

    #[test]
    fn a_replica_is_deleted_only_on_its_own_order_in_a_current_row() {
        let deleted = |change: fn(&mut Quorum)| {
            let order = |salt| serde_json::json!({"node_id": "a", "salt": salt});
            let quorum = serde_json::json!({"term": 1, "leader_process": "1", "voters": [], "voters_generation": 5,
                "deletions": [order(1), {"node_id": "b", "salt": 2}], "set_aside": [order(3)],
                "withheld": [order(4)], "conflicts": [order(5)]});
            let row = serde_json::json!({"tenant_id": "t", "namespace": "n", "stream": "s", "shard": 0, "leader": "a",
                "generation": 9, "state": "active", "quorum": quorum});
            let (mut row, node) = (serde_json::from_value::<Assignment>(row).unwrap(), "a".parse().unwrap());
            let mut all = Memberships::default();
            all.update(&node, [&row].into_iter(), &[0].into());
            all.durable = all.generations();
            row.quorum.iter_mut().for_each(change);
            let reports =
                all.obey(&node, [&row].into_iter(), &mut LogRegistry::for_volumes(Vec::new()), &mut NoOrders);
            Vec::from_iter(reports.into_iter().flat_map(|report| report.deleted))
        };
        assert_eq!(deleted(|_| {}), [1]);
        assert_eq!(deleted(|quorum| quorum.frozen = true), [0; 0]);
        assert_eq!(deleted(|outdated| outdated.voters_generation = 4), [0; 0]);
    }
}
