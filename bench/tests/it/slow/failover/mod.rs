//! Three real brokers under checked load, while they are killed, paused and partitioned.
//!
//! In every test, `health` checks that the cluster's health agrees with its clients.
//! `FELIX_LEADER_KILLS` sets the number of kills. A failed test keeps its directory and prints the path.

mod cloud;
mod cluster;
mod healing;
pub mod health;
mod jobs;
mod keys;
mod load;
pub mod network;
mod pairs;
mod streams;
mod volumes;

use std::time::Duration;

use felix_sdk::{Bytes, ErrorCode, Idempotence};
use rustix::process::Signal;

use self::cluster::{CACHE, Cluster, NODES, STREAMS};
use self::load::Load;
use crate::support::is_long;

/// A cluster is replaced after this many kills, which bounds its files and histories.
const KILLS_PER_CLUSTER: usize = 20;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nothing_acknowledged_is_lost_when_leaders_are_killed() {
    let kills = std::env::var("FELIX_LEADER_KILLS").map_or(2, |kills| kills.parse().unwrap());
    for first in (0..kills).step_by(KILLS_PER_CLUSTER) {
        let cluster = Cluster::start().await;
        let load = Load::start(&cluster).await;
        for kill in first..kills.min(first + KILLS_PER_CLUSTER) {
            let leader = cluster.leader(STREAMS[kill % STREAMS.len()]);
            // Every other leader restarts at once, which races with its failover.
            if kill % 2 == 0 {
                cluster.hold_restarts();
            }
            cluster.signal(leader, Signal::KILL);
            load.advance(&format!("kill {kill}, of broker {leader}")).await;
            cluster.heal().await;
        }
        load.check().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_paused_leader_is_replaced_and_rejoins() {
    let cluster = Cluster::start().await;
    let load = Load::start(&cluster).await;
    for stream in &STREAMS[..if is_long() { 2 } else { 1 }] {
        cluster.signal(cluster.leader(stream), Signal::STOP);
        load.advance("SIGSTOP").await;
        cluster.heal().await;
    }
    load.check().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn without_a_majority_a_write_says_whether_it_may_be_stored() {
    let cluster = Cluster::start().await;
    let load = Load::start(&cluster).await;
    let leader = cluster.leader("orders");
    let client = cluster.client(leader).await;
    let publisher = client.publisher("orders").idempotent(Idempotence::Off).open().await.unwrap();
    let publish = async |record: &'static str| publisher.send(record, None::<Bytes>).await.unwrap().await;
    publish("before").await.unwrap();
    for follower in (0..NODES).filter(|node| *node != leader) {
        cluster.signal(follower, Signal::STOP);
    }
    let pending = publish("pending").await.unwrap_err();
    assert!(pending.is_outcome_unknown() && pending.code() == Some(&ErrorCode::QuorumTimeout), "{pending:?}");
    let rejected = publish("rejected").await.unwrap_err();
    assert!(
        !rejected.is_outcome_unknown() && rejected.code() == Some(&ErrorCode::ShardUnavailable),
        "{rejected:?}"
    );
    cluster.heal().await;
    load.advance("the majority's return").await;
    load.check().await;
    let stored = cluster.felix("sub orders --from earliest --until-end").unwrap();
    assert!(["before\n", "before\npending\n"].contains(&&*stored), "{stored}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn shards_serve_without_the_control_plane_and_survive_full_restarts() {
    let cluster = Cluster::start().await;
    let load = Load::start(&cluster).await;
    cluster.hold_restarts();
    cluster.kill_control_plane();
    load.advance("the control plane's death").await;
    for signal in [Signal::KILL, Signal::TERM] {
        (0..NODES).for_each(|node| cluster.signal(node, signal));
        cluster.heal().await;
        load.advance(&format!("a full restart by {signal:?}")).await;
    }
    load.check().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_wiped_follower_cannot_make_the_cluster_forget() {
    let cluster = Cluster::start().await;
    let load = Load::start(&cluster).await;
    let leader = cluster.leader(STREAMS[0]);
    let (wiped, behind) = ((leader + 1) % NODES, (leader + 2) % NODES);
    cluster.signal(behind, Signal::STOP);
    load.advance("the pause of one follower").await;

    // Of the two brokers with the latest records, one loses them and the other is unreachable.
    cluster.signal(leader, Signal::STOP);
    cluster.wipe(wiped).await;
    cluster.signal(behind, Signal::CONT);
    let log = cluster.client(behind).await.log(STREAMS[0]).unwrap();
    let page = log.read(0, felix_sdk::Offset(0), felix_sdk::PageLimits::default()).await;
    assert!(page.is_err(), "an empty and an outdated replica formed a majority");
    cluster.signal(leader, Signal::CONT);
    load.advance("the return of the intact replica").await;
    cluster.heal().await;
    load.check().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn commands_and_idle_subscribers_work_while_any_one_broker_is_down() {
    let cluster = Cluster::start().await;
    for down in 0..NODES {
        let before = cluster.node(down);
        let mut idle = cluster.client(down).await.subscribe("orders").open().await.unwrap();
        cluster.kill(down);
        let publisher = cluster.client((down + 1) % NODES).await.publisher("orders").open().await.unwrap();
        for key in 0..20 {
            publisher.send(key.to_string(), Bytes::from(key.to_string())).await.unwrap().await.unwrap();
            let event = cluster::within("a record", idle.next()).await.unwrap().unwrap();
            assert_eq!(event.payload, key.to_string());
        }
        let lines = |command| cluster.felix(command).unwrap().lines().count();
        assert_eq!(lines("sub orders --from earliest --until-end"), 20 * (down + 1));
        assert_eq!(lines("group poll orders workers --ack --until-empty"), 20);
        assert_eq!(cluster.felix(&format!("counter add {CACHE} n 1")).unwrap(), format!("{}\n", down + 1));
        cluster.heal().await;
        let after = cluster.node(down);
        assert_eq!(after, felix_bench::Node { pid: after.pid, ..before });
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_dead_leader_that_cannot_be_replaced_is_reported_as_unavailable() {
    let cluster = Cluster::start().await;
    let leader = cluster.leader("orders");
    cluster.hold_restarts();
    cluster.kill_control_plane();
    cluster.signal(leader, Signal::KILL);
    let client = cluster.client((leader + 1) % NODES).await;
    let publisher = client.publisher("orders").retry_idempotent(Duration::from_secs(2)).open().await.unwrap();
    let error = publisher.send("x", None::<Bytes>).await.unwrap().await.unwrap_err();
    assert!(error.code() == Some(&ErrorCode::ShardUnavailable) && !error.is_outcome_unknown(), "{error:?}");
    let error = cluster.felix("group poll orders workers --shard 0").unwrap_err();
    assert!(error.contains("felix cluster health"), "{error}");
    cluster.heal().await;
}
