//! What a topic requires of the batches that Kafka producers send. Scope: values.
//! Invariants: a batch is stored whole or not at all; a list of invalid records is complete, because clients take the
//! unlisted ones to be valid.
//! Not here: checking the values of the configs (`configs`).

use std::ops::RangeInclusive;

use felix_kafka::messages::produce_response::BatchIndexAndErrorMessage;
use felix_kafka::{ResponseError, StrBytes};
use felix_wire::client::{Entry, Records};

use super::topics::Failure;
use super::{configs, text};
use crate::admin_messages::StreamRoute;
use crate::env::Env;
use crate::id::StreamUid;
use crate::session::metadata::{NEEDS_KEYS, age_limit_ms, check_directive};

const TOO_OLD: &str = "the timestamp is older than the topic's message.timestamp.before.max.ms allows";
const TOO_NEW: &str = "the timestamp is further ahead than the topic's message.timestamp.after.max.ms allows";

/// Why the records of a batch are refused.
pub(super) struct Invalid {
    pub failure: Failure,
    /// Empty if there are too many to list.
    pub records: Vec<BatchIndexAndErrorMessage>,
}

/// What each record of a batch must satisfy.
struct Rules<'a> {
    needs_key: bool,
    times_ms: RangeInclusive<u64>,
    /// Set if the records may have ids or delays.
    directives: Option<Directives<'a>>,
}

struct Directives<'a> {
    route: &'a StreamRoute,
    age_ms: Option<u64>,
    env: &'a Env,
}

/// Checks the size of a batch. As in Kafka, that is after compression: as it was sent, and again in the topic's codec.
pub(super) fn check_size(bytes: usize, stream: StreamUid, env: &Env) -> Result<(), Failure> {
    match configs::number(stream, configs::MESSAGE_BYTES_MAX, env) {
        Some(max) if bytes as u64 > max => {
            let message = format!("the batch has {bytes} bytes, but the topic's max.message.bytes is {max}");
            Err((ResponseError::MessageTooLarge, message.into()))
        }
        _ => Ok(()),
    }
}

/// Checks every record, and lists the invalid ones unless there are more than `listed_max`.
pub(super) fn check_records(
    records: &Records,
    has_directives: bool,
    stream: StreamUid,
    listed_max: usize,
    env: &Env,
) -> Result<(), Invalid> {
    let cluster = &env.routes.cluster;
    let route = if has_directives { env.routes.route(stream) } else { None };
    let rules = Rules {
        needs_key: cluster.is_compacted(stream),
        times_ms: allowed_times(stream, env),
        directives: route.map(|route| Directives {
            route,
            age_ms: age_limit_ms(route, cluster, env.limits.kafka.retention.age_ms),
            env,
        }),
    };
    if !rules.needs_key && rules.times_ms == (0..=u64::MAX) && rules.directives.is_none() {
        return Ok(());
    }
    let mut failures = (0..)
        .zip(records.entries())
        .filter_map(|(index, entry)| Some((index, rules.check(&entry).err()?)))
        .peekable();
    let Some((_, failure)) = failures.peek().cloned() else { return Ok(()) };
    let listed = failures.by_ref().take(listed_max).map(|(index, (_, message))| {
        BatchIndexAndErrorMessage::default()
            .with_batch_index(index)
            .with_batch_index_error_message(Some(message))
    });
    let records = listed.collect();
    Err(Invalid { failure, records: if failures.next().is_none() { records } else { Vec::new() } })
}

/// The timestamps that the topic accepts now. A topic that uses append times ignores them.
fn allowed_times(stream: StreamUid, env: &Env) -> RangeInclusive<u64> {
    let bound = |name| configs::number(stream, name, env).filter(|ms| *ms < i64::MAX.cast_unsigned());
    let either = bound(configs::TIME_DIFFERENCE_MAX);
    let [before, after] = [configs::TIME_BEFORE_MAX, configs::TIME_AFTER_MAX]
        .map(|name| bound(name).or(either).filter(|_| !configs::uses_append_time(stream, env)));
    before.map_or(0, |ms| env.unix_ms.saturating_sub(ms))..=after.map_or(u64::MAX, |ms| env.unix_ms + ms)
}

impl Rules<'_> {
    fn check(&self, entry: &Entry<'_>) -> Result<(), Failure> {
        if self.needs_key && entry.key.is_none() {
            return Err((ResponseError::InvalidRecord, NEEDS_KEYS.into()));
        }
        if let Some(ms) = entry.event_time_ms.filter(|ms| !self.times_ms.contains(ms)) {
            let message = if ms < *self.times_ms.start() { TOO_OLD } else { TOO_NEW };
            return Err((ResponseError::InvalidTimestamp, StrBytes::from(message)));
        }
        let Some(Directives { route, age_ms, env }) = self.directives else { return Ok(()) };
        check_directive(entry, route, age_ms, env)
            .map(drop)
            .map_err(|refusal| (ResponseError::InvalidRecord, text(&refusal.message)))
    }
}
