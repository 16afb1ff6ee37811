//! Campaign files: TOML with a list of matrices, each expanded into cells. Scope: read once.
//! Owns: the form of the file, its bounds, the names of cells.
//! Invariants: an unknown key is an error; a matrix with an invalid cell is rejected whole, and the error names that
//! cell; the order of cells is that of the file, the last dimension changing first.
//! Not here: what makes a cell valid (`cell`), the order in which trials run (`run`).

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use felix_sdk::Compression;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Deserializer};

use super::built_in;
use crate::application::Application;
use crate::peers::pipeline::jetstream;
use crate::results::cell::check_name;
use crate::results::reference::Reference;
use crate::results::{Cell, CellError, Topology};
use crate::shape::{Acks, Client, Keys, Kind, Landing, Shape, Storage, System};
use crate::target::Route;

/// Cells of one campaign.
const CELLS_MAX: usize = 512;
const TRIALS_MAX: u32 = 100;
/// Generators of one campaign.
const AGENTS_MAX: usize = 64;
/// From preparing the generators to their start.
const LEAD_S: f64 = 3.0;

/// A campaign that can be run.
#[derive(Debug, Clone, Default, PartialEq)]
pub(crate) struct Campaign {
    /// The file, which is saved with the result.
    pub text: String,
    /// The arguments of `set`, for the report.
    pub overrides: Vec<String>,
    pub name: String,
    /// Runs of each cell.
    pub trials: u32,
    /// The CPU of the load, unless agents generate it.
    pub client_cpu: usize,
    /// Directory on the disk that durable cells write to.
    pub data_dir: PathBuf,
    pub cells: Vec<Cell>,
    pub distributed: Option<Distributed>,
    pub reference: Option<Reference>,
    /// The user's records for application cells.
    pub payloads: Vec<String>,
    pub payload_file: Option<String>,
    /// The broker binary of the baseline cells.
    pub baseline: Option<PathBuf>,
}

/// Generators on other machines, and where the broker is.
#[derive(Debug, Clone, PartialEq, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Distributed {
    pub agents: Vec<SocketAddr>,
    /// The file with the agents' shared secret.
    pub token_file: PathBuf,
    /// The ready file of a running broker. Without it, each trial starts a broker locally, on loopback.
    #[serde(default)]
    pub ready_file: Option<PathBuf>,
    /// The name that the broker's certificate must be valid for.
    #[serde(default = "default_server_name")]
    pub server_name: String,
    /// Seconds from sending the jobs to the agents' common start.
    #[serde(default = "default_lead")]
    pub lead_s: f64,
    /// Shell commands that a failover cell runs to kill one of the running brokers, and to start it again.
    pub kill_command: Option<String>,
    pub restart_command: Option<String>,
}

fn default_server_name() -> String {
    "localhost".to_owned()
}

fn default_lead() -> f64 {
    LEAD_S
}

/// Why a campaign file is invalid.
#[derive(Debug, thiserror::Error)]
pub(crate) enum FileError {
    #[error("{path}: {error}")]
    Read { path: PathBuf, error: std::io::Error },
    #[error("there is no file or built-in campaign named {0}; choose from {names}", names = built_in::names())]
    Unknown(PathBuf),
    #[error("{path}: {reason}")]
    Parse { path: PathBuf, reason: String },
    #[error(transparent)]
    Cell(#[from] CellError),
    #[error("two cells are called {0}")]
    SameName(String),
    #[error("found {found} cells; there must be 1 to {CELLS_MAX}")]
    Cells { found: usize },
    #[error("trials is {0}; it must be 1 to {TRIALS_MAX}")]
    Trials(u32),
    #[error("the broker setting {0} must be a string, number or boolean")]
    Setting(String),
    #[error("found {found} agents; there must be 1 to {AGENTS_MAX}")]
    Agents { found: usize },
    #[error("lead_s is {0}; it must be 0.5 to 60")]
    Lead(f64),
    #[error("cell {cell}: {why}")]
    NotDistributed { cell: String, why: &'static str },
    #[error("reference: {0}")]
    Reference(String),
    #[error("no cell name starts with `{0}`; --list shows the names")]
    NoCell(String),
}

/// One value, or each of several.
#[derive(Debug, Clone)]
struct Many<T>(Vec<T>);

// An untagged enum would hide the item's error, which lists the valid choices.
impl<'de, T: DeserializeOwned> Deserialize<'de> for Many<T> {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Many<T>, D::Error> {
        let value = toml::Value::deserialize(from)?;
        let list = if value.is_array() { value } else { toml::Value::Array(vec![value]) };
        list.try_into().map(Many).map_err(serde::de::Error::custom)
    }
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct RawCampaign {
    name: String,
    trials: Option<u32>,
    server_cores: Option<String>,
    broker_cores: Option<u32>,
    /// For the cells that publish to a broker.
    client: Option<Client>,
    client_cpu: Option<usize>,
    data_dir: Option<PathBuf>,
    warmup_s: Option<f64>,
    duration_s: Option<f64>,
    mtu: Option<u16>,
    /// A sink beside every shape in memory.
    #[serde(default)]
    with_sink: bool,
    #[serde(default)]
    broker: BTreeMap<String, toml::Value>,
    cells: Vec<RawCells>,
    distributed: Option<Distributed>,
    reference: Option<Reference>,
}

/// One matrix.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct RawCells {
    name: String,
    #[serde(default)]
    kind: Kind,
    system: Option<Many<System>>,
    client: Option<Many<Client>>,
    storage: Option<Many<Storage>>,
    acks: Option<Many<Acks>>,
    record_bytes: Option<Many<u32>>,
    batch_records: Option<Many<u32>>,
    inflight: Option<Many<u32>>,
    connections: Option<Many<u32>>,
    streams: Option<Many<u32>>,
    shards: Option<Many<u32>>,
    keys: Option<Many<Keys>>,
    subscribers: Option<Many<u32>>,
    subscriptions: Option<Many<u32>>,
    idle: Option<Many<u32>>,
    landing: Option<Many<Landing>>,
    /// Batches per second; 0 is a closed loop.
    rate: Option<Many<f64>>,
    mtu: Option<Many<u16>>,
    server_cores: Option<Many<String>>,
    broker_cores: Option<Many<u32>>,
    nodes: Option<u32>,
    replicas: Option<u32>,
    route: Option<Many<Route>>,
    generators: Option<usize>,
    key_count: Option<Many<u32>>,
    groups: Option<Many<u32>>,
    ordered: Option<Many<bool>>,
    unbatched: Option<Many<bool>>,
    ids: Option<Many<bool>>,
    compression: Option<Many<Compression>>,
    /// Follows each cell with the same load on NATS.
    #[serde(default)]
    with_nats: bool,
    warmup_s: Option<f64>,
    duration_s: Option<f64>,
    #[serde(default)]
    broker: BTreeMap<String, toml::Value>,
}

impl Campaign {
    /// Reads a file or a built-in campaign, with its top-level keys replaced by those of `site`. On `remote` hosts,
    /// brokers get every CPU by default.
    ///
    /// # Errors
    /// A file is unreadable or invalid.
    pub(crate) fn read(path: &Path, site: Option<&Path>, remote: bool) -> Result<Campaign, FileError> {
        let read = |path: &Path| {
            felix_wire::text::read_text(path)
                .map_err(|error| FileError::Read { path: path.to_owned(), error })
        };
        let text = match built_in::text(&path.to_string_lossy().to_lowercase()) {
            Some(text) if !path.is_file() => text,
            None if !path.exists() => return Err(FileError::Unknown(path.to_owned())),
            _ => read(path)?,
        };
        let table = |path: &Path, text: &str| {
            felix_process::input::settings::from_toml::<toml::Table>(text)
                .map_err(|reason| FileError::Parse { path: path.to_owned(), reason })
        };
        let mut merged = toml::Table::from_iter(remote.then(|| ("server_cores".to_owned(), "auto".into())));
        merged.extend(table(path, &text)?);
        if let Some(site) = site {
            merged.extend(table(site, &read(site)?)?);
        }
        Campaign::parse(path, &if remote || site.is_some() { merged.to_string() } else { text })
    }

    /// Gives every broker a setting.
    pub(crate) fn set(&mut self, key: &str, value: &str) {
        for cell in self.cells.iter_mut().filter(|cell| cell.system == System::Broker) {
            cell.broker.insert(key.replace('-', "_"), value.to_owned());
        }
        self.overrides.push(format!("{key}={value}"));
    }

    /// Gives every broker this many cores.
    pub(crate) fn set_broker_cores(&mut self, cores: u32) {
        for cell in self.cells.iter_mut().filter(|cell| cell.system == System::Broker) {
            cell.broker_cores = Some(cores);
        }
    }

    /// Has the application cells send these records.
    pub(crate) fn use_payloads(&mut self, payloads: Vec<String>) {
        let mean_bytes = payloads.iter().map(String::len).sum::<usize>() / payloads.len().max(1);
        for cell in self.cells.iter_mut().filter(|cell| cell.kind.is_application()) {
            cell.shape.record_bytes = mean_bytes as u32;
        }
        self.payloads = payloads;
    }

    /// Follows each Felix cell with the same load on another broker binary.
    pub(crate) fn add_baseline(&mut self, broker: PathBuf) {
        for cell in std::mem::take(&mut self.cells) {
            let baseline =
                Cell { name: format!("{}-baseline", cell.name), is_baseline: true, ..cell.clone() };
            self.cells.push(cell);
            self.cells.extend((baseline.system == System::Broker).then_some(baseline));
        }
        self.baseline = Some(broker);
    }

    /// Leaves one short trial of each cell.
    pub(crate) fn shorten(&mut self) {
        self.trials = 1;
        for Cell { kind, shape, .. } in &mut self.cells {
            shape.warmup_s = shape.warmup_s.min(if self.distributed.is_some() { 1.0 } else { 0.5 });
            shape.duration_s = shape.duration_s.min(if *kind == Kind::Failover { 12.0 } else { 1.5 });
        }
    }

    /// Keeps the cells whose names start with one of `prefixes`, or all cells if there are no prefixes.
    ///
    /// # Errors
    /// A prefix matches no cell.
    pub(crate) fn select(&mut self, prefixes: &[String]) -> Result<(), FileError> {
        let unused = |prefix: &&String| !self.cells.iter().any(|cell| cell.name.starts_with(*prefix));
        if let Some(prefix) = prefixes.iter().find(unused) {
            return Err(FileError::NoCell(prefix.clone()));
        }
        self.cells.retain(|cell| {
            prefixes.is_empty() || prefixes.iter().any(|prefix| cell.name.starts_with(prefix))
        });
        Ok(())
    }

    /// The ready file of the running brokers, unless each trial starts its own.
    #[must_use]
    pub(crate) fn ready_file(&self) -> Option<&Path> {
        self.distributed.as_ref()?.ready_file.as_deref()
    }

    /// Parses and checks `text`, the contents of `path`.
    ///
    /// # Errors
    /// It is not a campaign, or has an invalid cell.
    pub(crate) fn parse(path: &Path, text: &str) -> Result<Campaign, FileError> {
        let raw: RawCampaign = crate::toml_file::parse(text)
            .map_err(|reason| FileError::Parse { path: path.to_owned(), reason })?;
        let mut cells = Vec::new();
        for matrix in &raw.cells {
            multiply(&raw, matrix, &mut cells)?;
        }
        if raw.with_sink {
            add_sinks(&mut cells);
        }
        if raw.distributed.is_none() && raw.reference.as_ref().is_some_and(|reference| reference.published) {
            // The published load overloads a broker on purpose, and slower drives make its queue longer.
            for cell in &mut cells {
                cell.broker.entry("publish_queue_wait_ms".to_owned()).or_insert("60000".to_owned());
            }
        }
        let campaign = Campaign {
            text: text.to_owned(),
            overrides: Vec::new(),
            name: raw.name,
            trials: raw.trials.unwrap_or(3),
            client_cpu: raw.client_cpu.unwrap_or(1),
            data_dir: raw.data_dir.unwrap_or_else(|| PathBuf::from(".")),
            cells,
            distributed: raw.distributed,
            reference: raw.reference,
            ..Campaign::default()
        };
        campaign.check()?;
        Ok(campaign)
    }

    /// # Errors
    /// The first rule that is broken.
    pub(crate) fn check(&self) -> Result<(), FileError> {
        check_name(&self.name)?;
        if !(1..=TRIALS_MAX).contains(&self.trials) {
            return Err(FileError::Trials(self.trials));
        }
        if self.cells.is_empty() || self.cells.len() > CELLS_MAX {
            return Err(FileError::Cells { found: self.cells.len() });
        }
        let mut names = BTreeSet::new();
        for cell in &self.cells {
            cell.check()?;
            if !names.insert(&cell.name) {
                return Err(FileError::SameName(cell.name.clone()));
            }
        }
        if let Some(reference) = &self.reference {
            reference.check(&self.cells).map_err(FileError::Reference)?;
        }
        self.distributed.as_ref().map_or(Ok(()), |distributed| self.check_distributed(distributed))
    }

    fn check_distributed(&self, distributed: &Distributed) -> Result<(), FileError> {
        let found = distributed.agents.len();
        if found == 0 || found > AGENTS_MAX {
            return Err(FileError::Agents { found });
        }
        if !(0.5..=60.0).contains(&distributed.lead_s) {
            return Err(FileError::Lead(distributed.lead_s));
        }
        let running = distributed.ready_file.is_some();
        for cell in &self.cells {
            let refuse = |why| Err(FileError::NotDistributed { cell: cell.name.clone(), why });
            if running && cell.system != System::Broker {
                return refuse("sink and NATS cells cannot be combined with ready_file");
            }
            if cell.shape.warmup_s < 1.0 {
                return refuse("agents need at least 1 second of warm-up; raise warmup_s");
            }
        }
        Ok(())
    }

    /// Some durable cell writes to the disk.
    #[must_use]
    pub(crate) fn needs_disk(&self) -> bool {
        self.cells.iter().any(|cell| cell.shape.storage.is_durable())
    }

    /// Seconds that counted and warm-up windows take together.
    #[must_use]
    pub(crate) fn load_seconds(&self) -> f64 {
        f64::from(self.trials) * self.cells.iter().map(Cell::load_seconds).sum::<f64>()
    }

    /// The time that agents first get to connect.
    pub(super) fn lead_s(&self, cell: &Cell) -> f64 {
        let usual = (cell.shape.duration_s / 2.0).clamp(0.75, LEAD_S);
        self.distributed.as_ref().map_or(usual, |distributed| distributed.lead_s)
    }

    pub(super) fn mtu(&self) -> u16 {
        self.cells.iter().map(|cell| cell.shape.mtu).max().unwrap_or(1_200)
    }
}

fn scalars(settings: &BTreeMap<String, toml::Value>) -> Result<BTreeMap<String, String>, FileError> {
    let text = |(key, value): (&String, &toml::Value)| match value {
        toml::Value::String(text) => Ok((key.clone(), text.clone())),
        toml::Value::Integer(number) => Ok((key.clone(), number.to_string())),
        toml::Value::Boolean(truth) => Ok((key.clone(), truth.to_string())),
        _ => Err(FileError::Setting(key.clone())),
    };
    settings.iter().map(text).collect()
}

/// The cells of one matrix, multiplied by one dimension at a time.
struct Product {
    cells: Vec<Cell>,
    /// Cells of earlier matrices, which count towards the limit.
    earlier: usize,
}

impl Product {
    /// Replaces each cell with one per value. If there are several values, their labels extend the cell's name.
    fn vary<T: Clone>(
        &mut self,
        values: &Option<Many<T>>,
        label: impl Fn(&T) -> String,
        set: impl Fn(&mut Cell, T),
    ) -> Result<(), FileError> {
        let Some(Many(values)) = values else { return Ok(()) };
        let found = self.earlier + self.cells.len() * values.len();
        if values.is_empty() || found > CELLS_MAX {
            return Err(FileError::Cells { found });
        }
        for base in std::mem::take(&mut self.cells) {
            for value in values {
                let mut cell = base.clone();
                set(&mut cell, value.clone());
                if values.len() > 1 {
                    cell.name = format!("{}-{}", cell.name, label(value));
                }
                self.cells.push(cell);
            }
        }
        Ok(())
    }

    fn expand(mut self, matrix: &RawCells) -> Result<Vec<Cell>, FileError> {
        let count = |prefix: &'static str| move |value: &u32| format!("{prefix}{value}");
        let cores = |list: &String| format!("cores{}", list.replace(',', "_"));
        self.vary(&matrix.system, tag, |c, v| c.system = v)?;
        self.vary(&matrix.client, tag, |c, v| c.shape.client = v)?;
        self.vary(&matrix.storage, tag, |c, v| c.shape.storage = v)?;
        self.vary(&matrix.acks, acks_tag, |c, v| c.shape.acks = v)?;
        self.vary(&matrix.record_bytes, count("r"), |c, v| c.shape.record_bytes = v)?;
        self.vary(&matrix.batch_records, count("b"), |c, v| c.shape.batch_records = v)?;
        self.vary(&matrix.inflight, count("d"), |c, v| c.shape.inflight = v)?;
        self.vary(&matrix.connections, count("c"), |c, v| c.shape.connections = v)?;
        self.vary(&matrix.streams, count("p"), |c, v| c.shape.streams = v)?;
        self.vary(&matrix.shards, count("s"), |c, v| c.shape.shards = v)?;
        self.vary(&matrix.keys, tag, |c, v| c.shape.keys = v)?;
        self.vary(&matrix.subscribers, count("subs"), |c, v| c.shape.subscribers = v)?;
        self.vary(&matrix.subscriptions, count("each"), |c, v| c.shape.subscriptions = v)?;
        self.vary(&matrix.idle, count("idle"), |c, v| c.shape.idle = v)?;
        self.vary(&matrix.landing, tag, |c, v| c.shape.landing = v)?;
        self.vary(&matrix.route, tag, |c, v| c.topology.route = v)?;
        self.vary(&matrix.rate, |rate| format!("rate{rate}"), |c, v| c.shape.rate = (v != 0.0).then_some(v))?;
        self.vary(&matrix.mtu, |mtu| format!("mtu{mtu}"), |c, v| c.shape.mtu = v)?;
        self.vary(&matrix.server_cores, cores, |c, v| c.server_cores = v)?;
        self.vary(&matrix.broker_cores, count("threads"), |c, v| c.broker_cores = Some(v))?;
        let either = |on: &'static str, off: &'static str| {
            move |is_on: &bool| if *is_on { on } else { off }.to_owned()
        };
        self.vary(&matrix.key_count, count("keys"), |c, v| c.application.key_count = v)?;
        self.vary(&matrix.groups, count("groups"), |c, v| c.application.groups = v)?;
        self.vary(&matrix.ordered, either("ordered", "unordered"), |c, v| c.application.ordered = v)?;
        self.vary(&matrix.unbatched, either("unbatched", "batched"), |c, v| c.application.unbatched = v)?;
        self.vary(&matrix.ids, either("ids", "no-ids"), |c, v| c.shape.ids = v)?;
        self.vary(&matrix.compression, tag, |c, v| c.application.compression = v)?;
        Ok(self.cells)
    }
}

/// The name a value has in files.
fn tag<T: serde::Serialize>(value: &T) -> String {
    let text = serde_json::to_value(value).ok().and_then(|value| value.as_str().map(str::to_owned));
    text.unwrap_or_default().replace('_', "-")
}

fn acks_tag(acks: &Acks) -> String {
    match acks {
        Acks::Batch => "acked".to_owned(),
        Acks::None => "unacked".to_owned(),
    }
}

fn multiply(raw: &RawCampaign, matrix: &RawCells, cells: &mut Vec<Cell>) -> Result<(), FileError> {
    let mut broker = scalars(&raw.broker)?;
    broker.extend(scalars(&matrix.broker)?);
    let mut usual = Shape::canonical();
    if matrix.kind.is_application() {
        (usual.storage, usual.record_bytes, usual.batch_records) = (Storage::FsyncOnCommit, 870, 1);
    } else if matrix.ids.is_some() {
        let rule = "ids need the kind live, replay, queue or worker".to_owned();
        return Err(CellError::Shape { cell: matrix.name.clone(), rule }.into());
    }
    let first = Cell {
        name: matrix.name.clone(),
        system: System::Broker,
        kind: matrix.kind,
        shape: Shape {
            warmup_s: matrix.warmup_s.or(raw.warmup_s).unwrap_or(1.0),
            duration_s: matrix.duration_s.or(raw.duration_s).unwrap_or(5.0),
            batch_records: if matrix.kind.noun() == "cache" { 1 } else { usual.batch_records },
            mtu: raw.mtu.unwrap_or(usual.mtu),
            ..usual
        },
        server_cores: raw.server_cores.clone().unwrap_or_else(|| "0".to_owned()),
        broker_cores: raw.broker_cores,
        broker,
        topology: Topology {
            nodes: matrix.nodes.unwrap_or(1),
            replicas: matrix.replicas.unwrap_or(1),
            route: Route::Leader,
        },
        generators: matrix.generators.or(matrix.kind.is_application().then_some(1)),
        application: Application::default(),
        is_baseline: false,
        sets_cores: matrix.server_cores.is_some(),
    };
    let expanded = Product { cells: vec![first], earlier: cells.len() }.expand(matrix)?;
    for mut cell in expanded {
        choose_client(raw, matrix, &mut cell);
        let nats = matrix.with_nats.then(|| {
            let inflight = if cell.kind.is_application() {
                cell.shape.inflight
            } else {
                jetstream::inflight(&cell.shape)
            };
            let keys = if cell.shape.keys == Keys::Rotate { Keys::Spread } else { cell.shape.keys };
            let shape = Shape { inflight, keys, client: Client::Generator, ..cell.shape.clone() };
            Cell { name: format!("{}-nats", cell.name), system: System::Nats, shape, ..cell.clone() }
        });
        for mut cell in [cell].into_iter().chain(nats) {
            if cell.system != System::Broker {
                cell.broker.clear();
                cell.broker_cores = None;
            }
            cell.shape.name.clone_from(&cell.name);
            cells.push(cell);
        }
    }
    Ok(())
}

/// Applies the campaign's `client`. Where the SDK is chosen, keys rotate unless the matrix sets them.
fn choose_client(raw: &RawCampaign, matrix: &RawCells, cell: &mut Cell) {
    let publishes = (cell.system, cell.kind) == (System::Broker, Kind::Publish);
    let inherits_sdk = publishes && matrix.client.is_none() && raw.client == Some(Client::Sdk);
    // The SDK always finds the leader, so the generator stands in for it on the other routes.
    if inherits_sdk && cell.topology.route == Route::Leader {
        cell.shape.client = Client::Sdk;
    }
    let rotates = cell.shape.client == Client::Sdk || (inherits_sdk && cell.topology.route == Route::Any);
    if publishes && rotates && matrix.keys.is_none() {
        cell.shape.keys = Keys::Rotate;
    }
}

/// Inserts a sink cell before each broker cell that is comparable with one, unless a sink cell with that load exists.
fn add_sinks(cells: &mut Vec<Cell>) {
    let mut with = Vec::new();
    for cell in cells.drain(..) {
        let shape = &cell.shape;
        let quiet = shape.subscribers == 0 && shape.idle == 0 && shape.client.is_generator();
        let one_core = cell.cores().len() == 1 && cell.broker_cores.unwrap_or(1) == 1;
        let alone = one_core && cell.topology.nodes == 1 && quiet && shape.shards == 1;
        if cell.system == System::Broker && alone && !cell.shape.storage.is_durable() {
            let name = format!("{}-sink", cell.name);
            let shape = Shape { name: name.clone(), ..cell.shape.clone() };
            // No other broker setting applies to a sink.
            let spins = cell.broker.iter().filter(|(key, _)| *key == "spin_us");
            let broker = spins.map(|(key, value)| (key.clone(), value.clone())).collect();
            with.push(Cell { name, system: System::Sink, shape, broker, ..cell.clone() });
        }
        with.push(cell);
    }
    *cells = with;
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(text: &str) -> Result<Campaign, FileError> {
        Campaign::parse(Path::new("x.toml"), text)
    }

    fn names(campaign: &Campaign) -> Vec<&str> {
        campaign.cells.iter().map(|cell| cell.name.as_str()).collect()
    }

    #[test]
    fn a_file_takes_units_and_host_names_and_lists_valid_choices() {
        let text = "name = 'x'\nduration_s = '1m'\n[distributed]\nagents = ['localhost:7']\ntoken_file = 't'\n\
                    [[cells]]\nname = 'a'\nrecord_bytes = ['4KiB', 100]\nstorage = 'Fsync-On-Commit'";
        let campaign = parse(text).unwrap();
        let shape = &campaign.cells[0].shape;
        assert_eq!(
            (shape.record_bytes, shape.duration_s, shape.storage),
            (4_096, 60.0, Storage::FsyncOnCommit)
        );
        assert_eq!(campaign.distributed.unwrap().agents, [SocketAddr::from(([127, 0, 0, 1], 7))]);
        let error = parse(&text.replace("Fsync-", "")).unwrap_err().to_string();
        assert!(error.contains("storage") && error.contains("`fsync_on_commit`"), "{error}");
    }

    #[test]
    fn a_matrix_is_multiplied_out_and_named_by_what_varies() {
        let campaign = parse(
            r#"
            name = "small"
            trials = 2
            duration_s = 2.5
            broker = { spin_us = 50 }
            [[cells]]
            name = "a"
            record_bytes = [256, 4096]
            acks = ["batch", "none"]
            inflight = 16
            [[cells]]
            name = "b"
            storage = ["fsync_none", "fsync_on_commit"]
            rate = [0, 1000.5]
            duration_s = 1.0
            broker = { retention_bytes = "64MiB", shed = true }
            "#,
        )
        .unwrap();
        let wanted = ["a-acked-r256", "a-acked-r4096", "a-unacked-r256", "a-unacked-r4096"];
        assert_eq!(names(&campaign)[..4], wanted);
        assert_eq!(names(&campaign)[4..6], ["b-fsync-none-rate0", "b-fsync-none-rate1000.5"]);
        let (first, last) = (&campaign.cells[0], campaign.cells.last().unwrap());
        assert_eq!((first.shape.inflight, first.shape.record_bytes, first.shape.duration_s), (16, 256, 2.5));
        assert_eq!(
            (last.shape.rate, last.shape.duration_s, last.shape.storage),
            (Some(1_000.5), 1.0, Storage::FsyncOnCommit)
        );
        assert_eq!(campaign.cells[4].shape.rate, None);
        let settings = last.flags();
        for setting in ["--shed=true", "--retention-bytes=64MiB", "--spin-us=50", "--fsync=on_commit"] {
            assert!(settings.iter().any(|found| found == setting), "{setting} in {settings:?}");
        }
        assert!(campaign.needs_disk());
        assert!((campaign.load_seconds() - 2.0 * (4.0 * 3.5 + 4.0 * 2.0)).abs() < 1e-9);
    }

    #[test]
    fn sinks_stand_beside_what_a_sink_can_do() {
        let campaign = parse(
            r#"
            name = "sinks"
            with_sink = true
            [[cells]]
            name = "m"
            subscribers = [0, 2]
            [[cells]]
            name = "d"
            storage = "fsync_none"
            "#,
        )
        .unwrap();
        assert_eq!(names(&campaign), ["m-subs0-sink", "m-subs0", "m-subs2", "d"]);
        assert_eq!(campaign.cells[0].system, System::Sink);
        assert_eq!(campaign.cells[0].shape.record_bytes, campaign.cells[1].shape.record_bytes);
    }

    #[test]
    fn what_is_not_understood_is_refused_by_name() {
        let reason = |text: &str| parse(text).unwrap_err().to_string();
        assert!(reason("name = 'x'\nbogus = 1\ncells = []").contains("bogus"));
        assert!(reason("name = 'x'\n[[cells]]\nname = 'a'\npayload = 3").contains("payload"));
        assert!(reason("name = 'x'\n[[cells]]\nname = 'a'\nacks = 'most'").contains("acks"));
        assert!(reason("name = 'x'\n[[cells]]\nname = 'a'\nkind = 'cache'").contains("cache"));
        assert!(matches!(parse("name = 'x'\ncells = []"), Err(FileError::Cells { found: 0 })));
        assert!(matches!(
            parse("name = 'x'\n[[cells]]\nname = 'a'\nacks = []"),
            Err(FileError::Cells { .. })
        ));
        assert!(matches!(parse("name = 'x'\ntrials = 0\n[[cells]]\nname = 'a'"), Err(FileError::Trials(0))));
        let twice = "name = 'x'\n[[cells]]\nname = 'a'\n[[cells]]\nname = 'a'";
        assert!(matches!(parse(twice), Err(FileError::SameName(name)) if name == "a"));
        assert!(matches!(
            parse("name = 'X Y'\n[[cells]]\nname = 'a'"),
            Err(FileError::Cell(CellError::Name(_)))
        ));
        let list = "name = 'x'\nbroker = { spin_us = [1] }\n[[cells]]\nname = 'a'";
        assert!(matches!(parse(list), Err(FileError::Setting(key)) if key == "spin_us"));
    }

    #[test]
    fn an_impossible_cell_refuses_its_matrix() {
        let error = parse("name = 'x'\n[[cells]]\nname = 'a'\nkeys = ['spread', 'plain']\nshards = [1, 4]")
            .unwrap_err();
        assert!(
            matches!(&error, FileError::Cell(CellError::Shape { cell, .. }) if cell == "a-s4-plain"),
            "{error}"
        );
        let huge = "name = 'x'\n[[cells]]\nname = 'a'\nrecord_bytes = 1048576\nbatch_records = 64";
        assert!(parse(huge).unwrap_err().to_string().contains("fit one frame"));
        let many: Vec<String> = (1..=40).map(|n| n.to_string()).collect();
        let many = many.join(",");
        let text = format!("name = 'x'\n[[cells]]\nname = 'a'\ninflight = [{many}]\nconnections = [{many}]");
        assert!(matches!(parse(&text), Err(FileError::Cells { .. })));
    }

    #[test]
    fn cluster_keys_and_references_are_checked() {
        let three = "nodes = 3\nreplicas = 3\nstorage = 'fsync_on_commit'";
        for (keys, expected) in [
            ("replicas = 3", "between 1 and nodes"),
            ("kind = 'live'\ncompression = 'zstd'\nwith_nats = true", "do not compress"),
            ("route = 'Any'", "more than one node"),
            ("client = 'SDK'\nkind = 'live'", "always use the SDK"),
            ("client = 'sdk'\nsystem = 'sink'", "needs a broker"),
            ("client = 'sdk'\nnodes = 3\nroute = 'any'", "always publishes to the leader"),
            ("keys = 'rotate'\nnodes = 3", "set route = any"),
            ("keys = 'rotate'\nsystem = 'nats'", "one stream"),
            ("broker_cores = 0", "broker_cores must be"),
            ("nodes = 3\nreplicas = 3", "durable storage"),
            ("nodes = 3\nkind = 'failover'", "at least 3 replicas"),
            (&format!("{three}\nkind = 'cache-get'\nbatch_records = 2"), "no batches"),
            (&format!("{three}\nkind = 'failover'\nrate = 5"), "does not support"),
            (&format!("{three}\nshards = 2\nsubscribers = 1"), "shards = 1"),
            (&format!("{three}\nshards = 2\nstreams = 2"), "one shard"),
            ("[reference]\nsource = 's'\ncells.b.mb_per_s = 1", "no cell is named b"),
            ("[reference]\nsource = 's'\ncells.a.speed = 1", "choose from mb_per_s"),
        ] {
            let error = parse(&format!("name = 'x'\n[[cells]]\nname = 'a'\n{keys}")).unwrap_err().to_string();
            assert!(error.contains(expected), "{keys}: {error}");
        }
    }

    #[test]
    fn agents_are_bounded_and_need_a_lead() {
        let with = |distributed: &str, cell: &str| {
            parse(&format!(
                "name = 'x'\n[distributed]\ntoken_file = 't'\n{distributed}\n[[cells]]\nname = 'a'\n{cell}"
            ))
        };
        let two = "agents = ['127.0.0.1:1', '127.0.0.1:2']";
        assert_eq!(with(two, "").unwrap().distributed.unwrap().lead_s, LEAD_S);
        assert!(matches!(with("agents = []", ""), Err(FileError::Agents { found: 0 })));
        assert!(matches!(with(&format!("{two}\nlead_s = 0.1"), ""), Err(FileError::Lead(_))));
        assert!(matches!(with(two, "warmup_s = 0.5"), Err(FileError::NotDistributed { .. })));
        let running = format!("{two}\nready_file = 'r.json'");
        assert!(with(&running, "").is_ok());
        assert!(matches!(with(&running, "system = 'sink'"), Err(FileError::NotDistributed { .. })));
        assert!(matches!(with("agents = ['here']", ""), Err(FileError::Parse { .. })));
    }
}
