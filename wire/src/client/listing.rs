//! What there is, page by page: private messages behind `Features::LISTINGS`. One shard per request, sent to whoever leads it.

use std::borrow::Cow;

use serde::{Deserialize, Serialize};

use super::json;
use crate::id::{Offset, RequestId, ShardIndex};

/// `group_list`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct GroupList<'a> {
    /// Tenant.
    #[serde(borrow)]
    pub tenant_id: Cow<'a, str>,
    /// Namespace.
    #[serde(borrow)]
    pub namespace: Cow<'a, str>,
    /// Stream.
    #[serde(borrow)]
    pub stream: Cow<'a, str>,
    /// Shard.
    pub shard: ShardIndex,
    /// Only groups with names behind this one.
    #[serde(default, skip_serializing_if = "str::is_empty")]
    #[serde(borrow)]
    pub after: Cow<'a, str>,
    /// The request, echoed by its answer.
    pub request_id: RequestId,
}

/// `group_list_page`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct GroupListPage<'a> {
    /// Groups by name, as many as the broker tells at once.
    #[serde(borrow)]
    pub groups: Vec<GroupView<'a>>,
    /// The oldest record that the shard holds, or its tail.
    pub start: Offset,
    /// The shard's tail.
    pub tail: Offset,
    /// There are others behind the last one.
    #[serde(default, deserialize_with = "json::or_default", skip_serializing_if = "json::is_default")]
    pub more: bool,
    /// The request, echoed by its answer.
    pub request_id: RequestId,
}

/// One group of a shard; the numbers are those of `group_info`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct GroupView<'a> {
    /// Its name.
    #[serde(borrow)]
    pub group: Cow<'a, str>,
    /// Everything below is finished; absent for a group without a position.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub committed: Option<Offset>,
    /// Records from the position to the tail; absent from older brokers.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub lag: Option<u64>,
    /// Records claimed now.
    pub in_flight: u64,
    /// Records owed again.
    pub owed: u64,
    /// Records on the dead letter list.
    pub dead_letters: u64,
}

/// `key_list`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeyList<'a> {
    /// Tenant.
    #[serde(borrow)]
    pub tenant_id: Cow<'a, str>,
    /// Namespace.
    #[serde(borrow)]
    pub namespace: Cow<'a, str>,
    /// Cache.
    #[serde(borrow)]
    pub cache: Cow<'a, str>,
    /// Shard.
    pub shard: ShardIndex,
    /// The counters beside the cache instead of its keys.
    #[serde(default, deserialize_with = "json::or_default", skip_serializing_if = "json::is_default")]
    pub counters: bool,
    /// Only keys that begin so.
    #[serde(default, skip_serializing_if = "str::is_empty")]
    #[serde(borrow)]
    pub prefix: Cow<'a, str>,
    /// `next` of the page before; absent for the first one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub from: Option<KeyPlace>,
    /// The request, echoed by its answer.
    pub request_id: RequestId,
}

/// Where a page of keys begins; it means something only to the shard that said it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeyPlace {
    /// Which life of the shard.
    pub life: u64,
    /// Which of its places.
    pub slot: u32,
}

/// `key_list_page`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeyListPage<'a> {
    /// Keys in no order, as many as the broker tells at once; possibly none before the last page.
    #[serde(borrow)]
    pub keys: Vec<KeyView<'a>>,
    /// Where the next page begins; absent when there is none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub next: Option<KeyPlace>,
    /// The request, echoed by its answer.
    pub request_id: RequestId,
}

/// One key that has a value, or one counter.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeyView<'a> {
    /// The key.
    #[serde(borrow)]
    pub key: Cow<'a, str>,
    /// The version of its value.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub version: Option<u64>,
    /// The sum of the counter.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub sum: Option<i64>,
}
