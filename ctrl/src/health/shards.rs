//! Findings about the shards of one stream or cache.
//! Invariants: a shard that is not serving, or that lacks a sound replica, has a finding that names it.
//!
//! Besides `{nodes}`, the texts may contain `{places}` (brokers with their volumes), `{volume}` (the first of those),
//! `{stale}` (brokers whose replicas are not intact), `{shard}` (the arguments that select the first shard in a command) and
//! `{shards}` (the same, or `--all` for several).

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use felix_control::storage::VolumeSample;
use felix_control::{ClusterHealth, Definition, Finding, KAFKA_NAMESPACE, ResourceKind, ShardRef};

use super::{CRITICAL, INFO, Kind, WARNING, readiness, removals, storage};
use crate::limits::VOTERS_MAX;
use crate::placement::supervisor::{Condition, ReplicaCondition, ReplicaState, ShardState, Supervisor};

/// The shards that one finding lists by number.
const LISTED_MAX: usize = 16;

const UNASSIGNED: Kind = Kind {
    severity: CRITICAL,
    code: "unassigned",
    problem: "not assigned to a broker",
    action: "start a broker in its region, or raise the capacity.max_shards of a node over REST",
};
const LEADER_UNAVAILABLE: Kind = Kind {
    severity: CRITICAL,
    code: "leader_unavailable",
    problem: "unavailable; the only replica is on {nodes}",
    action: "start {nodes}; if its disk is lost, run `felix placement abandon {shard}`",
};
const LEADER_UNREACHABLE: Kind = Kind {
    severity: CRITICAL,
    code: "leader_unreachable",
    problem: "unavailable; its leader, {nodes}, does not respond at its client address",
    action: "see `client_address_unreachable` for {nodes}; `felix shard move` takes a shard to another broker",
};
const LOG_LOST: Kind = Kind {
    severity: CRITICAL,
    code: "log_lost",
    problem: "unavailable; the only replica was on a volume that {nodes} lacks",
    action: "restart {nodes} with that volume, or restart the shard empty with `felix placement abandon {shard}`",
};
const SOLE_REPLICA_DAMAGED: Kind = Kind {
    severity: CRITICAL,
    code: "no_sound_replica",
    problem: "unavailable; the only replica, on {nodes}, is damaged",
    action: "stop {nodes}, run `felix-broker repair log {volume}` to keep what is readable, and start it; if that does \
             not help, run `felix placement abandon {shard}`",
};
const SOLE_REPLICA_DEGRADED: Kind = Kind {
    severity: CRITICAL,
    code: "no_sound_replica",
    problem: "the only replica, on {nodes}, has damaged records",
    action: "check the drive; stop {nodes}, run `felix-broker repair log {volume}` to keep what is readable, and start it",
};
const NO_MAJORITY: Kind = Kind {
    severity: CRITICAL,
    code: "no_majority",
    problem: "unavailable; no majority without {nodes}",
    action: "start {nodes}, or check its peer settings, network and log; if the data is lost, run `felix shard \
             promote {shards} --accept-loss`",
};
const LOGS_REFUSED: Kind = Kind {
    problem: "unavailable; no majority, because the logs on {nodes} are too damaged to be opened",
    action: "run `felix shard promote {shards} --accept-loss`, which first says how many records it would discard",
    ..NO_MAJORITY
};
const ALL_LOGS_REFUSED: Kind = Kind {
    problem: "unavailable; the replicas on {nodes} are down, lost or too damaged to vote",
    action: "start any that are down; otherwise stop each damaged broker, run `felix-broker repair log` once on its volume \
             and start it, then run `felix shard promote {shards} --accept-loss`",
    ..NO_MAJORITY
};
const FROZEN: Kind = Kind {
    severity: CRITICAL,
    code: "voters_unverified",
    problem: "unavailable; the catalog was restored or adopted, and too few brokers have confirmed the voters",
    action: "start the brokers that hold it; if some are lost, run `felix shard promote {shards} --accept-loss`, and if \
             all are, `felix placement abandon {shard}`",
};
const ELECTING: Kind = Kind {
    severity: CRITICAL,
    code: "leader_pending",
    problem: "waiting for a leader to start serving",
    action: "if this lasts, start all brokers and check their peer addresses and certificates",
};
const REPLICA_DOWN: Kind = Kind {
    severity: WARNING,
    code: "under_replicated",
    problem: "cannot reach the replica on {nodes}",
    action: "start {nodes}, or check its peer settings, network and log",
};
const REPLICA_LAGGING: Kind = Kind {
    severity: WARNING,
    code: "replica_lagging",
    problem: "catching up on {nodes}",
    action: "if the lag in `felix shard ls` grows, check the disk and network of {nodes}",
};
const REPLICA_LOST: Kind = Kind {
    severity: WARNING,
    code: "replica_lost",
    problem: "the replica on {nodes} lost its files and cannot vote",
    action: "it is rebuilt once the other replicas have a leader; otherwise restart {nodes} on its original volume",
};
const REPLICA_REBUILDING: Kind = Kind {
    severity: WARNING,
    code: "replica_rebuilding",
    problem: "copying the shard to {nodes}, which does not vote yet",
    action: "wait; `felix shard ls` shows the bytes and time left",
};
const REPLICA_DAMAGED: Kind = Kind {
    severity: WARNING,
    code: "replica_damaged",
    problem: "the replica on {nodes} has damaged records",
    action: "it is rebuilt once the others have a majority and a sound leader; check the drive of {nodes}",
};
const REPLICA_REPAIRING: Kind = Kind {
    action: "they are repaired as soon as another replica supplies them; check the drive of {nodes}, and its log if this lasts",
    ..REPLICA_DAMAGED
};
const REPAIR_BLOCKED: Kind = Kind {
    severity: WARNING,
    code: "repair_blocked",
    problem: "the only sound copy of some damaged records may be on {nodes}; their readers wait",
    action: "start {nodes}, after `felix-broker repair log` if it refuses the log; if its disk is lost, start it empty or \
             run `felix node deregister`, which turns those records into a gap",
};
const RECORDS_LOST: Kind = Kind {
    severity: WARNING,
    code: "records_lost",
    problem: "some records were damaged on every replica, and are now a gap",
    action: "`felix cluster events` has their number, and the log of {nodes} their offsets; restore a backup if you need \
             them, and restart {nodes} to clear this finding",
};
const REPLICA_FAILED: Kind = Kind {
    severity: WARNING,
    code: "replica_failed",
    problem: "cannot read or write the logs on {nodes}",
    action: "fix the error in the broker's log, then restart {nodes}",
};
const REPLICA_DIVERGED: Kind = Kind {
    severity: WARNING,
    code: "replica_diverged",
    problem: "the replica on {nodes} conflicts with its leader and has halted",
    action: "it is rebuilt once the other replicas are in sync",
};
const FEWER_REPLICAS: Kind = Kind {
    severity: INFO,
    code: "fewer_replicas",
    problem: "it has fewer replicas than requested",
    action: "see `felix placement plan`; a shard has at most five replicas, and an in-memory one has one",
};
const MISSING_REPLICAS: Kind = Kind {
    severity: WARNING,
    code: "fewer_replicas",
    problem: "it has fewer replicas than requested",
    action: "add a broker, or lower the replication factor; `felix placement plan` shows what is missing",
};
const NO_INTACT_MAJORITY: Kind = Kind {
    severity: CRITICAL,
    code: "no_majority",
    problem: "unavailable; {stale} may have lost writes in a power cut or disk error, so {nodes} may hold the only copy",
    action: "start {nodes}; if that data is lost, run `felix shard promote {shards} --accept-loss`",
};
const NO_SURVIVOR: Kind = Kind {
    severity: CRITICAL,
    code: "no_majority",
    problem: "unavailable; none of the replicas on {nodes} is running",
    action: "start {nodes}, or check their logs; if the data is lost, run `felix placement abandon {shard}`",
};
const NO_SOUND_REPLICA: Kind = Kind {
    severity: CRITICAL,
    code: "no_sound_replica",
    problem: "every replica has damaged records, so none can be rebuilt",
    action: "check the drives of {nodes}; restore a backup, or trim the damaged records and restart those brokers",
};
const CONFLICT: Kind = Kind {
    severity: CRITICAL,
    code: "replica_conflict",
    problem: "acknowledged records were lost, through damage or because a broker ran on an old copy of its disk; the last \
              copy is kept on {nodes}",
    action: "copy the storage directory of {nodes} if you need the records, then run `felix shard discard {shard} \
             --accept-loss`",
};

#[derive(Default)]
struct Affected<'a> {
    shards: BTreeSet<u32>,
    nodes: BTreeSet<&'a str>,
    stale: BTreeSet<&'a str>,
    places: BTreeSet<String>,
    volume: Option<&'a str>,
}

/// What has been found in one stream or cache.
#[derive(Default)]
struct Found<'a> {
    by_kind: BTreeMap<Kind, Affected<'a>>,
    /// The shard that is being checked.
    index: u32,
}

/// Adds the findings and totals of a stream or cache to `health`.
pub(crate) fn check(
    supervisor: &Supervisor,
    resource: &Definition,
    now: Duration,
    health: &mut ClusterHealth,
) {
    let brokers = supervisor.nodes().filter(|node| node.replicates()).count();
    let (wanted, durable) = match resource {
        Definition::Stream(stream) => (stream.replication_factor as usize, stream.durable),
        // Nobody requested these replicas, so a small cluster does not lack them.
        Definition::Cache(cache) if cache.namespace == KAFKA_NAMESPACE => {
            (brokers.min(cache.replication_factor as usize), true)
        }
        Definition::Cache(cache) => (cache.replication_factor as usize, true),
    };
    let possible = if durable { wanted.min(VOTERS_MAX as usize) } else { 1 };
    let clustered = brokers > 1;
    let mut found = Found::default();
    for index in 0..resource.shards() {
        found.index = index;
        health.shards += 1;
        let shard = ShardRef { incarnation: resource.incarnation(), index };
        let Some(condition) = supervisor.condition(shard, now) else {
            health.unavailable_shards += 1;
            found.note(UNASSIGNED);
            continue;
        };
        let (state, replicas) = (condition.state, &condition.replicas);
        let in_sync = replicas.iter().filter(|replica| replica.state == ReplicaState::InSync).count();
        health.replicated_shards += usize::from(replicas.len() > 1);
        let unreachable = supervisor.unreachable_leader(&condition);
        if let Some(leader) = unreachable {
            found.note(LEADER_UNREACHABLE).nodes.insert(leader);
        }
        health.unavailable_shards += usize::from(state != ShardState::Serving || unreachable.is_some());
        health.under_replicated_shards += usize::from(wanted > 1 && in_sync < wanted);
        health.max_lag = replicas.iter().filter_map(|replica| replica.lag).fold(health.max_lag, u64::max);
        let quorum = supervisor.row(shard).and_then(|row| row.quorum.as_ref());
        match state {
            ShardState::Frozen => _ = found.note(FROZEN),
            ShardState::Creating | ShardState::Electing => _ = found.note(ELECTING),
            ShardState::Unavailable => found.note_outage(&condition, supervisor.has_survivor(shard, now)),
            _ if replicas.len() < possible && (clustered || quorum.is_some()) => {
                _ = found.note(MISSING_REPLICAS)
            }
            _ if replicas.len() < wanted => _ = found.note(FEWER_REPLICAS),
            _ => {}
        }
        found.note_replicas(&condition);
        if state == ShardState::Serving {
            found.note_members(supervisor, shard, replicas);
        }
        for node_id in supervisor.gap_reporters(shard) {
            found.note(RECORDS_LOST).nodes.insert(node_id);
        }
        if let [replica] = replicas[..] {
            found.note_sole_damage(replica, supervisor.volumes(replica.node_id));
        }
        for replica in quorum.iter().flat_map(|quorum| &quorum.conflicts) {
            found.note(CONFLICT).nodes.insert(&replica.node_id);
        }
    }
    health
        .findings
        .extend(found.by_kind.into_iter().map(|(kind, affected)| affected.finding(kind, resource)));
}

impl<'a> Found<'a> {
    fn note(&mut self, kind: Kind) -> &mut Affected<'a> {
        let affected = self.by_kind.entry(kind).or_default();
        affected.shards.insert(self.index);
        affected
    }

    fn note_outage(&mut self, Condition { replicas, .. }: &Condition<'a>, has_survivor: bool) {
        let is_stale = |replica: &ReplicaCondition<'_>| replica.state == ReplicaState::NotIntact;
        let is_refused = |replica: &ReplicaCondition<'_>| replica.state == ReplicaState::Damaged;
        let kind = match replicas[..] {
            // These have their own findings.
            [ReplicaCondition { state: ReplicaState::Impaired(_) | ReplicaState::Damaged, .. }] => return,
            [ReplicaCondition { state: ReplicaState::Lost, .. }] => LOG_LOST,
            [_] => LEADER_UNAVAILABLE,
            _ if replicas.iter().any(is_refused)
                && !replicas.iter().any(|replica| replica.state.can_vote() || is_stale(replica)) =>
            {
                ALL_LOGS_REFUSED
            }
            _ if !has_survivor => NO_SURVIVOR,
            _ if replicas.iter().any(is_stale) => NO_INTACT_MAJORITY,
            _ if replicas.iter().all(|replica| replica.state.can_vote() || is_refused(replica))
                && replicas.iter().any(is_refused) =>
            {
                LOGS_REFUSED
            }
            _ => NO_MAJORITY,
        };
        let Affected { nodes, stale, .. } = self.note(kind);
        for replica in replicas.iter().filter(|replica| !replica.state.can_vote()) {
            if is_stale(replica) { &mut *stale } else { &mut *nodes }.insert(replica.node_id);
        }
    }

    /// Damage to a shard's only replica needs a repair, as in an unreplicated log.
    fn note_sole_damage(&mut self, replica: ReplicaCondition<'a>, volumes: &'a [VolumeSample]) {
        let affected = self.note(match replica.state {
            ReplicaState::Damaged => SOLE_REPLICA_DAMAGED,
            ReplicaState::Degraded | ReplicaState::Repairing => SOLE_REPLICA_DEGRADED,
            _ => return,
        });
        affected.nodes.insert(replica.node_id);
        if let [volume] = volumes {
            affected.volume.get_or_insert(&volume.path);
        }
    }

    fn note_members(
        &mut self,
        supervisor: &'a Supervisor,
        shard: ShardRef,
        replicas: &[ReplicaCondition<'a>],
    ) {
        for (kind, node_id) in removals::check(supervisor, shard) {
            self.note(kind).nodes.insert(node_id);
        }
        for replica in replicas.iter().filter(|replica| replica.state == ReplicaState::InSync) {
            for kind in readiness::check_member(supervisor, shard, replica.node_id) {
                self.note(kind).nodes.insert(replica.node_id);
            }
        }
    }

    fn note_replicas(&mut self, Condition { state, replicas }: &Condition<'a>) {
        let serves = matches!(state, ShardState::Serving | ShardState::ReadOnly);
        let unsound = |replica: &ReplicaCondition<'_>| {
            matches!(replica.state, ReplicaState::Degraded | ReplicaState::Damaged | ReplicaState::Rebuilding)
        };
        let is_repairing = replicas.iter().any(|replica| replica.state == ReplicaState::Repairing);
        for &ReplicaCondition { node_id, state, fault, .. } in replicas {
            if is_repairing && matches!(state, ReplicaState::Down | ReplicaState::Damaged) {
                self.note(REPAIR_BLOCKED).nodes.insert(node_id);
            }
            if let Some(fault) = fault {
                let affected = self.note(storage::kind_of(fault.kind));
                affected.nodes.insert(node_id);
                affected.volume = affected.volume.or(fault.volume);
                affected.places.insert(storage::place(node_id, fault.volume));
            }
            let kind = match state {
                ReplicaState::Lost
                | ReplicaState::Repairing
                | ReplicaState::Degraded
                | ReplicaState::Damaged
                    if replicas.len() == 1 =>
                {
                    continue;
                }
                ReplicaState::Lost => REPLICA_LOST,
                ReplicaState::Degraded if serves && replicas.iter().all(unsound) => NO_SOUND_REPLICA,
                ReplicaState::Degraded | ReplicaState::Damaged => REPLICA_DAMAGED,
                ReplicaState::Repairing => REPLICA_REPAIRING,
                ReplicaState::Failed => REPLICA_FAILED,
                ReplicaState::Diverged => REPLICA_DIVERGED,
                _ if !serves => continue,
                ReplicaState::Down => REPLICA_DOWN,
                ReplicaState::CatchingUp | ReplicaState::Starting => REPLICA_LAGGING,
                ReplicaState::Rebuilding => REPLICA_REBUILDING,
                ReplicaState::InSync | ReplicaState::NotIntact | ReplicaState::Impaired(_) => continue,
            };
            self.note(kind).nodes.insert(node_id);
        }
    }
}

impl Affected<'_> {
    fn finding(self, kind: Kind, resource: &Definition) -> Finding {
        let [tenant, namespace, name] = resource.path();
        let (noun, flag) = match resource.kind() {
            ResourceKind::Stream => ("stream", ""),
            ResourceKind::Cache => ("cache", " --cache"),
        };
        let (count, first) = (self.shards.len(), self.shards.first().copied().unwrap_or(0));
        let mut listed: Vec<String> = self.shards.iter().take(LISTED_MAX).map(u32::to_string).collect();
        listed.extend((count > LISTED_MAX).then(|| "...".to_owned()));
        let scope = match count {
            1 => format!("shard {first}: "),
            _ => format!("{count} of {} shards ({}): ", resource.shards(), listed.join(", ")),
        };
        let shard = format!("{name} {first}{flag} --tenant {tenant} -n {namespace}");
        let fill = |text: String| {
            text.replace("{shards}", if count == 1 { &shard } else { "--all" })
                .replace("{shard}", &shard)
                .replace("{stale}", &Vec::from_iter(self.stale.iter().copied()).join(", "))
                .replace("{volume}", self.volume.unwrap_or("DIR"))
                .replace("{places}", &Vec::from_iter(self.places.iter().map(String::as_str)).join(", "))
        };
        let nodes = Vec::from_iter(self.nodes.iter().copied()).join(", ");
        let finding = kind.finding(&format!("{noun}:{tenant}/{namespace}/{name}"), &scope, &nodes);
        let repeat = if count > 1 && kind.action.contains("{shard}") {
            ", and likewise for the other shards"
        } else {
            ""
        };
        Finding { problem: fill(finding.problem), action: fill(finding.action) + repeat, ..finding }
    }
}
