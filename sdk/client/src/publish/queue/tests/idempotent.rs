use std::collections::HashMap;

use super::*;

const P1: ProducerId = ProducerId(71);
const P2: ProducerId = ProducerId(72);

/// Request, producer, sequence, records.
type Sent = (u64, ProducerId, u64, Vec<String>);

impl Rig {
    /// A queue with a producer, one send per frame.
    fn idempotent() -> Self {
        Self::idempotent_in(BatchLimits::one_send_per_frame())
    }

    fn idempotent_in(batch: BatchLimits) -> Self {
        let mut rig = Self::new(true, batch, 1_024);
        rig.queue.set_idempotent(true);
        rig.queue.start_producer(P1);
        rig
    }

    fn idempotent_in_flight(records: &[&str]) -> Self {
        let mut rig = Self::idempotent();
        rig.offer_all(records);
        rig.send_idempotent();
        rig
    }

    /// Starts every frame that may be sent, and has the transport take `whole` of them.
    fn send_idempotent_of(&mut self, whole: usize) -> Vec<Sent> {
        let mut sent = Vec::new();
        while let Some(frame) = self.queue.start_frame(self.now) {
            let records = frame.items.iter().flat_map(|item| item.payloads.as_slice());
            let text = records.map(|record| String::from_utf8_lossy(record).into_owned()).collect();
            let (producer, sequence) = frame.producer.expect("a number");
            sent.push((frame.request.get(), producer, sequence.get(), text));
            self.queue.frame_encoded(FRAME);
        }
        self.queue.bytes_written(sent.len().min(whole) * FRAME);
        sent
    }

    fn send_idempotent(&mut self) -> Vec<Sent> {
        self.send_idempotent_of(usize::MAX)
    }

    fn later(&mut self) {
        self.now = self.queue.next_timeout().unwrap_or(self.now).max(self.now);
    }
}

fn gap(expected: u64) -> Reply {
    Reply::Ended(ProducerEnd::SequenceGap { expected })
}

fn not_durable() -> Reply {
    let Reply::Refused(mut refusal) = refuse(ErrorCode::InvalidRequest) else { unreachable!() };
    refusal.reason = Some(NOT_DURABLE.to_owned());
    Reply::Refused(refusal)
}

fn sequences(sent: &[Sent]) -> Vec<(u64, &str)> {
    sent.iter().map(|(_, _, sequence, records)| (*sequence, records[0].as_str())).collect()
}

#[test]
fn frames_are_numbered_from_zero_in_order() {
    let mut rig = Rig::idempotent();
    rig.offer_all(&["a", "b", "c"]);
    let sent = rig.send_idempotent();
    assert_eq!(sequences(&sent), [(0, "a"), (1, "b"), (2, "c")]);
    assert!(sent.iter().all(|(_, producer, _, _)| *producer == P1));
    for (request, offset) in [(1, 10), (2, 11), (3, 12)] {
        rig.reply(request, stored(offset)).unwrap();
    }
    assert_eq!((rig.offset(0), rig.offset(2)), (10, 12));
}

#[test]
fn a_lost_connection_sends_the_same_frames_again_in_order_and_new_ones_behind_them() {
    let batch = BatchLimits { max_records: 2, max_bytes: 1 << 20, linger: Duration::ZERO };
    let mut rig = Rig::idempotent_in(batch);
    rig.offer_all(&["a", "b", "c"]);
    let before = rig.send_idempotent_of(1);
    rig.queue.stream_lost("cable cut");
    assert!((0..3).all(|index| rig.result(index).is_none()), "nothing is settled by a loss");
    rig.offer_all(&["d", "e"]);
    rig.reopen();
    let after = rig.send_idempotent();
    assert_eq!(after[..2], before[..], "the same records under the same numbers");
    assert_eq!(after[2], (3, P1, 2, vec!["d".to_owned(), "e".to_owned()]));
    // The first had been written, the second not.
    rig.reply(1, stored(4)).unwrap();
    rig.reply(2, stored(6)).unwrap();
    rig.reply(3, stored(7)).unwrap();
    assert_eq!((0..5).map(|index| rig.offset(index)).collect::<Vec<_>>(), [4, 5, 6, 7, 8]);
}

#[test]
fn no_more_frames_are_open_than_the_shard_remembers() {
    let mut rig = Rig::idempotent();
    for number in 0..100 {
        rig.offer(&number.to_string());
    }
    assert_eq!(rig.send_idempotent().len(), 64);
    rig.reply(1, stored(0)).unwrap();
    assert_eq!(rig.send_idempotent().len(), 1);
}

#[test]
fn what_was_refused_for_now_and_what_came_behind_it_goes_again_in_order() {
    let mut rig = Rig::idempotent_in_flight(&["a", "b", "c"]);
    rig.reply(1, refuse(ErrorCode::Overloaded)).unwrap();
    assert!(rig.send_idempotent().is_empty(), "nothing may pass what came back");
    rig.reply(2, gap(0)).unwrap();
    // A shard does not know a producer until it accepts one of its frames.
    rig.reply(3, Reply::Ended(ProducerEnd::UnknownProducer)).unwrap();
    rig.later();
    assert_eq!(sequences(&rig.send_idempotent()), [(0, "a"), (1, "b"), (2, "c")]);
}

#[test]
fn an_unknown_outcome_is_retried_with_the_same_sequence() {
    for code in [ErrorCode::QuorumTimeout, ErrorCode::Storage, ErrorCode::Unacknowledged] {
        let mut rig = Rig::idempotent_in_flight(&["a", "b"]);
        rig.reply(1, refuse(code.clone())).unwrap();
        rig.reply(2, stored(1)).unwrap();
        assert_eq!(rig.result(0), None, "{code}");
        rig.later();
        assert_eq!(sequences(&rig.send_idempotent()), [(0, "a")]);
        // This offset precedes records acknowledged since, so it is impossible.
        let contradiction = Err(UnexpectedReply::Contradiction(RequestId(3)));
        assert_eq!(rig.reply(3, stored(1)), contradiction, "{code}");
        rig.reply(3, stored(0)).unwrap();
        assert_eq!((rig.offset(0), rig.offset(1)), (0, 1));
    }
}

#[test]
fn a_final_refusal_leaves_its_number_to_what_is_behind_it() {
    let mut rig = Rig::idempotent_in_flight(&["a", "b", "c"]);
    rig.reply(1, stored(0)).unwrap();
    rig.reply(2, refuse(ErrorCode::LimitExceeded)).unwrap();
    let error = rig.error(1);
    assert_eq!((error.code(), error.is_outcome_unknown()), (Some(&ErrorCode::LimitExceeded), false));
    rig.offer("d");
    assert!(rig.send_idempotent().is_empty());
    rig.reply(3, gap(1)).unwrap();
    assert_eq!(sequences(&rig.send_idempotent()), [(1, "c"), (2, "d")]);
}

#[test]
fn a_final_refusal_of_what_may_be_written_is_unknown_and_takes_the_producer_with_it() {
    let mut rig = Rig::idempotent();
    rig.offer_all(&["a", "b"]);
    rig.send_idempotent_of(1);
    rig.queue.stream_lost("lost");
    rig.reopen();
    rig.send_idempotent();
    rig.reply(1, refuse(ErrorCode::Forbidden)).unwrap();
    let error = rig.error(0);
    assert_eq!((error.code(), error.is_outcome_unknown()), (Some(&ErrorCode::Forbidden), true));
    rig.reply(2, gap(0)).unwrap();
    assert!(rig.queue.needs_relook() && rig.queue.wants_producer());
    rig.queue.start_producer(P2);
    rig.reopen();
    assert_eq!(rig.send_idempotent(), [(1, P2, 0, vec!["b".to_owned()])]);
}

#[test]
fn each_end_of_a_producer_is_typed_and_says_what_is_unknown() {
    let ends = [
        ProducerEnd::SequenceGap { expected: 0 },
        ProducerEnd::SequenceExpired,
        ProducerEnd::UnknownProducer,
        ProducerEnd::SequenceReused,
    ];
    for reason in ends {
        let mut rig = Rig::idempotent();
        rig.offer_all(&["a", "b", "c", "d", "e"]);
        // When resent, b may have been written; the rest have not.
        rig.send_idempotent_of(2);
        rig.reply(1, stored(0)).unwrap();
        rig.queue.stream_lost("lost");
        rig.reopen();
        rig.send_idempotent_of(3);
        rig.offer("f");
        rig.reply(1, Reply::Ended(reason)).unwrap();
        let ended = |outcome_unknown| PublishError::ProducerEnded { reason, outcome_unknown };
        assert_eq!(rig.error(1), ended(true));
        assert_eq!(rig.error(5), ended(false), "what waited is not sent");
        // A frame in flight can still get a response.
        rig.reply(2, Reply::Ended(ProducerEnd::SequenceGap { expected: 1 })).unwrap();
        assert_eq!(rig.error(2), ended(false));
        rig.queue.stream_lost("lost");
        // The transport took all of d, but not of e.
        assert_eq!((rig.error(3), rig.error(4)), (ended(true), ended(false)));
        rig.offer("g");
        assert_eq!(rig.error(6), ended(false));
        assert!(!rig.queue.has_waiting());
        assert!(ended(true).is_outcome_unknown());
        assert_eq!(ended(false).retry_class(), RetryClass::Fatal);
    }
}

#[test]
fn responses_that_contradict_themselves_are_violations_and_change_nothing() {
    let mut rig = Rig::idempotent_in_flight(&["a", "b"]);
    rig.reply(1, stored(50)).unwrap();
    let contradiction = Err(UnexpectedReply::Contradiction(RequestId(2)));
    assert_eq!(rig.reply(2, stored(50)), contradiction, "an offset that is taken");
    assert_eq!(rig.reply(2, stored(3)), contradiction, "an offset that goes back");
    assert_eq!(rig.reply(2, gap(1)), contradiction, "its own number is expected");
    assert_eq!(rig.reply(2, gap(9)), contradiction, "a later number is expected");
    assert_eq!(rig.reply(1, stored(50)), Err(UnexpectedReply::NotOwed(RequestId(1))), "twice");
    assert_eq!(rig.reply(7, stored(51)), Err(UnexpectedReply::NotOwed(RequestId(7))), "never sent");
    assert_eq!(rig.result(1), None);
    rig.queue.stream_lost("a violation");
    rig.reopen();
    assert_eq!(sequences(&rig.send_idempotent()), [(1, "b")]);
    rig.reply(1, stored(51)).unwrap();
    assert_eq!(rig.offset(1), 51);
    let mut plain = Rig::in_flight(&["a"]);
    let handled = plain.reply(1, Reply::Ended(ProducerEnd::UnknownProducer));
    assert_eq!(handled, Err(UnexpectedReply::Contradiction(RequestId(1))), "there was no number");
}

#[test]
fn a_stream_that_keeps_no_producers_gets_the_same_records_without_idempotence() {
    let mut rig = Rig::idempotent_in_flight(&["a", "b"]);
    rig.offer("c");
    rig.reply(1, not_durable()).unwrap();
    rig.reply(2, not_durable()).unwrap();
    assert_eq!(names(&rig.send_whole()), ["a", "b", "c"]);
    rig.queue.set_idempotent(true);
    assert!(!rig.queue.wants_producer(), "it is not asked again");
    // If idempotence is required, the refusal is reported.
    let mut rig = Rig::idempotent();
    rig.queue.rules.may_fall_back = false;
    rig.offer("a");
    rig.send_idempotent();
    rig.reply(1, not_durable()).unwrap();
    assert_eq!(rig.error(0).code(), Some(&ErrorCode::InvalidRequest));
}

#[test]
fn at_the_deadline_what_may_be_written_is_unknown_and_the_rest_goes_on_with_another_producer() {
    let away = Error::Unreachable { broker: "b:1".into(), message: "silence".into() };
    let mut rig = Rig::idempotent();
    rig.offer_all(&["a", "b"]);
    rig.send_idempotent_of(1);
    rig.now += Duration::from_secs(40);
    rig.offer("c");
    rig.queue.stream_lost("lost");
    rig.queue.cannot_send_or_wait(rig.now, &away, 0);
    assert_eq!((rig.result(0), rig.result(1)), (None, None));
    assert_eq!(rig.queue.try_until(), Some(rig.now + Duration::from_secs(20)));
    rig.now += Duration::from_secs(20);
    rig.queue.cannot_send_or_wait(rig.now, &away, 0);
    assert!(rig.error(0).is_outcome_unknown());
    assert_eq!(rig.error(1), PublishError::Unavailable(away));
    assert_eq!(rig.result(2), None);
    assert!(rig.queue.wants_producer());
    rig.queue.start_producer(P2);
    rig.reopen();
    rig.later();
    assert_eq!(rig.send_idempotent(), [(1, P2, 0, vec!["c".to_owned()])]);
}

#[test]
fn at_the_deadline_what_was_never_sent_leaves_no_hole() {
    let away = Error::Unreachable { broker: "b:1".into(), message: "silence".into() };
    let mut rig = Rig::idempotent();
    rig.offer("a");
    rig.now += Duration::from_secs(30);
    rig.offer("b");
    assert_eq!(rig.send_idempotent_of(0).len(), 2);
    rig.queue.stream_lost("lost");
    rig.now += Duration::from_secs(30);
    rig.queue.cannot_send_or_wait(rig.now, &away, 0);
    assert_eq!(rig.error(0), PublishError::Unavailable(away));
    rig.reopen();
    rig.later();
    assert_eq!(rig.send_idempotent(), [(1, P1, 0, vec!["b".to_owned()])]);
}

#[test]
fn a_response_is_not_waited_for_beyond_the_deadline() {
    let mut rig = Rig::idempotent();
    rig.offer("a");
    rig.now += Duration::from_secs(50);
    rig.send_idempotent();
    assert_eq!(rig.queue.next_timeout(), Some(rig.now + Duration::from_secs(10)));
    rig.queue.stream_lost("lost");
    rig.now += Duration::from_secs(12);
    rig.reopen();
    rig.send_idempotent();
    assert_eq!(rig.queue.next_timeout(), Some(rig.now + ATTEMPT_MIN));
}

#[test]
fn a_stream_that_a_starting_broker_does_not_know_yet_is_waited_for() {
    let gone = PublishError::Refused(crate::topology::unknown_name(felix_wire::client::ShardKind::Stream));
    let mut rig = Rig::idempotent_in_flight(&["a"]);
    rig.queue.stream_lost("lost");
    rig.queue.stream_gone(rig.now, &gone, 0);
    rig.now += Duration::from_secs(29);
    rig.queue.stream_gone(rig.now, &gone, 0);
    assert_eq!(rig.result(0), None);
    rig.reopen();
    rig.later();
    rig.send_idempotent();
    rig.reply(1, refuse(ErrorCode::NotFound)).unwrap();
    assert_eq!(rig.result(0), None);
    rig.now += Duration::from_secs(1);
    rig.queue.stream_gone(rig.now, &gone, 0);
    assert!(rig.error(0).is_outcome_unknown());
}

#[test]
fn other_shards_or_a_broker_without_producers_leave_unknown_only_what_may_be_written() {
    for plain in [false, true] {
        let mut rig = Rig::idempotent();
        rig.offer_all(&["a", "b"]);
        rig.send_idempotent_of(1);
        rig.offer("c");
        rig.queue.stream_lost("lost");
        if plain {
            rig.queue.set_idempotent(false);
            rig.reopen();
            assert_eq!(names(&rig.send_whole()), ["b", "c"]);
        } else {
            let waiting = rig.queue.take_waiting();
            let left: Vec<_> = waiting.iter().map(|item| item.payloads.as_slice()[0].clone()).collect();
            assert_eq!(left, ["b", "c"]);
        }
        assert!(rig.error(0).is_outcome_unknown());
    }
}

/// A model of a shard that checks producers' sequence numbers.
#[derive(Default)]
struct Shard {
    log: Vec<String>,
    producers: HashMap<ProducerId, Vec<(u64, Vec<String>)>>,
}

impl Shard {
    fn append(&mut self, producer: ProducerId, sequence: u64, records: &[String]) -> Reply {
        if sequence > 0 && !self.producers.contains_key(&producer) {
            return Reply::Ended(ProducerEnd::UnknownProducer);
        }
        let batches = self.producers.entry(producer).or_default();
        let expected = batches.len() as u64;
        if let Some((base, first)) = batches.get(sequence as usize) {
            if first != records {
                return Reply::Ended(ProducerEnd::SequenceReused);
            }
            if expected - sequence > 64 {
                return Reply::Ended(ProducerEnd::SequenceExpired);
            }
            return stored(*base);
        }
        if sequence > expected {
            return gap(expected);
        }
        let base = self.log.len() as u64;
        batches.push((base, records.to_vec()));
        self.log.extend_from_slice(records);
        stored(base)
    }
}

/// What the broker does with the next frame it reads.
fn act(shard: &mut Shard, random: &mut Xorshift, (_, producer, sequence, records): &Sent) -> Option<Reply> {
    match random.below(16) {
        0 => Some(refuse(ErrorCode::Overloaded)),
        1 => Some(refuse(ErrorCode::Forbidden)),
        2 => Some(refuse(ErrorCode::QuorumTimeout)),
        3 => {
            shard.append(*producer, *sequence, records);
            Some(refuse(ErrorCode::QuorumTimeout))
        }
        4 => {
            // Written, and the reply is lost with the connection.
            shard.append(*producer, *sequence, records);
            None
        }
        _ => Some(shard.append(*producer, *sequence, records)),
    }
}

#[test]
fn arbitrary_acks_and_losses_store_idempotent_sends_at_most_once_and_in_order() {
    for seed in 1..=400u64 {
        let mut random = Xorshift(seed.wrapping_mul(0x9e37_79b9_7f4a_7c15));
        let batch = BatchLimits { max_records: 3, max_bytes: 1 << 20, linger: Duration::ZERO };
        let mut rig = Rig::idempotent_in(batch);
        let mut shard = Shard::default();
        let mut outstanding: VecDeque<Sent> = VecDeque::new();
        let (mut offered, mut producers) = (0, 100);
        let mut reconnect = |rig: &mut Rig| {
            if rig.queue.wants_producer() {
                producers += 1;
                rig.queue.start_producer(ProducerId(producers));
            }
            rig.reopen();
        };
        let away = Error::lost("away");
        for step in 0..400 {
            // Finally, time passes until all retries have ended.
            let ending = step > 300;
            rig.now += Duration::from_millis(if ending { 5_000 } else { 20 });
            match random.below(10) {
                0..=3 if offered < 90 => {
                    rig.offer_keyed(&format!("{offered:03}"), Some("k"));
                    offered += 1;
                }
                4 if ending || random.below(4) == 0 => {
                    rig.queue.stream_lost("lost");
                    outstanding.clear();
                    rig.queue.cannot_send_or_wait(rig.now, &away, 0);
                    reconnect(&mut rig);
                }
                _ => {
                    let whole = if random.below(8) == 0 { 1 } else { usize::MAX };
                    let sent = rig.send_idempotent_of(whole);
                    outstanding.extend(sent.into_iter().take(whole));
                    if whole == 1 {
                        rig.queue.stream_lost("lost in a frame");
                        // The broker may still read frames that were written whole.
                        for sent in outstanding.drain(..) {
                            if random.below(2) == 0 {
                                act(&mut shard, &mut random, &sent);
                            } else {
                                break;
                            }
                        }
                        rig.reopen();
                    }
                    if let Some(sent) = outstanding.pop_front() {
                        match act(&mut shard, &mut random, &sent) {
                            Some(reply) => rig.reply(sent.0, reply).unwrap(),
                            None => {
                                rig.queue.stream_lost("lost");
                                outstanding.clear();
                                rig.reopen();
                            }
                        }
                    }
                    if rig.queue.needs_relook() {
                        reconnect(&mut rig);
                    }
                }
            }
        }
        rig.queue.stream_lost("end");
        rig.queue.cannot_send_or_wait(rig.now + Duration::from_secs(60), &away, 0);
        check(seed, &mut rig, &shard, offered);
    }
}

/// Checks that every send has a correct result, and is stored at most once and in order.
fn check(seed: u64, rig: &mut Rig, shard: &Shard, offered: usize) {
    assert!(shard.log.is_sorted(), "seed {seed}: {:?}", shard.log);
    for index in 0..offered {
        let outcome = rig.result(index).unwrap_or_else(|| panic!("seed {seed}: {index} is not settled"));
        let name = format!("{index:03}");
        let copies = shard.log.iter().filter(|record| **record == name).count();
        match outcome {
            Ok(published) => {
                let offset = published.offset.unwrap().get() as usize;
                assert_eq!(shard.log[offset], name, "seed {seed}");
                assert_eq!(copies, 1, "seed {seed}: {name}");
            }
            Err(error) if error.is_outcome_unknown() => assert!(copies <= 1, "seed {seed}: {name}"),
            Err(error) => assert_eq!(copies, 0, "seed {seed}: {name}: {error}"),
        }
    }
}

#[test]
fn a_frame_of_duplicates_passes_its_number_on_unless_a_later_frame_may_still_arrive() {
    let duplicate = || {
        Reply::Deduplicated(Duplicates {
            base: None,
            records: vec![Duplicate { index: 0, offset: Some(Offset(4)), earlier: None }],
        })
    };
    let mut rig = Rig::idempotent_in_flight(&["a", "b", "c"]);
    for (request, reply) in [(1, duplicate()), (2, gap(0)), (3, gap(0))] {
        rig.reply(request, reply).unwrap();
    }
    assert_eq!(rig.offset(0), 4);
    assert_eq!(sequences(&rig.send_idempotent()), [(0, "b"), (1, "c")]);
    rig.reply(4, duplicate()).unwrap();
    rig.queue.stream_lost("reset");
    rig.queue.start_producer(P2);
    rig.reopen();
    assert_eq!(rig.send_idempotent(), [(1, P2, 0, vec!["c".to_owned()])]);
}

#[test]
fn an_invalid_record_fails_only_its_own_send_and_the_others_keep_their_order() {
    let mut rig = Rig::idempotent_in(BatchLimits { max_records: 4, ..BatchLimits::default() });
    rig.queue.hurry(true);
    let values = ["a", "invalid", "b", "c", "d", "e", "f", "g", "invalid", "h", "invalid", "i", "j"];
    for value in values {
        rig.offer_record(&crate::Record::new(value));
    }
    let (mut expected, mut end) = (0, 0);
    for _round in values {
        for (request, _, sequence, records) in rig.send_idempotent() {
            let reply = if records.iter().any(|record| record.contains("invalid")) {
                refuse(ErrorCode::InvalidRequest)
            } else if sequence == expected {
                let base = end;
                (expected, end) = (expected + 1, end + records.len() as u64);
                stored(base)
            } else {
                gap(expected)
            };
            rig.reply(request, reply).unwrap();
        }
    }
    let (invalid, valid): (Vec<_>, Vec<_>) = (0..values.len()).partition(|at| values[*at] == "invalid");
    assert_eq!(Vec::from_iter(valid.into_iter().map(|at| rig.offset(at))), Vec::from_iter(0..10));
    assert!(invalid.into_iter().all(|at| matches!(rig.error(at), PublishError::Refused(_))));
}

#[test]
fn a_send_does_not_expire_with_an_older_one_in_its_frame() {
    let mut rig = Rig::idempotent_in(BatchLimits { max_records: 2, ..BatchLimits::default() });
    rig.queue.hurry(true);
    rig.offer("old");
    rig.now += Duration::from_secs(61);
    rig.offer_all(&["a", "b", "c"]);
    assert_eq!(sequences(&rig.send_idempotent()), [(0, "old"), (1, "b")]);
    rig.reply(1, refuse(ErrorCode::Overloaded)).unwrap();
    rig.reply(2, gap(0)).unwrap();
    assert!(matches!(rig.error(0), PublishError::Refused(_)));
    rig.later();
    assert_eq!(sequences(&rig.send_idempotent()), [(0, "a"), (1, "c")]);
}
