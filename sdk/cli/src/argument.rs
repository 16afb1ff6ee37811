//! Parses arguments that several commands share. Scope: per command.
//! Invariants: text is never taken for a file name; input that is too large for one request is not read to its end.

use std::fs::File;
use std::io::{self, Read};
use std::path::Path;

use bytes::Bytes;
use clap::builder::{PossibleValuesParser, TypedValueParser};
use felix_process::input;
use felix_sdk_client::Compression;
use felix_sdk_client::internal::check_id;
use felix_sdk_tools::failure::{Failure, Outcome};
use felix_wire::limits::FRAME_PAYLOAD_MAX;

/// A value: the text as it is, or else the bytes of the file. No file, or `-`, means standard input.
///
/// # Errors
/// `Usage` for a file that cannot be read, and for more than fits in one request.
pub fn value(text: Option<&str>, file: Option<&Path>) -> Outcome<Bytes> {
    match (text, file.filter(|path| path.as_os_str() != "-")) {
        (Some(text), _) => Ok(Bytes::copy_from_slice(text.as_bytes())),
        (None, None) => read("standard input", io::stdin()),
        (None, Some(path)) => {
            let name = path.display().to_string();
            read(&name, File::open(path).map_err(|error| Failure::usage(format!("{name}: {error}")))?)
        }
    }
}

/// The parser of `--compression`.
pub fn compression() -> impl TypedValueParser<Value = Compression> {
    PossibleValuesParser::new(Compression::ALL.map(Compression::name))
        .try_map(|name| name.to_lowercase().parse::<Compression>())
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
    fn what_does_not_fit_in_one_request_is_refused() {
        let failure = read("x", io::repeat(b'x')).unwrap_err();
        assert_eq!(failure.kind.status(), 2, "{failure}");
        assert_eq!(read("x", io::repeat(b'x').take(u64::from(FRAME_PAYLOAD_MAX))).unwrap().len(), 16 << 20);
    }
}
