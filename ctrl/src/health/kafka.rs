//! Findings about the Kafka configs of a stream. Not here: replicas that are requested but missing (`shards`).

use felix_wire::control::{Consistency, Definition, Finding};

use super::{Kind, WARNING};
use crate::limits::VOTERS_MAX;

const MIN_INSYNC_UNMET: Kind = Kind {
    severity: WARNING,
    code: "min_insync_unmet",
    problem: "fewer replicas acknowledge a write than min.insync.replicas requires, so Kafka's acks=all fails",
    action: "give it quorum consistency and enough replicas with `felix stream set`, or lower that config with a Kafka client",
};

pub(super) fn check(resource: &Definition) -> Option<Finding> {
    let Definition::Stream(stream) = resource else { return None };
    let required: u32 = stream.kafka_configs.get("min.insync.replicas")?.parse().ok()?;
    let acking = match stream.consistency {
        Consistency::Leader => 1,
        Consistency::Quorum => stream.replication_factor.min(VOTERS_MAX) / 2 + 1,
    };
    let subject = format!("stream:{}/{}/{}", stream.tenant_id, stream.namespace, stream.stream);
    (required > acking).then(|| MIN_INSYNC_UNMET.finding(&subject, "", ""))
}
