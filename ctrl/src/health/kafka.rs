//! Findings about the Kafka configs of a stream. Not here: replicas that are requested but missing (`shards`).

use felix_control::{CleanupPolicy, Consistency, Definition, Finding, Retention, Stream, TopicLimit};

use super::{Kind, WARNING};
use crate::limits::VOTERS_MAX;

const MIN_INSYNC_UNMET: Kind = Kind {
    severity: WARNING,
    code: "min_insync_unmet",
    problem: "fewer replicas acknowledge a write than min.insync.replicas requires, so Kafka's acks=all fails",
    action: "give it quorum consistency and enough replicas with `felix stream set`, or lower that config with a Kafka client",
};

// In an action, `{nodes}` stands for the arguments of the command.
const RETENTION_NOT_APPLIED: Kind = Kind {
    severity: WARNING,
    code: "retention_not_applied",
    problem: " does not limit the topic's tier, so the store keeps records beyond that limit",
    action: "run `felix stream set {nodes}`, which deletes those records; to keep them, set the config to -1 with a Kafka client",
};
const UPLOADS_NOT_STOPPED: Kind = Kind {
    severity: WARNING,
    code: "uploads_not_stopped",
    problem: "the topic's Kafka configs turn remote storage off, but it has a tier",
    action: "run `felix stream abandon-history {nodes} --stop`, which gives up the records that only the store has; to keep \
             the tier, set remote.storage.enable=true and remote.log.copy.disable=false with a Kafka client",
};

pub(super) fn check(resource: &Definition, findings: &mut Vec<Finding>) {
    let Definition::Stream(stream) = resource else { return };
    if stream.kafka_configs.is_empty() {
        return;
    }
    let Stream { tenant_id, namespace, stream: name, .. } = stream;
    let subject = format!("stream:{tenant_id}/{namespace}/{name}");
    findings.extend(has_too_few_acks(stream).then(|| MIN_INSYNC_UNMET.finding(&subject, "", "")));
    let Some(tier) = stream.active_tier() else { return };
    let arguments = format!("{name} --tenant {tenant_id} --namespace {namespace}");
    let (mut configs, mut flags) = (Vec::new(), String::new());
    for (limit, flag, unit) in [(TopicLimit::AGE, "age", "s"), (TopicLimit::SIZE, "bytes", "B")] {
        let applied = limit.get(stream.topic_retention()).unwrap_or(Retention::UNLIMITED);
        if let Some(wanted) = limit.configured(stream).filter(|wanted| *wanted < applied) {
            configs.push(format!("{}={}", limit.whole, stream.kafka_configs[limit.whole]));
            flags += &format!(" --retention-{flag} {wanted}{unit}");
        }
    }
    if !configs.is_empty() && stream.cleanup.policy != CleanupPolicy::Compact {
        findings.push(RETENTION_NOT_APPLIED.finding(
            &subject,
            &configs.join(" with "),
            &format!("{arguments}{flags}"),
        ));
    }
    // A restore needs a tier, whatever the configs say.
    if stream.forbids_uploads() && tier.restore.is_none() && !stream.cleanup.policy.compacts() {
        findings.push(UPLOADS_NOT_STOPPED.finding(&subject, "", &arguments));
    }
}

fn has_too_few_acks(stream: &Stream) -> bool {
    let required =
        stream.kafka_configs.get("min.insync.replicas").and_then(|value| value.parse::<u32>().ok());
    let acking = match stream.consistency {
        Consistency::Leader => 1,
        Consistency::Quorum => stream.replication_factor.min(VOTERS_MAX) / 2 + 1,
    };
    required > Some(acking)
}
