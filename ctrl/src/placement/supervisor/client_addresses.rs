//! Judges whether clients can reach each broker, from probes of its client address.
//! Invariants: a probe counts only while its broker reports. A firewall may keep the control plane from every client
//! port, so silence alone proves nothing.
//! Not here: sending the probes (`client_probes`).

use std::collections::BTreeMap;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::{Condition, ShardState, Supervisor};

/// An address is judged after this many rounds without a response.
const SILENT_ROUNDS: u32 = 5;

/// One probe of a broker's client address.
#[derive(Clone, Debug)]
pub(crate) struct ClientProbe {
    pub node_id: String,
    pub address: String,
    pub responded: bool,
}

/// What is known about one address of one broker.
#[derive(Debug, Default)]
struct History {
    address: String,
    has_responded: bool,
    silent_rounds: u32,
}

/// The probes so far, by node id.
#[derive(Debug, Default)]
pub(super) struct ClientAddresses {
    histories: BTreeMap<String, History>,
    /// How many brokers responded in the last round.
    responding: usize,
}

/// The verdicts that outlast an instance. A mere response is not among them, because the next instance may be behind a
/// firewall.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Unreachable {
    /// By node id.
    addresses: BTreeMap<String, String>,
    others_respond: bool,
}

impl Supervisor {
    /// The probes to send now.
    pub(crate) fn client_probes(&self, now: Duration) -> Vec<ClientProbe> {
        let reporting = self.nodes().filter(|node| self.is_reporting(&node.node_id, now));
        let probes = reporting.filter_map(|node| {
            let address = node.spec.client_addr.clone()?;
            Some(ClientProbe { node_id: node.node_id.clone(), address, responded: false })
        });
        probes.collect()
    }

    /// Takes the results of one round.
    pub(crate) fn take_client_probes(&mut self, mut probes: Vec<ClientProbe>, now: Duration) {
        probes.retain(|probe| probe.responded || self.is_reporting(&probe.node_id, now));
        let ClientAddresses { histories, responding } = &mut self.client_addresses;
        histories.retain(|node_id, _| self.brokers.contains_key(node_id));
        *responding = probes.iter().filter(|probe| probe.responded).count();
        for ClientProbe { node_id, address, responded } in probes {
            let history = histories.entry(node_id).or_default();
            if history.address != address {
                *history = History { address, ..History::default() };
            }
            history.has_responded |= responded;
            history.silent_rounds = if responded { 0 } else { history.silent_rounds.saturating_add(1) };
        }
    }

    /// The broker's client address, if it does not respond although it should: it did before, or two others do. One
    /// other broker is not enough, because it may share the control plane's machine.
    pub(crate) fn unreachable_client_address(&self, node_id: &str) -> Option<&str> {
        let history = self.client_addresses.histories.get(node_id)?;
        (history.silent_rounds >= SILENT_ROUNDS
            && (history.has_responded || self.client_addresses.responding >= 2)
            && self.node(node_id)?.spec.client_addr.as_ref() == Some(&history.address))
        .then_some(&history.address)
    }

    /// Whether the broker should lead nothing, because clients cannot reach it but can reach another.
    pub(crate) fn is_cut_off_from_clients(&self, node_id: &str) -> bool {
        self.client_addresses.responding > 0 && self.unreachable_client_address(node_id).is_some()
    }

    /// The leader of a shard that would be serving if clients could reach it.
    pub(crate) fn unreachable_leader<'a>(&self, condition: &Condition<'a>) -> Option<&'a str> {
        let leader = condition.replicas.first().filter(|_| condition.state == ShardState::Serving)?.node_id;
        self.unreachable_client_address(leader).map(|_| leader)
    }

    pub(super) fn unreachable(&self) -> Unreachable {
        let verdict = |id: &String| Some((id.clone(), self.unreachable_client_address(id)?.to_owned()));
        let addresses = BTreeMap::from_iter(self.brokers.keys().filter_map(verdict));
        Unreachable {
            others_respond: !addresses.is_empty() && self.client_addresses.responding > 0,
            addresses,
        }
    }

    /// An address stays unreachable until it responds or changes.
    pub(super) fn recall_unreachable(&mut self, Unreachable { addresses, others_respond }: Unreachable) {
        let history = |address| History { address, has_responded: true, silent_rounds: SILENT_ROUNDS };
        self.client_addresses = ClientAddresses {
            histories: addresses.into_iter().map(|(node_id, address)| (node_id, history(address))).collect(),
            responding: others_respond.into(),
        };
    }

    fn is_reporting(&self, node_id: &str, now: Duration) -> bool {
        self.is_up(node_id, now) && self.contact(node_id, now).is_some_and(|contact| !contact.leaving)
    }
}
