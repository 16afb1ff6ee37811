//! Splits a replica's state over its logs, and joins it again. Scope: functions.
//! Invariants: the logs may be on different volumes, so a crash can leave one a sync behind the other. A replica keeps its id
//! only if every log has that id.

use felix_logstore::commit::VoterState;
use felix_logstore::log::Log;
use felix_replica::{Ballot, LOGS, ReplicaId, State};

use super::{Failure, Identity};
use crate::logs::{LogAt, Logs};

pub(super) fn of_log(state: &State, log: usize, id_mask: u64) -> VoterState {
    VoterState {
        id: Some(state.replica.0 ^ id_mask),
        term: state.ballot.term,
        process: state.ballot.process,
        intact: state.intact,
        committed: state.committed[log],
        ceiling: state.ceilings[log],
    }
}

/// Makes the logs replicated, and returns the state that the replica starts with.
pub(super) fn load(places: [LogAt; LOGS], identity: Identity, logs: &mut Logs) -> Result<State, Failure> {
    // Check all places first, so that an unreplicated shard stays as it is.
    places.iter().try_for_each(|at| check(logs.log(*at).ok_or(Failure::Missing)?, identity))?;
    let voters = places.map(|at| {
        logs.engine_for_work(at).replicate(at.log);
        logs.log(at).and_then(Log::replica).unwrap_or_default().voter
    });
    let id = voters[0].id.filter(|id| voters.iter().all(|voter| voter.id == Some(*id)));
    let ballots = voters.iter().map(|voter| Ballot { term: voter.term, process: voter.process });
    let ballot = ballots.max_by_key(|ballot| ballot.term).unwrap_or_default();
    Ok(State {
        replica: ReplicaId(id.map_or(identity.fresh, |id| id ^ identity.id_mask)),
        ballot,
        intact: match id {
            Some(_) => voters.iter().all(|voter| voter.intact),
            None => ballot == Ballot::default(),
        },
        committed: voters.map(|voter| voter.committed),
        ceilings: voters.map(|voter| voter.ceiling),
    })
}

fn check(log: &Log, identity: Identity) -> Result<(), Failure> {
    match log.replica() {
        None if log.claimed_end().0 > 0 && !(identity.converts && log.is_at_rest()) => {
            Err(Failure::Unreplicated)
        }
        Some(state) if state.damaged && !identity.alone => Err(Failure::Damaged),
        _ => log.stopped().map_or(Ok(()), |reason| Err(Failure::Stopped(reason))),
    }
}
