//! Findings about brokers' volumes, and about the logs on them.

use std::time::Duration;

use felix_control::Finding;
use felix_control::storage::StorageFault;

use super::{CRITICAL, Kind, WARNING};
use crate::placement::supervisor::{Supervisor, VolumeCondition, VolumeState};

const MISSING: Kind = Kind {
    severity: CRITICAL,
    code: "log_missing",
    problem: "unavailable; {nodes} runs without the storage that holds the only replica",
    action: "restart {nodes} with that volume, or restart the shard empty with `felix placement abandon {shard}`",
};
const REFUSED: Kind = Kind {
    severity: CRITICAL,
    code: "log_refused",
    problem: "unavailable; the log on {places} is too damaged to be served",
    action: "stop {nodes}, run `felix-broker repair log {volume}` to keep what is readable, and start it",
};
const STOPPED: Kind = Kind {
    severity: CRITICAL,
    code: "log_read_only",
    problem: "writes are refused, because a write or sync failed on {places}",
    action: "check the drive, then restart {nodes}",
};
const STALLED: Kind = Kind {
    severity: CRITICAL,
    code: "disk_stalled",
    problem: "cannot write to {places}, because the disk does not respond",
    action: "check the drive and the kernel log of {nodes}; replicated shards are served by other brokers meanwhile",
};
const FULL: Kind = Kind {
    severity: CRITICAL,
    code: "disk_full",
    problem: "cannot write to {places}, because the volume is full, or the rest is kept for others",
    action: "free twice disk_low on {places}: enlarge the volume, lower a retention limit or delete a stream",
};
const UNWRITABLE: Kind = Kind {
    severity: CRITICAL,
    code: "disk_unwritable",
    problem: "cannot create files on {places}, so writes fail",
    action: "see the log of {nodes}; check that the volume is mounted and writable, and the limit on open files",
};
const DAMAGED: Kind = Kind {
    severity: CRITICAL,
    code: "log_damaged",
    problem: "some records or consumer groups on {places} are damaged, and there is no other replica",
    action: "check the drive; stop {nodes}, run `felix-broker repair log {volume}` to keep what is readable, and start it",
};
const UNREADABLE: Kind = Kind {
    severity: WARNING,
    code: "log_unreadable",
    problem: "reads from {places} fail",
    action: "check the drive and the log of {nodes}",
};
const UNCOMPACTED: Kind = Kind {
    severity: WARNING,
    code: "compaction_failing",
    problem: "compaction keeps failing on {places}, so the log grows",
    action: "see the log of {nodes}; check the drive and its free space",
};
const OTHER: Kind = Kind {
    severity: WARNING,
    code: "storage_fault",
    problem: "{places} has a fault that this control plane does not know",
    action: "see the log of {nodes}",
};
const LOW: Kind = Kind {
    severity: WARNING,
    code: "disk_low",
    problem: "{places} will soon be full and refuse writes",
    action: "enlarge the volume, lower a retention limit or delete a stream",
};
const FILLING: Kind = Kind {
    code: "disk_filling",
    problem: "{places} will refuse writes within an hour at the recent rate",
    ..LOW
};
const FAILED: Kind = Kind {
    severity: WARNING,
    code: "disk_failed",
    problem: "{places} has had an I/O error, and gets no new shards",
    action: "check the drive; restart {nodes} if it works, or else replace it or remove it from storage_dir",
};
const ABSENT: Kind = Kind {
    severity: WARNING,
    code: "disk_absent",
    problem: "{places} was not mounted when the broker started, or its directory was gone",
    action: "mount the drive, check that the directory belongs to the broker's user, and restart {nodes}; or remove it \
             from storage_dir",
};
const MOVE_BLOCKED: Kind = Kind {
    severity: WARNING,
    code: "volume_move_blocked",
    problem: "some shards cannot move to another volume",
    action: "run `felix volume moves --node {nodes}` for the reasons",
};

const SCRUB_OVERDUE: Kind = Kind {
    severity: WARNING,
    code: "scrub_overdue",
    problem: "some logs on {places} have not been verified within scrub_period_seconds",
    action: "the scrub catches up by itself; if `felix volume ls` shows no progress, check the drive and the log of {nodes}",
};

pub(super) fn kind_of(fault: StorageFault) -> Kind {
    match fault {
        StorageFault::Missing => MISSING,
        StorageFault::Refused => REFUSED,
        StorageFault::Stopped => STOPPED,
        StorageFault::Stalled => STALLED,
        StorageFault::Full => FULL,
        StorageFault::Unwritable => UNWRITABLE,
        StorageFault::Damaged => DAMAGED,
        StorageFault::Unreadable => UNREADABLE,
        StorageFault::Uncompacted => UNCOMPACTED,
        StorageFault::Other => OTHER,
    }
}

/// Names a broker and one of its volumes.
pub(super) fn place(node_id: &str, volume: Option<&str>) -> String {
    volume.map_or_else(|| node_id.to_owned(), |volume| format!("{node_id}:{volume}"))
}

/// Finds the volumes that refuse writes, soon will, or are overdue for a scrub, whether or not they hold a shard.
pub(super) fn check_volumes(supervisor: &Supervisor, now: Duration) -> Vec<Finding> {
    let mut findings = Vec::new();
    for node in supervisor.nodes().map(|node| &node.node_id).filter(|node| supervisor.is_up(node, now)) {
        let kind = |volume: &VolumeCondition<'_>| match volume.state {
            VolumeState::Ok | VolumeState::Draining | VolumeState::Drained => {
                volume.sample.scrub.filter(|scrub| scrub.overdue).map(|_| SCRUB_OVERDUE)
            }
            VolumeState::Failed if volume.sample.absent => Some(ABSENT),
            VolumeState::Failed => Some(FAILED),
            VolumeState::Filling => Some(FILLING),
            VolumeState::Low => Some(LOW),
            VolumeState::Faulty(fault) => Some(kind_of(fault)),
        };
        let moves = supervisor.volume_queue(node).map(|queue| supervisor.volume_moves(node, queue));
        if !supervisor.policy.paused && moves.iter().flatten().any(|view| view.problem.is_some()) {
            findings.push(MOVE_BLOCKED.finding(node, "", node));
        }
        for found in [STALLED, FULL, UNWRITABLE, FAILED, ABSENT, OTHER, LOW, FILLING, SCRUB_OVERDUE] {
            let describe = |VolumeCondition { sample, full_in, .. }| {
                let left = full_in.filter(|_| [LOW, FILLING].contains(&found));
                let left = left.map(|left| format!(", {} min left", left.as_secs() / 60)).unwrap_or_default();
                let free = sample.free_bytes.map(|bytes| format!(" ({} MiB free{left})", bytes >> 20));
                place(node, Some(&sample.path)) + &free.unwrap_or_default()
            };
            let places: Vec<_> = supervisor
                .volume_conditions(node)
                .filter(|condition| kind(condition) == Some(found))
                .map(describe)
                .collect();
            if !places.is_empty() {
                let finding = found.finding(node, "", node);
                let problem = finding.problem.replace("{places}", &places.join(", "));
                findings.push(Finding {
                    problem,
                    action: finding.action.replace("{places}", node),
                    ..finding
                });
            }
        }
    }
    findings
}
