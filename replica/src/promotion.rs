//! Brings a new leader's logs up to date before its term starts.
//! Invariants: each log is copied from the best of an intact majority or, failing that, the best of all voters.
//!
//! If a majority has lost power, no intact majority exists: promotion then waits for every voter, and the leader skips to the
//! highest ceiling so that no offset is reused. If a voter never returns, `felix shard promote` makes the survivor with the
//! best logs the only voter. When another survivor has the better one of the two logs, both become voters, and the leader
//! copies that log as in any promotion.

use felix_wire::id::{NodeId, Offset};

use crate::copy::LogCopy;
use crate::peer::Peer;
use crate::planted::Defect;
use crate::storage::Storage;
use crate::{Assignment, Batch, Body, Content, Halt, LOGS, Output, Takeover, Vote, Voter};

/// Offsets that are skipped when the true ceiling is unknown.
const LOSSY_SKIP: u64 = 1 << 32;

/// The outcome of a fence, while the leader fetches what it lacks.
#[derive(Debug)]
pub(crate) struct Promotion {
    /// `None` where the leader's own log is the best.
    sources: [Option<Source>; LOGS],
    /// The highest ceilings, if acknowledged records may be lost.
    skip_to: Option<[Offset; LOGS]>,
    power_lost: bool,
    /// An earlier leader that has not replied may still hold a lease.
    pub lease_in_doubt: bool,
}

#[derive(Debug)]
struct Source {
    peer: usize,
    copy: LogCopy,
}

impl Promotion {
    /// Chooses the best logs, once enough voters have replied.
    pub(crate) fn decide(assignment: &Assignment, own_vote: Vote, peers: &[Peer]) -> Option<Promotion> {
        let mut power_lost = false;
        for (index, set) in assignment.sets() {
            let votes = || peers.iter().filter_map(|peer| peer.vote_in(index)).chain([&own_vote]);
            let majority = set.len() / 2 + 1;
            if votes().filter(|vote| vote.intact || Defect::DamagedVoterCounted.planted()).count() < majority
            {
                // No timeout is safe here: the missing voter may hold the only copy of a committed record.
                if votes().count()
                    < if Defect::RecoveryWithoutAllVoters.planted() { majority } else { set.len() }
                {
                    return None;
                }
                power_lost = true;
            }
        }
        let votes = || peers.iter().filter_map(Peer::counted_vote).chain([&own_vote]);
        let sources = std::array::from_fn(|log| {
            let rank = |vote: &Vote| {
                (Defect::LongestLogIsBest.planted().then_some(vote.ends[log].end), vote.ends[log])
            };
            let (best, peer) = peers
                .iter()
                .zip(0..)
                .filter_map(|(peer, index)| Some((rank(peer.counted_vote()?), index)))
                .max()?;
            (best > rank(&own_vote)).then(|| Source { peer, copy: LogCopy::default() })
        });
        let vote_of = |node: &NodeId| match *node == assignment.leader {
            true => Some(&own_vote),
            false => peers.iter().find(|peer| peer.member.node == *node)?.counted_vote(),
        };
        // A leader that has voted has stopped serving. If it is also intact, the best log has all that it acknowledged.
        let heard_from_leaders = |counts: fn(&Vote) -> bool| {
            let Takeover::Leased { previous } = &assignment.takeover else { return true };
            // A wiped broker may vote in the next set with a new replica, which knows nothing of what the old one did.
            let heard = |voter: &Voter| {
                vote_of(&voter.node).is_some_and(|vote| vote.replica == voter.replica && counts(vote))
            };
            let led =
                |node: &NodeId| assignment.voters.iter().any(|voter| voter.node == *node && heard(voter));
            previous.as_ref().is_some_and(|node| led(node) || Defect::HandoverWithoutReply.planted())
                || assignment.sets().flat_map(|(_, set)| set).all(heard)
        };
        let margin = if assignment.takeover == Takeover::Lossy { LOSSY_SKIP } else { 0 };
        let skips = power_lost
            || margin > 0
            || !(heard_from_leaders(|vote| vote.intact) || Defect::NoSkipAfterLease.planted());
        let ceiling = |log: usize| {
            let highest = votes().map(|vote| vote.ceilings[log].max(vote.ends[log].end)).max();
            Offset(highest.unwrap_or_default().0.saturating_add(margin))
        };
        let skip_to = skips.then(|| std::array::from_fn(ceiling));
        Some(Promotion { sources, skip_to, power_lost, lease_in_doubt: !heard_from_leaders(|_| true) })
    }

    /// The peers that a log is still being fetched from.
    pub(crate) fn sources(&self) -> impl Iterator<Item = usize> {
        self.sources.iter().flatten().filter(|source| !source.copy.caught_up).map(|source| source.peer)
    }

    pub(crate) fn receive(&mut self, peer: usize, body: Body, storage: &mut Storage) -> Result<(), Halt> {
        let Some(log) = body.log() else { return Ok(()) };
        match &mut self.sources[log] {
            Some(source) if source.peer == peer => source.copy.receive(log, body, storage),
            _ => Ok(()),
        }
    }

    /// Continues fetching. At the end it starts the term, and returns where the inherited batches end.
    pub(crate) fn advance(&mut self, peers: &[Peer], storage: &mut Storage) -> Option<[Offset; LOGS]> {
        for (log, source) in self.sources.iter_mut().enumerate() {
            if let Some(source) = source
                && let Some(fetch) = source.copy.poll_fetch(log, storage)
            {
                peers[source.peer].send(fetch, storage);
            }
        }
        if self.sources().next().is_some() || !storage.logs.iter().all(|log| storage.is_done(log.cut)) {
            return None;
        }
        let (inherited, term) = (storage.ends(), storage.state.ballot.term);
        storage.out.extend(self.power_lost.then_some(Output::PowerLost));
        for (log, ceiling) in self.skip_to.unwrap_or_default().into_iter().enumerate() {
            if ceiling > inherited[log] && !Defect::NoSkipAfterLoss.planted() {
                storage.append(log, Batch { term, offsets: inherited[log]..ceiling, content: Content::Skip });
            }
            // An unused log has nothing to commit, and its first record keeps offset 0.
            let end = storage.end(log);
            if end > Offset(0) {
                storage.append(log, Batch { term, offsets: end..Offset(end.0 + 1), content: Content::Start });
            }
        }
        storage.restore_intact();
        Some(inherited)
    }
}
