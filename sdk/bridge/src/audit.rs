//! The audit trail: JSON entries in a single-shard stream at the source. Scope: one writer per command.
//! Invariants: each entry has the SHA-256 of the one before, whichever agent wrote that; a writer that finds its last entry
//! changed records the break before it continues. An entry may appear twice.

use std::sync::Arc;

use aws_lc_rs::digest::{SHA256, digest};
use felix_control::StreamCreate;
use felix_sdk_client::{ConditionError, Target};
use felix_wire::id::Offset;
use serde::{Deserialize, Serialize};
use tokio::sync::{mpsc, oneshot, watch};

use super::checkpoint::Checkpoint;
use super::file::{Name, Pair};
use super::link::{End, Link, require_quorum};
use super::side::Side;
use super::{Failure, Outcome, now_ms, step, stopped};

/// The most entries that wait, and the most in one write.
const ENTRIES_MAX: usize = 512;

#[derive(Debug, Serialize, Deserialize)]
pub struct Entry {
    #[serde(flatten)]
    pub event: Event,
    #[serde(flatten)]
    pub pair: Option<Pair>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub destination_id: Option<String>,
    pub time_ms: u64,
    pub agent: String,
    /// Empty for the first entry.
    pub previous: String,
}

#[derive(Debug, Serialize, Deserialize)]
#[serde(tag = "type", rename_all = "snake_case")]
pub enum Event {
    /// What an agent was started with.
    Config {
        streams: Vec<Pair>,
        groups: bool,
        host: String,
        version: String,
    },
    /// An agent takes over a pair. Regions and principals are the source's, then the destination's.
    Start {
        source_id: String,
        regions: [String; 2],
        principals: [String; 2],
    },
    /// Resolves the shard's open intents: what lies before this has arrived, and the rest never will.
    Checkpoint {
        shard: u32,
        at: Checkpoint,
    },
    Intent(Intent),
    /// The writer's intents up to `end` have arrived.
    Result {
        shard: u32,
        writer: u64,
        end: Checkpoint,
    },
    Refused {
        reason: String,
    },
    /// An operator has accepted `reason`, and moved the checkpoints.
    Resumed {
        reason: String,
        checkpoints: Vec<Checkpoint>,
        principals: [String; 2],
    },
    Promoted {
        checkpoints: Vec<Checkpoint>,
        principals: [String; 2],
    },
    /// Announces records that `felix bridge recover` sends, by their source offsets.
    Recovery {
        shard: u32,
        offsets: std::ops::Range<u64>,
        records: u32,
        sha256: String,
        principals: [String; 2],
    },
    /// The entry at this offset is not the one that was written.
    Broken {
        offset: u64,
    },
}

/// Announces one write. Its records take the last offsets before `end.destination`.
#[derive(Debug, Serialize, Deserialize)]
pub struct Intent {
    pub shard: u32,
    pub writer: u64,
    pub from: Checkpoint,
    pub end: Checkpoint,
    pub records: u32,
    pub bytes: usize,
    /// Of the records as a run of entries, with their origin headers and without publishers.
    pub sha256: String,
    pub principals: [String; 2],
}

/// Identifies an entry.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Anchor {
    pub offset: u64,
    pub sha256: String,
}

#[derive(Clone)]
pub struct Trail {
    pub name: Name,
    /// Identifies this process.
    pub agent: String,
    queue: mpsc::Sender<Queued>,
    latest: watch::Receiver<Option<Anchor>>,
}

struct Queued {
    entry: Entry,
    written: oneshot::Sender<Outcome>,
}

/// The outcome of a queued entry. Dropping it does not cancel the entry.
pub struct Receipt(oneshot::Receiver<Outcome>);

struct Writer {
    side: Arc<Side>,
    name: Name,
    agent: String,
    latest: watch::Sender<Option<Anchor>>,
    stream: Option<End>,
    next: Offset,
    /// The hash of the stream's last entry.
    previous: String,
}

pub fn sha256(bytes: &[u8]) -> String {
    hex::encode(digest(&SHA256, bytes))
}

impl Link {
    pub fn principals(&self) -> [String; 2] {
        [&self.source, &self.destination].map(|end| end.cluster.principal.clone())
    }
}

impl Entry {
    fn new(event: Event, agent: &str) -> Entry {
        Entry {
            event,
            pair: None,
            destination_id: None,
            time_ms: now_ms(),
            agent: agent.to_owned(),
            previous: String::new(),
        }
    }
}

impl Anchor {
    /// Whether the entry is unchanged, or has expired.
    pub async fn holds(&self, trail: &End) -> Outcome<bool> {
        let stats = trail.stats(0, 0).await?;
        if !(stats.start.0..stats.tail.0).contains(&self.offset) {
            return Ok(self.offset < stats.start.0);
        }
        Ok(trail
            .first(0, self.offset)
            .await?
            .is_some_and(|found| sha256(&found.stored.payload) == self.sha256))
    }
}

impl Trail {
    /// The stream is created with the first entry.
    pub fn start(side: Arc<Side>, name: Name) -> Trail {
        let ((queue, queued), latest) = (mpsc::channel(ENTRIES_MAX), watch::Sender::default());
        let agent = hex::encode(rand::random::<[u8; 6]>());
        let trail = Trail { name: name.clone(), agent: agent.clone(), queue, latest: latest.subscribe() };
        let writer =
            Writer { side, name, agent, latest, stream: None, next: Offset(0), previous: String::new() };
        tokio::spawn(writer.run(queued));
        trail
    }

    /// Queues an entry about a pair's current streams.
    pub async fn queue(&self, link: &Link, event: Event) -> Receipt {
        let (pair, destination_id) = (Some(link.pair.clone()), Some(link.destination.id.clone()));
        self.send(Entry { pair, destination_id, ..Entry::new(event, &self.agent) }).await
    }

    pub async fn write(&self, pair: Option<&Pair>, event: Event) -> Outcome {
        self.send(Entry { pair: pair.cloned(), ..Entry::new(event, &self.agent) }).await.written().await
    }

    /// The last entry that this process has written.
    pub fn latest(&self) -> Option<Anchor> {
        self.latest.borrow().clone()
    }

    async fn send(&self, entry: Entry) -> Receipt {
        let (written, receipt) = oneshot::channel();
        // The receipt reports it if the writer is gone.
        drop(self.queue.send(Queued { entry, written }).await);
        Receipt(receipt)
    }
}

impl Receipt {
    pub async fn written(self) -> Outcome {
        self.0.await.unwrap_or_else(|_| Err(Failure::other("the audit writer has ended")))
    }
}

impl Writer {
    async fn run(mut self, mut queue: mpsc::Receiver<Queued>) {
        let mut batch = Vec::new();
        while queue.recv_many(&mut batch, ENTRIES_MAX).await > 0 {
            let (entries, senders): (Vec<_>, Vec<_>) =
                batch.drain(..).map(|queued| (queued.entry, queued.written)).unzip();
            let outcome = self.append(entries).await;
            let outcome = outcome.map_err(|failure| failure.while_doing("cannot write to the audit stream"));
            senders.into_iter().for_each(|written| drop(written.send(outcome.clone())));
        }
    }

    async fn append(&mut self, mut entries: Vec<Entry>) -> Outcome {
        let stream = match self.stream.take() {
            Some(stream) => stream,
            None => self.open().await?,
        };
        let mut anchor = self.latest.borrow().clone();
        loop {
            let mut previous = self.previous.clone();
            let payloads = Vec::from_iter(entries.iter_mut().map(|entry| {
                entry.previous = std::mem::take(&mut previous);
                let payload = serde_json::to_vec(entry).expect("an entry has only string keys");
                previous = sha256(&payload);
                payload.into()
            }));
            let publish = async {
                match stream.log.publish_if(Target::Shard(0), &payloads, self.next).await {
                    Err(ConditionError::OffsetMismatch { tail }) => Ok(Some(tail)),
                    published => published.map(|_| None),
                }
            };
            let Some(tail) = step(stream.cluster.role, publish).await? else {
                self.next.0 += entries.len() as u64;
                self.latest.send_replace(Some(Anchor { offset: self.next.0 - 1, sha256: previous.clone() }));
                (self.previous, self.stream) = (previous, Some(stream));
                return Ok(());
            };
            if let Some(anchor) = anchor.take()
                && !anchor.holds(&stream).await?
            {
                entries.insert(0, Entry::new(Event::Broken { offset: anchor.offset }, &self.agent));
            }
            let last = stream.last(0, &stream.stats(0, 0).await?).await?;
            (self.next, self.previous) =
                (tail, last.map(|last| sha256(&last.stored.payload)).unwrap_or_default());
        }
    }

    async fn open(&self) -> Outcome<End> {
        let cluster = self.side.open().await?;
        if cluster.find(&self.name).await?.is_none() {
            cluster.create(&self.name, StreamCreate::new(self.name.stream())).await?;
        }
        let end = End::open(&self.side, &self.name).await?;
        require_quorum(&end.stream, "audit")?;
        if end.stream.shards > 1 {
            return Err(stopped(format!("`{}` must have one shard", self.name)));
        }
        let first = end.first(0, end.stats(0, 0).await?.start.0).await?;
        if first.is_some_and(|first| serde_json::from_slice::<Entry>(&first.stored.payload).is_err()) {
            return Err(stopped(format!("`{}` has other records; choose another `audit_stream`", self.name)));
        }
        Ok(end)
    }
}
