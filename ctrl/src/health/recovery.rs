//! Findings about a catalog that was restored or rolled back.

use felix_control::{ClusterHealth, RecoveryCause, RecoveryView, SettingDifference};

use super::{INFO, Kind, WARNING};

const UNCONFIRMED: Kind = Kind {
    severity: WARNING,
    code: "catalog_unconfirmed",
    problem: ", so retention, uploads, backups and the removal of replicas are suspended",
    action: "review it with `felix cluster recovery`, then run `felix cluster recovery confirm`",
};
const NEWER_SETTINGS: Kind = Kind {
    severity: WARNING,
    code: "newer_settings",
    problem: "",
    action: "run `felix cluster recovery confirm --settings brokers` to keep the brokers' values",
};
const DRILL: Kind = Kind {
    severity: INFO,
    code: "recovery_drill",
    problem: "this cluster is a recovery drill, and only reads the original's histories and backups",
    action: "stop it and delete its directories when you are done",
};

/// Adds the findings of an open recovery to `health`.
pub(crate) fn check_recovery(view: &RecoveryView, health: &mut ClusterHealth) {
    let Some(recovery) = &view.recovery else { return };
    health.findings.push(match recovery.cause {
        RecoveryCause::Drill => DRILL.finding("cluster", "", ""),
        RecoveryCause::Restored => UNCONFIRMED.finding("cluster", "the catalog was restored", ""),
        RecoveryCause::RolledBack => {
            UNCONFIRMED.finding("cluster", "the catalog is older than what brokers have seen", "")
        }
    });
    for same in view.differences.chunk_by(|a, b| a.subject == b.subject) {
        let show = |SettingDifference { setting, catalog, brokers, .. }: &SettingDifference| {
            format!("{setting} is {catalog} in the catalog and {brokers} on the brokers")
        };
        let problem = same.iter().map(show).collect::<Vec<_>>().join("; ");
        health.findings.push(NEWER_SETTINGS.finding(&same[0].subject, &problem, ""));
    }
    super::conclude(health);
}
