//! The keys, headers and filters of a plan that has `Plan::filters`. Scope: functions.
//! Invariants: other plans draw nothing here; what a filter matches is decided from a record's number, without the broker's
//! code.

use felix_runtime::sim::SimRng;
use felix_wire::client::filter::Filter;
use felix_wire::client::{Entry, Headers, Records};
use felix_wire::features::Features;

use crate::check::{RecordId, ShardKey};
use crate::client::Surroundings;
use crate::plan::{Plan, SubscriberPlan};
use crate::publisher::read_record;

/// What publishers and subscribers announce.
pub(crate) const FEATURES: Features = Features::TIMED_EVENTS
    .union(Features::RECORD_METADATA)
    .union(Features::BINARY_MESSAGES)
    .union(Features::LARGE_READS);

const FILTERS: u64 = 5;
/// The filter with the empty prefix.
pub(crate) const ANY_KEY: u8 = 0;

/// Gives each subscriber a filtered twin.
pub(crate) fn add(plan: &mut Plan, rng: &mut SimRng) {
    plan.filters = true;
    for client in &mut plan.clients {
        let mut twin = |plan: &SubscriberPlan| SubscriberPlan {
            filter: Some(rng.below(FILTERS) as u8),
            keeps: false,
            ..*plan
        };
        let twins: Vec<_> = client.subscribers.iter().map(&mut twin).collect();
        client.subscribers.extend(twins);
        plan.limits.preauth_streams_max += client.subscribers.len() as u32;
    }
}

/// The records of a binary publish.
pub(crate) fn records(payloads: &[Vec<u8>], shard: ShardKey, around: &mut Surroundings<'_>) -> Records {
    if !around.filters {
        return Records::from_payloads(payloads);
    }
    let entry = |payload: &Vec<u8>| {
        let id = read_record(payload, shard).expect("the publisher has just made it");
        around.model.keyed.insert((shard, id));
        let (key, mut headers) = (format!("{}/{}", id.seq % 2, id.seq % 7), Vec::new());
        Headers::push(&mut headers, b"third", Some((id.seq % 3).to_string().as_bytes()));
        let headers = Headers::decode(&headers).unwrap_or_default();
        Entry { key: Some(key.as_bytes()), headers, ..Entry::plain(payload) }.to_bytes()
    };
    crate::compression::entries(payloads.iter().map(entry))
}

/// A key that only the empty prefix matches. Without a key, a record would get its routing key from some clients only.
pub(crate) fn other_key(
    shard: ShardKey,
    id: RecordId,
    around: &mut Surroundings<'_>,
) -> Option<&'static [u8]> {
    around.filters.then(|| {
        around.model.otherwise_keyed.insert((shard, id));
        b"other".as_slice()
    })
}

/// The filter with this number.
pub(crate) fn filter(number: u8) -> Filter {
    let mut filter = Filter::default();
    match number {
        ANY_KEY => filter.add_key_prefix("".into()),
        1 => ["0/3", "1/3"].into_iter().for_each(|key| filter.add_key(key.into())),
        2 => filter.add_header("third".into(), "1".into()),
        3 => {
            filter.add_key_prefix("1/".into());
            ["0", "2"].into_iter().for_each(|value| filter.add_header("third".into(), value.into()));
        }
        _ => filter.add_key("none".into()),
    }
    filter
}

/// Whether that filter matches a record that has a key and a header.
pub(crate) fn matches(number: u8, RecordId { seq, .. }: RecordId) -> bool {
    match number {
        ANY_KEY => true,
        1 => seq % 7 == 3,
        2 => seq % 3 == 1,
        3 => seq % 2 == 1 && seq % 3 != 1,
        _ => false,
    }
}
