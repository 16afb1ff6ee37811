//! Prints why a command is retrying. Scope: per process.

use std::io::IsTerminal;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use felix_sdk_client::{Error, Retry};
use felix_wire::error_code::ErrorCode;

use crate::output::remark;

/// Reconnects and route changes are routine until they take this long.
const ROUTINE_FOR: Duration = Duration::from_secs(2);
/// Each error code is printed at most this often.
const REPEAT_AFTER: Duration = Duration::from_secs(30);

static QUIET: AtomicBool = AtomicBool::new(false);

/// A script that asked for JSON expects standard error to hold nothing but the JSON error.
pub fn set_json(json: bool) {
    QUIET.store(json && !std::io::stderr().is_terminal(), Ordering::Relaxed);
}

/// The callback for [`felix_sdk_client::ClientBuilder::on_retry`].
pub fn printer() -> impl Fn(&Retry) + Send + Sync {
    let recent = Mutex::new(Vec::<(Option<ErrorCode>, Instant)>::new());
    move |retry| {
        if QUIET.load(Ordering::Relaxed) || !is_noteworthy(retry) {
            return;
        }
        let mut recent = recent.lock().unwrap_or_else(PoisonError::into_inner);
        recent.retain(|(_, printed)| printed.elapsed() < REPEAT_AFTER);
        if !recent.iter().any(|(code, _)| code.as_ref() == retry.error.code()) {
            recent.push((retry.error.code().cloned(), Instant::now()));
            remark(&format!("felix: {}: {}; retrying", retry.operation, retry.error));
        }
    }
}

/// Prints why a request to the control plane is repeated, unless that was printed recently.
pub fn note(why: &str) {
    static PRINTED: Mutex<Option<Instant>> = Mutex::new(None);
    let mut printed = PRINTED.lock().unwrap_or_else(PoisonError::into_inner);
    if !QUIET.load(Ordering::Relaxed) && printed.is_none_or(|at| at.elapsed() >= REPEAT_AFTER) {
        *printed = Some(Instant::now());
        remark(&format!("felix: {why}; retrying"));
    }
}

/// Describes why a subscription or watch was interrupted.
pub fn interruption(error: &Error) -> String {
    match error {
        Error::Auth(refusal) => refusal.to_string(),
        Error::Refused(refusal) if refusal.is(&ErrorCode::Storage) => {
            format!("the broker cannot read the next records ({refusal}); waiting")
        }
        _ => format!("the broker is unreachable ({error}); reconnecting"),
    }
}

fn is_noteworthy(retry: &Retry) -> bool {
    use ErrorCode::{Draining, NotFound, NotLeader, ShardUnavailable, StaleWidth, Unauthenticated};
    match retry.error.code() {
        // A mistyped name fails by itself before this, with a better message.
        Some(NotFound) => retry.elapsed >= 2 * felix_sdk_client::limits::NOT_FOUND_PATIENCE,
        None | Some(Draining | NotLeader | ShardUnavailable | StaleWidth | Unauthenticated) => {
            retry.elapsed >= ROUTINE_FOR
        }
        // `felix sub` has already printed the interruption.
        Some(ErrorCode::Storage) if retry.operation == "subscribe" => retry.elapsed >= ROUTINE_FOR,
        Some(_) => true,
    }
}
