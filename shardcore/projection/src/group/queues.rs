//! Group settings, backlogs and workers' reports. Sans-io. Scope: functions of [`GroupsCore`].

use std::time::Duration;

use felix_runtime::clock::{Tick, Timeline};
use felix_wire::client::group::claims::{ClaimOutcome, ClaimsResponse};
use felix_wire::client::group::details::{Details, GroupOptions};
use felix_wire::id::Offset;

use super::{
    Clock, GroupOutput, GroupRefused, GroupSettings, GroupsCore, PollId, Report, Seen, Stall, VISIBILITY_MIN,
    check_group_name,
};

impl GroupSettings {
    /// These defaults, overridden by a group's own settings.
    pub(super) fn with(self, options: GroupOptions) -> GroupSettings {
        GroupSettings {
            visibility: options.visibility_ms.map_or(self.visibility, Duration::from_millis),
            attempts_max: options.max_attempts.unwrap_or(self.attempts_max),
            ..self
        }
    }

    /// How long a claim lasts. Zero requests the default.
    pub(super) fn claim_time(&self, requested: Duration) -> Duration {
        if requested.is_zero() { self.visibility } else { requested }.min(self.visibility_max)
    }

    /// Whether retention could remove a record before a nack's delay ends.
    pub fn outlasts(&self, delay: Duration, retention_ms: u64) -> bool {
        delay.min(self.visibility_max) > Duration::from_millis(retention_ms)
    }

    fn check(&self, options: GroupOptions) -> Result<(), GroupRefused> {
        let longest = options.visibility_ms.max(options.backoff_ms).max(options.backoff_max_ms).unwrap_or(0);
        if Duration::from_millis(longest) > self.visibility_max {
            Err(GroupRefused::TooLong { max: self.visibility_max })
        } else if options.visibility_ms.is_some_and(|ms| Duration::from_millis(ms) < VISIBILITY_MIN) {
            Err(GroupRefused::TooShort)
        } else if options.max_attempts == Some(0) {
            Err(GroupRefused::Setting("a group needs at least one attempt"))
        } else if options.backoff_max_ms.is_some_and(|max| options.backoff_ms > Some(max)) {
            Err(GroupRefused::Setting("the first backoff exceeds the longest; raise --backoff-max"))
        } else if options.block_on_dead_letter && !options.ordered {
            Err(GroupRefused::Setting("dead letters can block their keys only in an ordered group"))
        } else {
            Ok(())
        }
    }
}

impl GroupsCore {
    /// Takes the time.
    #[inline]
    pub fn set_clock(&mut self, clock: Clock, timeline: &Timeline) {
        self.clock = clock;
        if self.timeline != *timeline {
            self.timeline.clone_from(timeline);
        }
    }

    /// Decides which of the records that were read for a poll it may deliver. `seen` is in the order of the fetch, and
    /// leaves out no record before its last. Pass the result to [`Self::fetched`].
    pub fn screen<'a>(
        &mut self,
        poll: PollId,
        seen: impl Iterator<Item = Seen<'a>>,
        now: Tick,
    ) -> Vec<Offset> {
        let Some((name, group)) = self.polls.get(&poll).and_then(|at| self.groups.get_mut(*at)) else {
            return Vec::new();
        };
        group.set_conditions(self.clock, self.full);
        let warned = group.lacks_keys();
        let settings = self.settings.with(group.durable.options());
        let taken = group.screen(poll, seen, now, &self.timeline, &settings);
        if group.lacks_keys() && !warned {
            self.notices.entry(name.clone()).or_default().lacks_keys = true;
        }
        taken
    }

    /// Extends and settles a worker's claims. Like an ack, the reply waits for changes to settle.
    ///
    /// # Errors
    /// `GroupName`.
    pub fn report(
        &mut self,
        group: &str,
        from: &Report,
        now: Tick,
        out: &mut Vec<GroupOutput>,
    ) -> Result<ClaimsResponse, GroupRefused> {
        check_group_name(group)?;
        Ok(match self.names.get(group) {
            Some(at) => self
                .with(*at, now, out, |group, extent, settings, _| group.report(from, now, extent, settings)),
            None => ClaimsResponse {
                outcomes: vec![ClaimOutcome::Lost; from.report.claims.len()],
                visible_ms: self.settings.visibility.as_millis() as u64,
                awaited: false,
                lacks_keys: false,
            },
        })
    }

    /// Replaces a group's settings, and creates it if necessary. With `if_unset`, existing settings stay.
    ///
    /// # Errors
    /// An invalid setting, `GroupName` or `TooManyGroups`.
    pub fn configure(
        &mut self,
        group: &str,
        options: GroupOptions,
        if_unset: bool,
        now: Tick,
        out: &mut Vec<GroupOutput>,
    ) -> Result<(), GroupRefused> {
        self.settings.check(options)?;
        let at = self.at(group)?;
        self.with(at, now, out, |group, extent, _, _| {
            if !if_unset || group.durable.options().is_default() {
                group.configure(options, extent);
            }
        });
        Ok(())
    }

    /// A group's settings and backlog, even if it does not exist. It visits every delayed record.
    ///
    /// # Errors
    /// `GroupName`.
    pub fn details(&self, group: &str) -> Result<Details, GroupRefused> {
        check_group_name(group)?;
        let details = self.names.get(group).map(|at| self.groups[*at].1.details(self.clock.steady_ms));
        let details = details.unwrap_or_default();
        Ok(Details {
            next_due_ms: details
                .next_due_ms
                .map(|steady_ms| steady_ms.saturating_sub_signed(self.timeline.skew_ms())),
            nack_delay_max_ms: self.settings.visibility_max.as_millis() as u64,
            blocked: self.counts(group).blocked,
            ..details
        })
    }

    /// Whether the poll's group has records that wait for their keys.
    pub fn has_blocked(&self, poll: PollId) -> bool {
        self.polls
            .get(&poll)
            .and_then(|at| self.groups.get(*at))
            .is_some_and(|(_, group)| group.has_blocked())
    }

    /// The groups that cannot advance.
    pub fn stalls(&self, now: Tick) -> impl Iterator<Item = (&str, Stall)> {
        let groups = self.groups.iter();
        groups
            .filter_map(move |(_, (name, group))| Some((&**name, group.stall(now, self.extent, self.full)?)))
    }

    /// The largest backlog that stops a group from reading on.
    pub fn stalled_at(&self) -> Option<usize> {
        self.groups.iter().filter_map(|(_, (_, group))| group.stalled_at()).max()
    }
}
