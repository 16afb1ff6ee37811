//! One cell of a campaign: a workload and the system it is sent to. Scope: plain values.
//! Owns: the rules for a valid cell, and the settings of a broker that is started for it.
//! Invariants: a cell that passed `check` can be run; its name is a valid directory name.
//! Not here: reading cells from a file or running them (`campaign`).

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::application::Application;
use crate::machine::CPUS_MAX;
use crate::shape::{Acks, Client, Keys, Kind, Landing, Shape, ShapeError, System};
use crate::target::Route;

/// Longest name of a campaign or a cell.
const NAME_MAX: usize = 96;
/// The most cores that a broker runs.
pub(crate) const BROKER_CORES_MAX: u32 = 256;

/// The brokers of a cell, and how publishers reach them.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Topology {
    pub nodes: u32,
    /// Replicas of each shard. More than one means quorum acks.
    pub replicas: u32,
    pub route: Route,
}

impl Default for Topology {
    fn default() -> Topology {
        Topology { nodes: 1, replicas: 1, route: Route::Leader }
    }
}

/// One combination of workload, system and settings in a campaign.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Cell {
    pub name: String,
    pub system: System,
    pub kind: Kind,
    pub shape: Shape,
    /// CPUs of a server that is started for the cell, or `auto` for all that generate no load.
    pub server_cores: String,
    /// The cores of each new broker, instead of one for each of its CPUs. If they outnumber the CPUs, they share them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub broker_cores: Option<u32>,
    /// Settings that a new broker is given, and that a running broker must already have.
    pub broker: BTreeMap<String, String>,
    #[serde(default)]
    pub topology: Topology,
    /// How many times the shape is applied; by default once for each load host.
    #[serde(default)]
    pub generators: Option<usize>,
    #[serde(default)]
    pub application: Application,
    /// Its brokers come from the build that `--baseline` names.
    #[serde(default)]
    pub is_baseline: bool,
    /// The cell has its own `server_cores`, which a running broker must match.
    #[serde(skip)]
    pub sets_cores: bool,
}

/// Why a cell is invalid.
#[derive(Debug, PartialEq, thiserror::Error)]
pub enum CellError {
    #[error("invalid name `{0}`: use 1 to {NAME_MAX} of a-z 0-9 . _ -, starting with a letter or digit")]
    Name(String),
    #[error("cell {cell}: {rule}")]
    Shape { cell: String, rule: String },
    #[error("cell {cell}: a sink keeps nothing, so it cannot have storage or subscribers")]
    SinkKeepsNothing { cell: String },
    #[error("cell {cell}: a sink has one core, but server_cores is {cores}")]
    SinkCores { cell: String, cores: String },
    #[error("cell {cell}: `{text}` is not a CPU list such as 0,2-3")]
    Cores { cell: String, text: String },
    #[error("cell {cell}: remove the broker setting {setting}; the cell determines it")]
    Setting { cell: String, setting: String },
}

/// Checks that `name` is a valid directory name.
///
/// # Errors
/// It is not.
pub(crate) fn check_name(name: &str) -> Result<(), CellError> {
    let good = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit() || "._-".contains(c);
    let first = name.chars().next().is_some_and(|c| c.is_ascii_alphanumeric());
    if first && name.len() <= NAME_MAX && name.chars().all(good) {
        Ok(())
    } else {
        Err(CellError::Name(name.to_owned()))
    }
}

/// The numbers of a list such as `0,2-3`.
#[must_use]
pub(crate) fn parse_cores(text: &str) -> Option<Vec<usize>> {
    let mut found = Vec::new();
    for part in text.split(',') {
        let (first, last) = part.split_once('-').unwrap_or((part, part));
        let (first, last): (usize, usize) = (first.trim().parse().ok()?, last.trim().parse().ok()?);
        if first > last || last >= CPUS_MAX {
            return None;
        }
        found.extend(first..=last);
    }
    Some(found)
}

impl Cell {
    /// Publishes `shape` to one broker on CPU 0.
    #[must_use]
    pub fn new(shape: Shape) -> Cell {
        Cell {
            name: shape.name.clone(),
            system: System::Broker,
            kind: Kind::Publish,
            shape,
            server_cores: "0".to_owned(),
            broker_cores: None,
            broker: BTreeMap::new(),
            topology: Topology::default(),
            generators: None,
            application: Application::default(),
            is_baseline: false,
            sets_cores: false,
        }
    }

    /// # Errors
    /// The first rule that is broken.
    pub fn check(&self) -> Result<(), CellError> {
        check_name(&self.name)?;
        let cell = || self.name.clone();
        self.shape.check().map_err(|error| match error {
            ShapeError::Rule { rule, .. } => CellError::Shape { cell: cell(), rule },
            other => CellError::Shape { cell: cell(), rule: other.to_string() },
        })?;
        let text = &self.server_cores;
        let Some(cores) = parse_cores(text).or_else(|| self.takes_all_cores().then(Vec::new)) else {
            return Err(CellError::Cores { cell: cell(), text: text.clone() });
        };
        if self.system == System::Sink {
            if self.shape.storage.is_durable() || self.shape.subscribers > 0 {
                return Err(CellError::SinkKeepsNothing { cell: cell() });
            }
            if cores.len() > 1 {
                return Err(CellError::SinkCores { cell: cell(), cores: text.clone() });
            }
        }
        let reserved =
            ["fsync", "cores", "data_dir", "storage_dir", "quic_bind", "peer_bind", "metrics_bind"];
        if let Some(setting) = reserved.into_iter().find(|name| self.broker.contains_key(*name)) {
            return Err(CellError::Setting { cell: cell(), setting: setting.to_owned() });
        }
        self.conflict().map_or(Ok(()), |rule| Err(CellError::Shape { cell: cell(), rule: rule.to_owned() }))
    }

    /// The first rule about kinds and clusters that the cell breaks.
    fn conflict(&self) -> Option<&'static str> {
        let (shape, Topology { nodes, replicas, route }) = (&self.shape, self.topology);
        let application = self.kind.is_application();
        let (sdk, cache) = (self.kind != Kind::Publish, self.kind.noun() == "cache");
        let generated_nats = self.system == System::Nats && !application;
        let plain = (shape.acks, shape.keys, shape.landing, route)
            == (Acks::Batch, Keys::Spread, Landing::Right, Route::Leader)
            && (shape.streams, shape.idle) == (1, 0)
            && (shape.subscribers == 0 || matches!(self.kind, Kind::Live | Kind::Replay))
            && (shape.rate.is_none() || self.kind == Kind::Live);
        let generated = !application && shape.client.is_generator();
        let one_shard_each =
            shape.streams == 1 || (shape.connections >= shape.shards && shape.keys != Keys::Hot);
        let lone = (shape.lanes(), shape.inflight, shape.batch_records, shape.acks) == (1, 1, 1, Acks::Batch);
        let rules = [
            (!(1..=16).contains(&nodes), "nodes must be 1 to 16"),
            (!(1..=nodes).contains(&replicas), "replicas must be between 1 and nodes"),
            (!(1..=64).contains(&self.generators.unwrap_or(1)), "generators must be 1 to 64"),
            (
                generated_nats && (nodes > 1 || sdk || shape.rate.is_some() || shape.idle > 0),
                "NATS cells publish to one server, without rate or idle",
            ),
            (
                generated_nats && shape.subscribers > u32::from(lone),
                "NATS cells can have one subscriber, and only with one acknowledged record in flight",
            ),
            (
                self.system == System::Sink && (nodes > 1 || sdk),
                "a sink is one server that only takes publishes",
            ),
            (nodes == 1 && route != Route::Leader, "route needs more than one node"),
            (
                (replicas > 1 || cache) && !shape.storage.is_durable(),
                "replicas and caches need durable storage",
            ),
            (self.kind == Kind::Failover && replicas < 3, "failover needs at least 3 replicas"),
            (cache && shape.batch_records > 1, "caches have no batches; remove batch_records"),
            (
                self.kind == Kind::Live && !plain,
                "the kind live does not support acks, keys, landing, route, streams or idle",
            ),
            (
                self.kind == Kind::Replay && !plain,
                "the kind replay does not support acks, keys, landing, route, streams, idle or rate",
            ),
            (
                sdk && !plain,
                "this kind does not support acks, keys, landing, route, streams, subscribers, idle or rate",
            ),
            (
                generated && nodes > 1 && shape.subscribers > 0 && shape.shards > 1,
                "subscribers in a cluster need shards = 1, or client = sdk",
            ),
            (
                generated && nodes > 1 && !one_shard_each,
                "in a cluster each connection writes to one shard; set streams = 1",
            ),
        ];
        let mut rules = rules.into_iter().chain(self.client_rules()).chain(self.application_rules());
        rules.find_map(|(broken, rule)| broken.then_some(rule))
    }

    /// Each rule about clients, keys and cores, after whether the cell breaks it.
    fn client_rules(&self) -> [(bool, &'static str); 6] {
        let (sdk, rotates) = (self.shape.client == Client::Sdk, self.shape.keys == Keys::Rotate);
        let Topology { nodes, route, .. } = self.topology;
        [
            (
                sdk && self.kind != Kind::Publish,
                "client needs the kind publish; the others always use the SDK",
            ),
            (sdk && self.system != System::Broker, "client = sdk needs a broker"),
            (sdk && route != Route::Leader, "the SDK always publishes to the leader; set client = generator"),
            (rotates && self.system == System::Nats, "a NATS client publishes to one stream; remove keys"),
            (
                rotates && !sdk && nodes > 1 && route != Route::Any,
                "the generator sends all its keys to one broker; set route = any, or client = sdk",
            ),
            (
                self.broker_cores.is_some_and(|cores| !(1..=BROKER_CORES_MAX).contains(&cores)),
                "broker_cores must be 1 to 256",
            ),
        ]
    }

    /// Whether each connection sends prebuilt frames to the core of one shard, which no application's load beats.
    #[must_use]
    pub fn is_best_case(&self) -> bool {
        let Shape { client, keys, landing, .. } = self.shape;
        (self.system, self.kind, self.topology.route) == (System::Broker, Kind::Publish, Route::Leader)
            && (client, landing) == (Client::Generator, Landing::Right)
            && keys != Keys::Rotate
            && (self.shape.streams == 1 || self.shape.connections >= self.shape.shards)
    }

    /// Each rule about application cells, after whether the cell breaks it.
    fn application_rules(&self) -> [(bool, &'static str); 8] {
        let (shape, application) = (&self.shape, self.kind.is_application());
        let Application { key_count, groups, ordered, compression, .. } = self.application;
        [
            (
                !application && self.application != Application::default(),
                "key_count, groups, ordered, unbatched and compression need the kind live, replay, queue or worker",
            ),
            (
                !matches!(self.kind, Kind::Queue | Kind::Worker) && (groups > 1 || ordered),
                "groups and ordered need the kind queue or worker",
            ),
            (!(1..=1_000_000).contains(&key_count), "key_count must be 1 to 1000000"),
            (!(1..=1_000).contains(&groups), "groups must be 1 to 1000"),
            (
                application && !shape.storage.is_durable(),
                "the kinds live, replay, queue and worker need durable storage",
            ),
            (
                application && (shape.batch_records, shape.subscriptions) != (1, 1),
                "this kind does not support batch_records or subscriptions",
            ),
            (ordered && self.system == System::Nats, "JetStream has no groups that keep each key in order"),
            (
                compression.codec().is_some() && self.system == System::Nats,
                "JetStream clients do not compress; give JetStream a cell without compression",
            ),
        ]
    }

    #[must_use]
    pub fn takes_all_cores(&self) -> bool {
        self.server_cores.trim().eq_ignore_ascii_case("auto")
    }

    /// The warm-up and the window of one trial.
    #[must_use]
    pub fn load_seconds(&self) -> f64 {
        self.shape.warmup_s + self.shape.duration_s
    }

    /// The CPUs of the server, if the cell lists them.
    #[must_use]
    pub fn cores(&self) -> Vec<usize> {
        parse_cores(&self.server_cores).unwrap_or_default()
    }

    /// How long the server spins before it parks, in microseconds, as a setting's value. A sink spins as long as its
    /// broker.
    #[must_use]
    pub fn spin_us(&self) -> &str {
        // A core that spins looks busy.
        self.broker.get("spin_us").map_or("0", String::as_str)
    }

    /// The broker's flags for every setting that is not its default.
    #[must_use]
    pub fn flags(&self) -> Vec<String> {
        let mut settings = BTreeMap::from([
            ("mtu_upper_bound".to_owned(), self.shape.mtu.to_string()),
            ("spin_us".to_owned(), self.spin_us().to_owned()),
        ]);
        if let Some(mode) = self.shape.storage.fsync() {
            settings.insert("fsync".to_owned(), mode.to_owned());
        }
        settings.extend(self.broker.clone());
        settings.into_iter().map(|(key, value)| format!("--{}={value}", key.replace('_', "-"))).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::shape::Storage;

    fn cell() -> Cell {
        Cell::new(Shape::canonical())
    }

    #[test]
    fn a_cell_that_cannot_be_is_refused_with_its_reason() {
        let sink = || Cell { system: System::Sink, ..cell() };
        let shape = |change: fn(&mut Shape)| {
            let mut shape = Shape::canonical();
            change(&mut shape);
            shape
        };
        cell().check().unwrap();
        sink().check().unwrap();
        let durable = Cell { shape: shape(|s| s.storage = Storage::FsyncOnCommit), ..sink() };
        assert!(matches!(durable.check(), Err(CellError::SinkKeepsNothing { .. })));
        let read = Cell { shape: shape(|s| s.subscribers = 1), ..sink() };
        assert!(matches!(read.check(), Err(CellError::SinkKeepsNothing { .. })));
        let wide = Cell { server_cores: "0-1".to_owned(), ..sink() };
        assert!(matches!(wide.check(), Err(CellError::SinkCores { .. })));
        let nowhere = Cell { server_cores: "3-1".to_owned(), ..cell() };
        assert!(matches!(nowhere.check(), Err(CellError::Cores { .. })));
        let empty = Cell { shape: shape(|s| s.inflight = 0), ..cell() };
        assert!(matches!(empty.check(), Err(CellError::Shape { rule, .. }) if rule.contains("inflight")));
        let conflicting =
            Cell { broker: BTreeMap::from([("fsync".to_owned(), "none".to_owned())]), ..cell() };
        assert!(matches!(conflicting.check(), Err(CellError::Setting { .. })));
        for name in ["", "../up", "A", "a/b", "-x", &"a".repeat(NAME_MAX + 1)] {
            assert!(matches!(check_name(name), Err(CellError::Name(_))), "{name}");
        }
    }

    #[test]
    fn settings_of_the_cell_go_over_those_of_a_measurement() {
        let broker = BTreeMap::from([("spin_us".to_owned(), "50".to_owned())]);
        let mut cell = Cell { broker, ..cell() };
        cell.shape.storage = Storage::FsyncPeriodic;
        assert_eq!(cell.flags(), ["--fsync=periodic", "--mtu-upper-bound=3872", "--spin-us=50"]);
        assert_eq!(cell.spin_us(), "50");
        cell.broker.clear();
        assert_eq!((cell.spin_us(), &cell.flags()[2][..]), ("0", "--spin-us=0"));
    }

    #[test]
    fn cores_are_listed_as_the_broker_lists_them() {
        assert_eq!(parse_cores("0,2-4"), Some(vec![0, 2, 3, 4]));
        for text in ["", "a", "1-", "2-1", "0-99999999"] {
            assert_eq!(parse_cores(text), None, "{text}");
        }
    }
}
