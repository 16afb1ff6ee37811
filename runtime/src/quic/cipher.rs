//! Chooses the library that encrypts QUIC packets with AES-128-GCM. Scope: per process.
//!
//! aws-lc uses the VAES instructions only together with AVX-512, and ring also with AVX2. That makes ring much faster on
//! processors such as AMD's Zen 3. Enabling rustls's own ring provider would leave other libraries without a default.

use std::sync::LazyLock;

use ring::aead::{self, Aad, LessSafeKey, UnboundKey};
use rustls::crypto::CipherSuiteCommon;
use rustls::crypto::aws_lc_rs::cipher_suite::TLS13_AES_128_GCM_SHA256;
use rustls::crypto::cipher::{AeadKey, Iv, Nonce};
use rustls::quic::{Algorithm, HeaderProtectionKey, PacketKey, Tag};
use rustls::{Error, SupportedCipherSuite, Tls13CipherSuite};

static WITH_RING: LazyLock<Tls13CipherSuite> = LazyLock::new(|| Tls13CipherSuite {
    common: CipherSuiteCommon { ..with_aws_lc().common },
    quic: Some(&RingPackets),
    ..*with_aws_lc()
});

/// The fastest implementation of the suite for this processor.
pub(super) fn aes_128_gcm() -> SupportedCipherSuite {
    #[cfg(target_arch = "x86_64")]
    let prefers_ring = is_x86_feature_detected!("vaes")
        && is_x86_feature_detected!("vpclmulqdq")
        && !is_x86_feature_detected!("avx512f");
    #[cfg(not(target_arch = "x86_64"))]
    let prefers_ring = false;
    SupportedCipherSuite::Tls13(if prefers_ring { &WITH_RING } else { with_aws_lc() })
}

fn with_aws_lc() -> &'static Tls13CipherSuite {
    TLS13_AES_128_GCM_SHA256.tls13().expect("it is a TLS 1.3 suite")
}

struct RingPackets;

impl Algorithm for RingPackets {
    fn packet_key(&self, key: AeadKey, iv: Iv) -> Box<dyn PacketKey> {
        let key =
            UnboundKey::new(&aead::AES_128_GCM, key.as_ref()).expect("the key has `aead_key_len` bytes");
        Box::new(RingKey { key: LessSafeKey::new(key), iv })
    }

    fn header_protection_key(&self, key: AeadKey) -> Box<dyn HeaderProtectionKey> {
        with_aws_lc().quic.expect("the suite supports QUIC").header_protection_key(key)
    }

    fn aead_key_len(&self) -> usize {
        aead::AES_128_GCM.key_len()
    }
}

struct RingKey {
    key: LessSafeKey,
    iv: Iv,
}

impl RingKey {
    fn nonce(&self, packet_number: u64) -> aead::Nonce {
        aead::Nonce::assume_unique_for_key(Nonce::new(&self.iv, packet_number).0)
    }
}

/// The limits are those of RFC 9001, section 6.6.
impl PacketKey for RingKey {
    fn encrypt_in_place(&self, number: u64, header: &[u8], payload: &mut [u8]) -> Result<Tag, Error> {
        let sealed = self.key.seal_in_place_separate_tag(self.nonce(number), Aad::from(header), payload);
        sealed.map(|tag| tag.as_ref().into()).or(Err(Error::EncryptError))
    }

    fn decrypt_in_place<'a>(
        &self,
        number: u64,
        header: &[u8],
        payload: &'a mut [u8],
    ) -> Result<&'a [u8], Error> {
        Ok(self
            .key
            .open_in_place(self.nonce(number), Aad::from(header), payload)
            .or(Err(Error::DecryptError))?)
    }

    fn tag_len(&self) -> usize {
        aead::AES_128_GCM.tag_len()
    }

    fn confidentiality_limit(&self) -> u64 {
        1 << 23
    }

    fn integrity_limit(&self) -> u64 {
        1 << 52
    }
}

#[cfg(test)]
mod tests {
    use rustls::Side;
    use rustls::quic::Version;

    use super::*;

    #[test]
    fn each_library_reads_the_packets_of_the_other_and_rejects_changes() {
        let keys = |suite: &'static Tls13CipherSuite, side| {
            suite.quic_suite().unwrap().keys(b"id", side, Version::V1)
        };
        let (ring, aws_lc) = (keys(&WITH_RING, Side::Client), keys(with_aws_lc(), Side::Server));
        for (sender, receiver) in
            [(ring.local.packet, aws_lc.remote.packet), (aws_lc.local.packet, ring.remote.packet)]
        {
            let limits =
                |key: &dyn PacketKey| (key.tag_len(), key.confidentiality_limit(), key.integrity_limit());
            assert_eq!(limits(&*sender), limits(&*receiver));
            let mut packet = vec![7; 1_400];
            let tag = sender.encrypt_in_place(9, b"header", &mut packet).unwrap();
            packet.extend(tag.as_ref());
            assert!(receiver.decrypt_in_place(8, b"header", &mut packet.clone()).is_err());
            assert!(receiver.decrypt_in_place(9, b"Header", &mut packet.clone()).is_err());
            assert_eq!(receiver.decrypt_in_place(9, b"header", &mut packet).unwrap(), [7; 1_400]);
        }
    }
}
