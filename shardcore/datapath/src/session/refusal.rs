//! The broker's refusals and their error codes. Scope: values.
//! Invariants: a refusal reports accurately whether anything was written; only codes such as `unacknowledged` leave
//! that unknown.

use std::borrow::Cow;
use std::sync::Arc;

use felix_wire::client::topology::SHARDS_ADDED;
use felix_wire::client::{Error, Message, NotLeader, RefusalReason};
use felix_wire::error_code::{ErrorCode, ErrorDetail, RetryClass, TOKEN_REVOKED};
use felix_wire::id::{Generation, NodeId, Offset};

use crate::access::Forbidden;
use crate::admin_messages::Routes;
use crate::env::Env;
use crate::id::ShardId;
use crate::logs::{NotWritten, NumberRefusal};
use crate::projection::group::GroupRefused;
use crate::projection::record::KEY_BYTES_MAX;
use crate::route::RouteError;
use crate::shard::mail::UnknownOutcome;
use crate::shard::membership::LeaseRefused;
use crate::shard::request::RequestRefused;

/// The longest description of a missing permission. It quotes names from the request, which may be long.
const FORBIDDEN_LETTERS_MAX: usize = 400;

/// The error that a client receives for a failed request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Refusal {
    pub code: ErrorCode,
    pub retry: RetryClass,
    pub message: Cow<'static, str>,
    pub reason: Option<&'static str>,
    pub retry_after_ms: Option<u64>,
    /// If set, an idempotent publish gets `publish_refused` with this reason instead of the error.
    pub number: Option<Box<RefusalReason<'static>>>,
    /// Replaces `reason` in a refusal from another broker.
    pub relayed_reason: Option<Arc<str>>,
    /// Sent instead of the error where the request and the client allow a redirect.
    pub leader: Option<Box<NotLeader<'static>>>,
}

impl Refusal {
    /// A refusal with the code's own retry class.
    pub fn new(code: ErrorCode, message: &'static str) -> Refusal {
        let retry = code.default_retry();
        Refusal {
            code,
            retry,
            message: Cow::Borrowed(message),
            reason: None,
            retry_after_ms: None,
            number: None,
            relayed_reason: None,
            leader: None,
        }
    }

    /// The same message for every invalid token.
    pub(crate) fn unauthenticated() -> Refusal {
        Refusal::new(ErrorCode::Unauthenticated, "authentication failed")
    }

    /// The token is genuine and unexpired, so its holder may learn why it is void.
    pub(crate) fn revoked() -> Refusal {
        let refusal =
            Refusal::new(ErrorCode::Unauthenticated, "authentication failed: the token was revoked");
        Refusal { reason: Some(TOKEN_REVOKED), ..refusal }
    }

    /// The token cannot be checked now.
    pub(crate) fn no_keys() -> Refusal {
        let retry = RetryClass::Retry;
        Refusal {
            retry,
            ..Refusal::new(ErrorCode::Internal, "the keys to check the token are not available")
        }
    }

    /// A permission is missing. Clients that read no codes recognize this error by the word `permission`.
    pub(crate) fn forbidden(missing: Forbidden<'_>) -> Refusal {
        let shown = |letter: char| if letter.is_control() { '?' } else { letter };
        let missing: String = missing.to_string().chars().take(FORBIDDEN_LETTERS_MAX).map(shown).collect();
        let message = Cow::Owned(format!("permission denied: the token lacks {missing}"));
        Refusal { message, ..Refusal::new(ErrorCode::Forbidden, "") }
    }

    /// The stream is not in this node's catalog.
    pub(crate) fn unknown_stream() -> Refusal {
        let mut refusal = Refusal::new(ErrorCode::NotFound, "unknown stream");
        refusal.retry_after_ms = Some(200);
        refusal
    }

    /// The stream is unknown, or the catalog has not been read yet and it may soon appear.
    pub(crate) fn no_stream(routes: &Routes) -> Refusal {
        if routes.is_known() { Refusal::unknown_stream() } else { Refusal::unavailable("not_ready") }
    }

    /// The cache is not in this node's catalog.
    pub(crate) fn unknown_cache() -> Refusal {
        Refusal { message: Cow::Borrowed("unknown cache"), ..Refusal::unknown_stream() }
    }

    /// The cache is unknown, or the catalog has not been read yet and it may soon appear.
    pub(crate) fn no_cache(routes: &Routes) -> Refusal {
        if routes.is_known() { Refusal::unknown_cache() } else { Refusal::unavailable("not_ready") }
    }

    /// An internal error. The request is not known to have had any effect.
    pub(crate) fn internal() -> Refusal {
        Refusal::new(ErrorCode::Internal, "the request failed")
    }

    /// Too many requests are in flight. This request had no effect.
    pub(crate) fn too_many_requests() -> Refusal {
        let refusal = Refusal::new(ErrorCode::Overloaded, "too many requests in flight; retry later");
        Refusal { retry_after_ms: Some(100), ..refusal }
    }

    /// A read was refused because unread responses take too much memory.
    pub(crate) fn unread_responses() -> Refusal {
        let refusal = Refusal::new(ErrorCode::Overloaded, "the client has too many unread responses");
        Refusal { retry_after_ms: Some(100), ..refusal }
    }

    /// A read was refused because the responses to all clients take too much memory.
    pub(crate) fn no_read_memory() -> Refusal {
        let refusal = Refusal::new(ErrorCode::Overloaded, "the broker has no memory for the response");
        Refusal { retry_after_ms: Some(100), ..refusal }
    }

    /// Converts a shard's refusal of a request.
    pub(crate) fn of_request(why: &RequestRefused) -> Refusal {
        let said = |code, text: &Arc<str>| Refusal {
            message: Cow::Owned(text.as_ref().to_owned()),
            ..Refusal::new(code, "")
        };
        match why {
            RequestRefused::Invalid(text) => said(ErrorCode::InvalidRequest, text),
            RequestRefused::Limit(text) => said(ErrorCode::LimitExceeded, text),
            RequestRefused::Overloaded => Refusal { reason: None, ..Refusal::overloaded(500) },
            RequestRefused::NotWritten(why) => Refusal::not_written(*why),
            RequestRefused::Unknown(why) => Refusal::outcome_unknown(*why),
            RequestRefused::Unreadable => Refusal::unreadable(),
            RequestRefused::Offline => Refusal::offline(),
            RequestRefused::Repairing => Refusal::repairing(),
            RequestRefused::Damaged { from, next } => Refusal::damaged(*from, *next),
            RequestRefused::Broken(why) => Refusal::no_log(why),
            RequestRefused::Group(why) => Refusal::of_group(*why),
            RequestRefused::Lease(why) => Refusal::of_lease(*why),
        }
    }

    /// Converts a membership refusal. The reason shows whether the member must rejoin.
    fn of_lease(why: LeaseRefused) -> Refusal {
        let (code, reason) = match why {
            LeaseRefused::MemberName
            | LeaseRefused::Term
            | LeaseRefused::NoSuchShard
            | LeaseRefused::NeverHeld => (ErrorCode::InvalidRequest, None),
            LeaseRefused::UnknownMember => (ErrorCode::StaleClaim, Some("unknown_member")),
            LeaseRefused::MemberReplaced => (ErrorCode::StaleClaim, Some("member_replaced")),
            LeaseRefused::TooManyMembers | LeaseRefused::TooManyGroups | LeaseRefused::TooMuchMemory => {
                (ErrorCode::LimitExceeded, None)
            }
        };
        Refusal { message: Cow::Owned(why.to_string()), reason, ..Refusal::new(code, "") }
    }

    fn of_group(why: GroupRefused) -> Refusal {
        let code = match why {
            GroupRefused::GroupName
            | GroupRefused::MemberName
            | GroupRefused::NoRecords
            | GroupRefused::AckCount
            | GroupRefused::Setting(_)
            | GroupRefused::TooShort
            | GroupRefused::TooLong { .. }
            | GroupRefused::NeverHandedOut
            | GroupRefused::InFuture { .. }
            | GroupRefused::TooOld { .. } => ErrorCode::InvalidRequest,
            GroupRefused::StaleClaim | GroupRefused::StaleLease => ErrorCode::StaleClaim,
            GroupRefused::NotListed => ErrorCode::NotFound,
            GroupRefused::TooManyPolls | GroupRefused::AwaitingWorkers => ErrorCode::Overloaded,
            GroupRefused::TooManyGroups
            | GroupRefused::NoRoomForGroups
            | GroupRefused::TooManyDeadLetters
            | GroupRefused::TooManyUnfinished => ErrorCode::LimitExceeded,
        };
        let reason = (why == GroupRefused::StaleLease).then_some("stale_lease");
        Refusal { message: Cow::Owned(why.to_string()), reason, ..Refusal::new(code, "") }
    }

    /// The request is invalid.
    pub fn invalid(message: &'static str) -> Refusal {
        Refusal::new(ErrorCode::InvalidRequest, message)
    }

    /// The key is too long. This applies to every kind of key, for reads and writes.
    pub(crate) fn key_too_long() -> Refusal {
        const { assert!(KEY_BYTES_MAX == 65_535) };
        Refusal::invalid("a key must be at most 65535 bytes")
    }

    /// A request of the protocol that this broker does not serve yet.
    pub(crate) fn not_served(request: &str) -> Refusal {
        let message = Cow::Owned(format!("this broker does not support {request}"));
        Refusal { message, ..Refusal::invalid("") }
    }

    /// A configured limit was reached.
    pub fn limit(message: &'static str) -> Refusal {
        Refusal::new(ErrorCode::LimitExceeded, message)
    }

    /// The request timed out waiting for room; no offsets were claimed.
    pub(crate) fn overloaded(retry_after_ms: u64) -> Refusal {
        let mut refusal = Refusal::new(ErrorCode::Overloaded, "the shard's queue is full; retry later");
        refusal.reason = Some("publish_queue_full");
        refusal.retry_after_ms = Some(retry_after_ms);
        refusal
    }

    /// The shard's log rejected the publish; nothing was written.
    pub fn not_written(why: NotWritten) -> Refusal {
        let (code, message) = match why {
            NotWritten::NoSpace { .. } => (ErrorCode::Storage, "the volume of the log is nearly full"),
            NotWritten::HeldBack { .. } => (
                ErrorCode::Storage,
                "the volume of the log is nearly full, and the rest is kept for smaller tenants and for streams that can upload",
            ),
            NotWritten::ReplicasFull => (
                ErrorCode::Storage,
                "the volumes of the shard's other replicas are nearly full; see `felix cluster health`",
            ),
            NotWritten::VolumeGone { .. } => {
                (ErrorCode::Storage, "the log's storage directory is missing; is its drive mounted?")
            }
            NotWritten::NoFile { .. } => (
                ErrorCode::Storage,
                "cannot create a new log segment; see the broker's log, and check its `ulimit -n`",
            ),
            NotWritten::Stopped { .. } => {
                (ErrorCode::Storage, "the shard's log is read-only after a failed write; restart the broker")
            }
            NotWritten::Unreadable => (ErrorCode::Storage, "cannot read producer state from the log"),
            NotWritten::Repairing => return Refusal::repairing(),
            NotWritten::Damaged { next } => return Refusal::damaged_numbers(next),
            NotWritten::Number(why) => {
                let mut refusal = Refusal::invalid("the sequence number does not match the producer's state");
                refusal.number = Some(Box::new(match why {
                    NumberRefusal::Gap { expected } => RefusalReason::SequenceGap { expected },
                    NumberRefusal::Expired => RefusalReason::SequenceExpired,
                    NumberRefusal::Reused => RefusalReason::SequenceReused,
                    NumberRefusal::Unknown => RefusalReason::UnknownProducer,
                }));
                return refusal;
            }
            NotWritten::ShardsAdded { proven } => {
                let refusal = Refusal::from_route(&RouteError::StaleWidth);
                return Refusal { reason: proven.then_some(SHARDS_ADDED), ..refusal };
            }
            NotWritten::Misplaced { allowed } => {
                let message = format!(
                    "a compacted stream keeps each key in one shard, and its partitioner ({allowed}) puts a key of this batch \
                     in another; use the same partitioner in every producer, or see --partitioner in `felix stream set --help`"
                );
                return Refusal { message: message.into(), ..Refusal::invalid("") };
            }
            NotWritten::Deleted => return Refusal::deleted(),
            NotWritten::TooLarge => return Refusal::limit("the batch is too large for the log; split it"),
        };
        let mut refusal = Refusal::new(code, message);
        (refusal.retry, refusal.retry_after_ms) = (RetryClass::RetryAfter, Some(1_000));
        refusal
    }

    /// Like `not_written`, and names the broker and the volume that are at fault.
    pub(crate) fn not_written_here(why: NotWritten, env: &Env) -> Refusal {
        let mut refusal = Refusal::not_written(why);
        if let Some(path) = why.volume().and_then(|volume| env.limits.volume_paths.get(usize::from(volume))) {
            let node = env.routes.cluster.node.as_ref().map_or("", NodeId::as_str);
            refusal.message = Cow::Owned(format!("{} ({node}:{path})", refusal.message));
        }
        refusal
    }

    /// The shard's log failed or changed while the write was in flight, so its outcome is unknown.
    pub fn outcome_unknown(why: UnknownOutcome) -> Refusal {
        let (code, message) = match why {
            UnknownOutcome::LogFailed => {
                (ErrorCode::Storage, "the shard's log failed; the outcome of this write is unknown")
            }
            UnknownOutcome::Unconfirmed => {
                let message = "the disk is not responding; the outcome of this write is unknown";
                let refusal = Refusal::new(ErrorCode::Unacknowledged, message);
                return Refusal { reason: Some("disk_unanswered"), ..refusal };
            }
            UnknownOutcome::StoreUnconfirmed => {
                let message = "the stream's object store has not recorded the trim; see `felix cluster health`, and trim again when the store is back";
                let refusal = Refusal::new(ErrorCode::Unacknowledged, message);
                return Refusal { reason: Some("store_unavailable"), ..refusal };
            }
            UnknownOutcome::NoQuorum => (
                ErrorCode::QuorumTimeout,
                "the shard has no majority of replicas; the outcome of this write is unknown",
            ),
            UnknownOutcome::NoSpace => {
                (ErrorCode::Storage, "no disk space; the outcome of this write is unknown")
            }
            UnknownOutcome::Moved => {
                (ErrorCode::LeadershipLost, "the shard moved; the outcome of this write is unknown")
            }
        };
        Refusal::new(code, message)
    }

    /// The stream was deleted while the publish was in flight. No reader has seen it or ever will.
    fn deleted() -> Refusal {
        Refusal { message: Cow::Borrowed("the stream was deleted"), ..Refusal::unknown_stream() }
    }

    /// The requested part of the log is damaged, so a retry will fail too.
    pub(crate) fn unreadable() -> Refusal {
        let retry = RetryClass::Fatal;
        Refusal { retry, ..Refusal::new(ErrorCode::Storage, "cannot read the log at this offset") }
    }

    /// The records are in an object store that cannot be read now.
    pub(crate) fn offline() -> Refusal {
        let message = "the stream's object store is unavailable; retry later, or see `felix cluster health` for the cause";
        let refusal = Refusal::new(ErrorCode::Storage, message);
        Refusal {
            retry: RetryClass::RetryAfter,
            reason: Some("store_unavailable"),
            retry_after_ms: Some(1_000),
            ..refusal
        }
    }

    /// The records are damaged on this broker, and the replicas that may have them have not responded.
    pub(crate) fn repairing() -> Refusal {
        let message = "the records are damaged on this broker, and no replica with a sound copy is reachable; retry later, \
                       or see `felix cluster health`";
        Refusal { message: message.into(), reason: Some("repair_pending"), ..Refusal::offline() }
    }

    /// The broker has no log for the shard. `why` is meant for the operator, and retrying does not help.
    pub(crate) fn no_log(why: &str) -> Refusal {
        let message = format!("the shard is not served, because its broker cannot use its log: {why}");
        let retry = RetryClass::Fatal;
        Refusal { retry, message: Cow::Owned(message), ..Refusal::new(ErrorCode::Storage, "") }
    }

    /// Like [`Refusal::unreadable`], with the damaged range and where to resume.
    pub(crate) fn damaged(from: Offset, next: Offset) -> Refusal {
        let message = format!(
            "the records from offset {from} up to {next} are damaged and cannot be read; those from offset {next} on can; \
             `felix-broker repair log` turns local damage into a gap, and `felix cluster health` names damaged objects"
        );
        Refusal { message: Cow::Owned(message), ..Refusal::unreadable() }
    }

    /// The batch cannot be checked for duplicates, because the log is damaged where it may be. This attempt wrote
    /// nothing.
    fn damaged_numbers(next: Offset) -> Refusal {
        let message = format!(
            "batches of this producer may be among the damaged ones below offset {next} of the shard; a new producer can publish"
        );
        Refusal { message: Cow::Owned(message), ..Refusal::unreadable() }
    }

    /// Other streams need the memory for partial frames.
    pub(crate) fn no_room() -> Refusal {
        let refusal = Refusal::new(ErrorCode::Overloaded, "no memory to buffer the frame; retry later");
        Refusal { retry_after_ms: Some(1_000), ..refusal }
    }

    /// The broker is shutting down.
    pub(crate) fn draining() -> Refusal {
        Refusal::new(ErrorCode::Draining, "the broker is shutting down")
    }

    /// The shard belongs to this broker, which does not serve it yet.
    pub(crate) fn not_ready(routes: &Routes, shard: ShardId) -> Refusal {
        let growth = routes.route(shard.stream).and_then(|route| route.growth.as_ref());
        let message = match routes.cluster.tiers.get(&shard.stream) {
            _ if growth.is_some_and(|growth| growth.gate(shard.shard).closed) => {
                "the shard is new, and waits for the stream's other shards; see `felix cluster health`"
            }
            None => return Refusal::unavailable("not_ready"),
            Some(route) if route.stream.is_restoring() => "the stream is still being restored",
            Some(_) => {
                "the shard is still opening, or waiting for its object store; see `felix cluster health`"
            }
        };
        Refusal { message: Cow::Borrowed(message), ..Refusal::unavailable("not_ready") }
    }

    /// Ends the subscription of a client that would not notice a stream's new shards.
    pub(crate) fn shards_added() -> Refusal {
        let message = "the stream has more shards now; subscribe again to read them all";
        Refusal {
            retry: RetryClass::Fatal,
            reason: Some(SHARDS_ADDED),
            ..Refusal::new(ErrorCode::StaleWidth, message)
        }
    }

    /// The shard is currently not served here; nothing was written.
    pub fn unavailable(reason: &'static str) -> Refusal {
        let message = match reason {
            crate::route::OTHER_REGION => {
                "the shard is not available in this region; connect to a broker in its own"
            }
            _ => "the shard is not available",
        };
        let mut refusal = Refusal::new(ErrorCode::ShardUnavailable, message);
        refusal.reason = Some(reason);
        refusal
    }

    /// Another node serves the shard; nothing was written.
    pub(crate) fn other_node() -> Refusal {
        Refusal::new(ErrorCode::NotLeader, "another node serves the shard")
    }

    /// As `Refusal::other_node`, naming the node.
    pub fn redirect(node: &NodeId, addr: Option<&str>, generation: Generation) -> Refusal {
        let (node_id, addr) = (node.to_string().into(), addr.map(|addr| addr.to_owned().into()));
        Refusal { leader: Some(Box::new(NotLeader { node_id, addr, generation })), ..Refusal::other_node() }
    }

    /// The link to the shard's owner failed while a forward was in flight.
    pub(crate) fn link_failed() -> Refusal {
        let message = "the link to the shard's owner failed; the outcome of this request is unknown";
        Refusal { reason: Some("owner_unavailable"), ..Refusal::new(ErrorCode::Unacknowledged, message) }
    }

    /// The refusal of an idempotent publish that cannot be routed. Such publishes are never forwarded.
    pub(crate) fn of_idempotent(error: &RouteError<'_>) -> Refusal {
        let mut refusal = Refusal::from_route(error);
        if let RouteError::OtherNode { node, addr, .. } = error {
            let (node_id, addr) = (Cow::Owned((*node).to_owned()), addr.map(|a| Cow::Owned(a.to_owned())));
            refusal.number = Some(Box::new(RefusalReason::NotLeader { node_id, addr }));
        }
        refusal
    }

    /// The refusal of a request that cannot be routed.
    pub(crate) fn from_route(error: &RouteError<'_>) -> Refusal {
        match error {
            RouteError::NoSuchShard { .. } => Refusal::invalid("the stream has no such shard"),
            RouteError::StaleWidth => {
                Refusal::new(ErrorCode::StaleWidth, "the shard count is out of date; refresh the route")
            }
            RouteError::OtherNode { .. } => Refusal::other_node(),
            RouteError::Unavailable { reason } => Refusal::unavailable(reason),
            RouteError::NoLog { why } => Refusal::no_log(why),
        }
    }

    /// The error message, with codes for clients that read them.
    pub(crate) fn to_message(&self, codes: bool) -> Message<'_> {
        Message::Error(Error {
            message: self.message.as_ref().into(),
            code: codes.then(|| self.code.clone()),
            retry: codes.then_some(self.retry),
            detail: if codes { self.detail() } else { None },
        })
    }

    /// The reason to send in `publish_refused`. A client that does not know `sequence_reused` gets an error instead.
    pub(crate) fn sequence_reason(&self, reads_reused: bool) -> Option<&RefusalReason<'static>> {
        self.number.as_deref().filter(|reason| reads_reused || **reason != RefusalReason::SequenceReused)
    }

    /// The structured part, when there is one.
    pub(crate) fn detail(&self) -> Option<ErrorDetail> {
        let reason = self
            .reason
            .map(Cow::Borrowed)
            .or_else(|| Some(self.relayed_reason.as_deref()?.to_owned().into()));
        (reason.is_some() || self.retry_after_ms.is_some())
            .then_some(ErrorDetail { reason, retry_after_ms: self.retry_after_ms })
    }
}
