//! Probes the client address of each broker that joined with a token. Scope: one loop on the active instance.
//! Not here: what the results mean (`supervisor::client_addresses`).

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use felix_control::{VERSION_PROBE_BYTES, version_probe};
use futures::StreamExt;
use tokio::net::{UdpSocket, lookup_host};
use tokio::time::{sleep, timeout};

use crate::placement::supervisor::ClientProbe;
use crate::process::plane::ControlPlane;
use crate::store::{StoreError, row};

const ROUND_GAP: Duration = Duration::from_secs(2);
/// Datagrams may be lost, so each probe sends several.
const ATTEMPTS: u32 = 3;
const RESPONSE_WAIT: Duration = Duration::from_millis(300);
const CONCURRENT_PROBES: usize = 32;
/// How many of a name's addresses are tried.
const TARGETS_MAX: usize = 4;

/// Runs until the control plane drains.
pub(crate) async fn run(plane: Arc<ControlPlane>) {
    let rounds = async {
        loop {
            sleep(ROUND_GAP).await;
            if let Err(error) = run_round(&plane).await {
                return plane.note_store_failure(&error);
            }
        }
    };
    let mut drain = plane.drain_signal();
    tokio::select! {
        () = rounds, if !plane.settings.skip_client_probes => {}
        _ = drain.wait_for(|draining| *draining) => {}
    }
}

async fn run_round(plane: &Arc<ControlPlane>) -> Result<(), StoreError> {
    let mut probes = Vec::new();
    for probe in plane.with_loads(|_, supervisor, now| supervisor.client_probes(now)).await? {
        if plane.ledger.view(|tx| tx.exists(&row::enrolled(&probe.node_id)))? {
            probes.push(probe);
        }
    }
    let results = futures::stream::iter(probes).map(send).buffer_unordered(CONCURRENT_PROBES).collect().await;
    plane.with_loads(|_, supervisor, now| supervisor.take_client_probes(results, now)).await
}

/// The lookup has no deadline, because abandoned lookups would use up the blocking threads.
async fn send(mut probe: ClientProbe) -> ClientProbe {
    let targets = lookup_host(&probe.address).await.into_iter().flatten();
    for target in Vec::from_iter(targets.take(TARGETS_MAX)) {
        probe.responded = probe.responded || responds(target).await.unwrap_or(false);
    }
    probe
}

async fn responds(target: SocketAddr) -> std::io::Result<bool> {
    let socket = UdpSocket::bind(if target.is_ipv4() { "0.0.0.0:0" } else { "[::]:0" }).await?;
    socket.connect(target).await?;
    for _ in 0..ATTEMPTS {
        socket.send(&version_probe(rand::random())).await?;
        if let Ok(received) = timeout(RESPONSE_WAIT, socket.recv(&mut [0; VERSION_PROBE_BYTES])).await {
            return received.map(|_| true);
        }
    }
    Ok(false)
}
