//! What a Kafka client's configs do to a stream's limits and tier.
//! Invariants: only a config that the request names changes a limit of the whole log; a history is deleted only if the
//! request turns remote storage off and the topic's configs allow that deletion.
//! Not here: which limit a config stands for (`felix_control::TopicLimit`).

use felix_control::{
    CleanupPolicy, DEFAULT_STORE, KAFKA_REMOTE_COPY_DISABLE, KAFKA_REMOTE_STORAGE, Retention, Stream,
    StreamPatch, Tier, TopicChange, TopicLimit, TopicRequest,
};

use super::{CatalogError, tier};
use crate::store::ledger::Tx;

const DELETE_ON_DISABLE: &str = "remote.log.delete.on.disable";

/// The patch for the configs of an alteration. If they turn remote storage off, this stops the stream's tier first.
pub(crate) fn alteration(
    tx: &mut Tx<'_>,
    found: &Stream,
    request: &TopicRequest,
) -> Result<StreamPatch, CatalogError> {
    let mut stream = found.clone();
    if !request.apply_configs(&mut stream.cleanup, &mut stream.kafka_configs) {
        return Err(CatalogError::Invalid("a config has an invalid value"));
    }
    let switches = |name, to| stream.kafka_switch(name) == Some(to) && found.kafka_switch(name) != Some(to);
    let mut found = found.clone();
    if found.active_tier().is_some() && switches(KAFKA_REMOTE_STORAGE, false) {
        if stream.kafka_switch(DELETE_ON_DISABLE) != Some(true) {
            return Err(CatalogError::Invalid(
                "the topic has a tier, and remote.storage.enable=false deletes the records that only its store has; \
                 to do that, also set remote.log.delete.on.disable=true",
            ));
        }
        found = tier::delete_history(tx, found)?;
        (stream.tier, stream.retention) = (found.tier.clone(), found.retention);
    } else if found.active_tier().is_some() && switches(KAFKA_REMOTE_COPY_DISABLE, true) {
        return Err(CatalogError::Invalid("a topic with a tier supports only remote.log.copy.disable=false"));
    }
    set_limits(&mut stream, &found, request);
    let tier = match stream.active_tier() {
        Some(tier) => Some((tier.store.clone(), tier.retention)),
        None => store_to_start(&stream, request)?.map(|store| (store.to_owned(), stream.retention)),
    };
    Ok(StreamPatch {
        retention: Some(stream.retention),
        tier: tier.map(|(store, retention)| Tier { store, retention, ..Tier::default() }),
        cleanup: Some(stream.cleanup),
        kafka_configs: Some(stream.kafka_configs),
        ..StreamPatch::default()
    })
}

/// Whether the request sets `remote.storage.enable=true`.
pub(crate) fn enables_remote_storage(request: &TopicRequest) -> bool {
    let value = request.configs.get(KAFKA_REMOTE_STORAGE).and_then(Option::as_deref);
    value.is_some_and(|value| value.eq_ignore_ascii_case("true"))
}

/// The store that a topic without an active tier would use.
pub(crate) fn store_of(stream: Option<&Stream>) -> &str {
    stream.and_then(|stream| stream.tier.as_ref()).map_or(DEFAULT_STORE, |tier| &tier.store)
}

fn store_to_start<'a>(stream: &'a Stream, request: &TopicRequest) -> Result<Option<&'a str>, CatalogError> {
    match enables_remote_storage(request) {
        true if stream.forbids_uploads() => {
            Err(CatalogError::Invalid("a topic with a tier supports only remote.log.copy.disable=false"))
        }
        enables => Ok(enables.then(|| store_of(Some(stream)))),
    }
}

/// Applies the retention configs of `request` to `stream`, which is `found` with the request's other configs.
fn set_limits(stream: &mut Stream, found: &Stream, request: &TopicRequest) {
    let (new, sets) = match request.change {
        TopicChange::Alter { retention, sets_age, sets_size } => (retention, [sets_age, sets_size]),
        _ => (Retention::default(), [false; 2]),
    };
    let [only_compacted, only_compacts] =
        [found, stream].map(|stream| stream.cleanup.policy == CleanupPolicy::Compact);
    for (limit, is_set) in TopicLimit::ALL.into_iter().zip(sets) {
        let (old_whole, old_local) = (limit.get(found.topic_retention()), limit.get(found.retention));
        let whole = if is_set { limit.get(new) } else { old_whole };
        let configured_local = limit.configured_local(stream);
        let Some(tier) = stream.tier.as_mut().filter(|tier| !tier.stopped) else {
            limit.set(&mut stream.retention, whole);
            continue;
        };
        let in_tier = match (only_compacted, only_compacts) {
            (false, false) => whole,
            (false, true) => None,
            (true, false) => whole.or(limit.get(tier.retention)),
            (true, true) => limit.get(tier.retention),
        };
        limit.set(&mut tier.retention, in_tier);
        // A local limit that an operator has chosen stays.
        let follows = [None, old_whole, limit.configured(found)].contains(&old_local);
        if only_compacts {
            limit.set(&mut stream.retention, whole);
        } else if request.replaces_configs
            || request.configs.contains_key(limit.local)
            || is_set && (follows || configured_local.is_some())
        {
            limit.set(&mut stream.retention, configured_local.or(whole));
        }
    }
}
