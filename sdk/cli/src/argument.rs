//! Parses key and value arguments: text, `@FILE`, or standard input. Scope: per command.
//! Invariants: input that is too large for one request is not read to its end; `@@` escapes a leading `@`.

use std::fs::File;
use std::io::{self, Read};

use bytes::Bytes;
use clap::builder::{PossibleValuesParser, TypedValueParser};
use felix_sdk_client::Compression;
use felix_sdk_client::internal::check_id;
use felix_sdk_tools::failure::{Failure, Outcome};
use felix_sdk_tools::output::remark;
use felix_wire::input;
use felix_wire::limits::FRAME_PAYLOAD_MAX;

/// Reads a value: literal text, `@FILE` for a file's bytes, or `-` or nothing for standard input.
///
/// # Errors
/// `Usage` for a file that cannot be read, and for more than fits in one request.
pub fn value(given: Option<&str>) -> Outcome<Bytes> {
    match given {
        None | Some("-") => read("standard input", io::stdin()),
        Some(text) => text_or_file(text),
    }
}

/// Reads a key: literal text, or `@FILE` for a file's text without its trailing newline.
///
/// # Errors As [`value`], and for invalid UTF-8.
pub fn key(given: &str) -> Outcome<String> {
    let bytes = text_or_file(given)?;
    let text = std::str::from_utf8(&bytes)
        .map_err(|error| Failure::usage(format!("{given}: a key must be UTF-8 text: {error}")))?;
    if !given.starts_with('@') || given.starts_with("@@") {
        return Ok(text.to_owned());
    }
    let text = text.strip_prefix('\u{feff}').unwrap_or(text);
    let text = text.strip_suffix('\n').unwrap_or(text);
    let text = text.strip_suffix('\r').unwrap_or(text);
    if text.is_empty() || text.trim() != text {
        remark(&format!(
            "warning: {given}: the key is `{}`; check the file for spaces and blank lines",
            input::excerpt(text)
        ));
    }
    Ok(text.to_owned())
}

/// The parser of `--compression`.
pub fn compression() -> impl TypedValueParser<Value = Compression> {
    PossibleValuesParser::new(Compression::ALL.map(Compression::name))
        .try_map(|name| name.to_lowercase().parse::<Compression>())
}

fn text_or_file(given: &str) -> Outcome<Bytes> {
    match given.strip_prefix('@') {
        None => Ok(Bytes::copy_from_slice(given.as_bytes())),
        Some(rest) if rest.starts_with('@') => Ok(Bytes::copy_from_slice(rest.as_bytes())),
        Some(path) => {
            let file = File::open(path).map_err(|error| Failure::usage(format!("{path}: {error}")))?;
            read(path, file)
        }
    }
}

fn read(name: &str, source: impl Read) -> Outcome<Bytes> {
    let most = u64::from(FRAME_PAYLOAD_MAX);
    let mut bytes = Vec::new();
    source
        .take(most + 1)
        .read_to_end(&mut bytes)
        .map_err(|error| Failure::usage(format!("{name}: {error}")))?;
    if bytes.len() as u64 > most {
        return Err(Failure::usage(format!("{name}: more than the {most} bytes that fit in one request")));
    }
    Ok(bytes.into())
}

/// Parses a deduplication id.
pub fn id(text: &str) -> Result<Bytes, String> {
    check_id(text.as_bytes()).map(|()| text.to_owned().into())
}

/// Parses a deduplication window, and rounds it up to seconds.
pub fn window_seconds(text: &str) -> Result<u32, String> {
    let window = input::positive_duration(text).map_err(|error| error.to_string())?;
    u32::try_from(window.as_nanos().div_ceil(1_000_000_000)).map_err(|_| "the window is too long".to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn texts_files_and_an_at_sign_are_told_apart() {
        let folder = tempfile::tempdir().unwrap();
        let file = |bytes: &[u8]| {
            let path = folder.path().join("f");
            std::fs::write(&path, bytes).unwrap();
            format!("@{}", path.display())
        };
        assert_eq!(value(Some("text")).unwrap(), "text");
        assert_eq!(value(Some("")).unwrap(), "");
        assert_eq!(value(Some("@@home")).unwrap(), "@home");
        assert_eq!(value(Some(&file(b"a\xff\n"))).unwrap(), &b"a\xff\n"[..]);
        assert_eq!(key("k\n").unwrap(), "k\n");
        assert_eq!(key("@@k").unwrap(), "@k");
        assert_eq!(key(&file(b"k\r\n")).unwrap(), "k");
        assert_eq!(key(&file(b"\xef\xbb\xbfk")).unwrap(), "k");
        assert_eq!(key(&file(b"")).unwrap(), "");
        for failure in [key(&file(b"\xff")).unwrap_err(), value(Some("@/nowhere/f")).unwrap_err()] {
            assert_eq!(failure.kind.status(), 2, "{failure}");
        }
    }

    #[test]
    fn what_does_not_fit_in_one_request_is_refused() {
        let failure = read("x", io::repeat(b'x')).unwrap_err();
        assert_eq!(failure.kind.status(), 2, "{failure}");
        assert_eq!(read("x", io::repeat(b'x').take(u64::from(FRAME_PAYLOAD_MAX))).unwrap().len(), 16 << 20);
    }
}
