//! Passes claims to the next leader in a planned move. Sans-io. Scope: part of [`Group`].
//! Invariants: saved claims are adopted once, so a later failover ends them like any others; a claim that ended after it was
//! saved is not adopted.
//! Not here: the claims of workers, which list them again (`holders`).

use std::sync::Arc;
use std::time::Duration;

use felix_runtime::clock::Tick;

use super::{Extent, Group};
use crate::group::GroupSettings;
use crate::group::claims::{ConnectionId, Run, Slot, State};
use crate::group::record::{Change, SavedClaims};

/// The connection of a claim that an earlier leader granted.
pub(super) const EARLIER_LEADER: ConnectionId = ConnectionId(u64::MAX);

impl Group {
    /// Logs as many claims as fit in `bytes_left`.
    pub(crate) fn save_claims(&mut self, bytes_left: &mut usize, now: Tick, extent: Extent) {
        let saved = self.claims.within(0, u64::MAX).filter_map(|run| {
            let State::Claimed { until, member, lease, holding: None, token, single, .. } = run.slot.state
            else {
                return None;
            };
            let member = member.and_then(|member| self.claims.name(member));
            Some(SavedClaims {
                base: run.start,
                count: run.records(),
                attempts: run.slot.attempts,
                left_ms: until.saturating_since(now).as_millis() as u64 + 1,
                token,
                lease,
                single,
                member: member.filter(|name| name.len() <= usize::from(u16::MAX)).unwrap_or_default().into(),
            })
        });
        let fits = |claims: &SavedClaims| {
            bytes_left.checked_sub(claims.bytes()).map(|left| *bytes_left = left).is_some()
        };
        for claims in Vec::from_iter(saved.take_while(fits)) {
            self.change(Change::Claims(Arc::new(claims)), extent);
        }
    }

    pub(crate) fn forget_saved_claims(&mut self, extent: Extent) {
        if !self.durable.saved_claims().is_empty() {
            self.change(Change::ForgetClaims, extent);
        }
    }

    /// Takes the claims that the previous leader saved. For a group that was just replayed.
    pub(crate) fn adopt_claims(&mut self, now: Tick, extent: Extent, settings: &GroupSettings) {
        for saved in self.durable.saved_claims().to_vec() {
            let SavedClaims { base, count, attempts, left_ms, token, lease, single, .. } = *saved;
            let until = now + Duration::from_millis(left_ms).min(settings.visibility_max);
            let member = (!saved.member.is_empty()).then(|| self.claims.member(&saved.member));
            let state = State::Claimed {
                until,
                member,
                connection: EARLIER_LEADER,
                lease,
                holding: None,
                token,
                single,
            };
            let room = settings.in_flight_max.saturating_mul(2).saturating_sub(self.claims.len());
            for at in (base.max(extent.start)..(base + count).min(extent.end)).take(room) {
                if !self.durable.is_finished(at) && self.durable.attempts(at) < attempts {
                    if self.has_reached(at) && self.durable.due_ms(at).is_some() {
                        // Loading the group has set this redriven record aside for its earlier nack.
                        self.cancel_delay(at);
                    }
                    self.claims.set_run(Run { start: at, end: at + 1, slot: Slot { attempts, state } });
                    self.read_keys_first(at, at + 1);
                    self.trial = self.trial.or(self.is_suspect(at, settings).then_some(at));
                }
            }
            member.into_iter().for_each(|member| self.claims.release(member));
            self.lease = self.lease.max(lease);
        }
        self.forget_saved_claims(extent);
    }
}
