//! Shares a replication link among shards, by deficit round robin. Scope: one per connection.
//! Invariants: each shard's frames keep their order, across both of its logs; the first small frame of a shard waits for at
//! most one frame and one quantum of each other shard.
//! Not here: how much the transport takes (`connection`).

use std::collections::VecDeque;

use felix_logstore::id::ShardKey;

use super::frame::Replicate;
use crate::projection::hash::Map;

/// Bytes that a shard may send per round.
const QUANTUM_BYTES: usize = 16 << 10;

/// The frames that wait for a link.
#[derive(Debug, Default)]
pub(super) struct ShardQueues {
    /// No queue is empty.
    queues: Map<ShardKey, Queue>,
    round: VecDeque<ShardKey>,
    bytes: usize,
}

#[derive(Debug)]
struct Queue {
    frames: VecDeque<Queued>,
    deficit: usize,
}

#[derive(Debug)]
struct Queued {
    frame: Replicate,
    /// The memory that it holds, which is a little more than its encoding.
    bytes: usize,
}

impl ShardQueues {
    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.round.is_empty()
    }

    pub(crate) fn push(&mut self, frame: Replicate) {
        let (shard, bytes) = (frame.shard(), size_of::<Queued>() + frame.batch_bytes());
        let queue = self.queues.entry(shard).or_insert_with(|| {
            self.round.push_back(shard);
            Queue { frames: VecDeque::new(), deficit: QUANTUM_BYTES }
        });
        queue.frames.push_back(Queued { frame, bytes });
        self.bytes += bytes;
    }

    /// The next frame to send.
    pub(crate) fn pop(&mut self) -> Option<Replicate> {
        loop {
            let shard = *self.round.front()?;
            let queue = self.queues.get_mut(&shard)?;
            let Some(Queued { frame, bytes }) = queue.frames.pop_front_if(|next| next.bytes <= queue.deficit)
            else {
                queue.deficit += QUANTUM_BYTES;
                self.round.rotate_left(1);
                continue;
            };
            queue.deficit -= bytes;
            self.bytes -= bytes;
            if queue.frames.is_empty() {
                self.queues.remove(&shard);
                self.round.pop_front();
            }
            return Some(frame);
        }
    }
}
