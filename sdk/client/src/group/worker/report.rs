//! Sends a worker's extensions and settlements to one shard. Scope: functions of a group.

use std::collections::BTreeMap;
use std::time::Duration;

use felix_wire::client::Message;
use felix_wire::client::group::claims::{
    self, ClaimAction, ClaimOutcome, ClaimReport, ClaimUpdate, ClaimsRequest, ClaimsResponse,
};
use felix_wire::client::group::status::{Body, StatusRequest, read_response};
use felix_wire::error_code::ErrorCode;
use felix_wire::id::ClaimToken;
use tokio::task::JoinSet;

use crate::group::{Claim, Group, millis};
use crate::limits::{GROUP_LEAVE_PATIENCE, WORKER_VISIBILITY};
use crate::request::{Call, Repeat, RequestError};

/// The most bytes of JSON for the reasons in a report. With the longest list of claims, they still fit its body.
const REASON_BYTES_MAX: usize = 512 << 10;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Update {
    pub claim: Claim,
    pub action: ClaimAction,
}

/// See [`ClaimReport`].
#[derive(Default)]
pub(super) struct Report {
    pub shard: u32,
    pub updates: Vec<Update>,
    pub complete: bool,
    pub leave: bool,
    pub reasons: BTreeMap<u64, Box<str>>,
    pub token: Option<ClaimToken>,
}

/// As many of these reasons as fit a report, by offset. Those of the latest attempts are the most likely to be stored.
pub(super) fn fitting_reasons(mut reasons: Vec<(Claim, &str)>) -> BTreeMap<u64, Box<str>> {
    reasons.sort_by_key(|(claim, _)| std::cmp::Reverse(claim.attempts));
    let mut bytes = 0;
    let fitting = reasons.into_iter().take_while(|(_, reason)| {
        let escaped = reason.bytes().filter(|byte| matches!(byte, ..b' ' | b'"' | b'\\')).count();
        bytes += 26 + reason.len() + 5 * escaped;
        bytes <= REASON_BYTES_MAX
    });
    fitting.map(|(claim, reason)| (claim.offset.0, reason.into())).collect()
}

#[derive(Default)]
pub(super) struct Response {
    /// In the order of the updates, or empty if the request has failed.
    pub outcomes: Vec<ClaimOutcome>,
    pub error: Option<RequestError>,
    pub visibility: Option<Duration>,
    pub awaited: bool,
    pub lacks_keys: bool,
}

impl Group {
    /// How long this handle's claims last, as far as it knows.
    pub(crate) fn claim_time(&self) -> Duration {
        self.visibility
            .or(self.pinned().as_ref().map(|pinned| pinned.visibility))
            .unwrap_or(WORKER_VISIBILITY)
    }

    /// Returns records that a consumer has no room for. If that fails, their claims expire.
    pub(crate) async fn decline(&self, shard: u32, claims: Vec<Claim>) {
        if self.worker.is_none() {
            let release = |claim| {
                let group = self.clone();
                async move { group.release(claim).await }
            };
            return drop(JoinSet::from_iter(claims.into_iter().map(release)).join_all().await);
        }
        let updates = claims.iter().map(|&claim| Update { claim, action: ClaimAction::Release }).collect();
        // The broker ignores `leave` while the worker holds other claims.
        self.report(&Report { shard, updates, leave: true, ..Report::default() }).await;
        claims.into_iter().for_each(|claim| self.unsettled.settled(claim));
    }

    /// Acknowledges some claims of one poll in one request, and returns which of them that has settled.
    pub(crate) async fn ack_listed(
        &self,
        claims: &[Claim],
        token: Option<ClaimToken>,
    ) -> Result<Vec<bool>, RequestError> {
        let updates = claims.iter().map(|&claim| Update { claim, action: ClaimAction::Ack }).collect();
        let response =
            self.send_report(&Report { shard: claims[0].shard, updates, token, ..Report::default() }).await?;
        let settled =
            Vec::from_iter(response.outcomes.iter().map(|outcome| *outcome == ClaimOutcome::Settled));
        for (claim, _) in claims.iter().zip(&settled).filter(|(_, is_settled)| **is_settled) {
            self.tokens.remove(*claim, 1, token);
        }
        Ok(settled)
    }

    /// Takes one or more claims of one poll, and leaves out those that the broker knows did not crash a consumer.
    #[doc(hidden)]
    pub async fn suspects(&self, claims: &[Claim]) -> Result<Vec<Claim>, RequestError> {
        let updates = claims.iter().map(|&claim| Update { claim, action: ClaimAction::Hold }).collect();
        let (shard, token) = (claims[0].shard, self.tokens.get(claims[0]));
        let response = self.send_report(&Report { shard, updates, token, ..Report::default() }).await?;
        let outcomes = claims.iter().zip(response.outcomes);
        Ok(outcomes.filter(|(_, outcome)| *outcome != ClaimOutcome::Held).map(|(claim, _)| *claim).collect())
    }

    pub(super) async fn report(&self, report: &Report) -> Response {
        let sent = if report.leave
            && report.updates.is_empty()
            && self.worker.iter().any(|worker| worker.is_stopping())
        {
            let sent = tokio::time::timeout(GROUP_LEAVE_PATIENCE, self.send_report(report)).await;
            let Ok(sent) = sent else { return Response::default() };
            sent
        } else {
            self.send_report(report).await
        };
        match sent {
            Ok(ClaimsResponse { outcomes, visible_ms, awaited, lacks_keys }) => Response {
                outcomes,
                visibility: Some(Duration::from_millis(visible_ms)),
                awaited,
                lacks_keys,
                error: None,
            },
            Err(error) if error.code() == Some(&ErrorCode::StaleClaim) => {
                Response { outcomes: vec![ClaimOutcome::Lost; report.updates.len()], ..Response::default() }
            }
            Err(error) => {
                Response { error: (!report.updates.is_empty()).then_some(error), ..Response::default() }
            }
        }
    }

    async fn send_report(&self, report: &Report) -> Result<ClaimsResponse, RequestError> {
        let update = |&Update { claim, action }| ClaimUpdate {
            offset: claim.offset,
            attempts: claim.attempts,
            action,
        };
        let body = Body::new(&ClaimsRequest {
            target: StatusRequest { stream: self.claimed_stream().to_string(), ..self.target(report.shard) },
            consumer: self.member.as_deref().map(str::to_owned),
            report: ClaimReport {
                holder: self.worker.as_ref().map_or(claims::NO_HOLDER, |worker| worker.holder),
                lease: report.updates.last().and_then(|update| update.claim.lease),
                visibility_ms: self.visibility.map_or(0, millis),
                complete: report.complete,
                leave: report.leave,
                claims: report.updates.iter().map(update).collect(),
                reasons: report.reasons.clone(),
                token: report.token,
            },
        });
        let call = Call::new(claims::NAME, report.shard, Repeat::Read);
        let read = |response: &Message<'_>| read_response(claims::NAME, response);
        self.place.send(call, |id| body.named(claims::NAME, id), read).await
    }
}
