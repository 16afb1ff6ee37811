//! Error responses, and the mapping from the SDK's errors to them.
//! Invariants: the status is 504 if and only if a write may have been applied.

use std::time::Duration;

use axum::Json;
use axum::http::header::{RETRY_AFTER, WWW_AUTHENTICATE};
use axum::http::{HeaderValue, StatusCode};
use axum::response::{IntoResponse, Response};
use felix_sdk_client::internal::REFUSED;
use felix_sdk_client::{
    CursorReason, Error, ErrorCode, PublishError, ReadError, Refusal, RequestError, RetryClass,
    SubscribeError, WatchError,
};
use schemars::JsonSchema;
use serde::Serialize;
use serde_json::{Value, json};

/// The body of every error response.
#[derive(Clone, Debug, Serialize, JsonSchema)]
pub struct Problem {
    #[serde(skip)]
    pub status: StatusCode,
    #[serde(skip)]
    retry_after: Duration,
    /// A stable code for programs, such as `not_found`.
    pub code: String,
    pub message: String,
    outcome: Effect,
    /// For a request with several records or claims: the result of each, or an object with its `error`.
    #[serde(skip_serializing_if = "Option::is_none")]
    results: Option<Vec<Value>>,
}

/// What a failed request has changed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
enum Effect {
    /// Nothing.
    NotWritten,
    /// Some records or claims succeeded, and the others certainly did not.
    Partial,
    /// The write may have been applied.
    Unknown,
}

impl Problem {
    pub fn new(status: StatusCode, code: &str, message: impl ToString) -> Problem {
        let (code, message, retry_after) = (code.to_owned(), message.to_string(), Duration::ZERO);
        Problem { status, retry_after, code, message, outcome: Effect::NotWritten, results: None }
    }

    pub fn invalid(message: impl ToString) -> Problem {
        Problem::new(StatusCode::BAD_REQUEST, "invalid_request", message)
    }

    pub fn unauthenticated(message: impl ToString) -> Problem {
        Problem::new(StatusCode::UNAUTHORIZED, "unauthenticated", message)
    }

    pub fn not_found(message: impl ToString) -> Problem {
        Problem::new(StatusCode::NOT_FOUND, "not_found", message)
    }

    pub fn too_large(message: impl ToString) -> Problem {
        Problem::new(StatusCode::PAYLOAD_TOO_LARGE, "too_large", message)
    }

    pub fn overloaded(message: impl ToString) -> Problem {
        Problem::new(StatusCode::TOO_MANY_REQUESTS, "overloaded", message)
    }

    pub fn unavailable(message: impl ToString) -> Problem {
        Problem::new(StatusCode::SERVICE_UNAVAILABLE, "unavailable", message)
    }

    pub fn unknown(message: impl ToString) -> Problem {
        Problem {
            outcome: Effect::Unknown,
            ..Problem::new(StatusCode::GATEWAY_TIMEOUT, "outcome_unknown", message)
        }
    }

    pub fn gone(message: impl ToString) -> Problem {
        Problem::new(StatusCode::GONE, "position_gone", message)
    }

    fn out_of_range(reason: CursorReason, message: impl ToString) -> Problem {
        if reason == CursorReason::TooOld { Problem::gone(message) } else { Problem::invalid(message) }
    }

    /// All results, or else one problem that lists them.
    pub fn collect<T: Serialize>(results: Vec<Result<T, Problem>>) -> Result<Vec<T>, Problem> {
        let failures = || results.iter().filter_map(|result| result.as_ref().err());
        let worst =
            failures().find(|failure| failure.outcome == Effect::Unknown).or_else(|| failures().next());
        let Some(mut problem) = worst.cloned() else { return results.into_iter().collect() };
        if problem.outcome == Effect::NotWritten && results.iter().any(Result::is_ok) {
            problem.outcome = Effect::Partial;
        }
        let show = |result| match result {
            Ok(done) => json!(done),
            Err(error) => json!({ "error": error }),
        };
        Err(Problem { results: Some(results.into_iter().map(show).collect()), ..problem })
    }
}

impl IntoResponse for Problem {
    fn into_response(self) -> Response {
        let mut response = (self.status, Json(&self)).into_response();
        match self.status {
            StatusCode::UNAUTHORIZED => {
                response.headers_mut().insert(WWW_AUTHENTICATE, HeaderValue::from_static("Bearer"))
            }
            StatusCode::TOO_MANY_REQUESTS | StatusCode::SERVICE_UNAVAILABLE => {
                response.headers_mut().insert(RETRY_AFTER, (self.retry_after.as_secs() + 1).into())
            }
            _ => None,
        };
        response
    }
}

/// For a refusal that applied nothing.
impl From<Refusal> for Problem {
    fn from(refusal: Refusal) -> Problem {
        let status = match &refusal.code {
            Some(ErrorCode::Unauthenticated | ErrorCode::Revoked) => StatusCode::UNAUTHORIZED,
            Some(ErrorCode::Forbidden) => StatusCode::FORBIDDEN,
            Some(ErrorCode::NotFound) => StatusCode::NOT_FOUND,
            Some(ErrorCode::InvalidRequest) => StatusCode::BAD_REQUEST,
            Some(ErrorCode::StaleClaim) => StatusCode::CONFLICT,
            Some(ErrorCode::LimitExceeded) if refusal.retry == RetryClass::Fatal => {
                StatusCode::UNPROCESSABLE_ENTITY
            }
            Some(ErrorCode::LimitExceeded | ErrorCode::Overloaded) => StatusCode::TOO_MANY_REQUESTS,
            _ => StatusCode::SERVICE_UNAVAILABLE,
        };
        let code = refusal.code.as_ref().map_or("unavailable".into(), ErrorCode::name);
        Problem {
            retry_after: refusal.retry_after.unwrap_or_default(),
            ..Problem::new(status, &code, &refusal)
        }
    }
}

/// For an error that applied nothing.
impl From<Error> for Problem {
    fn from(error: Error) -> Problem {
        match error {
            // The tenant's connection quota.
            Error::Auth(refusal) if refusal.is(&ErrorCode::LimitExceeded) => Problem::overloaded(refusal),
            Error::Auth(refusal) | Error::Refused(refusal) => refusal.into(),
            Error::Config { message } => Problem::invalid(message),
            Error::Token { message } if message.starts_with(REFUSED) => Problem::unauthenticated(message),
            Error::NoStream { .. } => Problem::overloaded(error),
            Error::NotServed { .. } => Problem::new(StatusCode::NOT_IMPLEMENTED, "not_supported", error),
            _ => Problem::unavailable(error),
        }
    }
}

impl From<PublishError> for Problem {
    fn from(error: PublishError) -> Problem {
        match error {
            PublishError::Unavailable(error) => error.into(),
            _ if error.is_outcome_unknown() => Problem::unknown(error),
            PublishError::Refused(refusal) => refusal.into(),
            PublishError::TooLarge { .. } => Problem::too_large(error),
            PublishError::RecordCount { .. } | PublishError::KeyTooLong { .. } => Problem::invalid(error),
            _ => Problem::unavailable(error),
        }
    }
}

impl From<RequestError> for Problem {
    fn from(error: RequestError) -> Problem {
        match error {
            RequestError::Invalid { .. } => Problem::invalid(error),
            RequestError::TooLarge { .. } => Problem::too_large(error),
            RequestError::Refused(refusal) => refusal.into(),
            RequestError::Unavailable(error) => error.into(),
            _ => Problem::unknown(error),
        }
    }
}

impl From<ReadError> for Problem {
    fn from(error: ReadError) -> Problem {
        match error {
            ReadError::Cursor { reason, .. } => Problem::out_of_range(reason, error),
            ReadError::Request(error) => error.into(),
            _ => Problem::unavailable(error),
        }
    }
}

impl From<SubscribeError> for Problem {
    fn from(error: SubscribeError) -> Problem {
        match error {
            SubscribeError::Cursor { reason, .. } => Problem::out_of_range(reason, error),
            SubscribeError::Gap(_) | SubscribeError::StreamDeleted { .. } => Problem::gone(error),
            SubscribeError::UnknownStream => Problem::not_found(error),
            SubscribeError::UnknownShard { .. } => Problem::invalid(error),
            SubscribeError::Failed { error, .. } | SubscribeError::Open(error) => error.into(),
            _ => Problem::unavailable(error),
        }
    }
}

impl From<WatchError> for Problem {
    fn from(error: WatchError) -> Problem {
        match error {
            WatchError::BeginsAnew { .. } | WatchError::Cursor { .. } => {
                Problem::gone("some changes were missed; reconnect to get the current values")
            }
            WatchError::UnknownCache | WatchError::UnknownShard { .. } => Problem::not_found(error),
            WatchError::Failed { error, .. } => error.into(),
            WatchError::Open(error) => error.into(),
            _ => Problem::unavailable(error),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn several_results_report_the_least_certain_outcome() {
        let lost =
            || Err(PublishError::OutcomeUnknown { cause: "the ack was lost".into(), refusal: None }.into());
        let refused = || Err(PublishError::Unavailable(Error::Lost { message: "no broker".into() }).into());
        let outcome = |results: Vec<Result<u8, Problem>>| {
            Problem::collect(results)
                .map_err(|problem| (problem.status.as_u16(), problem.outcome, problem.results.unwrap().len()))
        };
        assert_eq!(outcome(vec![Ok(1), Ok(2)]), Ok(vec![1, 2]));
        assert_eq!(outcome(vec![refused(), refused()]), Err((503, Effect::NotWritten, 2)));
        assert_eq!(outcome(vec![Ok(1), refused()]), Err((503, Effect::Partial, 2)));
        assert_eq!(outcome(vec![refused(), Ok(1), lost()]), Err((504, Effect::Unknown, 3)));
    }
}
