//! A JetStream load through the official client. Scope: one run, on the calling thread.
//! Invariants: each connection of the shape is a client, and each batch in flight a task. A batch is acknowledged when all
//! its messages are. Every wait has a deadline.
//! Not here: core NATS, which this client cannot saturate (`pipeline`).

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::{Duration, Instant};

use async_nats::jetstream::Context;
use async_nats::jetstream::context::ContextBuilder;
use async_nats::jetstream::stream::{Config, DiscardPolicy, StorageType};
use async_nats::{Client, ConnectOptions, Subject};
use bytes::Bytes;
use felix_runtime::Clock;
use tokio::task::JoinSet;
use tokio::time::timeout;

use super::Keeps;
use crate::load::sdk::block_on;
use crate::load::window::{Sent, Window};
use crate::load::{LoadError, noise};
use crate::measure::LoadReport;
use crate::peers::programs::Listener;
use crate::shape::Shape;

/// The timeout for connecting, for creating the stream and for each ack.
const DEADLINE: Duration = Duration::from_secs(15);
/// The retention of an in-memory stream in bytes, the same as the broker's for an in-memory shard.
const KEPT_BYTES: i64 = 64 << 20;
/// The window is checked this often.
const LOOK: Duration = Duration::from_millis(1);
const STREAM: &str = "BENCH";

/// Publishes each record of `shape` as a message, to a stream with `replicas` replicas.
///
/// # Errors
/// The server is unreachable, rejects the stream, or disconnects. The report counts batches without an ack.
pub(crate) fn run(
    name: &str,
    server: &Listener,
    shape: &Shape,
    keeps: Keeps,
    replicas: usize,
) -> Result<LoadReport, LoadError> {
    shape.check()?;
    block_on(async {
        let clients = connect(server, shape, keeps, replicas).await?;
        let clock = Clock::start();
        let shared = Rc::new(Shared {
            window: RefCell::new(Window::new(clock.now(), shape, server.pid)),
            ends: Cell::new(false),
            sent: Cell::new(Sent::default()),
            shape: shape.clone(),
            record: Bytes::from(noise(shape.record_bytes as usize)),
        });
        let mut tasks = JoinSet::new();
        for (number, client) in clients.iter().enumerate() {
            for lane in 0..shape.streams {
                for _ in 0..shape.inflight {
                    let context = ContextBuilder::new().ack_timeout(DEADLINE).build(client.clone());
                    tasks.spawn_local(publish(
                        context,
                        format!("bench.{number}.{lane}").into(),
                        Rc::clone(&shared),
                    ));
                }
            }
        }
        loop {
            tokio::time::sleep(LOOK).await;
            if shared.window.borrow_mut().advance(clock.now()) {
                break;
            }
            // A task ends early only with an error.
            if let Some(ended) = tasks.try_join_next() {
                joined(ended)?;
            }
        }
        shared.ends.set(true);
        while let Some(ended) = tasks.join_next().await {
            joined(ended)?;
        }
        shared.window.borrow().report(name, shape, shared.sent.get())
    })
}

fn joined(ended: Result<Result<(), LoadError>, tokio::task::JoinError>) -> Result<(), LoadError> {
    ended.map_err(|error| LoadError::Closed(format!("a load task failed: {error}")))?
}

/// Waits for `reply`, which has a deadline.
async fn due<T, E: std::fmt::Display>(
    what: &'static str,
    reply: impl Future<Output = Result<T, E>>,
) -> Result<T, LoadError> {
    match timeout(DEADLINE, reply).await {
        Ok(Ok(value)) => Ok(value),
        Ok(Err(error)) => Err(LoadError::Refused { what, message: error.to_string() }),
        Err(_) => Err(LoadError::TimedOut { what, waited_s: DEADLINE.as_secs() }),
    }
}

/// Connects a client for each connection of the shape, and creates the stream.
async fn connect(
    server: &Listener,
    shape: &Shape,
    keeps: Keeps,
    replicas: usize,
) -> Result<Vec<Client>, LoadError> {
    let mut clients = Vec::new();
    for _ in 0..shape.connections {
        let options =
            server.ca_file.iter().cloned().fold(ConnectOptions::new(), ConnectOptions::add_root_certificates);
        clients.push(due("connecting", options.connect(server.address.to_string())).await?);
    }
    if let Some(client) = clients.first() {
        let context = async_nats::jetstream::new(client.clone());
        due("the stream", context.create_stream(stream_config(keeps, replicas))).await?;
    }
    Ok(clients)
}

pub(super) fn stream_config(keeps: Keeps, replicas: usize) -> Config {
    let memory = keeps == Keeps::Memory;
    Config {
        name: STREAM.to_owned(),
        subjects: vec!["bench.>".to_owned()],
        storage: if memory { StorageType::Memory } else { StorageType::File },
        max_bytes: if memory { KEPT_BYTES } else { -1 },
        discard: DiscardPolicy::Old,
        num_replicas: replicas,
        ..Config::default()
    }
}

/// What all tasks of a run share, on one thread.
struct Shared {
    window: RefCell<Window>,
    ends: Cell<bool>,
    sent: Cell<Sent>,
    shape: Shape,
    record: Bytes,
}

impl Shared {
    fn add(&self, change: impl FnOnce(&mut Sent)) {
        let mut sent = self.sent.get();
        change(&mut sent);
        self.sent.set(sent);
    }
}

/// Keeps one batch in flight until the run ends.
async fn publish(context: Context, subject: Subject, shared: Rc<Shared>) -> Result<(), LoadError> {
    while !shared.ends.get() {
        let begun = Instant::now();
        shared.add(|sent| sent.batches += 1);
        let mut acks = Vec::with_capacity(shared.shape.batch_records as usize);
        for _ in 0..shared.shape.batch_records {
            let sent = context.publish(subject.clone(), shared.record.clone()).await;
            acks.push(sent.map_err(|error| LoadError::Closed(error.to_string()))?);
        }
        let mut stored = true;
        for ack in acks {
            stored &= ack.await.is_ok();
        }
        if stored {
            shared.window.borrow_mut().count(shared.shape.batch_bytes(), begun.elapsed());
        } else {
            shared.add(|sent| sent.refused += 1);
        }
    }
    Ok(())
}
