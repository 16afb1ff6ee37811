//! Binds a token to the client certificate of its connection, so that a stolen token is useless without that key.

use felix_control::{PRINCIPAL_URI, TENANT_URI, percent_encode};
use rustls_pki_types::CertificateDer;
use x509_parser::extensions::GeneralName;

use super::Principal;

/// Whether a chain that the handshake has verified names the token's presenter: its gateway, or else its subject.
pub(crate) fn names_presenter(chain: &[CertificateDer<'_>], principal: &Principal) -> bool {
    let Some((_, leaf)) = chain.first().and_then(|leaf| x509_parser::parse_x509_certificate(leaf).ok())
    else {
        return false;
    };
    let Ok(Some(names)) = leaf.subject_alternative_name() else { return false };
    let values = |prefix: &'static str| {
        names.value.general_names.iter().filter_map(move |name| match name {
            GeneralName::URI(uri) => uri.strip_prefix(prefix),
            _ => None,
        })
    };
    let presenter = principal.issue.actor.as_ref().unwrap_or(&principal.subject);
    values(PRINCIPAL_URI).any(|name| name == percent_encode(presenter))
        && values(TENANT_URI).all(|tenant| *tenant == *principal.tenant)
}
