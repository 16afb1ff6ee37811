//! Three NATS servers on loopback, with one stream that all of them replicate and sync. Scope: one cluster.
//! Invariants: a load connects to the stream's leader, so NATS pays for no extra hop.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use async_nats::jetstream::Context;
use async_nats::jetstream::context::ContextBuilder;
use bytes::Bytes;

use super::Keeps;
use super::load::{run, stream_config};
use crate::cluster::end_by_id;
use crate::engine::{Error, Rig};
use crate::load::LoadError;
use crate::load::sdk::block_on;
use crate::measure::LoadReport;
use crate::peers::programs::{Listener, PeerServer, free_port};
use crate::shape::Shape;

const NAME: &str = "JetStream";
const REPLICAS: usize = 3;
const KEEPS: Keeps = Keeps::FileAlways;
/// Long enough for several elections.
const DEADLINE: Duration = Duration::from_secs(60);
/// The client's default of several seconds would add to the measured pause.
const ACK_TIMEOUT: Duration = Duration::from_millis(100);
const API_TIMEOUT: Duration = Duration::from_secs(1);
const RETRY_PAUSE: Duration = Duration::from_millis(10);

/// The servers end, and their files are removed, when this is dropped.
#[derive(Debug)]
pub(crate) struct NatsCluster {
    /// Each is named after its index.
    servers: Vec<PeerServer>,
    rig: Rig,
}

impl NatsCluster {
    /// Starts the servers.
    ///
    /// # Errors
    /// `nats-server` is missing or did not start.
    pub(crate) fn start(rig: &Rig) -> Result<NatsCluster, Error> {
        let listeners = (0..REPLICAS).map(|_| free_port()).collect::<Result<Vec<_>, _>>()?;
        let routes: Vec<String> = listeners.iter().map(|address| format!("nats://{address}")).collect();
        let mut cluster = NatsCluster { servers: Vec::new(), rig: rig.clone() };
        for (index, listener) in listeners.iter().enumerate() {
            let settings = format!(
                "server_name: \"{index}\"\ncluster {{ name: bench, listen: \"{listener}\", routes: {routes:?} }}\n"
            );
            cluster.servers.push(super::start(rig, KEEPS, false, &settings)?);
        }
        Ok(cluster)
    }

    /// Runs a load against the stream's leader.
    ///
    /// # Errors
    /// No leader was elected, or the load could not run.
    pub(crate) fn load(&self, shape: Shape) -> Result<LoadReport, Error> {
        let leader = self.leader()?.clone();
        self.rig.on_client(NAME, move || run(NAME, &leader, &shape, KEEPS, REPLICAS))
    }

    /// Publishes one record at a time for `warmup`, kills the leader and returns the time until the next ack.
    ///
    /// # Errors
    /// No publish was acknowledged within a minute.
    pub(crate) fn failover_pause(self, warmup: Duration) -> Result<Duration, Error> {
        let leader = self.leader()?;
        let pid = leader.pid.unwrap_or_default();
        // The client learns the other servers from the leader, and reconnects without delay.
        self.with_client(leader.address, ACK_TIMEOUT, async move |context| {
            let record = Bytes::from_static(&[1; 256]);
            let publish = async || context.publish("bench.0", record.clone()).await.ok()?.await.ok();
            let started = Instant::now();
            while started.elapsed() < warmup {
                retry("publishing", &publish).await?;
            }
            end_by_id(pid, "nats");
            let killed = Instant::now();
            retry("the failover", &publish).await?;
            Ok(killed.elapsed())
        })
    }

    /// Creates the stream if necessary, and waits for it to have a leader.
    fn leader(&self) -> Result<&Listener, Error> {
        let index = self.with_client(self.servers[0].listener.address, API_TIMEOUT, async |context| {
            retry("electing a stream leader", async || {
                let stream = context.get_or_create_stream(stream_config(KEEPS, REPLICAS)).await.ok()?;
                let name = stream.cached_info().cluster.as_ref()?.leader.as_ref()?;
                name.parse::<usize>().ok().filter(|index| *index < REPLICAS)
            })
            .await
        })?;
        Ok(&self.servers[index].listener)
    }

    fn with_client<T: Send + 'static>(
        &self,
        address: SocketAddr,
        timeout: Duration,
        work: impl AsyncFnOnce(Context) -> Result<T, LoadError> + Send + 'static,
    ) -> Result<T, Error> {
        self.rig.on_client(NAME, move || {
            block_on(async {
                let client = async_nats::connect(address.to_string()).await;
                let client = client.map_err(LoadError::connect)?;
                work(ContextBuilder::new().timeout(timeout).build(client)).await
            })
        })
    }
}

async fn retry<T>(what: &'static str, attempt: impl AsyncFn() -> Option<T>) -> Result<T, LoadError> {
    let started = Instant::now();
    while started.elapsed() < DEADLINE {
        if let Some(value) = attempt().await {
            return Ok(value);
        }
        tokio::time::sleep(RETRY_PAUSE).await;
    }
    Err(LoadError::TimedOut { what, waited_s: DEADLINE.as_secs() })
}
