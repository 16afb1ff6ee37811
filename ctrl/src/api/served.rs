//! `wait_ms` on a stream or cache: delays the response until clients can use it, or until a change has taken effect.
//! Invariants: the wait is bounded and never fails a request, because the resource exists either way.

use std::time::Duration;

use axum::Json;
use axum::extract::{Path, State};
use felix_control::{ResourceKind, RoutesReport, ShardRef};
use tokio::time::Instant;

use super::auth::Caller;
use super::error::ApiError;
use super::page::Params;
use super::request::Document;
use super::{JsonResult, Plane};
use crate::catalog::feed::{Feed, WAIT_MAX};
use crate::placement::supervisor::Supervisor;
use crate::process::plane::ControlPlane;

/// The pause between checks grows with the wait, so that long waits cost little.
const PAUSE_MIN: Duration = Duration::from_millis(5);

/// How long a request may wait.
pub(crate) struct Wait(Option<Duration>);

impl Wait {
    pub(crate) fn of(params: &Params) -> Result<Wait, ApiError> {
        Ok(Wait(params.number("wait_ms")?.map(|ms| Duration::from_millis(ms).min(WAIT_MAX))))
    }

    /// Whether every shard was served and routed in time. `None` if the request did not ask.
    pub(crate) async fn until_served(
        self,
        plane: &ControlPlane,
        incarnation: u64,
        shards: u32,
    ) -> Option<bool> {
        // Each check resumes at the first shard that was not served, to hold the supervisor only briefly.
        let (mut serving, mut awaited_seq) = (0, None);
        self.until(plane, |supervisor, now| {
            let is_pending =
                |index: &u32| !supervisor.is_serving(ShardRef { incarnation, index: *index }, now);
            serving = (serving..shards).find(is_pending).unwrap_or(shards);
            if serving == shards && awaited_seq.is_none() {
                awaited_seq = plane.ledger.next_seq(Feed::Assignments).ok();
            }
            awaited_seq.is_some_and(|next_seq| supervisor.is_routed(next_seq, now))
        })
        .await
    }

    /// Whether every broker applied the changes so far in time. `None` if the request did not ask.
    pub(crate) async fn until_applied(self, plane: &ControlPlane, kind: ResourceKind) -> Option<bool> {
        let feed = match kind {
            ResourceKind::Stream => Feed::Streams,
            ResourceKind::Cache => Feed::Caches,
        };
        let next_seq = plane.ledger.next_seq(feed).ok();
        self.until(plane, |supervisor, now| next_seq.is_some_and(|seq| supervisor.is_applied(kind, seq, now)))
            .await
    }

    async fn until(
        self,
        plane: &ControlPlane,
        mut is_done: impl FnMut(&mut Supervisor, Duration) -> bool,
    ) -> Option<bool> {
        let (limit, began) = (self.0?, Instant::now());
        while !plane.supervise(&mut is_done).unwrap_or(false) {
            let waited = began.elapsed();
            if waited >= limit || plane.is_draining() {
                return Some(false);
            }
            tokio::time::sleep((waited / 16).max(PAUSE_MIN).min(limit - waited)).await;
        }
        Some(true)
    }
}

pub(crate) async fn report(
    State(plane): Plane,
    caller: Caller,
    Path(node_id): Path<String>,
    Document(report): Document<RoutesReport>,
) -> JsonResult<RoutesReport> {
    caller.require_node(&node_id)?;
    plane.supervise(|supervisor, _| supervisor.report_routes(&node_id, report))?;
    Ok(Json(report))
}

#[cfg(test)]
mod tests;
