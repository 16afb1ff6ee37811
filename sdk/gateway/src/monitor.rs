//! The gateway's log, metrics and probes. Scope: per process.
//! Invariants: no label comes from a caller; the log gets at most one line a second.

use std::net::SocketAddr;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use axum::Router;
use axum::http::StatusCode;
use axum::routing::get;
use felix_sdk_tools::failure::Outcome;
use felix_sdk_tools::output::remark;
use felix_sdk_tools::probes;
use prometheus_client::collector::Collector;
use prometheus_client::encoding::DescriptorEncoder;
use prometheus_client::metrics::MetricType;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::registry::Registry;

use super::Gateway;
use super::pool::Pool;
use super::reads::ReadMemory;

const REPORT_PAUSE: Duration = Duration::from_secs(1);

#[derive(Default)]
pub struct Monitor {
    responses: Family<[(&'static str, &'static str); 2], Counter>,
    reported: Mutex<Option<Instant>>,
}

impl Monitor {
    pub fn count(&self, route: &'static str, status: StatusCode) {
        let result = match status.as_u16() {
            ..400 => "ok",
            429 => "overloaded",
            400..500 => "rejected",
            504 => "outcome_unknown",
            _ => "unavailable",
        };
        self.responses.get_or_create(&[("route", route), ("result", result)]).inc();
    }

    pub fn report(&self, text: &str) {
        let mut last = self.reported.lock().unwrap_or_else(PoisonError::into_inner);
        if last.is_none_or(|at| at.elapsed() >= REPORT_PAUSE) {
            *last = Some(Instant::now());
            drop(last);
            remark(&format!("warning: {text}"));
        }
    }
}

/// Serves the metrics and probes in the background.
pub async fn serve(address: SocketAddr, gateway: &Gateway) -> Outcome {
    let mut registry = Registry::default();
    registry.register(
        "felix_gateway_responses",
        "Responses to API requests",
        gateway.monitor.responses.clone(),
    );
    let Gateway { requests, reading_requests, body_memory, callers, read_memory, .. } = gateway;
    let ReadMemory { windows, pages, arriving, queued } = read_memory;
    let pools = [
        requests,
        reading_requests,
        body_memory,
        &callers.pool,
        &callers.readers,
        windows,
        pages,
        arriving,
        queued,
    ];
    registry.register_collector(Box::new(Pools(pools.map(Arc::clone))));
    let interrupt = gateway.interrupt.clone();
    let ready = async move || match interrupt.happened() {
        true => (StatusCode::SERVICE_UNAVAILABLE, "draining\n"),
        false => (StatusCode::OK, "ready\n"),
    };
    probes::serve(address, registry, Router::new().route("/ready", get(ready))).await
}

#[derive(Debug)]
struct Pools([Arc<Pool>; 9]);

impl Collector for Pools {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> std::fmt::Result {
        let mut gauge = |name, help, value: fn(&Pool) -> u64| {
            let mut metric = encoder.encode_descriptor(name, help, None, MetricType::Gauge)?;
            self.0
                .iter()
                .try_for_each(|pool| metric.encode_family(&[("pool", pool.name)])?.encode_gauge(&value(pool)))
        };
        gauge("felix_gateway_pool_used", "How much of a limit is in use.", Pool::used)?;
        gauge("felix_gateway_pool_size", "The limit.", |pool| pool.size)
    }
}
