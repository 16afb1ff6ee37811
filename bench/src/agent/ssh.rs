//! Copies the binaries to a host and starts an agent there, in one session of the user's `ssh`. Scope: one host.
//! Invariants: the binaries go into a new private directory, which the host's shell removes when the session ends.

use std::fs::File;
use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::IpAddr;
use std::path::PathBuf;
use std::process::Command;
use std::str::FromStr;

use felix_wire::text::shell_quote;

use super::remote::{Remote, RemoteError};

/// Starts the script's own lines, because a login script may print others.
const MARK: &str = "felix-bench ";
/// It is sent as one line, which any login shell can pass to `sh`. `/tmp` is often mounted `noexec`.
const SCRIPT: &str = r#"
    set -e; dir=$(mktemp -d "${TMPDIR:-$PWD}/felix-bench-XXXXXX");
    clean() { rm -rf "$dir"; }; trap clean EXIT; trap exit HUP INT PIPE TERM;
    echo; echo felix-bench $(uname -sm) $SSH_CONNECTION;
    while read -r name size || exit; [ -n "$name" ]; do
    head -c "$size" > "$dir/$name"; chmod u+x "$dir/$name"; echo felix-bench copied; done;
    "$dir/felix-bench" --version; FELIX_BIN_DIR=$dir "$dir/felix-bench" host"#;
const OPTIONS: [&str; 4] =
    ["ConnectTimeout=15", "ServerAliveInterval=10", "ServerAliveCountMax=3", "RemoteCommand=none"];

/// A destination of `ssh`, optionally followed by `=` and the address at which the other hosts reach it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Destination {
    pub name: String,
    pub address: Option<IpAddr>,
}

impl FromStr for Destination {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Destination, &'static str> {
        let mut parts = text.splitn(2, '=').map(str::trim);
        let name = parts.next().unwrap_or_default().to_owned();
        let is_plain = name.chars().all(|c| c.is_alphanumeric() || "._-@:/[]%+".contains(c));
        if name.is_empty() || name.starts_with('-') || !is_plain {
            return Err("expected comma-separated names that ssh accepts, such as vm1,admin@10.0.0.2");
        }
        let address =
            parts.next().map(str::parse).transpose().map_err(|_| "expected an IP address after =")?;
        Ok(Destination { name, address })
    }
}

/// A file to copy.
pub(crate) struct Binary {
    pub name: &'static str,
    pub path: PathBuf,
}

/// A session that has no agent yet.
pub(crate) struct Login {
    remote: Remote,
    /// The destination's own address, or else the one on which the host accepted the session.
    pub address: Option<IpAddr>,
}

impl Login {
    /// `ssh` may prompt on the terminal, so open one session at a time.
    pub(crate) fn open(Destination { name, address }: &Destination) -> Result<Login, RemoteError> {
        let mut ssh = Command::new("ssh");
        ssh.args(OPTIONS.map(|option| format!("-o{option}"))).args(["-T", "--", name, "exec sh -c"]);
        ssh.arg(shell_quote(&SCRIPT.replace('\n', " ")));
        let remote = Remote::spawn(name, ssh)?;
        let remedy = format!("check that `ssh {name}` works and that you can write to its home directory");
        let greeting = step(&remote, &remedy, || Ok(io::empty()))?;
        let words: Vec<&str> = greeting.split_whitespace().collect();
        let ours = format!("Linux {}", std::env::consts::ARCH);
        let theirs = words[..words.len().min(2)].join(" ");
        if theirs != ours {
            return Err(remote.failure(format!(
                "it runs {theirs}, but these binaries are for {ours}; use hosts of one architecture, and run \
                 felix-bench on a machine of that architecture"
            )));
        }
        Ok(Login { address: address.or_else(|| words.get(4)?.parse().ok()), remote })
    }

    pub(crate) fn install(self, binaries: &[Binary]) -> Result<Remote, RemoteError> {
        for Binary { name, path } in binaries {
            step(&self.remote, "free some space in its home directory, or set TMPDIR there", || {
                let file = File::open(path)?;
                Ok(io::Cursor::new(format!("{name} {}\n", file.metadata()?.len())).chain(file))
            })?;
        }
        let remedy = "use binaries built for its distribution, and a home directory or TMPDIR without noexec";
        step(&self.remote, remedy, || Ok(&b"\n"[..]))?;
        Ok(self.remote.with_heartbeat())
    }
}

/// Sends `input` to the script, and returns its next line.
fn step<R: Read>(
    remote: &Remote,
    remedy: &str,
    input: impl FnOnce() -> io::Result<R>,
) -> Result<String, RemoteError> {
    let mut socket = remote.socket();
    let line = input().and_then(|mut input| {
        io::copy(&mut input, &mut *socket).and_then(|_| socket.flush())?;
        for line in BufReader::new(&mut *socket).take(1 << 20).split(b'\n') {
            if let Some(rest) = String::from_utf8_lossy(&line?).strip_prefix(MARK) {
                return Ok(rest.to_owned());
            }
        }
        Err(io::ErrorKind::UnexpectedEof.into())
    });
    line.map_err(|error| remote.failure(format!("{}; {remedy}", remote.lost(&error).why)))
}
