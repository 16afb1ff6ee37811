//! Reads a broker's metrics and settings over HTTP. Scope: one request at a time.
//! Invariants: a request has a deadline and a size limit. Metric lines that cannot be parsed are skipped.
//! Not here: what the numbers mean (`watch`, `gate`).

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use felix_wire::text::{excerpt, socket_addr};

use crate::target::Ready;

const DEADLINE: Duration = Duration::from_secs(5);
/// The prefix of every metric name.
const PREFIX: &str = "felix_";

impl Ready {
    /// Where the broker serves its metrics.
    ///
    /// # Errors
    /// The ready file names no address.
    pub fn metrics_addr(&self) -> io::Result<SocketAddr> {
        parse_url(self.metrics_url.as_deref().unwrap_or_default())
    }
}

/// The address in a ready file's `metrics_url`.
pub(crate) fn parse_url(url: &str) -> io::Result<SocketAddr> {
    let host = url.trim().strip_prefix("http://").and_then(|rest| rest.split('/').next());
    host.map_or_else(|| Err("expected http://HOST:PORT".to_owned()), socket_addr)
        .map_err(|why| io::Error::other(format!("invalid metrics_url `{}`: {why}", excerpt(url))))
}

/// The body of `path` on a metrics listener. ureq limits it to 10 MiB.
///
/// # Errors
/// The broker is unreachable, or returns an error status.
pub(crate) fn get(address: SocketAddr, path: &str) -> io::Result<String> {
    let url = format!("http://{address}{path}");
    // ureq would otherwise use the proxy in the environment.
    let request = ureq::get(&url).config().proxy(None).max_redirects(0).timeout_global(Some(DEADLINE));
    let body = request.build().call().and_then(|mut response| response.body_mut().read_to_string());
    body.map_err(|error| io::Error::other(format!("{url}: {error}")))
}

/// A broker's settings, with every value as text.
///
/// # Errors
/// As [`get`].
pub(crate) fn settings(address: SocketAddr) -> io::Result<BTreeMap<String, String>> {
    let settings: BTreeMap<String, serde_json::Value> = serde_json::from_str(&get(address, "/settings")?)?;
    let text = |value: serde_json::Value| value.as_str().map_or_else(|| value.to_string(), str::to_owned);
    Ok(settings.into_iter().map(|(key, value)| (key, text(value))).collect())
}

/// One reading of the metrics, summed over all labels, and by core where there is a core label. Names omit `felix_`.
#[derive(Debug, Clone, Default, PartialEq, serde::Serialize, serde::Deserialize)]
pub struct Page {
    pub totals: BTreeMap<String, f64>,
    /// By name, then by core.
    pub by_core: BTreeMap<String, BTreeMap<u32, f64>>,
}

impl Page {
    /// Reads the page of the broker at `address`.
    ///
    /// # Errors
    /// The broker is unreachable, or returns an error status.
    pub fn read(address: SocketAddr) -> io::Result<Page> {
        Ok(Page::parse(&get(address, "/metrics")?))
    }

    /// Adds up the pages of several brokers. `None` if there are none, or if one cannot be read.
    #[must_use]
    pub fn read_all(addresses: &[SocketAddr]) -> Option<Page> {
        Page::sum(addresses.iter().map(|address| Page::read(*address).ok()))
    }

    pub(crate) fn sum(mut pages: impl Iterator<Item = Option<Page>>) -> Option<Page> {
        let mut sum = pages.next()??;
        for page in pages {
            // Each broker numbers its own cores.
            sum.by_core.clear();
            page?.totals.into_iter().for_each(|(name, value)| *sum.totals.entry(name).or_default() += value);
        }
        Some(sum)
    }

    /// Parses a metrics page.
    #[must_use]
    pub fn parse(page: &str) -> Page {
        let mut found = Page::default();
        for line in page.lines() {
            let Some((series, value)) = line.strip_prefix(PREFIX).and_then(|line| line.rsplit_once(' '))
            else {
                continue;
            };
            let Some(value) = value.parse::<f64>().ok().filter(|value| value.is_finite()) else { continue };
            let (name, labels) = series.split_once('{').unwrap_or((series, ""));
            *found.totals.entry(name.to_owned()).or_default() += value;
            let core = labels.strip_prefix("core=\"").and_then(|rest| rest.split('"').next()?.parse().ok());
            if let Some(core) = core {
                *found.by_core.entry(name.to_owned()).or_default().entry(core).or_default() += value;
            }
        }
        found
    }

    /// The sum over all labels; 0 for a missing metric.
    #[must_use]
    pub fn total(&self, name: &str) -> f64 {
        self.totals.get(name).copied().unwrap_or(0.0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_metrics_url_may_have_a_host_name_and_a_path() {
        for url in ["http://127.0.0.1:8080", "http://localhost:8080/", "http://127.0.0.1:8080/metrics"] {
            assert_eq!(parse_url(url).unwrap(), ([127, 0, 0, 1], 8_080).into());
        }
        assert!(parse_url("https://127.0.0.1:8080").unwrap_err().to_string().contains("http://HOST:PORT"));
    }

    #[test]
    fn numbers_are_added_up_and_kept_by_core() {
        let page = "# TYPE felix_publish_written counter
felix_publish_written_total{core=\"0\"} 10
felix_publish_written_total{core=\"1\"} 5
felix_tenant_published_messages_total{tenant=\"a\"} 7
felix_tenant_published_messages_total{tenant=\"b\"} 1
felix_ready_state 1
felix_odd one
# EOF
";
        let page = Page::parse(page);
        assert_eq!(page.total("publish_written_total"), 15.0);
        assert_eq!(page.total("tenant_published_messages_total"), 8.0);
        assert_eq!((page.total("ready_state"), page.total("odd"), page.total("absent")), (1.0, 0.0, 0.0));
        assert_eq!(page.by_core["publish_written_total"], BTreeMap::from([(0, 10.0), (1, 5.0)]));
    }
}
