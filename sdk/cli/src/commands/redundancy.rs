//! The replication factor and consistency that `stream create` and `cache create` choose when none is given.

use felix_wire::control::{Consistency, SystemInfo};

use super::{Answer, Api, Kind, Outcome, remark};

/// The values from the command line.
#[derive(Clone, Copy, Debug)]
pub(super) struct Requested {
    pub replication_factor: Option<u32>,
    pub consistency: Option<Consistency>,
    pub durable: bool,
}

impl Requested {
    /// Calls `create` with the cluster's defaults filled in. `path` is the route of the new stream or cache.
    pub fn create<T>(
        self,
        api: &Api,
        path: &[&str],
        create: impl Fn(u32, Consistency) -> Outcome<Answer<T>>,
    ) -> Outcome<Answer<T>> {
        let single = (self.replication_factor.unwrap_or(1), self.consistency.unwrap_or(Consistency::Leader));
        let mut chosen = single;
        if self.durable
            && (self.replication_factor.is_none() || self.consistency.is_none())
            && let Some(suggested) = suggested_factor(api)?
        {
            chosen.0 = self.replication_factor.unwrap_or(suggested);
            if chosen.0 > 1 {
                chosen.1 = self.consistency.unwrap_or(Consistency::Quorum);
            }
        }
        match create(chosen.0, chosen.1) {
            // The same command may have created it while the cluster was smaller, and must still succeed.
            // An exceeded quota is a conflict too, and must not select a single replica.
            Err(failure) if failure.kind == Kind::Conflict && chosen != single => {
                match api.get::<serde_json::Value>(path) {
                    Err(lookup) if lookup.kind == Kind::NotFound => Err(failure),
                    found => found.and_then(|_| create(single.0, single.1)),
                }
            }
            Ok(response) if response.created && chosen != single => {
                let consistency = format!("{:?}", chosen.1).to_lowercase();
                remark(&format!("using {} replicas and {consistency} consistency", chosen.0));
                Ok(response)
            }
            outcome => outcome,
        }
    }
}

/// A proxy may hide the route. Any other failure must not silently select a single replica.
fn suggested_factor(api: &Api) -> Outcome<Option<u32>> {
    match api.get::<SystemInfo>(&["v1", "system", "info"]) {
        Err(failure) if failure.kind == Kind::NotFound => Ok(None),
        info => Ok(info?.suggested_replication_factor),
    }
}
