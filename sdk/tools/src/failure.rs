//! Exit statuses, and the mapping from the inner modules' errors to them.
//! Invariants: everything a command can fail with has one status; "outcome unknown" is never folded into "refused".
//! Not here: printing results (`output`).

use std::io;
use std::process::ExitCode;

use felix_process::journal::{self, Priority};
use felix_sdk_client::internal::{REFUSED, TIMED_OUT, UNREACHABLE};
use felix_sdk_client::{
    ConditionError, Error, PublishError, ReadError, RequestError, SubscribeError, WatchError,
};
use felix_wire::error_code::ErrorCode;

/// Tells the user that a cluster must be started first.
pub const NO_CLUSTER: &str = "no cluster is running here";

/// Why a command failed, as scripts see it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// The output's reader is gone. This is not a failure, and prints nothing.
    ReaderGone,
    /// None of the others.
    Other,
    /// Wrong arguments, or settings that cannot be read.
    Usage,
    /// Nothing answered.
    Unreachable,
    /// A broker or the control plane refused the request.
    Refused,
    /// A condition failed, or the resource already exists. Nothing was changed.
    Conflict,
    /// The named resource does not exist.
    NotFound,
    /// It may or may not have happened.
    OutcomeUnknown,
}

impl Kind {
    /// The exit status.
    pub fn status(self) -> u8 {
        match self {
            Kind::ReaderGone => 0,
            Kind::Other => 1,
            Kind::Usage => 2,
            Kind::Unreachable => 3,
            Kind::Refused | Kind::Conflict => 4,
            Kind::NotFound => 5,
            Kind::OutcomeUnknown => 6,
        }
    }

    fn name(self) -> &'static str {
        match self {
            Kind::ReaderGone => "reader_gone",
            Kind::Other => "other",
            Kind::Usage => "usage",
            Kind::Unreachable => "unreachable",
            Kind::Refused => "refused",
            Kind::Conflict => "conflict",
            Kind::NotFound => "not_found",
            Kind::OutcomeUnknown => "outcome_unknown",
        }
    }
}

/// A command that did not succeed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{message}")]
pub struct Failure {
    /// Decides the exit status.
    pub kind: Kind,
    /// A one-line, human-readable description.
    pub message: String,
    /// For a failed condition, the name and actual value of what was checked; the value is `None` if absent.
    pub found: Option<(&'static str, Option<u64>)>,
}

/// The result of a command.
pub type Outcome<T = ()> = Result<T, Failure>;

impl Failure {
    pub fn new(kind: Kind, message: impl Into<String>) -> Failure {
        Failure { kind, message: message.into(), found: None }
    }

    /// A failed condition, with the actual value.
    pub fn conflict(message: impl Into<String>, found: (&'static str, Option<u64>)) -> Failure {
        Failure { found: Some(found), ..Failure::new(Kind::Conflict, message) }
    }

    /// Replaces a `NotFound` failure with `absent`.
    #[must_use]
    pub fn if_not_found(self, absent: Failure) -> Failure {
        if self.kind == Kind::NotFound { absent } else { self }
    }

    pub fn usage(message: impl Into<String>) -> Failure {
        Failure::new(Kind::Usage, message)
    }

    pub fn other(message: impl Into<String>) -> Failure {
        Failure::new(Kind::Other, message)
    }

    /// Prefixes the message with what was being done.
    #[must_use]
    pub fn while_doing(mut self, what: &str) -> Failure {
        self.message = format!("{what}: {}", self.message);
        self
    }

    /// The failure as JSON.
    fn document(&self) -> serde_json::Value {
        let (kind, status) = (self.kind.name(), self.kind.status());
        let mut error = serde_json::json!({ "kind": kind, "message": self.message, "status": status });
        if let Some((name, value)) = self.found {
            error[name] = value.into();
        }
        serde_json::json!({ "error": error })
    }

    /// Prints the failure on standard error, as one JSON object if `json`, and returns the exit status.
    pub fn report(&self, json: bool) -> ExitCode {
        let status = self.kind.status();
        if status != 0 && json {
            journal::print(Priority::Error, &self.document().to_string());
        } else if status != 0 {
            crate::output::remark(&format!("felix: {}", self.message));
        }
        ExitCode::from(status)
    }
}

/// Explains an unresponsive address to a user who supplied it or got it from a `felix dev`.
pub fn silent(address: &str, said: &str) -> String {
    let control_plane = address.strip_prefix("http://");
    let host = control_plane.unwrap_or(address);
    match ["127.", "localhost:", "[::1]:"].iter().any(|local| host.starts_with(local)) {
        // Brokers keep serving without it.
        true if control_plane.is_some() => {
            format!("{said}; either felix-ctrl is down or {NO_CLUSTER}: start it, or `felix dev`")
        }
        true => format!(
            "{NO_CLUSTER}: {said}; check that felix-ctrl and the brokers are running, or start `felix dev`"
        ),
        false => said.to_owned(),
    }
}

/// Converts an error from writing results. A closed pipe is not a failure.
pub fn output_failed(error: &io::Error) -> Failure {
    let kind = if error.kind() == io::ErrorKind::BrokenPipe { Kind::ReaderGone } else { Kind::Other };
    Failure::new(kind, format!("standard output: {error}"))
}

fn kind_of_code(code: Option<&ErrorCode>) -> Kind {
    match code {
        Some(ErrorCode::NotFound) => Kind::NotFound,
        _ => Kind::Refused,
    }
}

/// For requests that write nothing.
fn kind_of(error: &Error) -> Kind {
    match error {
        Error::Token { message } if message.starts_with(REFUSED) => Kind::Refused,
        Error::Token { message } if message.starts_with(UNREACHABLE) => Kind::Unreachable,
        Error::Token { message } if message.starts_with(TIMED_OUT) => Kind::Unreachable,
        Error::Config { .. } | Error::Token { .. } => Kind::Usage,
        Error::Unreachable { .. } | Error::NoStream { .. } | Error::Lost { .. } | Error::TimedOut { .. } => {
            Kind::Unreachable
        }
        Error::Auth(_) | Error::Refused(_) => kind_of_code(error.code()),
        Error::NotServed { .. } => Kind::Refused,
        _ => Kind::Other,
    }
}

impl From<Error> for Failure {
    fn from(error: Error) -> Failure {
        let said = error.to_string();
        let message = match &error {
            Error::Unreachable { message, .. } if message.contains("--server-name") => said,
            _ if error.is_connection_limit() => said,
            Error::Unreachable { message, .. } if message.contains("certificate") => {
                format!("{said}; pass the cluster's CA certificate with --ca-file")
            }
            Error::Unreachable { broker, .. } => silent(broker, &said),
            _ => said,
        };
        Failure::new(kind_of(&error), message)
    }
}

impl From<PublishError> for Failure {
    fn from(error: PublishError) -> Failure {
        let kind = match &error {
            PublishError::Refused(_) => kind_of_code(error.code()),
            PublishError::Unavailable(inner) => kind_of(inner),
            PublishError::OutcomeUnknown { .. } | PublishError::MayBeLost { .. } => Kind::OutcomeUnknown,
            PublishError::ProducerEnded { outcome_unknown: true, .. } => Kind::OutcomeUnknown,
            PublishError::ProducerEnded { .. } => Kind::Refused,
            _ if error.is_outcome_unknown() => Kind::OutcomeUnknown,
            _ => Kind::Other,
        };
        Failure::new(kind, error.to_string())
    }
}

impl From<SubscribeError> for Failure {
    fn from(error: SubscribeError) -> Failure {
        let kind = match &error {
            SubscribeError::Cursor { .. } => Kind::Refused,
            SubscribeError::StreamDeleted { .. }
            | SubscribeError::UnknownStream
            | SubscribeError::UnknownShard { .. } => Kind::NotFound,
            SubscribeError::Failed { error, .. } | SubscribeError::Open(error) => kind_of(error),
            _ => Kind::Other,
        };
        Failure::new(kind, error.to_string())
    }
}

fn kind_of_request(error: &RequestError) -> Kind {
    match error {
        RequestError::Invalid { .. } | RequestError::TooLarge { .. } => Kind::Usage,
        RequestError::Refused(_) => kind_of_code(error.code()),
        RequestError::Unavailable(inner) => kind_of(inner),
        _ => Kind::OutcomeUnknown,
    }
}

impl From<RequestError> for Failure {
    fn from(error: RequestError) -> Failure {
        Failure::new(kind_of_request(&error), error.to_string())
    }
}

impl From<ConditionError> for Failure {
    fn from(error: ConditionError) -> Failure {
        match &error {
            ConditionError::OffsetMismatch { tail } => {
                Failure::conflict(error.to_string(), ("next_offset", Some(tail.get())))
            }
            ConditionError::Request(inner) => Failure::new(kind_of_request(inner), error.to_string()),
            _ => Failure::other(error.to_string()),
        }
    }
}

impl From<ReadError> for Failure {
    fn from(error: ReadError) -> Failure {
        let kind = match &error {
            ReadError::Cursor { .. } => Kind::Refused,
            ReadError::Request(inner) => kind_of_request(inner),
            _ => Kind::Other,
        };
        Failure::new(kind, error.to_string())
    }
}

impl From<WatchError> for Failure {
    fn from(error: WatchError) -> Failure {
        let kind = match &error {
            WatchError::Cursor { .. } => Kind::Refused,
            WatchError::UnknownCache | WatchError::UnknownShard { .. } => Kind::NotFound,
            WatchError::Failed { error, .. } => kind_of(error),
            WatchError::Open(error) => kind_of_request(error),
            _ => Kind::Other,
        };
        Failure::new(kind, error.to_string())
    }
}

#[cfg(test)]
mod tests {
    use felix_wire::error_code::RetryClass;

    use super::*;
    use felix_sdk_client::Refusal;

    fn refusal(code: ErrorCode) -> Refusal {
        Refusal {
            code: Some(code),
            retry: RetryClass::Fatal,
            message: "no".to_owned(),
            reason: None,
            retry_after: None,
        }
    }

    #[test]
    fn each_error_has_the_status_that_scripts_expect() {
        let status = |failure: Failure| failure.kind.status();
        let unreachable = Error::Unreachable { broker: "b:1".to_owned(), message: "silence".to_owned() };
        assert_eq!(status(Error::Config { message: String::new() }.into()), 2);
        assert_eq!(status(unreachable.clone().into()), 3);
        let late = Error::Token { message: "the token provider timed out after 30s".to_owned() };
        assert_eq!(status(PublishError::Unavailable(late).into()), 3);
        assert_eq!(status(PublishError::Unavailable(unreachable).into()), 3);
        assert_eq!(status(Error::Auth(refusal(ErrorCode::Unauthenticated)).into()), 4);
        assert_eq!(status(PublishError::Refused(refusal(ErrorCode::Forbidden)).into()), 4);
        assert_eq!(status(PublishError::Refused(refusal(ErrorCode::NotFound)).into()), 5);
        assert_eq!(status(SubscribeError::UnknownStream.into()), 5);
        assert_eq!(status(PublishError::MayBeLost { frames: 1 }.into()), 6);
        assert_eq!(status(PublishError::Closed.into()), 1);
        let ended = |outcome_unknown| {
            let reason = felix_sdk_client::ProducerEnd::UnknownProducer;
            status(PublishError::ProducerEnded { reason, outcome_unknown }.into())
        };
        assert_eq!((ended(false), ended(true)), (4, 6));
    }

    #[test]
    fn a_condition_that_does_not_hold_says_what_is_there_instead() {
        let document = |failure: Failure| failure.document()["error"].clone();
        let mismatch = document(ConditionError::OffsetMismatch { tail: felix_wire::id::Offset(7) }.into());
        assert_eq!(
            (mismatch["kind"].as_str(), mismatch["next_offset"].as_u64()),
            (Some("conflict"), Some(7))
        );
        let nothing = document(Failure::conflict("no", ("version", None)));
        assert_eq!(
            nothing,
            serde_json::json!({ "kind": "conflict", "message": "no", "status": 4, "version": null })
        );
        assert!(document(Failure::other("no")).get("version").is_none());
    }

    #[test]
    fn only_an_address_of_this_machine_is_here() {
        assert!(silent("127.0.0.1:5000", "silence").starts_with(NO_CLUSTER));
        assert!(silent("http://localhost:5000", "silence").starts_with("silence; either felix-ctrl"));
        assert_eq!(silent("broker.example:5000", "silence"), "silence");
    }

    #[test]
    fn a_broken_pipe_ends_quietly_and_another_write_error_does_not() {
        assert_eq!(output_failed(&io::ErrorKind::BrokenPipe.into()).kind.status(), 0);
        assert_eq!(output_failed(&io::ErrorKind::StorageFull.into()).kind.status(), 1);
    }
}
