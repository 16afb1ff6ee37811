//! The configs of topics and brokers. Scope: functions.
//! Invariants: a config is refused if it is unknown, or promises something that Felix does not do; a description has the
//! values in effect, written as they were set if that is true.

use felix_control::{
    Cleanup, CleanupPolicy, ConfigChanges, KAFKA_COMPRESSION_TYPE, KAFKA_REMOTE_COPY_DISABLE,
    KAFKA_REMOTE_STORAGE, Retention, Stream, TopicLimit,
};
use felix_kafka::ResponseError;
use felix_kafka::messages::describe_configs_response::{
    DescribeConfigsResourceResult, DescribeConfigsResult, DescribeConfigsSynonym,
};
use felix_kafka::messages::{DescribeConfigsRequest, DescribeConfigsResponse};
use felix_wire::kafka::{BATCH_BYTES_MAX, Codec};
use felix_wire::text::excerpt;

use super::login::Client;
use super::request::Step;
use super::topics::Failure;
use super::{Cx, dedup_by_key, metadata};
use crate::admin_messages::StreamRoute;
use crate::cluster::{DIRTY_RATIO, SEGMENT_MS, TopicSettings};
use crate::env::Env;
use crate::id::StreamUid;

/// Kafka's resource types, config sources and config types.
pub(super) const TOPIC: i8 = 2;
const BROKER: i8 = 4;
const FROM_TOPIC: i8 = 1;
const FROM_DEFAULT: i8 = 5;
const BOOLEAN: i8 = 1;
const STRING: i8 = 2;
const LONG: i8 = 5;
const DOUBLE: i8 = 6;
const LIST: i8 = 7;
const NEVER: &str = "9223372036854775807";
const UNCOMPRESSED: &str = "uncompressed";
const CREATE_TIME: &str = "CreateTime";
const APPEND_TIME: &str = "LogAppendTime";

pub(super) const MESSAGE_BYTES_MAX: &str = "max.message.bytes";
pub(super) const MIN_INSYNC: &str = "min.insync.replicas";
const TIME_TYPE: &str = "message.timestamp.type";
pub(super) const TIME_AFTER_MAX: &str = "message.timestamp.after.max.ms";
pub(super) const TIME_BEFORE_MAX: &str = "message.timestamp.before.max.ms";
/// The older config for both directions.
pub(super) const TIME_DIFFERENCE_MAX: &str = "message.timestamp.difference.max.ms";
const TIME_BOUNDS: [&str; 3] = [TIME_AFTER_MAX, TIME_BEFORE_MAX, TIME_DIFFERENCE_MAX];

/// The default of `local.retention.*`.
const SAME_AS_RETENTION: i64 = -2;

/// The longest value that is stored.
const VALUE_BYTES_MAX: usize = 256;

/// Numbers that only tune Kafka's storage.
const TUNING: [&str; 8] = [
    "compression.gzip.level",
    "compression.lz4.level",
    "compression.zstd.level",
    "file.delete.delay.ms",
    "index.interval.bytes",
    "segment.bytes",
    "segment.index.bytes",
    "segment.jitter.ms",
];

/// A config with the values that are accepted. The first is the default.
struct Choice {
    name: &'static str,
    values: &'static [&'static str],
}

const CHOICES: [Choice; 10] = [
    Choice {
        name: KAFKA_COMPRESSION_TYPE,
        values: &["producer", UNCOMPRESSED, "gzip", "snappy", "lz4", "zstd"],
    },
    Choice { name: "flush.messages", values: &[NEVER] },
    Choice { name: "flush.ms", values: &[NEVER] },
    Choice { name: "message.downconversion.enable", values: &["false", "true"] },
    Choice { name: TIME_TYPE, values: &[CREATE_TIME, APPEND_TIME] },
    Choice { name: "preallocate", values: &["true", "false"] },
    Choice { name: KAFKA_REMOTE_COPY_DISABLE, values: &["false", "true"] },
    Choice { name: "remote.log.delete.on.disable", values: &["false", "true"] },
    Choice { name: KAFKA_REMOTE_STORAGE, values: &["false", "true"] },
    Choice { name: "unclean.leader.election.enable", values: &["false", "true"] },
];

/// The configs of one request about one topic.
#[derive(Default)]
pub(super) struct Wanted {
    pub retention: Retention,
    pub configs: ConfigChanges,
}

/// Adds one config of a topic with this many replicas. Without a value it returns to the broker's default.
pub(super) fn apply(
    Wanted { retention, configs }: &mut Wanted,
    name: &str,
    value: Option<&str>,
    replicas: u32,
) -> Result<(), Failure> {
    let value = value.map(str::trim);
    let refusal = |why: &str| {
        let config = excerpt(&format!("{name}={}", value.unwrap_or_default()));
        (ResponseError::InvalidConfig, format!("{config}: {why}").into())
    };
    let limit = |unit: u64| match value.map(|value| Retention::limit_from_kafka(value, unit)) {
        Some(None) => Err(refusal("expected a number, or -1 for no limit")),
        limit => Ok(limit.flatten()),
    };
    let at_most = |max: f64| match value.map_or(Ok(0.0), str::parse::<f64>) {
        Ok(number) if number <= max => Ok(()),
        Ok(_) => Err(refusal(&format!("Felix supports at most {max} for this topic"))),
        Err(_) => Err(refusal("expected a number")),
    };
    let at_least = |min: i64| match value.map_or(Ok(min), str::parse::<i64>) {
        Ok(number) if number >= min => Ok(()),
        _ => Err(refusal(&format!("expected a whole number of at least {min}"))),
    };
    match name {
        _ if value.is_some_and(|value| value.len() > VALUE_BYTES_MAX) => {
            return Err(refusal("the value is too long"));
        }
        "retention.ms" => retention.max_age_seconds = limit(1_000)?,
        "retention.bytes" => retention.max_size_bytes = limit(1)?,
        "local.retention.ms" | "local.retention.bytes" => at_least(SAME_AS_RETENTION)?,
        "cleanup.policy" => {
            if CleanupPolicy::from_kafka(value.unwrap_or("delete")).is_none() {
                return Err(refusal("expected delete, compact or both"));
            }
        }
        _ if TIME_BOUNDS.contains(&name) => at_least(0)?,
        "delete.retention.ms" | "min.compaction.lag.ms" | MESSAGE_BYTES_MAX => at_least(0)?,
        "max.compaction.lag.ms" | "segment.ms" => at_least(1)?,
        "min.cleanable.dirty.ratio" => {
            if value.is_some_and(|value| !value.parse().is_ok_and(|ratio: f64| (0.0..=1.0).contains(&ratio)))
            {
                return Err(refusal("expected a number from 0 to 1"));
            }
        }
        MIN_INSYNC => at_least(1).and_then(|()| at_most(majority(replicas).into()))?,
        "message.format.version"
        | "leader.replication.throttled.replicas"
        | "follower.replication.throttled.replicas" => {}
        _ if TUNING.contains(&name) => at_most(f64::INFINITY)?,
        _ => {
            let Choice { values, .. } = CHOICES
                .iter()
                .find(|choice| choice.name == name)
                .ok_or_else(|| refusal("unknown topic config"))?;
            if value.is_some_and(|value| !values.iter().any(|choice| choice.eq_ignore_ascii_case(value))) {
                return Err(refusal(&format!("Felix supports only {}", values.join(", "))));
            }
        }
    }
    configs.insert(name.to_owned(), value.map(str::to_owned));
    Ok(())
}

/// A topic's settings as this broker knows them. The limits are those of the whole log.
pub(super) fn settings_of(route: &StreamRoute, cx: &Cx<'_>) -> TopicSettings {
    let settings = cx.core.env.routes.cluster.topics.get(&route.uid).cloned().unwrap_or_else(|| {
        let policy = route.log.unwrap_or_default();
        let retention =
            Retention { max_age_seconds: policy.age_ms.map(|ms| ms / 1_000), max_size_bytes: policy.bytes };
        TopicSettings { retention, ..TopicSettings::default() }
    });
    let retention = tiered(route.uid, cx).map_or(settings.retention, |stream| stream.topic_retention());
    TopicSettings { retention, ..settings }
}

/// The definition of a topic that has a tier, or is about to get the default one.
pub(super) fn tiered(topic: StreamUid, cx: &Cx<'_>) -> Option<Stream> {
    let mut stream = cx.core.env.routes.cluster.tiers.get(&topic)?.stream.clone();
    if stream.tier.is_none() {
        stream.take_default_tier();
    }
    stream.active_tier().is_some().then_some(stream)
}

fn stored<'a>(stream: StreamUid, name: &str, env: &'a Env) -> Option<&'a str> {
    env.routes.cluster.topics.get(&stream)?.kafka_configs.get(name).map(String::as_str)
}

/// The number that a client has set a topic's config to.
pub(super) fn number(stream: StreamUid, name: &str, env: &Env) -> Option<u64> {
    stored(stream, name, env)?.parse().ok()
}

/// Whether Kafka clients see the append times of a topic's records, instead of their producers' timestamps.
pub(super) fn uses_append_time(stream: StreamUid, env: &Env) -> bool {
    stored(stream, TIME_TYPE, env).is_some_and(|value| value.eq_ignore_ascii_case(APPEND_TIME))
}

/// What a topic does with the batches that Kafka producers have compressed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Compression {
    Off,
    /// It stores them. Consumers of earlier releases needed no codec, so only those that have it get them compressed.
    Default,
    /// It stores and serves them, since its owner has asked for that.
    Producer,
    /// It converts every batch to this codec, and serves no other.
    Named(Codec),
}

pub(super) fn compression(stream: StreamUid, cx: &Cx<'_>) -> Compression {
    match stored(stream, KAFKA_COMPRESSION_TYPE, cx.core.env) {
        Some(value) if value.eq_ignore_ascii_case(UNCOMPRESSED) => Compression::Off,
        Some(value) => (Codec::NAMED.into_iter().find(|(_, name)| value.eq_ignore_ascii_case(name)))
            .map_or(Compression::Producer, |(codec, _)| Compression::Named(codec)),
        None => Compression::Default,
    }
}

/// A topic's `cleanup.policy`, in the order in which it was set.
pub(super) fn policy_list(TopicSettings { cleanup, kafka_configs, .. }: &TopicSettings) -> &str {
    let stored = kafka_configs.get("cleanup.policy").map(String::as_str);
    stored
        .filter(|list| CleanupPolicy::from_kafka(list) == Some(cleanup.policy))
        .unwrap_or(cleanup.policy.as_kafka())
}

pub(super) fn describe(mut request: DescribeConfigsRequest, client: &Client, cx: &mut Cx<'_>) -> Step {
    dedup_by_key(&mut request.resources, |resource| (resource.resource_type, resource.resource_name.clone()));
    let mut response = DescribeConfigsResponse::default();
    for resource in request.resources {
        let name = &resource.resource_name;
        let configs = match resource.resource_type {
            TOPIC => client.topic(name, None, cx).map(|route| {
                let is_leader_acked = cx.core.env.routes.cluster.leader_acked.contains(&route.get().uid);
                let replicas = if is_leader_acked { 1 } else { metadata::replicas(Some(route.get()), cx) };
                let tiered = tiered(route.get().uid, cx);
                let configs = of_topic(&settings_of(route.get(), cx), tiered.as_ref(), replicas, cx);
                match request.include_synonyms {
                    true => with_synonyms(configs, &of_topic(&TopicSettings::default(), None, replicas, cx)),
                    false => configs,
                }
            }),
            BROKER if metadata::is_broker(name, cx) => {
                Ok(if request.include_synonyms { with_synonyms(of_broker(cx), &[]) } else { of_broker(cx) })
            }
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

/// Lists with each config the values that could apply, in order of precedence: its own, then the default that it overrides.
fn with_synonyms(
    mut configs: Vec<DescribeConfigsResourceResult>,
    defaults: &[DescribeConfigsResourceResult],
) -> Vec<DescribeConfigsResourceResult> {
    let synonym = |config: &DescribeConfigsResourceResult| {
        let synonym = DescribeConfigsSynonym::default().with_name(config.name.clone());
        synonym.with_value(config.value.clone()).with_source(config.config_source)
    };
    for config in &mut configs {
        let default =
            defaults.iter().find(|default| default.name == config.name && config.config_source == FROM_TOPIC);
        config.synonyms = std::iter::once(&*config).chain(default).map(synonym).collect();
    }
    configs
}

/// The configs of a topic, by name. Its acks need a majority of `replicas`.
pub(super) fn of_topic(
    topic: &TopicSettings,
    tiered: Option<&Stream>,
    replicas: u32,
    cx: &Cx<'_>,
) -> Vec<DescribeConfigsResourceResult> {
    let TopicSettings { cleanup, retention, kafka_configs, compression, .. } = topic;
    // The broker's default limits apply only to the local records of a tiered topic.
    let local_default = cx.core.env.limits.kafka.retention;
    let default = if tiered.is_some() { Default::default() } else { local_default };
    let source = |is_own: bool| if is_own { FROM_TOPIC } else { FROM_DEFAULT };
    let time = |name, setting: Option<u64>, default: u64| {
        let ms = Some(setting.unwrap_or(default)).filter(|ms| *ms < Retention::UNLIMITED);
        config(name, ms.map_or(i64::MAX, u64::cast_signed)).with_config_source(source(setting.is_some()))
    };
    let stored = kafka_configs.iter().filter(|(name, value)| match tiered {
        _ if *name == MIN_INSYNC => value.parse().is_ok_and(|min| is_enforced(min, replicas, cx.core.env)),
        Some(stream) => stream.agrees_with(name, value),
        None => cleanup.agrees_with(*retention, name, value),
    });
    let mut all =
        Vec::from_iter(stored.map(|(name, value)| config(name, value).with_config_source(FROM_TOPIC)));
    all.extend([
        config("cleanup.policy", cleanup.policy.as_kafka())
            .with_config_source(source(cleanup.policy.compacts())),
        time("delete.retention.ms", cleanup.tombstone_retention_ms, Cleanup::DAY_MS),
        time("max.compaction.lag.ms", cleanup.max_lag_ms, Cleanup::DAY_MS),
        time("min.compaction.lag.ms", cleanup.min_lag_ms, 0),
        limit("retention.bytes", retention.max_size_bytes, default.bytes),
        limit(
            "retention.ms",
            retention.max_age_seconds.map(|seconds| seconds.saturating_mul(1_000)),
            default.age_ms,
        ),
    ]);
    let uploading = tiered.filter(|_| !cleanup.policy.compacts());
    all.push(local_limit(TopicLimit::AGE, uploading, local_default.age_ms));
    all.push(local_limit(TopicLimit::SIZE, uploading, local_default.bytes));
    all.extend(tiered.map(|_| config(KAFKA_REMOTE_STORAGE, true)));
    all.extend(compression.map(|codec| config(KAFKA_COMPRESSION_TYPE, codec).with_config_source(FROM_TOPIC)));
    all.extend(CHOICES.iter().map(|choice| config(choice.name, choice.values[0])));
    all.extend(TIME_BOUNDS.map(|name| config(name, NEVER)));
    all.extend([
        config(MESSAGE_BYTES_MAX, BATCH_BYTES_MAX),
        config("min.cleanable.dirty.ratio", DIRTY_RATIO),
        config(MIN_INSYNC, majority(replicas)),
        config("segment.ms", SEGMENT_MS),
    ]);
    // The first of each name stays.
    all.sort_by(|one, other| one.name.cmp(&other.name));
    all.dedup_by(|later, first| later.name == first.name);
    all
}

fn of_broker(cx: &Cx<'_>) -> Vec<DescribeConfigsResourceResult> {
    let (limits, replicas) = (&cx.core.env.limits.kafka, metadata::replicas(None, cx));
    let (local, none) = (limits.retention, Default::default());
    let whole = if cx.core.env.routes.cluster.default_store { none } else { local };
    let all = [
        config("auto.create.topics.enable", limits.auto_create_topics),
        config("default.replication.factor", replicas),
        config("group.initial.rebalance.delay.ms", limits.initial_rebalance_delay.as_millis()),
        config("log.cleanup.policy", "delete"),
        config("log.local.retention.bytes", local.bytes.map_or(SAME_AS_RETENTION, u64::cast_signed)),
        config("log.local.retention.ms", local.age_ms.map_or(SAME_AS_RETENTION, u64::cast_signed)),
        config("log.message.timestamp.type", CREATE_TIME),
        limit("log.retention.bytes", None, whole.bytes),
        limit("log.retention.ms", None, whole.age_ms),
        config("message.max.bytes", BATCH_BYTES_MAX),
        config(MIN_INSYNC, majority(replicas)),
        config("num.partitions", limits.default_partitions),
        config("socket.request.max.bytes", super::connection::PRODUCE_BYTES_MAX),
    ];
    all.map(|config| config.with_read_only(true)).into()
}

fn config(name: &str, value: impl ToString) -> DescribeConfigsResourceResult {
    let value = value.to_string();
    let kind = match () {
        () if name.ends_with("cleanup.policy") => LIST,
        () if name.ends_with(".ratio") => DOUBLE,
        () if value.parse::<bool>().is_ok() => BOOLEAN,
        () if value.parse::<i64>().is_ok() => LONG,
        () => STRING,
    };
    let config = DescribeConfigsResourceResult::default()
        .with_name(name.to_owned().into())
        .with_value(Some(value.into()));
    config.with_config_source(FROM_DEFAULT).with_config_type(kind)
}

fn limit(name: &'static str, setting: Option<u64>, default: Option<u64>) -> DescribeConfigsResourceResult {
    config(
        name,
        setting.or(default).filter(|value| *value < Retention::UNLIMITED).map_or(-1, u64::cast_signed),
    )
    .with_config_source(if setting.is_some() { FROM_TOPIC } else { FROM_DEFAULT })
}

/// `local.retention.*`, which differs from `retention.*` only if the topic uploads its records.
fn local_limit(
    of: TopicLimit,
    uploading: Option<&Stream>,
    default: Option<u64>,
) -> DescribeConfigsResourceResult {
    match uploading.map(|stream| (of.get(stream.retention), of.get(stream.topic_retention()))) {
        Some((Some(local), whole)) if Some(local) != whole => {
            limit(of.local, Some(local.saturating_mul(of.unit)), None)
        }
        Some((None, _)) if default.is_some() => limit(of.local, None, default),
        _ => config(of.local, SAME_AS_RETENTION),
    }
}

/// Whether an `acks=all` write needs just as many replicas as a topic's `min.insync.replicas` says.
fn is_enforced(min: u32, replicas: u32, env: &Env) -> bool {
    min == majority(replicas) || min > majority(replicas) && !env.limits.kafka.allow_fewer_replicas
}

/// A shard has at most five voters.
fn majority(replicas: u32) -> u32 {
    replicas.min(5) / 2 + 1
}
