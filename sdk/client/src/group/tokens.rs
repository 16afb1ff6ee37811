//! The tokens of the polls that claimed a handle's unsettled records. Scope: per group handle, shared by its clones.
//! Invariants: a record has the token of the latest poll that returned it. A claim whose token is unknown is fenced by its
//! attempt number alone.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use felix_wire::id::ClaimToken;

use super::{Claim, Group};

/// An application may abandon its claims, or settle them through another handle.
const RUNS_MAX: usize = 32_768;

/// Claims on consecutive records.
#[derive(Debug, Clone, Copy)]
struct Run {
    end: u64,
    attempts: u32,
    token: ClaimToken,
}

/// By shard and first offset.
type Runs = BTreeMap<(u32, u64), Run>;

#[derive(Debug, Default)]
pub(super) struct Tokens {
    runs: Mutex<Runs>,
    /// For claims that another handle polled.
    given: Option<ClaimToken>,
}

impl Tokens {
    /// Remembers the claims of one poll.
    pub fn insert(&self, claims: impl Iterator<Item = Claim>, token: ClaimToken) {
        let (mut runs, mut claims) = (self.lock(), claims.peekable());
        while let Some(Claim { shard, offset, attempts, .. }) = claims.next() {
            let mut end = offset.0.saturating_add(1);
            while claims.next_if(|next| (next.offset.0, next.attempts) == (end, attempts)).is_some() {
                end = end.saturating_add(1);
            }
            cut(&mut runs, shard, offset.0, end);
            runs.insert((shard, offset.0), Run { end, attempts, token });
        }
        while runs.len() > RUNS_MAX {
            runs.pop_first();
        }
    }

    pub fn get(&self, claim: Claim) -> Option<ClaimToken> {
        find(&self.lock(), claim).or(self.given)
    }

    /// Forgets `count` settled claims from `first`, unless a poll has claimed `first` again.
    pub fn remove(&self, first: Claim, count: u32, token: Option<ClaimToken>) {
        let mut runs = self.lock();
        if token.is_some() && find(&runs, first) == token {
            cut(&mut runs, first.shard, first.offset.0, first.offset.0.saturating_add(count.into()));
        }
    }

    fn lock(&self) -> MutexGuard<'_, Runs> {
        self.runs.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn find(runs: &Runs, Claim { shard, offset, attempts, .. }: Claim) -> Option<ClaimToken> {
    let (_, run) = runs.range((shard, 0)..=(shard, offset.0)).next_back()?;
    (offset.0 < run.end && run.attempts == attempts).then_some(run.token)
}

/// Removes the records `start..end` of a shard.
fn cut(runs: &mut Runs, shard: u32, start: u64, end: u64) {
    while let Some((&key, &run)) =
        runs.range((shard, 0)..(shard, end)).next_back().filter(|(_, run)| run.end > start)
    {
        runs.remove(&key);
        runs.extend((run.end > end).then_some(((shard, end), run)));
        runs.extend((key.1 < start).then_some((key, Run { end: start, ..run })));
    }
}

impl Group {
    /// Returns the token of a claim that this handle has polled, and forgets it. Pass both to the process that will settle
    /// the record, for [`Group::with_token`].
    ///
    /// An offset and an attempt number can repeat, for example after a failover or a redrive, but a token never does. A
    /// handle and its clones remember their own tokens.
    pub fn take_token(&self, claim: Claim) -> Option<ClaimToken> {
        let token = self.tokens.get(claim);
        self.tokens.remove(claim, 1, token);
        token
    }

    /// Returns a handle that settles and extends only the claims with this token; see [`Group::take_token`].
    ///
    /// ```no_run
    /// # async fn example(group: felix_sdk_client::Group, delivery: felix_sdk_client::Delivery)
    /// # -> Result<(), Box<dyn std::error::Error>> {
    /// let token = group.take_token(delivery.claim);
    /// // In the process that has been given the claim and the token:
    /// group.with_token(token).ack(delivery.claim).await?;
    /// # Ok(()) }
    /// ```
    #[must_use]
    pub fn with_token(&self, token: Option<ClaimToken>) -> Group {
        Group { tokens: Arc::new(Tokens { given: token, ..Tokens::default() }), ..self.clone() }
    }
}

#[cfg(test)]
mod tests {
    use felix_wire::id::Offset;

    use super::*;

    fn claim(offset: u64, attempts: u32) -> Claim {
        Claim { shard: 3, offset: Offset(offset), attempts, lease: None }
    }

    #[test]
    fn a_claim_has_the_token_of_its_latest_poll_until_it_is_settled() {
        let (tokens, [old, new]) = (Tokens::default(), [1, 2].map(|token| Some(ClaimToken(token))));
        tokens.insert((0..6).map(|offset| claim(offset, 1)), ClaimToken(1));
        tokens.insert([claim(2, 1), claim(3, 2)].into_iter(), ClaimToken(2));
        tokens.remove(claim(2, 1), 1, old);
        tokens.remove(claim(4, 1), 1, old);
        let found = [0, 1, 2, 3, 4, 5, 6].map(|offset| tokens.get(claim(offset, 1)));
        assert_eq!(found, [old, old, new, None, None, old, None]);
        assert_eq!((tokens.get(claim(3, 2)), tokens.get(Claim { shard: 4, ..claim(5, 1) })), (new, None));
        tokens.insert((0..2 * RUNS_MAX as u64).map(|n| claim(2 * n, 1)), ClaimToken(3));
        assert_eq!(tokens.lock().len(), RUNS_MAX);
    }
}
