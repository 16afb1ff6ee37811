//! The OpenTelemetry side of `trace`. The SDK's own environment variables set the sampler, headers and batch sizes.

use std::collections::HashMap;
use std::sync::OnceLock;
use std::time::Duration;

use opentelemetry::propagation::TextMapPropagator;
use opentelemetry::trace::{SpanKind, Status, TraceContextExt, Tracer, TracerProvider};
use opentelemetry::{Context, KeyValue};
use opentelemetry_otlp::{SpanExporter, WithExportConfig};
use opentelemetry_sdk::Resource;
use opentelemetry_sdk::propagation::TraceContextPropagator;
use opentelemetry_sdk::trace::{SdkTracer, SdkTracerProvider};

use super::{HEADER, Request};

/// How long the last spans may delay the exit.
const FLUSH_WAIT: Duration = Duration::from_secs(1);
const PATH_CHARS_MAX: usize = 512;

static TRACER: OnceLock<SdkTracer> = OnceLock::new();

#[derive(Debug)]
pub struct Provider(SdkTracerProvider);

impl Provider {
    /// `is_base` means that the endpoint lacks the path for traces.
    pub fn start(service: &'static str, endpoint: &str, is_base: bool) -> Result<Provider, String> {
        if !endpoint.starts_with("http://") && !endpoint.starts_with("https://") {
            return Err(format!("{endpoint:?} does not start with http:// or https://"));
        }
        // Given explicitly, because the library falls back to localhost if the variable is malformed.
        let endpoint = if is_base {
            format!("{}/v1/traces", endpoint.trim_end_matches('/'))
        } else {
            endpoint.to_owned()
        };
        let exporter = SpanExporter::builder().with_http().with_endpoint(endpoint).build();
        let service = std::env::var("OTEL_SERVICE_NAME").unwrap_or_else(|_| service.to_owned());
        let provider = SdkTracerProvider::builder()
            .with_resource(Resource::builder().with_service_name(service).build())
            .with_batch_exporter(exporter.map_err(|error| error.to_string())?)
            .build();
        TRACER.get_or_init(|| provider.tracer("felix"));
        Ok(Provider(provider))
    }
}

impl Drop for Provider {
    fn drop(&mut self) {
        // The SDK logs a failure itself.
        let _ = self.0.shutdown_with_timeout(FLUSH_WAIT);
    }
}

#[derive(Debug)]
pub struct Span(Context);

impl Span {
    pub fn start(Request { method, path, route, parent }: Request<'_>) -> Option<Span> {
        let tracer = TRACER.get()?;
        let headers = HashMap::<_, _>::from_iter(parent.map(|value| (HEADER.to_owned(), value.to_owned())));
        let parent = TraceContextPropagator::new().extract_with_context(&Context::new(), &headers);
        let attributes = [
            KeyValue::new("http.request.method", method.to_owned()),
            KeyValue::new("url.path", format!("{path:.PATH_CHARS_MAX$}")),
        ];
        let span = tracer
            .span_builder(format!("{method} {}", route.unwrap_or_default()).trim_end().to_owned())
            .with_kind(if route.is_some() { SpanKind::Server } else { SpanKind::Client })
            .with_attributes(
                attributes
                    .into_iter()
                    .chain(route.map(|route| KeyValue::new("http.route", route.to_owned()))),
            )
            .start_with_context(tracer, &parent);
        Some(Span(parent.with_span(span)))
    }

    pub fn context(&self) -> Option<String> {
        let mut headers = HashMap::new();
        TraceContextPropagator::new().inject_context(&self.0, &mut headers);
        headers.remove(HEADER)
    }

    pub fn finish(self, status: Option<u16>) {
        let span = self.0.span();
        span.set_attributes(
            status.map(|status| KeyValue::new("http.response.status_code", i64::from(status))),
        );
        if status.is_none_or(|status| status >= 500) {
            span.set_status(Status::error(""));
        }
    }
}
