//! Looks up a pair's streams, and decides whether one may be copied to the other. Scope: per attempt.
//! Invariants: nothing is created at a destination whose region the source cluster does not allow.

use std::collections::BTreeSet;
use std::sync::Arc;

use felix_control::{Consistency, KeyRouting, RegionBridges, Stream, StreamView, SystemInfo};
use felix_sdk_client::{Log, LogRecord, PageLimits, Record, RecordPage, ShardStats};
use felix_wire::id::Offset;
use serde_json::Value;

use super::file::{Name, Pair};
use super::settings::{Limits, Settings};
use super::side::{Cluster, Side};
use super::state::State;
use super::{Bridge, Failure, Kind, Outcome, step, stopped, tombstones, upkeep};

/// The setting that every refusal of a region names.
pub const REGION_SETTING: &str = "region_bridges";
/// The region of a server that was given none.
const DEFAULT_REGION: &str = "local";
const PAGE_BYTES: u64 = 512 << 10;

/// One incarnation of a stream.
#[derive(Clone)]
pub struct End {
    pub cluster: Arc<Cluster>,
    pub stream: Stream,
    /// `CLUSTER/INCARNATION`, which no other stream has.
    pub id: String,
    pub regions: Vec<String>,
    pub log: Log,
}

pub struct Link {
    pub pair: Pair,
    pub source: End,
    pub destination: End,
}

pub struct Found {
    pub stored: LogRecord,
    pub record: Record,
}

impl End {
    fn new(cluster: Arc<Cluster>, info: &SystemInfo, stream: Stream) -> Outcome<End> {
        Ok(End {
            id: format!("{}/{}", info.origin_id.as_deref().unwrap_or_default(), stream.incarnation),
            regions: regions(info, Some(&stream)),
            log: cluster.client.log((&stream.namespace, &stream.stream))?,
            cluster,
            stream,
        })
    }

    pub async fn open(side: &Side, name: &Name) -> Outcome<End> {
        let cluster = side.open().await?;
        let (info, stream) = tokio::try_join!(cluster.info(), cluster.find(name))?;
        let stream = stream.ok_or_else(|| absent(&cluster, name))?;
        End::new(cluster, &info, stream)
    }

    /// Its current settings.
    pub async fn settings(&self) -> Outcome<StreamView> {
        let route = ["namespaces", &self.stream.namespace, "streams", &self.stream.stream, "settings"];
        let view = self.cluster.call(&route, |api, path| api.get::<StreamView>(path)).await?;
        match view.stream.incarnation == self.stream.incarnation {
            true => Ok(view),
            false => Err(Failure::other(format!("the {} stream was replaced", self.cluster.role))),
        }
    }

    /// The age beyond which tombstones may be gone because their retention was shorter before, or compaction was on.
    pub async fn tombstones_kept_for_ms(&self) -> Outcome<Option<u64>> {
        let route = ["namespaces", &self.stream.namespace, "streams", &self.stream.stream, "settings"];
        match self.cluster.call(&route, |api, path| api.get::<Value>(path)).await {
            Err(failure) if failure.kind == Kind::NotFound => Ok(None),
            view => Ok(view?["tombstones_kept_for_ms"].as_u64()),
        }
    }

    /// The limits that its brokers enforce now.
    pub async fn limits(&self) -> Outcome<Limits> {
        Ok(Settings::of_source(&self.settings().await?, None).limits)
    }

    /// Statistics whose count of records starts at `from`.
    pub async fn stats(&self, shard: u32, from: u64) -> Outcome<ShardStats> {
        step(self.cluster.role, self.log.stats_from(shard, Offset(from))).await
    }

    /// The next records, or none at the end of the shard.
    pub async fn read(&self, shard: u32, mut from: u64, max_records: Option<u32>) -> Outcome<Vec<Found>> {
        let limits = PageLimits { end: None, max_records, max_bytes: Some(PAGE_BYTES) };
        loop {
            let RecordPage { records, next, .. } =
                step(self.cluster.role, self.log.read_records(shard, Offset(from), limits)).await?;
            if !records.is_empty() || next.0 <= from {
                return Ok(records.into_iter().map(|(stored, record)| Found { stored, record }).collect());
            }
            from = next.0;
        }
    }

    /// The first record at or after an offset.
    pub async fn first(&self, shard: u32, from: u64) -> Outcome<Option<Found>> {
        Ok(self.read(shard, from, Some(1)).await?.pop())
    }

    pub async fn last(&self, shard: u32, stats: &ShardStats) -> Outcome<Option<Found>> {
        if stats.tail <= stats.start {
            return Ok(None);
        }
        match self.first(shard, stats.tail.0 - 1).await? {
            None => {
                self.first(shard, step(self.cluster.role, self.log.offset_of_last(shard, 1)).await?.0).await
            }
            found => Ok(found),
        }
    }
}

impl Link {
    /// `create` allows creating the destination stream.
    ///
    /// # Errors
    /// `NotFound` only if the destination stream is missing.
    pub async fn open(bridge: &Bridge, pair: &Pair, create: bool) -> Outcome<Link> {
        let (from, to) = tokio::try_join!(bridge.source.open(), bridge.destination.open())?;
        let (rules, source, info, found) =
            tokio::try_join!(from.info(), from.find(&pair.source), to.info(), to.find(&pair.destination))?;
        let source = source.ok_or_else(|| stopped(absent(&from, &pair.source).message))?;
        let source = End::new(from, &rules, source)?;
        check_regions(
            &rules.region_bridges.unwrap_or_default(),
            &source.regions,
            &regions(&info, found.as_ref()),
        )?;
        if !source.stream.durable {
            return Err(stopped("the source is an in-memory stream; only durable streams can be bridged"));
        }
        let stream = match found {
            Some(found) => found,
            None if create => upkeep::create(bridge, pair, &source, &regions(&info, None)).await?,
            None => return Err(absent(&to, &pair.destination)),
        };
        Ok(Link { pair: pair.clone(), source, destination: End::new(to, &info, stream)? })
    }

    /// Like `open`, and checks the streams against each other and against what was copied before.
    pub async fn checked(bridge: &Bridge, pair: &Pair, state: Option<&State>, create: bool) -> Outcome<Link> {
        let again = "run `felix bridge resume` to copy it again";
        let link = match Link::open(bridge, pair, create && state.is_none()).await {
            Err(failure) if failure.kind == Kind::NotFound && state.is_some() => {
                return Err(stopped(format!("the destination stream was deleted; {again}")));
            }
            link => link?,
        };
        if let Some(state) = state {
            if state.destination_id != link.destination.id {
                return Err(stopped(format!("the destination stream was recreated; {again}")));
            }
            link.check_owner(state)?;
            if state.source_id != link.source.id {
                return Err(stopped(
                    "the source stream was recreated; run `felix bridge resume` to append its records to the old ones",
                ));
            }
        }
        link.check_layout().map(|()| link)
    }

    /// The shards that both streams have.
    pub fn shared_shards(&self) -> u32 {
        self.source.stream.open_shards().min(self.destination.stream.open_shards())
    }

    /// Fails if the destination is the copy of some other stream.
    pub fn check_owner(&self, state: &State) -> Outcome {
        let cluster = state.source_id.split('/').next();
        if state.source == self.pair.source
            && state.source_tenant == self.source.stream.tenant_id
            && cluster == self.source.id.split('/').next()
        {
            return Ok(());
        }
        Err(stopped(format!(
            "the destination is already a copy of `{}/{}` in the cluster {}; choose another destination",
            state.source_tenant,
            state.source,
            cluster.unwrap_or_default()
        )))
    }

    pub fn check_layout(&self) -> Outcome {
        let (source, destination) = (&self.source.stream, &self.destination.stream);
        if self.source.id == self.destination.id {
            return Err(stopped("the source and the destination are the same stream, which is a cycle"));
        }
        require_quorum(destination, "destination")?;
        tombstones::check_retention(source)?;
        if destination.cleanup.policy.compacts() {
            return Err(stopped(
                "the destination is compacted, so it cannot be verified; turn that off with --no-compact",
            ));
        }
        if routing(source) != routing(destination) {
            return Err(stopped(
                "the streams differ in routing; recreate the destination with the source's --routing",
            ));
        }
        if destination.shards != source.shards
            && !source.growth.iter().any(|growth| growth.from == destination.shards)
        {
            return Err(stopped(format!(
                "the source has {} shards and the destination has {}; they must match",
                source.shards, destination.shards
            )));
        }
        Ok(())
    }
}

/// A stream's own region, or else every region that was given to a server of its cluster.
fn regions(info: &SystemInfo, stream: Option<&Stream>) -> Vec<String> {
    if let Some(region) = stream.and_then(|stream| stream.region.clone()) {
        return vec![region];
    }
    let mut all = BTreeSet::from_iter(info.broker_regions.iter().chain([&info.region_id]).cloned());
    if all.len() > 1 {
        all.remove(DEFAULT_REGION);
    }
    all.into_iter().collect()
}

fn check_regions(bridges: &RegionBridges, homes: &[String], regions: &[String]) -> Outcome {
    for region in regions.iter().filter(|region| !homes.contains(region)) {
        if let Some(home) = homes.iter().find(|home| !bridges.allows(Some(home), region)) {
            return Err(stopped(format!(
                "the source cluster does not allow data from region `{home}` in region `{region}`; add \
                 `{home}>{region}` to {REGION_SETTING} on its control plane"
            )));
        }
    }
    Ok(())
}

pub fn require_quorum(stream: &Stream, role: &str) -> Outcome {
    // A lone replica is its own quorum.
    if stream.durable && (stream.consistency == Consistency::Quorum || stream.replication_factor == 1) {
        return Ok(());
    }
    Err(stopped(format!("the {role} stream `{}` must be durable, with --consistency quorum", stream.stream)))
}

pub fn routing(stream: &Stream) -> KeyRouting {
    stream.routing.unwrap_or(KeyRouting::Modulo)
}

fn absent(cluster: &Cluster, name: &Name) -> Failure {
    Failure::new(Kind::NotFound, format!("the stream `{name}` does not exist at the {}", cluster.role))
}
