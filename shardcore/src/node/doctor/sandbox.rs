//! The doctor's check that the package's service may write to the broker's directories. The doctor itself runs outside
//! the service's sandbox, so it asks systemd.

use std::path::{Path, PathBuf};
use std::process::Command;

use super::stores::resolved;
use super::{Row, Status};
use crate::node::config::Settings;
use crate::node::storage::sandbox_remedy;

pub(crate) fn check(settings: &Settings) -> Vec<Row> {
    let query = ["show", "felix-broker", "--property=ProtectSystem,ReadWritePaths,StateDirectory"];
    let shown = Command::new("systemctl").args(query).output().ok();
    let Some(writable) = shown.and_then(|output| writable(&String::from_utf8_lossy(&output.stdout))) else {
        return Vec::new();
    };
    let stores = settings.stores().unwrap_or_default();
    let mut directories = settings.storage_dirs();
    directories.extend(stores.iter().filter_map(|store| store.directory().map(Path::to_owned)));
    directories.extend(settings.data_dir.as_ref().map(PathBuf::from));
    // A relative path is below the service's working directory, which is writable.
    directories.retain(|dir| {
        dir.is_absolute() && !writable.iter().any(|open| resolved(dir).starts_with(resolved(open)))
    });
    let row = |dir: &PathBuf| {
        let message = format!("{} is read-only for felix-broker.service", dir.display());
        Row::new("storage", Status::Error, message).remedy(sandbox_remedy(dir))
    };
    directories.iter().map(row).collect()
}

/// The only directories that the unit may write to, or `None` if it has no such limit.
fn writable(properties: &str) -> Option<Vec<PathBuf>> {
    let values = |prefix: &'static str| {
        // systemd quotes a path that has spaces.
        let lists = properties.lines().filter_map(move |line| line.strip_prefix(prefix));
        lists.flat_map(|list| list.split('"').enumerate()).flat_map(|(at, part)| match at % 2 {
            0 => part.split_whitespace().collect(),
            _ => vec![part],
        })
    };
    let listed = values("ReadWritePaths=").map(|path| PathBuf::from(path.trim_start_matches(['-', '+'])));
    let state = values("StateDirectory=").map(|name| Path::new("/var/lib").join(name));
    values("ProtectSystem=").eq(["strict"]).then(|| listed.chain(state).collect())
}
