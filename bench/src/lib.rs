//! Measuring Felix, and starting it for whole-system tests. Scope: one process that is not part of a deployment.
//! Owns: load generators (`load`, `requests`, `application`, `agent`), baselines (`sink`, `echo`, `raw_disk`, `peers`), the
//! comparison engine and its presets (`engine`, `compare`, `gate`), soaks (`soak`), measurements (`measure`, `watch`), saved
//! runs (`campaign`, `results`, `report`, `judge`, `sweep`), host checks (`preflight`), local brokers (`cluster`), a slow
//! network (`link`) and the command line (`cli`).
//! Invariants: load and sink speak the client protocol through `felix-wire` over the QUIC driver of `felix-runtime`, so
//! broker and sink are measured with the same client and the same transport; a result names its shape, machine and
//! commit. The public items serve only this package's binary and tests.
//! Not here: tests of one crate (in that crate).

#![warn(unreachable_pub)]

mod agent;
mod application;
mod campaign;
mod cli;
mod cluster;
mod compare;
mod echo;
mod engine;
mod gate;
mod judge;
mod link;
mod load;
mod machine;
mod measure;
mod peers;
mod preflight;
mod proc;
mod raw_disk;
mod report;
mod requests;
mod results;
mod scrape;
mod scratch;
mod shape;
mod sink;
mod soak;
mod sweep;
mod target;
mod threads;
mod toml_file;
mod values;
mod volume;
mod watch;

pub use agent::remote::Remote;
pub use cli::run;
pub use cluster::{Cluster, binary};
pub use report::summary::details;
pub use results::{Cell, RunFolder, RunResult};
pub use scrape::Page;
pub use shape::Shape;
pub use sweep::{Knob, tries};
pub use target::{Node, Ready};
pub use volume::bytes_below;
pub use watch::APPENDED;
