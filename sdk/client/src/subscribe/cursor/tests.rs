use felix_wire::client::timed::Run;
use felix_wire::id::SubscriptionId;

use super::*;

const SHARD: u32 = 2;

fn response(start: Option<u64>, boot: Option<u64>) -> Subscribed {
    Subscribed {
        subscription_id: SubscriptionId(1),
        start_offset: start.map(Offset),
        live_offset: start.map(Offset),
        queue_capacity: None,
        boot,
    }
}

fn gap(from: Option<u64>, to: Option<u64>) -> Gap {
    Gap { shard: SHARD, from: from.map(Offset), to: to.map(Offset) }
}

fn at(offset: u64) -> Option<Offset> {
    Some(Offset(offset))
}

/// A frame of `count` records from `base` on, which follow `skipped` unused offsets.
fn frame(base: u64, skipped: u64, count: u32) -> Timeline {
    let runs = vec![Run { base: Offset(base), count, skipped, appended_ms: 1 }];
    Timeline { covers: Offset(base - skipped)..Offset(base + u64::from(count)), runs }
}

fn clean() -> Take {
    Take::Deliver { duplicates: 0, gap: None }
}

fn after_gap(from: u64, to: u64) -> Take {
    Take::Deliver { duplicates: 0, gap: Some(gap(Some(from), Some(to))) }
}

fn cursor_error(reason: CursorErrorReason, requested: u64, available: u64) -> SubscribeCursorError {
    SubscribeCursorError { reason, requested: Offset(requested), available: Offset(available) }
}

/// A cursor that has read the first `count` records of its shard.
fn after_reading(count: u32, boot: Option<u64>) -> Cursor {
    let mut cursor = Cursor::new(SHARD, StartPosition::Earliest);
    cursor.subscribed(&response(Some(0), boot));
    cursor.timed(&frame(0, 0, count));
    cursor
}

#[test]
fn a_durable_subscription_goes_on_after_its_last_event() {
    let mut cursor = Cursor::new(SHARD, StartPosition::Latest);
    assert_eq!(cursor.request(), StartPosition::Latest);
    assert_eq!(cursor.subscribed(&response(Some(5), None)), Joined::Read { gap: None });
    // Disconnected before any event: it resumes at the start offset.
    cursor.lost();
    assert_eq!(cursor.request(), StartPosition::Offset(Offset(5)));
    cursor.subscribed(&response(Some(5), None));
    assert_eq!(cursor.timed(&frame(5, 0, 3)), clean());
    cursor.lost();
    assert_eq!(cursor.request(), StartPosition::Offset(Offset(8)));
    assert_eq!(cursor.position(), Some(Position { next: Offset(8), boot: None }));
}

#[test]
fn events_that_come_twice_are_handed_on_once() {
    let mut cursor = Cursor::new(SHARD, StartPosition::Offset(Offset(10)));
    cursor.subscribed(&response(Some(10), None));
    cursor.timed(&frame(10, 0, 5));
    cursor.lost();
    cursor.subscribed(&response(Some(13), None));
    assert_eq!(cursor.timed(&frame(13, 0, 4)), Take::Deliver { duplicates: 2, gap: None });
    assert_eq!(cursor.timed(&frame(11, 0, 2)), Take::Deliver { duplicates: 2, gap: None });
    assert_eq!(cursor.position().unwrap().next, Offset(17));
}

#[test]
fn declared_empty_offsets_are_no_gap() {
    let mut cursor = after_reading(2, None);
    assert_eq!(cursor.timed(&frame(5, 3, 1)), clean());
}

#[test]
fn a_jump_on_a_log_is_reread_and_reported_if_it_persists() {
    let mut cursor = after_reading(2, None);
    assert_eq!(cursor.timed(&frame(7, 0, 1)), Take::ReadAgain);
    assert_eq!(cursor.request(), StartPosition::Offset(Offset(2)));
    cursor.subscribed(&response(Some(2), None));
    assert_eq!(cursor.timed(&frame(4, 0, 1)), after_gap(2, 4));
    assert_eq!(cursor.timed(&frame(5, 0, 1)), clean());
}

#[test]
fn a_jump_in_memory_is_reported_at_once() {
    let mut cursor = Cursor::new(SHARD, StartPosition::Latest);
    cursor.subscribed(&response(None, Some(9)));
    assert_eq!(cursor.timed(&frame(100, 0, 1)), clean());
    assert_eq!(cursor.timed(&frame(105, 0, 2)), after_gap(101, 105));
}

#[test]
fn an_in_memory_stream_resumes_only_in_the_same_incarnation() {
    let mut cursor = after_reading(10, Some(1));
    cursor.lost();
    assert_eq!(cursor.request(), StartPosition::Offset(Offset(10)));
    assert_eq!(cursor.subscribed(&response(Some(10), Some(1))), Joined::Read { gap: None });
    assert_eq!(cursor.timed(&frame(10, 0, 1)), clean());
    cursor.lost();
    // The broker was restarted: its offset 11 is another record.
    assert_eq!(cursor.subscribed(&response(Some(11), Some(2))), Joined::Again { gap: gap(None, None) });
    assert_eq!(cursor.request(), StartPosition::Earliest);
    assert_eq!(cursor.subscribed(&response(Some(0), Some(2))), Joined::Read { gap: None });
    assert_eq!(cursor.timed(&frame(0, 0, 1)), clean());
    assert_eq!(cursor.position(), Some(Position { next: Offset(1), boot: Some(2) }));
}

#[test]
fn an_evicted_offset_is_a_gap_and_a_future_offset_starts_over() {
    let mut cursor = after_reading(10, Some(1));
    cursor.lost();
    let too_old = cursor_error(CursorErrorReason::TooOld, 10, 50);
    let requested_start = cursor.request();
    assert_eq!(cursor.missed(&too_old), Missed::Again);
    assert_eq!(cursor.missed_gap(requested_start), gap(Some(10), Some(50)));
    assert_eq!(cursor.request(), StartPosition::Offset(Offset(50)));
    cursor.subscribed(&response(Some(50), Some(1)));
    cursor.lost();
    let requested_start = cursor.request();
    let ahead = cursor_error(CursorErrorReason::InFuture, 50, 0);
    assert_eq!(cursor.missed(&ahead), Missed::Again);
    assert_eq!(cursor.missed_gap(requested_start), gap(Some(50), None));
    assert_eq!(cursor.request(), StartPosition::Earliest);
}

#[test]
fn a_cursor_error_on_a_log_ends_the_shard() {
    let error = cursor_error(CursorErrorReason::TooOld, 1, 5);
    let mut cursor = Cursor::new(SHARD, StartPosition::Offset(Offset(1)));
    assert_eq!(cursor.missed(&error), Missed::Fail);
    let mut resumed = after_reading(1, None);
    assert_eq!(resumed.missed(&error), Missed::Fail);
}

#[test]
fn a_position_from_another_incarnation_is_not_reused() {
    let saved = Position { next: Offset(40), boot: Some(1) };
    let mut cursor = Cursor::at(SHARD, saved);
    assert_eq!(cursor.request(), StartPosition::Offset(Offset(40)));
    assert_eq!(cursor.subscribed(&response(Some(40), Some(2))), Joined::Again { gap: gap(None, None) });
    let mut same = Cursor::at(SHARD, saved);
    assert_eq!(same.subscribed(&response(Some(40), Some(1))), Joined::Read { gap: None });
}

#[test]
fn before_any_offset_is_known_a_lost_connection_is_an_unknown_gap() {
    let mut cursor = Cursor::new(SHARD, StartPosition::Latest);
    assert_eq!(cursor.subscribed(&response(None, None)), Joined::Read { gap: None });
    cursor.lost();
    assert_eq!(cursor.request(), StartPosition::Latest);
    assert_eq!(cursor.subscribed(&response(None, None)), Joined::Read { gap: Some(gap(None, None)) });
    assert_eq!(cursor.position(), None);
}

#[test]
fn a_named_resume_offset_counts_only_while_none_is_known() {
    let mut cursor = Cursor::new(SHARD, StartPosition::Latest);
    cursor.subscribed(&response(None, None));
    cursor.resume_from(at(7));
    assert_eq!(cursor.request(), StartPosition::Offset(Offset(7)));
    cursor.resume_from(at(99));
    assert_eq!(cursor.request(), StartPosition::Offset(Offset(7)), "what was not delivered is asked for");
}
