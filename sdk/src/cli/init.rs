//! `felix init`: the configuration, CAs, first tenant and admin context of a production cluster.
//! Invariants: it writes only into a new or empty directory, and never replaces a context; after a failure it can be run again.

use std::net::{IpAddr, SocketAddr};
use std::os::unix::fs::{MetadataExt, PermissionsExt, chown};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use clap::{Args, ValueEnum};
use felix_wire::control::{Initialized, NameKind, check_name};
use rustls_pki_types::ServerName;
use serde_json::{Value, json};

use super::commands::cluster::members::export_authorities;
use super::context::{self, Saved};
use super::dev::{find_program, forget_settings};
use super::failure::{Failure, Outcome};
use super::output::{Format, OutputArgs, print_line};
use super::private_file;
use super::settings::TargetArgs;

/// The tenant and the context, unless `--tenant` and `--context` name them.
const DEFAULT_NAME: &str = "main";
const NODE_ID: &str = "broker-1";
/// The directories of the Debian package, which its systemd units use.
const PACKAGE_CONFIG_DIR: &str = "/etc/felix";
const PACKAGE_DATA_DIR: &str = "/var/lib/felix";

#[derive(Clone, Debug, Args)]
#[command(
    after_help = "The tenant and the new context are named `main`, unless you pass --tenant or --context."
)]
pub struct InitArgs {
    /// New or empty directory for the configuration, keys and data
    dir: PathBuf,
    /// Existing directory for the data; when run as root, its owner gets the servers' files [default: DIR, or the
    /// package's /var/lib/felix if DIR is /etc/felix]
    #[arg(long, value_name = "PATH")]
    data_dir: Option<PathBuf>,
    /// Name or address at which other machines reach this one
    #[arg(long, default_value = "127.0.0.1")]
    host: String,
    /// TCP port of the API; the next two are for brokers and for metrics
    #[arg(long, default_value_t = 8443, value_parser = clap::value_parser!(u16).range(1..65_534))]
    port: u16,
    /// UDP port of the first broker; the next two are for other brokers and for metrics
    #[arg(long, default_value_t = 5000, value_name = "PORT", value_parser = clap::value_parser!(u16).range(1..65_534))]
    broker_port: u16,
    /// When brokers sync writes to disk. It also applies to invited brokers that set no mode
    #[arg(long, value_enum, value_name = "MODE", default_value_t = Fsync::OnCommit)]
    fsync: Fsync,
    /// Start as a Raft group of one, which more instances can join
    #[arg(long, conflicts_with = "postgres_url")]
    raft: bool,
    /// Keep the catalog in this empty PostgreSQL database
    #[arg(long, value_name = "URL", env = "FELIX_CONTROLPLANE_POSTGRES_URL", hide_env_values = true)]
    postgres_url: Option<String>,
    /// CA to trust for PostgreSQL (PEM) instead of the system's
    #[arg(long, value_name = "FILE", requires = "postgres_url")]
    postgres_ca: Option<PathBuf>,
    #[command(flatten)]
    pub output: OutputArgs,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
#[value(rename_all = "snake_case")]
enum Fsync {
    /// Before every acknowledgement, so a power cut loses nothing
    #[value(alias = "on-commit")]
    OnCommit,
    /// Every 250 ms; faster, but a power cut can lose the latest writes
    Periodic,
    /// Only when a file is full
    None,
}

impl Fsync {
    fn as_str(self) -> &'static str {
        match self {
            Fsync::OnCommit => "on_commit",
            Fsync::Periodic => "periodic",
            Fsync::None => "none",
        }
    }
}

/// Where the servers keep their data, and who runs them.
struct Servers {
    data_dir: PathBuf,
    /// The user and group, if root sets up the cluster for another user.
    owner: Option<(u32, u32)>,
}

impl Servers {
    /// Writes a file that only the servers' user can read.
    fn save(&self, path: &Path, text: String) -> Outcome {
        private_file::save(path, text)?;
        let given = self.owner.map_or(Ok(()), |(user, group)| chown(path, Some(user), Some(group)));
        given.map_err(|error| {
            Failure::other(format!("cannot change the owner of {}: {error}", path.display()))
        })
    }
}

impl InitArgs {
    pub fn run(self, flags: &TargetArgs) -> Outcome {
        let [tenant, name] =
            [&flags.tenant, &flags.context].map(|flag| flag.as_deref().unwrap_or(DEFAULT_NAME));
        check_name(NameKind::Tenant, tenant).map_err(|error| Failure::usage(error.to_string()))?;
        if ServerName::try_from(self.host.as_str()).is_err()
            || self.host.parse().is_ok_and(|ip: IpAddr| ip.is_unspecified())
        {
            return Err(Failure::usage(
                "--host must be a DNS name or an IP address of this machine, without a port",
            ));
        }
        let (program, context_file) = (find_program("felix-ctrl")?, context::path_for(name)?);
        let dir = self.new_directory()?;
        if context_file.exists() {
            return Err(Failure::usage(format!(
                "the context `{name}` exists; pass --context NAME, or run `felix context rm {name}`"
            )));
        }
        let servers = self.servers(&dir)?;
        let created = self.create_catalog(&program, &dir, &servers, tenant).inspect_err(|_| {
            ["store.key", "ctrl.toml"].iter().for_each(|file| _ = std::fs::remove_file(dir.join(file)));
        })?;
        private_file::save(&dir.join("admin.key"), created.admin_key + "\n")?;
        servers.save(&dir.join("broker.token"), created.join_token + "\n")?;
        servers.save(&dir.join("broker.toml"), self.broker_config(&dir, &servers.data_dir))?;
        let [ca_file, controlplane_ca_file, _] = export_authorities(&created.authorities, &dir)?.map(Some);
        let saved = Saved {
            brokers: Some(vec![self.address(self.broker_port)]),
            controlplane_url: Some(format!("https://{}", self.address(self.port))),
            tenant: Some(tenant.to_owned()),
            ca_file,
            controlplane_ca_file,
            credential_file: Some(dir.join("admin.key")),
            controlplane_credential_file: Some(dir.join("admin.key")),
            ..Saved::default()
        };
        saved.write(&context_file)?;
        context::make_current(name)?;
        let (cluster_id, shown) = (created.cluster_id, self.dir.display());
        let start = if dir == Path::new(PACKAGE_CONFIG_DIR) && servers.owner.is_some() {
            "systemctl enable --now felix-ctrl felix-broker".to_owned()
        } else {
            format!("felix-ctrl --config {shown}/ctrl.toml\n  felix-broker --config {shown}/broker.toml")
        };
        match self.output.output {
            Format::Json => Format::Json
                .one(&json!({"cluster_id": cluster_id, "dir": dir, "context": name, "tenant": tenant})),
            Format::Table => print_line(&format!(
                "Created cluster {cluster_id} with tenant {tenant}. Start it with:\n\n  {start}\n\n\
                 Keep a copy of store.key and admin.key: backups are useless without them.{}",
                if self.is_local() {
                    "\nOnly this machine can reach the cluster; --host changes that."
                } else {
                    ""
                }
            )),
        }
    }

    fn new_directory(&self) -> Outcome<PathBuf> {
        let invalid = |why: String| Failure::usage(format!("{}: {why}", self.dir.display()));
        let dir = std::path::absolute(&self.dir).map_err(|error| invalid(error.to_string()))?;
        let entries = private_file::create_private_dir(&dir)
            .and_then(|()| dir.read_dir())
            .map_err(|error| invalid(error.to_string()))?;
        match entries.flatten().any(|entry| entry.file_name() != "lost+found") {
            true => Err(invalid("the directory is not empty; choose a new one".to_owned())),
            false if dir.to_str().is_none() => Err(invalid("the path is not UTF-8".to_owned())),
            false => Ok(dir),
        }
    }

    /// Checks the data directory, and lets its owner read `dir`.
    fn servers(&self, dir: &Path) -> Outcome<Servers> {
        let packaged = Some(Path::new(PACKAGE_DATA_DIR))
            .filter(|data| dir == Path::new(PACKAGE_CONFIG_DIR) && data.is_dir());
        let Some(data_dir) = self.data_dir.as_deref().or(packaged) else {
            return Ok(Servers { data_dir: dir.to_owned(), owner: None });
        };
        let invalid = |why: String| Failure::usage(format!("data directory {}: {why}", data_dir.display()));
        let data_dir = data_dir.canonicalize().map_err(|error| invalid(error.to_string()))?;
        let metadata = data_dir.metadata().map_err(|error| invalid(error.to_string()))?;
        if data_dir.to_str().is_none() {
            return Err(invalid("the path is not UTF-8".to_owned()));
        }
        let is_used =
            |name: &&str| data_dir.join(name).read_dir().is_ok_and(|mut entries| entries.next().is_some());
        if let Some(name) = ["ctrl", "broker"].into_iter().find(is_used) {
            return Err(invalid(format!(
                "`{name}` holds data of another cluster; move it away, or pass --data-dir"
            )));
        }
        let owner = (rustix::process::geteuid().is_root() && metadata.uid() != 0)
            .then(|| (metadata.uid(), metadata.gid()));
        if let Some((_, group)) = owner {
            chown(dir, None, Some(group))
                .and_then(|()| std::fs::set_permissions(dir, PermissionsExt::from_mode(0o750)))
                .map_err(|error| Failure::other(format!("{}: {error}", dir.display())))?;
        }
        Ok(Servers { data_dir, owner })
    }

    fn create_catalog(
        &self,
        program: &Path,
        dir: &Path,
        servers: &Servers,
        tenant: &str,
    ) -> Outcome<Initialized> {
        let store_key: String = rand::random::<[u8; 32]>().iter().map(|byte| format!("{byte:02x}")).collect();
        servers.save(&dir.join("store.key"), store_key + "\n")?;
        servers.save(&dir.join("ctrl.toml"), self.ctrl_config(dir, &servers.data_dir))?;
        let mut command = Command::new(program);
        if let Some((user, group)) = servers.owner {
            command.uid(user).gid(group);
        }
        command.arg("--config").arg(dir.join("ctrl.toml"));
        forget_settings(command.args(["init", tenant, NODE_ID, "--fsync", self.fsync.as_str()]));
        let output =
            command.output().map_err(|error| Failure::other(format!("{}: {error}", program.display())))?;
        serde_json::from_slice(&output.stdout)
            .map_err(|_| Failure::other(String::from_utf8_lossy(&output.stderr).trim()))
    }

    fn ctrl_config(&self, dir: &Path, data_dir: &Path) -> String {
        let postgres_ca = self.postgres_ca.as_ref().and_then(|path| std::path::absolute(path).ok());
        toml(&[
            ("bind", json!(self.bind(self.port))),
            ("peer_bind", json!(self.bind(self.port + 1))),
            ("metrics_bind", json!(format!("127.0.0.1:{}", self.port + 2))),
            ("advertise_host", json!(self.host)),
            ("tls_auto", json!(true)),
            ("require_catalog", json!(true)),
            ("store_key_file", json!(dir.join("store.key"))),
            ("data_dir", json!(self.postgres_url.is_none().then(|| data_dir.join("ctrl")))),
            ("storage_backend", json!(self.raft.then_some("raft"))),
            ("postgres_url", json!(self.postgres_url)),
            ("postgres_ca", json!(postgres_ca.map(|path| path.to_string_lossy().into_owned()))),
        ])
    }

    fn broker_config(&self, dir: &Path, data_dir: &Path) -> String {
        toml(&[
            ("join_token_file", json!(dir.join("broker.token"))),
            ("data_dir", json!(data_dir.join("broker"))),
            ("fsync", json!(self.fsync.as_str())),
            ("quic_bind", json!(self.bind(self.broker_port))),
            ("peer_bind", json!(self.bind(self.broker_port + 1))),
            ("metrics_bind", json!(format!("127.0.0.1:{}", self.broker_port + 2))),
            ("client_advertise_addr", json!(self.address(self.broker_port))),
        ])
    }

    fn is_local(&self) -> bool {
        self.host == "localhost" || self.host.parse().is_ok_and(|ip: IpAddr| ip.is_loopback())
    }

    fn bind(&self, port: u16) -> SocketAddr {
        let ip = match self.host.parse() {
            Ok(ip) if self.is_local() => ip,
            Ok(IpAddr::V6(_)) => IpAddr::from([0u16; 8]),
            _ if self.is_local() => IpAddr::from([127, 0, 0, 1]),
            _ => IpAddr::from([0, 0, 0, 0]),
        };
        SocketAddr::new(ip, port)
    }

    fn address(&self, port: u16) -> String {
        self.host
            .parse()
            .map_or_else(|_| format!("{}:{port}", self.host), |ip| SocketAddr::new(ip, port).to_string())
    }
}

/// JSON strings and booleans are valid TOML.
fn toml(settings: &[(&str, Value)]) -> String {
    settings
        .iter()
        .filter(|(_, value)| !value.is_null())
        .map(|(key, value)| format!("{key} = {value}\n"))
        .collect()
}
