//! Watches and subscriptions whose event stream was reset. Scope: functions of a simulated client.
//! A stream that is reset before its hello was read does not name its watch. The client finds the watch by elimination.
//! Not here: what a watch does then (`watcher`).

use felix_runtime::quic::ConnKey;

use super::{Client, REDIAL, Role, Surroundings, WireKey};

/// The code with which the broker resets the stream of a reader that does not read.
const RESET_LAGGED: u64 = 3;

impl Client {
    /// The watch whose events come on a stream.
    pub(super) fn watcher_of(&self, key: WireKey) -> Option<usize> {
        let Role::Events(Some(id)) = self.wires.get(&key)?.role else { return None };
        self.watchers.iter().position(|watcher| watcher.state.is_called(key.0, id))
    }

    /// Whether a stream belongs to a watch, or may.
    pub(super) fn is_of_watch(&self, key: WireKey) -> bool {
        self.wires.get(&key).is_none_or(|wire| wire.role == Role::Events(None))
            || self.watcher_of(key).is_some()
    }

    /// Handles the reset of a watch's stream. If its watch is unknown, it is one that is live without a stream, now or
    /// once its response arrives.
    pub(super) fn watch_reset(&mut self, key: WireKey, around: &mut Surroundings<'_>) {
        let known = self.watcher_of(key);
        self.readable.remove(&key);
        self.wires.remove(&key);
        match known {
            Some(at) => self.watchers[at].lost(around.now + REDIAL, around),
            None => {
                *self.resets_unread.entry(key.0).or_default() += 1;
                self.lose_streamless(key.0, around);
            }
        }
    }

    /// Checks and handles a stream that the broker has reset.
    pub(super) fn reset(
        &mut self,
        key: WireKey,
        code: u64,
        around: &mut Surroundings<'_>,
    ) -> Result<(), String> {
        match code {
            // The watch did not read, so no final frame could report its lag. Even its hello may be unread.
            RESET_LAGGED if self.is_of_watch(key) => self.watch_reset(key, around),
            RESET_LAGGED if around.excuses.short_of_memory => self.subscription_reset(key, around),
            _ => return Err(format!("{key:?} was reset with {code}")),
        }
        Ok(())
    }

    /// A parked subscription could not finish its frames. The subscriber resumes after its last whole frame.
    fn subscription_reset(&mut self, key: WireKey, around: &mut Surroundings<'_>) {
        self.readable.remove(&key);
        if let Some(Role::Events(Some(id))) = self.wires.remove(&key).map(|wire| wire.role)
            && let Some(subscriber) = self.subscribers.iter_mut().find(|s| s.state.is_called(key.0, id))
        {
            subscriber.lost(around.now + REDIAL, around.model);
        }
    }

    /// Restarts the watches of `conn` that have no stream, once there is a reset for each. Until then, a stream may
    /// just be late.
    pub(super) fn lose_streamless(&mut self, conn: ConnKey, around: &mut Surroundings<'_>) {
        let Some(&resets) = self.resets_unread.get(&conn) else { return };
        let has_stream =
            |id| self.wires.iter().any(|(key, wire)| key.0 == conn && wire.role == Role::Events(Some(id)));
        let watchers = self.watchers.iter_mut().filter(|watcher| watcher.state.is_of(conn));
        let streamless: Vec<_> =
            watchers.filter(|watcher| !watcher.state.id().is_some_and(has_stream)).collect();
        if streamless.len() <= resets && streamless.iter().all(|watcher| watcher.state.id().is_some()) {
            self.resets_unread.remove(&conn);
            for watcher in streamless {
                watcher.lost(around.now + REDIAL, around);
            }
        }
    }
}
