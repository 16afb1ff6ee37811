//! Exports and imports the state of a group's records. Sans-io. Scope: functions of [`GroupsCore`].
//! Invariants: an import ignores offsets outside the shard, never removes a dead letter, and keeps the group within the
//! limits that apply to consumers.

use std::ops::Range;

use felix_runtime::clock::Tick;
use felix_wire::client::group::details::Details;
use felix_wire::client::group::progress::{ENTRIES_MAX, GroupRetry, Progress};

use super::durable::Durable;
use super::ranges::Ranges;
use super::record::Change;
use super::{
    BACKLOG_MAX, DEAD_RANGES_MAX, GroupOutput, GroupRefused, GroupsCore, RETRIES_MAX, check_group_name,
};

impl GroupsCore {
    /// The page of a group's progress that begins at `from`, even if the group does not exist.
    ///
    /// # Errors
    /// `GroupName`.
    pub fn export(&self, group: &str, from: u64) -> Result<Details, GroupRefused> {
        check_group_name(group)?;
        let mut page = self.durable(group).map(|durable| durable.progress(from)).unwrap_or_default();
        for due_ms in page.retries.iter_mut().flat_map(|retry| &mut retry.due_ms) {
            *due_ms = due_ms.saturating_sub_signed(self.timeline.skew_ms());
        }
        Ok(Details { progress: Some(page), ..Details::default() })
    }

    /// Adds to a group's progress.
    ///
    /// # Errors
    /// `GroupName`, or the import exceeds a limit.
    pub fn import(
        &mut self,
        group: &str,
        progress: &Progress,
        now: Tick,
        out: &mut Vec<GroupOutput>,
    ) -> Result<Details, GroupRefused> {
        let changes = self.import_changes(self.durable(group).unwrap_or(&Durable::default()), progress)?;
        let at = self.at(group)?;
        self.with(at, now, out, |group, extent, _, _| group.import(changes, now, extent));
        Ok(Details { progress: Some(Progress::default()), ..Details::default() })
    }

    fn import_changes(&self, durable: &Durable, progress: &Progress) -> Result<Vec<Change>, GroupRefused> {
        let Progress { acked, dead, retries, .. } = progress;
        if acked.len().max(dead.len()).max(retries.len()) > ENTRIES_MAX {
            return Err(GroupRefused::Setting("each list of an import can have at most 4,096 entries"));
        }
        if self.full {
            return Err(GroupRefused::NoRoomForGroups);
        }
        let held = self.extent.start..self.extent.end;
        let [mut acked, mut dead] = [acked, dead].map(|listed| clamped(listed, &held));
        for (start, end) in durable.dead().iter() {
            acked.remove(start, end);
            dead.remove(start, end);
        }
        if durable.dead().ranges() + dead.ranges() > DEAD_RANGES_MAX {
            return Err(GroupRefused::TooManyDeadLetters);
        }
        if durable.entries() + acked.ranges() > BACKLOG_MAX || durable.retries() + retries.len() > RETRIES_MAX
        {
            return Err(GroupRefused::TooManyUnfinished);
        }
        // Dead letters come first, so that no prefix of the changes moves the position past one that is not listed yet.
        dead.iter().for_each(|(start, end)| acked.remove(start, end));
        let mut changes =
            Vec::from_iter(dead.iter().map(|(base, end)| Change::Dead { base, count: end - base }));
        changes.extend(acked.iter().map(|(base, end)| Change::Done { base, count: end - base }));
        let latest_ms = self.clock.steady_ms + self.settings.visibility_max.as_millis() as u64;
        for &GroupRetry { offset: at, attempts, due_ms } in
            retries.iter().filter(|retry| held.contains(&retry.offset))
        {
            changes.push(Change::Attempts { at, attempts });
            let due_ms = due_ms.map(|wall_ms| self.timeline.steady_ms(wall_ms).min(latest_ms).max(1));
            changes.extend(due_ms.map(|due_ms| Change::Due { at, due_ms }));
        }
        Ok(changes)
    }
}

fn clamped(listed: &[Range<u64>], held: &Range<u64>) -> Ranges {
    let mut ranges = Ranges::default();
    listed.iter().for_each(|range| ranges.insert(range.start.max(held.start), range.end.min(held.end)));
    ranges
}
