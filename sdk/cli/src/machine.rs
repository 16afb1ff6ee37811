//! What `felix init` and `felix join` share: their flags, and the files of one machine.
//! Invariants: they write only into a new or empty directory; a failure leaves that directory empty.
//! Not here: replacing a machine (`machine::inherit`), starting the servers (`machine::start`), changing their
//! addresses later (`machine::renumber`).

mod addresses;
mod inherit;
mod renumber;
mod start;
mod stores;

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::os::unix::fs::{DirBuilderExt, MetadataExt, PermissionsExt, chown};
use std::path::{Path, PathBuf};

use clap::{Args, ValueEnum};
use felix_control::{Authorities, Instance};
use felix_process::input::cluster;
use felix_process::input::settings::is_typo;
use felix_sdk_tools::failure::{Failure, Outcome};
use felix_sdk_tools::private_file;
use felix_sdk_tools::saved::Saved;
use felix_wire::text::{excerpt, read_text};
use rustls_pki_types::ServerName;
use serde_json::{Value, json};

pub use self::renumber::RenumberArgs;
pub use self::stores::STORE_ID_FILE;
use super::commands::cluster::members::export_authorities;
use super::dev::check_broker_settings;

/// The tenant and the context, unless `--tenant` and `--context` name them.
pub const DEFAULT_NAME: &str = "main";
/// The directories of the Debian package, which its systemd units use.
const PACKAGE_CONFIG_DIR: &str = "/etc/felix";
const PACKAGE_DATA_DIR: &str = "/var/lib/felix";
/// Keys of `broker.toml` that have flags of their own, or that joining decides.
const OWN_SETTINGS: [&str; 8] = [
    "join_token_file",
    "data_dir",
    "fsync",
    "quic_bind",
    "peer_bind",
    "storage_dir",
    "node_id",
    "controlplane_url",
];

/// The keys and values of a configuration file.
pub type Config = BTreeMap<String, Value>;

#[derive(Clone, Debug, Default, Args)]
pub struct MachineArgs {
    /// New or empty directory for the configuration, keys and data
    pub dir: PathBuf,
    /// Existing directory for the data; when run as root, its owner gets the servers' files [default: DIR, or the
    /// package's /var/lib/felix if DIR is /etc/felix]
    #[arg(long, value_name = "PATH")]
    data_dir: Option<PathBuf>,
    /// Name or address at which other machines reach this one. Without it, a broker that joins finds its address at each start
    #[arg(long)]
    pub host: Option<String>,
    /// TCP port of the API; the next two are for brokers and for metrics
    #[arg(long, default_value_t = 8443, value_parser = clap::value_parser!(u16).range(1..65_534))]
    pub port: u16,
    /// UDP port of the broker; the next two are for other brokers and for metrics
    #[arg(long, default_value_t = 5000, value_name = "PORT", value_parser = clap::value_parser!(u16).range(1..65_534))]
    pub broker_port: u16,
    /// Address on which both servers serve metrics and probes, without authentication [default: loopback, unless the
    /// cluster that this machine joins exposes its metrics]
    #[arg(long, value_name = "IP")]
    metrics_ip: Option<IpAddr>,
    /// When the broker syncs writes to disk. Brokers that join later inherit the mode of `init` [default: on_commit]
    #[arg(long, value_enum, value_name = "MODE")]
    pub fsync: Option<Fsync>,
    /// Directories for the logs, one on each drive [default: those of the machine that this one replaces, else under the
    /// data directory]
    #[arg(long, value_name = "LIST", value_delimiter = ',')]
    storage_dir: Vec<PathBuf>,
    /// Failure domain of this machine; the replicas of a shard spread over zones
    #[arg(long, value_name = "NAME")]
    pub zone: Option<String>,
    /// Also serve Kafka clients, with TLS and SASL
    #[arg(long)]
    pub kafka: bool,
    /// TCP port for Kafka clients
    #[arg(long, default_value_t = 9092, value_name = "PORT", requires = "kafka", value_parser = clap::value_parser!(u16).range(1..))]
    pub kafka_port: u16,
    /// Any other setting for broker.toml; repeatable. `init` makes those of `felix cluster set` cluster-wide, such as
    /// backup_dir=/mnt/nas/felix
    #[arg(long = "set", value_name = "KEY=VALUE", value_parser = setting)]
    settings: Vec<(String, String)>,
    /// Start the servers and wait until they are ready: under systemd for /etc/felix, else in the background
    #[arg(long)]
    pub start: bool,
}

impl MachineArgs {
    /// Removes the cluster-wide settings from `--set`, and returns them as the control plane takes them.
    pub fn take_cluster_settings(&mut self) -> Outcome<Config> {
        let taken = self.settings.extract_if(.., |(key, _)| cluster::keys().any(|known| known == key));
        let parse = |(key, text): (String, String)| {
            let text = if key.ends_with("_dir") && !text.contains("://") {
                absolute(Path::new(&text))?
            } else {
                text
            };
            let value =
                cluster::from_argument(&key, &text).map_err(|why| Failure::usage(format!("--set: {why}")))?;
            Ok((key, value))
        };
        taken.map(parse).collect()
    }
}

#[derive(Clone, Copy, Debug, ValueEnum)]
#[value(rename_all = "snake_case")]
pub enum Fsync {
    /// Before every acknowledgement, so a power cut loses nothing
    #[value(alias = "on-commit")]
    OnCommit,
    /// Every 250 ms; faster, but a power cut can lose the latest writes
    Periodic,
    /// Only when a file is full
    None,
}

impl Fsync {
    pub fn as_str(self) -> &'static str {
        match self {
            Fsync::OnCommit => "on_commit",
            Fsync::Periodic => "periodic",
            Fsync::None => "none",
        }
    }
}

fn setting(text: &str) -> Result<(String, String), String> {
    let (key, value) = text.split_once('=').ok_or("expected key=value")?;
    match key.trim().replace('-', "_") {
        key if OWN_SETTINGS.contains(&key.as_str()) => {
            Err(format!("this command sets `{key}` itself; see --help"))
        }
        key => Ok((key, value.to_owned())),
    }
}

/// The name or address of a machine.
#[derive(Clone, Debug)]
pub struct Host(String);

impl Host {
    pub fn parse(text: &str) -> Outcome<Host> {
        match ServerName::try_from(text).is_err() || text.parse().is_ok_and(|ip: IpAddr| ip.is_unspecified())
        {
            true => Err(Failure::usage(
                "--host must be a DNS name or an IP address of this machine, without a port",
            )),
            false => Ok(Host(text.to_owned())),
        }
    }

    /// Whether `text` is this name, or any spelling of this address.
    fn is(&self, text: &str) -> bool {
        self.0 == text || text.parse().is_ok_and(|ip: IpAddr| self.0.parse() == Ok(ip))
    }

    pub fn is_local(&self) -> bool {
        self.0 == "localhost" || self.0.parse().is_ok_and(|ip: IpAddr| ip.is_loopback())
    }

    pub fn bind(&self, port: u16) -> SocketAddr {
        let ip = match self.0.parse() {
            Ok(ip) if self.is_local() => ip,
            Ok(IpAddr::V6(_)) => IpAddr::from([0u16; 8]),
            _ if self.is_local() => IpAddr::from([127, 0, 0, 1]),
            // What a name resolves to here says nothing about other machines.
            Err(_) if has_dual_stack() => IpAddr::from([0u16; 8]),
            _ => IpAddr::from([0, 0, 0, 0]),
        };
        SocketAddr::new(ip, port)
    }

    pub fn address(&self, port: u16) -> String {
        self.0
            .parse()
            .map_or_else(|_| format!("{}:{port}", self.0), |ip| SocketAddr::new(ip, port).to_string())
    }
}

/// Whether other machines may reach this one over IPv6, and a listener on `[::]` also accepts IPv4.
fn has_dual_stack() -> bool {
    let is_routable = |interface: &if_addrs::Interface| {
        interface.ip().is_ipv6() && !interface.is_loopback() && !interface.is_link_local()
    };
    if_addrs::get_if_addrs().is_ok_and(|interfaces| interfaces.iter().any(is_routable))
        && !read_text("/proc/sys/net/ipv6/bindv6only").is_ok_and(|value| value.trim() == "1")
}

/// A machine whose directories have been checked.
pub struct Machine<'a> {
    pub args: &'a MachineArgs,
    pub host: Host,
    pub dir: PathBuf,
    data_dir: PathBuf,
    /// The user and group, if root sets up the machine for another user.
    pub owner: Option<(u32, u32)>,
    /// The broker's settings from the flags, apart from its ports.
    broker: Config,
    /// Directories outside the data directory that the broker writes to.
    writable: Vec<String>,
    metrics_ip: IpAddr,
    /// The flags of `felix cluster backup`, if the machine takes part in the cluster's schedule.
    backup_flags: Option<String>,
}

impl<'a> Machine<'a> {
    fn new(args: &'a MachineArgs, host: Host, dir: PathBuf) -> Machine<'a> {
        Machine {
            args,
            host,
            data_dir: dir.clone(),
            dir,
            owner: None,
            broker: Config::new(),
            writable: Vec::new(),
            metrics_ip: args.metrics_ip.unwrap_or(IpAddr::from([127, 0, 0, 1])),
            backup_flags: None,
        }
    }

    /// Checks the flags, and creates the directories.
    pub fn prepare(args: &'a MachineArgs, host: Host) -> Outcome<Machine<'a>> {
        let mut settings = BTreeMap::from_iter(args.settings.iter().cloned());
        if let Some(key) =
            cluster::keys().find(|key| !key.starts_with("offload_") && settings.contains_key(*key))
        {
            return Err(Failure::usage(format!(
                "--set: this machine gets `{key}` from the cluster; change it there with `felix cluster set`"
            )));
        }
        settings.extend(args.zone.clone().map(|zone| ("node_zone".to_owned(), zone)));
        for (_, path) in
            settings.iter_mut().filter(|(key, _)| ["offload_dir", "offload_stores"].contains(&key.as_str()))
        {
            *path = absolute(Path::new(path))?;
        }
        let storage: Vec<String> =
            args.storage_dir.iter().map(|dir| absolute(dir)).collect::<Outcome<_>>()?;
        let dir = PathBuf::from(absolute(&args.dir)?);
        if !settings.is_empty() || !storage.is_empty() {
            let mut checked = settings.clone();
            checked.insert("data_dir".to_owned(), dir.join("broker").to_string_lossy().into_owned());
            checked.extend((!storage.is_empty()).then(|| ("storage_dir".to_owned(), storage.join(","))));
            let near = |key: &String| cluster::keys().find(|known| known != key && is_typo(key, [*known]));
            check_broker_settings(&checked).map_err(|failure| {
                match settings.keys().find_map(|key| Some((key, near(key)?))) {
                    Some((key, near)) => Failure::usage(format!(
                        "--set: unknown setting `{}`; did you mean `{near}`?",
                        excerpt(key)
                    )),
                    None => failure,
                }
            })?;
        }
        let invalid = |why: String| Failure::usage(format!("{}: {why}", args.dir.display()));
        private_file::create_private_dir(&dir).map_err(|error| invalid(error.to_string()))?;
        if !is_empty(&dir).map_err(|error| invalid(error.to_string()))? {
            let advice = match dir.join("broker.toml").exists() {
                true => {
                    "to finish an interrupted setup, start felix-ctrl and felix-broker with its TOML files; else choose a new one"
                }
                false => "choose a new one",
            };
            return Err(invalid(format!("the directory is not empty; {advice}")));
        }
        let writable = storage.iter().chain(settings.get("offload_dir")).cloned().collect();
        let mut broker = Config::from_iter(settings.into_iter().map(|(key, value)| (key, json!(value))));
        broker.extend((!storage.is_empty()).then(|| ("storage_dir".to_owned(), json!(storage))));
        let mut machine = Machine { broker, writable, ..Machine::new(args, host, dir) };
        machine.find_data_dir()?;
        storage.iter().try_for_each(|dir| machine.prepare_storage(Path::new(dir)))?;
        Ok(machine)
    }

    /// Checks the data directory, and lets its owner read the configuration.
    fn find_data_dir(&mut self) -> Outcome {
        let packaged = Some(Path::new(PACKAGE_DATA_DIR))
            .filter(|data| self.dir == Path::new(PACKAGE_CONFIG_DIR) && data.is_dir());
        let Some(data_dir) = self.args.data_dir.as_deref().or(packaged) else { return Ok(()) };
        let invalid = |why: String| Failure::usage(format!("data directory {}: {why}", data_dir.display()));
        self.data_dir =
            absolute(&data_dir.canonicalize().map_err(|error| invalid(error.to_string()))?)?.into();
        let metadata = data_dir.metadata().map_err(|error| invalid(error.to_string()))?;
        let is_used = |name: &&str| is_empty(&data_dir.join(name)).is_ok_and(|empty| !empty);
        if let Some(name) = ["ctrl", "broker"].into_iter().find(is_used) {
            return Err(invalid(format!(
                "`{name}` holds data of another cluster; move it away, or pass --data-dir"
            )));
        }
        self.owner = (rustix::process::geteuid().is_root() && metadata.uid() != 0)
            .then(|| (metadata.uid(), metadata.gid()));
        if let Some((_, group)) = self.owner {
            chown(&self.dir, None, Some(group))
                .and_then(|()| std::fs::set_permissions(&self.dir, PermissionsExt::from_mode(0o750)))
                .map_err(|error| Failure::other(format!("{}: {error}", self.dir.display())))?;
        }
        Ok(())
    }

    /// Its parent must exist, because a mistyped mount point would put the logs on the root file system.
    fn prepare_storage(&self, dir: &Path) -> Outcome {
        let invalid = |why: String| Failure::usage(format!("--storage-dir {}: {why}", dir.display()));
        match std::fs::DirBuilder::new().mode(0o700).create(dir) {
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => {
                return Err(invalid(format!(
                    "{error}; its parent must exist, so check that the drive is mounted"
                )));
            }
            Err(error) if error.kind() != std::io::ErrorKind::AlreadyExists => {
                return Err(invalid(error.to_string()));
            }
            _ if !is_empty(dir).map_err(|error| invalid(error.to_string()))? => {
                return Err(invalid("the directory is not empty; name a new one on that drive".to_owned()));
            }
            _ => self.give(dir)?,
        }
        rustix::fs::access(dir, rustix::fs::Access::WRITE_OK).map_err(|error| invalid(error.to_string()))
    }

    /// Creates the directories of a new cluster's stores, which brokers never do.
    pub fn create_stores(&mut self, settings: &Config) -> Outcome {
        let named = settings.get("offload_stores").and_then(Value::as_object).into_iter().flatten();
        let plain = ["backup_dir", "offload_dir"].into_iter().filter_map(|key| settings.get(key));
        for dir in plain.chain(named.map(|(_, store)| &store["directory"])).filter_map(Value::as_str) {
            let missing = Vec::from_iter(Path::new(dir).ancestors().take_while(|path| !path.exists()));
            for path in missing.into_iter().rev() {
                private_file::create_private_dir(path)
                    .map_err(|error| Failure::usage(format!("{dir}: {error}")))?;
                self.give(path)?;
            }
            self.check_store(Path::new(dir))?;
            self.writable.push(dir.to_owned());
        }
        Ok(())
    }

    pub fn offload_dir(&self) -> Option<&Path> {
        self.broker.get("offload_dir")?.as_str().map(Path::new)
    }

    /// Runs `write`, and empties the directory again if it fails.
    pub fn or_undo<T>(&self, write: impl FnOnce() -> Outcome<T>) -> Outcome<T> {
        write().inspect_err(|_| {
            let files = self.dir.read_dir().into_iter().flatten().flatten();
            files.for_each(|file| _ = std::fs::remove_file(file.path()));
        })
    }

    /// Writes a file that only the servers' user can read.
    pub fn save(&self, name: &str, line: &str) -> Outcome<PathBuf> {
        let path = self.dir.join(name);
        private_file::save(&path, format!("{line}\n"))?;
        self.give(&path).map(|()| path)
    }

    fn give(&self, path: &Path) -> Outcome {
        let given = self.owner.map_or(Ok(()), |(user, group)| chown(path, Some(user), Some(group)));
        given.map_err(|error| {
            Failure::other(format!("cannot change the owner of {}: {error}", path.display()))
        })
    }

    /// Where the server whose first port is `port` serves metrics.
    pub fn metrics_bind(&self, port: u16) -> SocketAddr {
        SocketAddr::new(self.metrics_ip, port + 2)
    }

    pub fn instance(&self) -> Instance {
        let [url, peer_url] =
            [0, 1].map(|step| format!("https://{}", self.host.address(self.args.port + step)));
        Instance { url, peer_url }
    }

    /// Writes `ctrl.toml`. A null in `more` removes a key.
    pub fn save_ctrl(&self, more: Config) -> Outcome<PathBuf> {
        let port = self.args.port;
        let own_settings = config([
            ("bind", json!(self.host.bind(port))),
            ("peer_bind", json!(self.host.bind(port + 1))),
            ("metrics_bind", json!(self.metrics_bind(port))),
            ("advertise_host", json!(self.host.0)),
            ("tls_auto", json!(true)),
            ("require_catalog", json!(true)),
            ("data_dir", json!(self.data_dir.join("ctrl"))),
        ]);
        self.save("ctrl.toml", &toml(own_settings.into_iter().chain(more).collect()))
    }

    /// Writes `broker.token` and `broker.toml`.
    pub fn save_broker(&self, token: &str, fsync: Option<Fsync>, zone: Option<&str>) -> Outcome<PathBuf> {
        let port = self.args.broker_port;
        // An address that was only discovered may change, so the broker finds it again at each start.
        let advertised = |port| self.args.host.as_ref().map(|_| self.host.address(port));
        let own_settings = config([
            ("join_token_file", json!(self.save("broker.token", token)?)),
            ("data_dir", json!(self.data_dir.join("broker"))),
            ("fsync", json!(fsync.map(Fsync::as_str))),
            ("quic_bind", json!(self.host.bind(port))),
            ("peer_bind", json!(self.host.bind(port + 1))),
            ("metrics_bind", json!(self.metrics_bind(port))),
            ("client_advertise_addr", json!(advertised(port))),
            ("node_zone", json!(zone)),
            ("kafka_listen", json!(self.args.kafka.then(|| self.host.bind(self.args.kafka_port)))),
            ("kafka_advertise_addr", json!(advertised(self.args.kafka_port).filter(|_| self.args.kafka))),
        ]);
        self.save("broker.toml", &toml(own_settings.into_iter().chain(self.broker.clone()).collect()))
    }

    /// Writes the CA files and any administrator key, and returns a context with them and this machine's addresses.
    pub fn save_client_files(
        &self,
        authorities: &Authorities,
        tenant: &str,
        admin_key: Option<&str>,
    ) -> Outcome<Saved> {
        let [ca_file, controlplane_ca_file, _] = export_authorities(authorities, &self.dir)?.map(Some);
        let key_file = self.dir.join("admin.key");
        let key_file = admin_key
            .map(|key| private_file::save(&key_file, format!("{key}\n")).map(|()| key_file))
            .transpose()?;
        Ok(Saved {
            brokers: Some(vec![self.host.address(self.args.broker_port)]),
            controlplane_url: Some(self.instance().url),
            tenant: Some(tenant.to_owned()),
            ca_file,
            controlplane_ca_file,
            credential_file: key_file.clone(),
            controlplane_credential_file: key_file,
            ..Saved::default()
        })
    }
}

pub fn config<const N: usize>(settings: [(&str, Value); N]) -> Config {
    settings.into_iter().map(|(key, value)| (key.to_owned(), value)).collect()
}

/// JSON strings, numbers, booleans and lists are valid TOML.
fn toml(settings: Config) -> String {
    let lines =
        settings.iter().filter(|(_, value)| !value.is_null()).map(|(key, value)| format!("{key} = {value}"));
    Vec::from_iter(lines).join("\n")
}

fn absolute(path: &Path) -> Outcome<String> {
    let invalid = |why: String| Failure::usage(format!("{}: {why}", path.display()));
    let path = std::path::absolute(path).map_err(|error| invalid(error.to_string()))?;
    path.to_str().map(str::to_owned).ok_or_else(|| invalid("the path is not UTF-8".to_owned()))
}

fn is_empty(dir: &Path) -> std::io::Result<bool> {
    Ok(dir.read_dir()?.flatten().all(|entry| entry.file_name() == "lost+found"))
}
