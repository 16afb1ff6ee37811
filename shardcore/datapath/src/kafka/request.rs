//! Starts each kind of request, and the states that a request passes through. Scope: functions.
//! Invariants: only ApiVersions and SASL are served before login.

use felix_kafka::messages::{ConsumerGroupHeartbeatResponse, DescribeAclsResponse};
use felix_kafka::{Header, Request, Response, ResponseError};

use super::login::Login;
use super::{Cx, Outcome, configs, fetch, groups, logs, metadata, offsets, produce, topics};

/// The state of a request.
pub(super) enum Step {
    /// It has had no effect yet. It is started again each time its connection runs.
    Start(Box<Request>),
    Work(Box<dyn Work>),
    Respond(Box<Response>),
    /// The connection closes after this response, for that reason.
    Last(Box<Response>, &'static str),
    /// The client expects no response. An error in it closes the connection.
    Unsent(Box<Response>),
    Close(&'static str),
}

/// A request that waits for calls.
pub(super) trait Work {
    /// Takes the outcome of the call that was begun with `part`.
    fn take(&mut self, part: usize, outcome: Outcome, cx: &mut Cx<'_>);

    /// Continues, and returns the final step once there is one.
    fn advance(&mut self, cx: &mut Cx<'_>) -> Option<Step>;

    /// Releases what it holds outside itself, because it is about to be dropped.
    fn abandon(&mut self, _cx: &mut Cx<'_>) {}

    /// The memory of its response so far.
    fn held_bytes(&self) -> usize {
        0
    }

    /// Whether it has batches to convert, which later requests must not overtake.
    fn is_converting(&self) -> bool {
        false
    }
}

impl Step {
    pub(crate) fn respond(response: impl Into<Response>) -> Step {
        Step::Respond(Box::new(response.into()))
    }

    pub(crate) fn work(work: impl Work + 'static) -> Step {
        Step::Work(Box::new(work))
    }

    pub(crate) fn is_done(&self) -> bool {
        !matches!(self, Step::Start(_) | Step::Work(_))
    }

    pub(crate) fn held_bytes(&self) -> usize {
        match self {
            Step::Work(work) => work.held_bytes(),
            Step::Respond(response) | Step::Unsent(response) => produce::listed_bytes(response),
            Step::Start(_) | Step::Last(..) | Step::Close(_) => 0,
        }
    }
}

/// How the names begin that clients with built-in codecs announce. Others, such as kafkajs, need a plugin for each.
const WITH_EVERY_CODEC: [&str; 5] = ["apache-kafka-java", "librdkafka", "confluent-kafka", "kgo", "sarama"];

pub(super) fn start(request: Request, header: &Header, login: &mut Login, cx: &mut Cx<'_>) -> Step {
    let version = header.version;
    let request = match request {
        Request::ApiVersions(request) => {
            login.has_every_codec =
                WITH_EVERY_CODEC.iter().any(|name| request.client_software_name.starts_with(name));
            return Step::respond(felix_kafka::api_versions(None));
        }
        Request::SaslHandshake(request) => return login.handshake(&request, version),
        Request::SaslAuthenticate(request) => return login.authenticate(request, cx),
        other => other,
    };
    let consumer = fetch::Consumer::new(version, login.has_every_codec);
    let client = match login.client(cx) {
        Ok(client) => client,
        Err(why) => return Step::Close(why),
    };
    match request {
        Request::Produce(request) => produce::start(request, client, cx),
        Request::InitProducerId(request) => produce::init_producer_id(&request, cx),
        Request::Fetch(request) => fetch::start(request, consumer, client, cx),
        Request::ListOffsets(request) => offsets::start(request, client, cx),
        Request::Metadata(request) => metadata::metadata(request, version, client, cx),
        Request::DescribeCluster(request) => metadata::describe_cluster(&request, cx),
        Request::CreateTopics(request) => topics::create(request, client, cx),
        Request::DeleteTopics(request) => topics::delete(request, client, cx),
        Request::IncrementalAlterConfigs(request) => topics::alter(request, client, cx),
        Request::AlterConfigs(request) => topics::replace(request, client, cx),
        // It is advertised only to be refused, because librdkafka would otherwise wait silently.
        Request::ConsumerGroupHeartbeat(_) => Step::respond(
            ConsumerGroupHeartbeatResponse::default()
                .with_error_code(ResponseError::UnsupportedVersion.code())
                .with_error_message(Some("Felix supports only group.protocol=classic".into())),
        ),
        Request::DescribeConfigs(request) => configs::describe(request, client, cx),
        Request::CreatePartitions(request) => topics::grow(request, client, cx),
        Request::DeleteRecords(request) => logs::delete_records(request, client, cx),
        Request::DescribeLogDirs(request) => logs::describe_dirs(request, client, cx),
        // Tools take this error to mean that there are no ACLs to show.
        Request::DescribeAcls(_) => Step::respond(
            DescribeAclsResponse::default()
                .with_error_code(ResponseError::SecurityDisabled.code())
                .with_error_message(Some(
                    "Felix has no ACLs; a client's permissions are in its token".into(),
                )),
        ),
        Request::FindCoordinator(request) => groups::find_coordinator(request, version, client, cx),
        Request::ListGroups(request) => groups::list(request, header, client, cx),
        other => groups::forward(other, header, client, cx),
    }
}
