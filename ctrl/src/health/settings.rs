//! Findings about settings that differ between the control plane's instances.

use std::collections::{BTreeMap, BTreeSet};

use felix_control::Finding;
use felix_wire::text::excerpt;

use super::{Kind, WARNING};
use crate::catalog::cluster_settings::{InstanceSettings, Values};

const DIFFERS: Kind = Kind {
    severity: WARNING,
    code: "setting_mismatch",
    problem: "the instances differ, so a takeover would change this setting: {nodes}",
    action: "give every instance the same value and restart it; or, for a setting in `felix cluster settings`, remove \
             it from their configurations and use `felix cluster set`",
};

/// One finding for each setting that differs. `instances` is by URL.
pub(crate) fn check_instances(
    instances: &BTreeMap<String, InstanceSettings>,
    cluster: &Values,
) -> Vec<Finding> {
    let mut settings = BTreeMap::<String, BTreeMap<&String, String>>::new();
    for (url, instance) in instances {
        for (key, value) in instance.effective(cluster) {
            settings.entry(key).or_default().insert(url, value);
        }
    }
    settings.retain(|_, values| BTreeSet::from_iter(values.values()).len() > 1);
    let show = |(url, value): (&&String, &String)| match value.is_empty() {
        true => format!("{url} has none"),
        false => format!("{url} has `{}`", excerpt(value)),
    };
    let finding = |(key, values): (&String, &BTreeMap<&String, String>)| {
        DIFFERS.finding(key, "", &Vec::from_iter(values.iter().map(show)).join(", "))
    };
    settings.iter().map(finding).collect()
}
