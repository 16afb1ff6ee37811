//! Replays a durable shard from its oldest record as fast as possible. Scope: one subscriber on its own connection, one
//! thread.
//! Owns: the connection, the next offset expected.
//! Invariants: only records that existed when the subscription began count as history; after the last one, replay
//! restarts on a new connection; every offset is delivered, reported as skipped, or counted as missing; every wait has
//! a deadline.
//! Not here: records that are published meanwhile (`reader`), checking record contents.

use std::time::Duration;

use bytes::Bytes;
use felix_runtime::Tick;
use felix_runtime::quic::{ConnKey, Dir, QuicEvent, ReadOutcome, StreamId, VarInt};
use felix_wire::client::{EventBatch, Message, StartPosition, Subscribed};
use felix_wire::flags::Flags;
use felix_wire::frame::{Frame, FrameReader};
use felix_wire::id::Offset;
use felix_wire::limits::FRAME_PAYLOAD_MAX;

use super::ask::{self, Layout, unexpected};
use super::reader::subscribe_frame;
use super::window::Window;
use super::{LoadError, auth_frame};
use crate::endpoint::Endpoint;
use crate::measure::{CpuUse, MB};
use crate::target::Target;

/// From a connection's start to its first event.
const START_DEADLINE: Duration = Duration::from_secs(30);
/// A replay that is silent for this long has ended prematurely.
const SILENCE_DEADLINE: Duration = Duration::from_secs(15);
/// Bytes of events taken at once.
const READ_BYTES: usize = 1 << 20;

/// The parameters of a replay.
#[derive(Debug, Clone)]
pub struct HistoryPlan {
    pub target: Target,
    pub shard: u32,
    /// From the first event to the first that is counted.
    pub warmup: Duration,
    /// The length of the measured window.
    pub duration: Duration,
    /// Largest datagram that path discovery tries, bytes of UDP payload.
    pub mtu: u16,
}

/// The result of a replay.
#[derive(Debug, Clone)]
pub struct HistoryReport {
    /// Length of the steady window, seconds.
    pub seconds: f64,
    /// Payload bytes that arrived in it.
    pub payload_bytes: u64,
    /// The number of offsets in the history when the last pass began.
    pub records: u64,
    /// Times the whole history was read, in the whole run.
    pub laps: u64,
    /// Offsets that never came and were not reported as skipped, in the whole run.
    pub missing_records: u64,
    /// The server's CPU time in the window.
    pub server: Option<CpuUse>,
}

impl HistoryReport {
    /// Payload megabytes (10^6) per second.
    #[must_use]
    pub fn mb_per_s(&self) -> f64 {
        self.payload_bytes as f64 / MB / self.seconds
    }
}

/// Reads on the calling thread.
///
/// # Errors
/// The server cannot be reached, refuses, breaks the protocol, has no history in that shard, or stops sending it.
pub fn read_history(plan: &HistoryPlan) -> Result<HistoryReport, LoadError> {
    let mut endpoint = Endpoint::open(plan.target.address, plan.mtu)?;
    let layout = ask::layout(&mut endpoint, &plan.target)?;
    let auth = auth_frame(&plan.target);
    let mut history = History {
        plan,
        endpoint,
        layout,
        auth,
        lap: None,
        window: None,
        chunks: Vec::new(),
        records: 0,
        laps: 0,
        missing_records: 0,
        heard: Tick::ZERO,
    };
    history.run()
}

/// One pass over the history.
struct Lap {
    key: ConnKey,
    request_stream: Option<StreamId>,
    answers: FrameReader,
    /// Set once the event stream is open. It is read only after the server has reported where the history ends.
    events_on: Option<StreamId>,
    events: FrameReader,
    progress: Progress,
    deadline: Tick,
}

/// The progress of a pass.
#[derive(Debug, Clone, Copy)]
struct Progress {
    next: Offset,
    /// One past the last offset of the history; `None` until the server has reported it.
    until: Option<Offset>,
}

/// The state of a replay, across all its passes.
struct History<'p> {
    plan: &'p HistoryPlan,
    endpoint: Endpoint,
    layout: Layout,
    auth: Bytes,
    lap: Option<Lap>,
    window: Option<Window>,
    chunks: Vec<Bytes>,
    records: u64,
    laps: u64,
    missing_records: u64,
    /// When the last event came.
    heard: Tick,
}

impl History<'_> {
    fn run(&mut self) -> Result<HistoryReport, LoadError> {
        loop {
            let now = self.endpoint.receive()?;
            if self.lap.is_none() {
                self.begin_lap(now)?;
            }
            while let Some((key, event)) = self.endpoint.quic.poll_event() {
                self.handle(now, key, event)?;
            }
            if self.window.as_mut().is_some_and(|window| window.advance(now)) {
                return self.end();
            }
            let deadline = match (&self.lap, &self.window) {
                (Some(lap), _) if lap.progress.until.is_none() => lap.deadline,
                (_, Some(_)) => self.heard + SILENCE_DEADLINE,
                (lap, None) => lap.as_ref().map_or(now + START_DEADLINE, |lap| lap.deadline),
            };
            if deadline <= now {
                let waited_s = SILENCE_DEADLINE.as_secs();
                return Err(LoadError::TimedOut { what: "the next replayed record", waited_s });
            }
            self.endpoint.transmit();
            if self.lap.is_none() {
                continue;
            }
            let change = self.window.as_ref().and_then(Window::next_change);
            self.endpoint.wait(change.into_iter().chain([deadline]).min())?;
        }
    }

    fn begin_lap(&mut self, now: Tick) -> Result<(), LoadError> {
        let target = &self.plan.target;
        let key = self.endpoint.connect(target, target.address, self.layout.core_of(self.plan.shard))?;
        self.lap = Some(Lap::new(key, now + START_DEADLINE));
        Ok(())
    }

    fn handle(&mut self, now: Tick, key: ConnKey, event: QuicEvent) -> Result<(), LoadError> {
        let Some(lap) = self.lap.as_mut().filter(|lap| lap.key == key) else { return Ok(()) };
        match event {
            QuicEvent::Connected if lap.request_stream.is_none() => {
                let Some(stream) = self.endpoint.quic.open_bi(key) else {
                    return Err(LoadError::Closed("the server did not allow another stream".to_owned()));
                };
                let mut auth = self.auth.clone();
                self.endpoint.quic.write(key, stream, &mut auth);
                lap.request_stream = Some(stream);
                Ok(())
            }
            QuicEvent::Readable { stream } if stream.dir() == Dir::Bi => {
                self.read_answers(stream)?;
                self.read_events(now)
            }
            QuicEvent::Readable { stream } => {
                lap.events_on = Some(stream);
                self.read_events(now)
            }
            QuicEvent::Closed { reason } => Err(LoadError::Closed(format!("{reason:?}"))),
            _ => Ok(()),
        }
    }

    fn read_answers(&mut self, stream: StreamId) -> Result<(), LoadError> {
        let Some(lap) = &mut self.lap else { return Ok(()) };
        loop {
            while let Some(frame) = lap.answers.next().map_err(LoadError::protocol)? {
                match Message::decode(&frame.payload).map_err(LoadError::protocol)? {
                    Message::AuthOk(_) | Message::Ok => {
                        let mut question =
                            subscribe_frame(&self.plan.target, self.plan.shard, StartPosition::Earliest);
                        self.endpoint.quic.write(lap.key, stream, &mut question);
                        self.endpoint.quic.finish(lap.key, stream);
                    }
                    Message::Subscribed(answer) => self.records = lap.progress.subscribed(&answer)?,
                    other => return Err(unexpected("subscribe", &other)),
                }
            }
            match self.endpoint.quic.read(lap.key, stream, READ_BYTES) {
                ReadOutcome::Data(chunk) => lap.answers.push(chunk),
                _ => return Ok(()),
            }
        }
    }

    fn read_events(&mut self, now: Tick) -> Result<(), LoadError> {
        let ready =
            self.lap.as_ref().filter(|lap| lap.progress.until.is_some()).and_then(|lap| lap.events_on);
        let Some(stream) = ready else { return Ok(()) };
        self.heard = now;
        self.window.get_or_insert_with(|| {
            Window::new(now, self.plan.warmup, self.plan.duration, self.plan.target.server_pid)
        });
        loop {
            let Some(lap) = &mut self.lap else { return Ok(()) };
            let (_, end) = self.endpoint.quic.read_into(lap.key, stream, READ_BYTES, &mut self.chunks);
            self.chunks.drain(..).for_each(|chunk| lap.events.push(chunk));
            while let Some(frame) = lap.events.next().map_err(LoadError::protocol)? {
                let came = lap.progress.take(&frame)?;
                self.missing_records += came.missing;
                if let Some(window) = self.window.as_mut().filter(|window| window.is_open()) {
                    window.payload_bytes += came.payload_bytes;
                }
            }
            if lap.progress.is_done() {
                let key = lap.key;
                self.laps += 1;
                self.lap = None;
                self.endpoint.quic.close(now, key, VarInt::from_u32(0), Bytes::new());
                return Ok(());
            }
            match end {
                None => {}
                Some(ReadOutcome::Blocked) => return Ok(()),
                Some(end) => return Err(LoadError::Closed(format!("an event stream: {end:?}"))),
            }
        }
    }

    fn end(&mut self) -> Result<HistoryReport, LoadError> {
        self.endpoint.close();
        let window = self.window.as_ref().ok_or(LoadError::NO_WINDOW)?;
        let measured = window.measured().ok_or(LoadError::NO_WINDOW)?;
        Ok(HistoryReport {
            seconds: measured.length.as_secs_f64(),
            payload_bytes: window.payload_bytes,
            records: self.records,
            laps: self.laps,
            missing_records: self.missing_records,
            server: measured.server.clone(),
        })
    }
}

/// The counts from one frame.
#[derive(Debug, Default, PartialEq, Eq)]
struct Came {
    payload_bytes: u64,
    missing: u64,
}

impl Lap {
    fn new(key: ConnKey, deadline: Tick) -> Lap {
        Lap {
            key,
            request_stream: None,
            answers: FrameReader::new(FRAME_PAYLOAD_MAX),
            events_on: None,
            events: FrameReader::new(FRAME_PAYLOAD_MAX),
            progress: Progress { next: Offset(0), until: None },
            deadline,
        }
    }
}

impl Progress {
    fn is_done(self) -> bool {
        self.until.is_some_and(|until| self.next >= until)
    }

    /// Returns the number of offsets to replay.
    fn subscribed(&mut self, answer: &Subscribed) -> Result<u64, LoadError> {
        let (Some(start), Some(end)) = (answer.start_offset, answer.live_offset) else {
            return Err(LoadError::Protocol("no offsets: the stream is not durable".to_owned()));
        };
        if start >= end {
            let message = format!("no records below offset {}", end.0);
            return Err(LoadError::Refused { what: "a history", message });
        }
        self.next = start;
        self.until = Some(end);
        Ok(end.0 - start.0)
    }

    fn take(&mut self, frame: &Frame) -> Result<Came, LoadError> {
        if !Flags(frame.flags).intersects(Flags::EVENT_BATCH | Flags::EVENT_BATCH_SHARED) {
            return match Message::decode(&frame.payload) {
                Ok(Message::EventStreamHello(_)) => Ok(Came::default()),
                Ok(other) => Err(unexpected("replaying the stream", &other)),
                Err(error) => Err(LoadError::Protocol(error.to_string())),
            };
        }
        let batch = EventBatch::decode(frame.flags, &frame.payload).map_err(LoadError::protocol)?;
        let Some(base) = batch.base_offset else {
            return Err(LoadError::Protocol("events without offsets".to_owned()));
        };
        if base < self.next {
            return Err(LoadError::Protocol(format!("offset {} was delivered twice", base.0)));
        }
        let missing = (base.0 - self.next.0).saturating_sub(batch.skipped_before);
        let mut came = Came { payload_bytes: 0, missing };
        self.next = base;
        for event in batch.iter() {
            came.payload_bytes += event.payload.len() as u64;
            self.next = Offset(self.next.0 + 1);
        }
        Ok(came)
    }
}

#[cfg(test)]
mod tests {
    use bytes::BytesMut;
    use felix_wire::client::Records;
    use felix_wire::id::SubscriptionId;

    use super::*;

    /// The progress of a pass that has learned where its history begins and ends.
    fn subscribed_progress(start: u64, end: u64) -> Result<Progress, LoadError> {
        let mut progress = Progress { next: Offset(0), until: None };
        let answer = Subscribed {
            subscription_id: SubscriptionId(1),
            start_offset: Some(Offset(start)),
            live_offset: Some(Offset(end)),
            queue_capacity: None,
            boot: None,
        };
        assert!(!progress.is_done());
        assert_eq!(progress.subscribed(&answer)?, end - start);
        Ok(progress)
    }

    /// A frame of three records of ten bytes from `base` on.
    fn frame(base: Option<u64>, skipped_before: u64) -> Frame {
        let mut batch = EventBatch::new(Records::from_payloads([[7; 10]; 3]));
        batch.base_offset = base.map(Offset);
        batch.skipped_before = skipped_before;
        let mut bytes = BytesMut::new();
        batch.encode_frame(&mut bytes);
        let mut reader = FrameReader::new(FRAME_PAYLOAD_MAX);
        reader.push(bytes.freeze());
        reader.next().unwrap().expect("a whole frame")
    }

    #[test]
    fn offsets_reported_as_skipped_are_not_missing() {
        let mut reading = subscribed_progress(5, 23).unwrap();
        let came = |missing| Came { payload_bytes: 30, missing };
        assert_eq!(reading.take(&frame(Some(5), 0)).unwrap(), came(0));
        assert_eq!(reading.take(&frame(Some(10), 2)).unwrap(), came(0));
        assert!(!reading.is_done());
        assert_eq!(reading.take(&frame(Some(20), 3)).unwrap(), came(4));
        assert!(reading.is_done());
    }

    #[test]
    fn what_comes_again_or_without_its_offset_fails_the_run() {
        let mut reading = subscribed_progress(0, 100).unwrap();
        reading.take(&frame(Some(0), 0)).unwrap();
        assert!(reading.take(&frame(Some(2), 0)).is_err());
        assert!(reading.take(&frame(None, 0)).is_err());
    }

    #[test]
    fn a_shard_without_records_has_no_history() {
        assert!(matches!(subscribed_progress(7, 7), Err(LoadError::Refused { .. })));
    }
}
