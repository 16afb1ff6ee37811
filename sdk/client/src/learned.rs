//! The brokers and control-plane instances that a client has learned, kept for the next process.
//! Invariants: they apply only while the configured addresses are those that they were learned from; they add to the
//! configured ones, and are verified like them. Failing to save them is not an error.

use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};

use felix_wire::addresses::{ADDRESSES_MAX, Addresses};
use felix_wire::text::{read_text, write_private};
use serde_json::{Value, json};

use crate::address::HostPort;

/// The addresses of one context or credential. Clones share them.
#[derive(Clone, Debug)]
pub struct Learned {
    file: PathBuf,
    /// The configured control plane, or else brokers.
    origin: String,
    /// Used instead of a file that cannot be written.
    unsaved: Arc<Mutex<Option<Addresses>>>,
}

impl PartialEq for Learned {
    fn eq(&self, other: &Learned) -> bool {
        self.file == other.file && self.origin == other.origin
    }
}

impl Eq for Learned {}

impl Learned {
    /// They are saved next to `owner`, which is a context or a credential file.
    pub fn of(owner: &Path, origin: &str) -> Learned {
        Learned {
            file: owner.with_added_extension("addresses"),
            origin: origin.to_owned(),
            unsaved: Arc::default(),
        }
    }

    /// The same for a context with these settings.
    pub fn of_context(path: &Path, controlplane_url: Option<&str>, brokers: &[String]) -> Learned {
        Learned::of(path, controlplane_url.unwrap_or(&brokers.join(",")))
    }

    #[cfg(feature = "refresh")]
    pub fn is_from(&self, origin: &str) -> bool {
        self.origin == origin
    }

    pub fn forget(&self) {
        _ = std::fs::remove_file(&self.file);
    }

    /// Blocking, as are the other methods.
    pub fn read(&self) -> Addresses {
        let saved = || {
            let saved: Value = serde_json::from_str(&read_text(&self.file).ok()?).ok()?;
            (saved["origin"] == *self.origin).then(|| serde_json::from_value(saved).ok())?
        };
        self.unsaved.lock().unwrap_or_else(PoisonError::into_inner).clone().or_else(saved).unwrap_or_default()
    }

    pub fn update(&self, change: impl FnOnce(&mut Addresses)) {
        let (before, mut new) = (self.read(), self.read());
        change(&mut new);
        [&mut new.brokers, &mut new.instances].into_iter().for_each(|list| list.truncate(ADDRESSES_MAX));
        if new != before {
            let text = json!({"origin": self.origin, "instances": new.instances, "brokers": new.brokers})
                .to_string();
            let failed = write_private(&self.file, text.as_bytes()).is_err();
            *self.unsaved.lock().unwrap_or_else(PoisonError::into_inner) = failed.then_some(new);
        }
    }

    /// Appends the learned brokers that `brokers` lacks.
    pub fn add_brokers_to(&self, brokers: &mut Vec<String>) {
        merge(brokers, self.read().brokers.into_iter().filter(|broker| HostPort::parse(broker).is_ok()));
    }
}

/// Appends the entries that `list` lacks.
pub(crate) fn merge(list: &mut Vec<String>, more: impl IntoIterator<Item = String>) {
    for entry in more {
        if !list.contains(&entry) {
            list.push(entry);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_outlive_a_process_but_not_a_change_of_cluster() {
        let directory = tempfile::tempdir().unwrap();
        let brokers_of = |learned: &Learned| {
            let mut brokers = vec!["a:1".to_owned()];
            learned.add_brokers_to(&mut brokers);
            brokers.join(",")
        };
        for (owner, is_saved) in [("key", true), ("missing/key", false)] {
            let of = |origin| Learned::of(&directory.path().join(owner), origin);
            let first = of("x");
            first
                .clone()
                .update(|addresses| addresses.brokers = ["b:1", "a:1", "no port"].map(str::to_owned).into());
            assert_eq!(brokers_of(&first), "a:1,b:1");
            assert_eq!(brokers_of(&of("x")), if is_saved { "a:1,b:1" } else { "a:1" });
            assert_eq!(brokers_of(&of("y")), "a:1");
        }
    }
}
