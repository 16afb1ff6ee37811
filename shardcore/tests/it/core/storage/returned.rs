//! Logs that a core is ordered to release and gets back before the release completes, as another core sees their
//! shards.

use felix_datapath::shard::request::Reply;

use super::caches::{cache_route, call, open, put};
use super::*;

/// Orders the first core to release a shard's `logs` logs while its disk is slow, then makes it the leader again before
/// it has finished.
fn away_and_back(broker: &mut TestBroker, route: &StreamRoute, logs: usize) {
    let named = |version, owner| {
        let route = Arc::new(StreamRoute { owners: vec![owner], ..route.clone() });
        ToCore::Routes(Arc::new(Routes::new(version, [route], [Arc::from("t")])))
    };
    for key in route.log_keys(ShardIndex(0)) {
        broker.order(0, LogOrder::Release { key });
    }
    broker.disk.choose_faults(|_| Some(Fault::Stall(Duration::from_millis(100))));
    broker.cores[0].handle_admin(broker.now, named(100, Owner::Nobody { reason: "moving" }));
    broker.run(Duration::from_millis(20));
    assert!(broker.admin_events.is_empty(), "it has not gone");
    let here = Owner::Here { core: CoreId(0), generation: Generation(1) };
    broker.cores[0].handle_admin(broker.now, named(101, here));
    let mut came_back = 0;
    for _ in 0..100 {
        broker.run(Duration::from_millis(20));
        for event in std::mem::take(&mut broker.admin_events) {
            // Respond as the `LogRegistry` would.
            if let FromCore::LogReleased { key, volume, source } = event {
                broker.order(0, LogOrder::Open { key, volume, source });
                came_back += 1;
            }
        }
    }
    assert_eq!(came_back, logs);
    broker.disk.choose_faults(|_| None);
    broker.outputs.clear();
}

#[test]
fn a_durable_shard_that_is_back_before_its_log_has_gone_is_served() {
    let mut broker = TestBroker::leading(Fsync::OnCommit, 1);
    let route = broker.route(Owner::Nobody { reason: "moving" });
    away_and_back(&mut broker, &route, 1);
    assert_eq!(broker.stored(1, None), 1);
    assert_eq!(broker.read(0, 0), [0, 1]);
}

#[test]
fn a_cache_that_is_back_before_its_logs_have_gone_is_served() {
    let mut broker = open(Fsync::OnCommit);
    assert_eq!(call(&mut broker, put(1, b"value")), Reply::Written);
    away_and_back(&mut broker, &cache_route(), 2);
    assert_eq!(call(&mut broker, put(1, b"value")), Reply::Written);
}
