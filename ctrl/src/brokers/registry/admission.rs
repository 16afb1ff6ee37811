//! Decides whether a process may register under a node id.
//! Owns: each node's process and volume ids, and the list of retired processes.
//! Invariants: a broker with another cluster's logs is admitted only on the operator's order. A broker that lacks a
//! volume that may hold its own logs is admitted only for its replicated shards. A superseded or deregistered process
//! is not admitted again. A process replaces one that may be alive only with proof that it has ended.

use std::collections::{BTreeSet, VecDeque};

use std::collections::BTreeMap;
use std::ops::Range;

use felix_control::{
    Assignment, Cache, Drive, Lifecycle, Node, NodeIdentity, NodeStorage, NodeVolume, RandomId, RegisterNode,
    Registration, Rejection, ResourceKind, Stream, UNKNOWN_VOLUME,
};
use serde::{Deserialize, Serialize};

use super::{RegistryError, register};
use crate::brokers::lease::Incumbent;
use crate::catalog::{events, migrate, recovery, tombstones};
use crate::limits::{NODE_INCARNATIONS_MAX, NODE_VOLUMES_MAX, PATH_BYTES_MAX, RETIRED_PROCESSES_MAX};
use crate::placement::supervisor::VolumeQueue;
use crate::store::ledger::{Counter, Tx};
use crate::store::{StoreError, row};

/// What the last registration of a node presented.
#[derive(Default, Serialize, Deserialize)]
struct Known {
    process: Option<u64>,
    volumes: Vec<NodeVolume>,
    /// The process was draining when its lease expired.
    was_draining: bool,
    /// Volumes that the node runs without, and that the operator has not given up.
    #[serde(default)]
    missing: Vec<Missing>,
    /// By volume id, the lowest incarnation that can have an unreplicated log on it. While a volume is missing, the node
    /// creates no such log for older streams.
    #[serde(default)]
    first_incarnations: BTreeMap<String, u64>,
    #[serde(default)]
    storage: NodeStorage,
    #[serde(default)]
    locks: Vec<String>,
    #[serde(default)]
    drives: Vec<Drive>,
}

#[derive(Serialize, Deserialize)]
struct Missing {
    volume: NodeVolume,
    /// The streams and caches that may have an unreplicated log on it.
    incarnations: Range<u64>,
}

#[derive(Serialize, Deserialize)]
struct Retired {
    node_id: String,
    process: u64,
    deregistered: bool,
}

/// Checks the broker's identity and registers it with the cluster `cluster`.
pub(crate) fn admit(
    tx: &mut Tx<'_>,
    body: &Registration,
    cluster: &str,
    incumbent: impl FnOnce(&Node) -> Incumbent,
    now_millis: u64,
) -> Result<Node, RegistryError> {
    let node_id = &body.node.node_id;
    let before: Option<Node> = tx.get(&row::node(node_id))?;
    let mut node = register(tx, &body.node, now_millis)?;
    if body.process.is_some_and(|process| process.cores == 0) {
        return Err(RegistryError::Invalid("`process` needs at least one core"));
    }
    node.status.process = body.process;
    tx.put(row::node(node_id), &node);
    let Some(identity) = &body.identity else {
        retire(tx, node_id, false)?;
        return Ok(node);
    };
    check_bounds(identity)?;
    let identity = &forget_drained(tx, node_id, identity)?;
    check_cluster(tx, identity, cluster)?;
    check_process(tx, node_id, identity.process)?;
    let known: Option<Known> = tx.get(&row::node_identity(node_id))?;
    let mut lost = Vec::new();
    match (&before, &known) {
        (Some(before), Some(known)) => {
            lost = check_volumes(tx, &body.node, identity, before, known)?;
            if !may_replace_at_once(identity, before, known) {
                check_gone(before, incumbent(before))?;
            }
        }
        (Some(_), None) => check_first_volumes(tx, node_id, identity)?,
        (None, _) => {}
    }
    let mut known = known.unwrap_or_default();
    if known.process != Some(identity.process) {
        retire(tx, node_id, false)?;
        note_storage(tx, node_id, identity, &mut known, lost, now_millis)?;
    } else if known.was_draining || before.is_some_and(|node| node.status.lifecycle == Lifecycle::Draining) {
        node.status.lifecycle = Lifecycle::Draining;
    }
    node.status.storage = known.storage.clone();
    tx.put(row::node(node_id), &node);
    let mut volumes = identity.volumes.clone();
    if volumes.is_empty() {
        // A run without storage must not clear the way for an empty directory.
        volumes.extend(known.volumes.into_iter().filter(|v| !identity.lost_volumes.contains(&v.id)));
    }
    let (locks, drives) = (identity.locks.clone(), identity.drives.clone());
    let known =
        Known { process: Some(identity.process), volumes, locks, drives, was_draining: false, ..known };
    tx.put(row::node_identity(node_id), &known);
    Ok(node)
}

/// Whether the claimant need not wait for the registered process to fall silent. Volume ids and addresses prove
/// nothing, because a disk image has them too.
fn may_replace_at_once(claimant: &NodeIdentity, node: &Node, known: &Known) -> bool {
    let has_ended = known.process == claimant.stopped_process
        || known.locks.iter().any(|lock| claimant.locks.contains(lock));
    let is_given_up = !known.volumes.is_empty()
        && known.volumes.iter().all(|volume| claimant.lost_volumes.contains(&volume.id));
    // A catalog from before 0.1.2 has no locks, and a restored one may know a process from long ago.
    let cannot_prove = known.locks.is_empty() || claimant.locks.is_empty() || !recovery::has_registered(node);
    known.process.is_none_or(|process| process == claimant.process)
        || has_ended
        || is_given_up
        || (cannot_prove && !known.volumes.iter().any(|volume| has_older_copy(claimant, volume)))
}

fn has_older_copy(identity: &NodeIdentity, known: &NodeVolume) -> bool {
    identity.volumes.iter().any(|volume| volume.id == known.id && volume.counter < known.counter)
}

fn check_gone(node: &Node, incumbent: Incumbent) -> Result<(), RegistryError> {
    let (node_id, address) = (&node.node_id, &node.spec.advertise_addr);
    match incumbent {
        Incumbent::Gone => Ok(()),
        Incumbent::MayBeAlive => Err(RegistryError::Rejected(
            Rejection::NodeInUse,
            format!("node {node_id} may still be running at {address}; waiting for its lease to expire"),
        )),
        Incumbent::Alive => Err(RegistryError::Rejected(
            Rejection::Superseded,
            format!(
                "node {node_id} is running at {address}, and this broker is a duplicate of it; give each broker its own \
                 --node-id and data"
            ),
        )),
    }
}

/// Returns `identity` with the drained volumes among those that it may lack, and ends the drains of those that it lacks.
fn forget_drained(
    tx: &mut Tx<'_>,
    node_id: &str,
    identity: &NodeIdentity,
) -> Result<NodeIdentity, StoreError> {
    let mut identity = identity.clone();
    if let Some(mut queue) = tx.get::<VolumeQueue>(&row::node_volumes(node_id))? {
        let is_gone =
            |id: &String, empty: &mut bool| *empty && identity.volumes.iter().all(|volume| volume.id != *id);
        let gone: Vec<String> = queue.draining.extract_if(.., is_gone).map(|(id, _)| id).collect();
        identity.lost_volumes.extend(gone);
        tx.put(row::node_volumes(node_id), &queue);
    }
    Ok(identity)
}

/// Records which volumes a new process lacks, and takes its votes away if a volume was rolled back.
fn note_storage(
    tx: &mut Tx<'_>,
    node_id: &str,
    identity: &NodeIdentity,
    known: &mut Known,
    lost: Vec<NodeVolume>,
    now_millis: u64,
) -> Result<(), StoreError> {
    let presented = |id: &String| identity.volumes.iter().find(|volume| volume.id == *id);
    let rolled_back = |old: &&NodeVolume| has_older_copy(identity, old);
    if let Some(volume) =
        known.volumes.iter().chain(known.missing.iter().map(|missing| &missing.volume)).find(rolled_back)
    {
        known.storage.id_mask = RandomId(known.storage.id_mask.0.max(now_millis) + 1);
        let message = format!(
            "volume {} is an older copy; its replicas vote again once they have caught up",
            volume.id
        );
        events::record(tx, now_millis, "volume_rolled_back", node_id, message)?;
    }
    let first = |id: &String| known.first_incarnations.get(id).copied().unwrap_or(0);
    for volume in lost {
        let message = format!("volume {} is gone; its replicated shards are rebuilt", volume.id);
        events::record(tx, now_millis, "volume_missing", node_id, message)?;
        let incarnations = first(&volume.id)..tx.counter(Counter::Incarnation)?;
        known.missing.insert(0, Missing { volume, incarnations });
    }
    known.missing.retain(|Missing { volume, .. }| {
        presented(&volume.id).is_none() && !identity.lost_volumes.contains(&volume.id)
    });
    known.missing.truncate(NODE_VOLUMES_MAX);
    let rows = if known.missing.is_empty() { Vec::new() } else { logged(tx, node_id)? };
    let mut storage = NodeStorage { id_mask: known.storage.id_mask, ..NodeStorage::default() };
    for Missing { volume, incarnations } in &mut known.missing {
        // A volume that held only replicas needs no operator.
        if rows.iter().any(|row| row.quorum.is_none() && incarnations.contains(&row.incarnation)) {
            storage.missing_volumes.push(volume.id.clone());
            storage.missing_below = storage.missing_below.max(incarnations.end);
        } else {
            *incarnations = 0..0;
        }
    }
    // A volume that the node has never presented is new, unless it was in use before it got its id.
    let seen = |id: &String| {
        known.volumes.iter().any(|old| old.id == *id) || known.storage.missing_volumes.contains(id)
    };
    let firsts = identity.volumes.iter().map(|NodeVolume { id, inherited, .. }| {
        (
            id.clone(),
            if seen(id) || *inherited { first(id).min(storage.missing_below) } else { storage.missing_below },
        )
    });
    known.first_incarnations = firsts.collect();
    storage.all_missing = storage.missing_below > 0
        && known.first_incarnations.values().all(|first| *first == storage.missing_below);
    known.storage = storage;
    Ok(())
}

/// The volumes that the node presented when it last registered.
pub(crate) fn registered_volumes(tx: &mut Tx<'_>, node_id: &str) -> Result<Vec<NodeVolume>, StoreError> {
    Ok(tx.get::<Known>(&row::node_identity(node_id))?.unwrap_or_default().volumes)
}

/// The directories in which the node was last configured to keep logs. A catalog from before 0.1.2 has only its volumes.
pub(crate) fn registered_drives(tx: &mut Tx<'_>, node_id: &str) -> Result<Vec<Drive>, StoreError> {
    let Known { drives, volumes, .. } = tx.get(&row::node_identity(node_id))?.unwrap_or_default();
    let guess = |NodeVolume { path, .. }| Drive {
        is_default: path.ends_with("/broker/log"),
        mount_point: None,
        path,
    };
    Ok(if drives.is_empty() { volumes.into_iter().map(guess).collect() } else { drives })
}

/// Stores the counter that the node's current registration has written to all its volumes.
pub(crate) fn store_counter(
    tx: &mut Tx<'_>,
    node_id: &str,
    incarnation: u64,
    counter: u64,
) -> Result<(), RegistryError> {
    let current =
        tx.get::<Node>(&row::node(node_id))?.is_some_and(|node| node.status.incarnation == incarnation);
    if let Some(mut known) = tx.get::<Known>(&row::node_identity(node_id))?.filter(|_| current) {
        known.volumes.iter_mut().for_each(|volume| volume.counter = volume.counter.max(counter));
        tx.put(row::node_identity(node_id), &known);
    }
    Ok(())
}

/// Bars the node's current process from registering again.
pub(super) fn retire(tx: &mut Tx<'_>, node_id: &str, deregistered: bool) -> Result<(), StoreError> {
    let Some(mut known) = tx.get::<Known>(&row::node_identity(node_id))? else { return Ok(()) };
    let Some(process) = known.process.take() else { return Ok(()) };
    let mut retired: VecDeque<Retired> = tx.get(&row::retired_processes())?.unwrap_or_default();
    retired.push_front(Retired { node_id: node_id.to_owned(), process, deregistered });
    retired.truncate(RETIRED_PROCESSES_MAX);
    tx.put(row::retired_processes(), &retired);
    tx.put(row::node_identity(node_id), &known);
    Ok(())
}

/// Makes the node's current process resume draining if it registers again.
pub(super) fn remember_drain(tx: &mut Tx<'_>, node_id: &str) -> Result<(), StoreError> {
    if let Some(known) = tx.get::<Known>(&row::node_identity(node_id))? {
        tx.put(row::node_identity(node_id), &Known { was_draining: true, ..known });
    }
    Ok(())
}

fn check_bounds(identity: &NodeIdentity) -> Result<(), RegistryError> {
    let too_long = |volume: &NodeVolume| volume.id.len().max(volume.path.len()) > PATH_BYTES_MAX;
    if identity.volumes.len() > NODE_VOLUMES_MAX || identity.volumes.iter().any(too_long) {
        return Err(RegistryError::Invalid("too many volumes, or a volume's id or path is too long"));
    }
    let is_long =
        |drive: &Drive| drive.mount_point.iter().chain([&drive.path]).any(|path| path.len() > PATH_BYTES_MAX);
    if identity.drives.len() > NODE_VOLUMES_MAX || identity.drives.iter().any(is_long) {
        return Err(RegistryError::Invalid("too many drives, or a drive's path is too long"));
    }
    if identity.locks.len() > NODE_VOLUMES_MAX + 1
        || identity.locks.iter().any(|lock| lock.len() > PATH_BYTES_MAX)
    {
        return Err(RegistryError::Invalid("too many locks, or a lock's name is too long"));
    }
    if identity.incarnations.len() > NODE_INCARNATIONS_MAX {
        return Err(RegistryError::Invalid("too many incarnations"));
    }
    Ok(())
}

fn check_cluster(tx: &mut Tx<'_>, identity: &NodeIdentity, cluster: &str) -> Result<(), RegistryError> {
    let unlabeled = identity.clusters.is_empty() && !identity.incarnations.is_empty();
    let foreign = match unlabeled {
        true => !knows_any(tx, &identity.incarnations)? && !identity.adopts(cluster),
        false => identity.other_owner(cluster).is_some(),
    };
    if !foreign {
        return Ok(());
    }
    let message = format!(
        "the broker's logs belong to another cluster; to move them here, start it with `--adopt-cluster {cluster}`"
    );
    Err(RegistryError::Rejected(Rejection::ClusterMismatch, message))
}

/// Recognizes logs that predate cluster ids. A catalog counts incarnations from its creation time in microseconds, so
/// two catalogs have none in common.
fn knows_any(tx: &mut Tx<'_>, incarnations: &[u64]) -> Result<bool, StoreError> {
    migrate::backfill_tombstones(tx, incarnations)?;
    let streams = tx.list::<Stream>(&row::streams())?.into_iter().map(|stream| stream.incarnation);
    let caches = tx.list::<Cache>(&row::caches())?.into_iter().map(|cache| cache.incarnation);
    let live: BTreeSet<u64> = streams.chain(caches).collect();
    for incarnation in incarnations {
        if live.contains(incarnation) || !tombstones::of(tx, *incarnation)?.is_empty() {
            return Ok(true);
        }
    }
    Ok(false)
}

fn check_process(tx: &mut Tx<'_>, node_id: &str, process: u64) -> Result<(), RegistryError> {
    let retired: Vec<Retired> = tx.get(&row::retired_processes())?.unwrap_or_default();
    match retired.iter().find(|retired| retired.node_id == node_id && retired.process == process) {
        None => Ok(()),
        Some(Retired { deregistered: true, .. }) => Err(RegistryError::Rejected(
            Rejection::Deregistered,
            format!("node {node_id} was deregistered; restart the broker to rejoin the cluster"),
        )),
        Some(_) => Err(RegistryError::Rejected(
            Rejection::Superseded,
            format!("a newer process has registered as node {node_id}; give each broker its own --node-id"),
        )),
    }
}

/// Returns the volumes that the broker may start without, although they had logs.
fn check_volumes(
    tx: &mut Tx<'_>,
    node: &RegisterNode,
    identity: &NodeIdentity,
    before: &Node,
    known: &Known,
) -> Result<Vec<NodeVolume>, RegistryError> {
    let node_id = &node.node_id;
    let accounted_for = |id: &String| {
        identity.volumes.iter().any(|volume| volume.id == *id) || identity.lost_volumes.contains(id)
    };
    if known.volumes.iter().any(|recorded| identity.volumes.iter().all(|volume| volume.id != recorded.id)) {
        check_not_swapped(tx, node_id, identity)?;
    }
    let missing: Vec<&NodeVolume> = known.volumes.iter().filter(|v| !accounted_for(&v.id)).collect();
    if missing.is_empty() || known.process == Some(identity.process) {
        return Ok(Vec::new());
    }
    // A broker without storage refuses durable streams by itself, but would serve caches empty.
    let at_risk = |row: &Assignment| row.key.kind == ResourceKind::Cache || !identity.volumes.is_empty();
    let logged = logged(tx, node_id)?;
    let rejoins = !identity.volumes.is_empty()
        && logged.iter().any(|row| row.quorum.is_some() && !row.replicas.is_empty());
    if !rejoins && logged.iter().any(at_risk) {
        let names: Vec<String> = missing.iter().map(|v| format!("{} (last at {})", v.id, v.path)).collect();
        let ids = identity.lost_volumes.iter().chain(missing.iter().map(|volume| &volume.id));
        let ids: Vec<&str> = ids.map(String::as_str).collect();
        return Err(volume_missing(node_id, &format!("volume {}", names.join(" and ")), &ids.join(",")));
    }
    // Holding one of the volumes, or the address, suggests a restart rather than a second broker with the same id.
    let restarted =
        missing.len() < known.volumes.len() || before.spec.advertise_addr == node.spec.advertise_addr;
    if restarted || matches!(before.status.lifecycle, Lifecycle::Down | Lifecycle::Left) {
        return Ok(missing.into_iter().filter(|_| rejoins).cloned().collect());
    }
    let message = format!(
        "node {node_id} is live at {} with other storage. Give each broker its own --node-id; if that broker has \
         stopped, wait for its lease to expire or run `felix node deregister {node_id}`",
        before.spec.advertise_addr
    );
    Err(RegistryError::Rejected(Rejection::NodeInUse, message))
}

/// A broker that has another broker's volume in place of its own was started on the wrong directory. Accepting that as a
/// loss would cost both brokers their votes.
fn check_not_swapped(tx: &mut Tx<'_>, node_id: &str, identity: &NodeIdentity) -> Result<(), RegistryError> {
    for other in tx.list::<Node>(&row::nodes())? {
        let owner = &other.node_id;
        let Some(known) = tx.get::<Known>(&row::node_identity(owner))? else { continue };
        let taken = identity
            .volumes
            .iter()
            .find(|volume| known.volumes.iter().any(|recorded| recorded.id == volume.id));
        if let Some(NodeVolume { id, path, .. }) = taken
            && owner != node_id
            && other.status.lifecycle != Lifecycle::Left
        {
            let message = format!(
                "volume {id} at {path} belongs to node {owner}, not {node_id}. Check --data-dir, --storage-dir and \
                 --node-id; if {owner} is retired, run `felix node deregister {owner}` first"
            );
            return Err(RegistryError::Rejected(Rejection::VolumeMissing, message));
        }
    }
    Ok(())
}

/// The node last registered without volume ids, so only entirely new storage can be detected.
fn check_first_volumes(tx: &mut Tx<'_>, node_id: &str, identity: &NodeIdentity) -> Result<(), RegistryError> {
    let all_new = !identity.volumes.is_empty()
        && identity.incarnations.is_empty()
        && identity.volumes.iter().all(|volume| !volume.inherited);
    let accepted = identity.lost_volumes.iter().any(|id| id == UNKNOWN_VOLUME);
    if all_new && !accepted && !logged(tx, node_id)?.is_empty() {
        return Err(volume_missing(node_id, "the volume it used before", UNKNOWN_VOLUME));
    }
    Ok(())
}

fn volume_missing(node_id: &str, what: &str, ids: &str) -> RegistryError {
    let message = format!(
        "node {node_id} has durable shards, but this broker lacks {what}. Check --data-dir, --storage-dir and \
         --node-id, and that the drive is mounted. If the data is lost, start with `--accept-lost-volume {ids}`: \
         its shards then restart empty"
    );
    RegistryError::Rejected(Rejection::VolumeMissing, message)
}

/// The node's shards of durable streams and of caches.
fn logged(tx: &mut Tx<'_>, node_id: &str) -> Result<Vec<Assignment>, StoreError> {
    let mut durable = BTreeSet::new();
    for stream in tx.list::<Stream>(&row::streams())? {
        if stream.durable || tx.get(&row::once_durable(stream.incarnation))?.unwrap_or(false) {
            durable.insert(stream.incarnation);
        }
    }
    let assignments = tx.list::<Assignment>(&row::assignments())?.into_iter();
    let has_log = |a: &Assignment| a.key.kind == ResourceKind::Cache || durable.contains(&a.incarnation);
    Ok(assignments.filter(|a| a.has_member(node_id) && has_log(a)).collect())
}
