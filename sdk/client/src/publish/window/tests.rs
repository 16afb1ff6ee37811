use felix_wire::id::Offset;

use super::*;
use crate::publish::queue::Reply;

const WINDOW: BundleWindow = BundleWindow { batches: 1_024, bytes: 1 << 20 };

fn ack(id: RequestId) -> Response {
    Response::new(id, Reply::Stored { offset: Some(Offset(0)) })
}

fn ms(millis: u64) -> Duration {
    Duration::from_millis(millis)
}

#[test]
fn each_shard_gets_its_responses_in_order_and_waits_for_no_other_shard() {
    let now = Instant::now();
    let mut window = Window::new(WINDOW, 2, now);
    let ids = [(0, 1), (0, 2), (0, 3), (1, 1)]
        .map(|(shard, request)| window.send(shard, RequestId(request), 1, 10, now));
    let mut respond = |id| {
        window.handle_response(ack(id), now).map(|next| next.map(|(shard, next)| (shard, next.request.get())))
    };
    assert_eq!(respond(ids[2]), Ok(None));
    assert_eq!(respond(ids[2]), Err(UnexpectedReply::NotOwed(ids[2])));
    assert_eq!(respond(ids[3]), Ok(Some((1, 1))));
    assert_eq!(respond(ids[1]), Ok(None));
    assert_eq!(respond(ids[0]), Ok(Some((0, 1))));
    for unknown in [ids[0], ids[3], RequestId(4), RequestId(u64::MAX)] {
        assert_eq!(respond(unknown), Err(UnexpectedReply::NotOwed(unknown)));
    }
    let early = std::iter::from_fn(|| window.take_early(0, now)).map(|next| next.request.get());
    assert_eq!(early.collect::<Vec<_>>(), [2, 3]);
    assert!(window.is_empty() && window.has_room(1 << 20));
}

#[test]
fn a_lone_record_never_waits_however_slow_the_acks() {
    let mut now = Instant::now();
    let mut window = Window::new(WINDOW, 1, now);
    for request in 1..=3 {
        let id = window.send(0, RequestId(request), 1, 10, now);
        let sent_at = now;
        now += ms(500);
        window.handle_response(ack(id), now).unwrap();
        assert_eq!(window.due(0), sent_at);
    }
}

#[test]
fn a_busy_publisher_gathers_for_half_of_each_shards_own_latency() {
    let start = Instant::now();
    let mut window = Window::new(WINDOW, 4, start);
    let ids = [0, 1, 2].map(|shard| window.send(shard, RequestId(1), 100, 10, start));
    for (id, latency) in ids.into_iter().zip([1, 10, 5_000]) {
        window.handle_response(ack(id), start + ms(latency)).unwrap();
    }
    assert_eq!([0, 1, 2, 3].map(|shard| window.due(shard) - start), [ms(0), ms(5), GATHER_TIME, ms(0)]);
}

#[test]
fn it_takes_many_stalled_shards_to_clog_the_window() {
    let (start, share) = (Instant::now(), share(WINDOW));
    let mut window = Window::new(WINDOW, 48, start);
    for shard in 0..16 {
        assert!(window.has_room(share.bytes));
        assert_eq!(window.is_clogged(start + STALLED_AFTER), shard >= 8);
        window.send(shard, RequestId(1), 1, share.bytes, start);
    }
    assert!(!window.has_room(1) && !window.is_clogged(start + STALLED_AFTER / 2));
}
