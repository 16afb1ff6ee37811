//! The response that starts a subscription or a watch. Scope: functions of a session.

use felix_wire::client::Message;
use felix_wire::features::Features;

use super::replies::ReplyTo;
use super::{Cx, Session};

impl Session {
    /// Confirms a subscription or watch whose offsets belong to `incarnation`, and prepares the connection for a reader
    /// that pauses.
    pub(crate) fn start_events(
        &mut self,
        ReplyTo { stream: id, slot }: ReplyTo,
        message: &Message<'_>,
        incarnation: Option<u64>,
        cx: &mut Cx<'_>,
    ) {
        if let Some(stream) = self.streams.get_mut(&id) {
            if !stream.features.contains(Features::BACKLOG_SAFE) {
                cx.quic.protect_peer(self.key);
            }
            let incarnation = incarnation.filter(|_| stream.features.contains(Features::POSITIONS));
            stream.awaiting = stream.awaiting.saturating_sub(1);
            stream.reply(slot, |out| {
                match incarnation {
                    Some(incarnation) => message.encode_frame_with_incarnation(incarnation, out),
                    None => message.encode_frame(out),
                };
            });
        }
        self.flush(id, cx);
    }
}
