//! `felix tenant quota`: shows and changes a tenant's limits.

use clap::Args;
use felix_control::{Quota, QuotaView};
use felix_process::input::{self, is_unlimited, show_size};
use ureq::http::Method;

use super::{Api, Context, Format, Outcome, OutputArgs, or_dash};

/// `None` removes the limit.
#[derive(Clone, Copy, Debug)]
struct Limit(Option<u64>);

#[derive(Clone, Debug, Args)]
#[command(after_help = "Without flags this only shows the quota. The value `unlimited` removes a limit.")]
pub struct QuotaArgs {
    /// Tenant id [default: your own]
    tenant_id: Option<String>,
    /// Streams and caches
    #[arg(long, value_name = "NUMBER", value_parser = count)]
    streams: Option<Limit>,
    /// Shards of all streams and caches
    #[arg(long, value_name = "NUMBER", value_parser = count)]
    shards: Option<Limit>,
    /// Sum of the size limits of all durable streams, over their shards and replicas. Caches and groups share what is left
    #[arg(long, value_name = "SIZE", value_parser = size)]
    stored_bytes: Option<Limit>,
    /// Connections to all brokers
    #[arg(long, value_name = "NUMBER", value_parser = count)]
    connections: Option<Limit>,
    /// Payload bytes published per second, on all brokers
    #[arg(long, value_name = "SIZE", value_parser = size)]
    publish_rate: Option<Limit>,
    #[command(flatten)]
    output: OutputArgs,
}

impl QuotaArgs {
    pub fn run(&self, context: &Context, api: &Api) -> Outcome {
        let tenant = self.tenant_id.as_deref().map_or_else(|| context.settings.tenant(), Ok)?;
        let path = ["v1", "tenants", tenant, "quota"];
        let mut view: QuotaView = api.get(&path)?;
        let flags = [self.streams, self.shards, self.stored_bytes, self.connections, self.publish_rate];
        if flags.iter().any(Option::is_some) {
            let old = values(view.limits);
            let [streams, shards, stored_bytes, connections, publish_bytes_per_sec] =
                std::array::from_fn(|at| flags[at].map_or(old[at], |Limit(new)| new));
            view = api.send(
                &Method::PUT,
                &path,
                &Quota { streams, shards, stored_bytes, connections, publish_bytes_per_sec },
            )?;
        }
        if context.format == Format::Json {
            return context.format.one(&view);
        }
        let names = ["streams", "shards", "stored-bytes", "connections", "publish-rate"];
        context.format.rows(&[0, 1, 2, 3, 4], &["QUOTA", "USED", "LIMIT"], |at: &usize| {
            let show = |value: u64| if [2, 4].contains(at) { show_size(value) } else { value.to_string() };
            let (used, limit) = (values(view.used)[*at].map(show), values(view.limits)[*at].map(show));
            vec![names[*at].to_owned(), or_dash(used), limit.unwrap_or("unlimited".to_owned())]
        })
    }
}

fn values(quota: Quota) -> [Option<u64>; 5] {
    [quota.streams, quota.shards, quota.stored_bytes, quota.connections, quota.publish_bytes_per_sec]
}

fn count(text: &str) -> Result<Limit, String> {
    (!is_unlimited(text)).then(|| input::number(text)).transpose().map(Limit)
}

fn size(text: &str) -> Result<Limit, String> {
    (!is_unlimited(text)).then(|| input::size(text)).transpose().map(Limit)
}
