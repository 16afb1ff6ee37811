//! Carries a group's settings over to a recreated stream. Scope: per consumer that continues with the new stream by itself.
//! Invariants: settings that the new group already has are never replaced; only settings that were read from one
//! incarnation are remembered for it.

use std::convert::Infallible;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use felix_wire::client::group::details::GroupOptions;
use felix_wire::client::group::status::STREAM_RECREATED;
use felix_wire::error_code::{ErrorCode, RetryClass};
use felix_wire::id::Incarnation;
use tokio::time::{Instant, sleep, timeout};

use super::Group;
use crate::connection::refusal;
use crate::debug::debug_fields;
use crate::error::Refusal;
use crate::request::RequestError;

/// How soon a change of the settings is noticed.
const READ_PAUSE: Duration = Duration::from_secs(10);
/// How long an unavailable shard 0, which has the settings, may delay the consumer of the other shards.
const READ_PATIENCE: Duration = Duration::from_secs(2);

/// The settings that a group had when they were last read. Deleting a stream deletes them at the brokers.
pub struct KeptSettings {
    group: Group,
    known: Mutex<Option<(Incarnation, GroupOptions)>>,
}

debug_fields!(KeptSettings { group });

impl KeptSettings {
    pub fn new(group: Group) -> Self {
        Self { group, known: Mutex::default() }
    }

    /// Remembers the current settings, unless they cannot be read or the stream was recreated.
    pub async fn read(&self) {
        let read = async {
            let options = self.group.details(0).await?.settings;
            // In this order, the defaults of a new stream cannot pass for settings of the old one.
            Ok::<_, RequestError>((self.group.incarnation().await?, options))
        };
        let Ok(Ok((incarnation, options))) = timeout(READ_PATIENCE, Box::pin(read)).await else { return };
        let mut known = self.known();
        if known.is_none_or(|(old, kept)| old == incarnation || kept.is_default()) {
            *known = Some((incarnation, options));
        }
    }

    /// Follows changes of the settings for as long as it is polled.
    pub async fn follow(&self) -> Infallible {
        loop {
            sleep(READ_PAUSE).await;
            // The consumer reports a failure when it notices the new stream.
            drop(self.restore().await);
            self.read().await;
        }
    }

    /// If the stream was recreated, gives the remembered settings to each of its shards that has none.
    ///
    /// # Errors A permanent error for which `is_stream_recreated` is true. The caller must not poll the new stream.
    pub async fn restore(&self) -> Result<(), RequestError> {
        let Some((old, kept)) = self.known().filter(|(_, kept)| !kept.is_default()) else { return Ok(()) };
        Box::pin(self.copy(old, kept)).await.map_err(|cause| {
            let message = format!(
                "the stream was recreated, and the settings of group `{}` could not be restored ({cause}); \
                 configure the group before you consume it again",
                self.group.name
            );
            let refusal = refusal(Some(ErrorCode::StaleClaim), RetryClass::Fatal, &message, None);
            RequestError::Refused(Refusal { reason: Some(STREAM_RECREATED.to_owned()), ..refusal })
        })
    }

    /// Restores the settings if a shard belongs to a later incarnation than they do. Call it before a new handle's first
    /// poll of the shard, which would not notice that the stream was recreated.
    ///
    /// # Errors As [`KeptSettings::restore`], or the shard is unavailable.
    pub async fn prepare(&self, handle: &Group, shard: u32) -> Result<(), RequestError> {
        let Some((old, _)) = self.known().filter(|(_, kept)| !kept.is_default()) else { return Ok(()) };
        if handle.request_status(shard).await?.incarnation == old { Ok(()) } else { self.restore().await }
    }

    /// Gives up on the remembered settings.
    pub fn clear(&self) {
        *self.known() = None;
    }

    async fn copy(&self, old: Incarnation, mut options: GroupOptions) -> Result<(), RequestError> {
        let (group, incarnation) = (&self.group, self.group.incarnation().await?);
        if incarnation == old {
            return Ok(());
        }
        for shard in 0..group.place.leaders.refresh(Instant::now()).await?.shards.shards {
            match group.details(shard).await?.settings {
                found if found.is_default() => group.inherit(shard, options).await?,
                found if shard == 0 => options = found,
                _ => {}
            }
        }
        *self.known() = Some((incarnation, options));
        Ok(())
    }

    fn known(&self) -> MutexGuard<'_, Option<(Incarnation, GroupOptions)>> {
        self.known.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
