//! Finds the members whose requests arrive although nobody responds at their address, as after a change of address.
//! Such a member could stay leader, while the others cannot forward to it. Ignoring its requests is safe, because Raft
//! tolerates lost messages, and it makes the others elect a leader.
//! Invariants: only a member that sends requests is probed, so one that restarts is heard at once.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::net::{TcpStream, lookup_host};
use tokio::time::timeout;

use crate::clock;

const PROBE_GAP: Duration = Duration::from_secs(1);
const CONNECT_WAIT: Duration = Duration::from_secs(1);
const FAILURES_MAX: u32 = 3;
/// Failures are forgotten once their member has been silent for this long.
const MEMORY: Duration = Duration::from_secs(5);

/// The probes of one member's address.
struct Probes {
    in_flight: bool,
    ended_at: Duration,
    failures: u32,
}

/// By member.
#[derive(Clone, Default)]
pub(crate) struct Senders(Arc<Mutex<BTreeMap<u64, Probes>>>);

impl Senders {
    /// Whether to serve a request from `member`. Starts a probe of its address if one is due.
    pub(crate) fn admit(&self, member: u64, peer_url: &str) -> bool {
        let (mut members, now) = (self.lock(), clock::since_boot());
        members.retain(|_, probes| probes.in_flight || now < probes.ended_at + MEMORY);
        let probes = members.entry(member).or_insert(Probes { in_flight: false, ended_at: now, failures: 0 });
        if !probes.in_flight && now >= probes.ended_at + PROBE_GAP {
            probes.in_flight = true;
            tokio::spawn(self.clone().probe(member, peer_url.trim_start_matches("https://").to_owned()));
        }
        probes.failures < FAILURES_MAX
    }

    async fn probe(self, member: u64, address: String) {
        // An outage of DNS must not stop a group whose connections work.
        let targets = Vec::from_iter(lookup_host(&address).await.into_iter().flatten());
        let connect = |target| async move {
            matches!(timeout(CONNECT_WAIT, TcpStream::connect(target)).await, Ok(Ok(_)))
        };
        let connected = futures::future::join_all(targets.iter().copied().map(connect)).await;
        let has_failed = !targets.is_empty() && !connected.contains(&true);
        if let Some(probes) = self.lock().get_mut(&member) {
            let failures = if has_failed { probes.failures.saturating_add(1) } else { 0 };
            if failures == FAILURES_MAX {
                tracing::warn!(
                    address,
                    "ignoring a member that sends requests, but cannot be reached at its address"
                );
            }
            *probes = Probes { in_flight: false, ended_at: clock::since_boot(), failures };
        }
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<u64, Probes>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
