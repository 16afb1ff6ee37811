mod gathering;
mod idempotent;

use std::future::Future;
use std::time::Duration;

use bytes::Bytes;

use felix_wire::error_code::{ErrorCode, RetryClass};

use super::*;
use crate::limits::REROUTES_MAX;
use crate::publish::item::Payloads;
use crate::publish::{Published, Receipt};

const SHARD: u32 = 3;
const FRAME: usize = 100;

fn refuse(code: ErrorCode) -> Reply {
    let retry = code.default_retry();
    let message = code.to_string();
    Reply::Refused(Refusal { code: Some(code), retry, message, reason: None, retry_after: None })
}

fn stored(offset: u64) -> Reply {
    Reply::Stored { offset: Some(Offset(offset)) }
}

struct Rig {
    queue: PublishQueue,
    now: Instant,
    receipts: Vec<Receipt>,
}

impl Rig {
    fn new(acked: bool, batch: BatchLimits, window: usize) -> Self {
        let rules = QueueRules {
            shard: SHARD,
            acked,
            batch,
            ack_timeout: Duration::from_secs(30),
            retry_for: Duration::from_secs(5),
            retry_idempotent_for: Duration::from_secs(60),
            unknown_for: Duration::from_secs(30),
            may_fall_back: true,
        };
        let mut queue = PublishQueue::new(rules);
        queue.stream_opened(window);
        Self { queue, now: Instant::now(), receipts: Vec::new() }
    }

    fn acked(window: usize) -> Self {
        Self::new(true, BatchLimits::one_send_per_frame(), window)
    }

    /// A queue that has sent one frame for each record and awaits the replies.
    fn in_flight(records: &[&str]) -> Self {
        let mut rig = Self::acked(8);
        rig.offer_all(records);
        rig.send_whole();
        rig
    }

    fn offer(&mut self, record: &str) {
        self.offer_keyed(record, None);
    }

    fn offer_keyed(&mut self, record: &str, key: Option<&str>) {
        let payload = Payloads::One(Bytes::copy_from_slice(record.as_bytes()));
        let key = key.map(|key| Bytes::copy_from_slice(key.as_bytes()));
        self.offer_payloads(payload, key);
    }

    fn offer_record(&mut self, record: &crate::Record) {
        self.offer_payloads(Payloads::Entry(record.encode(true)), None);
    }

    fn offer_payloads(&mut self, payload: Payloads, key: Option<Bytes>) {
        let (item, receipt) =
            Item::new(key, payload, self.queue.rules.acked.then(Default::default), self.now, None);
        self.queue.accept([item]);
        self.receipts.push(receipt);
    }

    /// Starts and encodes every frame that may be sent, and returns their records.
    fn send(&mut self) -> Vec<(u64, Vec<String>)> {
        let mut frames = Vec::new();
        while let Some(frame) = self.queue.start_frame(self.now) {
            let records = frame.items.iter().flat_map(|item| item.payloads.as_slice());
            let text = records.map(|record| String::from_utf8_lossy(record).into_owned()).collect();
            frames.push((frame.request.get(), text));
            self.queue.frame_encoded(FRAME);
        }
        frames
    }

    /// Sends, and has the transport take all of it.
    fn send_whole(&mut self) -> Vec<(u64, Vec<String>)> {
        let frames = self.send();
        self.queue.bytes_written(frames.len() * FRAME);
        frames
    }

    fn reply(&mut self, request: u64, reply: Reply) -> Result<(), UnexpectedReply> {
        self.queue.handle_reply(RequestId(request), reply, self.now, || 0)
    }

    fn result(&mut self, index: usize) -> Option<Result<Published, PublishError>> {
        let mut cx = std::task::Context::from_waker(std::task::Waker::noop());
        match std::pin::Pin::new(&mut self.receipts[index]).poll(&mut cx) {
            std::task::Poll::Ready(outcome) => Some(outcome),
            std::task::Poll::Pending => None,
        }
    }

    fn offer_all(&mut self, records: &[&str]) {
        for record in records {
            self.offer(record);
        }
    }

    fn error(&mut self, index: usize) -> PublishError {
        self.result(index).expect("settled").expect_err("failed")
    }

    fn offset(&mut self, index: usize) -> u64 {
        self.result(index).expect("settled").expect("stored").offset.expect("an offset").get()
    }

    fn reopen(&mut self) {
        self.queue.stream_opened(64);
    }
}

fn names(frames: &[(u64, Vec<String>)]) -> Vec<&str> {
    frames.iter().flat_map(|(_, records)| records.iter().map(String::as_str)).collect()
}

#[test]
fn the_window_bounds_what_is_unanswered_and_a_response_makes_room() {
    let mut rig = Rig::acked(2);
    rig.offer_all(&["a", "b", "c", "d"]);
    assert_eq!(names(&rig.send_whole()), ["a", "b"]);
    rig.reply(1, stored(10)).unwrap();
    assert_eq!(names(&rig.send_whole()), ["c"]);
    assert_eq!(rig.result(0), Some(Ok(Published { shard: SHARD, offset: Some(Offset(10)) })));
    assert_eq!(rig.result(1), None);
}

#[test]
fn a_plain_batch_that_was_overtaken_in_a_failover_is_not_retried() {
    let mut rig = Rig::in_flight(&["a", "b", "c"]);
    rig.reply(1, refuse(ErrorCode::ShardUnavailable)).unwrap();
    rig.reply(2, stored(0)).unwrap();
    rig.reply(3, refuse(ErrorCode::NotLeader)).unwrap();
    assert!(matches!(rig.result(0), Some(Err(PublishError::Refused(_)))));
    rig.reopen();
    rig.queue.resume();
    assert_eq!(names(&rig.send_whole()), ["c"]);
}

#[test]
fn responses_must_match_the_oldest() {
    let mut rig = Rig::in_flight(&["a", "b"]);
    assert_eq!(rig.reply(2, stored(1)), Err(UnexpectedReply::NotOwed(RequestId(2))));
    rig.reply(1, stored(0)).unwrap();
    rig.reply(2, stored(1)).unwrap();
    assert_eq!(rig.reply(2, stored(1)), Err(UnexpectedReply::NotOwed(RequestId(2))));
}

#[test]
fn a_response_to_a_frame_that_was_not_sent_whole_is_a_violation() {
    let mut rig = Rig::acked(8);
    rig.offer("a");
    rig.send();
    rig.queue.bytes_written(FRAME - 1);
    assert!(rig.reply(1, stored(0)).is_err());
    rig.queue.bytes_written(1);
    assert!(rig.reply(1, stored(0)).is_ok());
}

#[test]
fn merged_sends_get_the_offsets_of_their_own_records() {
    let batch = BatchLimits { max_records: 3, max_bytes: 1 << 20, linger: Duration::ZERO };
    let mut rig = Rig::new(true, batch, 8);
    rig.offer_all(&["a", "b", "c", "d"]);
    let frames = rig.send_whole();
    assert_eq!(frames, [(1, vec!["a".into(), "b".into(), "c".into()]), (2, vec!["d".into()])]);
    rig.reply(1, stored(7)).unwrap();
    let offsets: Vec<_> = (0..3).map(|index| rig.offset(index)).collect();
    assert_eq!(offsets, [7, 8, 9]);
}

#[test]
fn different_keys_share_a_frame_but_not_with_unkeyed_records() {
    let mut rig = Rig::new(true, BatchLimits::default(), 8);
    rig.offer_keyed("a", Some("k1"));
    rig.offer_keyed("b", Some("k1"));
    rig.offer_keyed("c", Some("k2"));
    rig.offer("d");
    assert_eq!(Vec::from_iter(rig.send_whole().iter().map(|(_, records)| records.len())), [3, 1]);
}

#[test]
fn a_full_frame_goes_at_once_and_a_partial_one_lingers() {
    let batch = BatchLimits { max_records: 2, max_bytes: 1 << 20, linger: Duration::from_millis(5) };
    let mut rig = Rig::new(true, batch, 8);
    rig.offer("a");
    assert!(rig.send_whole().is_empty());
    assert_eq!(rig.queue.next_timeout(), Some(rig.now + batch.linger));
    rig.offer_all(&["b", "c"]);
    assert_eq!(names(&rig.send_whole()), ["a", "b"]);
    rig.now += batch.linger;
    assert_eq!(names(&rig.send_whole()), ["c"]);
    rig.offer("d");
    rig.queue.hurry(true);
    assert_eq!(names(&rig.send_whole()), ["d"]);
}

#[test]
fn a_lost_stream_leaves_whole_frames_unknown_and_sends_the_rest_again_in_order() {
    let mut rig = Rig::acked(8);
    rig.offer_all(&["a", "b", "c", "d"]);
    rig.send();
    // The transport takes all of a, part of b, and none of c and d.
    rig.queue.bytes_written(FRAME + FRAME / 2);
    rig.queue.stream_lost("cable cut");
    assert!(rig.error(0).is_outcome_unknown());
    assert_eq!(rig.result(1), None);
    rig.reopen();
    assert_eq!(rig.send_whole(), [(1, vec!["b".into()]), (2, vec!["c".into()]), (3, vec!["d".into()])]);
}

#[test]
fn a_stale_width_stops_sending_until_every_flight_has_landed_and_keeps_the_order() {
    let mut rig = Rig::acked(3);
    for record in ["a", "b", "c", "d"] {
        rig.offer_keyed(record, Some("k"));
    }
    rig.send_whole();
    rig.reply(1, stored(0)).unwrap();
    rig.reply(2, refuse(ErrorCode::StaleWidth)).unwrap();
    assert!(rig.send_whole().is_empty(), "nothing may overtake what came back");
    assert!(!rig.queue.needs_relook());
    rig.reply(3, refuse(ErrorCode::StaleWidth)).unwrap();
    assert!(rig.queue.needs_relook());
    let items = rig.queue.take_waiting();
    let order: Vec<_> = items.iter().map(|item| item.payloads.as_slice()[0].clone()).collect();
    assert_eq!(order, ["b", "c", "d"]);
    assert_eq!(items.iter().map(|item| item.returns).collect::<Vec<_>>(), [1, 1, 0]);
}

#[test]
fn a_width_that_never_fits_is_given_up() {
    let mut rig = Rig::acked(8);
    rig.offer_keyed("a", Some("k"));
    for round in 0..=REROUTES_MAX {
        assert_eq!(rig.send_whole().len(), 1, "round {round}");
        rig.reply(1, refuse(ErrorCode::StaleWidth)).unwrap();
        rig.reopen();
        rig.now = rig.queue.next_timeout().unwrap_or(rig.now);
    }
    let error = rig.error(0);
    assert_eq!(error.code(), Some(&ErrorCode::StaleWidth));
    assert!(!error.is_outcome_unknown());
}

#[test]
fn an_overloaded_broker_is_tried_again_after_the_time_it_named_and_given_up_in_the_end() {
    let mut rig = Rig::in_flight(&["a"]);
    let wait = Duration::from_secs(2);
    let Reply::Refused(refusal) = refuse(ErrorCode::Overloaded) else { unreachable!() };
    let busy = || Reply::Refused(Refusal { retry_after: Some(wait), ..refusal.clone() });
    rig.reply(1, busy()).unwrap();
    assert!(rig.send_whole().is_empty());
    assert_eq!(rig.queue.next_timeout(), Some(rig.now + wait));
    rig.now += wait;
    assert_eq!(rig.send_whole(), [(2, vec!["a".into()])]);
    rig.now += Duration::from_secs(4);
    rig.reply(2, busy()).unwrap();
    let error = rig.error(0);
    assert_eq!((error.retry_class(), error.is_outcome_unknown()), (RetryClass::RetryAfter, false));
}

#[test]
fn a_refused_identity_is_presented_again_once() {
    let mut rig = Rig::in_flight(&["a"]);
    rig.reply(1, refuse(ErrorCode::Unauthenticated)).unwrap();
    assert!(rig.queue.needs_relook());
    rig.reopen();
    rig.send_whole();
    rig.reply(1, refuse(ErrorCode::Unauthenticated)).unwrap();
    assert_eq!(rig.error(0).code(), Some(&ErrorCode::Unauthenticated));
}

#[test]
fn refusals_that_stay_are_final_and_say_whether_something_was_written() {
    let cases = [
        (ErrorCode::Forbidden, false),
        (ErrorCode::NotFound, false),
        (ErrorCode::LimitExceeded, false),
        (ErrorCode::QuorumTimeout, true),
        (ErrorCode::Storage, true),
    ];
    for (code, unknown) in cases {
        let mut rig = Rig::in_flight(&["a", "b"]);
        rig.reply(1, refuse(code.clone())).unwrap();
        let error = rig.error(0);
        assert_eq!((error.code(), error.is_outcome_unknown()), (Some(&code), unknown));
        rig.reply(2, stored(0)).unwrap();
        assert!(rig.result(1).unwrap().is_ok(), "one refusal leaves the stream open");
    }
}

#[test]
fn a_response_that_does_not_come_is_overdue_at_its_deadline() {
    let rig = Rig::in_flight(&["a"]);
    let due = rig.queue.next_timeout().unwrap();
    assert_eq!(due, rig.now + Duration::from_secs(30));
    assert!(!rig.queue.is_overdue(due - Duration::from_nanos(1)));
    assert!(rig.queue.is_overdue(due));
}

#[test]
fn unreachable_brokers_fail_only_what_has_waited_long_enough_and_a_bad_token_fails_all() {
    let mut rig = Rig::acked(8);
    rig.offer("old");
    rig.now += Duration::from_secs(5);
    rig.offer("new");
    let away = Error::Unreachable { broker: "b:1".into(), message: "silence".into() };
    rig.queue.cannot_send_or_wait(rig.now, &away, 0);
    assert_eq!(rig.result(0), Some(Err(PublishError::Unavailable(away))));
    assert_eq!(rig.result(1), None);
    let token = Error::Token { message: "gone".into() };
    rig.queue.cannot_send_or_wait(rig.now, &token, 0);
    let error = rig.error(1);
    assert_eq!((error.retry_class(), error.is_outcome_unknown()), (RetryClass::Fatal, false));
}

#[test]
fn unacknowledged_frames_leave_when_the_transport_has_them_and_count_as_lost_with_it() {
    let mut rig = Rig::new(false, BatchLimits::one_send_per_frame(), 1);
    rig.offer_all(&["a", "b", "c"]);
    assert_eq!(rig.send().len(), 3, "no window without answers");
    rig.queue.bytes_written(2 * FRAME);
    assert!(rig.queue.has_unconfirmed() && rig.queue.has_flights());
    rig.queue.stream_lost("cable cut");
    assert_eq!(rig.queue.take_lost(), 2);
    assert_eq!(rig.queue.take_lost(), 0);
    rig.reopen();
    assert_eq!(names(&rig.send_whole()), ["c"]);
    rig.queue.confirmed();
    assert!(!rig.queue.has_unconfirmed());
}

/// A small generator for arbitrary event sequences.
struct Xorshift(u64);

impl Xorshift {
    fn below(&mut self, bound: u64) -> u64 {
        self.0 ^= self.0 << 13;
        self.0 ^= self.0 >> 7;
        self.0 ^= self.0 << 17;
        self.0 % bound
    }
}

#[test]
fn arbitrary_responses_and_losses_settle_every_send_once_and_keep_the_order_of_what_is_stored() {
    for seed in 1..=300u64 {
        let mut random = Xorshift(seed.wrapping_mul(0x9e37_79b9_7f4a_7c15));
        let mut rig = Rig::acked(4);
        let mut outstanding: VecDeque<(u64, Vec<String>)> = VecDeque::new();
        let mut written_log: Vec<String> = Vec::new();
        let mut offered = 0;
        let mut refusing = false;
        for _ in 0..200 {
            match random.below(8) {
                0..=2 if offered < 40 => {
                    rig.offer_keyed(&format!("{offered:03}"), Some("k"));
                    offered += 1;
                }
                7 if random.below(4) == 0 => {
                    rig.queue.stream_lost("lost");
                    outstanding.clear();
                    rig.reopen();
                    refusing = false;
                }
                6 if random.below(3) == 0 => refusing = true,
                _ => {
                    outstanding.extend(rig.send_whole());
                    if let Some((request, records)) = outstanding.pop_front() {
                        // A stale width refuses everything that follows on the stream.
                        let reply = if refusing {
                            refuse(ErrorCode::StaleWidth)
                        } else {
                            written_log.extend(records);
                            stored(0)
                        };
                        rig.reply(request, reply).unwrap();
                    }
                    if rig.queue.needs_relook() {
                        rig.reopen();
                        refusing = false;
                    }
                }
            }
        }
        rig.queue.stream_lost("end");
        rig.reopen();
        rig.queue.stream_gone(rig.now, &PublishError::Closed, 0);
        assert!(written_log.is_sorted(), "seed {seed}: {written_log:?}");
        for index in 0..offered {
            let outcome = rig.result(index).expect("settled");
            let name = format!("{index:03}");
            let copies = written_log.iter().filter(|record| **record == name).count();
            match outcome {
                Ok(_) => assert_eq!(copies, 1, "seed {seed}: {name} is said to be written"),
                Err(error) if error.is_outcome_unknown() => assert!(copies <= 1, "seed {seed}: {name}"),
                Err(_) => assert_eq!(copies, 0, "seed {seed}: {name} is said not to be written"),
            }
        }
    }
}

#[test]
fn without_a_producer_records_with_ids_share_no_frame_with_others() {
    let mut rig = Rig::new(true, BatchLimits::default(), 8);
    rig.queue.hurry(true);
    let plain = || crate::Record::new("a");
    for record in [plain(), plain(), plain().id("1"), plain().id("2"), plain()] {
        rig.offer_record(&record);
    }
    assert_eq!(Vec::from_iter(rig.send().iter().map(|(_, records)| records.len())), [2, 2, 1]);
}
