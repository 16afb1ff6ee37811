//! `felix init`: the configuration, CAs, first tenant and admin context of a production cluster.
//! Invariants: it never replaces a context; after a failure it can be run again.

use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use clap::Args;
use felix_control::{Initialized, NameKind, check_name};
use felix_sdk_tools::failure::{Failure, Outcome};
use felix_sdk_tools::output::{Format, OutputArgs, print_line};
use felix_sdk_tools::settings::TargetArgs;
use serde_json::json;

use super::context;
use super::dev::{find_program, forget_settings};
use super::machine::{Config, DEFAULT_NAME, Fsync, Host, Machine, MachineArgs, config};

const NODE_ID: &str = "broker-1";

#[derive(Clone, Debug, Args)]
#[command(
    mut_arg("host", |host| host.default_value("127.0.0.1")),
    after_help = "The tenant and the new context are named `main`, unless you pass --tenant or --context."
)]
pub struct InitArgs {
    #[command(flatten)]
    machine: MachineArgs,
    /// Start as a Raft group of one. Otherwise the catalog moves into one when a second instance joins
    #[arg(long, conflicts_with = "postgres_url")]
    raft: bool,
    /// Keep the catalog in this empty PostgreSQL database
    #[arg(long, value_name = "URL", env = "FELIX_CONTROLPLANE_POSTGRES_URL", hide_env_values = true)]
    postgres_url: Option<String>,
    /// CA to trust for PostgreSQL (PEM) instead of the system's
    #[arg(long, value_name = "FILE", requires = "postgres_url")]
    postgres_ca: Option<PathBuf>,
    #[command(flatten)]
    output: OutputArgs,
}

impl InitArgs {
    pub fn run(mut self, flags: &TargetArgs) -> Outcome {
        let [tenant, name] =
            [&flags.tenant, &flags.context].map(|flag| flag.as_deref().unwrap_or(DEFAULT_NAME));
        check_name(NameKind::Tenant, tenant).map_err(|error| Failure::usage(error.to_string()))?;
        let host = Host::parse(self.machine.host.as_deref().unwrap_or_default())?;
        let (program, context_file) = (find_program("felix-ctrl")?, context::path_for(name)?);
        let shared = self.machine.take_cluster_settings()?;
        let mut machine = Machine::prepare(&self.machine, host)?;
        if context_file.exists() {
            return Err(context::exists(name));
        }
        if self.machine.start {
            super::join::ports::check_own_host(&machine)?;
        }
        machine.create_stores(&shared)?;
        let fsync = self.machine.fsync.unwrap_or(Fsync::OnCommit);
        let created = machine.or_undo(|| self.create_catalog(&program, &machine, tenant, fsync, &shared))?;
        let saved = machine.save_client_files(&created.authorities, tenant, Some(&created.admin_key))?;
        machine.save_broker(&created.join_token, Some(fsync), None)?;
        saved.learned(&context_file).forget();
        saved.write(&context_file)?;
        context::make_current(name)?;
        let (cluster_id, next) = (created.cluster_id, machine.start(&["ctrl", "broker"])?);
        match self.output.output {
            Format::Json => Format::Json.one(
                &json!({"cluster_id": cluster_id, "dir": machine.dir, "context": name, "tenant": tenant}),
            ),
            Format::Table => print_line(&format!(
                "Created cluster {cluster_id} with tenant {tenant}. {next}\n\
                 Keep a copy of store.key and admin.key: catalog backups are useless without them.\n{}",
                match machine.host.is_local() {
                    true => "Only this machine can reach the cluster; --host changes that.",
                    false => "Add machines with `felix invite NAME`.",
                }
            )),
        }
    }

    fn create_catalog(
        &self,
        program: &Path,
        machine: &Machine<'_>,
        tenant: &str,
        fsync: Fsync,
        shared: &Config,
    ) -> Outcome<Initialized> {
        let store_key: String = rand::random::<[u8; 32]>().iter().map(|byte| format!("{byte:02x}")).collect();
        let postgres_ca = self.postgres_ca.as_ref().and_then(|path| std::path::absolute(path).ok());
        let mut settings = config([
            ("store_key_file", json!(machine.save("store.key", &store_key)?)),
            ("storage_backend", json!(self.raft.then_some("raft"))),
            ("postgres_url", json!(self.postgres_url)),
            ("postgres_ca", json!(postgres_ca.map(|path| path.to_string_lossy().into_owned()))),
        ]);
        settings.extend(self.postgres_url.as_ref().map(|_| ("data_dir".to_owned(), json!(null))));
        let mut command = Command::new(program);
        if let Some((user, group)) = machine.owner {
            command.uid(user).gid(group);
        }
        command.arg("--config").arg(machine.save_ctrl(settings)?);
        // They may hold secrets, which other users could read in an argument.
        let file = machine.save("settings.json", &json!(shared).to_string())?;
        forget_settings(
            command.args(["init", tenant, NODE_ID, "--fsync", fsync.as_str(), "--settings"]).arg(&file),
        );
        let output =
            command.output().map_err(|error| Failure::other(format!("{}: {error}", program.display())))?;
        std::fs::remove_file(&file)
            .map_err(|error| Failure::other(format!("{}: {error}", file.display())))?;
        serde_json::from_slice(&output.stdout)
            .map_err(|_| Failure::other(String::from_utf8_lossy(&output.stderr).trim()))
    }
}
