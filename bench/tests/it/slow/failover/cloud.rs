//! Clusters in the network of `bench/tests/cloud`, where each broker has a host of its own.
//! `make long-cloud` also runs the other failover tests there.

mod privileged {
    use std::collections::BTreeSet;

    use felix_bench::Page;
    use felix_sdk::Bytes;
    use futures::future::try_join_all;
    use serde_json::json;

    use super::super::cluster::{CACHE, Cluster, NODES, STREAMS, until};
    use super::super::keys;
    use super::super::load::Load;
    use super::super::network::{cloud, run};
    use crate::support::raw::Raw;

    const ROUTER: &str = "10.0.0.254";

    fn host(node: usize) -> String {
        format!("10.0.0.{}", node % NODES + 1)
    }

    /// The sum of a metric over all brokers and cores.
    fn total(cluster: &Cluster, metric: &str) -> f64 {
        let address = |node| cluster.node(node).metrics_url.trim_start_matches("http://").parse().unwrap();
        Page::read_all(&Vec::from_iter((0..NODES).map(address))).unwrap().total(metric)
    }

    /// Kills the leader of a stream under load, and keeps it down until the load has recovered.
    async fn kill_leader(cluster: &Cluster) {
        let load = Load::start(cluster).await;
        cluster.kill(cluster.leader(STREAMS[0]));
        load.advance("the kill").await;
        cluster.heal().await;
        load.check().await;
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_slow_and_lossy_network_loses_nothing() {
        let Some(_cloud) = cloud("--delay 2 --loss 1") else { return };
        kill_leader(&Cluster::start().await).await;
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn each_core_replicates_over_a_flow_of_its_own() {
        let Some(_cloud) = cloud("") else { return };
        let set = "add set inet felix flows { typeof udp sport . udp dport; flags dynamic; }";
        let cluster = Cluster::start().await;
        cluster.felix("stream create wide --durable --shards 8 --replication-factor 3").unwrap();
        let rule =
            format!("ip saddr {} ip daddr {} add @flows {{ udp sport . udp dport }}", host(0), host(1));
        run("nft", &[&format!("{set}; add rule inet felix faults {rule}")]);
        let flows = || run("nft", &["list set inet felix flows"]).matches(" . ").count() - 1;
        until("a flow for each core", async || flows() >= 8).await;
    }

    /// The firewall also leaves all links on one flow, so that GRO merges the datagrams of different cores.
    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn behind_a_stateless_firewall_links_share_a_port_and_no_datagram_is_discarded() {
        let Some(network) = cloud("--crowded") else { return };
        // `felix dev` chooses its ports below the ephemeral range.
        network.drop_packets(&[format!("ip daddr != {ROUTER} udp dport 32768-60999")]);
        let cluster = Cluster::start().await;
        cluster.felix("stream create wide --durable --shards 24 --replication-factor 3").unwrap();
        assert!(total(&cluster, "peer_shared_port_links") > 0.0);
        let publisher = cluster.client(0).await.publisher("wide").open().await.unwrap();
        let publish = async || {
            let mut acks = Vec::new();
            for key in 0..500 {
                acks.push(publisher.send(vec![0; 1_000], Bytes::from(key.to_string())).await.unwrap());
            }
            try_join_all(acks).await.unwrap();
            total(&cluster, "peer_stray_datagrams_total") >= 20.0
        };
        until("stray datagrams", publish).await;
        assert_eq!(total(&cluster, "peer_discarded_datagrams_total"), 0.0);
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn each_broker_leads_a_stream_on_as_many_cores_as_it_can() {
        let Some(_cloud) = cloud("--cores 2") else { return };
        let cluster = Cluster::start().await;
        for name in ["a", "b", "c", "d"] {
            cluster.dev.run(&format!("stream create {name} --durable --shards 6 --replication-factor 3"));
            let places = || {
                let rows = cluster.list(&format!("shard ls --name {name} --cores"));
                let known = rows.iter().filter(|row| row["core"].is_u64());
                BTreeSet::from_iter(known.map(|row| format!("{} {}", row["leader"], row["core"])))
            };
            until("six leaders on six cores", async || places().len() == 6).await;
        }
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn shards_keep_serving_through_partitions() {
        let Some(network) = cloud("") else { return };
        let cluster = Cluster::start().await;
        let load = Load::start(&cluster).await;
        for partition in ["two-way", "outbound", "inbound", "one link", "clients too"] {
            let leader = cluster.leader(STREAMS[0]);
            let (leader_ip, next_ip) = (host(leader), host(leader + 1));
            let [outbound, inbound] =
                [format!("ip saddr {leader_ip} ip daddr != {ROUTER}"), format!("ip daddr {leader_ip}")];
            network.drop_packets(&match partition {
                "two-way" => vec![outbound, inbound],
                "outbound" => vec![outbound],
                "inbound" => vec![inbound],
                "one link" => vec![format!(
                    "ip saddr {{ {leader_ip}, {next_ip} }} ip daddr {{ {leader_ip}, {next_ip} }}"
                )],
                _ => vec![format!("ip saddr {leader_ip} meta l4proto udp"), inbound],
            });
            load.advance(partition).await;
            assert!(partition == "one link" || cluster.leader(STREAMS[0]) != leader, "{partition}");
            network.heal();
            cluster.heal().await;
        }
        load.check().await;
        assert_eq!(total(&cluster, "peer_shared_port_links"), 0.0);
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_leader_that_does_not_know_it_was_deposed_serves_no_stale_read() {
        let Some(network) = cloud("") else { return };
        let cluster = Cluster::start().await;
        let cache = cluster.client(0).await.cache(CACHE).unwrap();
        let key = &keys::one_per_shard("stale")[0];
        cache.put(key, "old", None).await.unwrap();
        let leader = cluster.leader(CACHE);
        let (node, ready) = (cluster.node(leader), cluster.ready());
        let read = |path| std::fs::read_to_string(path).unwrap();
        let pinned = Raw::connect(node.broker_addr, &read(&ready.ca_file)).await.unwrap();
        let mut line = pinned.authed(&ready.tenant, &read(&ready.token_file)).await;
        let get = json!({"type": "cache_get", "tenant_id": ready.tenant, "namespace": ready.namespace,
        "cache": CACHE, "key": key, "request_id": 1});
        let old = line.call(&get).await["value"].clone();
        assert!(old.is_string());

        // It loses the control plane and its peers, but not its clients.
        let leader_ip = host(leader);
        network.drop_packets(&[
            format!("ip saddr {leader_ip} meta l4proto tcp"),
            format!("ip saddr {leader_ip} ip daddr != {ROUTER}"),
            format!("ip daddr {leader_ip}"),
        ]);
        until("a put to the new leader", async || cache.put(key, "new", None).await.is_ok()).await;
        let response = line.call(&get).await;
        assert_eq!(response["type"], "error", "the old value is {old}, and the response {response}");
        network.heal();
        cluster.heal().await;
    }

    mod long {
        use super::*;

        #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
        async fn brokers_with_64_cores_survive_a_kill() {
            let Some(_cloud) = cloud("--cores 64") else { return };
            kill_leader(&Cluster::start().await).await;
        }
    }
}
