//! The steps of a move between volumes.

use bytes::Bytes;
use felix_logstore::engine::Event;
use felix_logstore::id::SegmentSeq;
use felix_logstore::transfer::{LogFile, Step, TransferError};
use felix_runtime::sim::{Fault, OpKind};

use crate::support::*;

fn run(world: &mut World, step: Step) -> Result<(), TransferError> {
    world.events.clear();
    world.engine.transfer(key(1, 1), step);
    loop {
        world.step();
        if let Some(Event::Transferred { result, .. }) = world.events.pop_front() {
            return result.map(drop);
        }
    }
}

#[test]
fn a_copy_fails_if_the_destination_does_not_return_what_was_written() {
    let write =
        || Step::Write { file: LogFile::Segment(SegmentSeq(1)), at: 0, bytes: Bytes::from(vec![7; 8_192]) };
    let mut world = World::empty(1);
    assert_eq!([Step::Prepare, write()].map(|step| run(&mut world, step)), [Ok(()); 2]);
    world.disk.sim().choose_faults(|op| (op.kind == OpKind::Read).then_some(Fault::FlippedBit));
    assert_eq!(run(&mut world, write()), Err(TransferError::Corrupted));
}
