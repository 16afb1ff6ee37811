//! Runs a load through the Rust SDK, as an application would. Scope: one run, on one thread.
//! Invariants: each publishing stream of the shape is one `Publisher` with the SDK's default batching and idempotence.
//! The run is counted and checked like one of the load generator, so the two reports can be compared.

use std::cell::RefCell;
use std::hash::{BuildHasher, RandomState};
use std::rc::Rc;
use std::time::{Duration, SystemTime};

use base64::prelude::{BASE64_STANDARD, Engine};
use felix_runtime::{Clock, Tick};
use felix_sdk::{AckMode, Bytes, Client, Publisher, Receipt, Record, Subscription, limits};
use futures::stream::FuturesUnordered;
use futures::{FutureExt, StreamExt};
use tokio::task::{JoinSet, LocalSet};
use tokio::time::{sleep, sleep_until, timeout};

use super::frames::{Stamp, turn};
use super::layout::Layout;
use super::pace::Schedule;
use super::reader::ReaderCounts;
use super::run::{READ_PATIENCE, SETTLE_DEADLINE, keys_of};
use super::window::{Sent, Window};
use super::{DRAIN_DEADLINE, LoadError, LoadPlan};
use crate::measure::LoadReport;
use crate::shape::{self, Acks, Keys, STAMP_BYTES, Shape};
use crate::target::Target;

/// What the tasks of a run share.
pub(crate) struct Run {
    pub shape: Shape,
    pub clock: Clock,
    tally: RefCell<Tally>,
}

struct Tally {
    window: Window,
    sent: Sent,
    read: ReaderCounts,
    /// The first error that the SDK returned.
    error: Option<String>,
}

/// One publishing stream of the shape.
struct Lane {
    number: u32,
    publisher: Publisher,
    /// Its batches take these in turn.
    keys: Vec<Option<Bytes>>,
    inflight: usize,
    record: Bytes,
    /// Keeps its ids apart from those of other lanes and runs.
    id_prefix: u64,
}

/// Like [`super::run`], with the SDK as the client. Its publishers get enough memory for the shape's batches in flight.
///
/// # Errors
/// The shape needs something that the SDK decides for itself, or the run cannot start.
pub(crate) fn run_sdk(plan: &LoadPlan) -> Result<LoadReport, LoadError> {
    let shape = &plan.shape;
    // Without acks, only the budget limits what is in flight.
    let wanted =
        if shape.acks == Acks::None { 0 } else { 2 * shape.batch_bytes() * u64::from(shape.inflight) };
    let budget = u32::try_from(wanted).unwrap_or(u32::MAX).max(limits::PUBLISH_BUDGET_BYTES);
    run(plan, budget, None).map(|(report, _)| report)
}

/// Like [`super::run_at`], with the SDK and all its defaults. Also returns the first error of a publish or subscription.
///
/// # Errors
/// As [`run_sdk`]; `Late` when the clients were not ready by `start`.
pub(crate) fn run_sdk_at(
    plan: &LoadPlan,
    start: SystemTime,
) -> Result<(LoadReport, Option<String>), LoadError> {
    run(plan, limits::PUBLISH_BUDGET_BYTES, Some(start))
}

fn run(
    plan: &LoadPlan,
    budget: u32,
    start: Option<SystemTime>,
) -> Result<(LoadReport, Option<String>), LoadError> {
    let shape = &Shape { client: shape::Client::Sdk, ..plan.shape.clone() };
    shape.check()?;
    block_on(async {
        let mut clients = Vec::new();
        for _ in 0..shape.connections + shape.subscribers {
            clients.push(connect(&plan.target).await?);
        }
        let (writers, readers) = clients.split_at(shape.connections as usize);
        let (lanes, mut subscriptions) = (open_lanes(plan, writers, budget).await?, Vec::new());
        for client in (0..shape.subscriptions).flat_map(|_| readers) {
            subscriptions.push(client.subscribe(plan.target.stream.as_str()).open().await.map_err(refused)?);
        }
        if let Some(start) = start {
            sleep(super::until(start)?).await;
        }
        let patience = start.map_or(SETTLE_DEADLINE, |_| DRAIN_DEADLINE);
        let report = measure(plan, lanes, subscriptions, patience).await;
        for client in clients {
            client.close().await;
        }
        report
    })
}

/// Runs a load and its local tasks on the calling thread.
pub(crate) fn block_on<T>(load: impl Future<Output = Result<T, LoadError>>) -> Result<T, LoadError> {
    LocalSet::new().block_on(&tokio::runtime::Builder::new_current_thread().enable_all().build()?, load)
}

fn refused(error: impl std::fmt::Display) -> LoadError {
    LoadError::Refused { what: "the stream", message: error.to_string() }
}

/// Connects to the target and knows the rest of its cluster, so that it survives a failover.
pub(crate) async fn connect(target: &Target) -> Result<Client, LoadError> {
    let pem = |der| {
        format!("-----BEGIN CERTIFICATE-----\n{}\n-----END CERTIFICATE-----\n", BASE64_STANDARD.encode(der))
    };
    let others = target
        .routing
        .brokers
        .iter()
        .map(|(_, address)| address)
        .filter(|address| **address != target.address);
    let builder = Client::builder().broker(target.address.to_string());
    others
        .fold(builder, |builder, address| builder.broker(address.to_string()))
        .ca_pem(target.roots.iter().map(pem).collect::<String>())
        .server_name(&target.server_name)
        .token(&target.token)
        .tenant(&target.tenant)
        .namespace(&target.namespace)
        .connect()
        .await
        .map_err(LoadError::connect)
}

async fn open_lanes(plan: &LoadPlan, clients: &[Client], budget: u32) -> Result<Vec<Lane>, LoadError> {
    let (shape, stream) = (&plan.shape, plan.target.stream.as_str());
    let found = clients[0].stream_shards(stream).await.map_err(refused)?;
    let layout = Layout::new(found.shards, found.mapping);
    layout.require(stream, shape.shards)?;
    let (keys, first_connection) = (layout.keys(shape.keys), plan.target.routing.first_connection);
    // A lane that waited for its budget would see its acks late.
    let inflight = (u64::from(budget) / shape.batch_bytes().max(1)).clamp(1, shape.inflight.into()) as usize;
    let ack = if shape.acks == Acks::None { AckMode::None } else { AckMode::PerBatch };
    let record: Bytes = (0..shape.record_bytes).map(|index| index as u8).collect();
    let mut lanes = Vec::new();
    for number in 0..shape.lanes() {
        let connection = number / shape.streams;
        let builder = clients[connection as usize].publisher(stream).ack(ack).budget_bytes(budget);
        let builder = if shape.no_store_keys { builder.store_keys(false) } else { builder };
        lanes.push(Lane {
            number,
            publisher: builder.open().await.map_err(refused)?,
            keys: keys_of(shape, &keys, first_connection + connection, number % shape.streams),
            inflight,
            record: record.clone(),
            id_prefix: RandomState::new().hash_one(number),
        });
    }
    Ok(lanes)
}

async fn measure(
    plan: &LoadPlan,
    lanes: Vec<Lane>,
    subscriptions: Vec<Subscription>,
    patience: Duration,
) -> Result<(LoadReport, Option<String>), LoadError> {
    let run = Run::start(plan);
    let (shape, clock) = (&run.shape, &run.clock);
    let (mut publishing, mut reading) = (JoinSet::new(), JoinSet::new());
    for lane in lanes {
        publishing.spawn_local(Rc::clone(&run).publish(lane));
    }
    for subscription in subscriptions {
        reading.spawn_local(Rc::clone(&run).read(subscription));
    }
    let report = run.finish(&plan.name, publishing, patience).await?;
    let records = report.sent_batches * u64::from(shape.batch_records);
    let expected_records = records * reading.len() as u64;
    let (mut seen, mut since) = (0, clock.now());
    while seen < expected_records && clock.now() < since + READ_PATIENCE {
        sleep(Duration::from_millis(10)).await;
        let accounted = run.tally.borrow().read.accounted();
        if accounted > seen {
            (seen, since) = (accounted, clock.now());
        }
    }
    let Tally { window, read, error, .. } = &*run.tally.borrow();
    let read = (shape.subscribers > 0).then(|| read.report(expected_records, window));
    Ok((LoadReport { read, histograms: window.latencies.clone(), ..report }, error.clone()))
}

impl Run {
    /// Starts the warm-up.
    pub(crate) fn start(LoadPlan { shape, target, .. }: &LoadPlan) -> Rc<Run> {
        let clock = Clock::start();
        let window = Window::new(clock.now(), shape, target.server_pid);
        let tally = Tally { window, sent: Sent::default(), read: ReaderCounts::default(), error: None };
        Rc::new(Run { shape: shape.clone(), clock, tally: RefCell::new(tally) })
    }

    /// Waits for the window, then for `tasks`. Operations still in flight after `patience` count as unanswered.
    pub(crate) async fn finish(
        &self,
        name: &str,
        tasks: JoinSet<()>,
        patience: Duration,
    ) -> Result<LoadReport, LoadError> {
        while let Some(change) = self.advance() {
            sleep_until(self.clock.instant(change).into()).await;
        }
        let _ = timeout(patience, tasks.join_all()).await;
        let Tally { window, sent, .. } = &*self.tally.borrow();
        window.report(name, &self.shape, *sent)
    }

    pub(crate) fn is_over(&self) -> bool {
        self.tally.borrow().window.measured().is_some()
    }

    /// Counts an operation as in flight, and returns its number.
    pub(crate) fn begin(&self) -> u64 {
        let sent = &mut self.tally.borrow_mut().sent;
        sent.unanswered += 1;
        sent.batches += 1;
        sent.batches - 1
    }

    /// Opens or closes the window if that is due, and returns the time of its next change.
    fn advance(&self) -> Option<Tick> {
        let window = &mut self.tally.borrow_mut().window;
        window.advance(self.clock.now());
        window.next_change()
    }

    async fn publish(self: Rc<Self>, lane: Lane) {
        let shape = &self.shape;
        let mut schedule =
            shape.rate.map(|rate| Schedule::new(self.clock.now(), rate / f64::from(shape.lanes())));
        // Shards acknowledge independently, so any ack makes room for the next batch.
        let (mut in_flight, mut batches) = (FuturesUnordered::new(), 0);
        loop {
            let over = self.is_over();
            let has_room = !over && in_flight.len() < lane.inflight;
            let now = self.clock.now();
            let due = schedule.as_ref().map_or(now, Schedule::next_due);
            if has_room && due <= now {
                schedule.as_mut().map(|schedule| schedule.take(now));
                self.begin();
                let Some(receipt) = self.checked(lane.send(shape, batches, due).await) else {
                    self.settle(None);
                    return;
                };
                batches += 1;
                in_flight.push(receipt.map(move |ack| ack.map(|_| due)));
                continue;
            }
            tokio::select! {
                biased;
                Some(ack) = in_flight.next() => {
                    self.settle(self.checked(ack));
                }
                () = async { sleep_until(self.clock.instant(due).into()).await }, if has_room => {}
                else => break,
            }
        }
        // Reports what was lost without acks.
        if self.checked(lane.publisher.close().await).is_none() {
            self.tally.borrow_mut().sent.refused += 1;
        }
    }

    /// Keeps the first error for the report.
    fn checked<T>(&self, result: Result<T, impl ToString>) -> Option<T> {
        result
            .map_err(|error| _ = self.tally.borrow_mut().error.get_or_insert_with(|| error.to_string()))
            .ok()
    }

    /// Counts an operation that was due at `acked`, or a refusal for `None`. Returns whether the window is open.
    pub(crate) fn settle(&self, acked: Option<Tick>) -> bool {
        let Tally { window, sent, .. } = &mut *self.tally.borrow_mut();
        sent.unanswered -= 1;
        match acked {
            None => sent.refused += 1,
            Some(due) if self.shape.acks == Acks::Batch => {
                window.count(self.shape.batch_bytes(), self.clock.now().saturating_since(due));
            }
            Some(_) if window.is_open() => {
                window.batches += 1;
                window.payload_bytes += self.shape.batch_bytes();
            }
            Some(_) => {}
        }
        window.is_open()
    }

    async fn read(self: Rc<Self>, mut subscription: Subscription) {
        let keys = if self.shape.keys == Keys::Rotate { self.shape.shards } else { 1 };
        let mut next = vec![0; (self.shape.lanes() * keys) as usize];
        while let Some(event) = subscription.next().await.and_then(|event| self.checked(event)) {
            let Tally { window, read, .. } = &mut *self.tally.borrow_mut();
            if read.count(&event.payload, &mut next, self.clock.now(), window).is_err() {
                break;
            }
        }
        self.tally.borrow_mut().read.ended += 1;
    }
}

impl Lane {
    /// Sends batch number `batch`, with stamps if the shape has readers.
    async fn send(&self, shape: &Shape, batch: u64, due: Tick) -> Result<Receipt, felix_sdk::PublishError> {
        let (count, len) = (shape.batch_records as usize, self.record.len());
        let (turn, first) = turn(batch, self.keys.len(), shape.batch_records);
        let key = self.keys[turn].clone();
        if shape.subscribers == 0 && count == 1 && !shape.ids {
            return self.publisher.send(self.record.clone(), key).await;
        }
        let records = if shape.subscribers == 0 {
            vec![self.record.clone(); count]
        } else {
            let mut all = self.record.repeat(count);
            // A subscription merges the shards, so only the records of one key have an order.
            let lane = self.number * self.keys.len() as u32 + turn as u32;
            for (record, number) in all.chunks_mut(len).zip(first..) {
                record[..STAMP_BYTES].copy_from_slice(&Stamp { lane, number, due }.bytes());
            }
            let mut all = Bytes::from(all);
            (0..count).map(|_| all.split_to(len)).collect()
        };
        if shape.ids {
            let ids = (batch * count as u64..)
                .take(count)
                .flat_map(|number| [self.id_prefix, number].map(u64::to_le_bytes));
            let (mut ids, key) =
                (Bytes::from(ids.collect::<Vec<_>>().into_flattened()), key.unwrap_or_default());
            let with_id = |value| Record::new(value).key(key.clone()).id(ids.split_to(16));
            return self.publisher.send_records(&records.into_iter().map(with_id).collect::<Vec<_>>()).await;
        }
        self.publisher.send_batch(records, key).await
    }
}
