//! Exempts a connection's close from congestion control.

use std::any::Any;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Instant;

use quinn_proto::RttEstimator;
use quinn_proto::congestion::{Controller, ControllerFactory, ControllerMetrics, Cubic};

/// More than can be in flight, and large enough to turn quinn's pacing off.
const OPEN_WINDOW: u64 = 1 << 32;

/// quinn's default congestion controller, with a window that opens for the connection's close.
///
/// quinn-proto holds back CONNECTION_CLOSE while other frames are pending and the window is full. A closed connection
/// ignores acknowledgements, so the close is never sent and the peer waits for its idle timeout. On a new connection one
/// large MTU probe in flight is enough to fill the window.
#[derive(Debug)]
pub struct CloseAwareCubic;

impl CloseAwareCubic {
    /// Call with a connection's `congestion_state()` immediately before closing the connection.
    pub fn prepare_close(state: Box<dyn Controller>) {
        if let Ok(state) = state.into_any().downcast::<State>() {
            state.closing.store(true, Ordering::Relaxed);
        }
    }
}

impl ControllerFactory for CloseAwareCubic {
    fn build(self: Arc<Self>, now: Instant, mtu: u16) -> Box<dyn Controller> {
        Box::new(State { cubic: Cubic::new(Arc::default(), now, mtu), closing: Arc::default() })
    }
}

#[derive(Clone)]
struct State {
    cubic: Cubic,
    /// Shared, because quinn hands out only clones of its controller.
    closing: Arc<AtomicBool>,
}

impl Controller for State {
    fn window(&self) -> u64 {
        if self.closing.load(Ordering::Relaxed) { OPEN_WINDOW } else { self.cubic.window() }
    }

    fn on_sent(&mut self, now: Instant, bytes: u64, last_packet: u64) {
        self.cubic.on_sent(now, bytes, last_packet);
    }

    fn on_ack(&mut self, now: Instant, sent: Instant, bytes: u64, app_limited: bool, rtt: &RttEstimator) {
        self.cubic.on_ack(now, sent, bytes, app_limited, rtt);
    }

    fn on_end_acks(&mut self, now: Instant, in_flight: u64, app_limited: bool, largest: Option<u64>) {
        self.cubic.on_end_acks(now, in_flight, app_limited, largest);
    }

    fn on_congestion_event(&mut self, now: Instant, sent: Instant, persistent: bool, lost_bytes: u64) {
        self.cubic.on_congestion_event(now, sent, persistent, lost_bytes);
    }

    fn on_mtu_update(&mut self, mtu: u16) {
        self.cubic.on_mtu_update(mtu);
    }

    fn metrics(&self) -> ControllerMetrics {
        self.cubic.metrics()
    }

    fn initial_window(&self) -> u64 {
        self.cubic.initial_window()
    }

    fn clone_box(&self) -> Box<dyn Controller> {
        Box::new(self.clone())
    }

    fn into_any(self: Box<Self>) -> Box<dyn Any> {
        self
    }
}
