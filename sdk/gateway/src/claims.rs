//! `streams/{name}/groups/{group}/...`: the text of a claim, and the routes that settle claims. Scope: per request.
//! Invariants: a claim's text has all that is needed to settle it, including the stream's incarnation; brokers decide
//! whether it is still valid.

use std::time::Duration;

use felix_sdk_client::{Claim, ClaimToken, Group, Offset, RequestError};
use felix_wire::id::Incarnation;
use felix_wire::limits::GROUP_POLL_RECORDS_MAX;
use felix_wire::routing::key_hash;
use felix_wire::text::excerpt;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::call::{Call, Reply};
use super::groups::{check_count, each, queue};
use super::problem::Problem;
use super::routes::NoQuery;

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Ack {
    #[schemars(length(min = 1, max = GROUP_POLL_RECORDS_MAX))]
    claims: Vec<String>,
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Nack {
    #[schemars(length(min = 1, max = GROUP_POLL_RECORDS_MAX))]
    claims: Vec<String>,
    /// How long to wait before the next attempt, instead of the group's backoff.
    delay_ms: Option<u64>,
    /// Why the attempt failed. If it was the last, the dead letter keeps the first 512 bytes.
    reason: Option<String>,
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Reject {
    #[schemars(length(min = 1, max = GROUP_POLL_RECORDS_MAX))]
    claims: Vec<String>,
    /// Why the jobs failed. The dead letters keep the first 512 bytes.
    reason: Option<String>,
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Extend {
    #[schemars(length(min = 1, max = GROUP_POLL_RECORDS_MAX))]
    claims: Vec<String>,
    /// How long the claims should last from now.
    visibility_ms: u64,
}

#[derive(Serialize, JsonSchema)]
pub struct Settled {
    /// One for each claim or record, in order.
    pub results: Vec<Settlement>,
}

#[derive(Default, Serialize, JsonSchema)]
pub struct Settlement {
    /// After `extend`, how long the claim lasts. Brokers cap it.
    #[serde(skip_serializing_if = "Option::is_none")]
    visibility_ms: Option<u64>,
}

/// What a claim's text says: `SCOPE:INCARNATION:SHARD/OFFSET/ATTEMPT/TOKEN`. The token is left out if the gateway no
/// longer knows it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Ticket {
    pub incarnation: Option<Incarnation>,
    pub claim: Claim,
    pub token: Option<ClaimToken>,
}

impl Ticket {
    pub fn show(self, scope: &str) -> String {
        let Claim { shard, offset, attempts, .. } = self.claim;
        let incarnation = self.incarnation.map(|incarnation| incarnation.0.to_string()).unwrap_or_default();
        let token = self.token.map(|token| format!("/{token}")).unwrap_or_default();
        format!("{scope}{incarnation}:{shard}/{offset}/{attempts}{token}")
    }

    fn parse(text: &str, scope: &str) -> Option<Ticket> {
        let (incarnation, claim) = text.strip_prefix(scope)?.split_once(':')?;
        let incarnation =
            if incarnation.is_empty() { None } else { Some(Incarnation(incarnation.parse().ok()?)) };
        let mut parts = claim.splitn(4, '/');
        let (shard, offset) = (parts.next()?.parse().ok()?, Offset(parts.next()?.parse().ok()?));
        let claim = Claim { shard, offset, attempts: parts.next()?.parse().ok()?, lease: None };
        Some(Ticket { incarnation, claim, token: parts.next().map(str::parse).transpose().ok()? })
    }
}

/// How the claims of a group start. Without a token, brokers could not detect a mix-up.
pub fn scope(call: &Call) -> String {
    let names = [call.name.namespace(), call.name.stream(), &call.item].join("/");
    format!("{:08x}:", key_hash(names.as_bytes()) as u32)
}

/// Calls `act` for each claim, with a handle that names its incarnation and token.
async fn settle<F: Future<Output = Result<Option<Duration>, RequestError>>>(
    call: &Call,
    claims: &[String],
    act: impl Fn(Group, Claim) -> F,
) -> Reply {
    check_count("claims", claims.len())?;
    let (queue, scope) = (queue(call, None).await?, scope(call));
    let invalid = |text: &str| Problem::invalid(format!("`{}` is not a claim of this group", excerpt(text)));
    let tickets = claims.iter().map(|text| Ticket::parse(text, &scope).ok_or_else(|| invalid(text)));
    let act = |Ticket { incarnation, claim, token }| {
        let done = act(queue.group.pinned_to(incarnation).with_token(token), claim);
        async {
            Ok(Settlement {
                visibility_ms: done.await?.and_then(|granted| granted.as_millis().try_into().ok()),
            })
        }
    };
    let tickets = tickets.collect::<Result<_, _>>()?;
    call.reply(&Settled { results: each(tickets, act).await? })
}

pub async fn ack(call: Call, _: NoQuery) -> Reply {
    let Ack { claims } = call.json()?;
    settle(&call, &claims, |group, claim| async move { group.ack(claim).await.map(|()| None) }).await
}

pub async fn nack(call: Call, _: NoQuery) -> Reply {
    let Nack { claims, delay_ms, reason } = call.json()?;
    let (delay, reason) = (delay_ms.map(Duration::from_millis), reason.as_deref().unwrap_or_default());
    let act = |group: Group, claim| async move {
        group.nack_with_reason(claim, delay, reason).await.map(|()| None)
    };
    settle(&call, &claims, act).await
}

pub async fn release(call: Call, _: NoQuery) -> Reply {
    let Ack { claims } = call.json()?;
    settle(&call, &claims, |group, claim| async move { group.release(claim).await.map(|()| None) }).await
}

pub async fn reject(call: Call, _: NoQuery) -> Reply {
    let Reject { claims, reason } = call.json()?;
    let reason = reason.as_deref().unwrap_or_default();
    settle(&call, &claims, |group, claim| async move { group.reject(claim, reason).await.map(|()| None) })
        .await
}

pub async fn extend(call: Call, _: NoQuery) -> Reply {
    let Extend { claims, visibility_ms } = call.json()?;
    let by = Duration::from_millis(visibility_ms);
    settle(&call, &claims, |group, claim| async move { group.extend(claim, by).await.map(Some) }).await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn claims_with_and_without_a_token_are_read_as_they_are_shown() {
        let claim = Claim { shard: 3, offset: Offset(41), attempts: 2, lease: None };
        let released = Ticket { incarnation: Some(Incarnation(7)), claim, token: None };
        let fenced = Ticket { token: Some(ClaimToken(0xab)), ..released };
        for (text, ticket) in [
            ("0a:7:3/41/2", released),
            ("0a::3/41/2", Ticket { incarnation: None, ..released }),
            ("0a:7:3/41/2/00000000000000ab", fenced),
        ] {
            assert_eq!((Ticket::parse(text, "0a:"), ticket.show("0a:").as_str()), (Some(ticket), text));
        }
        for text in
            ["0b:7:3/41/2", "0a:7:3/41", "0a:7:3/41/2/", "0a:7:3/41/2/x", "0a:7:3/41/2/00000000000000ab/1"]
        {
            assert_eq!(Ticket::parse(text, "0a:"), None, "{text}");
        }
    }
}
