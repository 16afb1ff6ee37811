//! The trace of a run: a hash of all events, and the last lines before a failure. Scope: one per broker.
//! Invariants: the hash depends only on times, kinds, ids and sizes, never on TLS randomness, so each seed has one
//! hash.

use std::collections::VecDeque;
use std::fmt;

use felix_runtime::clock::Tick;

use felix_datapath::turn::core::Mail;

/// Lines kept for a failure report, unless all are requested.
const LAST: usize = 200;

#[derive(Clone, Copy, Debug)]
struct Line {
    at: Tick,
    what: &'static str,
    numbers: [u64; 3],
}

impl fmt::Display for Line {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let [a, b, c] = self.numbers;
        write!(f, "{:>14}  {:<22} {a} {b} {c}", self.at.to_string(), self.what)
    }
}

/// A running hash of the events, and the most recent lines.
#[derive(Debug)]
pub struct Trace {
    hash: u64,
    lines: u64,
    last: VecDeque<Line>,
    /// Lines kept.
    pub keep: usize,
}

impl Default for Trace {
    fn default() -> Trace {
        Trace { hash: 0xcbf2_9ce4_8422_2325, lines: 0, last: VecDeque::with_capacity(LAST), keep: LAST }
    }
}

impl Trace {
    /// Records an event.
    pub(crate) fn note(&mut self, at: Tick, what: &'static str, numbers: [u64; 3]) {
        for word in [at.as_nanos(), what.len() as u64, numbers[0], numbers[1], numbers[2]] {
            self.hash = (self.hash ^ word).wrapping_mul(0x9e37_79b9_7f4a_7c15);
            self.hash ^= self.hash >> 32;
        }
        for byte in what.bytes() {
            self.hash = (self.hash ^ u64::from(byte)).wrapping_mul(0x0000_0100_0000_01b3);
        }
        self.lines += 1;
        // Datagrams would push everything else out.
        if self.keep > LAST || !what.starts_with("net ") {
            if self.last.len() >= self.keep {
                self.last.pop_front();
            }
            self.last.push_back(Line { at, what, numbers });
        }
    }

    /// The hash of all events so far.
    pub fn hash(&self) -> u64 {
        self.hash
    }

    /// The number of events.
    pub fn len(&self) -> u64 {
        self.lines
    }

    /// The newest lines, oldest first.
    pub fn last(&self) -> Vec<String> {
        self.last.iter().map(Line::to_string).collect()
    }
}

/// A number that stands for `mail` in a trace.
pub(crate) fn kind_of(mail: &Mail) -> u64 {
    match mail {
        Mail::ToShard(to) => 1_000 + u64::from(to.shard.shard.0),
        Mail::FromShard(from) => 2_000 + u64::from(from.shard.shard.0),
        Mail::Stray(datagram) | Mail::PeerStray(datagram) => 3_000 + datagram.data.len() as u64,
        Mail::List(_) => 4_000,
        Mail::Unreachable(_) => 5_000,
        Mail::Kafka(_) => 5_500,
        Mail::Batch(batch) => batch.iter().map(kind_of).sum(),
        Mail::Move(id, _) => 6_000 + id.serial,
    }
}
