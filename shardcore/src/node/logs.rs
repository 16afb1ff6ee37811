//! Logging of the process: text or JSON lines on standard error, written by a thread of its own. Scope: per process.
//! Invariants: a full log queue drops lines instead of blocking a core (the writer counts them); the logger is
//! installed once.
//! Not here: what is logged.

use felix_process::journal;
use felix_wire::text::excerpt;
use tracing_appender::non_blocking::WorkerGuard;
use tracing_subscriber::EnvFilter;
use tracing_subscriber::util::SubscriberInitExt;

use super::config::LogFormat;

/// Why logging could not be set up.
#[derive(Debug, thiserror::Error)]
pub enum LogError {
    #[error("log_level `{level}`: {reason}")]
    Level { level: String, reason: String },
    #[error("logging is already set up")]
    Installed,
}

/// Installs the process's logger. What is still queued is written when the guard is dropped.
///
/// # Errors
/// The level does not parse, or a logger is already installed.
pub(crate) fn install(format: LogFormat, level: &str) -> Result<WorkerGuard, LogError> {
    let filter = filter(level)?;
    let (writer, guard) = tracing_appender::non_blocking(journal::Log);
    let lines = tracing_subscriber::fmt().with_env_filter(filter).with_writer(writer).with_ansi(false);
    match format {
        LogFormat::Text => lines.finish().try_init(),
        LogFormat::Json => lines.json().flatten_event(true).finish().try_init(),
    }
    .map_err(|_| LogError::Installed)?;
    Ok(guard)
}

/// Parses `log_level`.
///
/// # Errors
/// It is not a valid filter.
pub(crate) fn filter(level: &str) -> Result<EnvFilter, LogError> {
    // The client of object stores logs every retry, which floods the log during an outage. A later directive overrides this one.
    EnvFilter::try_new(format!("object_store::client::retry=off,{level}"))
        .map_err(|error| LogError::Level { level: excerpt(level), reason: excerpt(&error.to_string()) })
}

/// Logs the error that stops the process. It bypasses the filter and the queue, either of which could drop it.
pub(crate) fn fatal(format: LogFormat, error: &dyn std::error::Error) {
    let lines = tracing_subscriber::fmt().with_writer(journal::Log::default).with_ansi(false);
    let _logger = match format {
        LogFormat::Text => lines.finish().set_default(),
        LogFormat::Json => lines.json().flatten_event(true).finish().set_default(),
    };
    tracing::error!(target: "felix_shardcore::node", %error, "ended");
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_level_that_does_not_parse_is_named() {
        let error = install(LogFormat::Text, "felix=loudly").unwrap_err().to_string();
        assert!(error.contains("felix=loudly"), "{error}");
    }
}
