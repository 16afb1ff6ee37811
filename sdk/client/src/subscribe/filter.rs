//! Subscription filters, and the shards that they need. Scope: values.
//! Not here: what a filter matches (`felix_wire::client::filter`).

use bytes::Bytes;
use felix_wire::client::Entry;
use felix_wire::client::filter::Filter as Conditions;
use felix_wire::routing::shard_for;

use crate::error::Error;
use crate::topology::Route;

/// Selects a subscription's records by their stored keys and headers. The broker leaves out the others.
///
/// Different conditions must all hold: the key, the key prefix, and each header name. **Repeating a condition adds an
/// alternative**, so `.key("a").key("b")` matches either key. A filter has at most 32 values, of 64 KiB together.
///
/// Positions advance past the records that are left out, and [`Notice::Passed`](crate::Notice::Passed) reports that. To stop
/// at the end of a stream, read with [`Subscription::next_item`](crate::Subscription::next_item) and check the progress after
/// each item.
///
/// ```no_run
/// # use felix_sdk_client as felix_sdk;
/// # async fn example(client: felix_sdk::Client) -> Result<(), Box<dyn std::error::Error>> {
/// use felix_sdk::Filter;
///
/// let filter = Filter::new().key_prefix("customer-7/").header("region", "eu");
/// let events = client.subscribe("orders").filter(filter).open().await?;
/// # Ok(()) }
/// ```
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[must_use = "a filter does nothing until it is given to a subscription"]
pub struct Filter {
    pub(super) conditions: Conditions,
    all_shards: bool,
}

impl Filter {
    /// A filter that matches every record.
    pub fn new() -> Self {
        Self::default()
    }

    /// Matches records with this key. The subscription then reads only the shards that the key has lived on; see
    /// [`Filter::all_shards`].
    pub fn key(mut self, key: impl Into<Bytes>) -> Self {
        self.conditions.add_key(key.into());
        self
    }

    /// Matches records whose key starts with these bytes. An empty prefix matches every record that has a key.
    pub fn key_prefix(mut self, prefix: impl Into<Bytes>) -> Self {
        self.conditions.add_key_prefix(prefix.into());
        self
    }

    /// Matches records that have a header with this name and value. Both are compared byte for byte. If a record repeats
    /// the name, only its last value counts, as in [`Record::header_value`](crate::Record::header_value).
    pub fn header(mut self, name: impl Into<Bytes>, value: impl Into<Bytes>) -> Self {
        self.conditions.add_header(name.into(), value.into());
        self
    }

    /// Looks for a key in every shard. Use it if publishers chose the shards of keyed records themselves. A subscription does
    /// so anyway while the cluster accepts Kafka clients, because those map keys to other shards.
    pub fn all_shards(mut self, all: bool) -> Self {
        self.all_shards = all;
        self
    }

    /// Whether it has no condition.
    pub fn is_empty(&self) -> bool {
        self.conditions.value_count() == 0
    }

    /// Whether a record passes the filter.
    pub fn matches(&self, record: &crate::Record) -> bool {
        let mut list = Vec::new();
        for (name, value) in &record.headers {
            felix_wire::client::Headers::push(&mut list, name, value.as_deref());
        }
        let headers = felix_wire::client::Headers::decode(&list).unwrap_or_default();
        self.conditions.matches(&Entry { key: record.key.as_deref(), headers, ..Entry::default() })
    }

    /// Checks the limits, as opening a subscription does.
    ///
    /// # Errors
    /// It has too many values, or they are too long.
    pub fn check(&self) -> Result<(), Error> {
        self.conditions.check().map_err(Error::config)
    }

    /// Whether `shard` may hold a matching record.
    pub(super) fn needs(&self, shard: u32, route: &Route) -> bool {
        let counts = || route.growth.iter().map(|growth| growth.from).chain([route.shards.shards]);
        let has_lived_there =
            |key| counts().any(|count| shard_for(Some(key), count, route.shards.mapping).get() == shard);
        let mut keys = self.conditions.keys();
        self.all_shards || !route.keys_select_shards || keys.len() == 0 || keys.any(has_lived_there)
    }
}
