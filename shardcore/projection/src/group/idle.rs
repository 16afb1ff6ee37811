//! What happens to groups that nobody uses. Sans-io. Scope: functions of [`GroupsCore`].
//! Invariants: a group expires only after this leader has seen it unused for the whole period, so a restart or failover can
//! only postpone that; an expiry is logged like any other deletion.

use std::time::Duration;

use felix_runtime::clock::Tick;

use super::GroupsCore;
use super::durable::Durable;

/// A group that is unused for this long keeps only its durable state.
pub(super) const IDLE: Duration = Duration::from_secs(600);
/// How often all groups are checked for expiry.
const EXPIRE_EVERY: Duration = Duration::from_secs(10);

impl GroupsCore {
    /// Checks some groups and drops the non-durable state of idle ones. Call it periodically.
    pub fn rest(&mut self, now: Tick) {
        let idle = IDLE.max(self.settings.visibility.saturating_mul(2));
        let from = self.idle_next;
        let some: Vec<usize> =
            self.groups.iter().map(|(at, _)| at).filter(|at| *at >= from).take(64).collect();
        self.idle_next = some.last().map_or(0, |last| last + 1);
        for at in some {
            if cfg!(debug_assertions) {
                self.check_invariants(at);
            }
            let Some((_, group)) = self.groups.get_mut(at) else { continue };
            group.shrink_backlog();
            if group.idle_since().is_some_and(|since| since + idle <= now) {
                group.rest(self.extent);
                if group.durable == Durable::default() {
                    self.remove(at);
                }
            }
        }
    }

    /// Panics if a group contradicts itself, or the lists of groups that have work.
    pub(super) fn check_invariants(&self, at: usize) {
        let (_, group) = &self.groups[at];
        group.check_invariants(self.extent);
        assert_eq!(self.changed.contains(&at), group.has_changes(), "every change reaches the next draft");
        assert_eq!(self.waiting.contains(&at), group.waiting() > 0, "new records wake every waiting poll");
    }

    /// Deletes the groups that have expired. Call it periodically, and then [`Self::take_drafts`].
    pub fn expire(&mut self, now: Tick) {
        let Some(expiry) = self.settings.expiry.filter(|_| now >= self.expired_at + EXPIRE_EVERY) else {
            return;
        };
        self.expired_at = now;
        // A group that came back without its settings would, for example, lose its order.
        let expired = self.groups.iter().filter(|(_, (_, group))| {
            group.durable.options().is_default()
                && group.unused_since().is_some_and(|since| now.saturating_since(since) >= expiry)
        });
        for at in Vec::from_iter(expired.map(|(at, _)| at)) {
            // No poll waits, so there is nothing to answer.
            if self.with(at, now, &mut Vec::new(), |group, extent, _, out| group.delete(extent, out)) {
                self.notices.entry(self.groups[at].0.clone()).or_default().expired = true;
            }
        }
    }
}
