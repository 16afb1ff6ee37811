//! What the test broker does on a connection.

use std::borrow::Cow;
use std::cell::Cell;
use std::collections::VecDeque;

use bytes::BytesMut;
use felix_sdk::{Bytes, CoreId, ErrorCode, Offset, shard_for};
use felix_wire::client::group::details::{self, Details, DetailsRequest};
use felix_wire::client::group::jobs::{JobsResponse, ListedDeadLetter};
use felix_wire::client::group::status::{self, Body};
use felix_wire::client::timed::{self, Run};
use felix_wire::client::{
    AckCode, AckOutcome, AuthOk, BinaryPublish, Broker, CacheShardsView, CursorErrorReason, Error,
    EventStreamHello, Extension, Form, Message, NotLeader, ProducerInitOk, PublishAck, Records,
    RefusalReason, ShardKind, ShardMoved, ShardOwner, ShardOwnersView, StartPosition, StreamDeleted,
    StreamShardsView, Subscribe, SubscribeCursorError, Subscribed, SubscriptionLagged, TopologyView,
    encode_ok,
};
use felix_wire::client::{annotated, bundle};
use felix_wire::error_code::ErrorDetail;
use felix_wire::flags::Flags;
use felix_wire::frame::{Frame, FrameReader};
use felix_wire::id::{Generation, ProducerId, RequestId, Sequence, ShardIndex, SubscriptionId};
use quinn::{Connection, Endpoint, RecvStream, SendStream, VarInt};
use serde_json::json;

use super::caches::refused;
use super::requests::{is_data, untag};
use super::{AckTiming, Ending, SeenPublish, Shared, State, TENANT, Trick};

/// Any failure ends the stream it happened on.
pub type Outcome<T> = Result<T, Box<dyn std::error::Error + Send + Sync>>;

pub async fn accept(endpoint: Endpoint, state: Shared) {
    while let Some(incoming) = endpoint.accept().await {
        let aim = incoming.orig_dst_cid().first().copied().unwrap_or_default();
        let state = state.clone();
        tokio::spawn(async move {
            let Ok(connection) = incoming.await else { return };
            state.change(|s| {
                s.aims.push(aim);
                s.open_connections += 1;
            });
            while let Ok((send, recv)) = connection.accept_bi().await {
                let session = Session { connection: connection.clone(), state: state.clone(), aim };
                let stream = async move { drop(session.stream(send, recv).await) };
                tokio::spawn(FORM.scope(Cell::default(), stream));
            }
            state.change(|s| {
                s.open_connections -= 1;
                s.last_close = connection.close_reason();
            });
        });
    }
}

struct Frames {
    recv: RecvStream,
    reader: FrameReader,
}

impl Frames {
    async fn next(&mut self) -> Outcome<Option<Frame>> {
        loop {
            if let Some(frame) = self.reader.next()? {
                return Ok(Some(frame));
            }
            match self.recv.read_chunk(usize::MAX, true).await? {
                Some(chunk) => self.reader.push(chunk.bytes),
                None => return Ok(None),
            }
        }
    }
}

tokio::task_local! {
    /// The form of the last request of the stream whose task this is.
    static FORM: Cell<Form>;
}

/// Answers in the form of the request.
pub async fn write(send: &mut SendStream, message: &Message<'_>) -> Outcome<()> {
    let mut out = BytesMut::new();
    message.encode_frame_as(FORM.try_with(Cell::get).unwrap_or_default(), &mut out);
    Ok(send.write_all(&out).await?)
}

pub async fn refuse(send: &mut SendStream, code: ErrorCode) -> Outcome<()> {
    let message = code.to_string();
    write(send, &Message::Error(Error::coded(code, message))).await
}

/// A publish frame, or one batch of a bundle.
struct Publish {
    request: Option<RequestId>,
    /// The shard that a bundle names. Otherwise the key decides.
    shard: Option<u32>,
    key: Option<Bytes>,
    /// The shard count and mapping that the client declared, and whether it routed by them.
    width: Option<(u32, felix_sdk::KeyMapping)>,
    routed: bool,
    number: Option<(u64, u64)>,
    records: Records,
}

/// An ack that has not been sent.
#[derive(Clone, Copy)]
struct Owed {
    request: RequestId,
    offset: Option<Offset>,
    shard: u32,
    bundled: bool,
}

impl Publish {
    /// The publishes in a frame.
    fn read(frame: &Frame, width: Option<(u32, felix_sdk::KeyMapping)>) -> Outcome<Vec<Publish>> {
        let number = |(producer, sequence): (ProducerId, Sequence)| (producer.get(), sequence.get());
        let Some((head, batches)) = bundle::open(frame).transpose()? else {
            let inner = annotated::inner(frame);
            let BinaryPublish { key, acked, producer, records, .. } = match &inner {
                Some(inner) => annotated::decode_publish(inner)?,
                None => BinaryPublish::decode(frame.flags, &frame.payload)?,
            };
            let (request, key) = (acked.map(|(request, _)| request), key.map(Bytes::copy_from_slice));
            let (routed, number) = (key.is_some(), producer.map(number));
            return Ok(vec![Publish { request, shard: None, key, width, routed, number, records }]);
        };
        let read = |batch: bundle::Batch<'_>| {
            Ok(Publish {
                request: Some(batch.head.request_id),
                shard: Some(batch.head.shard.get()),
                key: None,
                width: Some((head.shards, head.mapping)),
                routed: batch.head.routed,
                number: batch.head.producer.map(number),
                records: batch.records(&frame.payload, 16 << 20)?,
            })
        };
        batches.map(read).collect()
    }

    fn shard(&self, s: &State) -> u32 {
        self.shard.unwrap_or_else(|| shard_for(self.key.as_deref(), s.shards, s.mapping).get())
    }
}

pub struct Session {
    pub connection: Connection,
    pub state: Shared,
    aim: u8,
}

impl Session {
    async fn stream(self, mut send: SendStream, recv: RecvStream) -> Outcome<()> {
        let mut frames = Frames { recv, reader: FrameReader::new(16 << 20) };
        let Some(first) = frames.next().await? else { return Ok(()) };
        if !self.authenticate(&first, &mut send).await? {
            send.finish()?;
            return Ok(());
        }
        frames.reader.take_binary_messages();
        let mut width = None;
        let mut owed: Vec<Owed> = Vec::new();
        let mut held = VecDeque::new();
        loop {
            let frame = tokio::select! {
                frame = frames.next() => match frame? {
                    Some(frame) => frame,
                    None => break,
                },
                // Held acks are sent when the test releases them.
                () = self.released(&owed), if !owed.is_empty() => {
                    self.ack_all(&mut send, &mut owed).await?;
                    continue;
                }
                () = self.requests_released(), if !held.is_empty() => {
                    self.respond_to_held(&mut held, &mut send).await?;
                    continue;
                }
            };
            let form = if frame.flags == Flags::BINARY_MESSAGE.bits() { Form::Binary } else { Form::Json };
            FORM.with(|last| last.set(form));
            let is_bundle = bundle::is_bundle(frame.flags, &frame.payload);
            let flags = Flags(annotated::inner(&frame).map_or(frame.flags, |inner| inner.flags));
            if is_bundle || flags.contains(Flags::PUBLISH_BATCH) {
                let path = (self.connection.stable_id(), send.id());
                self.state
                    .change(|s| if is_bundle { s.bundles.push(path) } else { s.plain_frames.push(path) });
                FORM.with(|last| last.set(Form::Json));
                for publish in Publish::read(&frame, width)? {
                    self.publish(&publish, &mut send, &mut owed).await?;
                }
                continue;
            }
            let (frame, tag) = untag(frame);
            match Message::decode_frame(&frame)? {
                Message::PublishWidth(declared) => width = Some((declared.shards, declared.routing)),
                Message::Subscribe(subscribe) => self.subscribe(subscribe, &mut send).await?,
                Message::CacheWatch(watch) => self.watch(watch, &mut send).await?,
                Message::Extension(request) => self.extension(&request, &mut send).await?,
                Message::CacheGet(_) | Message::CounterAdd(_) | Message::GroupPoll(_)
                    if form == Form::Json =>
                {
                    return Err("the client sends these in their binary form".into());
                }
                other if is_data(&other) && self.hold() => {
                    held.push_back((frame.clone(), tag));
                    self.holding(held.len());
                }
                other if is_data(&other) => self.data(&other, tag, &mut send).await?,
                other => self.request(&other, &mut send).await?,
            }
        }
        send.finish()?;
        Ok(())
    }

    async fn authenticate(&self, frame: &Frame, send: &mut SendStream) -> Outcome<bool> {
        let Message::Auth(auth) = Message::decode(&frame.payload)? else {
            refuse(send, ErrorCode::Unauthenticated).await?;
            return Ok(false);
        };
        assert_eq!(auth.tenant_id, TENANT);
        let refusal = self.state.change(|s| {
            s.auths.push(auth.token.to_string());
            if s.draining {
                return Some(ErrorCode::Draining);
            }
            (!s.tokens.contains(&*auth.token)).then_some(ErrorCode::Unauthenticated)
        });
        if let Some(code) = refusal {
            refuse(send, code).await?;
            return Ok(false);
        }
        let ok = {
            let s = self.state.lock();
            let (lo, hi) = s.features.words(true);
            let core = if s.ignore_aim { 0 } else { u16::from(self.aim) };
            let core = s.cores.map(|cores| CoreId(core % u16::try_from(cores).expect("few cores")));
            AuthOk {
                server_flags: Flags(0x1fff),
                server_features: Some(lo),
                server_features_hi: hi,
                listener_ports: None,
                publish_window: Some(s.window),
                cores: s.cores,
                core,
                bundle_window: Some(s.bundle_window()),
                private_version: None,
            }
        };
        write(send, &Message::AuthOk(ok)).await?;
        Ok(true)
    }

    /// Sends no notices of new leaders. Every group has the default settings, and every record is its dead letter.
    async fn extension(&self, request: &Extension<'_>, send: &mut SendStream) -> Outcome<()> {
        let Some(id) = request.request_id else { return Ok(()) };
        if let Some((_, DetailsRequest { jobs, .. })) = status::decode_named(details::NAME, request) {
            let dead = (0..self.state.lock().record_count() as u64)
                .map(|offset| ListedDeadLetter { offset: Offset(offset), failure: None });
            let jobs = jobs.map(|_| JobsResponse::DeadLetters(dead.collect()));
            return write(send, &Body::new(&Details { jobs, ..Details::default() }).named(details::NAME, id))
                .await;
        }
        if request.name != status::NAME {
            return Ok(());
        }
        let shard = json!({ "start": 0, "visibility_ms": 30_000, "attempts_max": 3, "lost_records": 0, "lost_dead_letters": 0 });
        write(send, &Body::new(&json!({ "incarnation": 1, "shard": shard })).message(id)).await
    }

    async fn request(&self, message: &Message<'_>, send: &mut SendStream) -> Outcome<()> {
        match message {
            Message::StreamShards(request) => {
                let (shards, routing, durable) = self.state.change(|s| {
                    s.failed_lookups += usize::from(!s.stream_known);
                    (if s.stream_known { s.shards } else { 0 }, s.mapping, Some(s.durable))
                });
                let view = StreamShardsView {
                    compression: None,
                    missing_codec: None,
                    shards,
                    request_id: request.request_id,
                    routing,
                    durable,
                    growth: Vec::new(),
                };
                write(send, &Message::StreamShardsView(view)).await
            }
            Message::ShardOwners(request) => {
                let owners = {
                    let s = self.state.lock();
                    let shards = match request.kind {
                        ShardKind::Stream => s.shards,
                        ShardKind::Cache => s.caches.reported_shards(),
                    };
                    (0..shards).map(|shard| owner(&s, shard)).collect()
                };
                let view = ShardOwnersView { owners, request_id: request.request_id };
                write(send, &Message::ShardOwnersView(view)).await
            }
            Message::Topology => {
                let owner = self.state.lock().owner.clone();
                let brokers =
                    Vec::from_iter(owner.map(|(id, addr)| Broker { node_id: id.into(), addr: addr.into() }));
                write(send, &Message::TopologyView(TopologyView { brokers })).await
            }
            Message::CacheShards(request) => {
                let shards = self.state.lock().caches.reported_shards();
                let view = CacheShardsView { shards, request_id: request.request_id };
                write(send, &Message::CacheShardsView(view)).await
            }
            Message::ProducerInit(request) => {
                let (inits, refusal) = self.state.change(|s| {
                    s.producer_inits += 1;
                    (s.producer_inits, s.refuse_producer.clone())
                });
                if let Some(code) = refusal {
                    return refuse(send, code).await;
                }
                // Ids use the whole range.
                let producer_id = ProducerId(u64::MAX - inits);
                let ok = ProducerInitOk { request_id: request.request_id, producer_id };
                write(send, &Message::ProducerInitOk(ok)).await
            }
            _ => refuse(send, ErrorCode::InvalidRequest).await,
        }
    }

    async fn publish(&self, publish: &Publish, send: &mut SendStream, owed: &mut Vec<Owed>) -> Outcome<()> {
        if self.connection.close_reason().is_some() {
            return Err("the connection was cut".into());
        }
        let trick = self.state.change(|s| s.tricks.pop_front());
        if trick == Some(Trick::Cut) {
            return self.cut();
        }
        let stored = match &trick {
            Some(Trick::Refuse(code)) => Err(No::Code(code.clone(), None)),
            Some(Trick::RefuseNumber(reason)) => Err(No::Number(reason.clone())),
            _ => self.state.change(|s| store(s, publish)),
        };
        let Some(request) = publish.request else { return Ok(()) };
        let base = match stored {
            Err(no) => return no.say(request, send).await,
            Ok(base) => base,
        };
        let offset = Some(base);
        let ack = Owed {
            request,
            offset,
            shard: publish.shard(&self.state.lock()),
            bundled: publish.shard.is_some(),
        };
        match trick {
            Some(Trick::StoreAndCut) => return self.cut(),
            Some(Trick::Swallow) => return Ok(()),
            Some(Trick::AckTwice) => owed.push(ack),
            Some(Trick::AckUnknown) => {
                owed.push(Owed { request: RequestId(request.get() + 1_000_000), ..ack });
                return self.ack_all(send, owed).await;
            }
            Some(Trick::AckAt(offset)) => {
                owed.push(Owed { offset: Some(Offset(offset)), ..ack });
                return self.ack_all(send, owed).await;
            }
            _ => {}
        }
        owed.push(ack);
        let ack_timing = self.state.lock().ack_timing;
        match ack_timing {
            AckTiming::Prompt => self.ack_all(send, owed).await,
            AckTiming::ReversedInGroups(group) if owed.len() >= group => {
                owed.reverse();
                self.ack_all(send, owed).await
            }
            AckTiming::Held | AckTiming::ReversedInGroups(_) => Ok(()),
        }
    }

    pub fn cut(&self) -> Outcome<()> {
        self.connection.close(VarInt::from_u32(0), b"");
        Ok(())
    }

    async fn ack_all(&self, send: &mut SendStream, owed: &mut Vec<Owed>) -> Outcome<()> {
        let mut out = BytesMut::new();
        let stalled = self.state.lock().stalled.clone();
        let acks: Vec<_> = owed.extract_if(.., |ack| !stalled.contains(&ack.shard)).collect();
        self.state.change(|s| s.unanswered = s.unanswered.saturating_sub(acks.len()));
        if acks.iter().any(|ack| ack.bundled) {
            let start = bundle::begin_acks(&mut out);
            acks.iter().for_each(|ack| bundle::put_ack(&mut out, ack.request, ack.offset));
            bundle::finish(&mut out, start);
        } else {
            acks.iter().for_each(|ack| encode_ok(ack.request, ack.offset, &mut out));
        }
        Ok(send.write_all(&out).await?)
    }

    /// Until acks are not held any more.
    async fn released(&self, owed: &[Owed]) {
        let is_due = |s: &State| {
            s.ack_timing == AckTiming::Prompt && owed.iter().any(|ack| !s.stalled.contains(&ack.shard))
        };
        self.state.until(is_due).await
    }

    async fn subscribe(&self, request: Subscribe<'_>, send: &mut SendStream) -> Outcome<()> {
        let shard = request.shard.unwrap_or(ShardIndex(0)).get();
        let leader = self.state.lock().leader.clone();
        if let Some((node_id, addr)) = leader {
            let leader =
                NotLeader { node_id: node_id.into(), addr: Some(addr.into()), generation: Generation(1) };
            return write(send, &Message::NotLeader(leader)).await;
        }
        if !self.state.lock().stream_known {
            return refuse(send, ErrorCode::NotFound).await;
        }
        if let Some(code) = self.state.change(|s| s.refuse_subscribes.pop_front()) {
            return refuse(send, code).await;
        }
        let (id, start) = match self.state.change(|s| place(s, shard, request.start)) {
            Ok(placed) => placed,
            Err(error) => return write(send, &Message::SubscribeCursorError(error)).await,
        };
        let (hello_late, response) = {
            let s = self.state.lock();
            let response = Subscribed {
                subscription_id: id,
                start_offset: s.boot.is_none().then_some(Offset(start)),
                live_offset: Some(Offset(s.records[shard as usize].len() as u64)),
                queue_capacity: None,
                boot: s.boot,
            };
            (s.hello_after_response, response)
        };
        if hello_late {
            write(send, &Message::Subscribed(response)).await?;
            send.finish()?;
            // The client has our whole response before the event stream begins.
            send.stopped().await?;
        }
        let mut events = self.connection.open_uni().await?;
        write(&mut events, &Message::EventStreamHello(EventStreamHello { subscription_id: id })).await?;
        if !hello_late {
            write(send, &Message::Subscribed(response)).await?;
        }
        let state = self.state.clone();
        tokio::spawn(async move {
            state.change(|s| s.event_streams += 1);
            drop(deliver(state.clone(), events, id, shard, start).await);
            state.change(|s| s.event_streams -= 1);
        });
        Ok(())
    }
}

/// Why a publish was not stored.
pub enum No {
    Code(ErrorCode, Option<&'static str>),
    Number(RefusalReason<'static>),
}

impl No {
    async fn say(self, request: RequestId, send: &mut SendStream) -> Outcome<()> {
        let (code, reason) = match self {
            No::Code(code, reason) => (code, reason),
            No::Number(reason) => return write(send, &refused(request, reason)).await,
        };
        let retry = code.default_retry();
        let message = Cow::Owned(code.to_string());
        let detail = reason.map(|reason| ErrorDetail { reason: Some(reason.into()), retry_after_ms: None });
        let outcome = AckOutcome::Error { message, code: Some(AckCode { code, retry, detail }) };
        let mut out = BytesMut::new();
        PublishAck { request_id: request, outcome, owner: None }.encode_frame(&mut out);
        Ok(send.write_all(&out).await?)
    }
}

/// The records without their metadata.
pub fn values(records: &Records) -> Vec<Bytes> {
    records.entries().map(|entry| Bytes::copy_from_slice(entry.value.unwrap_or_default())).collect()
}

/// Appends a publish, unless its producer has sent it before.
fn store(s: &mut State, publish: &Publish) -> Result<Offset, No> {
    let Publish { width, number, .. } = *publish;
    if let Some(code) = s.refuse_next.pop_front() {
        return Err(No::Code(code, None));
    }
    if !s.stream_known {
        return Err(No::Code(ErrorCode::NotFound, None));
    }
    if publish.routed && width.is_some_and(|w| w != (s.shards, s.mapping)) {
        return Err(No::Code(ErrorCode::StaleWidth, None));
    }
    let shard = publish.shard(s);
    let records = values(&publish.records);
    s.publishes.push(SeenPublish {
        shard,
        records: records.len(),
        acked: publish.request.is_some(),
        declared_width: width.map(|(shards, _)| shards),
        number,
    });
    if number.is_some() && !s.keeps_producers {
        return Err(No::Code(ErrorCode::InvalidRequest, Some("not_durable")));
    }
    if publish.request.is_some() {
        s.unanswered += 1;
        s.unanswered_most = s.unanswered_most.max(s.unanswered);
    }
    let base = s.records[shard as usize].len() as u64;
    if let Some((producer, sequence)) = number {
        let found = s.producers.find((shard, producer), sequence, &records).map_err(No::Number)?;
        if let Some(first) = found {
            return Ok(Offset(first));
        }
        s.producers.appended((shard, producer), base, records.clone());
    }
    s.records[shard as usize].extend(records);
    Ok(Offset(base))
}

fn owner(s: &State, shard: u32) -> ShardOwner<'static> {
    ShardOwner {
        shard: ShardIndex(shard),
        node_id: s.owner.as_ref().map(|(node_id, _)| Cow::Owned(node_id.clone())),
        addr: s.owner.as_ref().map(|(_, addr)| Cow::Owned(addr.clone())),
        generation: Generation(s.generation),
        unavailable: None,
        core: s.cores.map(|cores| CoreId(u16::try_from(shard % cores).expect("few cores"))),
    }
}

/// A subscription id and the first offset to deliver.
fn place(
    s: &mut State,
    shard: u32,
    start: Option<StartPosition>,
) -> Result<(SubscriptionId, u64), SubscribeCursorError> {
    let tail = s.records[shard as usize].len() as u64;
    let offset = match start {
        None | Some(StartPosition::Latest) => tail,
        Some(StartPosition::Earliest) => s.held_from,
        Some(StartPosition::Offset(offset)) => offset.get(),
    };
    let requested_start = match start {
        Some(StartPosition::Offset(offset)) => Some(offset.get()),
        _ => None,
    };
    s.subscribes.push((shard, requested_start));
    let error = |reason, available| SubscribeCursorError {
        reason,
        requested: Offset(offset),
        available: Offset(available),
    };
    if offset < s.held_from {
        return Err(error(CursorErrorReason::TooOld, s.held_from));
    }
    if offset > tail {
        return Err(error(CursorErrorReason::InFuture, tail));
    }
    s.next_id += 1;
    Ok((SubscriptionId(s.next_id), offset))
}

async fn deliver(
    state: Shared,
    mut events: SendStream,
    id: SubscriptionId,
    shard: u32,
    mut next: u64,
) -> Outcome<()> {
    let mut changes = state.changed.subscribe();
    loop {
        changes.borrow_and_update();
        let ending = state.lock().ending.clone().filter(|(before, _)| id.get() < *before);
        if let Some((_, ending)) = ending {
            return end_stream(&mut events, ending, id, next).await;
        }
        let Some((frame, end)) = next_frame(&state.lock(), shard, next) else {
            tokio::select! {
                changed = changes.changed() => changed?,
                _ = events.stopped() => return Ok(()),
            }
            continue;
        };
        let bytes = frame.len();
        events.write_chunk(frame).await?;
        state.change(|s| s.event_bytes_written += bytes);
        next = end;
    }
}

/// The timed frame that starts at `next`, and its end; `None` at the end of the log.
fn next_frame(s: &State, shard: u32, next: u64) -> Option<(Bytes, u64)> {
    let log = &s.records[shard as usize];
    let (start, full) = (next as usize, s.empty_from.map_or(log.len(), |from| from as usize));
    let used = log.get(start..full.min(start + s.event_frame_records)).unwrap_or_default();
    let end = if used.is_empty() { log.len() } else { start + used.len() } as u64;
    let (records, mut out) = (Records::from_payloads(used), BytesMut::new());
    let run = Run { base: Offset(next), count: records.count(), skipped: 0, appended_ms: 1 };
    let body = timed::Body::plain(false, records.encoded_len());
    (next < end).then(|| {
        timed::encode_head(&mut out, Offset(next)..Offset(end), (run.count > 0).then_some(run), body);
        out.extend_from_slice(records.bytes());
        (out.freeze(), end)
    })
}

/// Ends the event stream of a subscription or a watch, whose next offset is `next`.
pub async fn end_stream(
    events: &mut SendStream,
    ending: Ending,
    id: SubscriptionId,
    next: u64,
) -> Outcome<()> {
    let moved = |node_id: Option<String>, addr: Option<String>| {
        Message::ShardMoved(ShardMoved {
            subscription_id: id,
            resume_from: Some(Offset(next)),
            node_id: node_id.map(Cow::Owned),
            addr: addr.map(Cow::Owned),
            generation: Generation(2),
        })
    };
    match ending {
        Ending::Fin => {}
        Ending::Moved => write(events, &moved(None, None)).await?,
        Ending::MovedTo { node_id, addr } => write(events, &moved(Some(node_id), Some(addr))).await?,
        Ending::Lagged => {
            let lagged = SubscriptionLagged { subscription_id: id, resume_from: Offset(next) };
            write(events, &Message::SubscriptionLagged(lagged)).await?;
        }
        Ending::Deleted => {
            write(events, &Message::StreamDeleted(StreamDeleted { subscription_id: id })).await?
        }
        Ending::Error(code) => refuse(events, code).await?,
    }
    Ok(events.finish()?)
}
