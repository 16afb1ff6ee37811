//! `felix dev`: a control plane and brokers on this machine, with everything a first publish needs. Scope: per command.
//! Owns: the order of startup, serving and shutdown.
//! Invariants: ready files are written only once the cluster serves; no server outlives this process; shutdown is
//! bounded.
//! Not here: the servers themselves, which are separate programs.

mod certificates;
mod cluster;
mod demo;
mod folder;
mod gateway;
mod node;
mod plan;
mod port;
mod restarts;
mod seed;
mod server;
mod supervisor;
mod tokens;

use std::io::{IsTerminal, Write};
use std::path::{Path, PathBuf};

use felix_process::input;
use felix_sdk_tools::dev_file::{
    DEFAULT_CONTEXT, DevFile, DevNode, context_path, find_context, running_path,
};
use felix_sdk_tools::failure::{Failure, Outcome};
use felix_sdk_tools::interrupt::Signals;
use felix_sdk_tools::output::remark;
use felix_wire::text;
use tokio::sync::oneshot;

use self::cluster::{BrokerKiller, Cluster};
pub use self::plan::DevArgs;
use self::plan::Plan;
use self::seed::Seed;
pub use self::server::{check_broker_settings, find_program, forget_settings};

/// The names that a development cluster starts with.
const TENANT: &str = "demo";
const NAMESPACE: &str = "default";
const STREAM: &str = "events";
const DURABLE_STREAM: &str = "orders";
/// In-memory streams come first.
static FIRST_STREAMS: [Seed<'static>; 2] = [
    Seed { name: STREAM, shards: 1, durable: false },
    Seed { name: DURABLE_STREAM, shards: 4, durable: true },
];

impl DevArgs {
    /// Runs until a signal, or until the demonstration is over. `variable` reads the environment.
    ///
    /// # Errors A failure to start, to keep serving, or to shut down gracefully.
    pub fn run(self, variable: &dyn Fn(&str) -> Option<String>) -> Outcome {
        let plan = Plan::new(self)?;
        // A demo ends before its context could be used, and must not replace a running cluster's context.
        let context = context_path(DEFAULT_CONTEXT, variable).filter(|_| plan.demo.is_none());
        let selected = felix_sdk_client::internal::current_context(variable);
        if context.is_some() && selected != DEFAULT_CONTEXT {
            felix_sdk_tools::output::remark(&format!(
                "note: commands use the context `{selected}`; run `felix context use dev` for this cluster"
            ));
        }
        // Servers are tied to the thread that starts them: this one, which ends with the process.
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()
            .map_err(|error| Failure::other(error.to_string()))?;
        let outcome = runtime.block_on(serve(plan, context));
        // Do not wait for abandoned requests.
        runtime.shutdown_background();
        outcome
    }
}

/// Prepares the paths of the context and of this cluster's running file. Prints a remark and returns `None` on failure.
fn prepare_paths(context: PathBuf, data_dir: &Path) -> Option<(PathBuf, PathBuf)> {
    match running_path(&context, data_dir) {
        Ok(running) => Some((context, running)),
        Err(error) => {
            remark(&format!("{}: {error}; the context was not saved", context.display()));
            None
        }
    }
}

async fn serve(plan: Plan, context: Option<PathBuf>) -> Outcome {
    let mut signals = Signals::listen()?;
    let demo_file = plan.demo.clone();
    let ready_file = plan.ready_file.clone();
    let has_logs = plan.has_logs;
    let kafka_tls = plan.broker_settings.get("kafka_tls").is_none_or(|on| input::boolean(on) != Ok(false));
    let data_dir = plan.data_dir.clone();
    let mut cluster = Cluster::prepare(plan)?;
    let places = context.and_then(|context| prepare_paths(context, &data_dir));
    let (context, running) = places.unzip();
    let before = context.as_deref().and_then(|path| find_context(path).ok().flatten()).filter(DevFile::runs);
    let in_folder = cluster.own_file();
    let needs_flag = context.is_none().then(|| ready_file.clone().unwrap_or_else(|| in_folder.clone()));
    // The ready file comes last, so that a process waiting for it may use any of the files.
    let ready_files = running.into_iter().chain([in_folder]).chain(ready_file).collect();
    tokio::select! {
        started = cluster.start(ready_files, context) => started?,
        () = signals.next() => return Err(Failure::other("stopped before it was ready")),
    }
    let file = cluster.dev_file()?;
    let outcome = match demo_file {
        Some(path) => {
            tokio::select! {
                outcome = demonstrate(path, file, cluster.broker_killer()) => outcome,
                failure = cluster.keep() => Err(failure),
                () = signals.next() => Err(Failure::other("stopped before the demo finished")),
            }
        }
        None => {
            print(&welcome(&file, needs_flag.as_deref(), has_logs, kafka_tls));
            if let Some(before) = before {
                let folder = before.data_dir.display();
                remark(&format!(
                    "commands without --dev now use this cluster instead of the one in {folder}"
                ));
            }
            tokio::select! {
                failure = cluster.keep() => Err(failure),
                () = signals.next() => Ok(()),
            }
        }
    };
    remark("draining");
    let ordered = tokio::select! {
        ordered = cluster.stop() => ordered,
        // Dropping the cluster kills what still runs.
        () = signals.next() => false,
    };
    outcome?;
    if ordered { Ok(()) } else { Err(Failure::other("a server did not shut down gracefully")) }
}

/// Runs the demonstration on threads of its own and prints its reports.
async fn demonstrate(path: PathBuf, file: DevFile, killer: BrokerKiller) -> Outcome {
    let (done, over) = oneshot::channel();
    std::thread::spawn(move || {
        // The receiver is gone after a signal.
        let _ = done.send(demo::run(&path, &file, &killer));
    });
    over.await.unwrap_or_else(|_| Err(Failure::other("the demo stopped unexpectedly")))
}

/// Prints to the terminal, ignoring errors in case it is closed.
fn print(text: &str) {
    let mut out = std::io::stdout().lock();
    let _ = writeln!(out, "{text}").and_then(|()| out.flush());
}

/// The console's address. On a terminal it is also a hyperlink (OSC 8) that signs in; logs never get the token.
fn console_link(file: &DevFile) -> String {
    let url = format!("{}/ui", file.controlplane_url);
    let has_links = std::io::stdout().is_terminal() && std::env::var("TERM").is_ok_and(|term| term != "dumb");
    match [&file.controlplane_token_file, &file.token_file].map(text::read_token) {
        [Ok(token), Ok(broker)] if has_links => {
            let records =
                file.gateway_url.as_ref().map(|_| format!("&broker_token={broker}")).unwrap_or_default();
            format!("\x1b]8;;{url}#token={token}{records}\x1b\\{url}\x1b]8;;\x1b\\")
        }
        _ => url,
    }
}

/// A kcat command that reads the durable stream; empty without a Kafka listener.
fn kafka_example(file: &DevFile, tls: bool) -> String {
    let Some(addr) = &file.kafka_addr else { return String::new() };
    let quoted = |path: &Path| format!("'{}'", path.display().to_string().replace('\'', r"'\''"));
    let security = match tls {
        true => format!("SASL_SSL -X ssl.ca.location={}", quoted(&file.ca_file)),
        false => "SASL_PLAINTEXT".to_owned(),
    };
    format!(
        "Kafka clients see it as a topic. Replace `-C -e` with `-P` to produce:\n\n  \
         kcat -b {addr} -t {DURABLE_STREAM} -C -e \\\n    \
         -X security.protocol={security} \\\n    \
         -X sasl.mechanism=PLAIN -X sasl.username={TENANT}/{NAMESPACE} \\\n    \
         -X sasl.password=\"$(cat {})\"\n\n",
        quoted(&file.token_file)
    )
}

fn welcome(file: &DevFile, flag: Option<&Path>, has_logs: bool, kafka_tls: bool) -> String {
    let program = std::env::args().next().unwrap_or_else(|| "felix".to_owned());
    let felix = match flag {
        Some(path) => format!("{program} --dev {}", path.display()),
        None => program,
    };
    let pid = file.pids.broker;
    let on_disk = format!(
        "The durable stream `{DURABLE_STREAM}` keeps its records even if a broker is killed:\n\n  \
         seq 1000 | {felix} pub {DURABLE_STREAM} --key-column 1\n  kill -9 {pid}\n  \
         {felix} sub {DURABLE_STREAM} --from earliest --until-end\n\n"
    );
    let on_disk = if has_logs { on_disk + &kafka_example(file, kafka_tls) } else { String::new() };
    let line = |node: &DevNode| match file.nodes.len() {
        1 => format!("  broker         {}\n", node.broker_addr),
        _ => format!("  broker {:<8}{} (pid {})\n", node.node_id, node.broker_addr, node.pid),
    };
    let mut brokers: String = file.nodes.iter().map(line).collect();
    let kafka: Vec<_> = file.nodes.iter().filter_map(|node| node.kafka_addr.as_deref()).collect();
    if !kafka.is_empty() {
        brokers += &format!("  kafka          {}\n", kafka.join(","));
    }
    if let Some(url) = &file.gateway_url {
        brokers += &format!("  gateway        {url}\n");
    }
    let over_http = gateway::example(file, if has_logs { DURABLE_STREAM } else { STREAM });
    format!(
        "felix dev is ready\n\n{brokers}  control plane  {ctrl}\n  console        {console}\n  \
         metrics        {metrics}/metrics\n  data           {data}\n\n\
         In another terminal, try the in-memory stream `{STREAM}`:\n\n  {felix} sub {STREAM}\n  \
         echo hello | {felix} pub {STREAM}\n\n{on_disk}{over_http}Press Ctrl-C to stop.",
        ctrl = file.controlplane_url,
        console = console_link(file),
        metrics = file.metrics_url,
        data = file.data_dir.display(),
    )
}
