//! Traces of control-plane requests, exported over OTLP with the `otel` feature. Scope: per process.
//! Invariants: nothing is exported unless the environment names a collector; a slow collector costs spans, never time.

#[cfg(feature = "otel")]
mod otel;

/// The W3C header that carries a span's context.
pub const HEADER: &str = "traceparent";
const ENDPOINT_VARIABLES: [&str; 2] = ["OTEL_EXPORTER_OTLP_TRACES_ENDPOINT", "OTEL_EXPORTER_OTLP_ENDPOINT"];

/// Exports spans until it is dropped.
#[derive(Debug, Default)]
pub struct Exporter {
    #[cfg(feature = "otel")]
    _provider: Option<otel::Provider>,
}

impl Exporter {
    /// Starts exporting if the environment names a collector. Call it outside any async runtime.
    ///
    /// # Errors
    /// A collector is named but cannot be used. The message says why.
    pub fn start(service: &'static str) -> Result<Exporter, String> {
        let named = |name| Some((name, std::env::var(name).ok().filter(|value| !value.is_empty())?));
        let Some((variable, endpoint)) = ENDPOINT_VARIABLES.into_iter().find_map(named) else {
            return Ok(Exporter::default());
        };
        #[cfg(feature = "otel")]
        return match otel::Provider::start(service, &endpoint, variable == ENDPOINT_VARIABLES[1]) {
            Ok(provider) => Ok(Exporter { _provider: Some(provider) }),
            Err(why) => Err(format!("cannot export traces to {variable}: {why}")),
        };
        #[cfg(not(feature = "otel"))]
        Err(format!(
            "{variable} is {endpoint:?}, but this {service} traces no control-plane requests, because it was built \
             without `--features otel`"
        ))
    }
}

/// One HTTP request, from either end. It ends when it is dropped.
#[derive(Debug, Default)]
pub struct Span {
    #[cfg(feature = "otel")]
    inner: Option<otel::Span>,
}

/// What a span says about its request.
#[derive(Clone, Copy, Debug)]
pub struct Request<'a> {
    pub method: &'a str,
    /// Without the query.
    pub path: &'a str,
    /// The route's template. A request that this process sends has none.
    pub route: Option<&'a str>,
    /// The value of [`HEADER`].
    pub parent: Option<&'a str>,
}

#[cfg_attr(not(feature = "otel"), expect(unused_variables))]
impl Span {
    /// Starts a span, which is empty unless traces are exported.
    pub fn start(request: Request<'_>) -> Span {
        Span {
            #[cfg(feature = "otel")]
            inner: otel::Span::start(request),
        }
    }

    /// The value of [`HEADER`] for the request.
    pub fn context(&self) -> Option<String> {
        #[cfg(feature = "otel")]
        return self.inner.as_ref()?.context();
        #[cfg(not(feature = "otel"))]
        None
    }

    /// Ends the span with the response's status, or as a failure if there was no response.
    pub fn finish(self, status: Option<u16>) {
        #[cfg(feature = "otel")]
        self.inner.into_iter().for_each(|span| span.finish(status));
    }
}
