//! The `group_claims` extension, behind `Features::QUEUES`: a worker extends and settles its claims on one shard.
//!
//! A worker's claims are not logged. A new leader accepts those that the worker lists, and delivers nothing until each worker that
//! held claims has sent a complete list, or a grace period has passed. A request can be repeated safely.

use std::collections::BTreeMap;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::status::StatusRequest;
use crate::id::{ClaimToken, HolderId, LeaseId, Offset};

/// The name of the extension, in requests and responses.
pub const NAME: &str = "group_claims";
/// The most claims in one request.
pub const CLAIMS_MAX: usize = 16_384;
/// The holder in a report on claims that no worker holds. `Ack` settles one, and `Hold` only asks whether it is a suspect.
pub const NO_HOLDER: HolderId = HolderId(0);
/// The longest time between two requests that list all of a worker's claims.
pub const HEARTBEAT: Duration = Duration::from_millis(500);

/// The request body.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClaimsRequest {
    /// The group and the shard.
    pub target: StatusRequest,
    /// The member name that the worker polls with.
    pub consumer: Option<String>,
    pub report: ClaimReport,
}

/// What a worker reports to one shard.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClaimReport {
    /// The `holder` of the worker's polls.
    pub holder: HolderId,
    /// The lease that the records were claimed under. It need not be current.
    pub lease: Option<LeaseId>,
    /// How long held claims last from now; 0 uses the group's default.
    pub visibility_ms: u64,
    /// `claims` has every claim that the worker holds on the shard, and was listed after a response had `awaited`. A list
    /// from before that could lack the last records of the old leader.
    pub complete: bool,
    /// No more heartbeats follow until the worker gets another record, so a new leader need not wait for it.
    pub leave: bool,
    pub claims: Vec<ClaimUpdate>,
    /// Why the records at these offsets are nacked or dead-lettered.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub reasons: BTreeMap<u64, Box<str>>,
    /// With [`NO_HOLDER`]: applies only to claims of the poll with this token.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub token: Option<ClaimToken>,
}

/// One claim, and what to do with it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClaimUpdate {
    pub offset: Offset,
    pub attempts: u32,
    pub action: ClaimAction,
}

/// What to do with a claim.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ClaimAction {
    /// Extend it.
    Hold,
    /// Extend it. The worker runs nothing else, so this record is to blame if the claim expires.
    Isolate,
    Ack,
    /// Redeliver after this many milliseconds, or else after the group's backoff or a worker's default.
    Nack(Option<u64>),
    /// Redeliver without counting the attempt.
    Release,
    DeadLetter,
}

/// The state of a claim after its update.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ClaimOutcome {
    /// It was extended. A settlement has this outcome if it cannot be stored now, and should be repeated.
    Held,
    /// It was extended. This is its last attempt and the previous one may have crashed a worker, so it must run alone.
    Suspect,
    Settled,
    DeadLettered,
    Lost,
    /// A nack's delay exceeds the stream's retention age, given in milliseconds. The claim was only extended.
    DelayTooLong(u64),
}

/// The response body.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClaimsResponse {
    /// One for each claim of the request.
    pub outcomes: Vec<ClaimOutcome>,
    /// How long the held claims last.
    pub visible_ms: u64,
    /// The shard delivers nothing until the worker sends a `complete` list.
    pub awaited: bool,
    /// The group is ordered, but no record that it has read on this shard has a key.
    pub lacks_keys: bool,
}
