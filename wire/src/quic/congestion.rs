//! Selects a congestion controller, and exempts a connection's close from it.

use std::any::Any;
use std::str::FromStr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Instant;

use quinn_proto::RttEstimator;
use quinn_proto::congestion::{Bbr, Controller, ControllerFactory, ControllerMetrics, Cubic};
use serde::{Deserialize, Serialize};

/// More than can be in flight, and large enough to turn quinn's pacing off.
const OPEN_WINDOW: u64 = 1 << 32;

/// The algorithm that limits how fast one side of a connection sends. The two sides need not agree.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum CongestionControl {
    /// Slows down at every lost packet, like TCP's default.
    #[default]
    Cubic,
    /// Follows the measured bandwidth, so random loss barely slows it. It can crowd out Cubic on a shared link.
    Bbr,
}

impl FromStr for CongestionControl {
    type Err = &'static str;

    fn from_str(name: &str) -> Result<Self, Self::Err> {
        match name {
            "cubic" => Ok(Self::Cubic),
            "bbr" => Ok(Self::Bbr),
            _ => Err("expected cubic or bbr"),
        }
    }
}

/// A congestion controller with a window that opens for the connection's close.
///
/// quinn-proto holds back CONNECTION_CLOSE while other frames are pending and the window is full. A closed connection
/// ignores acknowledgements, so the close is never sent and the peer waits for its idle timeout. On a new connection one
/// large MTU probe in flight is enough to fill the window.
#[derive(Debug)]
pub struct CloseAware(pub CongestionControl);

impl CloseAware {
    /// Call with a connection's `congestion_state()` immediately before closing the connection.
    pub fn prepare_close(state: Box<dyn Controller>) {
        if let Ok(state) = state.into_any().downcast::<State>() {
            state.closing.store(true, Ordering::Relaxed);
        }
    }
}

impl ControllerFactory for CloseAware {
    fn build(self: Arc<Self>, now: Instant, mtu: u16) -> Box<dyn Controller> {
        let closing = Arc::default();
        let inner: Box<dyn Controller> = match self.0 {
            CongestionControl::Cubic => Box::new(Cubic::new(Arc::default(), now, mtu)),
            CongestionControl::Bbr => Box::new(Bbr::new(Arc::default(), mtu)),
        };
        Box::new(State { inner, closing })
    }
}

struct State {
    inner: Box<dyn Controller>,
    /// Shared, because quinn hands out only clones of its controller.
    closing: Arc<AtomicBool>,
}

impl Controller for State {
    fn window(&self) -> u64 {
        if self.closing.load(Ordering::Relaxed) { OPEN_WINDOW } else { self.inner.window() }
    }

    fn on_sent(&mut self, now: Instant, bytes: u64, last_packet: u64) {
        self.inner.on_sent(now, bytes, last_packet);
    }

    fn on_ack(&mut self, now: Instant, sent: Instant, bytes: u64, app_limited: bool, rtt: &RttEstimator) {
        self.inner.on_ack(now, sent, bytes, app_limited, rtt);
    }

    fn on_end_acks(&mut self, now: Instant, in_flight: u64, app_limited: bool, largest: Option<u64>) {
        self.inner.on_end_acks(now, in_flight, app_limited, largest);
    }

    fn on_congestion_event(&mut self, now: Instant, sent: Instant, persistent: bool, lost_bytes: u64) {
        self.inner.on_congestion_event(now, sent, persistent, lost_bytes);
    }

    fn on_mtu_update(&mut self, mtu: u16) {
        self.inner.on_mtu_update(mtu);
    }

    fn metrics(&self) -> ControllerMetrics {
        self.inner.metrics()
    }

    fn initial_window(&self) -> u64 {
        self.inner.initial_window()
    }

    fn clone_box(&self) -> Box<dyn Controller> {
        Box::new(State { inner: self.inner.clone_box(), closing: Arc::clone(&self.closing) })
    }

    fn into_any(self: Box<Self>) -> Box<dyn Any> {
        self
    }
}
