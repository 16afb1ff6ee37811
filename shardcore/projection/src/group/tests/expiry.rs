//! Groups that nobody uses.

use felix_wire::client::group::details::GroupOptions;

use super::*;

const HOUR: Duration = Duration::from_secs(3_600);

impl Shard {
    fn expiring() -> Shard {
        Shard::new(9, GroupSettings { expiry: Some(HOUR), ..GroupSettings::default() })
    }

    fn create(&mut self, name: &str) -> Result<(), GroupRefused> {
        self.core.seek(name, (Seek::Latest, true), self.now, &mut self.out).map(|_| self.append())
    }

    /// Lets time pass, and returns the groups that have expired.
    fn expired_after(&mut self, time: Duration) -> Vec<Box<str>> {
        self.pass(time);
        self.core.expire(self.now);
        self.append();
        self.core
            .take_notices()
            .into_iter()
            .filter(|(_, notice)| notice.expired)
            .map(|(name, _)| name)
            .collect()
    }
}

#[test]
fn abandoned_groups_make_room_for_new_ones_only_if_expiry_is_on() {
    for (mut shard, expired) in
        [(Shard::new(9, GroupSettings::default()), 0), (Shard::expiring(), GROUPS_MAX)]
    {
        (0..GROUPS_MAX).for_each(|number| shard.create(&number.to_string()).unwrap());
        assert_eq!(shard.expired_after(HOUR - SECOND).len(), 0);
        assert_eq!(shard.create("new"), Err(GroupRefused::TooManyGroups));
        assert_eq!(shard.expired_after(60 * SECOND).len(), expired);
        assert_eq!(shard.restarted().core.len(), GROUPS_MAX - expired, "the log has the deletions");
        assert_eq!(shard.create("new").is_ok(), expired > 0);
    }
}

#[test]
fn a_group_does_not_expire_while_it_polls_holds_a_record_or_has_settings() {
    let mut shard = Shard::expiring();
    let ordered = GroupOptions { ordered: true, ..GroupOptions::default() };
    shard.core.configure("ordered", ordered, false, shard.now, &mut shard.out).unwrap();
    shard.create("waits").unwrap();
    let waiting = Poll { wait_until: Some(shard.now + 9 * HOUR), ..shard.new_poll(1) };
    shard.core.poll("waits", waiting, shard.now, &mut shard.out).unwrap();
    let long = Poll { visibility: 3 * HOUR, ..shard.new_poll(1) };
    assert_eq!(shard.poll_with(long), Some(vec![(0, 1)]));
    assert_eq!(shard.expired_after(2 * HOUR), []);
    shard.nack(0, 1, 5 * HOUR).unwrap();
    assert_eq!(shard.expired_after(HOUR / 2), []);
    assert_eq!(shard.expired_after(HOUR), ["g".into()], "a delayed record does not keep it");
    assert_eq!(shard.core.len(), 2);
}

#[test]
fn a_new_leader_waits_the_whole_period() {
    let mut shard = Shard::expiring();
    shard.create("g").unwrap();
    shard.now += 5 * HOUR;
    let mut shard = shard.restarted();
    assert_eq!(shard.expired_after(HOUR / 2), []);
    assert_eq!(shard.expired_after(HOUR), ["g".into()]);
}
