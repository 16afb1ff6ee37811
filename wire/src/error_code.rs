//! Error codes and retry classes of coded refusals.
//! Owns: number and name of each code, its default retry class, and how unknown ones are kept.
//! Not here: the messages that carry them (`client::reply`, `client::publish_ack`).

use std::borrow::Cow;
use std::fmt;
use std::sync::Arc;

use serde::{Deserialize, Deserializer, Serialize, Serializer};

/// The reason of an `unauthenticated` error for a token that is valid except for a revocation.
pub const TOKEN_REVOKED: &str = "token_revoked";

/// What a client may do after a refusal.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum RetryClass {
    /// Nothing was applied; retry.
    Retry,
    /// Nothing was applied; retry after `ErrorDetail::retry_after_ms`.
    RetryAfter,
    /// Nothing was applied; retry at another broker.
    Redirect,
    /// The request may have been applied.
    OutcomeUnknown,
    /// Retrying will not help. Unknown classes also decode as this.
    Fatal,
}

impl RetryClass {
    /// Every class.
    pub const ALL: [Self; 5] =
        [Self::Retry, Self::RetryAfter, Self::Redirect, Self::OutcomeUnknown, Self::Fatal];

    /// The encoding in binary acks.
    #[must_use]
    pub const fn number(self) -> u8 {
        match self {
            Self::Retry => 1,
            Self::RetryAfter => 2,
            Self::Redirect => 3,
            Self::OutcomeUnknown => 4,
            Self::Fatal => 5,
        }
    }

    /// The name in JSON.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Retry => "retry",
            Self::RetryAfter => "retry_after",
            Self::Redirect => "redirect",
            Self::OutcomeUnknown => "outcome_unknown",
            Self::Fatal => "fatal",
        }
    }

    /// The class of a byte; an unknown one is `Fatal`.
    #[must_use]
    pub fn from_number(number: u8) -> Self {
        Self::ALL.into_iter().find(|class| class.number() == number).unwrap_or(Self::Fatal)
    }

    /// The class of a name; an unknown one is `Fatal`.
    #[must_use]
    pub fn from_name(name: &str) -> Self {
        Self::ALL.into_iter().find(|class| class.name() == name).unwrap_or(Self::Fatal)
    }
}

impl fmt::Display for RetryClass {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

impl Serialize for RetryClass {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(self.name())
    }
}

impl<'de> Deserialize<'de> for RetryClass {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        Ok(Self::from_name(&Cow::<str>::deserialize(deserializer)?))
    }
}

/// Declares each code with its number, its name and its default retry class.
macro_rules! error_codes {
    ($($(#[$doc:meta])* $code:ident = ($number:literal, $name:literal, $retry:ident);)*) => {
        /// Why a request was refused.
        #[derive(Debug, Clone, PartialEq, Eq, Hash)]
        pub enum ErrorCode {
            $($(#[$doc])* $code,)*
            /// A number this build does not know, from a binary ack.
            UnknownNumber(u16),
            /// A name this build does not know, from JSON.
            UnknownName(Arc<str>),
        }

        impl ErrorCode {
            /// Every code of the table, in the order of its numbers 1 to 17.
            pub const ALL: [Self; 17] = [$(Self::$code),*];

            /// The encoding in binary acks, 1 to 17. An unknown name encodes as the largest number, so readers rely on
            /// its retry class.
            #[must_use]
            pub fn number(&self) -> u16 {
                match self {
                    $(Self::$code => $number,)*
                    Self::UnknownNumber(number) => *number,
                    Self::UnknownName(_) => u16::MAX,
                }
            }

            /// The name in JSON. A code known only by number is written `code_<number>`.
            #[must_use]
            pub fn name(&self) -> Cow<'_, str> {
                Cow::Borrowed(match self {
                    $(Self::$code => $name,)*
                    Self::UnknownNumber(number) => return Cow::Owned(format!("code_{number}")),
                    Self::UnknownName(name) => name,
                })
            }

            /// The default retry class for this code; `Fatal` for unknown codes.
            #[must_use]
            pub fn default_retry(&self) -> RetryClass {
                match self {
                    $(Self::$code => RetryClass::$retry,)*
                    Self::UnknownNumber(_) | Self::UnknownName(_) => RetryClass::Fatal,
                }
            }
        }
    };
}

error_codes! {
    /// No `auth` yet, or the token was refused.
    Unauthenticated = (1, "unauthenticated", Fatal);
    /// A permission is missing, or the tenant is not the token's.
    Forbidden = (2, "forbidden", Fatal);
    /// Unknown tenant, namespace, stream or cache.
    NotFound = (3, "not_found", RetryAfter);
    /// Malformed, unknown flags, missing request id, second auth, bad shard or filter.
    InvalidRequest = (4, "invalid_request", Fatal);
    /// No broker is currently serving the shard.
    ShardUnavailable = (5, "shard_unavailable", Retry);
    /// Another broker leads; only where the `not_leader` message cannot be sent.
    NotLeader = (6, "not_leader", Redirect);
    /// The leader wrote the records, but a quorum did not confirm them in time.
    QuorumTimeout = (7, "quorum_timeout", OutcomeUnknown);
    /// Leadership moved after the write.
    LeadershipLost = (8, "leadership_lost", OutcomeUnknown);
    /// The broker timed out waiting for the write to be confirmed.
    Unacknowledged = (9, "unacknowledged", OutcomeUnknown);
    /// The broker or shard is overloaded.
    Overloaded = (10, "overloaded", RetryAfter);
    /// A limit was exceeded.
    LimitExceeded = (11, "limit_exceeded", Fatal);
    /// The broker is shutting down.
    Draining = (12, "draining", Retry);
    /// An internal broker error. Sent with `RetryClass::Retry` for reads and before any write.
    Internal = (13, "internal", OutcomeUnknown);
    /// The disk is full, failing or damaged. The retry class says whether retrying can help.
    Storage = (14, "storage", OutcomeUnknown);
    /// The group claim is no longer valid.
    StaleClaim = (15, "stale_claim", Retry);
    /// The credential was revoked; also ends open event streams.
    Revoked = (16, "revoked", Fatal);
    /// A keyed publish was routed with an outdated shard count.
    StaleWidth = (17, "stale_width", Retry);
}

impl ErrorCode {
    /// The code of a number; an unknown one is kept.
    #[must_use]
    pub fn from_number(number: u16) -> Self {
        Self::ALL.into_iter().find(|code| code.number() == number).unwrap_or(Self::UnknownNumber(number))
    }

    /// The code of a name; an unknown one is kept.
    #[must_use]
    pub fn from_name(name: &str) -> Self {
        let known = Self::ALL.into_iter().find(|code| code.name() == name);
        known.unwrap_or_else(|| Self::UnknownName(Arc::from(name)))
    }
}

impl fmt::Display for ErrorCode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.name())
    }
}

impl Serialize for ErrorCode {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(&self.name())
    }
}

impl<'de> Deserialize<'de> for ErrorCode {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        Ok(Self::from_name(&Cow::<str>::deserialize(deserializer)?))
    }
}

/// Details of a coded refusal. Both parts optional; an empty detail is legal.
#[derive(Debug, Default, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ErrorDetail {
    /// A machine-readable reason, such as `moving` or `publish_queue_full`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reason: Option<Cow<'static, str>>,
    /// How long to wait before the next try, milliseconds. Binary acks cannot tell 0 from absent.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub retry_after_ms: Option<u64>,
}
