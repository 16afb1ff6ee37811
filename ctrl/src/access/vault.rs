//! Encrypts the private keys in the catalog with `store_key_file`. Without that file they are stored as they are.

use std::path::Path;
use std::sync::Arc;

use aws_lc_rs::aead::{AES_256_GCM, Aad, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use aws_lc_rs::digest::{SHA256, digest};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;

const SEALED: &str = "aes256gcm:";
/// The file is hashed, not stretched, so it must be random rather than a password.
const KEY_CHARACTERS_MIN: usize = 32;

/// Why a private key cannot be read.
#[derive(Debug, thiserror::Error)]
pub enum VaultError {
    #[error("the catalog's keys are encrypted; set store_key_file to the cluster's store key")]
    NoKey,
    #[error("store_key_file is not the key that this catalog was encrypted with")]
    WrongKey,
}

/// The store key, if there is one.
#[derive(Clone, Default)]
pub struct Vault(Option<Arc<str>>);

impl Vault {
    /// Reads the store key.
    pub fn read(path: Option<&Path>) -> Result<Vault, String> {
        let Some(path) = path else { return Ok(Vault(None)) };
        let invalid = |why: String| format!("store_key_file {}: {why}", path.display());
        let text = felix_wire::text::read_token(path)
            .map_err(|error| invalid(error.to_string().replace("a token", "a store key")))?;
        if text.len() < KEY_CHARACTERS_MIN {
            return Err(invalid(format!("expected at least {KEY_CHARACTERS_MIN} random characters")));
        }
        Ok(Vault(Some(text.into())))
    }

    /// The text of the key file, for a new instance.
    pub(crate) fn export(&self) -> Option<String> {
        self.0.as_deref().map(str::to_owned)
    }

    /// Encrypts a secret unless it is encrypted already, which checks the key instead. Returns whether it changed.
    pub(crate) fn seal(&self, secret: &mut String) -> Result<bool, VaultError> {
        let Some(key) = self.key().filter(|_| !secret.starts_with(SEALED)) else {
            return self.open(secret).map(|_| false);
        };
        let (nonce, mut bytes) = (rand::random::<[u8; NONCE_LEN]>(), secret.clone().into_bytes());
        key.seal_in_place_append_tag(Nonce::assume_unique_for_key(nonce), Aad::empty(), &mut bytes)
            .map_err(|_| VaultError::WrongKey)?;
        *secret = format!("{SEALED}{}", STANDARD.encode([&nonce[..], &bytes].concat()));
        Ok(true)
    }

    /// The plain text of a stored secret.
    pub fn open(&self, stored: &str) -> Result<String, VaultError> {
        let Some(sealed) = stored.strip_prefix(SEALED) else { return Ok(stored.to_owned()) };
        let key = self.key().ok_or(VaultError::NoKey)?;
        let decrypt = || {
            let mut bytes = STANDARD.decode(sealed).ok()?;
            let (nonce, rest) = bytes.split_first_chunk_mut::<NONCE_LEN>()?;
            let plain = key.open_in_place(Nonce::assume_unique_for_key(*nonce), Aad::empty(), rest).ok()?;
            String::from_utf8(plain.to_vec()).ok()
        };
        decrypt().ok_or(VaultError::WrongKey)
    }

    fn key(&self) -> Option<LessSafeKey> {
        UnboundKey::new(&AES_256_GCM, digest(&SHA256, self.0.as_ref()?.as_bytes()).as_ref())
            .ok()
            .map(LessSafeKey::new)
    }
}

impl std::fmt::Debug for Vault {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Vault").finish_non_exhaustive()
    }
}

/// The stored form of a random secret, which is only ever compared.
pub(crate) fn fingerprint(secret: impl AsRef<[u8]>) -> String {
    hex::encode(digest(&SHA256, secret.as_ref()))
}

/// A new random secret.
pub(crate) fn new_secret() -> String {
    hex::encode(rand::random::<[u8; 32]>())
}
