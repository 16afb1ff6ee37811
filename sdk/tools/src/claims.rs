//! Decodes a token's claims without verifying them, for display only. Scope: pure functions.

use felix_control::Claims;
use felix_wire::unverified::unverified_claims;

use crate::date;
use crate::failure::Failure;

/// The claims, or `None` for a malformed token.
pub fn claims(token: &str) -> Option<Claims> {
    unverified_claims(token.trim())
}

/// Adds the reason to the `failure` of a refused token if the token has expired, since servers give none.
pub fn explain(failure: Failure, token: &str) -> Failure {
    let now_s = date::now_s();
    match claims(token).filter(|claims| claims.exp <= now_s) {
        Some(claims) => {
            failure.while_doing(&format!("the token expired at {}", date::show(claims.exp, now_s)))
        }
        None => failure,
    }
}

#[cfg(test)]
mod tests {
    use base64::Engine as _;
    use base64::engine::general_purpose::URL_SAFE_NO_PAD;

    use super::*;

    #[test]
    fn claims_are_read_and_garbage_is_not() {
        let token = |exp: u64| {
            let body = format!(
                r#"{{"iss":"felix-auth","aud":"felix-broker","sub":"me","tid":"demo","iat":1,"exp":{exp},"perms":[]}}"#
            );
            format!("e30.{}.c2ln", URL_SAFE_NO_PAD.encode(body))
        };
        assert_eq!(claims(&token(2)).unwrap().sub, "me");
        for garbage in ["", "a", "a.b.c", "e30.e30.x"] {
            assert_eq!(claims(garbage), None);
        }
        let said = |token: &str| explain(Failure::other("refused"), token).message;
        assert!(said(&token(2)).starts_with("the token expired at 1970-01-01 00:00:02 UTC, "));
        assert_eq!(said(&token(u64::MAX)), "refused");
        assert_eq!(said("garbage"), "refused");
    }
}
