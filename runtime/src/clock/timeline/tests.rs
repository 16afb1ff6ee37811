use super::*;

const START: u64 = 1_800_000_000_000;
const HOUR: u64 = 3_600_000;
const DAY: i64 = 86_400_000;

/// The clocks `uptime_ms` after `START`, with the wall clock wrong by `error_ms`.
fn at(uptime_ms: u64, error_ms: i64) -> Reading {
    Reading { wall_ms: (START + uptime_ms).saturating_add_signed(error_ms), uptime_ms }
}

fn timeline(steps: &[Reading]) -> Timeline {
    let mut timeline = Timeline::new(at(0, 0));
    for step in steps {
        timeline.observe(*step);
    }
    timeline
}

/// The hours at which segments, each open for an hour at most, count as written.
fn hours(timeline: &Timeline, segments: &[Reading], now_hour: u64) -> Vec<u64> {
    let mut stamps: Vec<u64> = segments.iter().map(|written| written.wall_ms).collect();
    timeline.date_segments(stamps.iter_mut().rev(), HOUR, START + now_hour * HOUR);
    stamps.iter().map(|stamp| (stamp - START) / HOUR).collect()
}

#[test]
fn steps_do_not_move_steady_time_while_running_or_stopped() {
    for error_ms in [-DAY, -50, 50, DAY] {
        let now = at(5_000, error_ms);
        assert_eq!(timeline(&[now]).steady_ms(now.wall_ms), START + 5_000);
        let saved = timeline(&[]).checkpoint(1, at(0, 0), START);
        assert_eq!(Timeline::resume(&saved, 1, now).unwrap().steady_ms(now.wall_ms), START + 5_000);
    }
}

#[test]
fn the_cutoff_spares_what_was_stamped_while_the_clock_was_behind() {
    let corrected = timeline(&[at(2 * HOUR, -DAY), at(4 * HOUR, 0)]);
    let cutoff = |age_hours| corrected.cutoff_ms(age_hours * HOUR, START + 6 * HOUR);
    assert_eq!(
        [5, 3, 1].map(cutoff),
        [at(2 * HOUR, -DAY), at(3 * HOUR, -DAY), at(5 * HOUR, 0)].map(|then| then.wall_ms)
    );
    assert_eq!(timeline(&[at(HOUR, DAY)]).cutoff_ms(HOUR, START + 6 * HOUR), START + 5 * HOUR);
}

#[test]
fn a_reboot_counts_downtime_but_never_goes_back() {
    let saved = timeline(&[at(1_000, -DAY)]).checkpoint(1, at(2_000, -DAY), START + 7_000);
    let resumed = |wall_ms| {
        Timeline::resume(&saved, 2, Reading { wall_ms, uptime_ms: 9_000 }).unwrap().steady_ms(wall_ms)
    };
    assert_eq!(resumed(at(HOUR, -DAY).wall_ms), START + HOUR);
    assert_eq!(resumed(0), START + 7_000);
}

#[test]
fn the_checkpoint_format_is_stable() {
    let golden = include_str!("v1-checkpoint.txt");
    let now = at(2_000, DAY);
    assert_eq!(timeline(&[at(1_000, DAY)]).checkpoint(0xab, now, START + 7_000), golden.trim_end());
    assert_eq!(Timeline::resume(golden, 0xab, now).unwrap().skew_ms(), -DAY);
    for malformed in ["", "\0\0", &golden[..60], &golden.replace("clock-1", "clock-2")] {
        assert_eq!(Timeline::resume(malformed, 0xab, now), None);
    }
}

#[test]
fn segments_are_dated_by_when_they_were_written() {
    let expected = [1, 5, 9];
    for error_ms in [DAY, -DAY] {
        let timeline = timeline(&[at(3 * HOUR, error_ms), at(7 * HOUR, 0)]);
        let segments = [at(HOUR, 0), at(5 * HOUR, error_ms), at(9 * HOUR, 0)];
        assert_eq!(hours(&timeline, &segments, 10), expected);
        assert_eq!(hours(&timeline, &segments, 100), expected);
    }
}

#[test]
fn a_segment_open_during_a_step_back_is_not_dated_early() {
    assert_eq!(hours(&timeline(&[at(HOUR + 1, -DAY)]), &[at(HOUR, 0)], 10), [2]);
}

#[test]
fn an_unexplained_future_timestamp_is_no_younger_than_its_successor_or_the_process() {
    let timeline = Timeline::new(at(5 * HOUR, 0));
    assert_eq!(hours(&timeline, &[at(HOUR, DAY), at(2 * HOUR, 0), at(3 * HOUR, DAY)], 10), [2, 2, 5]);
}

#[test]
fn many_small_steps_do_not_displace_a_large_one() {
    let steps: Vec<_> = (3..100).map(|hour| at(hour * HOUR, DAY + 20 * hour.cast_signed())).collect();
    let timeline = timeline(&steps);
    assert_eq!(timeline.past.len(), PERIODS_MAX);
    assert_eq!(hours(&timeline, &[at(HOUR, 0), steps[47]], 100), [1, 50]);
}
