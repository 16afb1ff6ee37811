//! The module `spans` without the `otel` feature. Its types are empty, and its functions compile to nothing.

use felix_wire::client::Records;
use felix_wire::error_code::ErrorCode;
use felix_wire::id::Offset;

use crate::client::Shared;
use crate::group::Polled;
use crate::name::StreamName;
use crate::publish::Payloads;

pub(crate) struct Spans;

#[derive(Debug, Default)]
pub(crate) struct SendSpan(());

pub(crate) struct ProcessSpan;

impl Spans {
    pub(crate) fn of_sends(_: &Shared, _: &StreamName) -> Spans {
        Spans
    }

    pub(crate) fn of_handlers(_: &Shared, _: &StreamName, _: &str) -> Spans {
        Spans
    }

    #[inline]
    pub(crate) fn send(&self, payloads: Payloads, _: Option<&[u8]>) -> (Payloads, SendSpan) {
        (payloads, SendSpan(()))
    }

    pub(crate) fn send_run(&self, run: Records) -> (Records, SendSpan) {
        (run, SendSpan(()))
    }

    pub(crate) fn process(&self, _: &Polled) -> ProcessSpan {
        ProcessSpan
    }
}

impl SendSpan {
    pub(crate) fn stored(&mut self, _: u32, _: Option<Offset>) {}

    pub(crate) fn failed(&mut self, _: Option<&ErrorCode>, _: &dyn std::fmt::Display) {}
}

impl ProcessSpan {
    pub(crate) fn run<F>(self, handler: F) -> F {
        handler
    }
}
