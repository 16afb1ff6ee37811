//! `felix shard inspect` and `felix subscription ls`: what each broker reports about itself.
//! Invariants: every broker is asked; a broker that does not respond is named and makes the exit status 3.

use std::time::Duration;

use clap::{Args, Subcommand};
use felix_control::{Lifecycle, NodeView};
use felix_process::input;
use felix_sdk_client::internal::{Link, decode, entry_link, resolve, unexpected};
use felix_sdk_client::{Client, StreamName};
use felix_sdk_tools::connect::{connect, connect_to};
use felix_sdk_tools::output::cell;
use felix_sdk_tools::runtime::on_runtime;
use felix_sdk_tools::settings::Settings;
use felix_wire::client::inspect::SubscriptionFilter;
use felix_wire::client::{Message, ShardInspect, ShardKind, SubscriptionsList};
use felix_wire::id::{RequestId, ShardIndex};
use futures::future::join_all;
use serde_json::{Value, json};

use super::{Api, Context, Failure, Format, Kind, Outcome, OutputArgs, remark, selected_shards};
use crate::named::Named;

/// How long a broker may take to accept a connection.
const CONNECT_WAIT: Duration = Duration::from_secs(3);
/// Each request has a QUIC stream of its own.
const REQUEST_ID: RequestId = RequestId(1);

/// A table's header, and how to get its cell from a row.
type Column = (&'static str, fn(&Value) -> String);

#[derive(Clone, Debug, Args)]
pub struct InspectArgs {
    /// Stream or cache
    name: String,
    /// Shard number [default: all]
    shard: Option<u32>,
    /// The name is a cache's
    #[arg(long)]
    cache: bool,
    #[command(flatten)]
    output: OutputArgs,
}

#[derive(Clone, Debug, Subcommand)]
pub enum SubscriptionVerb {
    /// List the live subscriptions on every broker, one row per shard
    ///
    /// POSITION: the next offset that the broker will send. LAG: offsets from there to the TAIL. DROPPED: records that a
    /// slow subscriber of an in-memory stream missed.
    Ls(ListArgs),
}

#[derive(Clone, Debug, Args)]
pub struct ListArgs {
    /// Only this stream [default: all in the namespace]
    stream: Option<String>,
    /// Only this shard
    #[arg(long)]
    shard: Option<u32>,
    /// Only subscriptions whose token has this subject
    #[arg(long)]
    principal: Option<String>,
    /// Only subscriptions that have dropped records
    #[arg(long)]
    dropping: bool,
    #[command(flatten)]
    output: OutputArgs,
}

impl InspectArgs {
    /// # Errors
    /// `Unreachable`, after the output, if a broker did not respond.
    pub fn run(self, context: &Context) -> Outcome {
        let (kind, named) = match self.cache {
            true => (ShardKind::Cache, Named::cache(&self.name, &context.settings)),
            false => (ShardKind::Stream, Named::stream(&self.name, &context.settings)),
        };
        let mut survey = on_runtime(async {
            let client = connect(&context.settings).await?;
            let name = resolve(&client, StreamName::from(self.name.as_str()))?;
            let inspect = async |link: &Link| self.inspect(link, client.tenant(), &name, kind).await;
            let survey =
                named.explain(&client, Survey::take(&context.settings, &client, inspect).await).await;
            client.close().await;
            survey
        })?;
        survey.rows.sort_by_key(|row| row["shard"].as_u64());
        let columns: [Column; 8] = [
            ("SHARD", |row| cell(&row["shard"])),
            ("BROKER", |row| cell(&row["node_id"])),
            ("ROLE", |row| cell(&row["role"])),
            ("PHASE", |row| cell(&row["phase"])),
            ("GENERATION", |row| cell(&row["generation"])),
            ("LEADER", |row| {
                cell(if row["serving"] == true { &row["node_id"] } else { &row["assignment"]["leader"] })
            }),
            ("TAIL", |row| cell(&row["tail"])),
            ("REASON", |row| cell(row.get("detail").unwrap_or(&row["reason"]))),
        ];
        survey.show(context.format, "shards", &columns)
    }

    async fn inspect(
        &self,
        link: &Link,
        tenant: &str,
        name: &StreamName,
        kind: ShardKind,
    ) -> Outcome<Vec<Value>> {
        let view = async |shard: u32| {
            let request = Message::ShardInspect(ShardInspect {
                tenant_id: tenant.into(),
                namespace: name.namespace().into(),
                name: name.stream().into(),
                kind,
                shard: ShardIndex(shard),
                request_id: REQUEST_ID,
            });
            let frame = link.request("shard_inspect", &request).await?;
            match decode(&frame)? {
                Message::ShardInspectInfo(info) => Ok::<_, Failure>((info.view.shards, json!(info.view))),
                other => Err(unexpected("shard_inspect", &other).into()),
            }
        };
        let mut rows = Vec::new();
        for shard in selected_shards(view(0).await?.0, self.shard, false)? {
            let (_, mut row) = view(shard).await?;
            row["shard"] = shard.into();
            rows.push(row);
        }
        Ok(rows)
    }
}

impl SubscriptionVerb {
    /// # Errors
    /// `Unreachable`, after the output, if a broker did not respond.
    pub fn run(self, context: &Context) -> Outcome {
        let (SubscriptionVerb::Ls(args), settings) = (self, &context.settings);
        let mut survey = on_runtime(async {
            let client = connect(settings).await?;
            let name = args.stream.as_deref().map(|name| resolve(&client, name.into())).transpose()?;
            if let Some(stream) = &args.stream {
                let exists = async { Ok(client.log(stream.as_str())?.shard_count().await?) };
                let shards = Named::stream(stream, settings).run_request(&client, exists).await?;
                selected_shards(shards, args.shard, false)?;
            }
            let filter = SubscriptionFilter {
                tenant_id: Some(client.tenant().into()),
                namespace: Some(name.as_ref().map_or(settings.namespace(), StreamName::namespace).into()),
                stream: name.as_ref().map(|name| name.stream().into()),
                shard: args.shard.map(ShardIndex),
                principal: args.principal.as_deref().map(Into::into),
                dropping: args.dropping.then_some(true),
            };
            let survey =
                Survey::take(settings, &client, async |link| subscriptions(link, &filter).await).await;
            client.close().await;
            survey
        })?;
        survey.rows.sort_by_cached_key(|row| (cell(&row["stream"]), row["shard"].as_u64()));
        if survey.rows.is_empty() && context.format == Format::Table {
            remark("no subscriptions found; brokers list only those of streams that this token may manage");
        }
        let columns: [Column; 10] = [
            ("STREAM", |row| cell(&row["stream"])),
            ("SHARD", |row| cell(&row["shard"])),
            ("BROKER", |row| cell(&row["node_id"])),
            ("PRINCIPAL", |row| cell(&row["principal"])),
            ("CLIENT", |row| cell(&row["peer"])),
            ("POSITION", |row| cell(&row["position"])),
            ("TAIL", |row| cell(&row["tail"])),
            ("LAG", |row| cell(&row["lag"])),
            ("DROPPED", |row| cell(&row["dropped"])),
            ("AGE", |row| input::show_seconds(row["age_ms"].as_u64().unwrap_or(0) / 1_000)),
        ];
        survey.show(context.format, "subscriptions", &columns)
    }
}

/// Reads every page of one broker's subscriptions.
async fn subscriptions(link: &Link, filter: &SubscriptionFilter<'_>) -> Outcome<Vec<Value>> {
    let (mut rows, mut previous) = (Vec::new(), None);
    loop {
        let cursor = match previous.as_ref().map(decode).transpose()? {
            None => None,
            Some(Message::SubscriptionsListInfo(page)) => {
                rows.extend(page.subscriptions.iter().map(|view| {
                    let mut row = json!(view);
                    row["lag"] = view.position.map(|next| view.tail.get().saturating_sub(next.get())).into();
                    row
                }));
                let Some(cursor) = page.next_cursor else { return Ok(rows) };
                Some(cursor)
            }
            Some(other) => return Err(unexpected("subscriptions_list", &other).into()),
        };
        let request =
            SubscriptionsList { filter: filter.clone(), limit: None, cursor, request_id: REQUEST_ID };
        let page = link.request("subscriptions_list", &Message::SubscriptionsList(Box::new(request))).await?;
        previous = Some(page);
    }
}

/// The rows of all brokers, and the brokers that did not respond.
#[derive(Default)]
struct Survey {
    rows: Vec<Value>,
    unreachable: Vec<(String, Failure)>,
}

impl Survey {
    /// Runs `request` against every broker at once, and adds `node_id` to the rows.
    async fn take(
        settings: &Settings,
        client: &Client,
        request: impl AsyncFn(&Link) -> Outcome<Vec<Value>>,
    ) -> Outcome<Survey> {
        let query = async |client: &Client| request(&*entry_link(client).await?).await;
        let brokers = client.topology().await?;
        let mut survey = Survey::default();
        if brokers.is_empty() {
            survey.add(None, query(client).await?);
            return Ok(survey);
        }
        let responses = join_all(brokers.iter().map(async |broker| {
            let connecting = connect_to(settings, std::slice::from_ref(&broker.addr));
            let silent = |_| Failure::new(Kind::Unreachable, format!("no response from {}", broker.addr));
            let client = tokio::time::timeout(CONNECT_WAIT, connecting).await.map_err(silent)??;
            let rows = query(&client).await;
            client.close().await;
            rows
        }));
        let responses = responses.await;
        if responses.iter().all(Result::is_err) {
            return responses.into_iter().try_fold(survey, |survey, response| response.map(|_| survey));
        }
        for (broker, response) in brokers.iter().zip(responses) {
            match response {
                Ok(rows) => survey.add(Some(&broker.node_id), rows),
                Err(failure) => survey.unreachable.push((broker.node_id.clone(), failure)),
            }
        }
        // Brokers list only their live peers. The control plane knows the rest, if this token may ask it.
        let nodes = Api::of(settings).and_then(|api| api.list::<NodeView>(&["v1", "nodes"], ""));
        for node in nodes.unwrap_or_default().into_iter().map(|view| view.node) {
            if node.status.lifecycle == Lifecycle::Down
                && brokers.iter().all(|live| live.node_id != node.node_id)
            {
                survey.unreachable.push((node.node_id, Failure::new(Kind::Unreachable, "it is down")));
            }
        }
        Ok(survey)
    }

    fn add(&mut self, node_id: Option<&str>, rows: Vec<Value>) {
        self.rows.extend(rows.into_iter().map(|mut row| {
            row["node_id"] = node_id.into();
            row
        }));
    }

    fn show(self, format: Format, key: &str, columns: &[Column]) -> Outcome {
        if format == Format::Json {
            let entry = |(node_id, failure): &(String, Failure)| json!({ "node_id": node_id, "error": failure.message });
            format.one(
                &json!({ key: self.rows, "unreachable": Vec::from_iter(self.unreachable.iter().map(entry)) }),
            )?;
        } else {
            let headers: Vec<_> = columns.iter().map(|(header, _)| *header).collect();
            format.rows(&self.rows, &headers, |row| columns.iter().map(|(_, cell)| cell(row)).collect())?;
        }
        let named =
            self.unreachable.iter().map(|(node_id, failure)| format!("{node_id} is unreachable ({failure})"));
        let named = named.collect::<Vec<_>>().join("; ");
        if named.is_empty() {
            Ok(())
        } else {
            Err(Failure::new(Kind::Unreachable, format!("the list is incomplete: {named}")))
        }
    }
}
