//! The consumer groups of a stream, by name. Scope: per listing.
//! Invariants: each group is returned once, with every shard that knows it; one page per shard is held at a time.
//! Not here: one group (`crate::group`).

use std::borrow::Cow;
use std::collections::VecDeque;
use std::sync::Arc;

use felix_wire::client::{GroupList, GroupView, Message, ShardKind};
use felix_wire::id::{RequestId, ShardIndex};

use super::position::GroupInfo;
use crate::client::Client;
use crate::debug::debug_fields;
use crate::error::Error;
use crate::name::StreamName;
use crate::request::{Call, Place, Repeat, RequestError};

/// One group in a listing.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct GroupSummary {
    /// The group name.
    pub name: String,
    /// Records not yet settled on the listed shards. A record settled ahead of an earlier one still counts.
    pub lag: u64,
    /// Progress on each shard that knows the group, in shard order. Never empty.
    pub shards: Vec<GroupInfo>,
}

/// A paged listing of the stream's groups that this client may manage.
pub struct GroupListing {
    place: Arc<Place>,
    /// None until the first request.
    shards: Option<Vec<Shard>>,
}

debug_fields!(GroupListing { place });

/// The listing's progress on one shard.
struct Shard {
    /// Groups not yet returned.
    page: VecDeque<Row>,
    /// The last group that was read.
    after: String,
    more: bool,
}

/// A group on one shard.
struct Row {
    name: String,
    lag: u64,
    info: GroupInfo,
}

/// A page of groups, and whether more follow.
type RowPage = (Vec<Row>, bool);

impl Client {
    /// Lists a stream's consumer groups. No request is sent until the listing is read.
    ///
    /// ```no_run
    /// # async fn example(client: felix_sdk_client::Client) -> Result<(), Box<dyn std::error::Error>> {
    /// let mut groups = client.groups("emails")?;
    /// while let Some(group) = groups.next().await? {
    ///     println!("{} is {} records behind", group.name, group.lag);
    /// }
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// [`Error::Config`] if neither the stream nor the client names a namespace.
    pub fn groups(&self, stream: impl Into<StreamName>) -> Result<GroupListing, Error> {
        let place = Place::new(self.shared.clone(), stream.into(), ShardKind::Stream)?;
        Ok(GroupListing { place, shards: None })
    }
}

impl GroupListing {
    /// Returns the next group in name order, or `None` at the end. Groups created or deleted meanwhile may or may not
    /// appear.
    ///
    /// # Errors
    /// See [`RequestError`]. The call may be retried.
    pub async fn next(&mut self) -> Result<Option<GroupSummary>, RequestError> {
        let shards = match &mut self.shards {
            Some(shards) => shards,
            none => {
                let begin = |_| Shard { page: VecDeque::new(), after: String::new(), more: true };
                none.insert((0..self.place.shard_count().await?).map(begin).collect())
            }
        };
        for (index, shard) in (0..).zip(shards.iter_mut()) {
            while shard.page.is_empty() && shard.more {
                let (page, more) = page(&self.place, index, &shard.after).await?;
                if let Some(last) = page.last() {
                    shard.after.clone_from(&last.name);
                }
                (shard.page, shard.more) = (page.into(), more);
            }
        }
        let fronts = shards.iter().filter_map(|shard| shard.page.front());
        let Some(name) = fronts.map(|row| &row.name).min().cloned() else { return Ok(None) };
        let mut group = GroupSummary { name, lag: 0, shards: Vec::new() };
        for shard in shards {
            if let Some(row) = shard.page.pop_front_if(|row| row.name == group.name) {
                group.lag += row.lag;
                group.shards.push(row.info);
            }
        }
        Ok(Some(group))
    }
}

/// Fetches a shard's groups after `after`, and whether more follow.
async fn page(place: &Place, shard: u32, after: &str) -> Result<RowPage, RequestError> {
    let message = |request_id| {
        let name = place.name();
        Message::GroupList(GroupList {
            tenant_id: place.tenant().into(),
            namespace: name.namespace().into(),
            stream: name.stream().into(),
            shard: ShardIndex(shard),
            after: Cow::Borrowed(after),
            request_id,
        })
    };
    let call = Call::new("group_list", shard, Repeat::Read);
    let mut page = place.send(call, message, groups).await?;
    // An empty page that claims more would be requested forever.
    page.1 &= !page.0.is_empty();
    page.0.iter_mut().for_each(|row| row.info.shard = shard);
    Ok(page)
}

/// The caller fills in the shard.
fn groups(response: &Message<'_>) -> Option<(Option<RequestId>, RowPage)> {
    let Message::GroupListPage(page) = response else { return None };
    let tail = page.tail;
    let row = |group: &GroupView<'_>| {
        let &GroupView { committed, in_flight, owed, dead_letters, .. } = group;
        // A group without a position has finished nothing.
        let lag = group.lag.unwrap_or(tail.get().saturating_sub(committed.unwrap_or(page.start).get()));
        let info = GroupInfo { shard: 0, committed, tail, in_flight, owed, dead_letters };
        Row { name: group.group.to_string(), lag, info }
    };
    Some((Some(page.request_id), (page.groups.iter().map(row).collect(), page.more)))
}
