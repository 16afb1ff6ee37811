//! The control plane's two loops: placing shards, and marking silent brokers down. Scope: one each per process.
//! Owns: when to act. The decisions are `placement`, `assignment`, `lease` and `registry`.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;

use felix_control::{Assignment, Cache, Lifecycle, Node, ResourceKind, Stream};
use tokio::time::{MissedTickBehavior, interval};

use crate::blocking;
use crate::brokers::features;
use crate::brokers::lease::Leases;
use crate::brokers::registry::{self, RegistryError};
use crate::catalog::redundancy::Redundancy;
use crate::clock;
use crate::placement::assignment::{self, Applied, ApplyError, PLACEMENTS_PER_WRITE_MAX, PlacementToken};
use crate::placement::cores::{self, ShardCores};
use crate::placement::supervisor::Supervisor;
use crate::placement::{
    self, NodeFacts, Placement, Plan, PlannedPlacement, ShardFacts, Standing, Unplaceable, balancer, failover,
};
use crate::process::metrics::NodeLabels;
use crate::process::plane::ControlPlane;
use crate::store::ledger::{Ledger, WriteError, parse};
use crate::store::{StoreError, Want, row};

/// Shortest pause between two passes, so that a burst of creations is placed together.
const PASS_PAUSE_MIN: Duration = Duration::from_millis(5);
/// How long after a registration a shard waits for more brokers before it settles for fewer replicas.
const STARTUP_WAIT_MS: u64 = 3_000;
/// How often such a shard is planned again.
const STARTUP_POLL: Duration = Duration::from_millis(100);

/// Places shards and appoints their leaders until the process drains.
pub async fn place_shards(plane: Arc<ControlPlane>) {
    if !wait_for_baseline(&plane).await {
        return;
    }
    let token = loop {
        match plane.ledger.write(assignment::take_over).await {
            Ok(token) => break token,
            Err(WriteError::Busy) if plane.is_draining() => return,
            Err(WriteError::Busy) => tokio::time::sleep(PASS_PAUSE_MIN).await,
            Err(WriteError::Store(error)) => return plane.note_store_failure(&error),
        }
    };
    plane.metrics.placement_lease_held.set(1);
    tokio::join!(failover::run(&plane, token), balancer::run(&plane, token), run_passes(&plane, token));
}

/// Waits until no broker older than 0.1.3 serves. Such a broker would misread assignments, and the others open no shard
/// meanwhile. Returns false if the process drains first, or the store fails.
async fn wait_for_baseline(plane: &ControlPlane) -> bool {
    let (mut drain, mut nodes) = (plane.drain_signal(), plane.ledger.watch_nodes());
    loop {
        match plane.ledger.view(|tx| features::outdated_brokers(tx)) {
            Ok(brokers) if brokers.is_empty() => return true,
            Ok(brokers) => tracing::warn!(
                ?brokers,
                "placing no shard while brokers older than 0.1.3 are registered; stop or upgrade them"
            ),
            Err(error) => {
                plane.note_store_failure(&error);
                return false;
            }
        }
        tokio::select! {
            _ = nodes.changed() => {}
            _ = drain.wait_for(|draining| *draining) => return false,
        }
    }
}

/// Runs a pass at once when woken, and on a timer.
async fn run_passes(plane: &Arc<ControlPlane>, token: PlacementToken) {
    let mut timer = interval(plane.settings.reconcile_interval);
    timer.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut drain = plane.drain_signal();
    loop {
        tokio::select! {
            _ = timer.tick() => {}
            () = plane.placement_wanted() => {}
            _ = drain.wait_for(|draining| *draining) => return,
        }
        let began = clock::since_boot();
        match run_pass(plane, token).await {
            // A plan that reached the cap may have left failovers for the next pass.
            Ok(Applied { stale: 0, written }) if written < placement::FAILOVERS_PER_PLAN_MAX => {}
            Ok(_) => plane.wake_placement(),
            Err(ApplyError::Fenced) => {
                tracing::warn!("another instance took over placement");
                plane.metrics.placement_lease_held.set(0);
                plane.metrics.placement_writes_fenced.inc();
                return;
            }
            Err(ApplyError::Write(WriteError::Busy)) => plane.wake_placement(),
            Err(ApplyError::Write(WriteError::Store(error))) => plane.note_store_failure(&error),
        }
        // Sleep as long as the pass took, so that placement uses at most half a core.
        let took = clock::since_boot().saturating_sub(began);
        tokio::time::sleep(took.max(PASS_PAUSE_MIN)).await;
    }
}

/// One pass: reads the facts, plans, writes.
pub async fn run_pass(plane: &Arc<ControlPlane>, token: PlacementToken) -> Result<Applied, ApplyError> {
    let plan = plan(plane).await?;
    let count = |n: usize| i64::try_from(n).unwrap_or(i64::MAX);
    plane.metrics.shards_unplaceable.set(count(plan.unplaceable.len()));
    let mut total = Applied::default();
    for placements in plan.placements.chunks(PLACEMENTS_PER_WRITE_MAX).take_while(|_| !plane.is_draining()) {
        let placements = placements.to_vec();
        let applied = plane.ledger.write(move |tx| assignment::apply(tx, token, &placements)).await?;
        total.written += applied.written;
        total.stale += applied.stale;
    }
    if total != Applied::default() {
        tracing::info!(written = total.written, stale = total.stale, "placed shards");
    }
    if plan.unplaceable.iter().any(|(_, why)| *why == Unplaceable::ClusterStarting) {
        tokio::time::sleep(STARTUP_POLL).await;
        plane.wake_placement();
    }
    Ok(total)
}

/// Plans the shards that need a broker, without writing.
pub(crate) async fn plan(plane: &Arc<ControlPlane>) -> Result<Plan, StoreError> {
    let reading = Arc::clone(plane);
    blocking::run(move || plan_pass(&reading)).await
}

fn plan_pass(plane: &ControlPlane) -> Result<Plan, StoreError> {
    let everything = |prefix: Vec<u8>| Want::under(&prefix, usize::MAX);
    let wants = [row::nodes(), row::streams(), row::caches(), row::assignments()].map(everything);
    let [nodes, streams, caches, assignments] = <[_; 4]>::try_from(plane.ledger.read(&wants)?)
        .map_err(|_| StoreError::Damaged("a read returned the wrong number of ranges".to_owned()))?;
    let nodes: Vec<Node> = nodes.iter().map(|(_, row)| parse(row)).collect::<Result<_, _>>()?;
    count_nodes(plane, &nodes);
    let now = clock::since_boot();
    let facts: Vec<NodeFacts> = plane.supervise(|supervisor, _| {
        let leases = plane.leases();
        nodes.iter().map(|node| facts_of(node, &leases, supervisor, now)).collect()
    })?;
    let mut shards = Vec::with_capacity(assignments.len());
    for (_, row) in &caches {
        shards.extend(shards_of_cache(&parse(row)?));
    }
    for (_, row) in &streams {
        let stream: Stream = parse(row)?;
        let once_durable = plane.ledger.get(row::once_durable(stream.incarnation))?.unwrap_or(false);
        shards.extend(shards_of_stream(&stream, once_durable));
    }
    let diskless = Vec::from_iter(nodes.iter().filter(|node| registry::is_memory_only(node)));
    for shard in shards.iter_mut().filter(|shard| shard.has_log) {
        shard.storeless.extend(diskless.iter().map(|node| node.node_id.clone()));
    }
    plane.supervise(|supervisor, _| {
        for shard in &mut shards {
            shard
                .storeless
                .extend(supervisor.without_store(shard.incarnation).into_iter().flatten().cloned());
        }
    })?;
    shards.sort_unstable_by(|a, b| a.key.cmp(&b.key));
    let may_still_lead = |node: &&Node| plane.leases().may_still_lead(node, now);
    let unfenced: HashSet<&String> = nodes.iter().filter(may_still_lead).map(|node| &node.node_id).collect();
    // Both lists are sorted by key. Parsing one row at a time keeps a second copy of them out of memory.
    let mut rest = shards.iter_mut().peekable();
    for (_, row) in assignments {
        let Assignment { key, leader, replicas, generation, quorum, .. } = parse(&row)?;
        while rest.next_if(|shard| shard.key < key).is_some() {}
        if let Some(shard) = rest.next_if(|shard| shard.key == key) {
            // Like a log, what it acknowledges exists nowhere else.
            shard.has_log |= unfenced.contains(&leader);
            shard.placement = Some(Placement { leader, replicas, generation, quorum });
        }
    }
    let mut plan = placement::plan(&facts, &shards);
    plane.supervise(|supervisor, _| choose_cores(&mut plan.placements, supervisor))?;
    Ok(plan)
}

/// Spreads the leaders of new replicated shards over the cores, around those that their streams already have.
fn choose_cores(placements: &mut [PlannedPlacement], supervisor: &Supervisor) {
    for placements in placements.chunk_by_mut(|a, b| a.incarnation == b.incarnation) {
        let shards = placements.iter().map(|placement| ShardCores {
            key: &placement.key,
            members: std::iter::once(&placement.leader)
                .chain(&placement.replicas)
                .map(String::as_str)
                .collect(),
            core: None,
            movable: placement.quorum.is_some(),
        });
        let placed = supervisor.rows_of(placements[0].incarnation).filter(|row| row.quorum.is_some());
        let mut shards = Vec::from_iter(shards.chain(placed.map(|row| ShardCores::of(row, false))));
        cores::spread(&mut shards, |node_id| supervisor.cores(node_id));
        let chosen = Vec::from_iter(shards.iter().map(|shard| shard.core));
        placements.iter_mut().zip(chosen).for_each(|(placement, core)| placement.core = core);
    }
}

fn facts_of(node: &Node, leases: &Leases, supervisor: &Supervisor, now: Duration) -> NodeFacts {
    let (late, over) = (leases.is_late(node, now), leases.is_over(node, now));
    let standing = match node.status.lifecycle {
        Lifecycle::Live if !late && !supervisor.is_cut_off_from_clients(&node.node_id) => Standing::Eligible,
        Lifecycle::Live | Lifecycle::Draining => Standing::Serving,
        Lifecycle::Left if !over => Standing::Serving,
        Lifecycle::Left | Lifecycle::Down => Standing::Gone,
    };
    NodeFacts {
        node_id: node.node_id.clone(),
        region: node.spec.region.clone(),
        zone: node.spec.zone.clone(),
        shards_max: node.spec.capacity.max_shards,
        shards_preferred: node.shards_preferred(),
        standing,
        replicates: node.replicates(),
        just_started: clock::wall_millis().abs_diff(node.status.registered_at_millis) < STARTUP_WAIT_MS,
        cores: node.status.process.map_or(1, |process| process.cores),
        bridged_from: supervisor.policy.bridges.sources(&node.spec.region).cloned().collect(),
        full: supervisor.room_bytes(&node.node_id, now) == Some(0)
            || supervisor.shortfall_bytes(&node.node_id) > 0,
    }
}

fn shards_of_stream(stream: &Stream, once_durable: bool) -> impl Iterator<Item = ShardFacts> {
    let fact = |shard| ShardFacts {
        key: felix_control::AssignmentKey {
            tenant_id: stream.tenant_id.clone(),
            namespace: stream.namespace.clone(),
            kind: ResourceKind::Stream,
            stream: stream.stream.clone(),
            shard,
        },
        incarnation: stream.incarnation,
        replication_factor: stream.replication_factor,
        region: stream.region.clone(),
        routing: stream.routing,
        has_log: stream.durable || once_durable,
        wants_quorum: Redundancy::from(stream).wants_quorum(),
        storeless: Vec::new(),
        placement: None,
    };
    (0..stream.shards).map(fact).collect::<Vec<_>>().into_iter()
}

fn shards_of_cache(cache: &Cache) -> impl Iterator<Item = ShardFacts> {
    let fact = |shard| ShardFacts {
        key: felix_control::AssignmentKey {
            tenant_id: cache.tenant_id.clone(),
            namespace: cache.namespace.clone(),
            kind: ResourceKind::Cache,
            stream: cache.cache.clone(),
            shard,
        },
        incarnation: cache.incarnation,
        replication_factor: cache.replication_factor,
        region: cache.region.clone(),
        routing: None,
        // Whether a cache has a log is the broker's setting. Assuming that it does is safe either way.
        has_log: true,
        wants_quorum: Redundancy::from(cache).wants_quorum(),
        storeless: Vec::new(),
        placement: None,
    };
    (0..cache.shards).map(fact).collect::<Vec<_>>().into_iter()
}

fn count_nodes(plane: &ControlPlane, nodes: &[Node]) {
    for lifecycle in [Lifecycle::Live, Lifecycle::Draining, Lifecycle::Down, Lifecycle::Left] {
        let count = nodes.iter().filter(|node| node.status.lifecycle == lifecycle).count();
        let labels = NodeLabels { lifecycle: lifecycle.as_str().to_owned() };
        plane.metrics.node_count.get_or_create(&labels).set(i64::try_from(count).unwrap_or(i64::MAX));
    }
}

/// Marks silent brokers down, and stores what the next instance must know, until the process drains.
pub async fn sweep_leases(plane: Arc<ControlPlane>) {
    let mut timer = interval(plane.settings.sweep_interval);
    timer.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut drain = plane.drain_signal();
    loop {
        tokio::select! {
            _ = timer.tick() => {}
            _ = drain.wait_for(|draining| *draining) => return,
        }
        if let Err(RegistryError::Write(WriteError::Store(error))) = sweep(&plane, clock::since_boot()).await
        {
            plane.note_store_failure(&error);
        }
        if let Err(WriteError::Store(error)) = store_observations(&plane).await {
            plane.note_store_failure(&error);
        }
    }
}

async fn store_observations(plane: &Arc<ControlPlane>) -> Result<(), WriteError> {
    let observed = plane.with_loads(|_, supervisor, _| supervisor.observations()).await?;
    if observed == plane.ledger.get(row::observations())?.unwrap_or_default() {
        return Ok(());
    }
    let written = plane.ledger.write(move |tx| {
        tx.put(row::observations(), &observed);
        Ok(())
    });
    written.await
}

/// Marks down every broker that is silent past lease and margin at `now` (since boot), and returns how many.
pub async fn sweep(plane: &Arc<ControlPlane>, now: Duration) -> Result<usize, RegistryError> {
    let nodes: Vec<Node> = list_nodes(&plane.ledger)?;
    plane.leases().suppose_majorities(&nodes, now);
    let before = now.saturating_sub(plane.settings.sweep_interval);
    let has_lapsed =
        |leases: &Leases, node| leases.may_still_lead(node, before) && !leases.may_still_lead(node, now);
    if nodes.iter().any(|node| has_lapsed(&plane.leases(), node)) {
        plane.wake_placement();
    }
    let mut count = 0;
    for node in nodes {
        let heard_at = plane.leases().last_heard_millis(&node, now, clock::wall_millis());
        if !plane.leases().condemn(&node, now) {
            continue;
        }
        let incarnation = node.status.incarnation;
        let node_id = node.node_id.clone();
        let marked = plane.ledger.write(move |tx| {
            registry::store_heartbeat(tx, &node_id, heard_at)?;
            registry::mark_down(tx, &node_id, incarnation)
        });
        if marked.await? {
            tracing::warn!(
                node = node.node_id,
                incarnation,
                "marked a broker down because its lease expired"
            );
            plane.metrics.node_expiry.inc();
            plane.metrics.node_transitions.inc();
            plane.wake_placement();
            count += 1;
        }
    }
    Ok(count)
}

fn list_nodes(ledger: &Ledger) -> Result<Vec<Node>, StoreError> {
    ledger.list(&row::nodes())
}
