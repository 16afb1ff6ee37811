//! Why group requests are refused. Scope: values.

use std::time::Duration;

use felix_wire::id::Offset;
use felix_wire::limits::{CONSUMER_LEN_MAX, GROUP_POLL_RECORDS_MAX};

use super::record::NAME_BYTES_MAX;
use super::{GROUPS_MAX, POLLS_MAX, VISIBILITY_MIN};

/// Why a request is refused. Nothing changed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum GroupRefused {
    #[error("a group name must be 1 to {NAME_BYTES_MAX} bytes without control characters")]
    GroupName,
    #[error("a member name must be 1 to {CONSUMER_LEN_MAX} bytes")]
    MemberName,
    #[error("a poll must request at least one record")]
    NoRecords,
    #[error("an ack must cover 1 to {GROUP_POLL_RECORDS_MAX} records")]
    AckCount,
    #[error(
        "the shard has reached its limit of {GROUPS_MAX} groups; delete unused ones with `felix group rm`, or set \
         group_expiry_seconds on the brokers"
    )]
    TooManyGroups,
    #[error(
        "no room for new groups: the tenant has used up its share of group_memory_percent, or its storage quota"
    )]
    NoRoomForGroups,
    #[error("the group has reached its limit of {POLLS_MAX} waiting polls")]
    TooManyPolls,
    #[error("the record was never delivered")]
    NeverHandedOut,
    #[error("the claim is no longer valid")]
    StaleClaim,
    #[error("a newer lease now holds this shard")]
    StaleLease,
    #[error(
        "the shard has a new leader, which is waiting for workers to list their claims; retry in a few seconds"
    )]
    AwaitingWorkers,
    #[error("the record is not a dead letter of this group")]
    NotListed,
    #[error("the dead-letter list is full; discard or redrive some")]
    TooManyDeadLetters,
    #[error("the group has too many unsettled records")]
    TooManyUnfinished,
    #[error("the shard ends at {tail}")]
    InFuture { tail: Offset },
    #[error("the shard begins at {start}")]
    TooOld { start: Offset },
    #[error("{0}")]
    Setting(&'static str),
    #[error("a group's visibility timeout must be at least {VISIBILITY_MIN:?}")]
    TooShort,
    #[error(
        "a group's visibility timeout and backoff must not exceed the limit of {max:?} (group_max_visibility_ms)"
    )]
    TooLong { max: Duration },
}

/// Checks the name of a group.
///
/// # Errors
/// `GroupName`.
pub fn check_group_name(name: &str) -> Result<(), GroupRefused> {
    let fits = (1..=NAME_BYTES_MAX).contains(&name.len()) && !name.chars().any(char::is_control);
    if fits { Ok(()) } else { Err(GroupRefused::GroupName) }
}

/// Checks a member's name.
///
/// # Errors
/// `MemberName`.
pub fn check_member_name(name: &str) -> Result<(), GroupRefused> {
    if (1..=CONSUMER_LEN_MAX).contains(&name.len()) { Ok(()) } else { Err(GroupRefused::MemberName) }
}
