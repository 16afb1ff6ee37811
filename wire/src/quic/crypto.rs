//! Attaches a [`Backlog`] to a connection through its packet keys, the only place where quinn exposes plaintext packets.
//! Invariant: all cryptography is delegated, and a received packet is touched only after it was authenticated.

use std::any::Any;
use std::sync::Arc;

use bytes::BytesMut;
use quinn_proto::crypto::{
    ClientConfig, CryptoError, ExportKeyingMaterialError, HeaderKey, KeyPair, Keys, PacketKey, ServerConfig,
    Session, UnsupportedVersion,
};
use quinn_proto::transport_parameters::TransportParameters;
use quinn_proto::{ConnectError, ConnectionId, Side, TransportError};

use super::Backlog;
use super::split::{DATA_MIN, GROWTH, PADDING, StreamFrame};

/// Set in the first byte of handshake packets, which are numbered separately.
const LONG_HEADER: u8 = 0x80;

impl Backlog {
    /// Wraps the TLS configuration of the outgoing connection that this backlog belongs to.
    pub fn client(self: &Arc<Self>, config: Arc<dyn ClientConfig>) -> Arc<dyn ClientConfig> {
        Arc::new(self.wrap(config))
    }

    /// Wraps the TLS configuration of the incoming connection that this backlog belongs to.
    pub fn server(self: &Arc<Self>, config: Arc<dyn ServerConfig>) -> Arc<dyn ServerConfig> {
        Arc::new(self.wrap(config))
    }

    fn wrap<T>(self: &Arc<Self>, inner: T) -> Wrapped<T> {
        Wrapped { inner, backlog: Arc::clone(self) }
    }

    fn wrap_keys(self: &Arc<Self>, keys: KeyPair<Box<dyn PacketKey>>) -> KeyPair<Box<dyn PacketKey>> {
        let wrap = |key: Box<dyn PacketKey>| Box::new(self.wrap(Key { tag_len: key.tag_len(), key }));
        KeyPair { local: wrap(keys.local), remote: wrap(keys.remote) }
    }

    /// Rewrites the frames of an outgoing packet so that they take up the spare bytes at its end.
    #[inline(never)]
    fn fill_spare_bytes(&self, packet: &mut [u8]) {
        let end = packet.len() - self.ack_request.room();
        if self.protects_peer() {
            let (packet, used) = (&mut packet[..end], end - GROWTH);
            if let Some(frame) = StreamFrame::filling(&packet[..used]) {
                frame.split(packet);
            } else {
                // The padding goes first, since a final frame without a length would absorb it.
                packet.copy_within(..used, GROWTH);
                packet[..GROWTH].fill(PADDING);
            }
        }
        if end < packet.len() {
            self.ack_request.add_to(packet);
        }
    }
}

struct Wrapped<T> {
    inner: T,
    backlog: Arc<Backlog>,
}

struct Key {
    key: Box<dyn PacketKey>,
    /// Cached, because quinn asks several times for each packet.
    tag_len: usize,
}

impl PacketKey for Wrapped<Key> {
    fn encrypt(&self, number: u64, buf: &mut [u8], header_len: usize) {
        if self.backlog.spare_bytes() > 0 {
            let end = buf.len() - self.inner.tag_len;
            self.backlog.fill_spare_bytes(&mut buf[header_len..end]);
        }
        self.inner.key.encrypt(number, buf, header_len);
    }

    fn decrypt(&self, number: u64, header: &[u8], packet: &mut BytesMut) -> Result<(), CryptoError> {
        self.inner.key.decrypt(number, header, packet)?;
        if header.first().is_some_and(|first| first & LONG_HEADER == 0) {
            self.backlog.loss.received(number, packet);
        }
        if packet.len() > DATA_MIN
            && !self.backlog.admit_whole()
            && let Some(frame) = StreamFrame::filling(packet)
        {
            packet.extend_from_slice(&[PADDING; GROWTH]);
            frame.split(packet);
        }
        Ok(())
    }

    /// quinn leaves this many bytes free at the end of each packet, which gives `encrypt` room to split or add a frame.
    fn tag_len(&self) -> usize {
        self.inner.tag_len + self.backlog.spare_bytes()
    }

    fn confidentiality_limit(&self) -> u64 {
        self.inner.key.confidentiality_limit()
    }

    fn integrity_limit(&self) -> u64 {
        self.inner.key.integrity_limit()
    }
}

impl ClientConfig for Wrapped<Arc<dyn ClientConfig>> {
    fn start_session(
        self: Arc<Self>,
        version: u32,
        server_name: &str,
        params: &TransportParameters,
    ) -> Result<Box<dyn Session>, ConnectError> {
        let session = Arc::clone(&self.inner).start_session(version, server_name, params)?;
        Ok(Box::new(self.backlog.wrap(session)))
    }
}

impl ServerConfig for Wrapped<Arc<dyn ServerConfig>> {
    fn start_session(self: Arc<Self>, version: u32, params: &TransportParameters) -> Box<dyn Session> {
        Box::new(self.backlog.wrap(Arc::clone(&self.inner).start_session(version, params)))
    }

    fn initial_keys(&self, version: u32, dst_cid: &ConnectionId) -> Result<Keys, UnsupportedVersion> {
        self.inner.initial_keys(version, dst_cid)
    }

    fn retry_tag(&self, version: u32, orig_dst_cid: &ConnectionId, packet: &[u8]) -> [u8; 16] {
        self.inner.retry_tag(version, orig_dst_cid, packet)
    }
}

impl Session for Wrapped<Box<dyn Session>> {
    fn write_handshake(&mut self, buf: &mut Vec<u8>) -> Option<Keys> {
        let Keys { header, packet } = self.inner.write_handshake(buf)?;
        Some(Keys { header, packet: self.backlog.wrap_keys(packet) })
    }

    fn next_1rtt_keys(&mut self) -> Option<KeyPair<Box<dyn PacketKey>>> {
        Some(self.backlog.wrap_keys(self.inner.next_1rtt_keys()?))
    }

    fn initial_keys(&self, dst_cid: &ConnectionId, side: Side) -> Keys {
        self.inner.initial_keys(dst_cid, side)
    }

    fn handshake_data(&self) -> Option<Box<dyn Any>> {
        self.inner.handshake_data()
    }

    fn peer_identity(&self) -> Option<Box<dyn Any>> {
        self.inner.peer_identity()
    }

    fn early_crypto(&self) -> Option<(Box<dyn HeaderKey>, Box<dyn PacketKey>)> {
        self.inner.early_crypto()
    }

    fn early_data_accepted(&self) -> Option<bool> {
        self.inner.early_data_accepted()
    }

    fn is_handshaking(&self) -> bool {
        self.inner.is_handshaking()
    }

    fn read_handshake(&mut self, buf: &[u8]) -> Result<bool, TransportError> {
        self.inner.read_handshake(buf)
    }

    fn transport_parameters(&self) -> Result<Option<TransportParameters>, TransportError> {
        self.inner.transport_parameters()
    }

    fn is_valid_retry(&self, orig_dst_cid: &ConnectionId, header: &[u8], payload: &[u8]) -> bool {
        self.inner.is_valid_retry(orig_dst_cid, header, payload)
    }

    fn export_keying_material(
        &self,
        output: &mut [u8],
        label: &[u8],
        context: &[u8],
    ) -> Result<(), ExportKeyingMaterialError> {
        self.inner.export_keying_material(output, label, context)
    }
}
