//! Lists a cache's keys and counters. Scope: per listing.
//! Invariants: one page of one shard is held at a time; a key that has a value throughout the listing is returned once.
//! Not here: following changes (`watch`).

use std::borrow::Cow;
use std::collections::VecDeque;
use std::sync::Arc;

use felix_wire::client::{KeyList, KeyListPage, KeyPlace, KeyView, Message};
use felix_wire::id::{RequestId, ShardIndex};

use super::Cache;
use crate::counter::Counters;
use crate::debug::debug_fields;
use crate::request::{Call, Place, Repeat, RequestError};

/// A key that has a value.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CacheKey {
    /// The key.
    pub key: String,
    /// The version of its value, as in [`super::Entry`].
    pub version: u64,
}

/// A counter and its sum.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CounterSum {
    /// The key.
    pub key: String,
    /// The sum.
    pub sum: i64,
}

/// An unordered listing of keys or counters, fetched shard by shard.
pub struct KeyListing<T> {
    pages: Pages,
    convert: fn(Listed) -> T,
}

debug_fields!(KeyListing<T> {  });

impl Cache {
    /// Lists the keys that start with `prefix`, which may be empty. No request is sent until the listing is read.
    ///
    /// ```no_run
    /// # async fn example(cache: felix_sdk_client::Cache) -> Result<(), Box<dyn std::error::Error>> {
    /// let mut keys = cache.keys("user/");
    /// while let Some(found) = keys.next().await? {
    ///     println!("{}", found.key);
    /// }
    /// # Ok(()) }
    /// ```
    pub fn keys(&self, prefix: &str) -> KeyListing<CacheKey> {
        let convert = |listed: Listed| CacheKey { key: listed.key, version: listed.version };
        KeyListing { pages: Pages::new(&self.place, false, prefix), convert }
    }
}

impl Counters {
    /// Lists the counters whose keys start with `prefix`, which may be empty. No request is sent until the listing is
    /// read.
    ///
    /// ```no_run
    /// # async fn example(counters: felix_sdk_client::Counters) -> Result<(), Box<dyn std::error::Error>> {
    /// let mut stock = counters.list("stock/");
    /// while let Some(counter) = stock.next().await? {
    ///     println!("{} is {}", counter.key, counter.sum);
    /// }
    /// # Ok(()) }
    /// ```
    pub fn list(&self, prefix: &str) -> KeyListing<CounterSum> {
        let convert = |listed: Listed| CounterSum { key: listed.key, sum: listed.sum };
        KeyListing { pages: Pages::new(&self.place, true, prefix), convert }
    }
}

impl<T> KeyListing<T> {
    /// Returns the next item, or `None` at the end. Keys added or removed meanwhile may or may not appear.
    ///
    /// # Errors
    /// See [`RequestError`]. The code is `invalid_request` if the shard restarted since the previous page; start a
    /// new listing.
    pub async fn next(&mut self) -> Result<Option<T>, RequestError> {
        Ok(self.pages.next().await?.map(self.convert))
    }
}

/// A key as received. Keys have no sum and counters no version; the unused field is 0.
struct Listed {
    key: String,
    version: u64,
    sum: i64,
}

/// Keys, and where the next page begins.
type KeyPage = (VecDeque<Listed>, Option<KeyPlace>);

/// The progress of a listing.
struct Pages {
    place: Arc<Place>,
    counters: bool,
    prefix: String,
    page: VecDeque<Listed>,
    /// The shard and position of the next page; `None` after the last shard.
    at: Option<(u32, Option<KeyPlace>)>,
}

impl Pages {
    fn new(place: &Arc<Place>, counters: bool, prefix: &str) -> Self {
        let (place, prefix) = (place.clone(), prefix.to_owned());
        Self { place, counters, prefix, page: VecDeque::new(), at: Some((0, None)) }
    }

    async fn next(&mut self) -> Result<Option<Listed>, RequestError> {
        while self.page.is_empty()
            && let Some((shard, from)) = self.at
        {
            let shards = self.place.shard_count().await?;
            let (page, next) = self.call(shard, from).await?;
            self.page = page;
            self.at = match next {
                Some(next) => Some((shard, Some(next))),
                None => Some((shard + 1, None)).filter(|(shard, _)| *shard < shards),
            };
        }
        Ok(self.page.pop_front())
    }

    async fn call(&self, shard: u32, from: Option<KeyPlace>) -> Result<KeyPage, RequestError> {
        let message = |request_id| {
            let name = self.place.name();
            Message::KeyList(KeyList {
                tenant_id: self.place.tenant().into(),
                namespace: name.namespace().into(),
                cache: name.stream().into(),
                shard: ShardIndex(shard),
                counters: self.counters,
                prefix: Cow::Borrowed(&self.prefix),
                from,
                request_id,
            })
        };
        let call = Call::new("key_list", shard, Repeat::Read);
        self.place.send(call, message, listed).await
    }
}

fn listed(response: &Message<'_>) -> Option<(Option<RequestId>, KeyPage)> {
    let Message::KeyListPage(KeyListPage { keys, next, request_id }) = response else { return None };
    let listed = |view: &KeyView<'_>| Listed {
        key: view.key.to_string(),
        version: view.version.unwrap_or(0),
        sum: view.sum.unwrap_or(0),
    };
    Some((Some(*request_id), (keys.iter().map(listed).collect(), *next)))
}
