//! One reader: a connection that subscribes to every shard of the run and checks what it receives. Scope: one per
//! connection.
//! Owns: the subscribing streams, the event streams, the next record that each of them expects of each publishing stream.
//! Invariants: every record of the run is counted as delivered, missing or repeated; shards are subscribed to one after
//! the other, so a connection that has not authenticated holds one stream.
//! Not here: the stamps' layout (`frames`).

use std::collections::HashMap;

use bytes::Bytes;
use felix_runtime::Tick;
use felix_runtime::quic::{ConnKey, Quic, ReadOutcome, StreamId};
use felix_wire::client::{EventBatch, Message, StartPosition};
use felix_wire::flags::Flags;
use felix_wire::frame::FrameReader;
use felix_wire::limits::FRAME_PAYLOAD_MAX;

use super::channel::Channel;
use super::frames::Stamp;
use super::window::Window;
use super::{LoadError, subscribe_frame};
use crate::measure::ReadReport;
use crate::target::Target;

/// Bytes of events taken at once.
pub(crate) const READ_BYTES: usize = 1 << 20;

/// What the readers saw in the whole run.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct ReaderCounts {
    pub delivered: u64,
    pub missing: u64,
    pub repeated: u64,
    /// Event streams that ended.
    pub ended: u64,
}

/// One subscriber connection, which checks the sequence of the records it receives.
#[derive(Debug)]
pub(crate) struct Reader {
    pub key: ConnKey,
    shards: u32,
    /// The number of subscriptions to open, evenly divided among the shards.
    wanted: u32,
    /// Subscriptions established so far; below `wanted` during setup.
    subscribed: u32,
    /// The stream that carries the pending subscribe request.
    request_stream: Option<Channel>,
    events: HashMap<StreamId, Events, foldhash::fast::RandomState>,
    lanes: usize,
    chunks: Vec<Bytes>,
}

/// The event stream of one subscription.
#[derive(Debug)]
struct Events {
    frames: FrameReader,
    /// By publishing stream: number of the next record.
    next: Vec<u64>,
}

impl Reader {
    /// A reader of `shards` shards that `lanes` streams publish to, which subscribes to each of them `subscriptions` times.
    #[must_use]
    pub(crate) fn new(key: ConnKey, shards: u32, subscriptions: u32, lanes: u32) -> Reader {
        Reader {
            key,
            shards,
            wanted: shards * subscriptions,
            subscribed: 0,
            request_stream: None,
            events: HashMap::default(),
            lanes: lanes as usize,
            chunks: Vec::new(),
        }
    }

    #[must_use]
    pub(crate) fn is_subscribed(&self) -> bool {
        self.subscribed == self.wanted
    }

    /// Opens a stream for the next subscription, if one is needed and the server allows it. Call it again when more
    /// streams become available.
    pub(crate) fn subscribe_next(&mut self, quic: &mut Quic, auth: &Bytes) {
        if self.request_stream.is_none() && !self.is_subscribed() {
            self.request_stream = Channel::open(quic, self.key, auth);
        }
    }

    /// Reads a stream that this reader opened.
    ///
    /// # Errors
    /// A subscription was refused.
    pub(crate) fn read_replies(
        &mut self,
        stream: StreamId,
        quic: &mut Quic,
        target: &Target,
        auth: &Bytes,
    ) -> Result<(), LoadError> {
        let Some(channel) = self.request_stream.as_mut().filter(|channel| channel.stream == stream) else {
            // Drain the end of a stream whose subscribe request has been answered.
            while let ReadOutcome::Data(_) = quic.read(self.key, stream, READ_BYTES) {}
            return Ok(());
        };
        while let Some(frame) = channel.next_frame(quic)? {
            match Message::decode(&frame.payload)? {
                Message::AuthOk(_) | Message::Ok => {
                    let shard = self.subscribed % self.shards;
                    channel.write(quic, &mut [subscribe_frame(target, shard, StartPosition::Latest)])?;
                    quic.finish(self.key, stream);
                }
                Message::Subscribed(_) => {
                    self.subscribed += 1;
                    self.request_stream = None;
                    self.subscribe_next(quic, auth);
                    break;
                }
                other => return Err(LoadError::unexpected("subscribe", &other)),
            }
        }
        Ok(())
    }

    /// Reads the event stream of a subscription.
    ///
    /// # Errors
    /// A frame is not an event of this run.
    pub(crate) fn read_events(
        &mut self,
        stream: StreamId,
        quic: &mut Quic,
        now: Tick,
        window: &mut Window,
        counts: &mut ReaderCounts,
    ) -> Result<(), LoadError> {
        loop {
            let (_, end) = quic.read_into(self.key, stream, READ_BYTES, &mut self.chunks);
            let lanes = self.lanes;
            let events = self.events.entry(stream).or_insert_with(|| Events {
                frames: FrameReader::new(FRAME_PAYLOAD_MAX),
                next: vec![0; lanes],
            });
            self.chunks.drain(..).for_each(|chunk| events.frames.push(chunk));
            while let Some(frame) = events.frames.next()? {
                if Flags(frame.flags).intersects(Flags::EVENT_BATCH | Flags::EVENT_BATCH_SHARED) {
                    let batch = EventBatch::decode(frame.flags, &frame.payload)?;
                    for event in batch.iter() {
                        counts.count(&event.payload, &mut events.next, now, window)?;
                    }
                } else if !matches!(Message::decode(&frame.payload), Ok(Message::EventStreamHello(_))) {
                    counts.ended += 1;
                }
            }
            match end {
                None => {}
                Some(ReadOutcome::Blocked) => return Ok(()),
                Some(_) => {
                    self.events.remove(&stream);
                    return Ok(());
                }
            }
        }
    }
}

impl ReaderCounts {
    /// Records that were delivered or skipped.
    pub(crate) fn accounted(self) -> u64 {
        self.delivered + self.missing
    }

    pub(crate) fn report(self, expected_records: u64, window: &Window) -> ReadReport {
        ReadReport {
            expected_records,
            delivered_records: self.delivered,
            missing_records: self.missing,
            repeated_records: self.repeated,
            ended: self.ended,
            delivery_latency: window.latencies.delivery.summary(),
        }
    }

    /// Compares a record with `next`, the number that is expected of each publishing stream.
    pub(crate) fn count(
        &mut self,
        record: &[u8],
        next: &mut [u64],
        now: Tick,
        window: &mut Window,
    ) -> Result<(), LoadError> {
        let slot = Stamp::read(record).and_then(|stamp| Some((stamp, next.get_mut(stamp.lane as usize)?)));
        let Some((stamp, next)) = slot else {
            return Err(LoadError::Protocol("a record that this run did not publish".to_owned()));
        };
        if stamp.number < *next {
            self.repeated += 1;
            return Ok(());
        }
        self.missing += stamp.number - *next;
        self.delivered += 1;
        *next = stamp.number + 1;
        if window.is_open() {
            window.latencies.delivery.record(now.saturating_since(stamp.due));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::shape::Shape;

    fn stamped(lane: u32, number: u64) -> Vec<u8> {
        Stamp { lane, number, due: Tick(7) }.bytes().to_vec()
    }

    #[test]
    fn gaps_and_repetitions_are_counted_by_number() {
        let mut window = Window::new(Tick::ZERO, &Shape::canonical(), None);
        let (mut next, mut counts) = (vec![0; 2], ReaderCounts::default());
        for (lane, numbers) in [(0, &[0, 1, 2][..]), (1, &[0]), (0, &[5, 6]), (0, &[6, 7]), (1, &[1])] {
            for number in numbers {
                counts.count(&stamped(lane, *number), &mut next, Tick(9), &mut window).unwrap();
            }
        }
        assert_eq!(counts, ReaderCounts { delivered: 8, missing: 2, repeated: 1, ended: 0 });
        assert_eq!(next, [8, 2]);
    }

    #[test]
    fn a_record_of_somebody_else_fails_the_run() {
        let mut window = Window::new(Tick::ZERO, &Shape::canonical(), None);
        let mut counts = ReaderCounts::default();
        assert!(counts.count(&stamped(2, 0), &mut [0, 0], Tick(9), &mut window).is_err());
    }
}
