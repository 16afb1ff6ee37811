//! Gives an event stream on the home connection the rest of its window. Scope: one per event stream.
//! Owns: the frames that were read while the application was behind.
//! Invariants: frames keep their order, and the stream's end comes last; a large frame keeps its room in the
//! `ReadBuffer`, because nothing is read after it.
//!
//! An in-memory stream skips records once a subscriber's buffers are full, so a small QUIC window must not shrink them.

use std::collections::VecDeque;
use std::pin::pin;

use bytes::Bytes;
use felix_wire::frame::Frame;

use crate::connection::FrameRecv;
use crate::error::Error;
use crate::limits::HOME_WINDOW_BYTES;

const FRAME_BYTES_MAX: usize = HOME_WINDOW_BYTES as usize / 2;

/// An event stream that keeps being read while its reader waits for the application.
pub(crate) struct ReadAhead {
    recv: FrameRecv,
    frames: VecDeque<Frame>,
    bytes: usize,
    bytes_max: usize,
    end: Option<Result<(), Error>>,
    /// The latest frame of `recv` was large.
    is_paused: bool,
}

impl ReadAhead {
    pub(crate) fn new(recv: FrameRecv, bytes_max: usize) -> Self {
        Self { recv, frames: VecDeque::new(), bytes: 0, bytes_max, end: None, is_paused: false }
    }

    /// As [`FrameRecv::next`].
    pub(crate) async fn next(&mut self) -> Result<Option<Frame>, Error> {
        if let Some(frame) = self.frames.pop_front() {
            self.bytes -= cost(&frame);
            return Ok(Some(frame));
        }
        self.frames = VecDeque::new();
        if let Some(end) = self.end.take() {
            return end.map(|()| None);
        }
        let next = self.recv.next().await?;
        self.is_paused = next.as_ref().is_some_and(is_large);
        Ok(next)
    }

    /// Reads ahead until `delivery` completes.
    pub(crate) async fn during<T>(&mut self, delivery: impl Future<Output = T>) -> T {
        let mut delivery = pin!(delivery);
        while self.bytes < self.bytes_max && !self.is_paused && self.end.is_none() {
            tokio::select! {
                biased;
                done = &mut delivery => return done,
                next = self.recv.next() => match next {
                    Ok(Some(frame)) => self.hold(frame),
                    end => self.end = Some(end.map(drop)),
                },
            }
        }
        delivery.await
    }

    fn hold(&mut self, mut frame: Frame) {
        self.is_paused = is_large(&frame);
        if !self.is_paused {
            // A small frame would keep the whole buffer of its datagrams alive.
            frame.payload = Bytes::copy_from_slice(&frame.payload);
        }
        self.bytes += cost(&frame);
        self.frames.push_back(frame);
    }
}

fn is_large(frame: &Frame) -> bool {
    frame.payload.len() > FRAME_BYTES_MAX
}

fn cost(frame: &Frame) -> usize {
    frame.payload.len() + size_of::<Frame>()
}
