//! Cache, counter and consumer group loads, pipelined on one stream of one connection. Scope: one run. Owns: the
//! parameters of such a run.
//! Invariants: responses arrive in request order with matching ids, or the run fails; setup requests complete before
//! the window begins; every wait has a deadline, so a run always ends.
//! Not here: the baseline server (`sink`), publishing (`load`).

#[cfg(test)]
mod exclusive;
pub(crate) mod groups;
pub(crate) mod keyed;
pub(crate) mod talk;

use felix_wire::client::Form;
use serde::{Deserialize, Serialize};

use crate::load::LoadError;
use crate::measure::LoadReport;
use crate::shape::Shape;
use crate::target::Target;

/// The request that the load repeats.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum RequestKind {
    /// Gets an existing key.
    CacheGet,
    /// Puts a key.
    CachePut,
    /// Adds one to a counter.
    CounterAdd,
    /// Polls a consumer group a page at a time and acknowledges every record. Acknowledged records are counted. When
    /// none are left, the group restarts from the first record.
    GroupPage,
}

impl RequestKind {
    /// The name used in results.
    #[must_use]
    pub(crate) fn name(self) -> &'static str {
        match self {
            RequestKind::CacheGet => "cache get",
            RequestKind::CachePut => "cache put",
            RequestKind::CounterAdd => "counter add",
            RequestKind::GroupPage => "group poll and ack",
        }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, clap::ValueEnum)]
#[serde(rename_all = "snake_case")]
pub enum FormArg {
    /// Binary, as the Rust SDK sends them.
    #[default]
    Binary,
    /// JSON, as the Python client sends them.
    Json,
}

impl From<FormArg> for Form {
    fn from(form: FormArg) -> Form {
        match form {
            FormArg::Binary => Form::Binary,
            FormArg::Json => Form::Json,
        }
    }
}

/// The default number of keys that a run cycles through.
pub(crate) const KEYS: usize = 1_024;
/// Records of one poll.
pub(crate) const PAGE_RECORDS: u32 = 64;

/// One run.
#[derive(Debug, Clone)]
pub(crate) struct RequestPlan {
    /// The target's name in the result.
    pub name: String,
    /// Its `stream` names the cache, or the stream that the group consumes.
    pub target: Target,
    pub kind: RequestKind,
    /// Keys that are read or written in turn.
    pub keys: usize,
    /// The encoding of requests, which the server must support.
    pub form: Form,
    /// `record_bytes` is the length of a value or record, `inflight` the number of requests in flight; batches have one
    /// record, and there is one stream.
    pub shape: Shape,
}

impl RequestPlan {
    /// Binary requests for the default number of keys.
    pub(crate) fn new(target: Target, kind: RequestKind, shape: Shape) -> RequestPlan {
        RequestPlan { name: kind.name().to_owned(), target, kind, keys: KEYS, form: Form::Binary, shape }
    }
}

/// The workload of single requests: values of 256 bytes, 64 in flight.
#[must_use]
pub(crate) fn usual_shape() -> Shape {
    Shape {
        name: "requests".to_owned(),
        record_bytes: 256,
        batch_records: 1,
        inflight: 64,
        ..Shape::canonical()
    }
}

/// Runs the plan on the calling thread, which should stay on a CPU of its own. In the report, a batch is one completed
/// request or, for a group, one acknowledged record.
///
/// # Errors
/// The shape has more than one stream or record, or the server cannot be reached, does not support the encoding, went
/// away or answered wrongly. Refused requests are not errors: the report counts them.
pub(crate) fn run(plan: &RequestPlan) -> Result<LoadReport, LoadError> {
    fill_and_run(plan, if plan.kind == RequestKind::CacheGet { plan.keys } else { 0 })
}

/// The same without the initial writes, for a server that stores nothing.
///
/// # Errors
/// As `run`.
pub(crate) fn run_unprepared(plan: &RequestPlan) -> Result<LoadReport, LoadError> {
    fill_and_run(plan, 0)
}

/// Puts `to_fill` keys before the window.
fn fill_and_run(plan: &RequestPlan, to_fill: usize) -> Result<LoadReport, LoadError> {
    let shape = &plan.shape;
    shape.check()?;
    if shape.lanes() != 1 || shape.batch_records != 1 || shape.rate.is_some() || shape.subscribers > 0 {
        let rule = "request workloads need one stream, a batch size of 1, no subscribers and no rate";
        return Err(shape.breaks(rule).into());
    }
    match plan.kind {
        RequestKind::GroupPage => talk::run(plan, groups::Pages::new(plan)),
        _ => talk::run(plan, keyed::Keyed::new(plan, to_fill)),
    }
}
