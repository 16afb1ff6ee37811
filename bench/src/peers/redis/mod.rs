//! Redis as a peer. Scope: one server.
//! Invariants: the server listens on loopback, takes no snapshots and never rewrites its append-only file.
//! Not here: our own load (`pipeline`).

pub(crate) mod benchmark;

use std::ffi::OsString;

use super::pipeline;
use super::programs::{self, Listener, PeerServer, READY_DEADLINE, REDIS_SERVER, TlsFiles};
use crate::engine::{Error, Rig};

/// When a command reaches the append-only file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Aof {
    Off,
    /// Written before the reply, synced every second.
    Everysec,
    /// Synced before the reply.
    Always,
}

/// Starts a server and waits until it responds.
///
/// # Errors
/// `redis-server` is missing, was built without TLS, or did not respond in time.
pub(crate) fn start(rig: &Rig, aof: Aof, tls: bool) -> Result<PeerServer, Error> {
    let (scratch, address) = (rig.scratch()?, programs::free_port()?);
    let (folder, port) = (scratch.path(), address.port().to_string());
    let args = [
        ["--bind", "127.0.0.1"],
        ["--port", if tls { "0" } else { &port }],
        ["--save", ""],
        ["--appendonly", if aof == Aof::Off { "no" } else { "yes" }],
        ["--appendfsync", if aof == Aof::Always { "always" } else { "everysec" }],
        ["--auto-aof-rewrite-percentage", "0"],
        ["--daemonize", "no"],
    ];
    let mut args: Vec<OsString> = args.into_iter().flatten().map(OsString::from).collect();
    args.extend(["--dir".into(), folder.into()]);
    let tls = tls.then(|| TlsFiles::create(folder)).transpose()?;
    if let Some(TlsFiles { certificate, key }) = &tls {
        args.extend(["--tls-port", &port, "--tls-auth-clients", "no"].map(OsString::from));
        args.extend(["--tls-cert-file".into(), certificate.into(), "--tls-key-file".into(), key.into()]);
    }
    let mut process = programs::start(REDIS_SERVER, &args, rig.cpus.server, folder)?;
    let listener = Listener { address, pid: Some(process.id()), ca_file: tls.map(|files| files.certificate) };
    match process.wait_for("no reply to PING", READY_DEADLINE, || pipeline::ping_redis(&listener).ok()) {
        Ok(()) => Ok(PeerServer { _process: process, _folder: scratch, listener }),
        // TLS is a build option of Redis, and is off by default.
        Err(_) if process.log().contains(">>> 'tls-port") => Err(Error::NoTls),
        Err(error) => Err(error.into()),
    }
}
