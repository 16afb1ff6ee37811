//! The `incarnation` member of `subscribed` and `cache_watch_started`, sent to clients that offer `POSITIONS`.
//! Offsets from two responses are comparable only if their incarnations are equal. The member is kept outside the two
//! structs because a new field would break code that constructs them.

use bytes::BytesMut;
use serde::Deserialize;

use super::{Message, finish_frame};
use crate::flags::Flags;

impl Message<'_> {
    /// As [`Message::encode_frame`], with an additional `incarnation` member.
    pub fn encode_frame_with_incarnation(&self, incarnation: u64, out: &mut BytesMut) -> usize {
        let start = out.len();
        self.encode_frame(out);
        // Replaces the closing brace.
        out.truncate(out.len() - 1);
        out.extend_from_slice(format!(r#","incarnation":{incarnation}}}"#).as_bytes());
        finish_frame(out, start, Flags::JSON)
    }

    /// The `incarnation` member of a JSON message, if it has one.
    #[must_use]
    pub fn incarnation(payload: &[u8]) -> Option<u64> {
        #[derive(Deserialize)]
        struct Member {
            incarnation: u64,
        }
        serde_json::from_slice::<Member>(payload).ok().map(|member| member.incarnation)
    }
}
