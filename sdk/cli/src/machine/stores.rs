//! Checks that the broker's user can use the directory of a store.
//! Invariants: the check writes nothing; only a store that belongs to another user id is refused.

use std::io::{self, ErrorKind};
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use felix_sdk_tools::failure::{Failure, Outcome};
use felix_sdk_tools::output::remark;
use rustix::fs::{Access, Gid, Uid};
use rustix::thread::{set_thread_groups, set_thread_res_gid, set_thread_res_uid};

use super::Machine;

/// The first broker writes this file to its store shortly after it starts.
pub const STORE_ID_FILE: &str = "felix-store-id";

impl Machine<'_> {
    /// A machine may lack a store, because its broker then leads none of the streams that need it. But a user id is hard
    /// to change once the broker has data.
    pub fn check_store(&self, dir: &Path) -> Outcome {
        // A thread has its own user id, and a network file system may give root less access than that user.
        let tried = std::thread::scope(|scope| scope.spawn(|| self.try_store(dir)).join());
        let Err(error) = tried.expect("the check does not panic") else { return Ok(()) };
        let user = self.owner.map_or(rustix::process::geteuid().as_raw(), |(user, _)| user);
        let owner = dir.join(STORE_ID_FILE).metadata().or_else(|_| dir.metadata()).map(|found| found.uid());
        let dir = dir.display();
        let problem = match (error.kind(), owner) {
            (ErrorKind::PermissionDenied, Ok(owner)) if ![0, user].contains(&owner) => {
                return Err(Failure::usage(format!(
                    "the store {dir} belongs to user id {owner}, but the broker would run as user id {user}; give its user \
                     the same id on every machine, and repeat this command. With the package: `usermod -u {owner} felix && \
                     chown -R felix /var/lib/felix`"
                )));
            }
            (ErrorKind::NotFound, _) => "does not exist on this machine; until you mount it".to_owned(),
            _ => format!("cannot be used by user id {user}: {error}; until you fix that"),
        };
        remark(&format!(
            "warning: the cluster's store {dir} {problem}, this broker makes no backups there, and leads no stream that is \
             tiered there"
        ));
        Ok(())
    }

    /// Changes the user of the calling thread for good.
    fn try_store(&self, dir: &Path) -> io::Result<()> {
        if let Some((user, group)) = self.owner {
            let (user, group) = (Uid::from_raw(user), Gid::from_raw(group));
            set_thread_groups(&[])?;
            set_thread_res_gid(group, group, group)?;
            set_thread_res_uid(user, user, user)?;
        }
        rustix::fs::access(dir, Access::WRITE_OK | Access::EXEC_OK)?;
        match std::fs::File::open(dir.join(STORE_ID_FILE)) {
            Err(error) if error.kind() != ErrorKind::NotFound => Err(error),
            _ => Ok(()),
        }
    }
}
