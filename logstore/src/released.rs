//! Aliases for released names. New code uses the names that they point to.

use felix_runtime::file::{DiskError, Done, Op, Outcome};

use crate::script::{DiskQueue, Scripts};

impl DiskQueue {
    #[doc(hidden)]
    pub async fn ask(&self, op: Op) -> Result<Outcome, DiskError> {
        self.request(op).await
    }
}

impl<T> Scripts<T> {
    #[doc(hidden)]
    pub fn answer(&mut self, done: Done) -> bool {
        self.complete(done)
    }
}
