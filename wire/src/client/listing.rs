//! Paged listings of groups and keys: private messages behind `Features::LISTINGS`. One shard per request, sent to its
//! leader.
//!
//! A page has up to 100 groups, and only those that the client may manage. Their lag excludes unused offsets.
//!
//! `key_list` needs read permission on the whole prefix, and a page has 0 to 1,000 keys. A key that exists throughout
//! appears once. After a broker restart the cursor gets `invalid_request`.

use std::borrow::Cow;

use serde::{Deserialize, Serialize};

use super::declare::with_names;
use super::json;
use crate::id::{Offset, RequestId, ShardIndex};

with_names! {
    /// `group_list`.
    pub struct GroupList<'a> [tenant_id, namespace, stream] {
        /// Shard.
        pub shard: ShardIndex,
        /// Only groups whose names sort after this.
        #[serde(default, skip_serializing_if = "str::is_empty")]
        #[serde(borrow)]
        pub after: Cow<'a, str>,
        /// The request id, echoed in the response.
        pub request_id: RequestId,
    }
}

/// `group_list_page`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct GroupListPage<'a> {
    /// One page of groups, sorted by name. The broker chooses the page size.
    #[serde(borrow)]
    pub groups: Vec<GroupView<'a>>,
    /// The oldest record that the shard holds, or its tail.
    pub start: Offset,
    /// The shard's tail.
    pub tail: Offset,
    /// More groups follow this page.
    #[serde(default, deserialize_with = "json::or_default", skip_serializing_if = "json::is_default")]
    pub more: bool,
    /// The request id, echoed in the response.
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
    /// Records from the position to the tail.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub lag: Option<u64>,
    /// Records claimed now.
    pub in_flight: u64,
    /// Records awaiting redelivery.
    pub owed: u64,
    /// Records on the dead letter list.
    pub dead_letters: u64,
}

with_names! {
    /// `key_list`.
    pub struct KeyList<'a> [tenant_id, namespace, cache] {
        /// Shard.
        pub shard: ShardIndex,
        /// List the cache's counters instead of its keys.
        #[serde(default, deserialize_with = "json::or_default", skip_serializing_if = "json::is_default")]
        pub counters: bool,
        /// Only keys with this prefix.
        #[serde(default, skip_serializing_if = "str::is_empty")]
        #[serde(borrow)]
        pub prefix: Cow<'a, str>,
        /// The previous page's `next`; absent for the first page.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        pub from: Option<KeyPlace>,
        /// The request id, echoed in the response.
        pub request_id: RequestId,
    }
}

/// A cursor for a page of keys. It is meaningful only to the shard that returned it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeyPlace {
    /// The incarnation of the shard that the cursor belongs to.
    pub life: u64,
    /// The slot at which to continue.
    pub slot: u32,
}

/// `key_list_page`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeyListPage<'a> {
    /// One page of keys, unordered. The broker chooses the page size, and even a page before the last may be empty.
    #[serde(borrow)]
    pub keys: Vec<KeyView<'a>>,
    /// Where the next page begins; absent when there is none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub next: Option<KeyPlace>,
    /// The request id, echoed in the response.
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
