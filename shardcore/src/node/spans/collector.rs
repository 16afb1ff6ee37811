//! The collector, as the settings and OpenTelemetry's standard variables describe it. Scope: per process.
//! Invariants: no message contains the value of a header, which is usually a secret.

use std::collections::BTreeMap;
use std::error::Error as _;
use std::time::Duration;

use felix_wire::text::excerpt;
use percent_encoding::percent_decode_str;
use reqwest::header::{CONTENT_TYPE, HeaderMap, HeaderName, HeaderValue};
use reqwest::{Client, Url};

use crate::node::config::Settings;

/// OpenTelemetry's default.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// Enough for the count of rejected spans.
const RESPONSE_HEAD_BYTES: usize = 32;
const TRACES_PATH: &str = "/v1/traces";

pub(crate) struct Collector {
    url: Url,
    client: Client,
    /// The attributes of this broker.
    pub resource: BTreeMap<String, String>,
}

impl Collector {
    /// Returns `None` if spans are not to be exported.
    pub(crate) fn of(
        settings: &Settings,
        variable: impl Fn(&str) -> Option<String>,
    ) -> Result<Option<Collector>, String> {
        let variable = |name: &str| variable(name).filter(|value| !value.is_empty());
        let option = |name| {
            variable(&format!("OTEL_EXPORTER_OTLP_TRACES_{name}"))
                .or_else(|| variable(&format!("OTEL_EXPORTER_OTLP_{name}")))
        };
        let is = |name, value| variable(name).is_some_and(|set| set.eq_ignore_ascii_case(value));
        let url = match (&settings.trace_endpoint, option("ENDPOINT")) {
            _ if settings.trace_client_spans_per_sec == 0 => return Ok(None),
            (Some(endpoint), _) => traces_url(endpoint)?,
            (None, None) => return Ok(None),
            _ if is("OTEL_SDK_DISABLED", "true") || is("OTEL_TRACES_EXPORTER", "none") => return Ok(None),
            _ if option("PROTOCOL").is_some_and(|protocol| protocol == "grpc") => {
                return Err("the broker does not speak OTLP/gRPC; set trace_endpoint to the collector's \
                            HTTP port, which is usually 4318"
                    .to_owned());
            }
            (None, Some(whole)) if variable("OTEL_EXPORTER_OTLP_TRACES_ENDPOINT").is_some() => parse(&whole)?,
            (None, Some(base)) => traces_url(&base)?,
        };
        let mut client = Client::builder()
            .default_headers(headers(option("HEADERS"))?)
            .timeout(REQUEST_TIMEOUT)
            .redirect(reqwest::redirect::Policy::none())
            .no_proxy()
            .user_agent(concat!("felix-broker/", env!("CARGO_PKG_VERSION")));
        if url.scheme() == "http" {
            // No TLS, so a machine without certificate authorities is fine.
            client = client.tls_certs_only([]);
        } else if let Some(path) = option("CERTIFICATE") {
            let pem = felix_wire::text::read_pem(&path).map_err(|error| format!("{path}: {error}"))?;
            client = client.tls_certs_only(reqwest::Certificate::from_pem_bundle(&pem).map_err(describe)?);
        }
        let own = [
            ("service.name", "felix-broker"),
            ("service.version", env!("CARGO_PKG_VERSION")),
            ("service.instance.id", settings.node_id.as_deref().unwrap_or_default()),
        ];
        let resource = (own.into_iter().map(|(name, value)| (name.to_owned(), value.to_owned())))
            .chain(pairs("OTEL_RESOURCE_ATTRIBUTES", variable("OTEL_RESOURCE_ATTRIBUTES"))?)
            .chain(variable("OTEL_SERVICE_NAME").map(|name| ("service.name".to_owned(), name)));
        Ok(Some(Collector { url, client: client.build().map_err(describe)?, resource: resource.collect() }))
    }

    /// Sends an encoded `ExportTraceServiceRequest`. Returns how many of its spans the collector has rejected.
    pub(crate) async fn post(&self, body: Vec<u8>) -> Result<u64, String> {
        let request = self.client.post(self.url.clone()).header(CONTENT_TYPE, "application/x-protobuf");
        let mut response = request.body(body).send().await.map_err(describe)?;
        // The connection is reused only if the body has been read.
        let mut head = Vec::new();
        while let Ok(Some(chunk)) = response.chunk().await {
            head.extend(chunk.iter().take(RESPONSE_HEAD_BYTES - head.len()));
        }
        let status = response.status();
        if status.is_success() {
            Ok(super::otlp::rejected_spans(&head).unwrap_or(0))
        } else {
            Err(format!("it responded with {status}"))
        }
    }
}

/// Where a collector at `endpoint` takes traces.
///
/// # Errors
/// The endpoint is not an HTTP URL.
pub(crate) fn traces_url(endpoint: &str) -> Result<Url, String> {
    let mut url = parse(endpoint)?;
    let base = url.path().trim_end_matches('/').trim_end_matches(TRACES_PATH);
    url.set_path(&format!("{base}{TRACES_PATH}"));
    Ok(url)
}

fn parse(endpoint: &str) -> Result<Url, String> {
    match Url::parse(endpoint) {
        // `/settings` would show them, and so would the error below.
        _ if endpoint.contains('@') => {
            Err("the endpoint has credentials; put them in OTEL_EXPORTER_OTLP_HEADERS".to_owned())
        }
        Ok(url) if matches!(url.scheme(), "http" | "https") => Ok(url),
        _ => Err(format!("`{}` is not a URL such as http://collector:4318", excerpt(endpoint))),
    }
}

fn headers(list: Option<String>) -> Result<HeaderMap, String> {
    const VARIABLE: &str = "OTEL_EXPORTER_OTLP_HEADERS";
    let header = |(name, value): (String, String)| {
        HeaderName::try_from(name).ok().zip(HeaderValue::try_from(value).ok())
    };
    let headers: Option<HeaderMap> = pairs(VARIABLE, list)?.into_iter().map(header).collect();
    headers.ok_or_else(|| format!("{VARIABLE} has a name or value that HTTP does not allow"))
}

/// Reads `name=value,name=value`, with percent-encoded values.
fn pairs(variable: &str, list: Option<String>) -> Result<Vec<(String, String)>, String> {
    let pair = |item: &str| {
        let (name, value) = item.split_once('=')?;
        Some((name.trim().to_owned(), percent_decode_str(value.trim()).decode_utf8_lossy().into_owned()))
    };
    let items = list.iter().flat_map(|list| list.split(',')).filter(|item| !item.trim().is_empty());
    items.map(pair).collect::<Option<_>>().ok_or_else(|| format!("{variable} must be a list of name=value"))
}

fn describe(error: reqwest::Error) -> String {
    let error = error.without_url();
    let causes = std::iter::successors(error.source(), |&cause| cause.source());
    causes.last().map_or_else(|| error.to_string(), |cause| format!("{error}: {cause}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    const BASE: (&str, &str) = ("OTEL_EXPORTER_OTLP_ENDPOINT", "http://127.0.0.1:1/base/");

    fn url(setting: Option<&str>, variables: &[(&str, &str)]) -> Result<Option<String>, String> {
        let settings = Settings { trace_endpoint: setting.map(str::to_owned), ..Settings::default() };
        let variable = |name: &str| Some(variables.iter().find(|(set, _)| *set == name)?.1.to_owned());
        Ok(Collector::of(&settings, variable)?.map(|collector| collector.url.into()))
    }

    #[test]
    fn the_setting_comes_before_the_standard_variables() {
        let whole = ("OTEL_EXPORTER_OTLP_TRACES_ENDPOINT", "http://127.0.0.1:2/whole");
        let off = ("OTEL_TRACES_EXPORTER", "none");
        assert_eq!(url(None, &[]), Ok(None));
        assert_eq!(url(None, &[BASE, off]), Ok(None));
        assert_eq!(url(None, &[BASE]).unwrap().unwrap(), "http://127.0.0.1:1/base/v1/traces");
        assert_eq!(url(None, &[BASE, whole]).unwrap().unwrap(), whole.1);
        for setting in ["http://127.0.0.1:3", "http://127.0.0.1:3/v1/traces"] {
            assert_eq!(url(Some(setting), &[BASE, off]).unwrap().unwrap(), "http://127.0.0.1:3/v1/traces");
        }
    }

    #[test]
    fn a_mistake_is_named_without_showing_a_secret() {
        let errors = [
            (url(Some("localhost:4318"), &[]), "is not a URL"),
            (url(Some("http://me:secret@127.0.0.1"), &[]), "has credentials"),
            (url(Some("http://me:secret@127.0.0.1:99999"), &[]), "has credentials"),
            (url(None, &[BASE, ("OTEL_EXPORTER_OTLP_PROTOCOL", "grpc")]), "4318"),
            (url(None, &[BASE, ("OTEL_EXPORTER_OTLP_HEADERS", "secret")]), "name=value"),
            (url(None, &[BASE, ("OTEL_EXPORTER_OTLP_HEADERS", "key=secret%0a")]), "does not allow"),
        ];
        for (error, expected) in errors.map(|(result, expected)| (result.unwrap_err(), expected)) {
            assert!(error.contains(expected) && !error.contains("secret"), "{error}");
        }
    }
}
