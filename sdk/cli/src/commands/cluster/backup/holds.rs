//! Holds, with which a restoring cluster keeps `--keep` in the original cluster from deleting the backup that it reads.
//! Invariants: a restore writes its hold and then looks for its backup, while `--keep` withdraws a backup and then reads
//! the holds, so at least one of them sees the other.

use std::collections::BTreeMap;

use felix_sdk_tools::date;
use felix_sdk_tools::failure::{Failure, Kind, Outcome};
use felix_sdk_tools::output::remark;

use super::format::Hold;
use super::repository::{Repository, is_damage};
use super::workers::TOKEN_TTL_S;

/// The held backups of the repository, each with a cluster that is restoring it.
pub fn list(repository: &Repository<'_>) -> Outcome<BTreeMap<String, String>> {
    let mut held = BTreeMap::new();
    for holder in repository.list_holds()? {
        match repository.hold(&holder) {
            Ok(hold) if hold.until_seconds > date::now_s() => _ = held.insert(hold.backup, holder),
            Err(failure) if !is_damage(&failure) => return Err(failure),
            _ => {}
        }
    }
    Ok(held)
}

/// Holds `backup` for as long as one run of the command can last. A store that refuses the hold must not prevent a
/// recovery, so that is only a warning.
pub fn take(repository: &Repository<'_>, holder: &str, backup: &str) -> Outcome {
    let hold = Hold { backup: backup.to_owned(), until_seconds: date::now_s() + TOKEN_TTL_S };
    if let Err(failure) = repository.save_hold(holder, &hold) {
        remark(&format!(
            "warning: `--keep` in the original cluster may delete this backup meanwhile: {failure}"
        ));
    }
    if repository.list_snapshots()?.contains(&hold.backup) {
        return Ok(());
    }
    release(repository, holder);
    Err(Failure::new(Kind::NotFound, format!("the backup {backup} has just expired; run the command again")))
}

/// A hold that cannot be deleted expires by itself.
pub fn release(repository: &Repository<'_>, holder: &str) {
    _ = repository.delete_hold(holder);
}
