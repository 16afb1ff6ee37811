//! QUIC without sockets: datagrams in, stream bytes out, over quinn-proto driven by hand. Scope: one machine per core.
//! Owns: the endpoint, its connections and timers; connection ids that carry the core; the ALPN rule.
//! Invariants: no I/O and no clock; no scan over all connections; no event follows a key's `Closed`.
//! Not here: sockets and the socket filter (udp), frames (wire), authentication (the broker's sessions).

mod admission;
mod alpn;
mod cid;
mod cipher;
mod event;
mod hello;
mod homes;
mod machine;
mod settings;
mod streams;
mod timers;
mod tls;
mod transmit;
mod windows;

pub use admission::QuicError;
pub use event::{CloseReason, ConnKey, QuicEvent, ReadOutcome, WriteOutcome, WriteState};
pub use homes::HomeCounts;
pub use machine::Quic;
pub use quinn_proto::{Dir, Side, StreamId, VarInt};
pub use settings::{CORES_MAX, KEY_BYTES, QuicSettings};
pub use tls::{CLIENT_ALPN, client_tls, crypto_provider, harden_server, server_tls};
pub use transmit::{Port, Transmit, Transmits};
pub(crate) use transmit::{SEGMENTS_MAX, TRAIN_BYTES_MAX};

#[cfg(test)]
mod tests;
