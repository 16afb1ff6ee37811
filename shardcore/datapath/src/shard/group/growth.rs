//! Passes questions and replies between the groups of an added shard and its host. Scope: methods of a shard's groups.
//! Not here: what they mean (`projection::lineage`).

use std::sync::Arc;

use super::GroupShard;
use crate::projection::lineage::{Inquiry, Lineage};
use crate::shard::ShardCx;
use crate::shard::mail::InquiryResult;

impl GroupShard {
    /// Takes where the shard's keys came from.
    pub(crate) fn set_lineage(&mut self, lineage: Option<&Arc<Lineage>>) {
        self.groups.set_lineage(lineage);
    }

    /// The next question for an older shard.
    #[inline]
    pub(crate) fn poll_inquiry(&mut self) -> Option<Inquiry> {
        self.groups.inquiries().pop()
    }

    /// Takes the outcome of a question.
    pub fn handle_reply(&mut self, InquiryResult { inquiry, reply }: InquiryResult, cx: &mut ShardCx<'_>) {
        self.groups.handle_reply(&inquiry, reply, cx.now, &mut self.outputs);
        self.flush(cx);
    }
}
