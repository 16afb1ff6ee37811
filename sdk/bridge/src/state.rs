//! What a bridge keeps at the destination, where it survives the source: JSON documents in a quorum cache.
//! Invariants: every change of a [`State`] is conditional on the version that was read, so no agent can undo a promotion.

use std::sync::Arc;

use felix_sdk_client::{Cache, Condition};
use felix_sdk_tools::positions::Captured;
use felix_wire::client::ShardKind;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::audit::Anchor;
use super::checkpoint::Checkpoint;
use super::file::{Name, Pair};
use super::link::Link;
use super::placed::Placed;
use super::settings::Saved;
use super::side::{Cluster, DESTINATION, cannot};
use super::tombstones::CaughtUp;
use super::{Bridge, Failure, Kind, Outcome, each, now_ms, step, stopped};

const CACHE: &str = "felix-bridge";
const FORMAT: u32 = 1;
const UPDATE_ATTEMPTS_MAX: u32 = 50;

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct State {
    pub format: u32,
    pub source_tenant: String,
    pub source: Name,
    pub source_id: String,
    pub destination_id: String,
    /// The active agent. Others stand by, which saves work; safety does not depend on it.
    pub agent: Option<String>,
    pub updated_ms: u64,
    /// By shard. They may trail the destination's records, and stand in for them once those have expired.
    pub checkpoints: Vec<Checkpoint>,
    pub lag: Lag,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub caught_up: Option<CaughtUp>,
    /// The agent's latest audit entry. Through the hash chain it vouches for all earlier ones.
    pub anchor: Option<Anchor>,
    pub problem: Option<Problem>,
    pub warnings: Vec<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub settings_warning: Option<String>,
    /// Copied records that only the source held when it was last seen.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub lost_records: u64,
    /// Records that the source removed before they crossed, and that `resume` or `recover` has skipped.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub skipped_records: u64,
    pub promotion: Option<Promotion>,
    /// By shard, the source offset up to which `felix bridge recover` has published the missing records.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub recovered: Vec<u64>,
    /// By shard, where the destination ended before the page that this command has in flight.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub recovering_from: Vec<u64>,
    /// The version of the cache entry; `None` until it is stored.
    #[serde(skip)]
    pub version: Option<u64>,
}

/// The source as it was last seen.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Lag {
    pub seen_ms: u64,
    /// One past the last record of each shard.
    pub source_ends: Vec<u64>,
    pub records: u64,
    /// When the oldest record that is not copied was appended.
    pub oldest_ms: Option<u64>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Problem {
    /// It needs an operator.
    pub stopped: bool,
    pub reason: String,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Promotion {
    pub at_ms: u64,
    /// Where the applications' own records begin in each shard. Empty until the agents are fenced.
    pub ends: Vec<u64>,
    /// By shard, the source offset below which the destination had removed its copies by then.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub oldest_copies: Vec<u64>,
    /// The groups are set, and belong to the consumers from now on.
    pub finished: bool,
    pub groups: usize,
}

/// A pair's entries in the cache.
#[derive(Clone)]
pub struct Store {
    cluster: Arc<Cluster>,
    cache: Cache,
    name: Name,
}

impl State {
    /// For a pair that starts at the source's oldest records.
    pub async fn new(link: &Link) -> Outcome<State> {
        let start = async |shard| {
            Ok(Checkpoint { source: link.source.stats(shard, 0).await?.start.0, destination: 0 })
        };
        Ok(State {
            format: FORMAT,
            source_tenant: link.source.stream.tenant_id.clone(),
            source: link.pair.source.clone(),
            source_id: link.source.id.clone(),
            destination_id: link.destination.id.clone(),
            checkpoints: each(0..link.source.stream.open_shards(), start).await?,
            caught_up: Some(CaughtUp::start(&link.source.stream)),
            ..State::default()
        })
    }

    /// A shard that was added starts at zero.
    pub fn checkpoint(&self, shard: u32) -> Checkpoint {
        self.checkpoints.get(shard as usize).copied().unwrap_or_default()
    }

    /// The source offset from which no record has reached the destination.
    pub fn missing_from(&self, shard: u32) -> u64 {
        self.recovered.get(shard as usize).copied().unwrap_or(self.checkpoint(shard).source)
    }

    pub fn set_checkpoint(&mut self, shard: u32, checkpoint: Checkpoint) {
        self.checkpoints.resize(self.checkpoints.len().max(shard as usize + 1), Checkpoint::default());
        self.checkpoints[shard as usize] = checkpoint;
    }
}

impl Lag {
    pub fn seconds(&self) -> f64 {
        self.oldest_ms.map_or(0.0, |oldest_ms| now_ms().saturating_sub(oldest_ms) as f64 / 1e3)
    }
}

impl From<&Failure> for Problem {
    fn from(failure: &Failure) -> Problem {
        Problem { stopped: failure.kind == Kind::Conflict, reason: failure.message.clone() }
    }
}

impl Store {
    pub async fn open(bridge: &Bridge, pair: &Pair) -> Outcome<Store> {
        Store::at(bridge.destination.open().await?, pair.destination.clone())
    }

    /// The entries of the pair whose destination is `name`.
    pub fn at(cluster: Arc<Cluster>, name: Name) -> Outcome<Store> {
        Ok(Store { cache: cluster.client.cache((name.namespace(), CACHE))?, cluster, name })
    }

    /// Creates the cache if it is missing.
    pub async fn create(&self) -> Outcome {
        if self.exists().await? {
            return Ok(());
        }
        let body = json!({ "cache": CACHE, "replication_factor": null, "consistency": null });
        let route = ["namespaces", self.name.namespace(), "caches"];
        let created = self.cluster.call(&route, move |api, path| api.post::<Value>(path, &body)).await;
        created.map(drop).map_err(|failure| cannot(&format!("create the cache `{CACHE}`"), failure))
    }

    /// Like `load`, but does not wait for a missing cache to appear.
    pub async fn find(&self) -> Outcome<Option<State>> {
        if self.exists().await? { self.load().await } else { Ok(None) }
    }

    pub async fn load(&self) -> Outcome<Option<State>> {
        let key = self.key("state");
        let Some(entry) = step(DESTINATION, self.cache.get(&key)).await? else { return Ok(None) };
        match decode(&key, &entry.value)? {
            state @ State { format: FORMAT, .. } => Ok(Some(State { version: entry.version, ..state })),
            _ => Err(stopped("a newer version of felix has used this bridge; upgrade this one")),
        }
    }

    /// A promotion lasts as long as its stream.
    pub async fn is_promoted(&self, state: Option<&State>) -> Outcome<bool> {
        let Some(state) = state.filter(|state| state.promotion.is_some()) else { return Ok(false) };
        let stream = self.cluster.find(&self.name).await?;
        Ok(stream.is_some_and(|stream| state.destination_id.ends_with(&format!("/{}", stream.incarnation))))
    }

    /// Returns false if the state has changed since it was read.
    pub async fn save(&self, state: &mut State) -> Outcome<bool> {
        state.updated_ms = now_ms();
        let condition = state.version.map_or(Condition::Absent, Condition::Version);
        let (key, value) = (self.key("state"), json!(state).to_string());
        let written =
            step(DESTINATION, self.cache.put_if(&key, value, None, condition)).await.map_err(|failure| {
                // The broker advises deleting keys, which would be the bridge's own.
                match failure.message.split_once("storage quota") {
                    Some((start, _)) => Failure::new(
                        failure.kind,
                        format!("{start}storage quota; raise it with `felix tenant quota`"),
                    ),
                    None => failure,
                }
            })?;
        if written.applied {
            state.version = written.version;
        }
        Ok(written.applied)
    }

    /// Changes the stored state, unless `change` returns false.
    pub async fn update(&self, change: impl Fn(&mut State) -> bool) -> Outcome<State> {
        for _ in 0..UPDATE_ATTEMPTS_MAX {
            let mut state = self.find().await?.ok_or_else(|| never_copied(&self.name))?;
            if !change(&mut state) || self.save(&mut state).await? {
                return Ok(state);
            }
        }
        Err(Failure::other("the bridge's state keeps changing; try again"))
    }

    /// The groups of the source `source_id`, in its offsets.
    pub async fn load_groups(&self, source_id: &str) -> Outcome<Captured> {
        let key = self.key("groups");
        let entry = step(DESTINATION, self.cache.get(&key)).await?;
        let saved: Option<SavedGroups> = entry.map(|entry| decode(&key, &entry.value)).transpose()?;
        Ok(saved.filter(|saved| saved.source_id == source_id).map(|saved| saved.captured).unwrap_or_default())
    }

    pub async fn save_groups(&self, source_id: &str, captured: &Captured) -> Outcome {
        let saved = json!(SavedGroups { source_id: source_id.to_owned(), captured: captured.clone() });
        step(DESTINATION, self.cache.put(&self.key("groups"), saved.to_string(), None)).await
    }

    pub async fn load_placed(&self) -> Outcome<Option<Placed>> {
        let key = self.key("placed");
        step(DESTINATION, self.cache.get(&key)).await?.map(|entry| decode(&key, &entry.value)).transpose()
    }

    pub async fn save_placed(&self, placed: &Placed) -> Outcome {
        step(DESTINATION, self.cache.put(&self.key("placed"), json!(placed).to_string(), None)).await
    }

    pub async fn load_settings(&self, destination_id: &str) -> Outcome<Option<Saved>> {
        let key = self.key("settings");
        let entry = step(self.cluster.role, self.cache.get(&key)).await?;
        let saved: Option<Saved> = entry.map(|entry| decode(&key, &entry.value)).transpose()?;
        Ok(saved.filter(|saved| saved.destination_id == destination_id))
    }

    pub async fn save_settings(&self, saved: &Saved) -> Outcome {
        step(DESTINATION, self.cache.put(&self.key("settings"), json!(saved).to_string(), None)).await
    }

    pub async fn exists(&self) -> Outcome<bool> {
        step(
            self.cluster.role,
            self.cluster.client.knows((self.name.namespace(), CACHE).into(), ShardKind::Cache),
        )
        .await
    }

    fn key(&self, part: &str) -> String {
        format!("{}/{part}", self.name.stream())
    }
}

#[derive(Serialize, Deserialize)]
struct SavedGroups {
    source_id: String,
    captured: Captured,
}

pub fn never_copied(destination: &Name) -> Failure {
    Failure::new(
        Kind::NotFound,
        format!("no agent has copied to `{destination}` yet; see `felix bridge status`"),
    )
}

fn is_zero(count: &u64) -> bool {
    *count == 0
}

fn decode<T: DeserializeOwned>(key: &str, value: &[u8]) -> Outcome<T> {
    serde_json::from_slice(value).map_err(|_| {
        stopped(format!("the key `{key}` in the destination's cache `{CACHE}` is unreadable; delete the key"))
    })
}

#[cfg(test)]
mod tests {
    use super::super::audit::{Entry, Event, sha256};
    use super::*;

    fn golden(name: &str) -> String {
        std::fs::read_to_string(format!("{}/tests/golden/bridge-{name}", env!("CARGO_MANIFEST_DIR"))).unwrap()
    }

    fn read<T: Serialize + DeserializeOwned>(text: &str) -> T {
        let read: T = decode("", text.as_bytes()).unwrap();
        assert_eq!(json!(read), text.parse::<Value>().unwrap());
        read
    }

    #[test]
    fn the_golden_state_and_trail_are_read_whole_and_keep_their_hashes() {
        let state: State = read(&golden("state.json"));
        assert_eq!(read::<SavedGroups>(&golden("groups.json")).captured.groups[0].position, 1);
        assert_eq!(read::<Saved>(&golden("settings.json")).limits().age_seconds, 365 * 86_400);
        let entries: Vec<Entry> = golden("audit.jsonl").lines().map(read).collect();
        for (line, next) in golden("audit.jsonl").lines().zip(&entries[1..]) {
            assert_eq!(sha256(line.as_bytes()), next.previous);
        }
        let record =
            felix_sdk_client::Record::new("first").header("felix-origin", format!("{}/0", state.source_id));
        let run = felix_wire::client::Records::from_payloads([record.encode(true)]);
        assert!(matches!(&entries[3].event, Event::Intent(intent) if intent.sha256 == sha256(run.bytes())));
    }
}
