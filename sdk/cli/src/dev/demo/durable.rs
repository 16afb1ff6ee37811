//! The demonstration's second half: the file goes to a stream on disk, and a leader is killed with -9 in the middle.
//! Scope: per `felix dev --demo`.
//! Invariants: success means that every acknowledged record was read back at its acknowledged offset, with no
//! duplicates or foreign records, and in send order within each shard.

use std::fmt;
use std::pin::pin;
use std::time::{Duration, Instant};

use bytes::Bytes;
use felix_sdk_client::{Client, PageLimits, PublishError, Published, Start};
use felix_sdk_tools::dev_file::DevNode;
use felix_sdk_tools::failure::{Failure, Outcome};
use felix_wire::id::Offset;
use tokio::task::JoinSet;

use super::{CHUNK_BYTES, Check, SHARDS, SILENCE, key_of, record_of};
use crate::dev::cluster::BrokerKiller;
use crate::dev::seed::REPLICAS;

/// The demo's durable stream. Any copy from an earlier demo is deleted first.
pub const STREAM: &str = "demo-durable";
/// How long the broker may take to notice that a stream was deleted.
const GONE_TIMEOUT: Duration = Duration::from_secs(10);
const LOOK_PAUSE: Duration = Duration::from_millis(20);
/// A killed leader stays down this long, so that only a failover can resume the stream.
const LEADER_DOWN: Duration = Duration::from_secs(60);

/// The results of the demo.
#[derive(Clone, Debug)]
pub struct Story {
    /// The leader that was killed, if the stream is replicated.
    leader: Option<String>,
    pause: Duration,
    records: usize,
    acknowledged_at_kill: usize,
    unknown_at_kill: usize,
    published: Duration,
    read: usize,
}

/// Waits until the broker does not know the stream any more.
///
/// # Errors The broker still knows it after the timeout.
pub async fn gone(client: &Client) -> Outcome {
    let deadline = Instant::now() + GONE_TIMEOUT;
    while client.stream_shards(STREAM).await?.shards > 0 {
        if Instant::now() >= deadline {
            return Err(Failure::other(format!("the broker still serves `{STREAM}`, which was deleted")));
        }
        tokio::time::sleep(LOOK_PAUSE).await;
    }
    Ok(())
}

/// Publishes across a broker kill, then reads everything back. The stream must exist and be empty.
///
/// # Errors The first check or request that fails.
pub async fn run(
    client: &Client,
    content: &Bytes,
    nodes: &[DevNode],
    killer: &BrokerKiller,
) -> Outcome<Story> {
    // This waits until every shard is served.
    drop(client.subscribe(STREAM).open().await?);
    let leader = client.shard_owners(STREAM).await?.into_iter().find_map(|owner| owner.node_id);
    let victim = nodes.iter().position(|node| Some(&node.node_id) == leader.as_ref()).unwrap_or(0);
    let leader = leader.filter(|_| nodes.len() >= REPLICAS.into());
    let kill = killer.kill(victim, if leader.is_some() { LEADER_DOWN } else { Duration::ZERO });
    let started = Instant::now();
    let mut sending = Sending::new(content.clone());
    let (acknowledged_at_kill, unknown_at_kill) = sending.run(client, kill).await?;
    let published = started.elapsed();
    let records = sending.places.len();
    let read = read_back(client, content, &sending.places).await?;
    Ok(Story {
        leader,
        pause: sending.pause,
        records,
        acknowledged_at_kill,
        unknown_at_kill,
        published,
        read,
    })
}

type Settled = (usize, Result<Published, PublishError>);

/// The publishing side.
struct Sending {
    content: Bytes,
    /// The next record to send.
    next: usize,
    acknowledged: usize,
    waiting: JoinSet<Settled>,
    /// Where each record was acknowledged.
    places: Vec<Option<Published>>,
    last_acks: [Option<Instant>; SHARDS as usize],
    /// The longest time between two acks from the same shard.
    pause: Duration,
}

impl Sending {
    fn new(content: Bytes) -> Sending {
        let places = vec![None; content.len().div_ceil(CHUNK_BYTES)];
        Sending {
            content,
            next: 0,
            acknowledged: 0,
            waiting: JoinSet::new(),
            places,
            last_acks: Default::default(),
            pause: Duration::ZERO,
        }
    }

    fn acknowledge(&mut self, number: usize, place: Published) {
        self.places[number] = Some(place);
        self.acknowledged += 1;
        let before =
            self.last_acks.get_mut(place.shard as usize).and_then(|last| last.replace(Instant::now()));
        self.pause = self.pause.max(before.map_or(Duration::ZERO, |before| before.elapsed()));
    }

    /// Publishes until everything is acknowledged. Returns how many records were acknowledged, and how many were in
    /// flight, when the broker died.
    async fn run(&mut self, client: &Client, kill: impl Future<Output = Outcome>) -> Outcome<(usize, usize)> {
        let publisher = client.publisher(STREAM).open().await?;
        let records = self.places.len();
        let half = (records / 2).max(1).min(records);
        let mut death = pin!(kill);
        let mut at_death = None;
        while self.acknowledged < records || at_death.is_none() {
            // The publisher handles any resends after the kill.
            let next = self.next;
            let content = &self.content;
            let send = async { publisher.send(record_of(content, next), key_of(next)).await };
            tokio::select! {
                died = &mut death, if at_death.is_none() && self.acknowledged >= half => {
                    died?;
                    at_death = Some((self.acknowledged, self.next - self.acknowledged));
                }
                Some(joined) = self.waiting.join_next() => {
                    let (number, outcome) = joined.map_err(|error| Failure::other(error.to_string()))?;
                    self.acknowledge(number, outcome?);
                }
                receipt = send, if next < records => {
                    let receipt = receipt?;
                    self.waiting.spawn(async move { (next, receipt.await) });
                    self.next += 1;
                }
            }
        }
        publisher.close().await?;
        Ok(at_death.unwrap_or_default())
    }
}

/// Reads the whole stream and compares it with the acks. Returns the number of records.
async fn read_back(client: &Client, content: &Bytes, places: &[Option<Published>]) -> Outcome<usize> {
    let mut subscription = client.subscribe(STREAM).from(Start::Earliest).open().await?;
    let mut check = Check::new(content.clone());
    let mut read = 0;
    while check.missing > 0 {
        let next = tokio::time::timeout(SILENCE, subscription.next()).await.map_err(|_| {
            Failure::other(format!("{} acknowledged records could not be read back", check.missing))
        })?;
        let event = next.ok_or_else(|| Failure::other("the subscription ended early"))??;
        let number = check.record(event.shard, &event.payload)?;
        let here = Published { shard: event.shard, offset: event.offset };
        if places[number] != Some(here) {
            return Err(Failure::other(format!(
                "record {number} is at {here:?}, and was acknowledged at {:?}",
                places[number]
            )));
        }
        read += 1;
    }
    for shard in 0..SHARDS {
        let last = places
            .iter()
            .flatten()
            .filter(|place| place.shard == shard)
            .filter_map(|place| place.offset)
            .max();
        let after = last.map_or(0, |last| last.get() + 1);
        let rest = client.log(STREAM)?.read(shard, Offset(after), PageLimits::default()).await?;
        if !rest.records.is_empty() {
            return Err(Failure::other(format!("shard {shard} has records after the last acknowledged one")));
        }
    }
    Ok(read)
}

impl fmt::Display for Story {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let line = |f: &mut fmt::Formatter<'_>, what: &str, records: usize| {
            writeln!(f, "  {what:<60}{records:>9} records")
        };
        let (stream, recovery) = match &self.leader {
            Some(leader) => (format!("and {REPLICAS} replicas, killing the leader {leader}"), "failover"),
            None => ("and one replica, killing the broker".to_owned(), "restart"),
        };
        writeln!(f, "the same file to `{STREAM}`, a durable stream with {SHARDS} shards {stream} midway:")?;
        line(f, "acknowledged before kill -9", self.acknowledged_at_kill)?;
        line(f, "in flight at the kill (outcome unknown)", self.unknown_at_kill)?;
        line(f, &format!("acknowledged in total after the {recovery}"), self.records)?;
        line(f, "read back from the start", self.read)?;
        write!(
            f,
            "  nothing acknowledged is missing or duplicated; each record is at its acknowledged offset\n  and \
             in order within its shard ({:.3} s, including the {recovery})\n  \
             every byte verified; the longest pause in a shard's acks was {} ms",
            self.published.as_secs_f64(),
            self.pause.as_millis()
        )
    }
}
