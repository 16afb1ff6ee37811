//! The `felix` command: `felix dev`, `felix pub`, `felix sub`, and noun-verb commands for the cluster's resources.
//! Scope: per process.
//! Owns: the command line and what each exit status means.
//! Invariants: results go to standard output, everything else to standard error; an invalid command line has no effect.
//! Not here: the client (`felix_sdk_client`), the servers (separate binaries).

mod argument;
mod commands;
mod context;
#[cfg(target_os = "linux")]
mod dev;
#[cfg(target_os = "linux")]
mod doctor;
mod front;
#[cfg(target_os = "linux")]
mod init;
#[cfg(target_os = "linux")]
mod inspect;
mod invite;
#[cfg(target_os = "linux")]
mod join;
mod keys;
#[cfg(target_os = "linux")]
mod machine;
mod named;
mod publish;
mod subscribe;
#[cfg(target_os = "linux")]
mod tied;
mod top;
mod watch;

use std::process::ExitCode;

use clap::{CommandFactory, Parser, Subcommand};
use felix_process::input::manual::Manual;
use felix_sdk_tools::failure::{Failure, Outcome};
use felix_sdk_tools::output::Format;
use felix_sdk_tools::runtime::on_runtime;
use felix_sdk_tools::settings::{Settings, TargetArgs, variable};

use self::commands::{
    Context, cache, cluster, commit, counter, group, idp, key, live, namespace, node, placement, rbac, shard,
    signing_key, store, stream, tenant, token, volume,
};
use self::front::{AnyFormat, Parsed};

/// Run Felix locally, and use and manage its streams, queues, caches and counters.
#[derive(Debug, Parser)]
#[command(name = "felix", version, max_term_width = 110, after_help = EXIT_STATUSES)]
struct Line {
    #[command(flatten)]
    target: TargetArgs,
    /// Output format; also accepted after the command
    #[arg(short, long, value_enum, value_name = "FORMAT")]
    output: Option<AnyFormat>,
    #[command(subcommand)]
    command: Command,
}

const EXIT_STATUSES: &str = "Exit status: 0 done, 1 failed, 2 wrong usage or settings, 3 nothing reachable, 4 refused, \
                             5 not found, 6 outcome unknown";

#[derive(Debug, Subcommand)]
enum Command {
    /// Run a control plane and a broker on this machine
    #[cfg(target_os = "linux")]
    Dev(dev::DevArgs),
    /// Set up a production cluster: configuration, CAs, a tenant and an admin context
    #[cfg(target_os = "linux")]
    Init(init::InitArgs),
    /// Print a token with which another machine joins the cluster
    Invite(invite::InviteMachineArgs),
    /// Set up this machine as part of a cluster. The first three also run the control plane
    #[cfg(target_os = "linux")]
    Join(join::JoinArgs),
    /// Move this machine's servers to its new address
    #[cfg(target_os = "linux")]
    Renumber(machine::RenumberArgs),
    /// Check that this host can run a broker, and show how to fix it
    #[cfg(target_os = "linux")]
    Doctor(doctor::DoctorArgs),
    /// Serve streams, queues, caches and counters over HTTP
    #[cfg(target_os = "linux")]
    Gateway(felix_sdk_gateway::GatewayArgs),
    /// Save and select connection settings
    #[command(subcommand)]
    Context(context::Verb),
    /// Publish standard input or files
    Pub(publish::PubArgs),
    /// Subscribe to a stream and print its records
    Sub(subscribe::SubArgs),
    /// Watch the load of brokers, cores, shards, streams and groups
    Top(top::TopArgs),
    /// Check a stopped broker's files (exit status 0 intact, 1 damaged, 2 unreadable)
    #[cfg(target_os = "linux")]
    Inspect(inspect::InspectArgs),
    /// Manage tenants
    #[command(subcommand)]
    Tenant(tenant::Verb),
    /// Manage namespaces
    #[command(subcommand)]
    Namespace(namespace::Verb),
    /// Manage streams
    #[command(subcommand)]
    Stream(stream::Verb),
    /// List the object stores for tiers and backups
    #[command(subcommand)]
    Store(store::Verb),
    /// Manage caches, and read and write their keys
    #[command(subcommand)]
    Cache(cache::Verb),
    /// Read and update the counters of a cache
    #[command(subcommand)]
    Counter(counter::Verb),
    /// Consume a stream as a queue, and manage consumer groups
    #[command(subcommand)]
    Group(group::Verb),
    /// List live subscriptions
    #[command(subcommand)]
    Subscription(live::SubscriptionVerb),
    /// Atomically append an event and update keyed state
    Commit(commit::CommitArgs),
    /// Read the keyed state written by commits
    #[command(subcommand)]
    State(commit::StateVerb),
    /// Show and change which broker serves each shard
    #[command(subcommand)]
    Shard(shard::Verb),
    /// Inspect, pause and resume automatic shard moves
    #[command(subcommand)]
    Placement(placement::Verb),
    /// Manage brokers
    #[command(subcommand)]
    Node(node::Verb),
    /// Show, drain and balance the brokers' storage volumes
    #[command(subcommand)]
    Volume(volume::Verb),
    /// Check health, manage the control plane, and back up or restore the cluster
    #[command(subcommand)]
    Cluster(cluster::Verb),
    /// Copy streams to another cluster, and fail over to it
    #[command(subcommand)]
    Bridge(felix_sdk_bridge::Verb),
    /// Create, exchange, inspect and revoke tokens
    #[command(subcommand)]
    Token(token::Verb),
    /// Manage service keys, the long-lived credentials of applications
    #[command(subcommand)]
    Key(key::Verb),
    /// Manage the identity providers that users sign in with
    #[command(subcommand)]
    Idp(idp::Verb),
    /// Manage what those users may do
    #[command(subcommand)]
    Rbac(rbac::Verb),
    /// Rotate the keys that sign tokens
    #[command(subcommand)]
    SigningKey(signing_key::Verb),
    /// This command, init, join, renumber, doctor, gateway and inspect need Linux
    #[cfg(not(target_os = "linux"))]
    #[command(name = "dev", aliases = ["init", "join", "renumber", "doctor", "gateway", "inspect"], disable_help_flag = true)]
    NeedsLinux {
        #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
        _arguments: Vec<std::ffi::OsString>,
    },
    #[command(flatten)]
    Manual(Manual),
    #[command(name = tied::COMMAND, hide = true)]
    #[cfg(target_os = "linux")]
    Tied(tied::TiedArgs),
}

/// Runs the program with the arguments of the process.
pub fn run() -> ExitCode {
    run_as("")
}

/// [`run`], with the commit that `--version` prints.
pub fn run_as(commit: &str) -> ExitCode {
    // A usage error exits here with status 2; help and version exit with 0.
    let words: Vec<_> = std::env::args_os().collect();
    let Parsed { line, format, fails_in_json } =
        front::parse(&words).unwrap_or_else(|error| felix_process::input::command::exit(&error, commit));
    felix_sdk_tools::retries::set_json(fails_in_json);
    match line.command.run(line.target, format) {
        Ok(()) => ExitCode::SUCCESS,
        Err(failure) => failure.report(fails_in_json),
    }
}

impl Command {
    fn run(self, target: TargetArgs, format: Format) -> Outcome {
        let settings = || Settings::resolve(target.clone(), &variable);
        let context = |settings: Settings| Context { settings, format };
        match self {
            #[cfg(target_os = "linux")]
            Command::Dev(args) => args.run(&variable),
            #[cfg(target_os = "linux")]
            Command::Init(args) => args.run(&target),
            Command::Invite(args) => args.run(&felix_sdk_tools::api::Api::of(&settings()?)?),
            #[cfg(target_os = "linux")]
            Command::Join(args) => args.run(&target),
            #[cfg(target_os = "linux")]
            Command::Renumber(args) => args.run(&target),
            #[cfg(target_os = "linux")]
            Command::Doctor(args) => args.run(target),
            #[cfg(target_os = "linux")]
            Command::Gateway(args) => args.run(target),
            Command::Context(verb) => verb.run(target),
            Command::Bridge(verb) => verb.run(&target),
            #[cfg(target_os = "linux")]
            Command::Tied(args) => args.run(),
            Command::Manual(manual) => {
                manual.run(Line::command()).map_err(|error| Failure::other(error.to_string()))
            }
            #[cfg(target_os = "linux")]
            Command::Inspect(args) => args.run(),
            #[cfg(not(target_os = "linux"))]
            Command::NeedsLinux { .. } => Err(Failure::usage(
                "the servers and this command need Linux; run them in a VM or container, and connect with `felix context add`",
            )),
            Command::Pub(args) => on_runtime(args.run(&settings()?)),
            Command::Sub(args) => on_runtime(args.run(&settings()?)),
            Command::Top(args) => args.run(&context(settings()?)),
            Command::Tenant(verb) => verb.run(&context(settings()?)),
            Command::Namespace(verb) => verb.run(&context(settings()?)),
            Command::Stream(verb) => verb.run(&context(settings()?)),
            Command::Store(verb) => verb.run(&context(settings()?)),
            Command::Cache(verb) => verb.run(&context(settings()?)),
            Command::Counter(verb) => verb.run(&context(settings()?)),
            Command::Group(verb) => verb.run(&context(settings()?)),
            Command::Subscription(verb) => verb.run(&context(settings()?)),
            Command::Commit(args) => args.run(&context(settings()?)),
            Command::State(verb) => verb.run(&context(settings()?)),
            Command::Shard(verb) => verb.run(&context(settings()?)),
            Command::Placement(verb) => verb.run(&context(settings()?)),
            Command::Node(verb) => verb.run(&context(settings()?)),
            Command::Volume(verb) => verb.run(&context(settings()?)),
            Command::Cluster(verb) => verb.run(&context(settings()?)),
            Command::Token(verb) => verb.run(&context(settings()?)),
            Command::Key(verb) => verb.run(&context(settings()?)),
            Command::Idp(verb) => verb.run(&context(settings()?)),
            Command::Rbac(verb) => verb.run(&context(settings()?)),
            Command::SigningKey(verb) => verb.run(&context(settings()?)),
        }
    }
}
