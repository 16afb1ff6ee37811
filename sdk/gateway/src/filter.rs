//! The filter of a read, as query parameters. Scope: per request.
//! Invariants: values are percent-decoded to bytes, because keys and headers need not be text.

use std::collections::BTreeSet;

use felix_sdk_client::Filter;
use felix_wire::routing::key_hash;
use percent_encoding::percent_decode_str;

use super::call::Call;
use super::problem::Problem;

/// The parameters that [`parse`] reads. Each may be repeated.
pub const PARAMETERS: &[&str] = &["key", "key_prefix", "header"];

pub fn parse(call: &Call, all_shards: bool) -> Result<Filter, Problem> {
    let mut filter = Filter::new().all_shards(all_shards);
    for (parameter, mut value) in conditions(call) {
        filter = match parameter {
            "key" => filter.key(value),
            "key_prefix" => filter.key_prefix(value),
            _ => {
                let end = value.iter().position(|byte| *byte == b'=').filter(|end| *end > 0);
                let end = end.ok_or_else(|| Problem::invalid("`header` must be NAME=VALUE"))?;
                let name = Vec::from_iter(value.drain(..=end).take(end));
                filter.header(name, value)
            }
        };
    }
    filter.check().map_err(Problem::invalid)?;
    Ok(filter)
}

/// Identifies the records that a read selects, whatever the order of its conditions. `None` stands for every record.
pub fn selection(call: &Call, shard: Option<u32>, all_shards: bool) -> Option<u64> {
    let hashes = conditions(call).map(|(name, value)| key_hash(&[name.as_bytes(), b"=", &value].concat()));
    let mut hashes = BTreeSet::from_iter(hashes);
    hashes.extend((all_shards && !hashes.is_empty()).then(|| key_hash(b"all_shards")));
    hashes.extend(shard.map(|shard| key_hash(format!("shard={shard}").as_bytes())));
    hashes.into_iter().reduce(u64::wrapping_add).map(|sum| sum >> 32)
}

fn conditions(call: &Call) -> impl Iterator<Item = (&str, Vec<u8>)> {
    let known = call.parameters().filter(|(name, _)| PARAMETERS.contains(name));
    known.map(|(name, value)| (name, Vec::from_iter(percent_decode_str(&value.replace('+', " ")))))
}
