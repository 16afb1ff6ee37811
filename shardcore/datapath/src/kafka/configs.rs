//! The configs of topics and brokers. Scope: functions.
//! Invariants: a config is refused if it is unknown, or promises something that Felix does not do; a description has the
//! values that are in effect.

use felix_logstore::retention::Retention as Limits;
use felix_wire::control::Retention;
use felix_wire::input::excerpt;
use felix_wire::kafka::messages::describe_configs_response::{
    DescribeConfigsResourceResult, DescribeConfigsResult,
};
use felix_wire::kafka::messages::{DescribeConfigsRequest, DescribeConfigsResponse};
use felix_wire::kafka::{BATCH_BYTES_MAX, ResponseError};

use super::login::Client;
use super::request::Step;
use super::topics::Failure;
use super::{Cx, dedup_by_key, metadata};

/// Kafka's resource types, config sources and config types.
pub(super) const TOPIC: i8 = 2;
const BROKER: i8 = 4;
const FROM_TOPIC: i8 = 1;
const FROM_DEFAULT: i8 = 5;
const BOOLEAN: i8 = 1;
const STRING: i8 = 2;
const LONG: i8 = 5;
const LIST: i8 = 7;
/// A retention limit that overrides the broker's default and is never reached.
const UNLIMITED: u64 = i64::MAX as u64 / 1_000;
const NEVER: &str = "9223372036854775807";

/// Numbers that only tune Kafka's storage, or apply only to compaction.
const TUNING: [&str; 11] = [
    "delete.retention.ms",
    "file.delete.delay.ms",
    "index.interval.bytes",
    "local.retention.bytes",
    "local.retention.ms",
    "max.compaction.lag.ms",
    "min.cleanable.dirty.ratio",
    "min.compaction.lag.ms",
    "segment.bytes",
    "segment.index.bytes",
    "segment.jitter.ms",
];

/// A config with the values that are accepted. The first is in effect.
struct Choice {
    name: &'static str,
    values: &'static [&'static str],
}

const CHOICES: [Choice; 12] = [
    Choice { name: "cleanup.policy", values: &["delete"] },
    Choice {
        name: "compression.type",
        values: &["uncompressed", "producer", "gzip", "snappy", "lz4", "zstd"],
    },
    Choice { name: "flush.messages", values: &[NEVER] },
    Choice { name: "flush.ms", values: &[NEVER] },
    Choice { name: "message.downconversion.enable", values: &["false", "true"] },
    Choice { name: "message.timestamp.after.max.ms", values: &[NEVER] },
    Choice { name: "message.timestamp.before.max.ms", values: &[NEVER] },
    Choice { name: "message.timestamp.difference.max.ms", values: &[NEVER] },
    Choice { name: "message.timestamp.type", values: &["CreateTime"] },
    Choice { name: "preallocate", values: &["true", "false"] },
    Choice { name: "remote.storage.enable", values: &["false"] },
    Choice { name: "unclean.leader.election.enable", values: &["false", "true"] },
];

/// Applies one config to a topic with this many replicas. Without a value it returns to the broker's default.
pub(super) fn apply(
    retention: &mut Retention,
    name: &str,
    value: Option<&str>,
    replicas: u32,
    cx: &Cx<'_>,
) -> Result<(), Failure> {
    let (default, value) = (cx.core.env.limits.kafka.retention, value.map(str::trim));
    let refusal = |why: &str| {
        let config = excerpt(&format!("{name}={}", value.unwrap_or_default()));
        (ResponseError::InvalidConfig, format!("{config}: {why}").into())
    };
    let limit = |unit: u64, default: Option<u64>| match value.map(str::parse::<i64>) {
        None => Ok(None),
        Some(Ok(-1)) => Ok(default.map(|_| UNLIMITED)),
        Some(Ok(limit @ 0..)) => Ok(Some(limit.cast_unsigned().div_ceil(unit).clamp(1, UNLIMITED))),
        Some(_) => Err(refusal("expected a number, or -1 for no limit")),
    };
    let at_most = |max: f64| match value.map_or(Ok(0.0), str::parse::<f64>) {
        Ok(number) if number <= max => Ok(()),
        Ok(_) => Err(refusal(&format!("Felix supports at most {max} for this topic"))),
        Err(_) => Err(refusal("expected a number")),
    };
    match name {
        "retention.ms" => retention.max_age_seconds = limit(1_000, default.age_ms)?,
        "retention.bytes" => retention.max_size_bytes = limit(1, default.bytes)?,
        "max.message.bytes" => at_most(BATCH_BYTES_MAX as f64)?,
        "min.insync.replicas" => at_most(majority(replicas).into())?,
        "message.format.version"
        | "leader.replication.throttled.replicas"
        | "follower.replication.throttled.replicas" => {}
        "segment.ms" | "compression.gzip.level" | "compression.lz4.level" | "compression.zstd.level" => {
            at_most(f64::INFINITY)?
        }
        _ if TUNING.contains(&name) => at_most(f64::INFINITY)?,
        _ => {
            let Choice { values, .. } =
                CHOICES.iter().find(|own| own.name == name).ok_or_else(|| refusal("unknown topic config"))?;
            if value.is_some_and(|value| !values.iter().any(|own| own.eq_ignore_ascii_case(value))) {
                return Err(refusal(&format!("Felix supports only {}", values.join(", "))));
            }
        }
    }
    Ok(())
}

pub(super) fn describe(mut request: DescribeConfigsRequest, client: &Client, cx: &mut Cx<'_>) -> Step {
    dedup_by_key(&mut request.resources, |resource| (resource.resource_type, resource.resource_name.clone()));
    let mut response = DescribeConfigsResponse::default();
    for resource in request.resources {
        let name = &resource.resource_name;
        let configs = match resource.resource_type {
            TOPIC => client.topic(name, None, cx).map(|route| {
                of_topic(route.get().log.unwrap_or_default(), metadata::replicas(Some(route.get()), cx), cx)
            }),
            BROKER if metadata::is_broker(name, cx) => Ok(of_broker(cx)),
            _ => Ok(Vec::new()),
        };
        let mut result = DescribeConfigsResult::default()
            .with_error_message(None)
            .with_error_code(super::errors::code(&configs))
            .with_configs(configs.unwrap_or_default());
        if let Some(keys) = resource.configuration_keys.filter(|keys| !keys.is_empty()) {
            result.configs.retain(|config| keys.contains(&config.name));
        }
        response.results.push(
            result.with_resource_type(resource.resource_type).with_resource_name(resource.resource_name),
        );
    }
    Step::respond(response)
}

/// The configs of a topic with these limits of its own.
pub(super) fn of_topic(own: Limits, replicas: u32, cx: &Cx<'_>) -> Vec<DescribeConfigsResourceResult> {
    let default = cx.core.env.limits.kafka.retention;
    let mut all = Vec::from_iter(CHOICES.iter().map(|choice| config(choice.name, choice.values[0])));
    all.extend([
        config("max.message.bytes", BATCH_BYTES_MAX),
        config("min.insync.replicas", majority(replicas)),
        limit("retention.bytes", own.bytes, default.bytes),
        limit("retention.ms", own.age_ms, default.age_ms),
    ]);
    all
}

fn of_broker(cx: &Cx<'_>) -> Vec<DescribeConfigsResourceResult> {
    let (limits, replicas) = (&cx.core.env.limits.kafka, metadata::replicas(None, cx));
    let all = [
        config("auto.create.topics.enable", limits.auto_create_topics),
        config("default.replication.factor", replicas),
        config("log.cleanup.policy", "delete"),
        config("log.message.timestamp.type", "CreateTime"),
        limit("log.retention.bytes", None, limits.retention.bytes),
        limit("log.retention.ms", None, limits.retention.age_ms),
        config("message.max.bytes", BATCH_BYTES_MAX),
        config("min.insync.replicas", majority(replicas)),
        config("num.partitions", 1),
        config("socket.request.max.bytes", super::connection::PRODUCE_BYTES_MAX),
    ];
    all.map(|config| config.with_read_only(true)).into()
}

fn config(name: &'static str, value: impl ToString) -> DescribeConfigsResourceResult {
    let value = value.to_string();
    let kind = match () {
        () if name.ends_with("cleanup.policy") => LIST,
        () if value.parse::<bool>().is_ok() => BOOLEAN,
        () if value.parse::<i64>().is_ok() => LONG,
        () => STRING,
    };
    let config =
        DescribeConfigsResourceResult::default().with_name(name.into()).with_value(Some(value.into()));
    config.with_config_source(FROM_DEFAULT).with_config_type(kind)
}

fn limit(name: &'static str, own: Option<u64>, default: Option<u64>) -> DescribeConfigsResourceResult {
    config(name, own.or(default).filter(|value| *value < UNLIMITED).map_or(-1, u64::cast_signed))
        .with_config_source(if own.is_some() { FROM_TOPIC } else { FROM_DEFAULT })
}

/// A shard has at most five voters.
fn majority(replicas: u32) -> u32 {
    replicas.min(5) / 2 + 1
}
