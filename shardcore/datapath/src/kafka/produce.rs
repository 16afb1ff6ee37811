//! Produce and InitProducerId. Scope: one [`Produce`] per request.
//! Invariants: a batch is decompressed only after authorization and its CRC check; batches enter their publish queues in request
//! order and stay whole there; a failed partition reports offset -1; a batch waits for a busy shard until its
//! request times out.
//! Not here: the order after a failure (`fences`).

use std::collections::VecDeque;
use std::time::Duration;

use bytes::Bytes;
use felix_control::Action as Right;
use felix_kafka::messages::produce_response::{PartitionProduceResponse, TopicProduceResponse};
use felix_kafka::messages::{
    InitProducerIdRequest, InitProducerIdResponse, ProduceRequest, ProduceResponse, TopicName,
};
use felix_kafka::{Response, ResponseError, StrBytes};
use felix_logstore::record::fits_batch;
use felix_wire::client::Records;
use felix_wire::error_code::ErrorCode;
use felix_wire::id::ProducerId;
use felix_wire::kafka::{BATCH_BYTES_MAX, BatchError, BatchReader};
use felix_wire::limits::PUBLISHER_LEN_MAX;

use super::configs::Compression;
use super::fences::{BEHIND_FAILURE, BatchId};
use super::login::{Client, partition};
use super::request::{Step, Work};
use super::topics::Failure;
use super::{Action, Cx, Outcome, Publish, configs, errors, millis, replicas, rules, text};
use crate::access::Granted;
use crate::count::counters::Counter;
use crate::projection::producer::kafka_sequence;
use crate::route::Place;
use crate::session::acks;
use crate::shard::mail::Split;

/// Converted bytes of one request.
const REQUEST_BYTES_MAX: usize = 64 << 20;
/// A batch in progress is charged this many times its limit: for the converted records, their input, and a zstd window.
const CONVERSION_COPIES: usize = 3;
/// The invalid records that one response lists, and what each is charged. A small request can hold millions.
const RECORD_ERRORS_MAX: usize = 10_000;
const RECORD_ERROR_BYTES: usize = 256;
const TIMEOUT_MIN: Duration = Duration::from_secs(5);
/// Also the timeout under `acks=0`, where nothing is retried.
const TIMEOUT_MAX: Duration = Duration::from_secs(300);
const TIMED_OUT: &str = "the shard is busy, still opening or without a majority; see `felix cluster health`";
const NEGATIVE_TIME: &str = "a record's timestamp is before 1970; put such a time in the value or a header";
const NO_TRANSACTIONS: BatchError = BatchError {
    code: ResponseError::TransactionalIdAuthorizationFailed,
    message: "Felix does not support transactions",
};

struct Batch {
    part: usize,
    place: Granted<Place>,
    bytes: Bytes,
    /// The limit of its converted records.
    bytes_max: usize,
}

/// One partition of a request.
#[derive(Clone, Copy)]
struct Part {
    /// Its position in the response.
    topic: usize,
    partition: usize,
    id: BatchId,
    /// The client may retry it, and the shard cannot check its order.
    needs_fence: bool,
    uses_append_time: bool,
    is_done: bool,
}

struct Produce {
    client: Client,
    acks: i16,
    timeout: Duration,
    response: ProduceResponse,
    parts: Vec<Part>,
    unconverted: VecDeque<Batch>,
    /// The first of those, if it needs more than one turn, and what it is charged.
    reader: Option<(BatchReader, usize)>,
    converted_bytes: usize,
    record_errors: usize,
}

pub(super) fn start(request: ProduceRequest, client: &Client, cx: &mut Cx<'_>) -> Step {
    let refusal = match request.acks {
        _ if request.transactional_id.is_some_and(|id| !id.is_empty()) => Some(NO_TRANSACTIONS),
        -1..=1 => None,
        _ => {
            Some(BatchError { code: ResponseError::InvalidRequiredAcks, message: "acks must be 0, 1 or all" })
        }
    };
    let mut produce = Produce {
        client: client.clone(),
        acks: request.acks,
        timeout: match request.acks {
            0 => TIMEOUT_MAX,
            _ => millis(request.timeout_ms).clamp(TIMEOUT_MIN, TIMEOUT_MAX),
        },
        response: ProduceResponse::default(),
        parts: Vec::new(),
        unconverted: VecDeque::new(),
        reader: None,
        converted_bytes: 0,
        record_errors: 0,
    };
    for (t, topic) in request.topic_data.into_iter().enumerate() {
        let route = client.topic(&topic.name, Some(Right::StreamPublish), cx);
        let uses_append_time =
            route.as_ref().is_ok_and(|route| configs::uses_append_time(route.get().uid, cx.core.env));
        produce.response.responses.push(TopicProduceResponse::default().with_name(topic.name.clone()));
        for (p, data) in topic.partition_data.into_iter().enumerate() {
            let response = PartitionProduceResponse::default().with_index(data.index).with_base_offset(-1);
            produce.response.responses[t].partition_responses.push(response);
            let (part, bytes) = (produce.parts.len(), data.records.unwrap_or_default());
            let id = cx.shared.fences.identify(&cx.current, &topic.name, data.index, &bytes);
            produce.parts.push(Part {
                topic: t,
                partition: p,
                id,
                needs_fence: false,
                uses_append_time,
                is_done: false,
            });
            match (partition(&route, data.index), refusal) {
                (Err(error), _) => produce.fail(part, error, None, cx),
                (_, Some(error)) => produce.fail(part, error.code, Some(error.message.into()), cx),
                (Ok(place), None) => {
                    let batch = Batch { part, place, bytes, bytes_max: BATCH_BYTES_MAX };
                    match produce.check(&batch, cx) {
                        Ok(()) => produce.unconverted.push_back(batch),
                        Err((error, message)) => produce.fail(part, error, Some(message), cx),
                    }
                }
            }
        }
    }
    Step::work(produce)
}

/// Ids are random, so brokers need not coordinate. A producer that requests a new epoch gets a new id instead.
pub(super) fn init_producer_id(request: &InitProducerIdRequest, cx: &mut Cx<'_>) -> Step {
    let response = InitProducerIdResponse::default();
    if request.transactional_id.as_ref().is_some_and(|id| !id.is_empty()) {
        return Step::respond(response.with_error_code(NO_TRANSACTIONS.code.code()).with_producer_epoch(-1));
    }
    let id = std::iter::repeat_with(|| cx.random()).find_map(|id| i64::try_from(id).ok()).unwrap_or(0);
    Step::respond(response.with_producer_id(id.into()))
}

/// The highest limit of a batch's converted records that this core's memory allows.
fn large_bytes_max(cx: &Cx<'_>) -> usize {
    (cx.core.env.limits.kafka.buffer_bytes_max / CONVERSION_COPIES).min(REQUEST_BYTES_MAX)
}

/// The memory of the invalid records that a response lists.
pub(super) fn listed_bytes(response: &Response) -> usize {
    let Response::Produce(response) = response else { return 0 };
    let partitions = response.responses.iter().flat_map(|topic| &topic.partition_responses);
    partitions.map(|partition| partition.record_errors.len() * RECORD_ERROR_BYTES).sum()
}

/// Collects the responses to the pieces of a large request.
#[derive(Default)]
pub(super) struct Joined {
    topics: Vec<TopicProduceResponse>,
    batches: usize,
    record_errors: usize,
}

impl Joined {
    pub(crate) fn oversized(topic: TopicName, index: i32) -> Step {
        let partition = PartitionProduceResponse::default()
            .with_index(index)
            .with_base_offset(-1)
            .with_error_code(ResponseError::MessageTooLarge.code())
            .with_error_message(Some("a batch must be at most 16 MiB".into()));
        let topic =
            TopicProduceResponse::default().with_name(topic).with_partition_responses(vec![partition]);
        Step::respond(ProduceResponse::default().with_responses(vec![topic]))
    }

    pub(crate) fn batches(&self) -> usize {
        self.batches
    }

    /// The memory of the invalid records that it lists.
    pub(crate) fn listed_bytes(&self) -> usize {
        self.record_errors * RECORD_ERROR_BYTES
    }

    pub(crate) fn add(&mut self, piece: &mut Response) {
        let Response::Produce(piece) = piece else { return };
        self.batches += 1;
        for mut topic in piece.responses.drain(..) {
            for PartitionProduceResponse { record_errors, .. } in &mut topic.partition_responses {
                if self.record_errors + record_errors.len() > RECORD_ERRORS_MAX {
                    *record_errors = Vec::new();
                }
                self.record_errors += record_errors.len();
            }
            match self.topics.last_mut().filter(|last| last.name == topic.name) {
                Some(last) => last.partition_responses.extend(topic.partition_responses),
                None => self.topics.push(topic),
            }
        }
    }

    /// Moves the results into the response to the request's end.
    pub(crate) fn finish(&mut self, end: &mut Response) {
        if let Response::Produce(end) = end {
            end.responses = std::mem::take(self).topics;
        }
    }
}

impl Produce {
    /// The checks that need no decompression.
    fn check(&self, batch: &Batch, cx: &Cx<'_>) -> Result<(), Failure> {
        let (shard, env) = (batch.place.get().shard, cx.core.env);
        rules::check_size(batch.bytes.len(), shard.stream, env)?;
        if self.acks == -1 { replicas::check_write(shard, env) } else { Ok(()) }
    }

    /// Marks a part as done, and returns its response.
    fn finish(&mut self, part: usize) -> &mut PartitionProduceResponse {
        self.parts[part].is_done = true;
        let Part { topic, partition, .. } = self.parts[part];
        &mut self.response.responses[topic].partition_responses[partition]
    }

    fn fail(&mut self, part: usize, error: ResponseError, message: Option<StrBytes>, cx: &mut Cx<'_>) {
        cx.shared.fences.raise(self.parts[part].id, error, cx.core.env.now);
        let response = self.finish(part);
        (response.error_code, response.error_message) = (error.code(), message);
    }

    /// Converts and publishes batches while the turn and the memory allow.
    fn convert(&mut self, cx: &mut Cx<'_>) {
        while cx.shared.convert_bytes > 0
            && !self.unconverted.is_empty()
            && (self.reader.is_some()
                || cx.shared.calls.budget.admits(cx.current.connection, self.client.tenant))
            && let Some(batch) = self.unconverted.pop_front()
        {
            let reader = self.take_reader(cx).map_or_else(|| self.open(&batch, cx), Ok);
            match reader.and_then(|mut reader| Ok((reader.step(&mut cx.shared.convert_bytes)?, reader))) {
                Ok((Some(records), reader)) => self.publish(&batch, records, &reader, cx),
                Ok((None, reader)) => {
                    let charged = CONVERSION_COPIES * batch.bytes_max;
                    cx.shared.calls.budget.held += charged;
                    (self.reader, cx.shared.convert_bytes) = (Some((reader, charged)), 0);
                    self.unconverted.push_front(batch);
                }
                // Few batches are this large, so they start over with a higher charge, once the budget admits that.
                Err(BatchError::TOO_LARGE) if batch.bytes_max < large_bytes_max(cx) => {
                    self.unconverted.push_front(Batch { bytes_max: large_bytes_max(cx), ..batch });
                }
                Err(error) => self.fail(batch.part, error.code, Some(error.message.into()), cx),
            }
        }
    }

    fn take_reader(&mut self, cx: &mut Cx<'_>) -> Option<BatchReader> {
        let (reader, charged) = self.reader.take()?;
        cx.shared.calls.budget.held -= charged;
        Some(reader)
    }

    fn open(&self, batch: &Batch, cx: &Cx<'_>) -> Result<BatchReader, BatchError> {
        if self.converted_bytes > REQUEST_BYTES_MAX {
            return Err(BatchError {
                code: ResponseError::MessageTooLarge,
                message: "the request decompresses to over 64 MiB",
            });
        }
        let publisher =
            Some(&self.client.principal.subject).filter(|_| cx.core.env.routes.cluster.record_publishers);
        if publisher.is_some_and(|subject| subject.len() > PUBLISHER_LEN_MAX) {
            let message = "the token's subject exceeds 255 bytes, so it cannot be stored as the publisher";
            return Err(BatchError { code: ResponseError::InvalidRecord, message });
        }
        let reader =
            BatchReader::new(batch.bytes.clone(), publisher.cloned())?.with_bytes_max(batch.bytes_max);
        match configs::compression(batch.place.get().shard.stream, cx) {
            Compression::Off => reader.with_codec(None),
            Compression::Named(codec) => reader.with_codec(Some(codec)),
            _ => Ok(reader),
        }
    }

    fn publish(&mut self, batch: &Batch, mut records: Records, reader: &BatchReader, cx: &mut Cx<'_>) {
        let (stream, has_directives) = (batch.place.get().shard.stream, reader.has_directives());
        let listed_max = RECORD_ERRORS_MAX - self.record_errors;
        self.converted_bytes += records.payload_bytes();
        if let Some(Err((error, message))) =
            reader.recoded_len().map(|len| rules::check_size(len, stream, cx.core.env))
        {
            let message = format!("in the topic's compression.type, {}", message.as_str());
            return self.fail(batch.part, error, Some(message.into()), cx);
        }
        if reader.has_negative_time() && !self.parts[batch.part].uses_append_time {
            return self.fail(batch.part, ResponseError::InvalidTimestamp, Some(NEGATIVE_TIME.into()), cx);
        }
        if let Err(invalid) = rules::check_records(&records, has_directives, stream, listed_max, cx.core.env)
        {
            self.record_errors += invalid.records.len();
            self.finish(batch.part).record_errors = invalid.records;
            let (error, message) = invalid.failure;
            return self.fail(batch.part, error, Some(message), cx);
        }
        let producer = reader.producer().map(|producer| {
            (ProducerId(producer.id.cast_unsigned()), kafka_sequence(producer.epoch, producer.sequence))
        });
        let (id, needs_fence) = (self.parts[batch.part].id, producer.is_none() && self.acks != 0);
        self.parts[batch.part].needs_fence = needs_fence;
        if needs_fence && let Err(error) = cx.shared.fences.admit(id, cx.current.overlaps, cx.core.env.now) {
            return self.fail(batch.part, error.code, Some(error.message.into()), cx);
        }
        let (counters, bytes) = (&cx.core.env.counters, records.payload_bytes());
        counters.add(Counter::PublishRequests, 1);
        counters.add(Counter::PublishRecords, records.count().into());
        counters.add(Counter::PublishBytes, bytes as u64);
        counters.add(Counter::KafkaProduceRecords, records.count().into());
        counters.add(Counter::KafkaProduceBytes, bytes as u64);
        cx.core.tenants.quotas.charge(&self.client.principal.tenant, bytes);
        let mut held_bytes = records.encoded_len();
        let compresses = reader.compresses();
        let split = (!fits_batch(records.count(), records.payload_bytes())).then_some(if compresses {
            Split::Compressed
        } else {
            Split::Plain
        });
        if compresses
            && split.is_none()
            && let Some(compressed) = reader.compressed(&records, &mut cx.shared.convert_bytes)
        {
            held_bytes += compressed.bytes.len();
            records = records.with_compressed(compressed);
        }
        let call = cx.call_with_batch(batch.part, held_bytes, needs_fence.then_some(id));
        let publish = Publish {
            call,
            tenant: self.client.tenant,
            place: batch.place,
            records,
            producer,
            has_directives,
            split,
        };
        cx.shared.actions.push(Action::Publish(publish));
    }
}

impl Work for Produce {
    fn take(&mut self, part: usize, outcome: Outcome, cx: &mut Cx<'_>) {
        let Part { id, needs_fence, uses_append_time, .. } = self.parts[part];
        match outcome {
            // If only the earlier batch were resent, its older values would end up last.
            Outcome::Published(acks::Outcome::Written { .. })
                if needs_fence && cx.shared.fences.blocks(id) =>
            {
                self.fail(part, ResponseError::RequestTimedOut, Some(BEHIND_FAILURE.into()), cx);
            }
            Outcome::Published(acks::Outcome::Written { base, appended_ms, .. }) => {
                let response = self.finish(part);
                response.base_offset = base.0.cast_signed();
                response.log_append_time_ms = if uses_append_time { appended_ms.cast_signed() } else { -1 };
            }
            Outcome::Published(acks::Outcome::Refused(refusal)) => {
                let is_invalid = refusal.code == ErrorCode::InvalidRequest && refusal.number.is_none();
                let error =
                    if is_invalid { ResponseError::InvalidRecord } else { errors::of_refusal(&refusal) };
                self.fail(part, error, Some(text(&refusal.message)), cx);
            }
            _ => {}
        }
    }

    fn advance(&mut self, cx: &mut Cx<'_>) -> Option<Step> {
        self.convert(cx);
        if (cx.current.open_calls > 0 || self.is_converting()) && !cx.is_past(self.timeout) {
            return None;
        }
        for part in 0..self.parts.len() {
            if !self.parts[part].is_done {
                self.fail(part, ResponseError::RequestTimedOut, Some(TIMED_OUT.into()), cx);
            }
        }
        let debt = cx.core.tenants.quotas.debt(&self.client.principal.tenant);
        let throttle_ms = debt.as_millis().try_into().unwrap_or(i32::MAX);
        let response = Box::new(std::mem::take(&mut self.response).with_throttle_time_ms(throttle_ms).into());
        Some(if self.acks == 0 { Step::Unsent(response) } else { Step::Respond(response) })
    }

    fn abandon(&mut self, cx: &mut Cx<'_>) {
        self.take_reader(cx);
    }

    fn held_bytes(&self) -> usize {
        self.record_errors * RECORD_ERROR_BYTES
    }

    fn is_converting(&self) -> bool {
        !self.unconverted.is_empty()
    }
}
