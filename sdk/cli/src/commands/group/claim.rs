//! Claims as `felix group poll` prints them and the other commands take them.

use std::fmt;
use std::str::FromStr;

use felix_sdk_client::{Claim, ClaimToken, Group};
use felix_sdk_tools::failure::Outcome;
use felix_wire::id::Offset;

/// `shard/offset`, optionally followed by `/attempts` to name one attempt, and by `/token` to name one delivery of it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ClaimArg {
    pub claim: Claim,
    pub token: Option<ClaimToken>,
}

impl ClaimArg {
    fn parse(text: &str) -> Option<ClaimArg> {
        let mut parts = text.splitn(4, '/');
        let (shard, offset) = (parts.next()?.parse().ok()?, Offset(parts.next()?.parse().ok()?));
        let attempts = match parts.next() {
            Some(attempts) => attempts.parse().ok().filter(|attempts| *attempts > 0)?,
            None => 0,
        };
        let token = parts.next().map(str::parse).transpose().ok()?;
        Some(ClaimArg { claim: Claim { shard, offset, attempts, lease: None }, token })
    }
}

impl FromStr for ClaimArg {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        Self::parse(text)
            .ok_or_else(|| format!("`{text}` is not shard/offset or a claim from `felix group poll`"))
    }
}

impl fmt::Display for ClaimArg {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}/{}", self.claim.shard, self.claim.offset, self.claim.attempts)?;
        self.token.map_or(Ok(()), |token| write!(f, "/{token}"))
    }
}

/// Runs `request` for each claim in turn, with a handle that names its token. Stops at the first failure, and reports its
/// record and how many came before it.
pub async fn each(
    group: &Group,
    claims: &[ClaimArg],
    request: impl AsyncFn(&Group, Claim) -> Outcome,
) -> Outcome {
    for (done, &ClaimArg { claim, token }) in claims.iter().enumerate() {
        request(&group.with_token(token), claim).await.map_err(|failure| {
            let failure = failure.while_doing(&format!("{}/{}", claim.shard, claim.offset));
            match claims.len() {
                1 => failure,
                all => failure.while_doing(&format!("stopped after {done} of {all} records")),
            }
        })?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn claims_are_read_as_they_are_shown() {
        let claim = |shard, offset, attempts, token| {
            Ok(ClaimArg { claim: Claim { shard, offset: Offset(offset), attempts, lease: None }, token })
        };
        assert_eq!("3/41".parse(), claim(3, 41, 0, None));
        assert_eq!("3/41/2".parse(), claim(3, 41, 2, None));
        let most = format!("{}/{}/{}/{:x}", u32::MAX, u64::MAX, u32::MAX, u64::MAX);
        assert_eq!(most.parse(), claim(u32::MAX, u64::MAX, u32::MAX, Some(ClaimToken(u64::MAX))));
        assert_eq!(most.parse::<ClaimArg>().unwrap().to_string(), most);
        for text in
            ["", "3", "3/", "/41", "3/41/0", "3/41/2/x", "3/-1", "4294967296/1", "3/41/4294967296", "a/b"]
        {
            assert!(text.parse::<ClaimArg>().is_err(), "{text}");
        }
    }
}
