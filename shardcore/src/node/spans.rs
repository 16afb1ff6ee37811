//! Sends the cores' spans to an OpenTelemetry collector, over OTLP/HTTP. Scope: per process, on a thread of its own.
//! Invariants: one request is in flight at most; a request that fails is not repeated, and its spans are counted as dropped;
//! a slow collector delays only this thread, and the exit by `FLUSH_WAIT` at most.
//! Not here: creating spans (`datapath::spans`), the traces of control-plane requests (`felix_process::trace`).

mod collector;
mod otlp;

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, channel, sync_channel};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use felix_datapath::spans::{Span, SpanCounts, SpanQueue};
use felix_runtime::Clock;

use self::collector::Collector;
pub(crate) use self::collector::traces_url;
use super::config::Settings;

/// Spans that wait for the collector. The queue takes about 2 MiB, and a span may add 512 bytes of `tracestate`.
const QUEUE_SPANS: usize = 16_384;
/// Keeps a request under the 4 MiB that collectors accept by default.
const REQUEST_SPANS: usize = 2_048;
/// The thread polls the queue, so that no core has to wake it.
const EXPORT_EVERY: Duration = Duration::from_millis(200);
const FLUSH_WAIT: Duration = Duration::from_secs(1);

/// Exports spans until it is dropped.
#[derive(Default)]
pub(crate) struct SpanExport {
    /// `None` if nothing is exported.
    pub queue: Option<SpanQueue>,
    pub counts: Arc<SpanCounts>,
    /// Dropping the sender stops the thread, which then closes the other channel.
    thread: Option<(Sender<()>, Receiver<()>)>,
}

struct Exporter {
    collector: Collector,
    spans: Receiver<Span>,
    counts: Arc<SpanCounts>,
    clock: Clock,
    is_failing: bool,
}

impl SpanExport {
    /// Starts the thread if a collector is named. A problem is logged, and the broker runs without spans.
    pub(crate) fn start(settings: &Settings, clock: Clock) -> SpanExport {
        SpanExport::try_start(settings, clock).unwrap_or_else(|why| {
            tracing::warn!("cannot export the spans of records: {why}");
            SpanExport::default()
        })
    }

    fn try_start(settings: &Settings, clock: Clock) -> Result<SpanExport, String> {
        let Some(collector) = Collector::of(settings, |name| std::env::var(name).ok())? else {
            return Ok(SpanExport::default());
        };
        let ((sender, spans), counts) = (sync_channel(QUEUE_SPANS), Arc::<SpanCounts>::default());
        let ((stop, stopped), (finish, finished)) = (channel(), channel());
        let exporter = Exporter { collector, spans, counts: Arc::clone(&counts), clock, is_failing: false };
        let thread = std::thread::Builder::new().name("felix-spans".to_owned());
        let run = move || {
            match tokio::runtime::Builder::new_current_thread().enable_all().build() {
                Ok(runtime) => exporter.run(&runtime, &stopped),
                Err(error) => tracing::warn!(%error, "cannot export the spans of records"),
            }
            drop::<Sender<()>>(finish);
        };
        thread.spawn(run).map_err(|error| error.to_string())?;
        let client_spans_max = settings.trace_client_spans_per_sec;
        let queue = SpanQueue { sender, counts: Arc::clone(&counts), client_spans_max };
        Ok(SpanExport { queue: Some(queue), counts, thread: Some((stop, finished)) })
    }
}

impl Drop for SpanExport {
    fn drop(&mut self) {
        if let Some((stop, finished)) = self.thread.take() {
            drop(stop);
            let _ = finished.recv_timeout(FLUSH_WAIT);
        }
    }
}

impl Exporter {
    fn run(mut self, runtime: &tokio::runtime::Runtime, stopped: &Receiver<()>) {
        let mut is_running = true;
        while is_running {
            is_running = stopped.recv_timeout(EXPORT_EVERY) == Err(RecvTimeoutError::Timeout);
            while runtime.block_on(self.export()) {}
        }
    }

    /// Sends one request, if there are spans. Returns whether another should follow at once.
    async fn export(&mut self) -> bool {
        let mut spans = self.spans.try_iter().take(REQUEST_SPANS).peekable();
        if spans.peek().is_none() {
            return false;
        }
        let wall = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_nanos() as u64;
        let zero_unix_ns = wall.saturating_sub(self.clock.now().as_nanos());
        let (body, count) = otlp::request(&self.collector.resource, spans, zero_unix_ns);
        let (count, posted) = (count as u64, self.collector.post(body).await);
        let lost = posted.as_ref().map_or(count, |rejected| count.min(*rejected));
        let sent =
            posted.and_then(|_| if lost == 0 { Ok(()) } else { Err(format!("it rejected {lost} span(s)")) });
        match (&sent, std::mem::replace(&mut self.is_failing, sent.is_err())) {
            (Err(error), false) => tracing::warn!(%error, "the trace collector fails; spans are dropped"),
            (Ok(()), true) => tracing::info!("the trace collector works again"),
            _ => {}
        }
        self.counts.exported.fetch_add(count - lost, Relaxed);
        self.counts.export_failed.fetch_add(lost, Relaxed);
        lost < count && count == REQUEST_SPANS as u64
    }
}
