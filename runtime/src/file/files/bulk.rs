//! Hands bulk reads and writes to the executor of their volume, or else to a helper thread. Scope: part of [`Files`].

use std::fs::File;
use std::io;
use std::sync::{Arc, mpsc};

use super::{Files, JobOutput, Note, Reply, Requests, Says};
use crate::executor::Background;
use crate::executor::background::{Direction, Transfer};
use crate::file::{BLOCK_BYTES, BulkJob, DiskError, Op, VolumeId};

pub(super) fn is_aligned(at: u64, len: usize) -> bool {
    at.is_multiple_of(BLOCK_BYTES as u64) && len > 0 && len.is_multiple_of(BLOCK_BYTES)
}

impl Files {
    /// Sets the executor for the bulk reads and writes of a volume.
    pub fn use_background(&mut self, volume: VolumeId, background: Background) {
        self.backgrounds.insert(volume, background);
    }

    pub(super) fn start_bulk(&mut self, note: Note, file: Arc<File>, op: Op) {
        let Note { token, volume, file: id, .. } = note;
        let bytes = match &op {
            Op::Scan { len, .. } => *len,
            Op::BulkWrite { data, .. } => data.len(),
            _ => unreachable!("not a bulk operation"),
        };
        let requests = self.volumes[usize::from(volume.0)].queue.enter(bytes, self.clock.now());
        if let Some(background) = self.backgrounds.get(&volume) {
            let deliver = self.threads.expect(volume);
            let done = move |says| deliver(Reply { token, volume, file: Some(id), says });
            return background.submit(transfer(file, op, requests, done));
        }
        let (sender, receiver) = mpsc::channel();
        let transfer = transfer(file, op, requests, move |says| drop(sender.send(says)));
        self.help(token, volume, Some(id), move || {
            transfer.run_blocking();
            receiver.recv().expect("every transfer has a result")
        });
    }
}

fn transfer(
    file: Arc<File>,
    op: Op,
    requests: Requests,
    done: impl FnOnce(Says) + Send + 'static,
) -> Transfer {
    let done = move |result: io::Result<JobOutput>| {
        done(Says::Bulk(result.map_err(|error| DiskError::from_io(&error)), requests))
    };
    match op {
        Op::Scan { at, len, job, inspector, .. } => {
            let done = Box::new(move |read: io::Result<_>| {
                done(read.map(|bytes| JobOutput::Scanned(inspector.run(bytes))))
            });
            Transfer { job, file, at, direction: Direction::Read { len, done } }
        }
        Op::BulkWrite { at, data, .. } => {
            let done = Box::new(move |written: io::Result<()>| done(written.map(|()| JobOutput::Done)));
            Transfer { job: BulkJob::Copy, file, at, direction: Direction::Write { bytes: data, done } }
        }
        _ => unreachable!("not a bulk operation"),
    }
}
