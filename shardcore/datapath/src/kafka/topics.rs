//! Creating, deleting and configuring topics. The control plane makes the changes. Scope: one [`Changes`] per request.
//! Invariants: the response waits briefly until this broker's routes show a change, so that its next request sees it.

use std::sync::Arc;
use std::time::Duration;

use felix_wire::control::{
    Action as Right, NameKind, Retention, TopicChange, TopicChanged, TopicRequest, check_name,
};
use felix_wire::input::excerpt;
use felix_wire::kafka::messages::create_topics_request::CreatableTopic;
use felix_wire::kafka::messages::create_topics_response::CreatableTopicResult;
use felix_wire::kafka::messages::delete_topics_response::DeletableTopicResult;
use felix_wire::kafka::messages::describe_configs_response::{
    DescribeConfigsResourceResult, DescribeConfigsResult,
};
use felix_wire::kafka::messages::incremental_alter_configs_request::AlterConfigsResource;
use felix_wire::kafka::messages::incremental_alter_configs_response::AlterConfigsResourceResponse;
use felix_wire::kafka::messages::{
    AlterConfigsRequest, AlterConfigsResponse, CreateTopicsRequest, CreateTopicsResponse,
    DeleteTopicsRequest, DeleteTopicsResponse, DescribeConfigsRequest, DescribeConfigsResponse,
    IncrementalAlterConfigsRequest, IncrementalAlterConfigsResponse, TopicName, alter_configs_request,
    alter_configs_response,
};
use felix_wire::kafka::{Response, ResponseError, StrBytes};

use super::login::Client;
use super::request::{Step, Work};
use super::{Action, Cx, Outcome, dedup_by_key, metadata, text};
use crate::snapshot::{FromCore, StreamRoute, TopicError};

const TIMEOUT: Duration = Duration::from_secs(60);
/// How long after the last change the response waits for the routes.
const ROUTES_WAIT: Duration = Duration::from_secs(3);
/// Kafka's resource type, config operations, config sources and config types.
const TOPIC: i8 = 2;
const SET: i8 = 0;
const RESET: i8 = 1;
const FROM_TOPIC: i8 = 1;
const FROM_DEFAULT: i8 = 5;
const LONG: i8 = 5;
const LIST: i8 = 7;
/// A retention limit that overrides the broker's default and is never reached.
const UNLIMITED: u64 = i64::MAX as u64 / 1_000;

type Failure = (ResponseError, StrBytes);

struct Topic {
    /// [`TOPIC`], unless the request names something that cannot be changed.
    resource_type: i8,
    name: StrBytes,
    /// Its route before the change.
    before: Option<Arc<StreamRoute>>,
    request: Result<TopicRequest, Failure>,
    outcome: Result<TopicChanged, Failure>,
}

/// The changes of one request, applied one at a time.
struct Changes {
    topics: Vec<Topic>,
    /// The client's broker token.
    token: Arc<str>,
    /// The next change to apply.
    next: usize,
    /// From the request's arrival to the last reply of the control plane.
    took: Duration,
    respond: fn(Vec<Topic>) -> Response,
}

pub(super) fn create(request: CreateTopicsRequest, client: &Client, cx: &mut Cx<'_>) -> Step {
    let topic = |topic: CreatableTopic| {
        let change = creation(&topic, cx);
        Topic::new(topic.name.0, change, request.validate_only, client, cx)
    };
    Changes::start(request.topics.into_iter().map(topic).collect(), client, |topics| {
        let result = |topic: Topic| {
            let (code, message) = topic.error();
            let result = CreatableTopicResult::default().with_error_code(code).with_error_message(message);
            let size = topic.outcome.map_or((-1, -1), |created| {
                (created.shards.cast_signed(), created.replication_factor as i16)
            });
            result
                .with_name(TopicName(topic.name))
                .with_num_partitions(size.0)
                .with_replication_factor(size.1)
        };
        CreateTopicsResponse::default().with_topics(topics.into_iter().map(result).collect()).into()
    })
}

pub(super) fn delete(request: DeleteTopicsRequest, client: &Client, cx: &mut Cx<'_>) -> Step {
    let topic = |name: TopicName| Topic::new(name.0, Ok(TopicChange::Delete), false, client, cx);
    Changes::start(request.topic_names.into_iter().map(topic).collect(), client, |topics| {
        let result = |topic: Topic| {
            let (code, message) = topic.error();
            DeletableTopicResult::default()
                .with_name(Some(TopicName(topic.name)))
                .with_error_code(code)
                .with_error_message(message)
        };
        DeleteTopicsResponse::default().with_responses(topics.into_iter().map(result).collect()).into()
    })
}

pub(super) fn alter(request: IncrementalAlterConfigsRequest, client: &Client, cx: &mut Cx<'_>) -> Step {
    let topic = |resource: AlterConfigsResource| {
        let change = alteration(&resource, cx);
        Topic::of_resource(
            resource.resource_type,
            resource.resource_name,
            change,
            request.validate_only,
            client,
            cx,
        )
    };
    Changes::start(request.resources.into_iter().map(topic).collect(), client, |topics| {
        let result = |topic: Topic| {
            let (code, message) = topic.error();
            let result = AlterConfigsResourceResponse::default().with_resource_type(topic.resource_type);
            result.with_resource_name(topic.name).with_error_code(code).with_error_message(message)
        };
        IncrementalAlterConfigsResponse::default()
            .with_responses(topics.into_iter().map(result).collect())
            .into()
    })
}

/// The older AlterConfigs, which resets the configs that it does not name.
pub(super) fn replace(request: AlterConfigsRequest, client: &Client, cx: &mut Cx<'_>) -> Step {
    let topic = |resource: alter_configs_request::AlterConfigsResource| {
        let mut retention = Retention::default();
        let applied = resource
            .configs
            .iter()
            .try_for_each(|config| configure(&mut retention, &config.name, config.value.as_deref(), cx));
        let change = applied.map(|()| TopicChange::Alter { retention, sets_age: true, sets_size: true });
        Topic::of_resource(
            resource.resource_type,
            resource.resource_name,
            change,
            request.validate_only,
            client,
            cx,
        )
    };
    Changes::start(request.resources.into_iter().map(topic).collect(), client, |topics| {
        let result = |topic: Topic| {
            let (code, message) = topic.error();
            let result = alter_configs_response::AlterConfigsResourceResponse::default()
                .with_resource_type(topic.resource_type);
            result.with_resource_name(topic.name).with_error_code(code).with_error_message(message)
        };
        AlterConfigsResponse::default().with_responses(topics.into_iter().map(result).collect()).into()
    })
}

/// Resources other than topics have no configs.
pub(super) fn describe(mut request: DescribeConfigsRequest, client: &Client, cx: &mut Cx<'_>) -> Step {
    dedup_by_key(&mut request.resources, |resource| (resource.resource_type, resource.resource_name.clone()));
    let mut response = DescribeConfigsResponse::default();
    for resource in request.resources {
        let mut result = DescribeConfigsResult::default()
            .with_error_message(None)
            .with_resource_type(resource.resource_type);
        match (resource.resource_type == TOPIC).then(|| client.topic(&resource.resource_name, None, cx)) {
            Some(Ok(route)) => result.configs = configs(route.get(), cx),
            Some(Err(error)) => result.error_code = error.code(),
            None => {}
        }
        if let Some(keys) = resource.configuration_keys.filter(|keys| !keys.is_empty()) {
            result.configs.retain(|config| keys.contains(&config.name));
        }
        response.results.push(result.with_resource_name(resource.resource_name));
    }
    Step::respond(response)
}

fn configs(route: &StreamRoute, cx: &Cx<'_>) -> Vec<DescribeConfigsResourceResult> {
    let (own, default) = (route.log.unwrap_or_default(), cx.core.env.limits.kafka.retention);
    let limit = |name: &'static str, own: Option<u64>, default: Option<u64>| {
        let value = own.or(default).filter(|value| *value < UNLIMITED).map_or(-1, u64::cast_signed);
        DescribeConfigsResourceResult::default()
            .with_name(name.into())
            .with_value(Some(value.to_string().into()))
            .with_config_source(if own.is_some() { FROM_TOPIC } else { FROM_DEFAULT })
            .with_config_type(LONG)
    };
    vec![
        limit("cleanup.policy", None, None).with_value(Some("delete".into())).with_config_type(LIST),
        limit("retention.bytes", own.bytes, default.bytes),
        limit("retention.ms", own.age_ms, default.age_ms),
    ]
}

fn creation(topic: &CreatableTopic, cx: &Cx<'_>) -> Result<TopicChange, Failure> {
    if !topic.assignments.is_empty() {
        return Err((ResponseError::InvalidReplicaAssignment, "Felix places replicas itself".into()));
    }
    let count = |count: i32, error, what| match count {
        -1 => Ok(None),
        1.. => Ok(Some(count.cast_unsigned())),
        _ => Err((error, format!("the {what} must be positive").into())),
    };
    let shards =
        count(topic.num_partitions, ResponseError::InvalidPartitions, "number of partitions")?.unwrap_or(1);
    let replication_factor = count(
        topic.replication_factor.into(),
        ResponseError::InvalidReplicationFactor,
        "replication factor",
    )?;
    let mut retention = Retention::default();
    for config in &topic.configs {
        configure(&mut retention, &config.name, config.value.as_deref(), cx)?;
    }
    Ok(TopicChange::Create { shards, replication_factor, retention })
}

fn alteration(resource: &AlterConfigsResource, cx: &Cx<'_>) -> Result<TopicChange, Failure> {
    let mut retention = Retention::default();
    for config in &resource.configs {
        let value = match config.config_operation {
            SET => config.value.as_deref(),
            RESET => None,
            _ => return Err((ResponseError::InvalidConfig, "a config can only be set or deleted".into())),
        };
        configure(&mut retention, &config.name, value, cx)?;
    }
    let sets = |name| resource.configs.iter().any(|config| config.name.as_str() == name);
    Ok(TopicChange::Alter { retention, sets_age: sets("retention.ms"), sets_size: sets("retention.bytes") })
}

/// Applies one config. Without a value it returns to the broker's default.
fn configure(retention: &mut Retention, name: &str, value: Option<&str>, cx: &Cx<'_>) -> Result<(), Failure> {
    let default = cx.core.env.limits.kafka.retention;
    let limit = |unit: u64, default: Option<u64>| match value.map(|value| value.trim().parse::<i64>()) {
        None => Ok(None),
        Some(Ok(-1)) => Ok(default.map(|_| UNLIMITED)),
        Some(Ok(limit @ 1..)) => Ok(Some(limit.cast_unsigned().div_ceil(unit).min(UNLIMITED))),
        Some(_) => {
            Err((ResponseError::InvalidConfig, format!("{name} must be a positive number or -1").into()))
        }
    };
    match name {
        "retention.ms" => retention.max_age_seconds = limit(1_000, default.age_ms)?,
        "retention.bytes" => retention.max_size_bytes = limit(1, default.bytes)?,
        "cleanup.policy" if value.is_none_or(|policy| policy == "delete") => {}
        _ => {
            let config = excerpt(&format!("{name}={}", value.unwrap_or_default()));
            let message = format!(
                "Felix supports only retention.ms, retention.bytes and cleanup.policy=delete, not {config}"
            );
            return Err((ResponseError::InvalidConfig, message.into()));
        }
    }
    Ok(())
}

impl Topic {
    fn new(
        name: StrBytes,
        change: Result<TopicChange, Failure>,
        validate_only: bool,
        client: &Client,
        cx: &mut Cx<'_>,
    ) -> Topic {
        let before = client.topic(&name, Some(Right::StreamManage), cx);
        let request = match (client.stream_name(&name, cx.core.env), &before) {
            (None, _) => Err((
                ResponseError::InvalidTopicException,
                "name the topic namespace.stream, or log in as tenant/namespace".into(),
            )),
            (_, Err(error @ ResponseError::TopicAuthorizationFailed)) => {
                Err((*error, "the token lacks stream.manage".into()))
            }
            (Some((.., stream)), Err(_)) if let Err(error) = check_name(NameKind::Stream, stream) => {
                Err((ResponseError::InvalidTopicException, error.to_string().into()))
            }
            (Some((tenant, namespace, stream)), _) => change.map(|change| TopicRequest {
                tenant_id: tenant.to_owned(),
                namespace: namespace.to_owned(),
                stream: stream.to_owned(),
                token: String::new(),
                validate_only,
                change,
            }),
        };
        let timed_out =
            (ResponseError::RequestTimedOut, "timed out; the change may have been applied".into());
        let outcome = Err(request.as_ref().err().cloned().unwrap_or(timed_out));
        Topic {
            resource_type: TOPIC,
            name,
            before: before.ok().map(|route| Arc::clone(route.get())),
            request,
            outcome,
        }
    }

    fn of_resource(
        resource_type: i8,
        name: StrBytes,
        change: Result<TopicChange, Failure>,
        validate_only: bool,
        client: &Client,
        cx: &mut Cx<'_>,
    ) -> Topic {
        if resource_type == TOPIC {
            return Topic::new(name, change, validate_only, client, cx);
        }
        let failure = (ResponseError::InvalidRequest, StrBytes::from("only topics can be configured"));
        Topic { resource_type, name, before: None, request: Err(failure.clone()), outcome: Err(failure) }
    }

    fn error(&self) -> (i16, Option<StrBytes>) {
        self.outcome
            .as_ref()
            .err()
            .map_or((0, None), |(error, message)| (error.code(), Some(message.clone())))
    }

    /// Whether the routes show the change, if there was one.
    fn is_visible(&self, cx: &mut Cx<'_>) -> bool {
        let (Ok(request @ TopicRequest { validate_only: false, .. }), Ok(changed)) =
            (&self.request, &self.outcome)
        else {
            return true;
        };
        let routes = &cx.core.env.routes;
        let route = routes.stream((&request.tenant_id, &request.namespace, &request.stream), cx.core.scratch);
        let route = route.filter(|route| route.incarnation.0 == changed.incarnation);
        match request.change {
            TopicChange::Create { .. } => route.is_some_and(|route| {
                route.owners.iter().all(|owner| metadata::leader(owner, &routes.cluster).is_some())
            }),
            TopicChange::Delete => route.is_none(),
            TopicChange::Alter { .. } => {
                route.map(|route| route.log) != self.before.as_ref().map(|route| route.log)
            }
        }
    }
}

impl Changes {
    fn start(mut topics: Vec<Topic>, client: &Client, respond: fn(Vec<Topic>) -> Response) -> Step {
        dedup_by_key(&mut topics, |topic| (topic.resource_type, topic.name.clone()));
        Step::work(Changes {
            topics,
            token: Arc::clone(&client.principal.token),
            next: 0,
            took: Duration::ZERO,
            respond,
        })
    }
}

impl Work for Changes {
    fn take(&mut self, part: usize, outcome: Outcome, cx: &mut Cx<'_>) {
        let Outcome::Topic(outcome) = outcome else { return };
        self.took = cx.core.env.now.saturating_since(cx.current.arrived);
        self.topics[part].outcome = outcome.map_err(|TopicError { status, message }| {
            let error = match status {
                403 => ResponseError::TopicAuthorizationFailed,
                404 => ResponseError::UnknownTopicOrPartition,
                409 => ResponseError::TopicAlreadyExists,
                400 | 422 => ResponseError::InvalidRequest,
                0 | 500.. => ResponseError::RequestTimedOut,
                _ => ResponseError::PolicyViolation,
            };
            (error, text(&message))
        });
    }

    fn advance(&mut self, cx: &mut Cx<'_>) -> Option<Step> {
        let is_late = cx.is_late(TIMEOUT);
        while !is_late && cx.current.open_calls == 0 && self.next < self.topics.len() {
            if let Ok(request) = &self.topics[self.next].request {
                let request = Box::new(TopicRequest { token: self.token.to_string(), ..request.clone() });
                let token = cx.call(self.next, 0).0;
                cx.shared.actions.push(Action::Admin(FromCore::Topic {
                    core: cx.core.env.core,
                    token,
                    request,
                }));
            }
            self.next += 1;
        }
        let waits = cx.current.open_calls > 0
            || !self.topics.iter().all(|topic| topic.is_visible(cx)) && cx.polls(self.took + ROUTES_WAIT);
        (is_late || !waits).then(|| Step::respond((self.respond)(std::mem::take(&mut self.topics))))
    }
}
