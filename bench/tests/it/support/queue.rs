//! A `felix dev` with a durable stream, a client and a group.

use std::ops::Deref;

use felix_sdk::{Bytes, Client, Group, Offset, Record, Target};

use super::dev::Dev;
use super::until;

/// A durable stream `q` and its group `g`.
pub struct Queue {
    pub client: Client,
    pub group: Group,
    pub dev: Dev,
}

impl Queue {
    pub async fn start(shards: u32, settings: &[&str]) -> Queue {
        let args: Vec<&str> = settings.iter().flat_map(|setting| ["--set", setting]).collect();
        let dev = Dev::launch(4, &args);
        dev.broker.create_durable_stream("q", shards).unwrap();
        let client = dev.client().await;
        Queue { group: client.group("q", "g").unwrap(), client, dev }
    }

    /// Fills an empty shard with numbers, padded to `width` bytes.
    pub async fn fill(&self, shard: u32, records: u64, width: usize) {
        let record = |n: u64| Bytes::from(format!("{n}{}", " ".repeat(width)));
        let records: Vec<Bytes> = (0..records).map(record).collect();
        self.client.log("q").unwrap().publish_if(Target::Shard(shard), &records, Offset(0)).await.unwrap();
    }

    pub async fn send(&self, record: Record) {
        self.client.publisher("q").open().await.unwrap().send_record(&record).await.unwrap().await.unwrap();
    }

    /// The group, through a client of its own.
    pub async fn other_handle(&self) -> Group {
        self.dev.client().await.group("q", "g").unwrap()
    }

    /// Waits until the group has finished the first `records` of shard 0.
    pub async fn until_committed(&self, records: u64) {
        let committed = async || self.group.describe(0).await.ok()?.committed;
        until("the group's position", async || committed().await == Some(Offset(records))).await;
    }

    pub async fn recreate(&self, shards: u32) {
        self.run("stream rm q --yes");
        self.dev.broker.create_durable_stream("q", shards).unwrap();
        let width = async || self.client.log("q").unwrap().shard_count().await.ok().filter(|n| *n == shards);
        until("the new stream", width).await;
    }

    pub async fn until_in_flight(&self, shard: u32, records: u64) {
        let in_flight =
            async || self.group.describe(shard).await.ok().filter(|info| info.in_flight == records);
        until("the number of claims", in_flight).await;
    }
}

impl Deref for Queue {
    type Target = Dev;

    fn deref(&self) -> &Dev {
        &self.dev
    }
}
