//! Readers that run after a batch has become readable, and before the ledger has announced it.

use std::sync::{Arc, Mutex};

use felix_control::{Assignment, Lifecycle, Node, RandomId};
use serde_json::json;

use super::*;
use crate::placement::assignment;
use crate::process::plane::Settings;
use crate::store::ledger::{Tx, WriteError};
use crate::store::{Batch, CommitError, Key, MemoryStore, Row, Store, StoreError, Want, row};

const PROCESS: RandomId = RandomId(7);

/// Runs a reader at the end of the next commit.
#[derive(Default)]
struct Pausing {
    inner: MemoryStore,
    reader: Mutex<Option<Box<dyn FnOnce() + Send>>>,
}

impl Store for Pausing {
    fn read(&self, wants: &[Want]) -> Result<Vec<Vec<(Key, Row)>>, StoreError> {
        self.inner.read(wants)
    }

    fn commit(&self, batch: &Batch) -> Result<(), CommitError> {
        self.inner.commit(batch)?;
        self.reader.lock().unwrap().take().into_iter().for_each(|reader| reader());
        Ok(())
    }
}

struct Rig {
    store: Arc<Pausing>,
    plane: Arc<ControlPlane>,
}

impl Rig {
    /// A control plane with one broker, which has applied every change.
    fn new() -> Rig {
        let store = Arc::new(Pausing::default());
        let rig = Rig { plane: ControlPlane::open(store.clone(), Settings::default()).unwrap(), store };
        rig.read_during(|tx| put_node(tx, Lifecycle::Live), |_| ());
        rig.report();
        rig
    }

    fn report(&self) {
        let next_seq = |feed| self.plane.ledger.next_seq(feed).unwrap();
        let report = RoutesReport {
            process: PROCESS,
            next_seq: next_seq(Feed::Assignments),
            streams_next_seq: Some(next_seq(Feed::Streams)),
            caches_next_seq: Some(next_seq(Feed::Caches)),
        };
        self.plane.supervise(|supervisor, _| supervisor.report_routes("a", report)).unwrap();
    }

    fn read_during<T: Send + 'static>(
        &self,
        write: fn(&mut Tx<'_>) -> Result<(), StoreError>,
        read: fn(&ControlPlane) -> T,
    ) -> T {
        let (plane, (sender, result)) = (Arc::clone(&self.plane), std::sync::mpsc::channel());
        *self.store.reader.lock().unwrap() = Some(Box::new(move || sender.send(read(&plane)).unwrap()));
        self.plane.ledger.write_now(|tx| write(tx).map_err(WriteError::Store)).unwrap();
        result.try_recv().unwrap()
    }
}

fn put_node(tx: &mut Tx<'_>, lifecycle: Lifecycle) -> Result<(), StoreError> {
    let process = json!({"id": PROCESS, "cores": 1, "peer_listener": false, "storage": true});
    let status = json!({
        "lifecycle": lifecycle, "last_heartbeat_at_millis": 1, "registered_at_millis": 1, "incarnation": 1,
        "process": process,
    });
    let node = json!({"node_id": "a", "spec": {"advertise_addr": "127.0.0.1:1"}, "status": status});
    tx.put(row::node("a"), &serde_json::from_value::<Node>(node).unwrap());
    Ok(())
}

/// Assigns the only shard of a cache with the incarnation 5.
fn assign(tx: &mut Tx<'_>) -> Result<(), StoreError> {
    let row = json!({
        "tenant_id": "t", "namespace": "n", "kind": ResourceKind::Cache, "stream": "c", "shard": 0,
        "leader": "a", "generation": 0, "state": "active", "incarnation": 5,
    });
    assignment::write(tx, serde_json::from_value::<Assignment>(row).unwrap(), 0)
}

fn is_done(wait: impl Future<Output = Option<bool>>) -> bool {
    tokio::runtime::Builder::new_current_thread().enable_time().build().unwrap().block_on(wait).unwrap()
}

const ONE_CHECK: Wait = Wait(Some(Duration::ZERO));

#[test]
fn a_shard_is_served_only_once_the_brokers_route_by_its_assignment() {
    let rig = Rig::new();
    let is_served = |plane: &ControlPlane| is_done(ONE_CHECK.until_served(plane, 5, 1));
    assert!(!rig.read_during(assign, is_served));
    rig.report();
    assert!(is_served(&rig.plane));
}

#[test]
fn a_readable_change_is_applied_only_once_the_brokers_report_it() {
    let rig = Rig::new();
    let is_applied = |plane: &ControlPlane| is_done(ONE_CHECK.until_applied(plane, ResourceKind::Cache));
    assert!(!rig.read_during(|tx| tx.append(Feed::Caches, |seq| seq), is_applied));
    rig.report();
    assert!(is_applied(&rig.plane));
}

#[test]
fn the_supervisor_sees_the_nodes_and_the_assignments_of_one_batch_together() {
    let seen = Rig::new().read_during(
        |tx| assign(tx).and_then(|()| put_node(tx, Lifecycle::Left)),
        |plane| {
            plane
                .supervise(|supervisor, now| (supervisor.rows().count(), supervisor.is_up("a", now)))
                .unwrap()
        },
    );
    assert_eq!(seen, (1, false));
}
