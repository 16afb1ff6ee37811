//! Atomic commits to a stream, and the keyed state that they build. Scope: per handle.
//! Owns: the idempotent producers that make a retried commit apply once.
//! Not here: routing requests (`request`).

use std::borrow::Cow;
use std::sync::Arc;

use bytes::Bytes;
use felix_wire::client::{Change as WireChange, Commit as WireCommit, Message, ShardKind, StateGet};
use felix_wire::id::{Offset, RequestId, ShardIndex};
use felix_wire::limits::KEY_LEN_MAX;
use felix_wire::routing::shard_for;
use tokio::time::{Instant, timeout_at};

use crate::backoff::{Backoff, jitter_seed};
use crate::client::Client;
use crate::debug::debug_fields;
use crate::error::Error;
use crate::limits::RETRY_IDEMPOTENT;
use crate::name::StreamName;
use crate::record::check_id;
use crate::request::{Call, ConditionError, Once, Place, Producers, Repeat, RequestError, Written};

/// A handle to a stream's keyed state. Clones share their state.
///
/// ```no_run
/// # async fn example(client: felix_sdk_client::Client) -> Result<(), Box<dyn std::error::Error>> {
/// let accounts = client.state("accounts")?;
/// accounts.commit("account-1", "opened").put("account-1/balance", "0").send().await?;
/// # Ok(()) }
/// ```
#[derive(Clone)]
pub struct State {
    place: Arc<Place>,
    producers: Arc<Producers>,
}

debug_fields!(State { place });

/// A value of keyed state.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StateEntry {
    /// The value; `None` when the key has none.
    pub value: Option<Bytes>,
    /// The offset of the commit that wrote it.
    pub version: Option<Offset>,
    /// The offset of the last commit reflected in this response.
    pub as_of: Option<Offset>,
}

/// Where a commit was stored.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Committed {
    /// The shard.
    pub shard: u32,
    /// The offset of its event, and the version of what it wrote.
    pub offset: Offset,
}

/// The result of [`CommitBuilder::send_once`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct CommittedOnce {
    /// The shard.
    pub shard: u32,
    /// The offset of the first write with this id.
    pub offset: Offset,
    /// An earlier write had the same id, so this commit changed nothing.
    pub duplicate: bool,
}

/// One change of a commit.
#[derive(Debug, Clone, PartialEq, Eq)]
enum Change {
    Put(String, Bytes),
    Delete(String),
}

impl Client {
    /// Returns a handle to a durable stream's keyed state without contacting the broker.
    ///
    /// # Errors
    /// [`Error::Config`] if neither the name nor the client has a namespace.
    pub fn state(&self, stream: impl Into<StreamName>) -> Result<State, Error> {
        let place = Place::new(self.shared.clone(), stream.into(), ShardKind::Stream)?;
        Ok(State { place, producers: Arc::default() })
    }
}

impl State {
    /// Builds an atomic commit of one event and its state changes. `entity_key` only selects the shard: all entities
    /// on a shard share one key space. A value stays until a commit deletes it, or the shard is purged.
    ///
    /// ```no_run
    /// # async fn example(state: felix_sdk_client::State) -> Result<(), Box<dyn std::error::Error>> {
    /// state.commit("order-7", "shipped").put("order-7/state", "shipped").delete("order-7/hold").send().await?;
    /// # Ok(()) }
    /// ```
    pub fn commit(&self, entity_key: impl Into<Bytes>, event: impl Into<Bytes>) -> CommitBuilder {
        CommitBuilder {
            state: self.clone(),
            entity_key: entity_key.into(),
            event: event.into(),
            changes: Vec::new(),
            expected: None,
            shard: None,
        }
    }

    /// Reads a value from the shard of `entity_key`.
    ///
    /// ```no_run
    /// # async fn example(state: felix_sdk_client::State) -> Result<(), Box<dyn std::error::Error>> {
    /// let entry = state.get("order-7", "order-7/state").await?;
    /// println!("{:?}, written at {:?}", entry.value, entry.version);
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// See [`RequestError`]. A key over 65,535 bytes is `Invalid`.
    pub async fn get(&self, entity_key: impl Into<Bytes>, key: &str) -> Result<StateEntry, RequestError> {
        let entity_key = entity_key.into();
        check(entity_key.len())?;
        check(key.len())?;
        let shard = self.place.shard_of(&entity_key).await?;
        let call = Call::with_storage("state_get", shard, Repeat::Read);
        let message = |request_id| {
            let (tenant_id, namespace, stream) = self.place.names();
            let (entity_key, key) = (entity_key.clone(), Cow::Borrowed(key));
            Message::StateGet(StateGet {
                tenant_id,
                namespace,
                stream,
                entity_key,
                key,
                request_id,
                shard: None,
            })
        };
        let read = |response: &Message<'_>| match response {
            Message::StateValue(found) => {
                let entry = StateEntry {
                    value: found.value.clone(),
                    version: found.version.map(Offset),
                    as_of: found.as_of.map(Offset),
                };
                Some((Some(found.request_id), entry))
            }
            _ => None,
        };
        self.place.send(call, message, read).await
    }
}

/// Builds an atomic commit.
#[must_use = "a commit does nothing until `send`"]
pub struct CommitBuilder {
    state: State,
    entity_key: Bytes,
    event: Bytes,
    changes: Vec<Change>,
    expected: Option<Offset>,
    shard: Option<u32>,
}

debug_fields!(CommitBuilder { state, expected, shard });

impl CommitBuilder {
    /// Sets a key. Changes apply in the order in which they are added.
    pub fn put(mut self, key: impl Into<String>, value: impl Into<Bytes>) -> Self {
        self.changes.push(Change::Put(key.into(), value.into()));
        self
    }

    /// Removes a key.
    pub fn delete(mut self, key: impl Into<String>) -> Self {
        self.changes.push(Change::Delete(key.into()));
        self
    }

    /// Commits only if the shard's next offset is this one.
    pub fn expect_offset(mut self, offset: Offset) -> Self {
        self.expected = Some(offset);
        self
    }

    /// Commits to this shard instead of the entity's.
    pub fn shard(mut self, shard: u32) -> Self {
        self.shard = Some(shard);
        self
    }

    /// Sends the commit. If the response is lost, the commit is retried and applied once.
    ///
    /// # Errors
    /// [`ConditionError::OffsetMismatch`] if the shard's next offset is not the expected one; otherwise see
    /// [`RequestError`]. A key over 65,535 bytes or an unknown shard is `Invalid`.
    ///
    /// # Cancellation
    /// If the future is dropped, the whole commit may still be applied, at most once. Use [`CommitBuilder::send_once`] to
    /// repeat it safely.
    pub async fn send(self) -> Result<Committed, ConditionError> {
        let CommittedOnce { shard, offset, .. } = self.send_with(None).await?;
        Ok(Committed { shard, offset })
    }

    /// Like [`CommitBuilder::send`], unless a commit or record on the entity's shard had the same `id` within the stream's
    /// deduplication window, which is 10 minutes by default. The id has 1 to 128 bytes. A duplicate succeeds whatever offset
    /// it expects.
    ///
    /// ```no_run
    /// # async fn example(state: felix_sdk_client::State) -> Result<(), Box<dyn std::error::Error>> {
    /// let commit = state.commit("order-7", "paid").put("order-7/state", "paid");
    /// let is_repeat = commit.send_once("order-7:paid").await?.duplicate;
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// As [`CommitBuilder::send`]. It fails if the cluster does not support ids.
    ///
    /// # Cancellation
    /// If the future is dropped, the commit may still be applied. It is safe to repeat it with the same id.
    pub async fn send_once(self, id: impl AsRef<[u8]>) -> Result<CommittedOnce, ConditionError> {
        check_id(id.as_ref()).map_err(RequestError::invalid)?;
        self.send_with(Some(Bytes::copy_from_slice(id.as_ref()))).await
    }

    #[doc(hidden)]
    pub async fn send_with(self, id: Option<Bytes>) -> Result<CommittedOnce, ConditionError> {
        check(self.entity_key.len())?;
        for change in &self.changes {
            let (Change::Put(key, _) | Change::Delete(key)) = change;
            check(key.len())?;
        }
        let place = &self.state.place;
        let (deadline, mut backoff) = (Instant::now() + RETRY_IDEMPOTENT, Backoff::default());
        loop {
            let (shard, routed_shards) = match self.shard {
                Some(shard) => (place.checked_shard(shard).await?, None),
                None => {
                    let layout = place.leaders.route().await.map_err(RequestError::from)?.shards;
                    let shard = shard_for(Some(&self.entity_key), layout.shards, layout.mapping);
                    (shard.get(), Some(layout.shards))
                }
            };
            match self.send_to(shard, routed_shards, id.as_ref()).await? {
                Written::Success(Once { result: Placed { shard: earlier, offset }, duplicate }) => {
                    return Ok(CommittedOnce { shard: earlier.unwrap_or(shard), offset, duplicate });
                }
                Written::OffsetMismatch(tail) => return Err(ConditionError::OffsetMismatch { tail }),
                Written::Outdated(refusal) if Instant::now() >= deadline => {
                    return Err(RequestError::Refused(refusal).into());
                }
                Written::Outdated(_) => {
                    place.leaders.back_off(backoff.next_delay(jitter_seed())).await;
                    drop(timeout_at(deadline, place.look_again(Instant::now())).await);
                }
            }
        }
    }

    /// `routed_shards` is the shard count that chose `shard`, unless the caller named it.
    async fn send_to(
        &self,
        shard: u32,
        routed_shards: Option<u32>,
        id: Option<&Bytes>,
    ) -> Result<Written<Once<Placed>>, RequestError> {
        let call = Call::with_storage("commit", shard, Repeat::Same);
        let call = Call { declares_shards: routed_shards.is_some(), ..call };
        let message = |request_id, (producer_id, sequence)| {
            let (tenant_id, namespace, stream) = self.state.place.names();
            Message::Commit(WireCommit {
                tenant_id,
                namespace,
                stream,
                entity_key: self.entity_key.clone(),
                event: self.event.clone(),
                changes: self.changes.iter().map(wire_change).collect(),
                request_id,
                expected_offset: self.expected,
                shard: self.shard.map(ShardIndex),
                producer_id: Some(producer_id),
                sequence: Some(sequence),
                id: id.cloned(),
                routed_shards,
            })
        };
        self.state.producers.write(&self.state.place, call, message, committed).await
    }
}

fn wire_change(change: &Change) -> WireChange<'_> {
    match change {
        Change::Put(key, value) => WireChange::Put { key: Cow::Borrowed(key), value: value.clone() },
        Change::Delete(key) => WireChange::Delete { key: Cow::Borrowed(key) },
    }
}

/// Where a commit is. The shard is named only if the entity has moved since.
struct Placed {
    shard: Option<u32>,
    offset: Offset,
}

fn committed(response: &Message<'_>) -> Option<(Option<RequestId>, Once<Placed>)> {
    match response {
        Message::CommitOk(ok) => Some((
            Some(ok.request_id),
            Once { result: Placed { shard: ok.shard, offset: ok.offset }, duplicate: ok.duplicate },
        )),
        _ => None,
    }
}

/// # Errors `Invalid` if the shard does not exist.
pub(crate) fn check(key_bytes: usize) -> Result<(), RequestError> {
    if key_bytes > KEY_LEN_MAX {
        return Err(RequestError::invalid(format!(
            "a key of {key_bytes} bytes is longer than {KEY_LEN_MAX}"
        )));
    }
    Ok(())
}
