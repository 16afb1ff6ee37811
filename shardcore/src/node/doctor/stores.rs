//! The doctor's checks of object stores. It contacts no server.

use std::path::{Path, PathBuf, absolute};

use super::certificates::exposed;
use super::host::{nearest, unwritable};
use super::{Row, Status};
use crate::node::config::Settings;
use crate::tier::config::StoreConfig;

const CHECK: &str = "store";

pub(crate) fn check(settings: &Settings) -> Vec<Row> {
    let stores = match settings.stores() {
        Ok(stores) => stores,
        Err(why) => {
            return vec![
                Row::new(CHECK, Status::Error, why).remedy("correct that setting, or the file that it names"),
            ];
        }
    };
    let mut rows: Vec<Row> = stores.iter().map(|store| row(store, settings)).collect();
    // Only the definition of a bucket can contain a key.
    let file =
        settings.offload_stores.as_deref().filter(|_| stores.iter().any(|store| store.directory().is_none()));
    rows.extend(file.and_then(|file| exposed(Path::new(file))));
    rows
}

fn row(store: &StoreConfig, settings: &Settings) -> Row {
    let shown = format!("`{}` at {}", store.info.name, store.info.location);
    let Some(directory) = store.directory() else {
        return Row::new(
            CHECK,
            Status::Skipped,
            format!("{shown} is not contacted; see `felix cluster health`"),
        );
    };
    if let Some(row) = unwritable(directory) {
        return Row { check: CHECK, ..row };
    }
    let local = settings.storage_dirs().into_iter().chain(settings.data_dir.as_deref().map(Into::into));
    match local
        .filter_map(|dir| absolute(dir).ok())
        .find(|dir| resolved(directory).starts_with(resolved(dir)))
    {
        Some(dir) => {
            Row::new(CHECK, Status::Warning, format!("{shown} would be lost with {}", dir.display()))
                .remedy("move the store to storage that outlives this machine")
        }
        None if directory.exists() => Row::new(CHECK, Status::Ok, format!("{shown} is writable")),
        None => Row::new(CHECK, Status::Ok, format!("{shown} does not exist; the broker will create it")),
    }
}

/// Follows the links and `..` in the part of an absolute path that exists.
pub(crate) fn resolved(path: &Path) -> PathBuf {
    let existing = nearest(path);
    let real = existing.canonicalize().ok().zip(path.strip_prefix(existing).ok());
    real.map_or_else(|| path.to_owned(), |(real, rest)| real.join(rest))
}
