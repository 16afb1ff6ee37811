//! What a joining machine takes over from the broker that it replaces, and from the cluster's stores, monitoring
//! and backups.
//! Invariants: flags win; without them, logs that were on a drive of their own never go to the root file system.

use std::net::IpAddr;
use std::path::Path;

use felix_control::{DEFAULT_STORE, Drive, MachineCheck, MachineLayout};
use felix_sdk_tools::failure::{Failure, Outcome};
use felix_sdk_tools::output::remark;
use felix_wire::text::{mount_point, shell_quote};
use serde_json::json;

use super::{DEFAULT_NAME, Machine};

const DEFAULT_REGION: &str = "local";

impl Machine<'_> {
    /// Completes the broker's settings, and returns the directories of the cluster's stores that it will use.
    pub fn inherit(&mut self, check: &MachineCheck) -> Outcome<Vec<String>> {
        match &check.layout {
            Some(old) if old.node_id == check.name => {
                self.inherit_setting("node_zone", old.zone.as_deref());
                self.inherit_setting("region_id", region(old));
                self.inherit_drives(old)?;
            }
            Some(other) => self.compare_with(other),
            None => {}
        }
        for name in check.unshared_stores.iter().filter(|_| !self.broker.contains_key("offload_stores")) {
            if name != DEFAULT_STORE || self.offload_dir().is_none() {
                remark(&format!(
                    "warning: other brokers define the store `{name}` themselves, so this one lacks it; give it to all \
                     with `felix cluster set`"
                ));
            }
        }
        let mut directories = check.store_dirs.clone();
        match directories.get(DEFAULT_STORE).zip(self.offload_dir()) {
            // As an override, it would hide later changes from this machine.
            Some((shared, local)) if Path::new(shared) == local => _ = self.broker.remove("offload_dir"),
            Some(_) => _ = directories.remove(DEFAULT_STORE),
            None => {}
        }
        self.writable.extend(directories.values().cloned());
        Ok(directories.into_values().collect())
    }

    /// Exposes the metrics as the active instance does. `source` is this machine's address towards that instance.
    pub fn inherit_metrics(&mut self, check: &MachineCheck, source: IpAddr) {
        if let Some(theirs) =
            check.metrics_ip.filter(|_| self.args.metrics_ip.is_none() && !source.is_loopback())
        {
            self.metrics_ip = if theirs.is_unspecified() { theirs } else { source };
            remark(&format!(
                "serving metrics on {}, because the cluster exposes its metrics; --metrics-ip changes that",
                self.metrics_ip
            ));
        }
    }

    /// Takes part in the most frequent schedule, if the machine gets an administrator key. The control plane does not know
    /// `--keep`, and a guess could delete backups.
    pub fn inherit_backups(&mut self, check: &MachineCheck, context: &str) {
        let mut schedules = Vec::from_iter(check.backup_schedules.iter().filter(|_| check.runs_instance));
        schedules.sort_by_key(|(_, seconds)| **seconds);
        for (store, seconds) in schedules {
            let flags = format!("--store {store} --every {seconds}s");
            if self.is_packaged() && context == DEFAULT_NAME && self.backup_flags.is_none() {
                remark(&format!(
                    "felix-backup joins the cluster's schedule with `{flags}`; it deletes no backups until you add --keep \
                     with `systemctl edit felix-backup`"
                ));
                self.backup_flags = Some(flags);
            } else {
                remark(&format!(
                    "warning: this machine takes no part in a backup schedule until you run `felix cluster backup {flags}`"
                ));
            }
        }
    }

    fn inherit_setting(&mut self, key: &str, old: Option<&str>) {
        let Some(old) = old else { return };
        match self.broker.get(key) {
            None => {
                remark(&format!("using {key} {old}, as the machine that this one replaces did"));
                self.broker.insert(key.to_owned(), json!(old));
            }
            Some(given) if given != old => {
                remark(&format!("warning: the machine that this one replaces had {key} {old}"))
            }
            Some(_) => {}
        }
    }

    fn inherit_drives(&mut self, old: &MachineLayout) -> Outcome {
        let (name, paths) = (&old.node_id, Vec::from_iter(old.drives.iter().map(|drive| drive.path.clone())));
        let (listed, on_drives) = (paths.join(","), old.drives.iter().any(has_own_drive));
        if !self.args.storage_dir.is_empty() {
            if let Some(dir) = self.args.storage_dir.iter().find(|dir| on_drives && is_on_root(dir)) {
                remark(&format!(
                    "warning: {} is on the root file system, but {name} used {listed}",
                    dir.display()
                ));
            }
            return Ok(());
        }
        let refuse = |why: String| {
            Failure::usage(format!(
                "{name} kept its logs in {listed}, but {why}; or choose a place with --storage-dir"
            ))
        };
        if old.drives.iter().all(|drive| drive.is_default) {
            return match on_drives && is_on_root(&self.data_dir) {
                true => Err(refuse(format!(
                    "{} is on the root file system here. Mount its drive",
                    self.data_dir.display()
                ))),
                false => Ok(()),
            };
        }
        for Drive { path, mount_point: expected, .. } in &old.drives {
            match expected.as_deref() {
                Some("/") => {}
                Some(point) if mount_point(Path::new(path)).as_deref() != Some(Path::new(point)) => {
                    return Err(refuse(format!("no drive is mounted at {point}. Mount it")));
                }
                None if is_on_root(Path::new(path)) => {
                    return Err(refuse(format!("{path} is on the root file system here. Mount its drive")));
                }
                _ => {}
            }
        }
        paths.iter().try_for_each(|path| self.prepare_storage(Path::new(path)))?;
        remark(&format!("using storage_dir {listed}, as the machine that this one replaces did"));
        self.broker.insert("storage_dir".to_owned(), json!(paths));
        self.writable.extend(paths);
        Ok(())
    }

    /// A new name may also stand for a replacement, but nothing says that the machines are alike.
    fn compare_with(&self, other: &MachineLayout) {
        let drives = other.drives.iter().filter(|drive| !drive.is_default).map(|drive| drive.path.as_str());
        let drives = Some(Vec::from_iter(drives).join(",")).filter(|list| !list.is_empty());
        let flags = [
            ("storage_dir", drives.map(|list| format!("--storage-dir {}", shell_quote(&list)))),
            ("node_zone", other.zone.as_deref().map(|zone| format!("--zone {}", shell_quote(zone)))),
            ("region_id", region(other).map(|region| format!("--set region_id={}", shell_quote(region)))),
        ];
        for (key, flag) in flags.into_iter().filter(|(key, _)| !self.broker.contains_key(*key)) {
            if let Some(flag) = flag {
                remark(&format!("warning: {} has {flag}, but this machine has no {key}", other.node_id));
            }
        }
    }
}

fn region(layout: &MachineLayout) -> Option<&str> {
    Some(layout.region.as_str()).filter(|region| *region != DEFAULT_REGION)
}

fn has_own_drive(drive: &Drive) -> bool {
    drive.mount_point.as_deref().is_some_and(|point| point != "/")
}

fn is_on_root(path: &Path) -> bool {
    mount_point(path).is_none_or(|point| point.parent().is_none())
}
