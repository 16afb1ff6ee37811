//! Creating, growing, deleting and configuring topics. The control plane makes the changes. Scope: one [`Changes`] per request.
//! Invariants: the response waits briefly until this broker's routes show a change, so that its next request sees it.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use felix_control::{
    Action as Right, ConfigChanges, NameKind, Retention, TopicChange, TopicChanged, TopicRequest, check_name,
};
use felix_kafka::messages::create_partitions_request::CreatePartitionsTopic;
use felix_kafka::messages::create_partitions_response::CreatePartitionsTopicResult;
use felix_kafka::messages::create_topics_request::CreatableTopic;
use felix_kafka::messages::create_topics_response::{CreatableTopicConfigs, CreatableTopicResult};
use felix_kafka::messages::delete_topics_request::DeleteTopicState;
use felix_kafka::messages::delete_topics_response::DeletableTopicResult;
use felix_kafka::messages::incremental_alter_configs_request::AlterConfigsResource;
use felix_kafka::messages::incremental_alter_configs_response::AlterConfigsResourceResponse;
use felix_kafka::messages::{
    AlterConfigsRequest, AlterConfigsResponse, CreatePartitionsRequest, CreatePartitionsResponse,
    CreateTopicsRequest, CreateTopicsResponse, DeleteTopicsRequest, DeleteTopicsResponse,
    IncrementalAlterConfigsRequest, IncrementalAlterConfigsResponse, TopicName, alter_configs_request,
    alter_configs_response,
};
use felix_kafka::{Response, ResponseError, StrBytes, Uuid};

use super::configs::{self, TOPIC, Wanted};
use super::login::Client;
use super::request::{Step, Work};
use super::{Action, Cx, Outcome, dedup_by_key, metadata, replicas, text};
use crate::admin_messages::{FromCore, TopicError};
use crate::cluster::TopicSettings;

const TIMEOUT: Duration = Duration::from_secs(60);
/// How long after the last change the response waits for the routes.
const ROUTES_WAIT: Duration = Duration::from_secs(3);
/// Kafka's config operations.
const SET: i8 = 0;
const RESET: i8 = 1;
const APPEND: i8 = 2;
const SUBTRACT: i8 = 3;
/// Kafka's internal topics. A tool that reads one would take an empty topic of that name for the real one.
const RESERVED: [&str; 4] =
    ["__cluster_metadata", "__consumer_offsets", "__share_group_state", "__transaction_state"];

pub(super) type Failure = (ResponseError, StrBytes);
type Respond = dyn FnOnce(Vec<Topic>, &mut Cx<'_>) -> Step;

struct Topic {
    /// [`TOPIC`], unless the request names something that cannot be changed.
    resource_type: i8,
    name: StrBytes,
    /// Nil unless the request names it by its id.
    id: Uuid,
    request: Result<TopicRequest, Failure>,
    outcome: Result<TopicChanged, Failure>,
}

/// A change with its configs, as in [`TopicRequest`].
#[derive(Clone)]
struct Change {
    what: TopicChange,
    configs: ConfigChanges,
    replaces_configs: bool,
}

impl From<TopicChange> for Change {
    fn from(what: TopicChange) -> Change {
        Change { what, configs: ConfigChanges::new(), replaces_configs: false }
    }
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
    respond: Option<Box<Respond>>,
}

pub(super) fn create(request: CreateTopicsRequest, client: &Client, cx: &mut Cx<'_>) -> Step {
    let topic = |topic: CreatableTopic| {
        let change = creation(&topic, client, cx);
        Topic::new(topic.name.0, change, request.validate_only, client, cx)
    };
    Changes::then(request.topics.into_iter().map(topic).collect(), client, |topics, cx| {
        let results = topics.into_iter().map(|topic| created(topic, cx));
        Step::respond(CreateTopicsResponse::default().with_topics(results.collect()))
    })
}

fn created(topic: Topic, cx: &Cx<'_>) -> CreatableTopicResult {
    let (code, message) = topic.error();
    let result = CreatableTopicResult::default()
        .with_name(TopicName(topic.name))
        .with_error_code(code)
        .with_error_message(message);
    let (Ok(request), Ok(created)) = (topic.request, topic.outcome) else { return result };
    let name = (&*request.tenant_id, &*request.namespace, &*request.stream);
    let uid = cx.core.env.routes.stream(name, &mut String::new()).map(|route| route.uid);
    let tiered = uid.and_then(|uid| configs::tiered(uid, cx));
    let configs = configs::of_topic(
        &changed(TopicSettings::default(), &request),
        tiered.as_ref(),
        created.replication_factor,
        cx,
    )
    .into_iter()
    .map(|config| {
        CreatableTopicConfigs::default()
            .with_name(config.name)
            .with_value(config.value)
            .with_config_source(config.config_source)
    });
    let id = metadata::topic_id(created.incarnation, &cx.core.env.routes.cluster);
    result
        .with_topic_id(if request.validate_only { Uuid::nil() } else { id })
        .with_num_partitions(created.shards.cast_signed())
        .with_replication_factor(created.replication_factor as i16)
        .with_configs(Some(configs.collect()))
}

/// Creates topics with the defaults. `respond` gets the errors that a retry would not fix.
pub(super) fn create_missing(
    names: Vec<TopicName>,
    client: &Client,
    cx: &mut Cx<'_>,
    respond: impl FnOnce(BTreeMap<StrBytes, ResponseError>, &mut Cx<'_>) -> Step + 'static,
) -> Step {
    let shards = cx.core.env.limits.kafka.default_partitions;
    let change = TopicChange::Create { shards, replication_factor: None, retention: Retention::default() };
    let topics =
        names.into_iter().map(|name| Topic::new(name.0, Ok(change.clone().into()), false, client, cx));
    Changes::then(topics.collect(), client, |topics, cx| {
        let errors = topics.into_iter().filter_map(|topic| Some((topic.name, topic.outcome.err()?.0)));
        let is_final =
            |error| matches!(error, ResponseError::InvalidTopicException | ResponseError::PolicyViolation);
        respond(errors.filter(|(_, error)| is_final(*error)).collect(), cx)
    })
}

pub(super) fn grow(request: CreatePartitionsRequest, client: &Client, cx: &mut Cx<'_>) -> Step {
    let topic = |topic: CreatePartitionsTopic| {
        let change = match topic.assignments.is_some_and(|assignments| !assignments.is_empty()) {
            true => Err((ResponseError::InvalidReplicaAssignment, "Felix places replicas itself".into())),
            false => Ok(TopicChange::Grow { shards: topic.count.try_into().unwrap_or(0) }.into()),
        };
        Topic::new(topic.name.0, change, request.validate_only, client, cx)
    };
    Changes::start(request.topics.into_iter().map(topic).collect(), client, |topics| {
        let result = |topic: Topic| {
            let (code, message) = topic.error();
            CreatePartitionsTopicResult::default()
                .with_name(TopicName(topic.name))
                .with_error_code(code)
                .with_error_message(message)
        };
        CreatePartitionsResponse::default().with_results(topics.into_iter().map(result).collect()).into()
    })
}

pub(super) fn delete(request: DeleteTopicsRequest, client: &Client, cx: &mut Cx<'_>) -> Step {
    let by_id = metadata::names_by_id(client, cx.core.env);
    let named = request.topic_names.into_iter().map(|name| DeleteTopicState::default().with_name(Some(name)));
    let topic = |DeleteTopicState { name, topic_id: id, .. }| {
        let mut topic = match (name, by_id.get(&id)) {
            (Some(name), _) if id.is_nil() => {
                return Topic::new(name.0, Ok(TopicChange::Delete.into()), false, client, cx);
            }
            (Some(name), _) => {
                Topic::refused(name.0, ResponseError::InvalidRequest, "give a name or an id, not both")
            }
            (None, Some(name)) => {
                Topic::new(name.0.clone(), Ok(TopicChange::Delete.into()), false, client, cx)
            }
            (None, None) => {
                Topic::refused(StrBytes::default(), ResponseError::UnknownTopicId, "no topic has this id")
            }
        };
        topic.request.iter_mut().for_each(|request| request.incarnation = Some(id.as_u64_pair().1));
        Topic { id, ..topic }
    };
    Changes::start(named.chain(request.topics).map(topic).collect(), client, |topics| {
        let result = |topic: Topic| {
            let (code, message) = topic.error();
            DeletableTopicResult::default()
                .with_name(Some(TopicName(topic.name)).filter(|name| !name.is_empty() || topic.id.is_nil()))
                .with_topic_id(topic.id)
                .with_error_code(code)
                .with_error_message(message)
        };
        DeleteTopicsResponse::default().with_responses(topics.into_iter().map(result).collect()).into()
    })
}

pub(super) fn alter(request: IncrementalAlterConfigsRequest, client: &Client, cx: &mut Cx<'_>) -> Step {
    let topic = |resource: AlterConfigsResource| {
        let change = alteration(&resource, client, cx);
        let (kind, name) = (resource.resource_type, resource.resource_name);
        Topic::of_resource(kind, name, change, request.validate_only, client, cx)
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
        let mut wanted = Wanted::default();
        let replicas = replicas_of(&resource.resource_name, client, cx);
        let applied = resource.configs.iter().try_for_each(|config| {
            configs::apply(&mut wanted, &config.name, config.value.as_deref(), replicas)
        });
        let what = TopicChange::Alter { retention: wanted.retention, sets_age: true, sets_size: true };
        let change = applied.map(|()| Change { what, configs: wanted.configs, replaces_configs: true });
        let (kind, name) = (resource.resource_type, resource.resource_name);
        Topic::of_resource(kind, name, change, request.validate_only, client, cx)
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

fn creation(topic: &CreatableTopic, client: &Client, cx: &mut Cx<'_>) -> Result<Change, Failure> {
    if !topic.assignments.is_empty() {
        return Err((ResponseError::InvalidReplicaAssignment, "Felix places replicas itself".into()));
    }
    let count = |count: i32, error, what| match count {
        -1 => Ok(None),
        1.. => Ok(Some(count.cast_unsigned())),
        _ => Err((error, format!("the {what} must be positive").into())),
    };
    let shards = count(topic.num_partitions, ResponseError::InvalidPartitions, "number of partitions")?
        .unwrap_or(cx.core.env.limits.kafka.default_partitions);
    let replication_factor = count(
        topic.replication_factor.into(),
        ResponseError::InvalidReplicationFactor,
        "replication factor",
    )?;
    // Applications that create their topics at every start expect TOPIC_ALREADY_EXISTS.
    if let Some(factor) = replication_factor
        && client.topic(&topic.name, None, cx).is_err()
    {
        replicas::check_factor(factor, cx.core.env)?;
    }
    let mut wanted = Wanted::default();
    let replicas = replication_factor.unwrap_or(metadata::replicas(None, cx));
    for config in &topic.configs {
        configs::apply(&mut wanted, &config.name, config.value.as_deref(), replicas)?;
    }
    let Wanted { retention, configs } = wanted;
    Ok(Change { configs, ..TopicChange::Create { shards, replication_factor, retention }.into() })
}

fn alteration(resource: &AlterConfigsResource, client: &Client, cx: &mut Cx<'_>) -> Result<Change, Failure> {
    let replicas = replicas_of(&resource.resource_name, client, cx);
    let route = client.topic(&resource.resource_name, None, cx).ok();
    let settings = route.map(|route| configs::settings_of(route.get(), cx)).unwrap_or_default();
    let policy = || configs::policy_list(&settings).split(',').map(str::trim);
    let mut wanted = Wanted::default();
    for config in &resource.configs {
        let (given, is_list) = (config.value.as_deref(), config.name.as_str() == "cleanup.policy");
        let words = || given.unwrap_or_default().split(',').map(str::trim);
        let added = words().filter(|word| policy().all(|present| present != *word));
        let kept = policy().filter(|present| words().all(|word| word != *present));
        let value = match config.config_operation {
            RESET => None,
            _ if given.is_none() => {
                return Err((
                    ResponseError::InvalidRequest,
                    "a config needs a value unless it is deleted".into(),
                ));
            }
            SET => given.map(str::to_owned),
            APPEND if is_list => Some(Vec::from_iter(policy().chain(added)).join(",")),
            SUBTRACT if is_list => Some(Vec::from_iter(kept).join(",")),
            _ => return Err((ResponseError::InvalidConfig, "this config can only be set or deleted".into())),
        };
        configs::apply(&mut wanted, &config.name, value.as_deref(), replicas)?;
    }
    let sets = |name| resource.configs.iter().any(|config| config.name.as_str() == name);
    let Wanted { retention, configs } = wanted;
    let what =
        TopicChange::Alter { retention, sets_age: sets("retention.ms"), sets_size: sets("retention.bytes") };
    Ok(Change { configs, ..what.into() })
}

/// A topic's settings after a creation or an alteration.
fn changed(mut settings: TopicSettings, request: &TopicRequest) -> TopicSettings {
    match request.change {
        TopicChange::Create { retention, .. } => settings.retention = retention,
        TopicChange::Alter { retention, sets_age, sets_size } => {
            let old = settings.retention;
            settings.retention = Retention {
                max_age_seconds: if sets_age { retention } else { old }.max_age_seconds,
                max_size_bytes: if sets_size { retention } else { old }.max_size_bytes,
            };
        }
        TopicChange::Delete | TopicChange::Grow { .. } => {}
    }
    request.apply_configs(&mut settings.cleanup, &mut settings.kafka_configs);
    settings.compression = request.compression(settings.compression);
    settings
}

fn replicas_of(topic: &str, client: &Client, cx: &mut Cx<'_>) -> u32 {
    let route = client.topic(topic, None, cx).ok();
    metadata::replicas(route.as_ref().map(|route| &**route.get()), cx)
}

impl Topic {
    fn new(
        name: StrBytes,
        change: Result<Change, Failure>,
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
            _ if client.principal.token.is_empty() => Err((
                ResponseError::TopicAuthorizationFailed,
                "an anonymous client cannot change topics; log in with SASL".into(),
            )),
            (_, Err(error @ ResponseError::TopicAuthorizationFailed)) => {
                Err((*error, "the token lacks stream.manage".into()))
            }
            (Some((.., stream)), Err(_)) if let Err(error) = check_name(NameKind::Stream, stream) => {
                Err((ResponseError::InvalidTopicException, error.to_string().into()))
            }
            (Some((.., stream)), Err(_)) if RESERVED.contains(&stream) => Err((
                ResponseError::InvalidTopicException,
                "this name is reserved; Felix has no internal topics, so read group offsets with an admin client".into(),
            )),
            (Some((tenant, namespace, stream)), _) => change.map(|change| TopicRequest {
                tenant_id: tenant.to_owned(),
                namespace: namespace.to_owned(),
                stream: stream.to_owned(),
                token: String::new(),
                incarnation: None,
                validate_only,
                change: change.what,
                configs: change.configs,
                replaces_configs: change.replaces_configs,
            }),
        };
        let timed_out =
            (ResponseError::RequestTimedOut, "timed out; the change may have been applied".into());
        let outcome = Err(request.as_ref().err().cloned().unwrap_or(timed_out));
        Topic { resource_type: TOPIC, name, id: Uuid::nil(), request, outcome }
    }

    fn of_resource(
        resource_type: i8,
        name: StrBytes,
        change: Result<Change, Failure>,
        validate_only: bool,
        client: &Client,
        cx: &mut Cx<'_>,
    ) -> Topic {
        if resource_type == TOPIC {
            return Topic::new(name, change, validate_only, client, cx);
        }
        Topic {
            resource_type,
            ..Topic::refused(name, ResponseError::InvalidRequest, "only topics can be configured")
        }
    }

    fn refused(name: StrBytes, error: ResponseError, why: &'static str) -> Topic {
        let (request, outcome) = (Err((error, why.into())), Err((error, why.into())));
        Topic { resource_type: TOPIC, name, id: Uuid::nil(), request, outcome }
    }

    fn error(&self) -> (i16, Option<StrBytes>) {
        self.outcome
            .as_ref()
            .err()
            .map_or((0, None), |(error, message)| (error.code(), Some(message.clone())))
    }

    /// Whether the routes show the change, if there was one.
    fn is_visible(&self, cx: &mut Cx<'_>) -> bool {
        let (Ok(request @ TopicRequest { validate_only: false, .. }), Ok(outcome)) =
            (&self.request, &self.outcome)
        else {
            return true;
        };
        let routes = &cx.core.env.routes;
        let route = routes.stream((&request.tenant_id, &request.namespace, &request.stream), cx.core.scratch);
        let route = route.filter(|route| route.incarnation.0 == outcome.incarnation);
        match request.change {
            TopicChange::Create { .. } => route.is_some_and(|route| {
                route.owners.iter().all(|owner| metadata::leader(owner, &routes.cluster).is_some())
            }),
            TopicChange::Delete => route.is_none(),
            TopicChange::Grow { shards } => route.is_none_or(|route| route.routed_shards() >= shards),
            TopicChange::Alter { .. } => {
                let settings = route.map(|route| configs::settings_of(route, cx));
                settings.is_none_or(|settings| changed(settings.clone(), request) == settings)
            }
        }
    }
}

impl Changes {
    fn start(topics: Vec<Topic>, client: &Client, respond: fn(Vec<Topic>) -> Response) -> Step {
        Changes::then(topics, client, move |topics, _| Step::respond(respond(topics)))
    }

    fn then(
        mut topics: Vec<Topic>,
        client: &Client,
        respond: impl FnOnce(Vec<Topic>, &mut Cx<'_>) -> Step + 'static,
    ) -> Step {
        let key = |topic: &Topic| (topic.resource_type, topic.name.clone(), topic.id);
        let mut firsts = BTreeMap::new();
        for index in 0..topics.len() {
            let first = *firsts.entry(key(&topics[index])).or_insert(index);
            if topics[first].request != topics[index].request {
                let failure: Failure =
                    (ResponseError::InvalidRequest, "the request changes this topic twice".into());
                (topics[first].request, topics[first].outcome) = (Err(failure.clone()), Err(failure));
            }
        }
        dedup_by_key(&mut topics, key);
        Step::work(Changes {
            topics,
            token: Arc::clone(&client.principal.token),
            next: 0,
            took: Duration::ZERO,
            respond: Some(Box::new(respond)),
        })
    }
}

impl Work for Changes {
    fn take(&mut self, part: usize, outcome: Outcome, cx: &mut Cx<'_>) {
        let Outcome::Topic(outcome) = outcome else { return };
        self.took = cx.core.env.now.saturating_since(cx.current.arrived);
        let topic = &mut self.topics[part];
        let grows = matches!(topic.request, Ok(TopicRequest { change: TopicChange::Grow { .. }, .. }));
        let has_configs = topic.request.as_ref().is_ok_and(|request| !request.configs.is_empty());
        topic.outcome = outcome.map_err(|TopicError { status, message }| {
            let error = match status {
                403 => ResponseError::TopicAuthorizationFailed,
                400 | 409 if grows => ResponseError::InvalidPartitions,
                404 if !topic.id.is_nil() => ResponseError::UnknownTopicId,
                404 => ResponseError::UnknownTopicOrPartition,
                409 => ResponseError::TopicAlreadyExists,
                400 if has_configs => ResponseError::InvalidConfig,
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
        self.respond
            .take_if(|_| is_late || !waits)
            .map(|respond| respond(std::mem::take(&mut self.topics), cx))
    }
}
