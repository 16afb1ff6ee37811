use super::*;

fn queues(count: usize) -> Vec<Rig> {
    let backlog = Arc::<Backlog>::default();
    let queue = |_| {
        let mut rig = Rig::acked(64);
        rig.queue.rules.batch = BatchLimits::default();
        rig.queue.set_backlog(backlog.clone());
        rig
    };
    (0..count).map(queue).collect()
}

/// The application sends a record every 5 us. As measured on a 2 GHz Xeon, the core takes 30 us for a request and 4 us
/// for a record. A sync takes 1 ms.
#[test]
fn keyed_records_on_48_shards_make_requests_of_at_least_24() {
    let (mut queues, micros, record) = (queues(48), Duration::from_micros, "x".repeat(870));
    let (mut now, mut acks) = (Instant::now(), VecDeque::<(Instant, usize, u64)>::new());
    let (mut core_free_at, mut requests, mut records) = (now, 0, 0);
    for step in 0..2_000 {
        now += micros(100);
        queues.iter_mut().for_each(|rig| rig.now = now);
        (0..20).for_each(|index| queues[(20 * step + index) % 48].offer(&record));
        while let Some((_, shard, request)) = acks.pop_front_if(|(due, ..)| *due <= now) {
            queues[shard].reply(request, stored(0)).unwrap();
        }
        for (shard, rig) in queues.iter_mut().enumerate() {
            for (request, sent) in rig.send_whole() {
                core_free_at = core_free_at.max(now) + micros(30 + 4 * sent.len() as u64);
                acks.push_back((core_free_at + micros(1_000), shard, request));
                (requests, records) = (requests + 1, records + sent.len());
            }
        }
    }
    assert!(records > 37_000 && records >= 24 * requests, "{records} records in {requests} requests");
}

#[test]
fn a_stalled_shard_delays_no_lone_record_and_a_busy_shard_only_briefly() {
    let [stalled, rig] = &mut queues(2)[..] else { unreachable!() };
    (0..500).for_each(|_| stalled.offer("bulk"));
    stalled.send_whole();
    for request in 1..=3 {
        rig.offer("lone");
        assert_eq!(rig.send_whole().len(), 1);
        rig.reply(request, stored(0)).unwrap();
    }
    let offer_two = |rig: &mut Rig| {
        (0..2).for_each(|_| rig.offer("busy"));
        assert_eq!((rig.send_whole().len(), rig.queue.next_timeout()), (0, Some(rig.now + GATHER_TIME)));
    };
    offer_two(rig);
    rig.now += GATHER_TIME;
    assert_eq!(rig.send_whole().len(), 1);
    offer_two(rig);
    stalled.queue.stream_lost("reset");
    assert!(rig.queue.gathering().unwrap().has_changed().unwrap());
    assert_eq!(rig.send_whole().len(), 1);
}
