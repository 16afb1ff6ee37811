//! The positions, settings and dead letters of native and Kafka groups in a stream's backup or bridged copy.
//! Invariants: a restore sets only positions that do not exist or that it left unfinished, and none past the restored records.

pub mod jobs;

use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Duration;

use felix_control::{
    Backup, BackupGroup, BackupKafkaGroup, KAFKA_GROUPS_CACHE, KAFKA_NAMESPACE, KafkaOffsets,
    KafkaStreamOffsets, RestoreGap, Stream,
};
use felix_sdk_client::internal::resolve;
use felix_sdk_client::{Cache, CacheKey, Client, Condition, Group, GroupInfo, RequestError, SeekTo};
use felix_wire::client::ShardKind;
use futures::{StreamExt, TryStreamExt};
use serde::{Deserialize, Serialize};
use serde_json::Value;

use self::jobs::Room;
use crate::api::Api;
use crate::connect::connect;
use crate::failure::{Failure, Kind, Outcome};
use crate::output::remark;
use crate::runtime::on_runtime;
use crate::runtime::{SHARDS_AT_ONCE, each_shard};
use crate::served::wait_until_known;
use crate::settings::Settings;

/// As long as brokers keep an unused Kafka group.
const KAFKA_GROUP_TTL: Duration = Duration::from_secs(7 * 86_400);
/// Attempts to change a Kafka group whose members commit at the same time.
const PUT_ATTEMPTS_MAX: u32 = 20;

#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Captured {
    pub groups: Vec<BackupGroup>,
    pub kafka_groups: Vec<BackupKafkaGroup>,
    /// What had to be left out.
    pub warnings: Vec<String>,
}

/// Counts of positions, one for each group and shard.
#[derive(Default)]
pub struct Restored {
    pub set: usize,
    pub kept: usize,
    pub dead_letters: usize,
    /// Their records are not in the restored stream.
    pub lost_dead_letters: usize,
}

/// Reads the positions of the stream's groups.
pub fn capture(settings: &Settings, stream: &Stream) -> Outcome<Captured> {
    with_client(settings, async |client| capture_with(client, stream, "the backup", Room::FULL).await)
}

/// Like [`capture`]. Its warnings say what `purpose` lacks.
pub async fn capture_with(
    client: &Client,
    stream: &Stream,
    purpose: &str,
    mut room: Room,
) -> Outcome<Captured> {
    let (mut captured, name) = (Captured::default(), format!("{}/{}", stream.namespace, stream.stream));
    let mut listing = client.groups(name.as_str())?;
    while let Some(group) = listing.next().await? {
        let handle = client.group(name.as_str(), &group.name)?;
        let settings = Some(handle.details(0).await?.settings).filter(|settings| !settings.is_default());
        let has_state =
            |info: &&GroupInfo| info.committed.is_some() || info.dead_letters > 0 || settings.is_some();
        for info in group.shards.iter().filter(has_state) {
            let saved = jobs::read(&handle, info, &mut room).await?;
            captured.groups.push(BackupGroup { group: group.name.clone(), settings, ..saved });
        }
    }
    if room.left_out > 0 {
        captured.warnings.push(format!(
            "{purpose} lacks room for {} dead letters, and has them as unfinished jobs; redrive or discard some",
            room.left_out
        ));
    }
    match kafka_offsets(client, &name).await {
        Ok(found) => captured.kafka_groups = found,
        Err(error) if error.is_not_found() => {}
        Err(error) if error.code() == Some(&felix_wire::error_code::ErrorCode::Forbidden) => {
            captured.warnings.push(format!(
                    "{purpose} will have no Kafka offsets, because the token lacks cache.read on {KAFKA_NAMESPACE}/{KAFKA_GROUPS_CACHE}"
                ));
        }
        Err(error) => return Err(error.into()),
    }
    captured.kafka_groups.retain(|group| group.offsets.incarnation == stream.incarnation);
    Ok(captured)
}

/// The oldest offset of each shard.
pub fn starts(settings: &Settings, stream: &Stream) -> Outcome<Vec<u64>> {
    with_client(settings, async |client| {
        let log = client.log(stream.stream.as_str())?;
        each_shard(0..stream.shards, async |shard| Ok(log.stats(shard).await?.start.get()))
            .await
            .into_iter()
            .collect()
    })
}

/// Every Kafka group's offsets under the stream's name, in any incarnation.
pub async fn kafka_offsets(client: &Client, stream: &str) -> Result<Vec<BackupKafkaGroup>, RequestError> {
    let name = resolve(client, stream.into())?;
    let path = format!("{}/{}", name.namespace(), name.stream());
    let mut found = Vec::new();
    // A request would wait for the cache to appear.
    if !client.knows((KAFKA_NAMESPACE, KAFKA_GROUPS_CACHE).into(), ShardKind::Cache).await? {
        return Ok(found);
    }
    let cache = client.cache((KAFKA_NAMESPACE, KAFKA_GROUPS_CACHE))?;
    let mut keys = cache.keys("");
    while let Some(CacheKey { key, .. }) = keys.next().await? {
        let Some((namespace, group)) = KafkaOffsets::parse_key(&key) else { continue };
        let stored = cache.get(&key).await?.and_then(|entry| serde_json::from_slice(&entry.value).ok());
        if let Some(offsets) = stored.and_then(|mut stored: KafkaOffsets| stored.streams.remove(&path)) {
            found.push(BackupKafkaGroup {
                namespace: namespace.to_owned(),
                group: group.to_owned(),
                offsets,
            });
        }
    }
    Ok(found)
}

/// Gives the restored stream the positions in the backup.
pub fn restore(settings: &Settings, api: &Api, backup: &Backup, stream: &Stream) -> Outcome<Restored> {
    let doing =
        "the records are restored, but not all group positions (run the command again, or pass --no-groups)";
    if backup.groups.is_empty() && backup.kafka_groups.is_empty() {
        return Ok(Restored::default());
    }
    let source = stream.tier.as_ref().and_then(|tier| tier.restore.as_ref());
    let ends = source.map_or(&[][..], |source| &source.ends);
    let mut restored = Restored::default();
    with_client(settings, async |client| restore_native(client, backup, stream, ends, &mut restored).await)
        .map_err(|failure| failure.while_doing(doing))?;
    if backup.kafka_groups.is_empty() {
        return Ok(restored);
    }
    api.post_empty::<Value>(&["v1", "tenants", &stream.tenant_id, "kafka", "groups"])
        .map_err(|failure| failure.while_doing(doing))?;
    wait_until_known(settings, &format!("{KAFKA_NAMESPACE}/{KAFKA_GROUPS_CACHE}"));
    with_client(settings, async |client| {
        let cache = client.cache((KAFKA_NAMESPACE, KAFKA_GROUPS_CACHE))?;
        for BackupKafkaGroup { namespace, group, offsets } in &backup.kafka_groups {
            // A group that logged in to the stream's namespace follows the stream.
            let login = if *namespace == backup.stream.namespace { &stream.namespace } else { namespace };
            let key = KafkaOffsets::key(login, group);
            let existed = cache.get(&key).await?.is_some();
            let set = change_kafka(&cache, &key, stream, |current| merge(current, stream.incarnation, offsets, ends)).await?;
            if set > 0 && existed {
                remark(&format!(
                    "the Kafka group `{key}` already existed; if it has members, they see the restored offsets after \
                     its next commit"
                ));
            }
            restored.set += set;
            restored.kept += offsets.offsets.len() - set;
        }
        Ok(())
    })
    .map_err(|failure| failure.while_doing(doing))?;
    Ok(restored)
}

async fn restore_native(
    client: &Client,
    backup: &Backup,
    stream: &Stream,
    ends: &[u64],
    restored: &mut Restored,
) -> Outcome {
    let log = client.log(stream.stream.as_str())?;
    let stats = each_shard(0..stream.shards, async |shard| log.stats(shard).await).await;
    let stats = stats.into_iter().collect::<Result<Vec<_>, _>>()?;
    let mut groups = BTreeMap::new();
    for BackupGroup { group, .. } in &backup.groups {
        if !groups.contains_key(group) {
            groups.insert(group, client.group(stream.stream.as_str(), group)?);
        }
    }
    let source = stream.tier.as_ref().and_then(|tier| tier.restore.as_ref());
    let gaps = source.map_or(&[][..], |source| &source.gaps);
    let seeks = backup.groups.iter().filter_map(|saved| {
        let (stats, end) = stats.get(saved.shard as usize).zip(ends.get(saved.shard as usize))?;
        let held = stats.start.get()..stats.tail.get().min(*end).max(stats.start.get());
        let group = &groups[&saved.group];
        Some(async move {
            // The settings come last, because key order would hold back the records that become dead letters.
            let restored = restore_group(group, saved.clone(), held, gaps).await?;
            group.inherit(saved.shard, saved.settings.unwrap_or_default()).await?;
            Outcome::Ok(restored)
        })
    });
    let mut seeks = futures::stream::iter(seeks).buffer_unordered(SHARDS_AT_ONCE);
    while let Some(of_group) = seeks.try_next().await? {
        restored.set += of_group.set;
        restored.kept += of_group.kept;
        restored.dead_letters += of_group.dead_letters;
        restored.lost_dead_letters += of_group.lost_dead_letters;
    }
    // A group with settings is saved for every shard, but the stream may have gained shards since.
    let saved_shards = backup.groups.iter().map(|saved| saved.shard + 1).max().unwrap_or_default();
    for saved in backup.groups.iter().filter(|saved| saved.shard == 0) {
        for shard in saved_shards..stream.shards {
            groups[&saved.group].inherit(shard, saved.settings.unwrap_or_default()).await?;
        }
    }
    Ok(())
}

/// Restores a group on one shard, which has the records in `held` apart from the `gaps`.
async fn restore_group(
    group: &Group,
    mut saved: BackupGroup,
    held: Range<u64>,
    gaps: &[RestoreGap],
) -> Outcome<Restored> {
    let (shard, saved_dead_letters) = (saved.shard, saved.dead_letters.len());
    let is_in_gap =
        |offset: &u64| gaps.iter().any(|gap| gap.shard == shard && (gap.start..gap.end).contains(offset));
    saved.dead_letters.retain(|offset| held.contains(offset) && !is_in_gap(offset));
    let found = group.seek_to(shard, SeekTo::Offset(jobs::start(&saved, &held)), true).await?;
    // A position past every dead letter is a consumer's, or that of a finished restore.
    if !found.moved && saved.dead_letters.last().is_none_or(|last| found.offset.get() > last + 1) {
        return Ok(Restored { kept: 1, ..Restored::default() });
    }
    jobs::write(group, &saved, &held).await?;
    let dead_letters = saved.dead_letters.len();
    Ok(Restored { set: 1, kept: 0, dead_letters, lost_dead_letters: saved_dead_letters - dead_letters })
}

/// Changes the offsets in `stream` of the group at `key`. Like `change`, it returns how many it has set.
pub async fn change_kafka(
    cache: &Cache,
    key: &str,
    stream: &Stream,
    change: impl Fn(&mut KafkaStreamOffsets) -> usize,
) -> Outcome<usize> {
    let unreadable = |error: serde_json::Error| Failure::other(format!("the Kafka group `{key}`: {error}"));
    for _ in 0..PUT_ATTEMPTS_MAX {
        let entry = cache.get(key).await?;
        let condition =
            entry.as_ref().and_then(|entry| entry.version).map_or(Condition::Absent, Condition::Version);
        let stored =
            entry.map(|entry| serde_json::from_slice(&entry.value)).transpose().map_err(unreadable)?;
        let mut stored: KafkaOffsets = stored.unwrap_or_default();
        let current = stored.streams.entry(format!("{}/{}", stream.namespace, stream.stream)).or_default();
        let added = change(current);
        let value = serde_json::to_vec(&stored).map_err(unreadable)?;
        if added == 0 || cache.put_if(key, value, KAFKA_GROUP_TTL, condition).await?.applied {
            return Ok(added);
        }
    }
    Err(Failure::new(Kind::Conflict, format!("the Kafka group `{key}` keeps changing; stop its members")))
}

/// Adds the saved offsets that this incarnation lacks, and returns their number.
fn merge(
    current: &mut KafkaStreamOffsets,
    incarnation: u64,
    saved: &KafkaStreamOffsets,
    ends: &[u64],
) -> usize {
    if current.incarnation != incarnation {
        *current = KafkaStreamOffsets { incarnation, ..KafkaStreamOffsets::default() };
    }
    let before = current.offsets.len();
    for (shard, offset) in &saved.offsets {
        if let Some(end) = ends.get(*shard as usize).filter(|_| !current.offsets.contains_key(shard)) {
            current.offsets.insert(*shard, i64::try_from(*end).unwrap_or(i64::MAX).min(*offset));
            current.metadata.extend(saved.metadata.get(shard).map(|text| (*shard, text.clone())));
        }
    }
    current.offsets.len() - before
}

pub fn with_client<T>(settings: &Settings, requests: impl AsyncFnOnce(&Client) -> Outcome<T>) -> Outcome<T> {
    on_runtime(async {
        let client = connect(settings).await?;
        let outcome = requests(&client).await;
        client.close().await;
        outcome
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn restored_kafka_offsets_are_clamped_and_replace_only_those_of_another_incarnation() {
        let offsets = |incarnation, offsets: &[(u32, i64)]| KafkaStreamOffsets {
            incarnation,
            offsets: offsets.iter().copied().collect(),
            ..KafkaStreamOffsets::default()
        };
        let saved = offsets(1, &[(0, 5), (1, 90)]);
        for (mut current, added, first) in [(offsets(2, &[(0, 7)]), 1, 7), (offsets(1, &[(0, 7)]), 2, 5)] {
            assert_eq!(merge(&mut current, 2, &saved, &[10, 20]), added);
            assert_eq!(current, offsets(2, &[(0, first), (1, 20)]));
        }
    }
}
