//! The layout of a [`Message`] on a peer link. A change here needs a new peer protocol version or a fleet feature.

use felix_wire::peer_layout;

use crate::{
    Ack, Ballot, Batch, Body, Content, LOGS, LogAck, LogStatus, Message, Position, Repair, ReplicaId,
    Session, Span, Status, Vote,
};

peer_layout!(struct Message { session, body } if names_a_valid_log);
peer_layout!(struct Session { ballot, number });
peer_layout!(struct Ballot { term, process });
peer_layout!(enum Body {
    0 => Fence,
    1 => Vote(vote),
    2 => Revoked,
    3 => Attach(ends),
    4 => Status(status),
    5 => Ack(ack),
    6 => Fetch { log, terms },
    7 => Truncate { log, end },
    8 => Reset { log, start },
    9 => Page { log, last, batches },
    10 => Append { log, batch },
    11 => Lagging { log },
    12 => Detached,
    13 => Cleaned(end),
    14 => Repair { log, repair },
});
peer_layout!(enum Repair {
    0 => Borrow { offsets, cleaned },
    1 => Lent { cleaned, batches },
    2 => Lacks { until },
    3 => GetTerms { from },
    4 => Terms { committed, spans },
});
peer_layout!(struct Span { term, offsets });
peer_layout!(struct Vote { replica, intact, starts, ends, ceilings, time_ms });
peer_layout!(struct ReplicaId { 0 });
peer_layout!(struct Position { term, end });
peer_layout!(struct Status { round, time_ms, logs });
peer_layout!(struct LogStatus { start, committed, barrier });
peer_layout!(struct Ack { intact, round, logs });
peer_layout!(struct LogAck { start, stored, synced, ceiling });
peer_layout!(struct Batch { term, offsets, content } if has_offsets);
peer_layout!(enum Content { 0 => Records(bytes), 1 => Start, 2 => Skip });

fn names_a_valid_log(message: &Message) -> bool {
    message.body.log().is_none_or(|log| log < LOGS)
}

fn has_offsets(batch: &Batch) -> bool {
    !batch.offsets.is_empty()
}
