//! Replays a durable shard from its oldest record as fast as possible. Scope: one subscriber on its own connection, one
//! thread.
//! Owns: the connection, the next offset expected.
//! Invariants: only records that existed when the subscription began count as history; after the last one, replay
//! restarts on a new connection; every offset is delivered, reported as skipped, or counted as missing; every wait has
//! a deadline.
//! Not here: records that are published meanwhile (`reader`), checking record contents.

use std::time::Duration;

use felix_runtime::quic::ReadOutcome;
use felix_wire::client::{EventBatch, Message, StartPosition, Subscribed};
use felix_wire::flags::Flags;
use felix_wire::frame::{Frame, FrameReader};
use felix_wire::id::Offset;
use felix_wire::limits::FRAME_PAYLOAD_MAX;

use super::dialog::Dialog;
use super::endpoint::Endpoint;
use super::reader::READ_BYTES;
use super::window::Window;
use super::{LoadError, auth_frame, layout, subscribe_frame};
use crate::measure::CpuUse;
use crate::shape::Shape;
use crate::target::Target;

/// For each step from connecting to subscribing.
const START_DEADLINE: Duration = Duration::from_secs(30);
/// A replay that is silent for this long has ended prematurely.
const SILENCE_DEADLINE: Duration = Duration::from_secs(15);

/// The result of a replay.
#[derive(Debug, Clone, Default)]
pub(crate) struct HistoryReport {
    /// Length of the steady window, seconds.
    pub seconds: f64,
    /// Payload bytes that arrived in it.
    pub payload_bytes: u64,
    /// Offsets that never came and were not reported as skipped, in the whole run.
    pub missing_records: u64,
    /// The server's CPU time in the window.
    pub server: Option<CpuUse>,
}

/// Replays shard 0 on the calling thread, with the windows and MTU of `shape`.
///
/// # Errors
/// The server cannot be reached, refuses, breaks the protocol, has no history in that shard, or stops sending it.
pub(crate) fn read_history(target: &Target, shape: &Shape) -> Result<HistoryReport, LoadError> {
    let mut endpoint = Endpoint::open(target.address, shape.mtu)?;
    let core = layout::query(&mut endpoint, target)?.core_of(0);
    let (mut report, mut window) = (HistoryReport::default(), None);
    loop {
        let key = endpoint.connect(target, target.address, core)?;
        let mut dialog = Dialog::open(&mut endpoint, key, START_DEADLINE)?;
        dialog.authenticate(auth_frame(target))?;
        let progress =
            Progress::new(&dialog.subscribe(subscribe_frame(target, 0, StartPosition::Earliest))?)?;
        dialog.endpoint.quic.finish(key, dialog.channel.stream);
        let now = dialog.endpoint.now();
        let window = window.get_or_insert_with(|| Window::new(now, shape, target.server_pid));
        dialog.patience = SILENCE_DEADLINE;
        read_lap(&mut dialog, progress, window, &mut report)?;
        dialog.close();
        if let Some(measured) = window.measured() {
            (report.seconds, report.server) = (measured.length.as_secs_f64(), measured.server.clone());
            return Ok(report);
        }
    }
}

/// Reads until the history or the window ends.
fn read_lap(
    dialog: &mut Dialog<'_>,
    mut progress: Progress,
    window: &mut Window,
    report: &mut HistoryReport,
) -> Result<(), LoadError> {
    let (mut frames, mut chunks) = (FrameReader::new(FRAME_PAYLOAD_MAX), Vec::new());
    let mut now = dialog.endpoint.now();
    let mut heard = now;
    while !window.advance(now) {
        while let Some(stream) = dialog.event_stream {
            let (bytes, end) =
                dialog.endpoint.quic.read_into(dialog.channel.key, stream, READ_BYTES, &mut chunks);
            if bytes > 0 {
                heard = now;
            }
            chunks.drain(..).for_each(|chunk| frames.push(chunk));
            while let Some(frame) = frames.next()? {
                let came = progress.take(&frame)?;
                report.missing_records += came.missing;
                if window.is_open() {
                    report.payload_bytes += came.payload_bytes;
                }
            }
            if progress.remaining() == 0 {
                return Ok(());
            }
            match end {
                None => {}
                Some(ReadOutcome::Blocked) => break,
                Some(end) => return Err(LoadError::Closed(format!("an event stream: {end:?}"))),
            }
        }
        now = dialog.turn("the next replayed record", heard, window.next_change())?;
    }
    Ok(())
}

/// The progress of one pass over the history.
#[derive(Debug, Clone, Copy)]
struct Progress {
    next: Offset,
    /// One past the last offset of the history.
    end: Offset,
}

/// The counts from one frame.
#[derive(Debug, Default, PartialEq, Eq)]
struct Came {
    payload_bytes: u64,
    missing: u64,
}

impl Progress {
    fn new(subscribed: &Subscribed) -> Result<Progress, LoadError> {
        let (Some(start), Some(end)) = (subscribed.start_offset, subscribed.live_offset) else {
            return Err(LoadError::Protocol("no offsets: the stream is not durable".to_owned()));
        };
        if start >= end {
            let message = format!("no records below offset {}", end.0);
            return Err(LoadError::Refused { what: "a history", message });
        }
        Ok(Progress { next: start, end })
    }

    fn remaining(self) -> u64 {
        self.end.0.saturating_sub(self.next.0)
    }

    fn take(&mut self, frame: &Frame) -> Result<Came, LoadError> {
        if !Flags(frame.flags).intersects(Flags::EVENT_BATCH | Flags::EVENT_BATCH_SHARED) {
            return match Message::decode(&frame.payload)? {
                Message::EventStreamHello(_) => Ok(Came::default()),
                other => Err(LoadError::unexpected("replaying the stream", &other)),
            };
        }
        let batch = EventBatch::decode(frame.flags, &frame.payload)?;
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
        let subscribed = Subscribed {
            subscription_id: SubscriptionId(1),
            start_offset: Some(Offset(start)),
            live_offset: Some(Offset(end)),
            queue_capacity: None,
            boot: None,
        };
        let progress = Progress::new(&subscribed)?;
        assert_eq!(progress.remaining(), end - start);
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
        assert_eq!(reading.remaining(), 10);
        assert_eq!(reading.take(&frame(Some(20), 3)).unwrap(), came(4));
        assert_eq!(reading.remaining(), 0);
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
