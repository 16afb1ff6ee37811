//! The load generator: one thread that publishes, and optionally subscribes, through the client protocol.
//! Scope: one run. Owns: what a run is given (`LoadPlan`) and why it can fail (`LoadError`).
//! Invariants: every wait has a deadline, so a run always ends; a batch counts as acknowledged only if it was.
//! Not here: starting the server (`cluster`, `sink`), results (`measure`).

mod channel;
pub(crate) mod dialog;
pub(crate) mod endpoint;
#[cfg(test)]
pub(crate) mod exclusive;
mod frames;
mod history;
mod lane;
mod layout;
mod pace;
mod reader;
mod run;
pub(crate) mod sdk;
pub(crate) mod window;

use std::time::{Duration, SystemTime};

use bytes::{Bytes, BytesMut};
use felix_wire::client::{Auth, Message, StartPosition, Subscribe};
use felix_wire::features::Features;
use felix_wire::flags::Flags;
use felix_wire::frame::DecodeError;
use felix_wire::id::ShardIndex;

use crate::measure::LoadReport;
use crate::shape::Shape;
use crate::target::Target;

pub(crate) use frames::noise;
pub(crate) use history::{HistoryReport, read_history};
pub(crate) use sdk::{run_sdk, run_sdk_at};

/// Flag bits the generator reads.
const CLIENT_FLAGS: Flags = Flags(0x1fff);
/// Feature bits the generator acts on.
const CLIENT_FEATURES: Features = Features::ERROR_CODES
    .union(Features::BACKLOG_SAFE)
    .union(Features::UNSUPPORTED)
    .union(Features::PUBLISH_PIPELINE)
    .union(Features::STREAM_PUBLISH_WINDOW)
    .union(Features::STREAM_SHARDS)
    .union(Features::SHARD_OWNERS)
    .union(Features::SUBSCRIBE_QUEUE)
    .union(Features::SHARD_MOVED)
    .union(Features::STREAM_DELETED)
    .union(Features::CORE_HINTS);

/// How long a campaign's load may stay in flight after its window. Its backlog can be a gigabyte.
pub(crate) const DRAIN_DEADLINE: Duration = Duration::from_secs(120);

/// One run.
#[derive(Debug, Clone)]
pub(crate) struct LoadPlan {
    /// The target's name in the result.
    pub name: String,
    pub target: Target,
    pub shape: Shape,
}

/// Why a run failed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum LoadError {
    #[error(transparent)]
    Shape(#[from] crate::shape::ShapeError),
    #[error("socket: {0}")]
    Io(#[from] std::io::Error),
    #[error("cannot connect: {0}")]
    Connect(String),
    #[error("the connection ended: {0}")]
    Closed(String),
    /// The server refused something the run cannot do without.
    #[error("{what} was refused: {message}")]
    Refused { what: &'static str, message: String },
    #[error("the server sent what it may not send: {0}")]
    Protocol(String),
    #[error("stream {stream} has {width} shards, the shape writes to {wanted}")]
    TooFewShards { stream: String, width: u32, wanted: u32 },
    #[error(
        "every shard that the server told the core of is on one core, so no connection lands on a wrong one"
    )]
    OneCore,
    #[error("{0}")]
    Application(String),
    /// This generator was not ready by the common start time.
    #[error("not every connection was ready when the run was to begin")]
    Late,
    #[error("{what} took longer than {waited_s} s")]
    TimedOut { what: &'static str, waited_s: u64 },
}

impl LoadError {
    pub(crate) const NO_WINDOW: LoadError = LoadError::TimedOut { what: "the steady window", waited_s: 0 };

    pub(crate) fn protocol(error: impl ToString) -> LoadError {
        LoadError::Protocol(error.to_string())
    }

    pub(crate) fn connect(error: impl ToString) -> LoadError {
        LoadError::Connect(error.to_string())
    }

    /// The error for an unexpected response to `what`.
    pub(crate) fn unexpected(what: &'static str, message: &Message<'_>) -> LoadError {
        match message {
            Message::Error(error) => LoadError::Refused { what, message: error.message.to_string() },
            other => LoadError::Protocol(format!("{} in response to {what}", other.type_name())),
        }
    }
}

impl From<DecodeError> for LoadError {
    fn from(error: DecodeError) -> LoadError {
        LoadError::protocol(error)
    }
}

/// Runs the plan on the calling thread, which should stay on a CPU of its own.
///
/// # Errors
/// The run could not start, or the server broke the protocol or went away. Refused or unanswered publishes and lost
/// records are not errors: the report counts them.
pub(crate) fn run(plan: &LoadPlan) -> Result<LoadReport, LoadError> {
    run::Run::begin(plan, None)?.finish()
}

/// The same, but publishing starts at `start` by this machine's clock.
///
/// # Errors
/// As `run`; `Late` when the connections were not ready by then.
pub(crate) fn run_at(plan: &LoadPlan, start: SystemTime) -> Result<LoadReport, LoadError> {
    run::Run::begin(plan, Some(start))?.finish()
}

/// The time until a job's start, which must not have passed.
pub(crate) fn until(start: SystemTime) -> Result<Duration, LoadError> {
    start.duration_since(SystemTime::now()).map_err(|_| LoadError::Late)
}

/// The first frame of every stream.
pub(crate) fn auth_frame(target: &Target) -> Bytes {
    auth_frame_with(target, CLIENT_FLAGS, CLIENT_FEATURES)
}

pub(crate) fn auth_frame_with(target: &Target, flags: Flags, features: Features) -> Bytes {
    encode(&Message::Auth(Auth::new(&target.tenant, &target.token, flags, features)))
}

/// The request for one shard from `start` on.
pub(crate) fn subscribe_frame(target: &Target, shard: u32, start: StartPosition) -> Bytes {
    encode(&Message::Subscribe(Subscribe {
        tenant_id: target.tenant.as_str().into(),
        namespace: target.namespace.as_str().into(),
        stream: target.stream.as_str().into(),
        subscription_id: None,
        start: Some(start),
        shard: (shard > 0).then_some(ShardIndex(shard)),
        queue_capacity: None,
    }))
}

fn encode(message: &Message<'_>) -> Bytes {
    let mut out = BytesMut::new();
    message.encode_frame(&mut out);
    out.freeze()
}
