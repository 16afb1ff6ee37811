//! Brings a new leader's logs up to date before its term starts.
//! Invariants: each log is copied from the best of an intact majority or, failing that, the best of all voters.

use felix_wire::id::Offset;

use crate::copy::LogCopy;
use crate::leader::{Peer, majority};
use crate::planted::Defect;
use crate::storage::Storage;
use crate::{Batch, Body, Content, Halt, LOGS, Output, Vote};

/// The outcome of a fence, while the leader fetches what it lacks.
#[derive(Debug)]
pub struct Promotion {
    /// `None` where the leader's own log is the best.
    sources: [Option<Source>; LOGS],
    /// The highest ceilings, if committed records may be lost.
    skip_to: Option<[Offset; LOGS]>,
}

#[derive(Debug)]
struct Source {
    peer: usize,
    copy: LogCopy,
}

impl Promotion {
    /// Chooses the best logs, once enough voters have replied.
    pub fn decide(own: Vote, peers: &[Peer]) -> Option<Promotion> {
        let votes = || peers.iter().filter_map(Peer::counted_vote).chain([&own]);
        let power_lost = votes().filter(|vote| vote.intact || Defect::DamagedVoterCounted.planted()).count()
            < majority(peers);
        // No timeout is safe here: the missing voter may hold the only copy of a committed record.
        let needed =
            if Defect::RecoveryWithoutAllVoters.planted() { majority(peers) } else { peers.len() + 1 };
        if power_lost && votes().count() < needed {
            return None;
        }
        let sources = std::array::from_fn(|log| {
            let rank = |vote: &Vote| {
                (Defect::LongestLogIsBest.planted().then_some(vote.ends[log].end), vote.ends[log])
            };
            let (best, peer) = peers
                .iter()
                .zip(0..)
                .filter_map(|(peer, index)| Some((rank(peer.counted_vote()?), index)))
                .max()?;
            (best > rank(&own)).then(|| Source { peer, copy: LogCopy::default() })
        });
        let ceiling = |log: usize| votes().map(|vote| vote.ceilings[log]).max().unwrap_or_default();
        Some(Promotion { sources, skip_to: power_lost.then(|| std::array::from_fn(ceiling)) })
    }

    /// The peers that a log is still being fetched from.
    pub fn sources(&self) -> impl Iterator<Item = usize> {
        self.sources.iter().flatten().filter(|source| !source.copy.caught_up).map(|source| source.peer)
    }

    pub fn receive(&mut self, peer: usize, body: Body, storage: &mut Storage) -> Result<(), Halt> {
        let Some(log) = body.log() else { return Ok(()) };
        match &mut self.sources[log] {
            Some(source) if source.peer == peer => source.copy.receive(log, body, storage),
            _ => Ok(()),
        }
    }

    /// Continues fetching. At the end it starts the term, and returns where the inherited batches end.
    pub fn advance(&mut self, peers: &[Peer], storage: &mut Storage) -> Option<[Offset; LOGS]> {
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
        storage.out.extend(self.skip_to.map(|_| Output::PowerLost));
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
