//! Acknowledges many records with few requests. Scope: functions of a group. Owns: grouping claims into ranges.
//! Invariants: every claim gets one result, in input order; a range is accepted or refused as a whole, and the claims
//! of a refused range are retried one by one.
//! Not here: one record at a time (`group`).

use felix_wire::client::{GroupOffset, Message};
use felix_wire::error_code::ErrorCode;
use felix_wire::id::ClaimToken;
use felix_wire::limits::GROUP_POLL_RECORDS_MAX;
use tokio::task::JoinSet;

use super::{Claim, Group, done};
use crate::request::{Repeat, RequestError};

/// Maximum requests in flight per call.
const AT_ONCE: usize = 64;
/// Listing this many claims costs about as much as a request for one range.
const CLAIMS_PER_REQUEST: usize = 8;

/// Equal claims on consecutive offsets of one shard, with their indexes in the input.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Run {
    first: Claim,
    token: Option<ClaimToken>,
    places: Vec<usize>,
}

impl Run {
    fn claims(&self) -> impl Iterator<Item = (usize, Claim)> + '_ {
        // The claims of a run have consecutive offsets.
        let claim = |step: u64| {
            let mut claim = self.first;
            claim.offset.0 += step;
            claim
        };
        self.places.iter().zip(0..).map(move |(place, step)| (*place, claim(step)))
    }
}

/// Runs of at most `most` claims.
fn runs(claims: &[Claim], most: usize, token: impl Fn(Claim) -> Option<ClaimToken>) -> Vec<Run> {
    let mut sorted =
        Vec::from_iter(claims.iter().enumerate().map(|(place, claim)| (place, *claim, token(*claim))));
    sorted.sort_by_key(|(_, claim, token)| (claim.shard, claim.lease, *token, claim.offset));
    let mut runs: Vec<Run> = Vec::new();
    for (place, claim, token) in sorted {
        let follows = |run: &&mut Run| {
            let due = run.first.offset.0.checked_add(run.places.len() as u64);
            (Claim { offset: claim.offset, ..run.first }, run.token, due)
                == (claim, token, Some(claim.offset.0))
                && run.places.len() < most
        };
        match runs.last_mut().filter(follows) {
            Some(run) => run.places.push(place),
            None => runs.push(Run { first: claim, token, places: vec![place] }),
        }
    }
    runs
}

impl Group {
    /// Acknowledges many records, with one request for up to 1,000 records of a shard.
    /// Returns a result for each claim, in order, as [`Group::ack`] would. A stale claim does not affect the others.
    ///
    /// ```no_run
    /// # use felix_sdk_client as felix_sdk;
    /// # async fn example(group: felix_sdk::Group) -> Result<(), Box<dyn std::error::Error>> {
    /// use felix_sdk::Poll;
    ///
    /// let claims = Vec::from_iter(group.poll(0, Poll::default()).await?.iter().map(|delivery| delivery.claim));
    /// for result in group.ack_all(&claims).await {
    ///     result?;
    /// }
    /// # Ok(()) }
    /// ```
    pub async fn ack_all(&self, claims: &[Claim]) -> Vec<Result<(), RequestError>> {
        let mut results: Vec<Option<Result<(), RequestError>>> = vec![None; claims.len()];
        let runs = runs(claims, GROUP_POLL_RECORDS_MAX as usize, |claim| self.tokens.get(claim));
        for place in self.ack_scattered(claims, &runs).await {
            self.unsettled.settled(claims[place]);
            results[place] = Some(Ok(()));
        }
        let is_left = |run: &Run| run.places.iter().any(|place| results[*place].is_none());
        let mut left = Vec::from_iter(runs.into_iter().filter(is_left)).into_iter();
        let mut in_flight = JoinSet::new();
        loop {
            while in_flight.len() < AT_ONCE
                && let Some(run) = left.next()
            {
                let group = self.clone();
                in_flight.spawn(async move { group.ack_run(&run).await });
            }
            match in_flight.join_next().await {
                Some(Ok(of_run)) => {
                    for (place, result) in of_run {
                        results[place] = Some(result);
                    }
                }
                // The task returned no results, so its claims get an unknown outcome below.
                Some(Err(_)) => {}
                None => break,
            }
        }
        let lost =
            || RequestError::OutcomeUnknown { cause: "the request was cancelled".to_owned(), refusal: None };
        results.into_iter().map(|result| result.unwrap_or_else(|| Err(lost()))).collect()
    }

    /// Acknowledges the claims of each shard that has many short runs, as in an ordered group, in one request. Returns the
    /// indexes of those that are settled. The others still need their own requests, which also report why.
    async fn ack_scattered(&self, claims: &[Claim], runs: &[Run]) -> Vec<usize> {
        let mut requests = JoinSet::new();
        let poll_of = |run: &Run| (run.first.shard, run.first.lease, run.token);
        for of_shard in runs.chunk_by(|a, b| poll_of(a) == poll_of(b)) {
            let token = of_shard[0].token;
            let places = Vec::from_iter(of_shard.iter().flat_map(|run| run.places.iter().copied()));
            if of_shard.len() < 3 || places.len() > CLAIMS_PER_REQUEST * of_shard.len() {
                continue;
            }
            for places in places.chunks(GROUP_POLL_RECORDS_MAX as usize).map(<[usize]>::to_vec) {
                let (group, listed) =
                    (self.clone(), Vec::from_iter(places.iter().map(|place| claims[*place])));
                requests.spawn(async move {
                    let settled = group.ack_listed(&listed, token).await.unwrap_or_default();
                    places
                        .into_iter()
                        .zip(settled)
                        .filter_map(|(place, is_settled)| is_settled.then_some(place))
                });
            }
        }
        let mut settled = Vec::new();
        while let Some(places) = requests.join_next().await {
            settled.extend(places.into_iter().flatten());
        }
        settled
    }

    async fn ack_run(&self, run: &Run) -> Vec<(usize, Result<(), RequestError>)> {
        if let (first, 2..) = (run.first, run.places.len()) {
            let count = u32::try_from(run.places.len()).unwrap_or(u32::MAX);
            let result = self.ack_range(first, count, run.token).await;
            let refused = result.as_ref().err().and_then(RequestError::code);
            if !matches!(refused, Some(ErrorCode::StaleClaim | ErrorCode::InvalidRequest)) {
                run.claims().for_each(|(_, claim)| self.unsettled.settled(claim));
                return run.places.iter().map(|place| (*place, result.clone())).collect();
            }
        }
        let mut results = Vec::with_capacity(run.places.len());
        for (place, claim) in run.claims() {
            results.push((place, self.ack(claim).await));
        }
        results
    }

    async fn ack_range(
        &self,
        first: Claim,
        count: u32,
        token: Option<ClaimToken>,
    ) -> Result<(), RequestError> {
        let call = self.call("group_ack", first.shard, Repeat::Same).await?;
        let stream = self.claimed_stream();
        let message = |id| {
            let one = self.claimed(&stream, first, token, id);
            Message::GroupAck(GroupOffset { count: Some(count), ..one })
        };
        self.place.send(call, message, done).await.inspect(|()| self.tokens.remove(first, count, token))
    }
}

#[cfg(test)]
mod tests {
    use felix_wire::id::{LeaseId, Offset};

    use super::*;

    fn claim(shard: u32, offset: u64, lease: Option<u64>) -> Claim {
        Claim { shard, offset: Offset(offset), attempts: 1, lease: lease.map(LeaseId) }
    }

    #[test]
    fn neighbours_of_one_shard_and_lease_are_one_run() {
        let claims = [
            claim(1, 6, None),
            claim(0, 5, None),
            claim(1, 5, None),
            claim(0, 7, None),
            claim(1, 7, Some(1)),
            claim(0, u64::MAX, None),
            claim(1, 5, None),
        ];
        let found: Vec<(Claim, Vec<usize>)> =
            runs(&claims, 9, |_| None).into_iter().map(|run| (run.first, run.places)).collect();
        let wanted = [
            (claims[1], vec![1]),
            (claims[3], vec![3]),
            (claims[5], vec![5]),
            (claims[2], vec![2]),
            (claims[6], vec![6, 0]),
            (claims[4], vec![4]),
        ];
        assert_eq!(found, wanted);
        for run in runs(&claims, 9, |_| None) {
            for (place, of) in run.claims() {
                assert_eq!((of.shard, of.offset), (claims[place].shard, claims[place].offset));
            }
        }
    }

    #[test]
    fn a_run_has_no_more_than_a_request_may_have() {
        let claims: Vec<Claim> = (0..7).map(|offset| claim(0, offset, None)).collect();
        let lengths: Vec<usize> = runs(&claims, 3, |_| None).iter().map(|run| run.places.len()).collect();
        assert_eq!(lengths, [3, 3, 1]);
        assert_eq!(runs(&claims, 1, |_| None).len(), 7);
        assert!(runs(&[], 3, |_| None).is_empty());
    }
}
