//! `felix shard advise`: what limits each stream of a namespace, and what to do about it.
//! Invariants: every command that it prints runs as printed, with the connection options that it was given.

use std::collections::BTreeMap;
use std::time::Duration;

use clap::Args;
use felix_control::{BrokerLoad, ClusterLoad, ResourceKind, ShardLoad, Stream};
use felix_sdk_tools::api::encode;
use felix_sdk_tools::output::print_line;
use felix_wire::text::shell_quote;
use serde::Serialize;

use super::cores::percent;
use super::{Api, Context, Format, Outcome, OutputArgs, remark};
use crate::named::{absent, absent_in};

/// Brokers measure every second, and the advice rests on the mean of a few measurements.
const SAMPLES: u32 = 3;
const SAMPLE_GAP: Duration = Duration::from_secs(1);
/// A core that is this busy limits its shards, and one below `SPARE_PERCENT` can take more.
const HOT_PERCENT: f64 = 60.0;
const SPARE_PERCENT: f64 = 40.0;
/// A shard with this share of its core's load gains little from a move.
const DOMINANT_SHARE: f64 = 0.7;
/// A shard with this many times its stream's mean load has too few keys.
const SKEW: f64 = 1.5;
/// The share of a core that a shard should use after shards were added.
const TARGET_PERCENT: f64 = 30.0;
/// The connection options that a printed command repeats. Tokens stay off the screen.
const REPEATED: &str = "--dev --context --brokers --controlplane-url --tenant -n --namespace --token-file \
    --controlplane-token-file --ca-file --server-name --controlplane-ca-file --credential-file --client-cert-file \
    --client-key-file";

#[derive(Clone, Debug, Args)]
pub struct AdviseArgs {
    /// Only this stream [default: every stream of the namespace]
    stream: Option<String>,
    #[command(flatten)]
    output: OutputArgs,
}

/// What to do about one stream.
#[derive(Debug, Serialize)]
struct Advice {
    stream: String,
    shards: u32,
    /// The share of a core that its busiest shard uses.
    hottest_shard_percent: f64,
    advice: Action,
    reason: String,
    command: Option<String>,
}

#[derive(Clone, Copy, Debug, PartialEq, Serialize)]
#[serde(rename_all = "snake_case")]
enum Action {
    None,
    AddShards,
    Rebalance,
    UseMoreKeys,
    AddBrokers,
    Unknown,
}

/// The mean load of a shard's leader.
#[derive(Clone, Debug, Default)]
struct Shard {
    node_id: String,
    core: u16,
    percent: f64,
    is_pinned: bool,
}

/// Mean loads, in percent of a core.
#[derive(Default)]
struct Measured {
    /// By stream, then by shard. A shard that was never reported is absent.
    shards: BTreeMap<String, BTreeMap<u32, Shard>>,
    /// By broker. It is empty for a caller who may not view the cluster.
    cores: BTreeMap<String, BTreeMap<u16, f64>>,
}

impl AdviseArgs {
    pub(super) fn run(self, context: &Context, api: &Api) -> Outcome {
        let (tenant, namespace) = (context.settings.tenant()?, context.settings.namespace());
        let all = ["v1", "tenants", tenant, "namespaces", namespace, "streams"];
        let streams: Vec<Stream> = match &self.stream {
            Some(name) => {
                let found = api.get(&[&all[..], &[name]].concat());
                vec![found.map_err(|failure| failure.if_not_found(absent_in(namespace, "stream", name)))?]
            }
            None => {
                api.list(&all, "").map_err(|failure| failure.if_not_found(absent("namespace", namespace)))?
            }
        };
        let query = format!("top={}&tenant={}&namespace={}", u32::MAX, encode(tenant), encode(namespace));
        let mut measured = Measured::default();
        for sample in 0..SAMPLES {
            std::thread::sleep(SAMPLE_GAP * sample.min(1));
            measured.add(api.query(&["v1", "cluster", "load"], &query)?);
        }
        let options = connection_options(std::env::args());
        let mut all = Vec::from_iter(streams.iter().map(|stream| measured.advise(stream)));
        all.iter_mut().filter_map(|row| row.command.as_mut()).for_each(|command| command.push_str(&options));
        context.format.rows(&all, &["STREAM", "SHARDS", "HOTTEST", "ADVICE", "REASON"], |row| {
            let advice = serde_json::json!(row.advice).as_str().unwrap_or_default().replace('_', " ");
            vec![
                row.stream.clone(),
                row.shards.to_string(),
                percent(row.hottest_shard_percent),
                advice,
                row.reason.clone(),
            ]
        })?;
        let mut commands = Vec::from_iter(all.into_iter().filter_map(|row| row.command));
        commands.sort();
        commands.dedup();
        if context.format == Format::Table && !commands.is_empty() {
            remark("next steps:");
            commands.iter().try_for_each(|command| print_line(command))?;
        }
        Ok(())
    }
}

impl Measured {
    fn add(&mut self, load: ClusterLoad) {
        for BrokerLoad { node_id, cores, .. } in load.brokers.into_iter().flatten() {
            let sums = self.cores.entry(node_id).or_default();
            cores.iter().for_each(|core| {
                *sums.entry(core.core).or_default() += core.busy_percent / f64::from(SAMPLES)
            });
        }
        for ShardLoad { key, node_id, core, pinned_core, busy_percent, .. } in load.shards {
            let Some((core, percent)) = core.zip(busy_percent).filter(|_| key.kind == ResourceKind::Stream)
            else {
                continue;
            };
            let shard = self.shards.entry(key.stream).or_default().entry(key.shard).or_default();
            let percent = shard.percent + percent / f64::from(SAMPLES);
            *shard = Shard { node_id, core, percent, is_pinned: pinned_core.is_some() };
        }
    }

    /// The load of a shard's core. Without the brokers' metrics, only this namespace counts.
    fn core_percent(&self, shard: &Shard) -> f64 {
        let in_namespace = self.shards.values().flat_map(BTreeMap::values);
        let known = self.cores.get(&shard.node_id).and_then(|cores| cores.get(&shard.core)).copied();
        known.unwrap_or_else(|| {
            in_namespace
                .filter(|other| (&other.node_id, other.core) == (&shard.node_id, shard.core))
                .map(|other| other.percent)
                .sum()
        })
    }

    /// Whether a broker, or else any broker, has a core to spare.
    fn has_spare(&self, node_id: Option<&String>) -> bool {
        let brokers = self.cores.iter().filter(|(id, _)| node_id.is_none_or(|wanted| wanted == *id));
        brokers.flat_map(|(_, cores)| cores.values()).any(|percent| *percent < SPARE_PERCENT)
    }

    fn advise(&self, stream: &Stream) -> Advice {
        let (name, count) = (shell_quote(&stream.stream), stream.shards);
        let shards = Vec::from_iter(self.shards.get(&stream.stream).into_iter().flatten());
        let hottest = shards.iter().map(|(_, shard)| shard.percent).fold(0.0, f64::max);
        let advice = |advice, reason: String, command: Option<String>| Advice {
            stream: stream.stream.clone(),
            shards: count,
            hottest_shard_percent: (hottest * 10.0).round() / 10.0,
            advice,
            reason,
            command: command.map(|command| format!("felix {command}")),
        };
        if shards.len() < count as usize {
            let reason = format!("{} of its shards are not reported", count as usize - shards.len());
            return advice(Action::Unknown, reason, Some("cluster health".into()));
        }
        // A nearly idle shard is not limited by its core.
        let limited = shards
            .iter()
            .filter(|(_, shard)| shard.percent >= 1.0 && self.core_percent(shard) >= HOT_PERCENT);
        let Some(&(index, shard)) = limited.max_by(|a, b| a.1.percent.total_cmp(&b.1.percent)) else {
            return advice(Action::None, "its cores have time to spare".into(), None);
        };
        let (core, total) =
            (self.core_percent(shard), shards.iter().map(|(_, shard)| shard.percent).sum::<f64>());
        let place = format!("core {} of {} is {core:.0}% busy", shard.core, shard.node_id);
        let wanted = ((total / TARGET_PERCENT).ceil() as u32).max(count * 2);
        match () {
            () if shard.percent >= core * DOMINANT_SHARE
                && shard.percent > total / f64::from(count) * SKEW =>
            {
                let spread =
                    if *index == 0 { ", or `felix pub --spread` if its records have none" } else { "" };
                let reason = format!(
                    "shard {index} has {:.0}% of its load; use more keys{spread}",
                    shard.percent / total * 100.0
                );
                let sample = format!("sub {name} --shard {index} --last 20 --until-end --output json");
                advice(Action::UseMoreKeys, reason, Some(sample))
            }
            () if !self.cores.is_empty() && !self.has_spare(None) => advice(
                Action::AddBrokers,
                format!("{place}, and no core has time to spare"),
                Some("top --once".into()),
            ),
            () if shard.percent >= core * DOMINANT_SHARE => {
                let note = if stream.routing.is_none() { "; a modulo stream needs a successor" } else { "" };
                advice(
                    Action::AddShards,
                    format!("{place} with one shard{note}"),
                    Some(widen(stream, wanted)),
                )
            }
            () if self.cores.is_empty() => {
                advice(Action::Rebalance, format!("{place} with several shards; ask an operator"), None)
            }
            () => {
                let between = if self.has_spare(Some(&shard.node_id)) { "--cores" } else { "--leaders" };
                let pinned = if shard.is_pinned { ", some pinned" } else { "" };
                advice(
                    Action::Rebalance,
                    format!("{place} with several shards{pinned}"),
                    Some(format!("shard balance {between}")),
                )
            }
        }
    }
}

/// The command that provides `shards` shards. Modulo routing cannot grow, so such a stream gets a successor.
fn widen(stream: &Stream, shards: u32) -> String {
    if stream.routing.is_some() {
        return format!("stream set {} --shards {shards}", shell_quote(&stream.stream));
    }
    let memory = if stream.durable { "" } else { " --memory" };
    format!("stream create {} --shards {shards}{memory}", shell_quote(&format!("{}-2", stream.stream)))
}

/// The connection options among `args`, each after a space.
fn connection_options(mut args: impl Iterator<Item = String>) -> String {
    let mut options = String::new();
    while let Some(arg) = args.next() {
        let (flag, attached) = match arg.split_once('=') {
            Some((flag, value)) => (flag, Some(value)),
            None if arg.len() > 2 && arg.starts_with("-n") => ("-n", arg.get(2..)),
            None => (arg.as_str(), None),
        };
        if REPEATED.split_whitespace().any(|repeated| repeated == flag) {
            let value = attached.map(str::to_owned).or_else(|| args.next()).unwrap_or_default();
            options += &format!(" {flag} {}", shell_quote(&value));
        }
    }
    options
}

#[cfg(test)]
mod tests {
    use serde_json::{from_value, json};

    use super::*;

    /// Advises on a stream whose shards have these cores and loads, on two brokers with two cores each.
    fn advise(shards: &[(u16, f64)], others: [f64; 4], routing: &str) -> (Action, Option<String>) {
        let stream = json!({"tenant_id": "t", "namespace": "n", "stream": "s", "kind": "Stream", "shards": shards.len(),
            "retention": {}, "consistency": "Leader", "delivery": "AtLeastOnce", "durable": true,
            "routing": (routing == "jump_hash").then_some(routing)});
        let (mut measured, mut cores) = (Measured::default(), others);
        for (index, &(core, percent)) in (0..).zip(shards) {
            let shard = Shard { node_id: (core / 2).to_string(), core: core % 2, percent, is_pinned: false };
            measured.shards.entry("s".into()).or_default().insert(index, shard);
            cores[usize::from(core)] += percent;
        }
        for (core, percent) in (0..).zip(cores) {
            measured.cores.entry((core / 2).to_string()).or_default().insert(core % 2, percent);
        }
        let advice = measured.advise(&from_value(stream).unwrap());
        (advice.advice, advice.command)
    }

    #[test]
    fn each_limit_has_its_advice() {
        let expect = |shards: &[(u16, f64)], others, routing, action, command: &str| {
            let (advice, printed) = advise(shards, others, routing);
            assert_eq!((advice, printed.unwrap_or_default().as_str()), (action, command), "{shards:?}");
        };
        let (idle, jump) = ([0.0; 4], "jump_hash");
        expect(&[(0, 30.0), (1, 30.0)], idle, jump, Action::None, "");
        expect(&[(0, 0.1)], [90.0, 0.0, 0.0, 0.0], jump, Action::None, "");
        expect(&[(0, 90.0), (1, 80.0)], idle, jump, Action::AddShards, "felix stream set s --shards 6");
        expect(&[(0, 90.0)], idle, "modulo", Action::AddShards, "felix stream create s-2 --shards 3");
        expect(&[(0, 45.0), (0, 45.0)], idle, jump, Action::Rebalance, "felix shard balance --cores");
        expect(
            &[(0, 45.0), (0, 45.0)],
            [0.0, 80.0, 0.0, 0.0],
            jump,
            Action::Rebalance,
            "felix shard balance --leaders",
        );
        expect(&[(0, 90.0)], [0.0, 80.0, 80.0, 80.0], jump, Action::AddBrokers, "felix top --once");
        let sample = "felix sub s --shard 1 --last 20 --until-end --output json";
        expect(&[(0, 5.0), (1, 90.0), (2, 5.0)], idle, jump, Action::UseMoreKeys, sample);
    }

    #[test]
    fn printed_commands_repeat_the_connection_options_but_no_token() {
        let args = ["felix", "shard", "--dev=a b", "advise", "-nx", "--token", "secret", "--tenant", "t"];
        assert_eq!(connection_options(args.into_iter().map(String::from)), " --dev 'a b' -n x --tenant t");
    }
}
