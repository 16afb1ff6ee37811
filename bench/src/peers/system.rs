//! The systems that `peers` compares, and what an ack of each promises. Scope: a fixed table.
//! Invariants: names are unique. Every NATS and Redis system also runs with TLS, under its name plus `-tls`.

use std::fmt;

use super::nats::{self, Keeps};
use super::pipeline::{self, Command};
use super::programs::{NATS_SERVER, PeerServer, REDIS_BENCHMARK, REDIS_SERVER};
use super::redis::{self, Aof};
use crate::engine::{Error, Rig};
use crate::measure::LoadReport;
use crate::shape::{Shape, Storage};

const STREAM: &str = "peers";
const TOUCHED_BYTES_PER_S: f64 = 1e9;
const TOUCHED_BYTES_MAX: usize = 1 << 30;

/// What an ack guarantees.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Promise {
    /// The server read it and passed it on; nothing is kept.
    Read,
    /// It is in the server's memory.
    Memory,
    /// It was written to a file; a power cut loses what was not synced since.
    Written,
    /// It survives a power cut.
    Synced,
}

impl Promise {
    #[must_use]
    pub(crate) fn name(self) -> &'static str {
        match self {
            Promise::Read => "read",
            Promise::Memory => "memory",
            Promise::Written => "written",
            Promise::Synced => "synced",
        }
    }
}

/// A server and its settings.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Kind {
    Felix(Storage),
    Sink,
    Nats(Keeps),
    Redis(Aof, Command),
    /// Redis with `appendfsync always`, loaded by `redis-benchmark`.
    RedisBenchmark,
}

/// A row of the table.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct About {
    pub kind: Kind,
    name: &'static str,
    pub promise: Promise,
    /// What an ack means.
    pub says: &'static str,
    /// How it differs from the broker with the same promise, apart from a peer's transport.
    differs: &'static str,
}

/// Every system, in the order rounds run.
const SYSTEMS: &[About] = &[
    About {
        kind: Kind::Felix(Storage::Memory),
        name: "felix-memory",
        promise: Promise::Memory,
        says: "a batch is in the stream's memory, with its offsets, and readers see it",
        differs: "QUIC with TLS; 64 MiB or 1,024 records are kept for replay",
    },
    About {
        kind: Kind::Felix(Storage::FsyncPeriodic),
        name: "felix-periodic",
        promise: Promise::Written,
        says: "a batch was written to the log; a sync follows every 250 ms",
        differs: "writes of 64 KiB or more bypass the page cache; every record has a checksum",
    },
    About {
        kind: Kind::Felix(Storage::FsyncOnCommit),
        name: "felix-on-commit",
        promise: Promise::Synced,
        says: "a batch was written to the log and synced",
        differs: "every record has a checksum",
    },
    About {
        kind: Kind::Sink,
        name: "sink",
        promise: Promise::Read,
        says: "a batch was read and thrown away",
        differs: "the broker's transport, frames and acks, without storage",
    },
    About {
        kind: Kind::Nats(Keeps::Nothing),
        name: "nats-core",
        promise: Promise::Read,
        says: "the last message of a batch came back to its publisher, so the server forwarded the whole batch",
        differs: "nothing is kept, nobody else subscribes; each record is a message",
    },
    About {
        kind: Kind::Nats(Keeps::Memory),
        name: "nats-memory",
        promise: Promise::Memory,
        says: "every message of a batch was stored in memory by JetStream",
        differs: "each record is acked separately; 64 MiB are kept",
    },
    About {
        kind: Kind::Nats(Keeps::File),
        name: "nats-file",
        promise: Promise::Written,
        says: "every message of a batch was written by JetStream; a sync follows every two minutes",
        differs: "each record is acked separately; written to the page cache",
    },
    About {
        kind: Kind::Nats(Keeps::FileAlways),
        name: "nats-always",
        promise: Promise::Synced,
        says: "every message of a batch was written and synced by JetStream (sync_interval: always)",
        differs: "each record is synced and acked separately",
    },
    About {
        kind: Kind::Redis(Aof::Off, Command::Xadd),
        name: "redis-xadd",
        promise: Promise::Memory,
        says: "every entry of a batch is in an in-memory stream",
        differs: "each record is a separate command; about 64 MiB are kept",
    },
    About {
        kind: Kind::Redis(Aof::Everysec, Command::Xadd),
        name: "redis-xadd-everysec",
        promise: Promise::Written,
        says: "every entry of a batch is in a stream and its command in the append-only file; a sync follows every second",
        differs: "each record is a separate command; written to the page cache",
    },
    About {
        kind: Kind::Redis(Aof::Always, Command::Xadd),
        name: "redis-xadd-always",
        promise: Promise::Synced,
        says: "every entry of a batch is in a stream and its command in the append-only file, synced",
        differs: "each record is a separate command; one sync per event-loop pass",
    },
    About {
        kind: Kind::Redis(Aof::Off, Command::Set),
        name: "redis-set",
        promise: Promise::Memory,
        says: "every value of a batch replaced its key's previous value",
        differs: "no stream: one key for each publishing stream, older values are gone",
    },
    About {
        kind: Kind::Redis(Aof::Always, Command::Set),
        name: "redis-set-always",
        promise: Promise::Synced,
        says: "every value of a batch replaced its key's previous value and was synced",
        differs: "no stream: older values are only in the append-only file; one sync per event-loop pass",
    },
    About {
        kind: Kind::Redis(Aof::Off, Command::Get),
        name: "redis-get",
        promise: Promise::Read,
        says: "every value of a batch was read from memory and sent",
        differs: "a read, so it is not compared with a publish",
    },
    About {
        kind: Kind::RedisBenchmark,
        name: "redis-benchmark-set-always",
        promise: Promise::Synced,
        says: "as redis-set-always",
        differs: "load and latencies come from redis-benchmark, which sends a whole pipeline and waits for all replies",
    },
];

/// One system under test.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct System {
    pub about: &'static About,
    /// Whether a NATS or Redis server requires TLS. Felix and the sink always do.
    pub tls: bool,
}

impl System {
    /// Every system, in the order they run.
    pub(crate) fn all() -> impl Iterator<Item = System> {
        let both = SYSTEMS.iter().flat_map(|about| [false, true].map(|tls| System { about, tls }));
        both.filter(|system| !system.tls || system.uses_tcp())
    }

    /// # Panics
    /// No system has this name.
    #[must_use]
    pub(crate) fn named(name: &str) -> System {
        System::all().find(|system| system.to_string() == name).expect("a name from the table")
    }

    fn uses_tcp(self) -> bool {
        !matches!(self.about.kind, Kind::Felix(_) | Kind::Sink)
    }

    /// How it differs from the broker with the same promise.
    #[must_use]
    pub(crate) fn differs(self) -> String {
        let transport = match (self.uses_tcp(), self.tls) {
            (false, _) => "",
            (true, false) => "TCP without TLS; ",
            (true, true) => "TCP with TLS; ",
        };
        format!("{transport}{}", self.about.differs)
    }

    /// The broker with the same promise, or the nearest stronger one. `None` for the broker itself and for reads.
    #[must_use]
    pub(crate) fn counterpart(self) -> Option<System> {
        let name = match (self.about.kind, self.about.promise) {
            (Kind::Felix(_) | Kind::Redis(_, Command::Get), _) => return None,
            (_, Promise::Read | Promise::Memory) => "felix-memory",
            (_, Promise::Written) => "felix-periodic",
            (_, Promise::Synced) => "felix-on-commit",
        };
        Some(System::named(name))
    }

    /// Checks that the system's binaries and client are available.
    pub(crate) fn find(self) -> Result<(), Error> {
        match self.about.kind {
            Kind::Felix(_) | Kind::Sink => Ok(()),
            Kind::Nats(_) => NATS_SERVER.find().map(drop),
            Kind::Redis(..) => REDIS_SERVER.find().map(drop),
            Kind::RedisBenchmark => REDIS_SERVER.find().and(REDIS_BENCHMARK.find()).map(drop),
        }
    }

    /// Starts a server in an empty directory, loads it and stops it.
    pub(crate) fn run(self, rig: &Rig, shape: &Shape) -> Result<LoadReport, Error> {
        self.find()?;
        if self.uses_tcp() && self.about.promise != Promise::Read {
            touch_memory(shape);
        }
        let name = self.to_string();
        let pipeline = |server: PeerServer, command| {
            rig.on_client(&name, || pipeline::run(&name, &server.listener, shape, command))
        };
        match self.about.kind {
            Kind::Felix(storage) => rig.publish_fresh(STREAM, &Shape { storage, ..shape.clone() }),
            Kind::Sink => rig.load(rig.sink(shape.mtu, &[])?.ready(), STREAM, shape),
            Kind::Nats(Keeps::Nothing) => {
                pipeline(nats::start(rig, Keeps::Nothing, self.tls, "")?, Command::NatsPublish)
            }
            Kind::Nats(keeps) => {
                let server = nats::start(rig, keeps, self.tls, "")?;
                rig.on_client(&name, || nats::run(&name, &server.listener, shape, keeps, 1))
            }
            Kind::Redis(aof, command) => pipeline(redis::start(rig, aof, self.tls)?, command),
            Kind::RedisBenchmark => {
                let server = redis::start(rig, Aof::Always, self.tls)?;
                redis::benchmark::run(&name, &server.listener, shape, rig.cpus.client)
            }
        }
    }
}

/// Writes to as much memory as a trial can fill, and frees it. A hypervisor may take idle pages back, and the first write
/// to such a page would slow down a peer that stores in memory or in the page cache.
fn touch_memory(shape: &Shape) {
    let bytes = ((shape.warmup_s + shape.duration_s) * TOUCHED_BYTES_PER_S) as usize;
    // Without it the trial is only less fair.
    drop(memmap2::MmapOptions::new().len(bytes.min(TOUCHED_BYTES_MAX)).populate().map_anon());
}

impl fmt::Display for System {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}{}", self.about.name, if self.tls { "-tls" } else { "" })
    }
}

/// The systems that have one of `names`, or begin with one and a dash, plus the brokers they are compared with. Without
/// names, every system.
///
/// # Errors
/// A name matches nothing.
pub(crate) fn select(names: &[String]) -> Result<Vec<System>, Error> {
    let matches = |name: &str, system: System| format!("{system}-").starts_with(&format!("{name}-"));
    if let Some(name) = names.iter().find(|name| !System::all().any(|system| matches(name, system))) {
        let names: Vec<&str> = SYSTEMS.iter().map(|about| about.name).collect();
        let known =
            names.join(", ") + ", or the families nats, redis and felix; add -tls for a peer with TLS";
        return Err(Error::Unknown { what: "system", name: name.clone(), known });
    }
    let named = |system: &System| names.is_empty() || names.iter().any(|name| matches(name, *system));
    let brokers: Vec<System> = System::all().filter(named).filter_map(System::counterpart).collect();
    Ok(System::all().filter(|system| named(system) || brokers.contains(system)).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_system_has_its_own_name_and_a_counterpart_that_promises_no_less() {
        for system in System::all() {
            assert_eq!(System::named(&system.to_string()), system);
            assert!(!system.about.says.is_empty() && !system.about.differs.is_empty());
            assert_eq!(system.differs().contains("TCP with TLS"), system.tls);
            assert_eq!(system.differs().contains("TCP without TLS"), system.uses_tcp() && !system.tls);
            match system.counterpart() {
                Some(broker) => assert!(broker.about.promise as u8 >= system.about.promise as u8, "{system}"),
                None => assert!(system.about.name.starts_with("felix") || system.about.name == "redis-get"),
            }
        }
    }

    #[test]
    fn a_family_selects_its_members_and_their_brokers() {
        let names = |name: &str| {
            select(&[name.to_owned()]).unwrap().iter().map(System::to_string).collect::<Vec<_>>().join(" ")
        };
        let brokers = "felix-memory felix-periodic felix-on-commit";
        assert!(names("nats").starts_with(&format!("{brokers} nats-core nats-core-tls nats-memory ")));
        assert!(names("redis-xadd").starts_with(brokers) && names("redis-xadd").ends_with("xadd-always-tls"));
        assert_eq!(names("redis-get"), "redis-get redis-get-tls");
        assert_eq!(names("redis-set-always-tls"), "felix-on-commit redis-set-always-tls");
        assert_eq!(select(&[]).unwrap().len(), 26);
        assert!(select(&["nat".to_owned()]).unwrap_err().to_string().contains("nats-core, nats-memory"));
    }
}
