//! Finds the streams whose retention limit deletes nothing.
//! Invariants: the finding is a risk, and leaves the cluster healthy.

use felix_control::{DEFAULT_STORE, Definition, Finding, Retention, Stream, TopicLimit};
use felix_process::input::show_seconds;

use super::{Kind, WARNING};
use crate::catalog::limits_whole_log;
use crate::store::StoreError;
use crate::store::ledger::Tx;

// In the action, `{nodes}` stands for the arguments of the command.
const RETENTION_LOCAL_ONLY: Kind = Kind {
    severity: WARNING,
    code: "retention_local_only",
    problem: "the stream's retention limits only the brokers' disks, so its store keeps every record",
    action: "run `felix stream set {nodes}`, which deletes the records beyond that limit; to keep them, pass \
             --retention-age none instead",
};

/// One finding for each stream whose limit a default store or a restore has lifted.
pub(crate) fn check_retention(tx: &mut Tx<'_>, resources: &[Definition]) -> Result<Vec<Finding>, StoreError> {
    let mut findings = Vec::new();
    for resource in resources {
        let Definition::Stream(stream) = resource else { continue };
        let (Stream { tenant_id, namespace, stream: name, .. }, limits) = (stream, stream.active_retention());
        let Some(tier) = stream.active_tier().filter(|tier| tier.retention == Retention::default()) else {
            continue;
        };
        // A topic's configs say what its limits mean, and `kafka` checks those.
        let is_topic =
            |limit: &TopicLimit| limit.configured(stream).or(limit.configured_local(stream)).is_some();
        if !limits.is_limited() || stream.is_restoring() || TopicLimit::ALL.iter().any(is_topic) {
            continue;
        }
        if tier.restore.is_some() || tier.store == DEFAULT_STORE && !limits_whole_log(tx, stream)? {
            let Retention { max_age_seconds, max_size_bytes } = limits.finite();
            let age = max_age_seconds.map(|age| format!(" --retention-age {}", show_seconds(age)));
            let size = max_size_bytes.map(|size| format!(" --retention-bytes {size}B"));
            let flags: String = age.into_iter().chain(size).collect();
            let arguments = format!("{name} --tenant {tenant_id} --namespace {namespace}{flags}");
            let subject = format!("stream:{tenant_id}/{namespace}/{name}");
            findings.push(RETENTION_LOCAL_ONLY.finding(&subject, "", &arguments));
        }
    }
    Ok(findings)
}
