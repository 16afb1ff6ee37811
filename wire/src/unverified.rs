//! Bounds on the tokens and JSON that a server reads before it knows who sent them. Scope: pure functions.
//! Invariants: size and nesting are checked without recursion, before a parser sees the input.
//! Not here: signatures and the meaning of claims (the process that checks the token).

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use serde::de::DeserializeOwned;

/// The longest token.
pub const TOKEN_BYTES_MAX: usize = 64 << 10;
/// The longest encoded header of a Felix token, which has only a type, an algorithm and a key id.
pub const HEADER_BYTES_MAX: usize = 1 << 10;
/// The same for an identity provider's token, whose header may have a certificate chain.
pub const PROVIDER_HEADER_BYTES_MAX: usize = 16 << 10;
/// The deepest nesting of arrays and objects.
const NESTING_MAX: usize = 32;

/// Whether a JWT's size and nesting allow it to be parsed.
pub fn is_token_bounded(token: &str, header_bytes_max: usize) -> bool {
    let is_header_short = token.split('.').next().is_some_and(|header| header.len() <= header_bytes_max);
    is_header_short && token_part(token, 0).is_some() && token_part(token, 1).is_some()
}

/// The claims of a JWT, without checking its signature. Returns `None` if they are malformed or exceed the bounds.
pub fn unverified_claims<T: DeserializeOwned>(token: &str) -> Option<T> {
    serde_json::from_slice(&token_part(token, 1)?).ok()
}

fn token_part(token: &str, index: usize) -> Option<Vec<u8>> {
    let part = token.split('.').nth(index).filter(|_| token.len() <= TOKEN_BYTES_MAX)?;
    URL_SAFE_NO_PAD.decode(part).ok().filter(|json| !is_nested_too_deep(json))
}

/// Whether brackets outside strings nest deeper than 32 levels, even inside fields that would be ignored.
pub fn is_nested_too_deep(json: &[u8]) -> bool {
    let (mut depth, mut in_string, mut escaped) = (0_usize, false, false);
    for byte in json {
        match byte {
            _ if escaped => escaped = false,
            b'\\' if in_string => escaped = true,
            b'"' => in_string = !in_string,
            b'[' | b'{' if !in_string => depth += 1,
            b']' | b'}' if !in_string => depth = depth.saturating_sub(1),
            _ => {}
        }
        if depth > NESTING_MAX {
            return true;
        }
    }
    false
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nesting_is_counted_outside_strings_only() {
        let nested = |depth: usize| format!("{}{}", "[".repeat(depth), "]".repeat(depth));
        assert!(!is_nested_too_deep(nested(32).as_bytes()));
        assert!(is_nested_too_deep(nested(33).as_bytes()));
        let text = format!(r#"{{"a\"{}":"{}"}}"#, "[".repeat(50), "{".repeat(50));
        assert!(!is_nested_too_deep(text.as_bytes()));
        assert!(is_nested_too_deep(format!(r#"{{"a\\":{}}}"#, nested(40)).as_bytes()));
        assert!(!is_nested_too_deep("[],".repeat(100).as_bytes()));
    }

    #[test]
    fn a_token_is_bounded_in_size_and_in_the_nesting_of_both_parts() {
        let part = |value: &str| URL_SAFE_NO_PAD.encode(format!(r#"{{"x":{value}}}"#));
        let nested = |depth: usize| part(&format!("{}{}", "[".repeat(depth), "]".repeat(depth)));
        let text = |length: usize| part(&format!(r#""{}""#, "a".repeat(length)));
        for (header, claims, is_bounded, has_claims) in [
            (nested(31), nested(31), true, true),
            (nested(32), nested(1), false, true),
            (nested(1), nested(32), false, false),
            (text(HEADER_BYTES_MAX), nested(1), false, true),
            (nested(1), text(TOKEN_BYTES_MAX), false, false),
        ] {
            let token = format!("{header}.{claims}.c2ln");
            assert_eq!(is_token_bounded(&token, HEADER_BYTES_MAX), is_bounded, "{token:.80}");
            assert_eq!(unverified_claims::<serde_json::Value>(&token).is_some(), has_claims, "{token:.80}");
        }
    }
}
