//! Creates, moves, describes and deletes a group's position in each shard. Scope: per request.

use std::borrow::Cow;
use std::time::SystemTime;

use felix_wire::client::{GroupSeek, Message, StartPosition};
use felix_wire::id::{Offset, ShardIndex};

use super::Group;
use crate::log::Log;
use crate::request::{Repeat, RequestError};

/// Where a group starts or seeks to.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum SeekTo {
    /// The oldest available record.
    #[default]
    Earliest,
    /// The end of the shard, so that only new records are delivered.
    Latest,
    /// This offset.
    Offset(Offset),
}

/// A group's position on one shard.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct GroupPosition {
    /// The shard.
    pub shard: u32,
    /// The position.
    pub offset: Offset,
    /// Whether the request changed the position.
    pub moved: bool,
}

/// A group's progress on one shard.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct GroupInfo {
    /// The shard.
    pub shard: u32,
    /// Every record below this offset is settled; `None` if the group has no position yet.
    pub committed: Option<Offset>,
    /// The shard's next offset.
    pub tail: Offset,
    /// Records currently claimed.
    pub in_flight: u64,
    /// Records waiting for redelivery.
    pub owed: u64,
    /// Records on the dead letter list.
    pub dead_letters: u64,
}

impl Group {
    /// Sets the group's starting position on every shard. Existing positions are unchanged.
    ///
    /// ```no_run
    /// # use felix_sdk_client as felix_sdk;
    /// # async fn example(client: felix_sdk::Client) -> Result<(), Box<dyn std::error::Error>> {
    /// use felix_sdk::SeekTo;
    ///
    /// // The group skips the records that the stream already has.
    /// client.group("emails", "auditors")?.create(SeekTo::Latest).await?;
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// See [`RequestError`]. Shards before the failed one have been updated.
    pub async fn create(&self, at: SeekTo) -> Result<Vec<GroupPosition>, RequestError> {
        let mut positions = Vec::new();
        for shard in 0..self.shard_count().await? {
            positions.push(self.seek_to(shard, at, true).await?);
        }
        Ok(positions)
    }

    /// Like [`Group::create`], but starts each shard at its first record appended at or after a time.
    ///
    /// # Errors
    /// As [`Group::create`] and [`Log::offset_since`].
    pub async fn create_since(&self, at: SystemTime) -> Result<Vec<GroupPosition>, RequestError> {
        let mut positions = Vec::new();
        for shard in 0..self.shard_count().await? {
            positions.push(self.seek_to(shard, self.position_since(shard, at).await?, true).await?);
        }
        Ok(positions)
    }

    /// Like [`Group::seek`], to the shard's first record appended at or after a time, or to its end if there is none.
    ///
    /// # Errors
    /// As [`Group::seek`] and [`Log::offset_since`].
    pub async fn seek_since(&self, shard: u32, at: SystemTime) -> Result<GroupPosition, RequestError> {
        self.seek(shard, self.position_since(shard, at).await?).await
    }

    async fn position_since(&self, shard: u32, at: SystemTime) -> Result<SeekTo, RequestError> {
        Log::of(self.place.clone()).offset_since(shard, at).await.map(SeekTo::Offset)
    }

    /// Moves the group's position on one shard and cancels its current claims.
    ///
    /// ```no_run
    /// # use felix_sdk_client as felix_sdk;
    /// # async fn example(group: felix_sdk::Group) -> Result<(), Box<dyn std::error::Error>> {
    /// use felix_sdk::SeekTo;
    ///
    /// for shard in 0..group.shard_count().await? {
    ///     group.seek(shard, SeekTo::Earliest).await?;
    /// }
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// See [`RequestError`].
    pub async fn seek(&self, shard: u32, to: SeekTo) -> Result<GroupPosition, RequestError> {
        self.seek_to(shard, to, false).await
    }

    /// Returns the group's progress on one shard.
    ///
    /// # Errors
    /// See [`RequestError`].
    pub async fn describe(&self, shard: u32) -> Result<GroupInfo, RequestError> {
        let call = self.call("group_describe", shard, Repeat::Read).await?;
        let read = |response: &Message<'_>| match response {
            Message::GroupInfo(info) => {
                let &felix_wire::client::GroupInfo {
                    committed,
                    tail,
                    in_flight,
                    owed,
                    dead_letters,
                    request_id,
                } = info;
                let info = GroupInfo { shard: 0, committed, tail, in_flight, owed, dead_letters };
                Some((Some(request_id), info))
            }
            _ => None,
        };
        let info = self.place.send(call, |id| Message::GroupDescribe(self.request(shard, id)), read).await?;
        Ok(GroupInfo { shard, ..info })
    }

    /// Deletes the group from every shard. Returns whether it existed on any.
    ///
    /// # Errors
    /// See [`RequestError`]. Shards before the failed one have been updated.
    pub async fn delete(&self) -> Result<bool, RequestError> {
        let read = |response: &Message<'_>| match response {
            Message::GroupDeleted(deleted) => Some((Some(deleted.request_id), deleted.existed)),
            _ => None,
        };
        let mut existed = false;
        for shard in 0..self.shard_count().await? {
            let call = self.call("group_delete", shard, Repeat::Twice).await?;
            existed |=
                self.place.send(call, |id| Message::GroupDelete(self.request(shard, id)), read).await?;
        }
        Ok(existed)
    }

    #[doc(hidden)]
    pub async fn seek_to(&self, shard: u32, to: SeekTo, if_new: bool) -> Result<GroupPosition, RequestError> {
        // Setting a position only for a new group is idempotent.
        let repeat = if if_new { Repeat::Same } else { Repeat::Twice };
        let call = self.call("group_seek", shard, repeat).await?;
        let start = match to {
            SeekTo::Earliest => StartPosition::Earliest,
            SeekTo::Latest => StartPosition::Latest,
            SeekTo::Offset(offset) => StartPosition::Offset(offset),
        };
        let message = |request_id| {
            let (tenant_id, namespace, stream) = self.place.names();
            let (shard, group) = (ShardIndex(shard), Cow::Borrowed(&*self.name));
            Message::GroupSeek(GroupSeek {
                tenant_id,
                namespace,
                stream,
                shard,
                group,
                start,
                if_new,
                request_id,
            })
        };
        let read = |response: &Message<'_>| match response {
            Message::GroupPosition(position) => {
                Some((Some(position.request_id), (position.offset, position.moved)))
            }
            _ => None,
        };
        let (offset, moved) = self.place.send(call, message, read).await?;
        Ok(GroupPosition { shard, offset, moved })
    }
}
