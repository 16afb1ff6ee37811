//! Reads small text files (configuration, certificates, tokens), whichever editor saved them, and writes them safely.
//! Errors never quote the contents, which may be secret. The caller adds the path.

use std::fs::{self, File, OpenOptions};
use std::io::{self, ErrorKind, Read, Write};
use std::path::Path;

/// The largest file accepted: several times a bundle of every public certificate authority.
pub const FILE_BYTES_MAX: u64 = 4 << 20;
/// A longer token would not fit in an authentication frame.
const TOKEN_BYTES_MAX: usize = 64 << 10;
const BOM: char = '\u{feff}';

/// Removes a byte order mark, and converts UTF-16, which Windows PowerShell writes, to UTF-8. Other bytes pass unchanged,
/// so the caller still has to check that they are UTF-8.
#[cfg(feature = "text")]
pub fn decoded(source: impl Read) -> impl Read {
    encoding_rs_io::DecodeReaderBytesBuilder::new().utf8_passthru(true).strip_bom(true).build(source)
}

/// Reads a UTF-8 file without its byte order mark. With the feature `text`, it may be UTF-16 too.
///
/// # Errors
/// The file is unreadable, larger than [`FILE_BYTES_MAX`], or in another encoding.
pub fn read_text(path: impl AsRef<Path>) -> io::Result<String> {
    read_text_from(File::open(path)?)
}

/// [`read_text`] for any reader, such as standard input.
///
/// # Errors
/// As [`read_text`].
pub fn read_text_from(source: impl Read) -> io::Result<String> {
    let text = String::from_utf8(read_bytes(source)?).map_err(|error| {
        let valid = &error.as_bytes()[..error.utf8_error().valid_up_to()];
        let line = valid.split(|byte| *byte == b'\n').count();
        invalid(format!("line {line} is not UTF-8 text; save the file as UTF-8"))
    })?;
    Ok(text.trim_start_matches(BOM).to_owned())
}

/// Reads a PEM file. Removes indentation, and byte order marks on any line, since chains are often concatenated.
/// Comments may be in any encoding.
///
/// # Errors
/// The file is unreadable or larger than [`FILE_BYTES_MAX`].
pub fn read_pem(path: impl AsRef<Path>) -> io::Result<Vec<u8>> {
    read_pem_from(File::open(path)?)
}

/// [`read_pem`] for any reader.
///
/// # Errors
/// As [`read_pem`].
pub fn read_pem_from(source: impl Read) -> io::Result<Vec<u8>> {
    let bytes = read_bytes(source)?;
    let mut pem = Vec::with_capacity(bytes.len());
    for line in String::from_utf8_lossy(&bytes).split(['\r', '\n']).filter(|line| !line.is_empty()) {
        pem.extend_from_slice(line.trim_start_matches(BOM).trim().as_bytes());
        pem.push(b'\n');
    }
    Ok(pem)
}

/// Reads a file that holds one bearer token, without the surrounding whitespace.
///
/// # Errors
/// As [`read_text`], or the file holds anything but one word of printable ASCII.
pub fn read_token(path: impl AsRef<Path>) -> io::Result<String> {
    let text = read_text(path)?;
    let token = text.trim();
    if token.is_empty() {
        return Err(invalid("the file is empty; expected a token"));
    }
    if token.len() > TOKEN_BYTES_MAX || !token.bytes().all(|byte| byte.is_ascii_graphic()) {
        return Err(invalid("expected only a token: one line of at most 64 KiB, without spaces"));
    }
    Ok(token.to_owned())
}

/// The highest directory on the device that holds `path`, or would hold it. A service's bind mounts do not count.
#[cfg(unix)]
pub fn mount_point(path: &Path) -> Option<std::path::PathBuf> {
    use std::os::unix::fs::MetadataExt;
    let path = std::path::absolute(path).ok()?;
    let existing = path.ancestors().find(|path| !path.try_exists().is_ok_and(|exists| !exists))?;
    let existing = existing.canonicalize().ok()?;
    let device = existing.metadata().ok()?.dev();
    let same_device =
        existing.ancestors().take_while(|path| path.metadata().is_ok_and(|stat| stat.dev() == device));
    same_device.last().map(Path::to_owned)
}

/// Atomically and durably replaces a file. Only its owner can read it.
///
/// # Errors
/// Writing, syncing or renaming failed. `path` is never left partly written.
pub fn write_private(path: &Path, bytes: &[u8]) -> io::Result<()> {
    let mut staged = path.as_os_str().to_owned();
    staged.push(format!(".{}.tmp", std::process::id()));
    let mut options = OpenOptions::new();
    #[cfg(unix)]
    std::os::unix::fs::OpenOptionsExt::mode(&mut options, 0o600);
    let written = options.write(true).create(true).truncate(true).open(&staged).and_then(|mut file| {
        file.write_all(bytes)?;
        file.sync_all()?;
        fs::rename(&staged, path)?;
        sync_parent(path)
    });
    written.inspect_err(|_| _ = fs::remove_file(&staged))
}

/// Makes the name of `path` durable, where the parent directory allows it.
///
/// # Errors
/// The directory cannot be opened or synced.
pub fn sync_parent(path: &Path) -> io::Result<()> {
    use io::ErrorKind::{InvalidInput, PermissionDenied, ReadOnlyFilesystem};
    let Some(parent) = path.parent() else { return Ok(()) };
    match File::open(Path::new(".").join(parent)).and_then(|parent| parent.sync_all()) {
        Err(error) if matches!(error.kind(), PermissionDenied | InvalidInput | ReadOnlyFilesystem) => Ok(()),
        synced => synced,
    }
}

/// Reads up to the limit.
fn read_bytes(source: impl Read) -> io::Result<Vec<u8>> {
    #[cfg(feature = "text")]
    let source = decoded(source);
    let mut bytes = Vec::new();
    source.take(FILE_BYTES_MAX + 1).read_to_end(&mut bytes)?;
    if bytes.len() as u64 > FILE_BYTES_MAX {
        return Err(invalid(format!(
            "the file is too large (over {} MiB); check the path",
            FILE_BYTES_MAX >> 20
        )));
    }
    Ok(bytes)
}

fn invalid(message: impl Into<String>) -> io::Error {
    io::Error::new(ErrorKind::InvalidData, message.into())
}
