//! Identifies one opening of a shard, and addresses its output. Scope: values.

use felix_wire::id::{CoreId, Generation, Offset};

use super::Outputs;
use super::mail::{FromShard, ShardOutput};
use super::request::{Reply, Request, RequestRefused};
use crate::id::{Requester, ShardId};
use crate::logs::{PageFor, PageReader};

/// One opening of a shard's machine.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Instance {
    pub id: ShardId,
    pub generation: Generation,
    /// Unique on the core, so that a machine never receives a page that its predecessor requested.
    pub number: u64,
}

impl Instance {
    /// Queues an output for core `to`.
    pub fn send(&self, to: CoreId, what: ShardOutput, out: &mut Outputs) {
        out.push((to, FromShard { shard: self.id, generation: self.generation, what }));
    }

    /// Completes a request.
    pub(crate) fn reply(&self, to: Requester, reply: Reply, out: &mut Outputs) {
        self.send(to.core, ShardOutput::Replied { token: to.token, reply }, out);
    }

    /// Fails a request.
    pub(crate) fn refuse(&self, to: Requester, why: RequestRefused, out: &mut Outputs) {
        self.reply(to, Reply::Refused(why), out);
    }

    /// Returns a request that had no effect, for its sender to retry.
    pub fn give_back(&self, to: Requester, request: Request, out: &mut Outputs) {
        self.send(to.core, ShardOutput::RequestReturned { token: to.token, request }, out);
    }

    /// Labels a read, so that the page comes back to this instance.
    pub fn page(&self, reader: PageReader, from: Offset) -> PageFor {
        PageFor { shard: self.id, reader, from, instance: self.number }
    }
}
