//! Measures a core's load for the admin thread. Scope: part of [`Core`].

use std::time::Duration;

use felix_control::{CoreLoad, Pool};
use felix_runtime::clock::Tick;

use super::Core;
use crate::count::counters::Counter;
use crate::count::load::{CoreSample, Timings};

/// What has happened since the last measurement.
#[derive(Default)]
pub(super) struct Meter {
    since: Tick,
    waited: Duration,
    /// The total at the last measurement.
    drops: u64,
    pub sample: Option<Box<CoreSample>>,
}

impl Core {
    /// Notes that the driver had nothing to do for this long.
    pub(crate) fn count_wait(&mut self, waited: Duration) {
        self.meter.waited += waited;
        self.overlap.note_wait();
    }

    /// Takes the kernel's total of datagrams dropped at the core's sockets.
    pub(crate) fn set_udp_drops(&mut self, total: u64) {
        self.cx.env.counters.set(Counter::UdpDrops, total);
    }

    /// Takes the total of segmented sends that the kernel rejected at the core's sockets.
    pub(crate) fn set_segmentation_failures(&mut self, total: u64) {
        self.cx.env.counters.set(Counter::UdpSegmentationFailures, total);
    }

    /// The timings, for the stages that only the driver sees.
    pub(crate) fn timings(&mut self) -> &mut Timings {
        self.cx.hosts.timings()
    }

    pub(super) fn measure(&mut self) {
        let (env, meter) = (&self.cx.env, &self.meter);
        let (elapsed, drops) = (env.now.saturating_since(meter.since), env.counters.get(Counter::UdpDrops));
        let (busy, seconds) = (elapsed.saturating_sub(meter.waited), elapsed.as_secs_f64().max(1e-3));
        env.counters.add(Counter::BusyMicros, busy.as_micros() as u64);
        let mut sample = self.cx.hosts.measure(elapsed, env);
        let native = self.cx.clients.quic().max_connections();
        let kafka = self.cx.kafka.as_ref().map_or(0, |kafka| kafka.limit(env));
        let quotas = &self.cx.clients.tenants().quotas;
        let connections = [
            quotas.connections.exhausted(Pool::Connections, env.capacity(native)),
            (quotas.kafka_connections).exhausted(Pool::KafkaConnections, env.capacity(kafka)),
        ];
        sample
            .load
            .full_pools
            .extend(connections.into_iter().chain(self.readers.exhausted_pools(env)).flatten());
        sample.load = CoreLoad {
            busy_percent: (busy.as_secs_f64() / seconds * 1_000.0).round() / 10.0,
            connections: self.cx.clients.sessions().len() as u64
                + self.cx.env.counters.get(Counter::KafkaConnections),
            udp_drops: drops,
            udp_drops_per_second: (drops.saturating_sub(meter.drops) as f64 / seconds).ceil() as u64,
            ..sample.load
        };
        self.meter = Meter { since: env.now, waited: Duration::ZERO, drops, sample: Some(Box::new(sample)) };
    }
}
