//! Names the disk operations of a process as failpoints. Scope: one per disk; builds with debug assertions only.
//! Owns: the locations of open files and the names of the operations in flight; nothing unless a failpoint is armed.
//! Invariants: at a `before` failpoint the operation has not begun; at an `after` failpoint its success has not been
//! reported yet.
//! Not here: what happens at a failpoint (`failpoint`).

use std::collections::HashMap;

use foldhash::fast::FixedState;

use super::{BLOCK_BYTES, DiskPath, Done, FileId, Op, OpenMode, Outcome, Token};
use crate::failpoint;

/// Hits a failpoint before and after each disk operation that changes a volume.
#[derive(Default)]
pub(super) struct Watch {
    files: HashMap<FileId, Open, FixedState>,
    in_flight: HashMap<Token, PendingOp, FixedState>,
}

#[derive(Clone)]
struct Open {
    place: String,
    dsync: bool,
}

#[derive(Default)]
struct PendingOp {
    name: Option<String>,
    opens: Option<Open>,
}

impl Watch {
    /// The operation is about to begin.
    pub(crate) fn before(&mut self, token: Token, op: &Op) {
        if !failpoint::is_armed() {
            return;
        }
        let name = self.name(op);
        if let Some(name) = &name {
            failpoint::hit(&format!("before.{name}"));
        }
        let opens = match op {
            Op::Open { path, flags } => Some(Open { place: place(path), dsync: flags.dsync }),
            _ => None,
        };
        self.in_flight.insert(token, PendingOp { name, opens });
    }

    /// The operation has completed, and the caller is about to receive the completion.
    pub(crate) fn after(&mut self, done: &Done) {
        let Some(pending) = self.in_flight.remove(&done.token) else { return };
        let Ok(outcome) = &done.result else { return };
        if let (Outcome::Opened { file, .. }, Some(opens)) = (outcome, pending.opens) {
            self.files.insert(*file, opens);
        }
        if let Some(name) = &pending.name {
            failpoint::hit(&format!("after.{name}"));
        }
    }

    /// The failpoint name of an operation that changes a volume: its kind and its top-level directory.
    fn name(&mut self, op: &Op) -> Option<String> {
        match op {
            Op::Open { path, flags } if matches!(flags.mode, OpenMode::Create | OpenMode::CreateNew) => {
                Some(format!("create.{}", place(path)))
            }
            Op::Write { file, at, .. } | Op::BulkWrite { file, at, .. } => {
                let open = self.files.get(file)?;
                let how = if open.dsync { "write-sync" } else { "write" };
                let head = if *at < BLOCK_BYTES as u64 { "-head" } else { "" };
                Some(format!("{how}.{}{head}", open.place))
            }
            Op::Sync { file } => Some(format!("sync.{}", self.files.get(file)?.place)),
            Op::Presize { file, .. } => Some(format!("presize.{}", self.files.get(file)?.place)),
            Op::SetLen { file, .. } => Some(format!("set-len.{}", self.files.get(file)?.place)),
            Op::SyncDir { dir } => Some(format!("sync-dir.{}", place(dir))),
            Op::MakeDir { path } => Some(format!("make-dir.{}", place(path))),
            Op::RemoveDir { path } => Some(format!("remove-dir.{}", place(path))),
            Op::Rename { from, to } => Some(format!("rename.{}-{}", place(from), place(to))),
            Op::Unlink { path } => Some(format!("unlink.{}", place(path))),
            Op::Close { file } => {
                self.files.remove(file);
                None
            }
            Op::Open { .. }
            | Op::Lock { .. }
            | Op::Read { .. }
            | Op::Scan { .. }
            | Op::Len { .. }
            | Op::List { .. }
            | Op::Map { .. }
            | Op::Space { .. } => None,
        }
    }
}

/// The top directory of a path, or `moving` within the temporary directory of a log that changes volumes.
fn place(path: &DiskPath) -> String {
    match path.as_str().split('/').next() {
        _ if path.as_str().contains(".moving") => "moving".to_owned(),
        None | Some("") => "root".to_owned(),
        Some(top) => top.to_owned(),
    }
}
