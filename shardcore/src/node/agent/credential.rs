//! The node's own credential for the control plane. Scope: per process, on the admin thread.
//! Owns: the credential's location; its file is read on every use, so a renewed token applies from the next request on.
//! Invariants: the token is never logged or shown.
//! Not here: what it permits (the control plane decides).

use std::io;
use std::path::PathBuf;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;

use felix_wire::text::read_token;
use jsonwebtoken::dangerous;

/// A bearer token, the file that holds one, or the expiry time of a client certificate.
pub(crate) enum Credential {
    Fixed(String),
    File(PathBuf),
    Certificate(AtomicU64),
}

impl Credential {
    /// The token to present now; empty with a certificate.
    ///
    /// # Errors
    /// A file that cannot be read, is too large or is empty.
    pub(crate) fn bearer(&self) -> io::Result<String> {
        match self {
            Credential::Fixed(token) => Ok(token.clone()),
            Credential::File(path) => read_token(path),
            Credential::Certificate(_) => Ok(String::new()),
        }
    }

    /// How the operator replaces the token.
    pub(crate) fn remedy(&self) -> String {
        match self {
            Credential::Fixed(_) => "restart the broker with a new --node-token".to_owned(),
            Credential::File(path) => format!("write a new one to {}", path.display()),
            Credential::Certificate(_) => {
                "it is renewed as soon as the control plane accepts this broker".to_owned()
            }
        }
    }

    /// The token's expiry in seconds since 1970, if it states one. For display only: nothing is verified.
    pub(crate) fn expires_at(&self) -> Option<u64> {
        #[derive(serde::Deserialize)]
        struct Expiry {
            exp: u64,
        }
        if let Credential::Certificate(expires_at) = self {
            return Some(expires_at.load(Relaxed));
        }
        let token = self.bearer().ok()?;
        dangerous::insecure_decode_claims::<Expiry>(token).ok().map(|claims| claims.exp)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_renewed_token_file_is_used_at_once_and_an_empty_one_is_an_error() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("token");
        let credential = Credential::File(path.clone());
        assert!(credential.bearer().is_err());
        std::fs::write(&path, "first\n").unwrap();
        assert_eq!(credential.bearer().unwrap(), "first");
        std::fs::write(&path, "\u{feff}second\r\n").unwrap();
        assert_eq!(credential.bearer().unwrap(), "second");
        std::fs::write(&path, " \n").unwrap();
        assert!(credential.bearer().is_err());
    }

    #[test]
    fn the_end_of_a_token_is_read_from_it() {
        // {"alg":"EdDSA"}.{"exp":1900000000}.
        let token = "eyJhbGciOiJFZERTQSJ9.eyJleHAiOjE5MDAwMDAwMDB9.AAAA";
        assert_eq!(Credential::Fixed(token.to_owned()).expires_at(), Some(1_900_000_000));
        assert_eq!(Credential::Fixed("opaque".to_owned()).expires_at(), None);
    }
}
