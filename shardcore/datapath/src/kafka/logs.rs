//! DeleteRecords and DescribeLogDirs, for the partitions that this broker leads. Scope: per request.

use std::collections::BTreeSet;
use std::time::Duration;

use felix_control::{Action as Right, CleanupPolicy};
use felix_kafka::ResponseError;
use felix_kafka::messages::delete_records_response::{
    DeleteRecordsPartitionResult, DeleteRecordsTopicResult,
};
use felix_kafka::messages::describe_log_dirs_request::DescribableLogDirTopic;
use felix_kafka::messages::describe_log_dirs_response::{
    DescribeLogDirsPartition, DescribeLogDirsResult, DescribeLogDirsTopic,
};
use felix_kafka::messages::{
    DeleteRecordsRequest, DeleteRecordsResponse, DescribeLogDirsRequest, DescribeLogDirsResponse,
};
use felix_wire::client::TrimState;
use felix_wire::id::Offset;

use super::login::{Client, partition};
use super::request::{Step, Work};
use super::{Cx, Outcome, errors, metadata};
use crate::route::Place;
use crate::shard::request::{Reply, Request, RequestRefused, StreamRequest};

const TIMEOUT: Duration = Duration::from_secs(30);
/// The offset that stands for the end of a partition.
const END: i64 = -1;
/// All volumes appear as one directory, because their paths are the operator's business.
const LOG_DIR: &str = "/felix";

struct Trim {
    /// Its topic and partition in the response.
    topic: usize,
    partition: usize,
    place: Place,
    before: i64,
}

struct Deletion {
    response: DeleteRecordsResponse,
    trims: Vec<Trim>,
}

struct Sized {
    topic: usize,
    index: i32,
}

struct Sizes {
    topics: Vec<DescribeLogDirsTopic>,
    parts: Vec<Sized>,
}

pub(super) fn delete_records(request: DeleteRecordsRequest, client: &Client, cx: &mut Cx<'_>) -> Step {
    let (mut response, mut trims, mut seen) = (DeleteRecordsResponse::default(), Vec::new(), BTreeSet::new());
    for wanted in request.topics {
        let route = client.topic(&wanted.name, Some(Right::StreamManage), cx);
        let mut topic = DeleteRecordsTopicResult::default().with_name(wanted.name);
        for requested in wanted.partitions {
            let error = match partition(&route, requested.partition_index).map(|place| *place.get()) {
                Err(error) => error,
                Ok(place) if !seen.insert(place.shard) => ResponseError::InvalidRequest,
                Ok(place) if only_compacts(&place, cx) => ResponseError::PolicyViolation,
                Ok(place) => {
                    cx.request(trims.len(), &place, Request::Stream(Box::new(StreamRequest::Ends)));
                    trims.push(Trim {
                        topic: response.topics.len(),
                        partition: topic.partitions.len(),
                        place,
                        before: requested.offset,
                    });
                    ResponseError::RequestTimedOut
                }
            };
            let result =
                DeleteRecordsPartitionResult::default().with_partition_index(requested.partition_index);
            topic.partitions.push(result.with_low_watermark(-1).with_error_code(error.code()));
        }
        response.topics.push(topic);
    }
    Step::work(Deletion { response, trims })
}

fn only_compacts(place: &Place, cx: &Cx<'_>) -> bool {
    let settings = cx.core.env.routes.cluster.topics.get(&place.shard.stream);
    settings.is_some_and(|settings| settings.cleanup.policy == CleanupPolicy::Compact)
}

/// Like Kafka, it leaves out the partitions that it cannot describe.
pub(super) fn describe_dirs(request: DescribeLogDirsRequest, client: &Client, cx: &mut Cx<'_>) -> Step {
    let all = || {
        Vec::from_iter(metadata::visible(client, cx.core.env).map(|(name, route)| {
            DescribableLogDirTopic::default()
                .with_topic(name)
                .with_partitions((0..route.shards().cast_signed()).collect())
        }))
    };
    let (mut topics, mut parts, mut seen) = (Vec::new(), Vec::new(), BTreeSet::new());
    for wanted in request.topics.unwrap_or_else(all) {
        let route = client.topic(&wanted.topic, None, cx);
        for index in wanted.partitions {
            if let Some(place) = partition(&route, index).ok().filter(|place| seen.insert(place.get().shard))
            {
                let stats = StreamRequest::Stats { from: Offset(0), end: Offset(0), records_max: 0 };
                cx.request(parts.len(), place.get(), Request::Stream(Box::new(stats)));
                parts.push(Sized { topic: topics.len(), index });
            }
        }
        topics.push(DescribeLogDirsTopic::default().with_name(wanted.topic));
    }
    Step::work(Sizes { topics, parts })
}

impl Work for Deletion {
    fn take(&mut self, part: usize, outcome: Outcome, cx: &mut Cx<'_>) {
        let Trim { topic, partition, place, before } = self.trims[part];
        let result = &mut self.response.topics[topic].partitions[partition];
        match outcome {
            Outcome::Reply(Reply::Ends { start, end }) => {
                let before = if before == END { end } else { Offset(before.cast_unsigned()) };
                if before > end.max(start) {
                    result.error_code = ResponseError::OffsetOutOfRange.code();
                } else {
                    cx.request(
                        part,
                        &place,
                        Request::Stream(Box::new(StreamRequest::Trim { before, state: TrimState::Keep })),
                    );
                }
            }
            Outcome::Reply(Reply::Trimmed(start)) => {
                (result.error_code, result.low_watermark) = (0, start.0.cast_signed())
            }
            Outcome::Reply(Reply::Refused(RequestRefused::Invalid(_))) => {
                result.error_code = ResponseError::PolicyViolation.code()
            }
            failure => result.error_code = errors::of_read(&failure).code(),
        }
    }

    fn advance(&mut self, cx: &mut Cx<'_>) -> Option<Step> {
        (cx.current.open_calls == 0 || cx.is_late(TIMEOUT))
            .then(|| Step::respond(std::mem::take(&mut self.response)))
    }
}

impl Work for Sizes {
    fn take(&mut self, part: usize, outcome: Outcome, _: &mut Cx<'_>) {
        if let (Outcome::Reply(Reply::Stats(stats)), Sized { topic, index }) = (outcome, &self.parts[part]) {
            let partition = DescribeLogDirsPartition::default().with_partition_index(*index);
            self.topics[*topic].partitions.push(partition.with_partition_size(stats.bytes.cast_signed()));
        }
    }

    fn advance(&mut self, cx: &mut Cx<'_>) -> Option<Step> {
        (cx.current.open_calls == 0 || cx.is_late(TIMEOUT)).then(|| {
            let topics = self.topics.drain(..).filter(|topic| !topic.partitions.is_empty()).collect();
            let directory = DescribeLogDirsResult::default().with_log_dir(LOG_DIR.into()).with_topics(topics);
            Step::respond(DescribeLogDirsResponse::default().with_results(vec![directory]))
        })
    }
}
