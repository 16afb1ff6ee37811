//! The steps of a move between volumes.

use bytes::Bytes;
use felix_logstore::engine::Event;
use felix_logstore::id::SegmentSeq;
use felix_logstore::transfer::{LogFile, Step, TransferError};
use felix_runtime::sim::{Fault, OpKind};

use crate::support::*;

fn run(volume: &mut TestVolume, step: Step) -> Result<(), TransferError> {
    volume.events.clear();
    volume.engine.transfer(key(1, 1), step);
    loop {
        volume.step();
        if let Some(Event::Transferred { result, .. }) = volume.events.pop_front() {
            return result.map(drop);
        }
    }
}

#[test]
fn a_copy_fails_if_the_destination_does_not_return_what_was_written() {
    let write =
        || Step::Write { file: LogFile::Segment(SegmentSeq(1)), at: 0, bytes: Bytes::from(vec![7; 8_192]) };
    let mut volume = TestVolume::empty(1);
    assert_eq!([Step::Prepare, write()].map(|step| run(&mut volume, step)), [Ok(()); 2]);
    volume.disk.sim().choose_faults(|op| (op.kind == OpKind::Read).then_some(Fault::FlippedBit));
    assert_eq!(run(&mut volume, write()), Err(TransferError::Corrupted));
}
